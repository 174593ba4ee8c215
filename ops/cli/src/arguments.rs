//! Command-line parsing. Help text stays within one screen; the details belong in `ops/docs/cli.md`.

use std::ffi::OsString;
use std::path::PathBuf;

use cairn_api::input::brief;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::client::credentials;
use crate::commands::{
    audit, auth, backup, bench, certs, cluster, config, consumer, context, demo, dev, journal, manual, migrate, node, restore,
    snapshot,
};
use crate::exit;
use crate::global_options::GlobalOptions;
use crate::output::one_line;

/// Argument ids of [`GlobalOptions`], without the context and the credentials.
const GLOBAL_OPTIONS: &[&str] = &["endpoints", "output", "deadline"];
const CONTEXT: &str = "context";
/// The longest argument that an error quotes, in bytes.
const QUOTED_BYTES_MAX: usize = 200;

/// The options in `cairn --help`. clap's own list would add a line each for `--help` and `--version`.
const OPTIONS_HELP: &str = "      --endpoints <HOST:PORT>  Nodes, comma-separated [env: CAIRN_ENDPOINTS]
  -o, --output <FORMAT>        Output format: table or json [default: table]
      --deadline <DURATION>    Total time to retry a request [default: 30s]";

/// A denser layout than clap's, so that the list of commands fits one screen.
fn help_template() -> String {
    let commands = "{usage-heading} {usage} | completions <SHELL> | --help | --version\n{about}. Commands:\n{subcommands}";
    [commands, credentials::HELP, OPTIONS_HELP, exit::HELP].join("\n")
}

/// A replicated store for the events and snapshots of persistent actors.
#[derive(Debug, Parser)]
#[command(name = "cairn", version, max_term_width = 110, help_template = help_template())]
pub struct Arguments {
    /// Options common to all commands.
    #[command(flatten)]
    pub options: GlobalOptions,
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: Command,
}

impl Arguments {
    /// Parses a command line, starting with the program name.
    ///
    /// # Errors
    /// If the command line is invalid, or has a global option that its command does not use. Environment variables for unused
    /// options are ignored, because they may be set for other commands.
    pub fn read(line: impl IntoIterator<Item = impl Into<OsString>>) -> Result<Self, clap::Error> {
        let line: Vec<OsString> = line.into_iter().map(Into::into).collect();
        // The first pass finds the subcommand, which determines the environment variables that apply.
        let alone = Self::read_without_variables(&line, &[GLOBAL_OPTIONS, &[CONTEXT], credentials::OPTIONS].concat()).ok();
        let mut ignored = alone.as_ref().map(|alone| alone.command.unused_options()).unwrap_or_default();
        // The variables may describe another cluster than the one that `--context` names.
        if alone.is_some_and(|alone| alone.options.has_context_flag) {
            ignored.extend(["endpoints"].iter().chain(credentials::OPTIONS));
        }
        Self::read_without_variables(&line, &ignored)
    }

    /// Parses without reading the environment variables of the given global options.
    fn read_without_variables(line: &[OsString], options: &[&str]) -> Result<Self, clap::Error> {
        let without = |commands: clap::Command, option| commands.mut_arg(option, |argument| argument.env(None));
        let mut commands = options.iter().fold(Self::command(), without);
        // The list of commands must fit one screen.
        commands.build();
        commands = ["help", "completions"].iter().fold(commands, |all, name| all.mut_subcommand(name, |one| one.hide(true)));
        let matches = commands.try_get_matches_from_mut(line).map_err(quoting_safely)?;
        let mut arguments = Self::from_arg_matches(&matches)?;
        arguments.options.normalize_endpoints();
        arguments.options.credentials.reason = audit::given_reason(&matches);
        arguments.options.endpoints_origin = match matches.value_source("endpoints") {
            Some(ValueSource::CommandLine) => Some("--endpoints"),
            Some(ValueSource::EnvVariable) => Some("CAIRN_ENDPOINTS"),
            _ => None,
        };
        let is_given = |option: &str| matches.value_source(option) == Some(ValueSource::CommandLine);
        arguments.options.has_context_flag = is_given(CONTEXT);
        if !arguments.options.has_context_flag {
            arguments.options.credentials.read_token_variable();
        }
        arguments.options.token_variable = match matches.value_source("token_file") {
            Some(ValueSource::EnvVariable) => Some("CAIRN_TOKEN_FILE"),
            Some(_) => None,
            None => arguments.options.credentials.has_token().then_some("CAIRN_TOKEN"),
        };
        match arguments.command.unused_options().into_iter().find(|option| is_given(option)) {
            Some(option) => {
                let message = format!("--{} does not apply to this command", option.replace('_', "-"));
                Err(commands.error(ErrorKind::ArgumentConflict, message))
            }
            None => Ok(arguments),
        }
    }
}

