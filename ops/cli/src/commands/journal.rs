//! `cairn journal`: admin commands for events.

mod append;
mod delete;
pub mod import_export;
mod prune;
mod query;
mod read;
mod revision;
mod show;
mod stats;
mod tail_shard;
pub(super) mod view;

use cairn_client::Listing;
use cairn_machine::SequenceNumber;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::client::cluster::connect;
use crate::commands::audit;
use crate::global_options::GlobalOptions;
use crate::jsonl::format;
use crate::output::Row;
use crate::process::signals;
use crate::text::times::time;
use crate::text::values;

/// Journals per page of `ls`. Each page is printed as its own table, with its own column widths.
const PAGE_JOURNALS: usize = 1_000;

/// Without blank lines, so that the list of commands fits one screen.
pub const HELP_TEMPLATE: &str = "{about}\n{usage-heading} {usage}\nCommands:\n{subcommands}\nOptions:\n{options}";

/// Subcommands of `cairn journal`.
#[derive(Debug, Subcommand)]
pub enum JournalCommand {
    /// Append events and fence the journal's previous writer.
    #[command(after_help = "After exit code 6 the events may still be stored. Retry with --after set to the\n\
                            highest sequence number from before the first attempt.")]
    Append(append::AppendArguments),
    /// Print stored events.
    Read(read::ReadArguments),
    /// Print stored and new events until Ctrl-C.
    Tail(read::TailArguments),
    /// Print the events of many journals, by tag or prefix.
    #[command(after_help = query::HELP)]
    Query(query::QueryArguments),
    /// Print the highest sequence number, delete watermark and writer.
    Highest {
        /// Persistence id.
        persistence_id: String,
    },
    /// Delete events up to a sequence number.
    #[command(after_help = "`cairn journal undelete` undoes it, unless it is --permanent.\n\
                            The highest sequence number is kept.", arg = audit::reason())]
    DeleteTo {
        /// Persistence id.
        persistence_id: String,
        /// Last sequence number to delete, or `all`.
        #[arg(value_parser = delete::bound)]
        to: SequenceNumber,
        /// Remove the events and reclaim their space.
        #[arg(long)]
        permanent: bool,
        /// Only report what it would delete.
        #[arg(long)]
        dry_run: bool,
    },
    /// Undo a deletion that was not permanent.
    #[command(after_help = delete::UNDELETE_HELP, arg = audit::reason())]
    Undelete(delete::UndeleteArguments),
    /// Print one event with its SHA-256, or save its payload.
    Show(show::ShowArguments),
    /// Give one event a new payload, manifest or metadata.
    #[command(override_usage = "cairn journal replace [OPTIONS] <PERSISTENCE_ID> <NUMBER>", arg = audit::reason())]
    Replace(revision::ReplaceArguments),
    /// Hide one event from recoveries and queries.
    #[command(after_help = revision::SKIP_HELP, arg = audit::reason())]
    Skip(revision::SkipArguments),
    /// Permanently delete the old events of many journals.
    #[command(after_help = prune::HELP, arg = audit::reason())]
    Prune(prune::PruneArguments),
    /// Count events and bytes by entity type, tag or manifest.
    #[command(after_help = stats::HELP)]
    Stats(stats::StatsArguments),
    /// List journals.
    Ls {
        /// Only persistence ids with this prefix.
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
        /// Maximum number of journals.
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
    },
    /// Import events from JSON Lines or a JSON array, plain or gzip.
    #[command(after_help = format::FORMAT, arg = audit::reason())]
    Import(import_export::ImportArguments),
    /// Export events to a JSON Lines file.
    #[command(after_help = "An export has each event's time and writer, and the deletions.\n\
                            It is not a backup: run `cairn snapshot export` afterward.\n\
                            For the format, see `cairn journal import --help`.")]
    Export(import_export::ExportArguments),
}

/// Flags for reading from one specific node.
#[derive(Clone, Debug, Args)]
pub struct FromNode {
    /// Read from this node instead of the leader.
    #[arg(long, value_name = "HOST:PORT", value_parser = values::address)]
    from_node: Option<String>,
    /// With --from-node: allow stale reads.
    #[arg(long, requires = "from_node")]
    local: bool,
}

