//! Cairn's one binary: a node, a local cluster, and the operator's commands.
//!
//! Where to start reading: `arguments` holds every command; each family of commands has a file of its name; `exit` has the table
//! of exit codes. `import`, `lines` and `local` are shared: the demo uses the same code as the commands.

mod arguments;
mod atomic_file;
mod client;
mod commands;
mod error;
mod exit;
mod global_options;
mod jsonl;
mod local_cluster;
mod output;
mod process;
mod progress;
mod settings;

use std::process::ExitCode;

use anyhow::Context;
use arguments::{Arguments, Command};

fn main() -> ExitCode {
    let arguments = Arguments::read(std::env::args_os()).unwrap_or_else(|error| error.exit());
    match start(&arguments) {
        Ok(()) => exit::Exit::Done.into(),
        Err(error) => {
            // A command that has listened to signals has taken from them what they do by default.
            let _watched = process::signals::exit_where_blocked();
            error::report(&error).into()
        }
    }
}

fn start(arguments: &Arguments) -> anyhow::Result<()> {
    // One thread: measured best for a node, whose work is many small steps that share state; the log and the tables have
    // threads of their own.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime")?;
    let result = runtime.block_on(async {
        let running = Box::pin(run(arguments));
        if arguments.command.goes_on_after_a_signal() { running.await } else { process::signals::until_killed(running).await }
    });
    // A blocked read of standard input must not hold up the end.
    runtime.shutdown_background();
    result
}

async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let shared = &arguments.shared;
    match &arguments.command {
        Command::Demo(demo) => commands::demo::run(demo).await,
        Command::Dev(dev) => commands::dev::run(dev).await,
        Command::Node(node) => commands::node::run(node).await,
        Command::Config(config) => commands::config::run(config, shared.output),
        Command::Cluster(cluster) => commands::cluster::run(cluster, shared).await,
        Command::Journal(journal) => commands::journal::run(journal, shared).await,
        Command::Snapshot(snapshot) => commands::snapshot::run(snapshot, shared).await,
        Command::Bench(bench) => process::signals::unless_stopped(commands::bench::run(bench, shared)).await,
    }
}
