//! The writes to a large store, and the record of what it has acknowledged, against which every read is checked.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use cairn_bench::{Meter, finish};
use futures::{StreamExt, TryStreamExt};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::contender::{Recovered, System};
use crate::payload::Content;
use crate::plan::Point;
use crate::shape::{self, hash_of};
use crate::work::{RetryingWriter, read_all};

/// Writes in flight while nothing is measured, which saves time. At a fixed rate, so many that only a stall delays a write.
const MANY_WRITERS: usize = 1024;
/// Journals whose events are deleted by one call, and the number of concurrent calls.
const DELETION_JOURNALS: usize = 512;
const DELETIONS_IN_FLIGHT: usize = 4;
/// How many journals are read back after measured appends, evenly spread, and how many concurrently.
const CHECKS_MAX: usize = 10_000;
const CHECKS_IN_FLIGHT: usize = 32;

/// When writes start, and how they are counted.
#[derive(Clone)]
pub(super) enum Pace {
    Unmeasured,
    /// Each writer waits for its previous write.
    ClosedLoop(Meter),
    /// The journal with ordinal `n` is due `n / per_second` seconds after `begin`. Its latency counts from then.
    Fixed {
        meter: Meter,
        begin: Instant,
        per_second: f64,
    },
}

/// The acknowledged state of every journal. A writer per journal would make the client's memory a large part of the measurement.
pub(super) struct Journals {
    system: Arc<dyn System>,
    highest: Arc<[AtomicU32]>,
    /// The number up to which half of the journals have deleted their events.
    deleted_to: u32,
    /// Cleared while writes are in flight, and permanently once one has failed.
    is_known: AtomicBool,
}

impl Journals {
    pub fn new(system: &Arc<dyn System>, journals: usize) -> Self {
        let highest = std::iter::repeat_with(AtomicU32::default).take(journals).collect();
        Self { system: system.clone(), highest, deleted_to: 0, is_known: AtomicBool::new(true) }
    }

    pub fn len(&self) -> usize {
        self.highest.len()
    }

    /// Whether every write so far was acknowledged.
    pub fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Relaxed)
    }

    /// What a recovery of this journal must return.
    pub fn expected(&self, ordinal: usize) -> Recovered {
        let snapshot_at = if deletes(ordinal) { self.deleted_to } else { 0 };
        Recovered {
            snapshot_at: snapshot_at.into(),
            events: (self.highest[ordinal].load(Ordering::Relaxed) - snapshot_at).into(),
        }
    }

    /// The number of events that are not deleted.
    pub fn stored(&self) -> u64 {
        (0..self.len()).map(|ordinal| self.expected(ordinal).events).sum()
    }

    /// The same, in the journals whose persistence id matches.
    pub fn stored_in(&self, matches: impl Fn(&str) -> bool) -> u64 {
        (0..self.len()).filter(|ordinal| matches(&shape::journal(*ordinal))).map(|ordinal| self.expected(ordinal).events).sum()
    }

    /// Writes one event to each journal in turn, until each has `events`.
    pub async fn fill_to(&self, events: u32) -> Result<()> {
        for number in 1..=events {
            // The steady load has written the start of one pass.
            let first = self.highest.partition_point(|highest| highest.load(Ordering::Relaxed) >= number);
            if first < self.len() {
                self.write(first..self.len(), Pace::Unmeasured).await.context("fill the journals")?;
            }
        }
        Ok(())
    }

    /// Appends one event to each of these journals, in order.
    pub async fn write(&self, pass: impl Iterator<Item = usize> + Clone + Send + 'static, pace: Pace) -> Result<()> {
        self.write_while(pass, 1, pace, || true).await
    }

    /// Like [`Journals::write`], but repeats the pass `passes` times, and starts no write once `may_start` is false. Each writer
    /// has its own share of the pass, so a journal never has two writes in flight.
    pub async fn write_while(
        &self,
        pass: impl Iterator<Item = usize> + Clone + Send + 'static,
        passes: usize,
        pace: Pace,
        may_start: impl Fn() -> bool + Clone + Send + 'static,
    ) -> Result<()> {
        let writers = if matches!(pace, Pace::ClosedLoop(_)) { Point::background().writers } else { MANY_WRITERS };
        let writers = pass.clone().take(writers).count();
        let mut tasks = JoinSet::new();
        self.is_known.store(false, Ordering::Relaxed);
        for task in 0..writers {
            let mut writer = RetryingWriter::roaming(&self.system).await?;
            let (highest, pace, may_start) = (self.highest.clone(), pace.clone(), may_start.clone());
            let share = std::iter::repeat_n(pass.clone().skip(task).step_by(writers), passes).flatten();
            tasks.spawn(async move {
                for ordinal in share {
                    if !may_start() {
                        break;
                    }
                    append(&mut writer, ordinal, &highest[ordinal], &pace).await?;
                }
                anyhow::Ok(())
            });
        }
        finish(tasks).await.inspect(|()| self.is_known.store(true, Ordering::Relaxed))
    }

    /// Saves a snapshot at event `to` for a random half of the journals, and deletes the events that it covers.
    pub async fn delete_half(&mut self, to: u32) -> Result<()> {
        self.is_known.store(false, Ordering::Relaxed);
        let snapshot = |ordinal| {
            let journal = shape::journal(ordinal);
            // No event has the number 0, so the state differs from every payload.
            let state = Content::Json.payload(&journal, 0);
            (journal, state)
        };
        let snapshots = futures::stream::iter((0..self.len()).filter(|ordinal| deletes(*ordinal)).map(snapshot));
        let delete = async |snapshots: Vec<_>| self.system.delete_under_snapshots(&snapshots, to.into()).await;
        snapshots.chunks(DELETION_JOURNALS).map(Ok).try_for_each_concurrent(DELETIONS_IN_FLIGHT, delete).await?;
        self.deleted_to = to;
        self.is_known.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Fails unless a sample of every `step`th journal holds exactly the acknowledged events.
    pub async fn verify(&self, step: usize) -> Result<()> {
        let ordinals = (0..self.len()).step_by(step * self.len().div_ceil(step * CHECKS_MAX));
        let check = async |ordinal| {
            let (journal, acknowledged) = (shape::journal(ordinal), self.expected(ordinal).events);
            read_all(self.system.replay(&journal), &journal, acknowledged as usize).await
        };
        futures::stream::iter(ordinals.map(Ok)).try_for_each_concurrent(CHECKS_IN_FLIGHT, check).await
    }
}

/// Whether the journal is in the half that deletes events.
fn deletes(ordinal: usize) -> bool {
    hash_of(("deletes", ordinal)).is_multiple_of(2)
}

async fn append(writer: &mut RetryingWriter, ordinal: usize, highest: &AtomicU32, pace: &Pace) -> Result<()> {
    let (journal, before) = (shape::journal(ordinal), highest.load(Ordering::Relaxed).into());
    match pace {
        Pace::Unmeasured => writer.store_in(journal, before, None).await?,
        Pace::ClosedLoop(meter) => {
            let started = Instant::now();
            writer.store_in(journal, before, Some(meter)).await?;
            meter.done(started, 1);
        }
        Pace::Fixed { meter, begin, per_second } => {
            let due = *begin + Duration::from_secs_f64(ordinal as f64 / per_second);
            tokio::time::sleep_until(due).await;
            writer.store_in(journal, before, Some(meter)).await?;
            meter.done_since_due(due, 1);
        }
    }
    highest.fetch_add(1, Ordering::Relaxed);
    Ok(())
}
