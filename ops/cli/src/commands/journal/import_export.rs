//! `cairn journal import` and `export`.

use std::path::PathBuf;

use anyhow::anyhow;
use cairn_client::{Cairn, Deletion};
use cairn_machine::{FIRST_FINISHED_VERSION, PersistenceId, SequenceNumber};
use cairn_node::internals::{Clock, SystemClock};
use clap::Args;
use indicatif::ProgressBar;
use serde::Serialize;

use super::FromNode;
use crate::atomic_file;
use crate::client::cluster::connect_for_upload;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::import::{ImportSettings, Imported, Observer, import};
use crate::jsonl::export::{Order, Selection, export};
use crate::jsonl::input::Inputs;
use crate::jsonl::input_file::{self, InputFile};
use crate::jsonl::output_file;
use crate::output::eprint_line;
use crate::text::times::{EventTimes, note_undated};

/// Arguments of `cairn journal import`.
#[derive(Debug, Args)]
pub struct ImportArguments {
    /// Input file, or `-` for standard input.
    file: PathBuf,
    /// Continue journals that have other events.
    #[arg(long)]
    append: bool,
    /// Ignore the file's times and writers.
    #[arg(long)]
    without_origins: bool,
    /// Only report what it would store and delete.
    #[arg(long)]
    dry_run: bool,
    /// Maximum concurrent requests.
    #[arg(long, value_name = "N", default_value_t = 1024, value_parser = clap::value_parser!(u16).range(1..))]
    in_flight: u16,
}

/// Arguments of `cairn journal export`.
#[derive(Debug, Args)]
pub struct ExportArguments {
    /// Output file, or `-` for standard output.
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Only persistence ids with this prefix.
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    #[command(flatten)]
    times: EventTimes,
    /// Leave out skipped events.
    #[arg(long)]
    without_skipped: bool,
    /// position (default), or id (with --local).
    #[arg(long, value_enum, hide_possible_values = true)]
    order: Option<Order>,
    #[command(flatten)]
    from: FromNode,
}

#[derive(Serialize)]
struct ImportedView {
    /// Stored or already present.
    events: u64,
    #[serde(flatten)]
    totals: Imported,
    /// These two describe the input.
    atomic_writes: u64,
    journals_with_gaps: u64,
    dry_run: bool,
}

#[derive(Serialize)]
struct ExportedView {
    events: u64,
    skipped_events: u64,
    file: String,
}

impl Observer for ProgressBar {
    fn progressed(&self, totals: &Imported) {
        self.set_message(format!("{} events stored", totals.stored));
    }

    fn incomplete(&self, persistence_id: &PersistenceId, why: &str) {
        self.suspend(|| eprint_line(format_args!("cairn: {persistence_id:?}: {why}")));
    }

    fn deleted(&self, persistence_id: &PersistenceId, events: u64, to: SequenceNumber, deletion: Deletion) {
        let how = if deletion == Deletion::Permanent { "permanently" } else { "logically" };
        self.suspend(|| {
            eprint_line(format_args!("cairn: {persistence_id:?}: the input deletes {events} event(s) up to {to} {how}"))
        });
    }
}

async fn is_upgrade_finished(cairn: &Cairn) -> anyhow::Result<bool> {
    let shards = cairn.cluster().status().await?.shard_states;
    Ok(shards.iter().all(|shard| shard.state_machine_version >= FIRST_FINISHED_VERSION.into()))
}

