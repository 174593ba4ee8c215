//! `cairn migrate`.

mod offsets;

use clap::Subcommand;

use crate::client::cluster::{connect, connect_for_upload};
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::migrate::connection::{explain, parse_url};
use crate::migrate::migrate;
use crate::migrate::source::{Purpose, Source};
use crate::migrate::survey::{disorder, dry_run};
use crate::migrate::tables::TableNames;
use crate::output::eprint_line;

const HELP: &str = "Run it again to copy what is new. PG* variables apply. See ops/docs/migration.md";

/// Subcommands of `cairn migrate`.
#[derive(Debug, Subcommand)]
pub enum MigrateCommand {
    /// Copy the tables of a persistence plugin, and compare both sides.
    #[command(arg = super::audit::reason().help_heading(None), after_help = HELP, help_template = "{about}\n{usage-heading} {usage}\n{all-args}{after-help}")]
    #[command(mut_args = |flag| match flag.get_id().as_str() { "leave_out" | "tag_separator" => flag.hide(false), _ => flag })]
    Postgres {
        /// postgres://USER@HOST:PORT/DATABASE
        url: String,
        /// List every obstacle and deletion; change nothing.
        #[arg(long)]
        dry_run: bool,
        /// Delete journals whose rows are all gone.
        #[arg(long)]
        delete_missing: bool,
        #[command(flatten)]
        tables: TableNames,
    },
    /// Print SQL that converts the stored offsets, or convert one.
    Offsets(Box<offsets::OffsetsArguments>),
}

/// Runs `cairn migrate`.
///
/// # Errors
/// If either side fails or is refused, or they differ at the end.
pub async fn run(command: &MigrateCommand, options: &GlobalOptions) -> anyhow::Result<()> {
    let result = match command {
        MigrateCommand::Postgres { url, dry_run: true, delete_missing, tables } => {
            check(url, tables, *delete_missing, options).await
        }
        MigrateCommand::Postgres { url, dry_run: false, delete_missing, tables } => {
            copy(url, tables, *delete_missing, options).await
        }
        MigrateCommand::Offsets(arguments) => offsets::run(arguments, options).await,
    };
    result.map_err(|error| error.downcast().map_or_else(|other| other, |error| explain(error).into()))
}

async fn check(url: &str, tables: &TableNames, deletes_missing: bool, options: &GlobalOptions) -> anyhow::Result<()> {
    let source = Source::open(parse_url(url)?, tables, Purpose::Inspect, options.deadline).await?;
    let found = dry_run(&source, &connect(options).await?, deletes_missing).await?;
    let printed = options.output.record(&found);
    let message = format!("a run would stop at the {} obstacle(s) above; nothing was changed", found.obstacles);
    found.exit.map_or(printed, |exit| Err(ExitError::new(exit, message).into()))
}

async fn copy(url: &str, tables: &TableNames, deletes_missing: bool, options: &GlobalOptions) -> anyhow::Result<()> {
    let source = Source::open(parse_url(url)?, tables, Purpose::Copy, options.deadline).await?;
    let migrated = migrate(&source, &connect_for_upload(options).await?, deletes_missing).await?;
    if migrated.account.left_for_next_run > 0 {
        eprint_line(format_args!("cairn: the application is still writing; stop it before the last run"));
    }
    let printed = options.output.record(&migrated);
    // A closed pipe must not hide the exit code.
    if migrated.different_journals > 0 {
        let message = format!(
            "{} journal(s), named above, differ; if their copied rows were changed since, migrate into an empty cluster",
            migrated.different_journals
        );
        return Err(ExitError::new(Exit::Rejected, message).into());
    }
    if migrated.out_of_order > 0 {
        return Err(disorder().into());
    }
    printed
}
