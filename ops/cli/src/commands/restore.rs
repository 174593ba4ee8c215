//! `cairn restore`: fills an empty data directory from a source, and prints how to start the new cluster.

mod archive;
mod report;
mod survivors;

use std::cell::Cell;
use std::path::PathBuf;

use anyhow::{Context, bail};
use cairn_node::internals::{restore::Restore, restore::Restored, restore::Source};
use cairn_node::{Components, Settings};
use clap::{ArgGroup, Args};
use uuid::Uuid;

use crate::commands::backup::Origin;
use crate::commands::config::SettingsArguments;
use crate::exit::ExitError;
use crate::global_options::GlobalOptions;
use crate::output::eprint_line;
use crate::process::rlimit;
use crate::progress;
use crate::text::{times, values};

/// Footer of the help.
pub const HELP: &str = "\
Pass the settings of the node that will run on the restored directory. The
flags of `cairn node` work here too, such as --peers and --advertise-host.";

/// Arguments of `cairn restore`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").required(true), override_usage = "cairn restore [OPTIONS]")]
#[command(mut_arg("in_memory", |flag| flag.hide(true)), mut_arg("join", |flag| flag.hide(true)))]
#[command(mut_arg("cluster_name", |flag| flag.hide(true)), mut_arg("peers", |flag| flag.hide(true)))]
#[command(mut_arg("advertise_host", |flag| flag.hide(true)), mut_arg("allow_anonymous", |flag| flag.hide(true)))]
pub struct RestoreArguments {
    /// Archive: a directory, file:// or s3:// URL.
    #[arg(long, group = "source", value_name = "URL")]
    from: Option<String>,
    /// Last point up to TIME [default: the newest].
    #[arg(long, conflicts_with = "from_data_dir", value_name = "TIME", value_parser = times::cluster_time)]
    at: Option<times::Period>,
    /// Get S3 credentials from a metadata service.
    #[arg(long, conflicts_with = "from_data_dir")]
    instance_credentials: bool,
    /// Directories of stopped surviving nodes.
    #[arg(long, group = "source", num_args = 1.., value_name = "DIR", value_parser = values::path_parser())]
    from_data_dir: Vec<PathBuf>,
    /// Accept that survivors may lack writes.
    #[arg(long, conflicts_with = "from")]
    accept_data_loss: bool,
    #[command(flatten)]
    settings: SettingsArguments,
}

/// The node whose data directory is restored.
struct Target {
    settings: Settings,
    dir: PathBuf,
    components: Components,
    is_written_to: Cell<bool>,
}

impl Target {
    fn new(arguments: &SettingsArguments) -> anyhow::Result<Self> {
        if arguments.sets("cluster.id") {
            bail!(ExitError::input("--set cluster.id: a restore chooses a new cluster id and prints it; omit this flag"));
        }
        let loaded = arguments.load_with(|settings| {
            // These only let the settings validate. The restore replaces the id.
            settings.cluster.id = Uuid::max();
            settings.cluster.join |= settings.cluster.founders.is_empty() && !settings.discovery.is_enabled();
        })?;
        for warning in &loaded.warnings {
            eprint_line(format_args!("cairn: warning: {warning}"));
        }
        let dir =
            loaded.settings.data_dir.clone().ok_or_else(|| ExitError::input("--in-memory: a restore needs --data-dir DIR"))?;
        let components = Components::files().context("initialize the components")?;
        Ok(Self { settings: loaded.settings, dir, components, is_written_to: Cell::new(false) })
    }

    /// Starts writing to the directory. Call it once the source has been opened and checked.
    async fn begin(&self, source: Source) -> anyhow::Result<Restore> {
        // The node would refuse to start with a reserve that is too small for the source's shards.
        let mut settings = self.settings.clone();
        settings.cluster.shards = Some(source.shards);
        if let Some(problem) = settings.validate_reserve().first() {
            bail!(ExitError::input(problem.to_string()));
        }
        let restore = Restore::begin(&settings, &self.components, source).await?;
        self.is_written_to.set(true);
        Ok(restore)
    }
}

/// Runs `cairn restore`.
///
/// # Errors
/// If the source is unusable, or the data directory is not empty or cannot be written.
pub async fn run(arguments: &RestoreArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let target = Target::new(&arguments.settings)?;
    rlimit::raise_limit();
    let restored = restore(arguments, options, &target).await;
    if restored.is_err() && target.is_written_to.get() {
        eprint_line(format_args!("cairn: {} is incomplete; empty it before the next attempt", target.dir.display()));
    }
    let (restored, diff) = restored?;
    report::print(&restored, diff, &target.dir, &arguments.settings, options.output)
}

/// Also returns the command that lists the journals that went back, if there is one.
async fn restore(
    arguments: &RestoreArguments,
    options: &GlobalOptions,
    target: &Target,
) -> anyhow::Result<(Restored, Vec<String>)> {
    let (restore, diff) = match arguments.from.clone() {
        Some(from) => {
            let origin = Origin { from, instance_credentials: arguments.instance_credentials };
            archive::feed(&origin, arguments.at, options.deadline, target).await?
        }
        None => (survivors::feed(&arguments.from_data_dir, arguments.accept_data_loss, target).await?, Vec::new()),
    };
    let spinner = progress::spinner("fencing");
    let restored = restore.finish_with_progress(|journals| spinner.set_message(format!("{journals} journals"))).await;
    spinner.finish_and_clear();
    Ok((restored?, diff))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::process::memory_limit;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        settings: SettingsArguments,
    }

    #[tokio::test]
    async fn restore_has_the_memory_budget_of_a_node() {
        let flags = Flags::parse_from(["restore", "--data-dir", "restored"]);
        let target = Target::new(&flags.settings).expect("the settings are valid");
        assert_eq!(target.settings.memory.available_bytes, memory_limit::available_bytes());
    }
}
