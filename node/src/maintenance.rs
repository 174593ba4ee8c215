//! What operators do to stored events: a [`revision`] or a [`delete`] in one journal, and the scans [`stats`] and [`prune`]. Also a
//! [`purge`] of the files, the offsets of migrated [`sources`], and the end of an [`upgrade`].
//!
//! The scans use the reads of a recovery, a page at a time. So they hold no lock or view that could delay a write, and their memory does
//! not depend on the number of journals.

pub(crate) mod delete;
mod journal_pages;
mod journal_scan;
pub(crate) mod prune;
pub(crate) mod purge;
pub(crate) mod remains;
pub(crate) mod revision;
pub(crate) mod sources;
pub(crate) mod stats;
pub(crate) mod upgrade;
mod usage;

use std::sync::atomic::{AtomicU64, Ordering};

use cairn_api::v1::{self, Failure};
use cairn_machine::{Event, Head, SequenceNumber, Skipped};
use cairn_storage::store::Replay;
use futures::future::try_join_all;
use tokio::time::Instant;

use crate::core::Core;

const PAGE_EVENTS: usize = 4_096;
const PAGE_BYTES: usize = 1024 * 1024;
/// The adapter manifests with which the clients store durable states.
const DURABLE_STATE: [&str; 2] = ["cairn.state", "cairn.state.deleted"];

/// What a scan has read so far.
#[derive(Default)]
pub(crate) struct Progress {
    journals: AtomicU64,
    events: AtomicU64,
}

impl Progress {
    fn add(&self, journals: u64, events: u64) {
        self.journals.fetch_add(journals, Ordering::Relaxed);
        self.events.fetch_add(events, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> v1::ScanProgress {
        v1::ScanProgress { journals: self.journals.load(Ordering::Relaxed), events: self.events.load(Ordering::Relaxed) }
    }
}

/// Waits until this node's replicas have every acknowledged write.
pub(crate) async fn catch_up(core: &Core, deadline: Instant) -> Result<(), Failure> {
    try_join_all(core.shards.iter().map(|shard| core.barrier_of_member(shard, deadline))).await.map(drop)
}

/// A page of a journal's stored events. It skips those that are permanently deleted meanwhile.
fn stored_events(from: SequenceNumber, to: SequenceNumber) -> Replay {
    Replay {
        from,
        to,
        events_max: PAGE_EVENTS,
        bytes_max: PAGE_BYTES,
        include_deleted: true,
        skipped: Skipped::Included,
        ..Replay::ALL
    }
}

/// Whether an event is the present revision of a durable state.
fn is_present_state(head: &Head, event: &Event) -> bool {
    event.sequence_number == head.highest && DURABLE_STATE.contains(&&*event.adapter_manifest)
}
