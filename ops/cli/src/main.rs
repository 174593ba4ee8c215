//! The `cairn` binary: server, local cluster and admin commands.
//!
//! Start with `arguments`, which lists the subcommands. Each has a module in `commands`, and `exit` defines the exit codes. The
//! demo shares `jsonl` and `local_cluster` with the other commands.

mod arguments;
mod atomic_file;
mod client;
mod commands;
mod context;
mod error;
mod exit;
mod global_options;
mod import;
mod jsonl;
mod local_cluster;
mod migrate;
mod output;
mod payload;
mod process;
mod progress;
mod settings;
mod text;

use std::process::ExitCode;

use anyhow::Context;
use arguments::{Arguments, Command};
use rustix::fs::Mode;

fn main() -> ExitCode {
    let mut arguments = Arguments::read(std::env::args_os()).unwrap_or_else(|error| error.exit());
    match start(&mut arguments) {
        Ok(()) => exit::Exit::Success.into(),
        Err(error) => {
            // If the command installed signal handlers, signals no longer end the process, and printing the error may block.
            let _watchdog = process::signals::exit_watchdog();
            error::report(&error).into()
        }
    }
}

fn start(arguments: &mut Arguments) -> anyhow::Result<()> {
    // Libraries create the files of the state store and of archives, and set no modes. A consumer's command would inherit the mask.
    if !matches!(arguments.command, Command::ManPages { .. } | Command::Consumer(_)) {
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
    }
    if arguments.command.uses_context() {
        // A benchmark loads a cluster and leaves journals in it.
        let needs_flag = matches!(arguments.command, Command::Bench(_));
        context::apply(&mut arguments.options, needs_flag)?;
    }
    // A single thread measured fastest for a node, whose work is many small steps on shared state. The WAL and the state store
    // have their own threads, and so do client connections if there are spare cores.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime")?;
    let result = runtime.block_on(async {
        let running = Box::pin(run(arguments));
        if arguments.command.handles_signals() { running.await } else { process::signals::with_default_signals(running).await }
    });
    // A blocked read of standard input must not delay the exit.
    runtime.shutdown_background();
    result
}

async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let options = &arguments.options;
    match &arguments.command {
        Command::Demo(demo) => commands::demo::run(demo).await,
        Command::Dev(dev) => commands::dev::run(dev).await,
        Command::Node(node) => commands::node::run(node).await,
        Command::Config(config) => commands::config::run(config, options.output),
        Command::Certs(certs) => commands::certs::run(certs, options.output),
        Command::Auth(auth) => commands::auth::run(auth, options.output),
        Command::Context(context) => commands::context::run(context, options),
        Command::Cluster(cluster) => commands::cluster::run(cluster, options).await,
        Command::Journal(journal) => commands::journal::run(journal, options).await,
        Command::Snapshot(snapshot) => commands::snapshot::run(snapshot, options).await,
        Command::Consumer(consumer) => commands::consumer::run(consumer, options).await,
        Command::Audit(audit) => commands::audit::run(audit, options).await,
        Command::Migrate(migrate) => commands::migrate::run(migrate, options).await,
        Command::Backup(backup) => commands::backup::run(backup, options).await,
        Command::Restore(restore) => commands::restore::run(restore, options).await,
        Command::Bench(bench) => process::signals::interruptible(commands::bench::run(bench, options)).await,
        Command::Completions { shell } => commands::manual::completions(*shell),
        Command::ManPages { dir } => commands::manual::man_pages(dir),
    }
}
