//! Idempotent event import, from a file or a database: in the order of the input within each shard.
//!
//! The input is cut into windows. While one is stored, the next is [planned](plan) against what the cluster has.
//!
//! Invariants
//! - An event that the cluster has is compared and never sent, so an interrupted import can be repeated from the start.
//! - A journal with another history gets no events and no deletions. The other journals continue.
//! - An event that the input deletes or skips is hidden by the command that stores it, so no reader sees it.
//! - The marks of a write never delete an event that the cluster had before. [That](delete) happens first, and can be audited.
//! - Nothing is stored in a journal after a rejected write.
//! - Memory holds a few windows, and at most a small entry per journal.

mod delete;
mod plan;
pub mod snapshots;
mod store;

use std::cell::RefCell;
use std::collections::BTreeMap;

use cairn_client::internals::check_atomic_write;
use cairn_client::{Cairn, Deletion, Source, Write};
use cairn_machine::{Event, Invalid, Origin, PersistenceId, SequenceNumber, StoredEvent, WriteReply, WriterId};
use futures::{Stream, TryStreamExt};
use serde::Serialize;
use tokio::sync::mpsc;

use crate::exit::{Exit, ExitError};
use plan::Planner;
use store::Store;

/// A window ends with the write that brings it to this size.
const WINDOW_BYTES_MAX: usize = 8 * 1024 * 1024;

/// One step of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Stores an atomic write.
    Write(InputWrite),
    /// Deletes a journal's earlier events.
    Deletion(InputDeletion),
}

impl Input {
    /// Its journal.
    pub fn persistence_id(&self) -> &PersistenceId {
        match self {
            Self::Write(write) => &write.persistence_id,
            Self::Deletion(deletion) => &deletion.persistence_id,
        }
    }
}

/// A valid atomic write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputWrite {
    /// Its journal.
    pub persistence_id: PersistenceId,
    /// The events, at least one.
    pub events: Vec<Event>,
    /// One for each event.
    pub origins: Vec<Origin>,
    /// The events up to this number are logically deleted.
    pub deleted_to: SequenceNumber,
    /// Its offset in [`ImportSettings::source`].
    pub source_offset: Option<i64>,
    /// The events that are skipped, in ascending order.
    pub skipped: Vec<SequenceNumber>,
    /// An upper bound of its encoded size.
    bytes: usize,
}

impl InputWrite {
    /// Validates events and their origins.
    ///
    /// # Errors
    /// If a node would reject them.
    pub fn new(persistence_id: PersistenceId, mut events: Vec<Event>, origins: Vec<Origin>) -> Result<Self, Invalid> {
        let mut previous = SequenceNumber(0);
        for event in &mut events {
            // As they will be stored, so that they can be compared.
            event.tags.sort_unstable();
            event.tags.dedup();
            if std::mem::replace(&mut previous, event.sequence_number) >= event.sequence_number {
                let found = event.sequence_number.to_wire();
                return Err(Invalid::SequenceNumber { found, reason: "must be at least 1, and increase" });
            }
        }
        let origin_bytes = |origin: &Origin| 14 + origin.writer.as_ref().map_or(0, |writer| writer.as_bytes().len());
        let bytes = check_atomic_write(&events)? + origins.iter().map(origin_bytes).sum::<usize>();
        Ok(Self {
            persistence_id,
            events,
            origins,
            deleted_to: SequenceNumber(0),
            source_offset: None,
            skipped: Vec::new(),
            bytes,
        })
    }

    /// The first sequence number.
    pub fn first(&self) -> SequenceNumber {
        self.events[0].sequence_number
    }

    /// The last sequence number.
    pub fn last(&self) -> SequenceNumber {
        self.events[self.events.len() - 1].sequence_number
    }
}

/// A journal's deletion marks. If it has no event at `deleted_to` or later, that becomes its highest sequence number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputDeletion {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// Events up to this number are deleted.
    pub deleted_to: SequenceNumber,
    /// Events up to this number are deleted permanently. At most `deleted_to`.
    pub removed_to: SequenceNumber,
    /// The highest sequence number if the input omits that event because it is skipped, and otherwise 0.
    pub highest: SequenceNumber,
}

