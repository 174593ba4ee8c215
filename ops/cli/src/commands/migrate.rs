//! `cairn migrate`.

use cairn_api::Offset;
use cairn_client::Cairn;
use cairn_machine::TimeRange;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::client::cluster::{connect, connect_for_upload};
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::migrate::connection::{explain, parse_url};
use crate::migrate::migrate;
use crate::migrate::offsets::{self, Converter, Subject};
use crate::migrate::schema::Layout;
use crate::migrate::source::Source;
use crate::migrate::survey::dry_run;
use crate::migrate::tables::TableNames;
use crate::output::eprint_line;
use crate::text::times;

const HELP: &str = "Run it again to copy what is new. Only the last run needs the application to be
stopped. PGPASSWORD and most PG* variables apply. See ops/docs/migration.md.";

/// Subcommands of `cairn migrate`.
#[derive(Debug, Subcommand)]
pub enum MigrateCommand {
    /// Copy the tables of a persistence plugin, and compare both sides.
    #[command(after_help = HELP, help_template = "{about}\n{usage-heading} {usage}\n{all-args}{after-help}")]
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
    Offsets(OffsetsArguments),
}

/// Arguments of `cairn migrate offsets`.
#[derive(Debug, Args)]
pub struct OffsetsArguments {
    /// The database that was migrated.
    #[arg(required_unless_present = "time")]
    url: Option<String>,
    /// Convert this number.
    #[arg(long, value_name = "N", conflicts_with = "projection", value_parser = clap::value_parser!(i64).range(0..))]
    offset: Option<i64>,
    /// Convert this time.
    #[arg(long, value_parser = times::event_time, conflicts_with_all = ["offset", "projection", "of"])]
    time: Option<TimeRange>,
    /// Only this projection. May be repeated.
    #[arg(long, value_name = "NAME")]
    projection: Vec<String>,
    /// What the offsets count: events or states.
    #[arg(long, value_name = "WHAT", value_enum, hide_possible_values = true)]
    of: Option<Subject>,
    /// cairn.offset.serializer-id.
    #[arg(long, value_name = "ID", default_value_t = 77)]
    serializer_id: i32,
    #[command(flatten)]
    tables: TableNames,
}

#[derive(Serialize)]
struct OffsetView {
    offset: String,
    /// These two need a cluster of one shard.
    position: Option<u64>,
    /// Text, because JSON readers round numbers of this size.
    akka_net_sequence: Option<String>,
}

#[derive(Serialize)]
struct StatementsView<'a> {
    statements: &'a [String],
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
        MigrateCommand::Offsets(arguments) => convert_offsets(arguments, options).await,
    };
    result.map_err(|error| error.downcast().map_or_else(|other| other, |error| explain(error).into()))
}

async fn check(url: &str, tables: &TableNames, deletes_missing: bool, options: &GlobalOptions) -> anyhow::Result<()> {
    let source = Source::open(parse_url(url)?, tables, options.deadline).await?;
    let found = dry_run(&source, &connect(options).await?, deletes_missing).await?;
    let printed = options.output.record(&found);
    let message = format!("a run would stop at the {} obstacle(s) above; nothing was changed", found.obstacles);
    found.exit.map_or(printed, |exit| Err(ExitError::new(exit, message).into()))
}

async fn copy(url: &str, tables: &TableNames, deletes_missing: bool, options: &GlobalOptions) -> anyhow::Result<()> {
    let source = Source::open(parse_url(url)?, tables, options.deadline).await?;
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
        let message = "the source has gained events before some that were already copied, so a projection could miss them, whatever \
                       later runs report; stop the application, and migrate into an empty cluster";
        return Err(ExitError::new(Exit::Rejected, message).into());
    }
    printed
}

async fn convert_offsets(arguments: &OffsetsArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    if let Some(time) = arguments.time {
        let cairn = connect(options).await?;
        return print_offset(&cairn, &Offset::from_bytes(cairn.offset_at(time.since).await?.as_bytes())?, options).await;
    }
    let url = parse_url(arguments.url.as_ref().expect("it is required without a time"))?;
    let (source, cairn) = (Source::open(url, &arguments.tables, options.deadline).await?, connect(options).await?);
    let mut converter = Converter::open(&source, &cairn, arguments.of).await?;
    match arguments.offset {
        Some(_) if source.schema.layout == Layout::R2dbc => {
            Err(ExitError::input("the offsets of R2DBC are times; pass --time").into())
        }
        Some(number) => print_offset(&cairn, &converter.convert(number).await?, options).await,
        None => {
            let statements = converter.statements(&arguments.projection, arguments.serializer_id).await?;
            options.output.record_or_lines(&StatementsView { statements: &statements }, &statements)
        }
    }
}

async fn print_offset(cairn: &Cairn, offset: &Offset, options: &GlobalOptions) -> anyhow::Result<()> {
    let status = cairn.cluster().status().await?;
    let sequence = offsets::akka_net_sequence(offset, status.shard_states.first().map_or(0, |shard| shard.ancestors.len()));
    options.output.record(&OffsetView {
        offset: offsets::text(offset),
        position: sequence.map(|_| offset.positions()[0].0),
        akka_net_sequence: sequence.map(|sequence| sequence.to_string()),
    })
}