/// Runs `cairn journal import`.
///
/// # Errors
/// The first invalid line, before anything is stored; that journals were left alone; or why the cluster is unavailable. The import
/// is safe to repeat.
pub async fn import_file(arguments: &ImportArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let stopped = |error| input_file::stopped(&arguments.file, error);
    let mut file = InputFile::open(&arguments.file).await?;
    let now = (!arguments.without_origins).then(|| SystemClock.now());
    let checked = file.read("check", async |text, _| Ok(Inputs::new(text).check(now).await?)).await;
    let contents = checked.map_err(|error| error.context(format!("import {}: nothing was stored", arguments.file.display())))?;
    let cairn = connect_for_upload(options).await?;
    if contents.skips_inside_writes && !is_upgrade_finished(&cairn).await? {
        let finish = options.suggest("cluster finish-upgrade", &[]);
        let message = format!("nothing was stored: the input has skipped events, which need a finished upgrade; run `{finish}`");
        return Err(ExitError::new(Exit::Rejected, message).into());
    }
    let settings = ImportSettings {
        appends: arguments.append,
        audits_deletions: true,
        is_dry_run: arguments.dry_run,
        stores_origins: contents.has_origins && !arguments.without_origins,
        deleted_later: contents.deleted_later,
        requests_in_flight_max: arguments.in_flight.into(),
        ..ImportSettings::new()
    };
    let imported = file.read("import", async |text, bar| import(Inputs::new(text).into_stream(), &cairn, &settings, bar).await);
    let totals = imported.await.map_err(stopped)?;
    if totals.out_of_order > 0 {
        eprint_line(format_args!(
            "cairn: the stored order differs from the input in {} place(s), because the cluster had some events in another order; \
             each journal is in order, but if the order across journals matters, import into an empty cluster",
            totals.out_of_order
        ));
    }
    let (events, atomic_writes) = (totals.stored + totals.already_present, contents.atomic_writes);
    let (journals_with_gaps, dry_run) = (contents.journals_with_gaps, arguments.dry_run);
    let printed = options.output.record(&ImportedView { events, totals, atomic_writes, journals_with_gaps, dry_run });
    // A closed pipe must not hide the exit code.
    check_complete(totals.incomplete_journals, dry_run)?;
    printed
}

/// Ends an import's output. Fails with exit code 4 if a journal is incomplete.
pub fn check_complete(incomplete_journals: u64, is_dry_run: bool) -> Result<(), ExitError> {
    if !is_dry_run {
        return Imported { incomplete_journals, ..Imported::default() }.check_complete();
    }
    eprint_line(format_args!("cairn: this was a dry run, and nothing was changed"));
    match incomplete_journals {
        0 => Ok(()),
        count => Err(ExitError::new(Exit::Rejected, format!("{count} journal(s), named above, would not be imported in full"))),
    }
}

/// Runs `cairn journal export`.
///
/// # Errors
/// If reading the events or writing the file fails.
pub async fn export_file(arguments: &ExportArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let ExportArguments { file, prefix, times, without_skipped, order, from } = arguments;
    let order = order.unwrap_or(if from.local { Order::Id } else { Order::Position });
    if from.local && order == Order::Position {
        // Only the leader can determine where a shard currently ends.
        return Err(anyhow!(ExitError::new(Exit::Usage, "--local cannot be used with --order position, which needs the leader")));
    }
    let selection = Selection { prefix, times: times.range()?, order, includes_skipped: !without_skipped };
    // Open the file first, because connecting may take until the deadline.
    let to = atomic_file::open(file)?;
    let source = from.source(options).await?;
    if !without_skipped && source.omits_skipped().await {
        eprint_line(format_args!("cairn: a node before version 0.4 leaves out skipped events, if there are any"));
    }
    let mut skipped_events = 0;
    // Nothing is awaited once the file is in place. A signal at that point would report a failed export.
    let exported = output_file::write(to, file, "events", async |mut out, on_progress| {
        let exported = export(&source, selection, &mut out, on_progress).await?;
        if exported.journals_needing_snapshots > 0 {
            eprint_line(format_args!(
                "cairn: {} journal(s) have deleted events; run `cairn snapshot export` for the snapshots that cover them",
                exported.journals_needing_snapshots
            ));
        }
        if exported.omits_undated {
            note_undated();
        }
        skipped_events = exported.skipped_events;
        Ok(exported.events)
    });
    let Some(events) = exported.await? else { return Ok(()) };
    options.output.record(&ExportedView { events, skipped_events, file: file.display().to_string() })
}