impl InputDeletion {
    /// The marks of a journal whose last event is not skipped.
    pub fn new(persistence_id: PersistenceId, deleted_to: SequenceNumber, removed_to: SequenceNumber) -> Self {
        Self { persistence_id, deleted_to, removed_to, highest: SequenceNumber(0) }
    }
}

/// How a stored event differs from an event of the input, if it does.
pub fn difference(stored: &StoredEvent, event: &Event, origin: &Origin) -> Option<&'static str> {
    // Withheld content cannot be compared, and no reader sees it.
    if stored.event != *event && !stored.repair.withheld {
        Some("the cluster has a different event")
    } else if origin.timestamp.is_some_and(|time| time != stored.timestamp) {
        Some("the cluster has the event with a different time")
    } else if origin.writer.as_ref().is_some_and(|writer| *writer != stored.writer) {
        Some("the cluster has the event with a different writer")
    } else {
        None
    }
}

/// A journal's key in the tables that have an entry for each. An id could take a kilobyte.
pub fn key_of(persistence_id: &PersistenceId) -> u128 {
    xxhash_rust::xxh3::xxh3_128(persistence_id.as_bytes())
}

/// Observes an import.
pub trait Observer {
    /// Called before a request is sent.
    fn sent(&self, _: &Write) {}
    /// Called with the reply to a request.
    fn acknowledged(&self, _: &Write, _: &WriteReply) {}
    /// Called after each window, with the totals so far.
    fn progressed(&self, _: &Imported) {}
    /// Called once for each journal that is not imported in full.
    fn incomplete(&self, _: &PersistenceId, _why: &str) {}
    /// Called after an audited deletion, or in place of it in a dry run.
    fn deleted(&self, _: &PersistenceId, _events: u64, _to: SequenceNumber, _: Deletion) {}
}

/// How to import.
#[derive(Clone, Debug)]
pub struct ImportSettings {
    /// The importer's id. A journal whose current writer it is belongs to this import.
    pub writer: WriterId,
    /// Whether to continue journals whose last event is not in the input.
    pub appends: bool,
    /// Whether to store the origins. It holds for all writes, so that a cluster that refuses origins stores none of them.
    pub stores_origins: bool,
    /// The source whose offsets are stored with the writes that have one. It needs the origins.
    pub source: Option<Source>,
    /// Whether its deletions are an operator's, which are counted and go into the audit trail. Otherwise they mirror a source's.
    pub audits_deletions: bool,
    /// Whether to change nothing, and count what would change.
    pub is_dry_run: bool,
    /// By [key](key_of), the journals in which an [`InputDeletion`] covers earlier writes of the input, and up to where.
    pub deleted_later: BTreeMap<u128, SequenceNumber>,
    /// Maximum number of requests in flight, in the batches of all shards together.
    pub requests_in_flight_max: usize,
    /// Maximum number of atomic writes per request.
    pub writes_per_request_max: usize,
    /// Maximum number of inputs per window.
    pub window_inputs_max: usize,
}

impl ImportSettings {
    /// The defaults, with a writer id that no other import has.
    pub fn new() -> Self {
        let writer = WriterId::new(format!("cairn-import-{:016x}", rand::random::<u64>())).expect("short ASCII");
        Self {
            writer,
            appends: false,
            stores_origins: false,
            source: None,
            audits_deletions: false,
            is_dry_run: false,
            deleted_later: BTreeMap::new(),
            requests_in_flight_max: 1024,
            writes_per_request_max: 64,
            window_inputs_max: 4096,
        }
    }
}