/// Escapes and shortens the arguments that an error quotes, and hides those that may be secret.
fn quoting_safely(mut error: clap::Error) -> clap::Error {
    let is_setting = error.get(ContextKind::InvalidArg).is_some_and(|flag| flag.to_string().starts_with("--set "));
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        let Some(ContextValue::String(text)) = error.get(kind) else { continue };
        let is_secret = auth::is_token(text)
            || text.contains("PRIVATE KEY")
            || (text.contains("://") && (text.contains('@') || text.contains("password")))
            || (kind == ContextKind::InvalidValue && is_setting && text.contains("secret"))
            || text.starts_with("cluster.secret");
        let quoted = if is_secret { "(hidden)".to_owned() } else { one_line(&brief(text, QUOTED_BYTES_MAX)) };
        if quoted != *text {
            error.insert(kind, ContextValue::String(quoted));
            // The tips quote it again.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// Top-level subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start three nodes, kill two leaders, verify that nothing is lost.
    Demo(demo::DemoArguments),
    /// Run a local cluster until Ctrl-C.
    #[command(after_help = "The nodes read their settings from files in the directory and ignore CAIRN_*.")]
    Dev(dev::DevArguments),
    /// Run one node.
    #[command(after_help = config::PRECEDENCE_HELP)]
    Node(node::NodeArguments),
    /// Check settings or print the defaults.
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Issue TLS certificates for nodes and clients.
    #[command(subcommand, after_help = certs::HELP)]
    Certs(certs::CertsCommand),
    /// Make a token for a client.
    #[command(subcommand, after_help = auth::HELP)]
    Auth(auth::AuthCommand),
    /// Name a cluster's endpoints and credentials, for --context.
    #[command(subcommand, after_help = context::HELP)]
    Context(context::ContextCommand),
    /// Show cluster status, change membership or transfer leadership.
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Append, read, query, repair, delete, import and export events.
    #[command(subcommand, help_template = journal::HELP_TEMPLATE)]
    Journal(journal::JournalCommand),
    /// Save, load, show, list, delete, import and export snapshots.
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Manage consumer groups, and feed their events to a command.
    #[command(subcommand)]
    Consumer(consumer::ConsumerCommand),
    /// List who repaired, deleted or changed what, and why.
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Copy from PostgreSQL, and convert the offsets of projections.
    #[command(subcommand)]
    Migrate(migrate::MigrateCommand),
    /// Back up a running cluster; list and verify archives.
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Restore into an empty data directory, as a new cluster.
    #[command(after_help = restore::HELP)]
    Restore(restore::RestoreArguments),
    /// Benchmark a running cluster.
    #[command(after_help = bench::HELP)]
    Bench(bench::BenchArguments),
    /// Print a completion script for a shell.
    #[command(after_help = manual::COMPLETIONS_HELP)]
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the man pages, for a package.
    #[command(hide = true)]
    ManPages {
        /// The directory to write them to.
        dir: PathBuf,
    },
}

impl Command {
    /// Whether the command handles stop signals itself, because it needs more cleanup than dropping its future.
    pub fn handles_signals(&self) -> bool {
        use snapshot::SnapshotCommand::{Import, Save};
        matches!(self, Self::Demo(_) | Self::Dev(_) | Self::Node(_) | Self::Snapshot(Save(_) | Import { .. }))
            || matches!(self, Self::Backup(backup::BackupCommand::Run(_)) | Self::Consumer(consumer::ConsumerCommand::Run(_)))
    }

    /// Whether the command connects to a cluster that a context may name.
    pub fn uses_context(&self) -> bool {
        !self.unused_options().contains(&CONTEXT)
    }

    /// The [global options](GlobalOptions) that the command does not use.
    fn unused_options(&self) -> Vec<&'static str> {
        let unused: &[&str] = match self {
            Self::Demo(_) | Self::Dev(_) | Self::Node(_) | Self::Completions { .. } | Self::ManPages { .. } => GLOBAL_OPTIONS,
            Self::Config(_) | Self::Certs(_) | Self::Auth(_) => &["endpoints", "deadline"],
            Self::Context(context::ContextCommand::Add { .. }) => &[CONTEXT, "deadline"],
            Self::Context(_) => &["endpoints", "deadline"],
            Self::Restore(_)
            | Self::Backup(backup::BackupCommand::Ls(_) | backup::BackupCommand::Verify(_) | backup::BackupCommand::Diff(_)) => {
                &["endpoints"]
            }
            Self::Consumer(_) | Self::Audit(_) => &[],
            Self::Backup(_) | Self::Cluster(_) | Self::Journal(_) | Self::Snapshot(_) | Self::Migrate(_) | Self::Bench(_) => &[],
        };
        let mut unused = unused.to_vec();
        if unused.contains(&"endpoints") {
            unused.extend([CONTEXT].iter().chain(credentials::OPTIONS));
        }
        // `auth token` has an option of that name.
        unused.retain(|option| !matches!((self, *option), (Self::Auth(_), "token_file")));
        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_global_option_is_rejected() {
        let read = |line: &str| Arguments::read(line.split(' ')).map(drop).map_err(|error| error.to_string());
        assert!(read("cairn node --endpoints 0.0.0.0:9000").is_err_and(|error| error.contains("--endpoints does not apply")));
        assert!(read("cairn -o json dev").is_err_and(|error| error.contains("--output does not apply")));
        assert!(read("cairn config check --deadline 1s").is_err_and(|error| error.contains("--deadline does not apply")));
        assert_eq!([read("cairn demo"), read("cairn config check -o json")], [Ok(()), Ok(())]);
    }

    #[test]
    fn top_level_help_describes_the_options_as_clap_does() {
        let listed = Arguments::command().help_template("{options}").term_width(80).render_help().to_string();
        let listed = listed.lines().filter(|line| !line.contains("--help") && !line.contains("--version"));
        assert_eq!(Vec::from_iter(listed.map(str::trim)), Vec::from_iter(OPTIONS_HELP.lines().map(str::trim)));
    }

    #[test]
    fn endpoints_may_be_urls_and_have_extra_commas() {
        let arguments = Arguments::read(["cairn", "journal", "ls", "--endpoints", "http://a:1/, HTTP://[::1]:2,,c:3,"]);
        assert_eq!(arguments.expect("they are valid").options.endpoints, ["a:1", "[::1]:2", "c:3"]);
    }

    #[test]
    fn step_timeout_grows_with_the_deadline_and_has_a_floor() {
        let sixth =
            |line: &str| Arguments::read(line.split(' ')).expect("the arguments are valid").options.part_of_deadline(6).as_secs();
        let lines = ["cairn journal ls --deadline 1s", "cairn journal ls --deadline 30s", "cairn journal ls --deadline 10m"];
        assert_eq!(lines.map(sixth), [5, 5, 100]);
    }
}
