//! `cairn journal import` and `export`.

use std::cell::Cell;
use std::path::Path;

use anyhow::{Context, anyhow};
use cairn_machine::{PersistenceId, WriteReply};
use indicatif::ProgressBar;
use serde::Serialize;

use super::FromNode;
use crate::atomic_file::{self, OutputFile};
use crate::client::cluster::connect_for_upload;
use crate::client::source::Source;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::jsonl::export::{DeletionCounts, Holes, Order, export};
use crate::jsonl::import::{ImportLimits, Imported, InputWrite, InputWrites, Observer, import};
use crate::jsonl::{input_file, output_file};
use crate::output::eprint_line;
use crate::progress;

/// Maximum number of atomic writes per request.
const WRITES_PER_REQUEST_MAX: usize = 64;
/// Maximum number of atomic writes read ahead.
const WRITES_AHEAD_MAX: usize = 8_192;

#[derive(Serialize)]
struct ImportedView {
    events: u64,
    atomic_writes: u64,
    journals_with_gaps: u64,
    out_of_order: u64,
}

#[derive(Serialize)]
struct ExportedView {
    events: u64,
    file: String,
}

/// Import observer that shows progress and does not limit the rate.
struct Bar {
    bar: ProgressBar,
    events: Cell<u64>,
}

impl Bar {
    fn new(bar: ProgressBar) -> Self {
        Self { bar, events: Cell::new(0) }
    }
}

impl Observer for Bar {
    async fn ready(&self) {}

    fn sent(&self, _: &[InputWrite]) {}

    fn acknowledged(&self, writes: Vec<InputWrite>, _: &WriteReply) {
        let events = self.events.get() + writes.iter().map(|write| write.events.len() as u64).sum::<u64>();
        self.events.set(events);
        self.bar.set_message(format!("{events} events"));
    }

    fn foreign_events(&self, persistence_id: &PersistenceId) {
        self.bar.suspend(|| {
            eprint_line(format_args!(
                "cairn: {persistence_id:?} already has events that are not in this input; the imported events are \
                 appended after them"
            ))
        });
    }

    fn failed(&self, _: &[InputWrite]) {}
}

/// Runs `cairn journal import`.
///
/// # Errors
/// The first invalid or rejected line, or the reason why the cluster is unavailable. The import is safe to repeat.
pub async fn import_file(file: &Path, in_flight: u16, options: &GlobalOptions) -> anyhow::Result<()> {
    // Open the file first, because connecting may take until the deadline.
    let (input, bar) = input_file::open(file).await?;
    let cairn = connect_for_upload(options).await.inspect_err(|_| bar.finish_and_clear())?;
    let shards = cairn.shards().await?;
    let limits = ImportLimits {
        requests_in_flight_max: usize::from(in_flight),
        writes_per_request_max: WRITES_PER_REQUEST_MAX,
        writes_ahead_max: WRITES_AHEAD_MAX,
    };
    let bar = Bar::new(bar);
    let imported = import(InputWrites::new(input), &cairn, shards, &bar, limits).await;
    bar.bar.finish_and_clear();
    let Imported { events, atomic_writes, journals_with_gaps, out_of_order, out_of_order_line } =
        imported.map_err(|error| input_file::stopped(file, error))?;
    if let Some(line) = out_of_order_line {
        eprint_line(format_args!(
            "cairn: the stored order differs from the input in {out_of_order} place(s), first at line {line}: an earlier import \
             stored these events in another order, or another writer used the journals meanwhile; each journal is in order, but \
             if the order across journals matters, import into an empty cluster"
        ));
    }
    options.output.record(&ImportedView { events, atomic_writes, journals_with_gaps, out_of_order })
}

/// Runs `cairn journal export`.
///
/// # Errors
/// If reading the events or writing the file fails.
pub async fn export_file(
    file: &Path,
    prefix: &str,
    order: Order,
    from: &FromNode,
    options: &GlobalOptions,
) -> anyhow::Result<()> {
    if from.local && order == Order::Position {
        // Only the leader can determine where a shard currently ends.
        return Err(anyhow!(ExitError::new(Exit::Usage, "--local cannot be used with --order position, which needs the leader")));
    }
    // Open the file first, because connecting may take until the deadline.
    let to = atomic_file::open(file)?;
    let source = from.source(options).await?;
    let events = export_and_warn(&source, prefix, order, to, file).await?;
    let Some(events) = events else { return Ok(()) };
    options.output.record(&ExportedView { events, file: file.display().to_string() })
}

/// Exports and warns about missing events. Returns the event count if a summary should be printed.
///
/// Nothing is awaited once the file is in place. A signal at that point would report a failed export and lose the warnings.
async fn export_and_warn(
    source: &Source,
    prefix: &str,
    order: Order,
    to: Option<OutputFile>,
    file: &Path,
) -> anyhow::Result<Option<u64>> {
    let bar = progress::spinner("list the journals");
    let before = DeletionCounts::of(source, prefix).await;
    bar.finish_and_clear();
    let before = before.context("list the journals")?;
    let (mut holes, mut warning) = (Holes::new(), None);
    let exported = output_file::write(to, file, "events", async |mut out, on_progress| {
        let events = export(source, prefix, order, &mut out, &mut holes, on_progress).await?;
        warning = before.warning(source, prefix).await;
        Ok(events)
    });
    let events = exported.await?;
    // Warn before printing the summary, because a closed pipe ends the command there.
    for (persistence_id, deleted_to) in holes {
        eprint_line(format_args!(
            "cairn: {persistence_id:?} was exported with a hole because events were deleted during the export; after the \
             import, delete its events up to {deleted_to}"
        ));
    }
    if let Some(warning) = warning {
        eprint_line(format_args!("cairn: {warning}"));
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use cairn_client::memory::MemoryCairn;
    use cairn_client::{Deletion, SequenceNumber};

    use super::*;

    #[tokio::test]
    async fn export_cannot_be_interrupted_once_its_file_exists() {
        let (cairn, dir) = (MemoryCairn::new().client(), tempfile::tempdir().expect("a temporary directory"));
        let mut writer = cairn.journal("trimmed").expect("a valid id").claim().await.expect("the claim succeeds");
        writer.append_all(["one", "two"]).await.expect("they are stored");
        writer.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.expect("the deletion succeeds");
        let (source, file) = (Source::cluster(cairn), dir.path().join("events.jsonl"));
        let to = atomic_file::open(&file).expect("the file is writable");
        let mut exporting = pin!(export_and_warn(&source, "", Order::Id, to, &file));
        let watched = poll_fn(|context| {
            let polled = exporting.as_mut().poll(context);
            assert_eq!(file.exists(), polled.is_ready());
            polled
        });
        assert_eq!(watched.await.expect("it is exported"), Some(1));
    }
}