/// The totals of an import, in events unless the name says otherwise. The names are a stable interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Imported {
    /// Stored by this run.
    pub stored: u64,
    /// Found in the cluster.
    pub already_present: u64,
    /// Events of the cluster that this run deleted logically.
    pub deleted: u64,
    /// Events of the cluster that this run deleted permanently.
    pub permanently_deleted: u64,
    /// Found in the cluster, where they are logically deleted or skipped.
    pub skipped_as_deleted: u64,
    /// Not comparable, because the cluster has permanently deleted their numbers.
    pub skipped_as_permanently_deleted: u64,
    /// In a journal that has a different event at one of their numbers.
    pub skipped_for_different_event: u64,
    /// In a journal whose last event is not in the input.
    pub skipped_for_other_history: u64,
    /// In a journal that another writer used during the import.
    pub skipped_for_other_writer: u64,
    /// Journals that are not imported in full, for any reason but a logical deletion.
    pub incomplete_journals: u64,
    /// Places where the stored order of a shard departs from the input.
    pub out_of_order: u64,
}

impl Imported {
    /// Fails with exit code 4 if a journal is incomplete.
    pub fn check_complete(&self) -> Result<(), ExitError> {
        match self.incomplete_journals {
            0 => Ok(()),
            count => Err(ExitError::new(
                Exit::Rejected,
                format!("{count} journal(s), named above, were not imported in full; all others were"),
            )),
        }
    }
}

/// What the stages of an import share.
struct Run<'a> {
    cairn: &'a Cairn,
    shards: u16,
    settings: &'a ImportSettings,
    observer: &'a dyn Observer,
    totals: RefCell<Imported>,
}

impl Run<'_> {
    fn report_incomplete(&self, persistence_id: &PersistenceId, why: &str) {
        self.totals.borrow_mut().incomplete_journals += 1;
        self.observer.incomplete(persistence_id, why);
    }
}

/// Imports all of `inputs`. Within a journal, their sequence numbers must increase.
///
/// # Errors
/// The first error of the input or of the cluster. The import is safe to repeat.
pub async fn import(
    inputs: impl Stream<Item = anyhow::Result<Input>>,
    cairn: &Cairn,
    settings: &ImportSettings,
    observer: &dyn Observer,
) -> anyhow::Result<Imported> {
    import_confirmed(inputs, cairn, settings, observer, async || Ok(())).await
}

/// Like [`import`], but calls `confirm` after it has read the cluster for a window, and before it stores that window.
///
/// # Errors
/// Also those of `confirm`.
pub async fn import_confirmed(
    inputs: impl Stream<Item = anyhow::Result<Input>>,
    cairn: &Cairn,
    settings: &ImportSettings,
    observer: &dyn Observer,
    confirm: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<Imported> {
    let run = Run { cairn, shards: cairn.shards().await?, settings, observer, totals: RefCell::default() };
    let ((window_sender, mut windows), (plan_sender, mut plans)) = (mpsc::channel(1), mpsc::channel(1));
    let planning = async {
        let (mut planner, plan_sender) = (Planner::new(&run), plan_sender);
        while let Some(window) = windows.recv().await {
            plan_sender.send(planner.plan(window).await?).await?;
        }
        anyhow::Ok(())
    };
    let storing = async {
        let store = Store::new(&run);
        while let Some(plan) = plans.recv().await {
            confirm().await?;
            store.store(plan).await?;
            observer.progressed(&run.totals.borrow());
        }
        anyhow::Ok(())
    };
    tokio::try_join!(biased; storing, planning, read_windows(inputs, settings.window_inputs_max, window_sender))?;
    Ok(run.totals.take())
}

/// Sends a window when it is full, or when the input pauses and the next stage is free.
async fn read_windows(
    inputs: impl Stream<Item = anyhow::Result<Input>>,
    inputs_max: usize,
    windows: mpsc::Sender<Vec<Input>>,
) -> anyhow::Result<()> {
    let mut inputs = std::pin::pin!(inputs);
    let (mut window, mut bytes, mut has_ended) = (Vec::new(), 0, false);
    loop {
        tokio::select! {
            biased;
            next = inputs.try_next(), if !has_ended && window.len() < inputs_max && bytes < WINDOW_BYTES_MAX => match next? {
                Some(input) => {
                    if let Input::Write(write) = &input {
                        bytes += write.bytes + write.events.len() * size_of::<Event>();
                    }
                    window.push(input);
                }
                None => has_ended = true,
            },
            permit = windows.reserve(), if !window.is_empty() => {
                permit?.send(std::mem::take(&mut window));
                bytes = 0;
            }
            else => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
