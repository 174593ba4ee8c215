//! `cairn journal import` and `export`.

use std::cell::Cell;
use std::path::Path;

use anyhow::{Context, anyhow};
use cairn_destination::Destination;
use cairn_machine::{PersistenceId, WriteReply};
use indicatif::ProgressBar;
use serde::Serialize;

use super::FromNode;
use crate::atomic_file;
use crate::client::cluster::connect_to_send;
use crate::client::source::Source;
use crate::exit::{Exit, Stop};
use crate::global_options::Shared;
use crate::jsonl::export::{Holes, Losses, Order, export};
use crate::jsonl::import::{InputWrite, InputWrites, Observer, Pace, import};
use crate::jsonl::{input_file, output_file};
use crate::output::remark;
use crate::progress;

/// Atomic writes in one request at most.
const WRITES_PER_REQUEST_MAX: usize = 64;
/// Atomic writes read ahead at most.
const WRITES_AHEAD_MAX: usize = 8_192;

#[derive(Serialize)]
struct ImportedView {
    events: u64,
    atomic_writes: u64,
}

#[derive(Serialize)]
struct ExportedView {
    events: u64,
    file: String,
}

/// Tells what is stored; sends as fast as the cluster takes it.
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

    fn joins(&self, persistence_id: &PersistenceId) {
        self.bar.suspend(|| {
            remark(format_args!(
                "cairn: {persistence_id:?} has had events that are not in this input: the imported ones go behind those"
            ))
        });
    }

    fn failed(&self, _: &[InputWrite]) {}
}

/// Runs `cairn journal import`.
///
/// # Errors
/// The first line that is wrong or refused, or why the cluster could not answer. Running it again is safe.
pub async fn import_file(file: &Path, in_flight: u16, shared: &Shared) -> anyhow::Result<()> {
    // First, as the cluster may be waited for.
    let (input, bar) = input_file::open(file).await?;
    let cairn = connect_to_send(shared).await.inspect_err(|_| bar.finish_and_clear())?;
    let pace = Pace {
        requests_in_flight_max: usize::from(in_flight),
        writes_per_request_max: WRITES_PER_REQUEST_MAX,
        writes_ahead_max: WRITES_AHEAD_MAX,
    };
    let bar = Bar::new(bar);
    let imported = import(InputWrites::new(input), &cairn, &bar, pace).await;
    bar.bar.finish_and_clear();
    let imported = imported.map_err(|error| input_file::stopped(file, error))?;
    shared.output.record(&ImportedView { events: imported.events, atomic_writes: imported.atomic_writes })
}

/// Runs `cairn journal export`.
///
/// # Errors
/// Why the events cannot be read or written.
pub async fn export_file(file: &Path, prefix: &str, order: Order, from: &FromNode, shared: &Shared) -> anyhow::Result<()> {
    if from.local && order == Order::Position {
        // Up to where a shard is followed is the leader's to say.
        return Err(anyhow!(Stop::new(Exit::Usage, "--local cannot be used with --order position, which asks the leader")));
    }
    // First, as the cluster may be waited for.
    let to = atomic_file::open(file)?;
    let source = from.source(shared).await?;
    let events = export_and_warn(&source, prefix, order, to, file).await?;
    let Some(events) = events else { return Ok(()) };
    shared.output.record(&ExportedView { events, file: file.display().to_string() })
}

/// Exports, and says what the export lacks; gives how many events it has where that is to be printed.
///
/// Nothing is waited for once the file is there: a signal would say that it is not, and take the warnings.
async fn export_and_warn(
    source: &Source,
    prefix: &str,
    order: Order,
    to: Option<Destination>,
    file: &Path,
) -> anyhow::Result<Option<u64>> {
    let bar = progress::of_unknown("list the journals");
    let before = Losses::of(source, prefix).await;
    bar.finish_and_clear();
    let before = before.context("list the journals")?;
    let (mut holes, mut lacking) = (Holes::new(), None);
    let exported = output_file::write(to, file, "events", async |mut out, told| {
        let events = export(source, prefix, order, &mut out, &mut holes, told).await?;
        lacking = before.lacking(source, prefix).await;
        Ok(events)
    });
    let events = exported.await?;
    // Before the result: where nobody reads that the command ends with it.
    for (persistence_id, deleted_to) in holes {
        remark(format_args!(
            "cairn: {persistence_id:?} is exported with a hole, as events were deleted meanwhile: after the import delete its events up to {deleted_to}"
        ));
    }
    if let Some(lacking) = lacking {
        remark(format_args!("cairn: {lacking}"));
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
    async fn an_export_cannot_be_stopped_any_more_once_its_file_is_there() {
        let (cairn, dir) = (MemoryCairn::new().client(), tempfile::tempdir().expect("a temporary folder"));
        let mut writer = cairn.journal("trimmed").expect("a good id").claim().await.expect("nobody else is there");
        writer.append_all(["one", "two"]).await.expect("they are stored");
        writer.journal().delete_to(SequenceNumber(1), Deletion::Permanent).await.expect("it is answered");
        let (source, file) = (Source::cluster(cairn), dir.path().join("events.jsonl"));
        let to = atomic_file::open(&file).expect("it can be written");
        let mut exporting = pin!(export_and_warn(&source, "", Order::Id, to, &file));
        let watched = poll_fn(|context| {
            let polled = exporting.as_mut().poll(context);
            assert_eq!(file.exists(), polled.is_ready());
            polled
        });
        assert_eq!(watched.await.expect("it is exported"), Some(1));
    }
}
