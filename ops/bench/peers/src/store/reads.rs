//! The reads of the large store. Each fails unless it returns exactly as many events as were acknowledged and not deleted.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use cairn_bench::finish;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::journals::Journals;
use crate::contender::{Recovered, SLICES, Selection, System};
use crate::cost::{measured_once, open_meter};
use crate::report::Sample;
use crate::shape::{self, QUERIED_PREFIX, hash_of};

/// How many random actors are recovered, and how many concurrently.
const RECOVERIES: usize = 10_000;
const RECOVERIES_IN_FLIGHT: usize = 128;
/// One entity type is read in this many concurrent ranges of slices.
const SLICE_RANGES: u16 = 8;

/// Recovers random actors, and then the same ones again. The caller has emptied the caches.
pub(super) async fn recovery(system: &Arc<dyn System>, journals: &Journals) -> Result<Sample> {
    let mut ordinals: Vec<_> = (0..journals.len()).collect();
    ordinals.sort_by_cached_key(|ordinal| hash_of(ordinal));
    let actors = ordinals.into_iter().take(RECOVERIES).map(|ordinal| (shape::journal(ordinal), journals.expected(ordinal)));
    let actors: Arc<[_]> = actors.collect();
    let cold = recover_each(system, &actors).await?;
    Ok(Sample {
        cold_reads: cold.reads,
        fetched_bytes_per_event: cold.fetched_bytes_per_event,
        ..recover_each(system, &actors).await?
    })
}

async fn recover_each(system: &Arc<dyn System>, actors: &Arc<[(String, Recovered)]>) -> Result<Sample> {
    let (meter, next) = (open_meter(), Arc::new(AtomicUsize::new(0)));
    let recoveries = async {
        let mut tasks = JoinSet::new();
        for _ in 0..RECOVERIES_IN_FLIGHT {
            let (system, meter, next, actors) = (system.clone(), meter.clone(), next.clone(), actors.clone());
            tasks.spawn(async move {
                while let Some((journal, expected)) = actors.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let started = Instant::now();
                    let found = system.recover_from_snapshot(journal).await.with_context(|| format!("recover {journal}"))?;
                    ensure!(found == *expected, "{journal} returned {found}, expected {expected}");
                    meter.done(started, found.events);
                }
                Ok(())
            });
        }
        finish(tasks).await
    };
    measured_once(system, None, Some(&meter), recoveries).await
}

pub(super) async fn all(system: &Arc<dyn System>, journals: &Journals) -> Result<Sample> {
    counted(system, journals.stored(), system.scan(Selection::All)).await
}

pub(super) async fn tag(system: &Arc<dyn System>, journals: &Journals) -> Result<Sample> {
    // The first journal's, so that the tag has events in a store of any size.
    let tag = shape::tag_of(&shape::journal(0));
    counted(system, journals.stored_in(|journal| shape::tag_of(journal) == tag), system.scan(Selection::Tag(&tag))).await
}

pub(super) async fn slices(system: &Arc<dyn System>, journals: &Journals) -> Result<Sample> {
    let ranges = async {
        let (width, mut tasks) = (SLICES / SLICE_RANGES, JoinSet::new());
        for first in (0..SLICES).step_by(width.into()) {
            let system = system.clone();
            tasks.spawn(async move {
                system.scan(Selection::Slices { prefix: QUERIED_PREFIX, first, last: first + width - 1 }).await
            });
        }
        tasks.join_all().await.into_iter().sum()
    };
    counted(system, journals.stored_in(|journal| journal.starts_with(QUERIED_PREFIX)), ranges).await
}

pub(super) async fn stats(system: &Arc<dyn System>, journals: &Journals) -> Result<Sample> {
    counted(system, journals.stored(), system.stats()).await
}

/// Measures one read, which returns its number of events.
async fn counted(system: &Arc<dyn System>, expected: u64, reading: impl Future<Output = Result<u64>>) -> Result<Sample> {
    let meter = open_meter();
    let checked = async {
        let (started, found) = (Instant::now(), reading.await?);
        ensure!(found == expected, "the read returned {found} of {expected} events");
        meter.done(started, found);
        Ok(())
    };
    measured_once(system, None, Some(&meter), checked).await
}