/// Runs `cairn journal`.
///
/// # Errors
/// If the request is rejected or the cluster is unavailable.
pub async fn run(command: &JournalCommand, options: &GlobalOptions) -> anyhow::Result<()> {
    match command {
        JournalCommand::Append(arguments) => append::run(arguments, options).await,
        JournalCommand::Read(arguments) => read::read(arguments, options).await,
        JournalCommand::Tail(arguments) => signals::interruptible(read::tail(arguments, options)).await,
        JournalCommand::Query(arguments) => query::run(arguments, options).await,
        JournalCommand::Highest { persistence_id } => highest(persistence_id, options).await,
        JournalCommand::DeleteTo { persistence_id, to, permanent, dry_run } => {
            delete::run(persistence_id, *to, *permanent, *dry_run, options).await
        }
        JournalCommand::Undelete(arguments) => delete::undelete(arguments, options).await,
        JournalCommand::Show(arguments) => show::run(arguments, options).await,
        JournalCommand::Replace(arguments) => revision::replace(arguments, options).await,
        JournalCommand::Skip(arguments) => revision::skip(arguments, options).await,
        JournalCommand::Prune(arguments) => prune::run(arguments, options).await,
        JournalCommand::Stats(arguments) => stats::run(arguments, options).await,
        JournalCommand::Ls { prefix, limit } => list(prefix, *limit, options).await,
        JournalCommand::Import(arguments) => signals::interruptible(import_export::import_file(arguments, options)).await,
        JournalCommand::Export(arguments) => signals::interruptible(import_export::export_file(arguments, options)).await,
    }
}

#[derive(Serialize)]
struct HighestView {
    persistence_id: String,
    highest: u64,
    deleted_to: u64,
    removed_to: u64,
    epoch: u64,
    writer: String,
    snapshots_ever_saved: u64,
}

async fn highest(persistence_id: &str, options: &GlobalOptions) -> anyhow::Result<()> {
    let journal = connect(options).await?.journal(persistence_id)?;
    let known = journal.highest().await?;
    options.output.record(&HighestView {
        persistence_id: persistence_id.to_owned(),
        highest: known.highest.0,
        deleted_to: known.deleted_to.0,
        removed_to: known.removed_to.0,
        epoch: known.epoch.0,
        writer: known.writer.as_str().to_owned(),
        snapshots_ever_saved: known.saves.0,
    })
}

#[derive(Serialize)]
struct JournalView {
    persistence_id: String,
    highest: u64,
    deleted_to: u64,
    removed_to: u64,
    epoch: u64,
    writer: String,
    snapshots: u32,
    shard: u16,
    changed: Option<String>,
}

impl JournalView {
    fn of(journal: Listing) -> Self {
        let known = journal.known;
        Self {
            persistence_id: journal.persistence_id.as_str().to_owned(),
            highest: known.highest.0,
            deleted_to: known.deleted_to.0,
            removed_to: known.removed_to.0,
            epoch: known.epoch.0,
            writer: known.writer.as_str().to_owned(),
            snapshots: journal.snapshots,
            shard: journal.shard.0,
            changed: (journal.timestamp.0 > 0).then(|| time(journal.timestamp)),
        }
    }
}

impl Row for JournalView {
    const COLUMNS: &'static [&'static str] =
        &["persistence id", "highest", "deleted to", "removed to", "epoch", "snapshots", "shard", "changed", "writer"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.persistence_id.clone(),
            self.highest.to_string(),
            self.deleted_to.to_string(),
            self.removed_to.to_string(),
            self.epoch.to_string(),
            self.snapshots.to_string(),
            self.shard.to_string(),
            self.changed.clone().unwrap_or_else(|| "-".to_owned()),
            self.writer.clone(),
        ]
    }
}

async fn list(prefix: &str, limit: Option<usize>, options: &GlobalOptions) -> anyhow::Result<()> {
    let cairn = connect(options).await?;
    let mut journals = cairn.journals(prefix).first_page_of(limit.unwrap_or(PAGE_JOURNALS));
    let mut shown = 0;
    loop {
        let count = limit.map_or(PAGE_JOURNALS, |limit| PAGE_JOURNALS.min(limit - shown));
        let mut page = Vec::new();
        while page.len() < count
            && let Some(journal) = journals.next().await?
        {
            page.push(JournalView::of(journal));
        }
        // An empty result still prints the header.
        if page.is_empty() && shown > 0 {
            return Ok(());
        }
        options.output.page(&page)?;
        shown += page.len();
        if page.len() < PAGE_JOURNALS {
            return Ok(());
        }
    }
}
