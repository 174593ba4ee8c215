//! The command line: every command.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::commands::{bench, cluster, config, demo, dev, journal, node, snapshot};
use crate::exit;
use crate::global_options::Shared;

/// Those of [`Shared`].
const COMMON_OPTIONS: &[&str] = &["endpoints", "output", "deadline"];

/// A replicated store for the events and snapshots of persistent actors.
#[derive(Debug, Parser)]
#[command(name = "cairn", version, after_help = exit::TABLE, max_term_width = 110)]
pub struct Arguments {
    /// What all commands share.
    #[command(flatten)]
    pub shared: Shared,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

impl Arguments {
    /// Those of a command line, the program's name first.
    ///
    /// # Errors
    /// What is wrong with it; also a common option for a command that would not heed it. One from a variable is for other commands.
    pub fn read(line: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self, clap::Error> {
        let line: Vec<OsString> = line.into_iter().map(Into::into).collect();
        // Which command it is says which variables count.
        let alone = Self::read_without_variables(&line, COMMON_OPTIONS);
        Self::read_without_variables(&line, alone.map_or(&[], |arguments| arguments.command.unheeded_options()))
    }

    /// Takes no variable for these common options.
    fn read_without_variables(line: &[OsString], options: &[&str]) -> Result<Self, clap::Error> {
        let without = |commands: clap::Command, option| commands.mut_arg(option, |argument| argument.env(None));
        let mut commands = options.iter().fold(Self::command(), without);
        let matches = commands.try_get_matches_from_mut(line)?;
        let arguments = Self::from_arg_matches(&matches)?;
        let is_given = |option: &&&str| matches.value_source(option) == Some(ValueSource::CommandLine);
        match arguments.command.unheeded_options().iter().find(is_given) {
            Some(option) => Err(commands.error(ErrorKind::ArgumentConflict, format!("--{option} is not for this command"))),
            None => Ok(arguments),
        }
    }
}

/// What to do.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the main job: three nodes, real events, two leaders killed, nothing lost.
    Demo(demo::DemoArguments),
    /// Run a local cluster until Ctrl-C.
    ///
    /// Each of its nodes has a file of settings in the directory; `CAIRN_*` variables do not reach them.
    Dev(dev::DevArguments),
    /// Run one node.
    Node(node::NodeArguments),
    /// Check settings.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Look at the cluster and change it.
    ///
    /// `--deadline` bounds how long a change may take to begin. One that has begun is waited for, up to 15 minutes; about one if
    /// its new node dies. Ctrl-C ends it, unless it has come to the votes.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Append, read, follow, delete, import and export events.
    #[command(subcommand)]
    Journal(journal::JournalCommand),
    /// Save, load, list and delete snapshots.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Measure a running cluster. The events that it writes are deleted at the end; their journals stay, empty, with names that begin with
    /// `bench-`.
    Bench(bench::BenchArguments),
}

impl Command {
    /// Whether it has something to do when it is asked to stop, beyond what dropping it does.
    pub fn goes_on_after_a_signal(&self) -> bool {
        use snapshot::SnapshotCommand::{Import, Save};
        matches!(self, Self::Demo(_) | Self::Dev(_) | Self::Node(_) | Self::Snapshot(Save(_) | Import { .. }))
    }

    /// Those of the [common options](Shared) that mean nothing to it.
    fn unheeded_options(&self) -> &'static [&'static str] {
        match self {
            Self::Demo(_) | Self::Dev(_) | Self::Node(_) => COMMON_OPTIONS,
            Self::Config(_) => &["endpoints", "deadline"],
            Self::Cluster(_) | Self::Journal(_) | Self::Snapshot(_) | Self::Bench(_) => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_common_option_that_would_not_be_heeded_is_refused() {
        let read = |line: &str| Arguments::read(line.split(' ')).map(drop).map_err(|error| error.to_string());
        assert!(read("cairn node --endpoints 0.0.0.0:9000").is_err_and(|error| error.contains("--endpoints is not for")));
        assert!(read("cairn -o json dev").is_err_and(|error| error.contains("--output is not for")));
        assert!(read("cairn config check --deadline 1s").is_err_and(|error| error.contains("--deadline is not for")));
        assert_eq!([read("cairn demo"), read("cairn config check -o json")], [Ok(()), Ok(())]);
    }

    #[test]
    fn a_longer_deadline_gives_a_step_more_time_and_a_shorter_one_no_less() {
        let sixth = |line: &str| Arguments::read(line.split(' ')).expect("it is good").shared.part_of_deadline(6).as_secs();
        let lines = ["cairn journal ls --deadline 1s", "cairn journal ls --deadline 30s", "cairn journal ls --deadline 10m"];
        assert_eq!(lines.map(sixth), [5, 5, 100]);
    }
}
