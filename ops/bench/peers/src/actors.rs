//! The headline points: far more journals than writes in flight, written one event at a time.
//!
//! A point first writes to every journal, so that it measures existing journals on a store that is already flushing and
//! compacting. Afterwards it checks the stored events against the acknowledged ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cairn_bench::{Meter, finish};
use futures::TryStreamExt;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::contender::{System, Tail};
use crate::cost::{measured, measured_once};
use crate::machine::evict_from_page_cache;
use crate::plan::{Actors, Plan, Point};
use crate::report::Sample;
use crate::shape::{Shape, hash_of};
use crate::work::{FILL_BYTES, RetryingWriter, read_all, time_reading};

/// The slowest accepted rate prepares a point, or [`PREPARATION_EVENTS`] of a larger one, in this time.
const PREPARATION_MAX: Duration = Duration::from_secs(120);
const PREPARATION_EVENTS: usize = 1_000_000;
/// A system that falls this far behind that rate is reported as not measured, without waiting for the rest.
const PREPARATION_LAG_MAX: Duration = Duration::from_secs(10);
/// Writes in flight while preparing. More than in the measurement, to save time.
const PREPARING_WRITERS: usize = 1024;
/// Concurrent recoveries, and concurrent reads while verifying.
const READERS: usize = 128;
/// Appends are measured for at least one second per this many journals, so that the window spans several flushes and a compaction.
const JOURNALS_PER_SECOND: f64 = 5_000.0;
/// Upper limit of that minimum.
const WINDOW_SECONDS_MAX: f64 = 20.0;
/// How many journals have their highest sequence number verified, evenly spread.
const HIGHEST_CHECKS_MAX: usize = 100_000;
/// How many journals are also replayed.
const REPLAY_CHECKS_MAX: usize = 1_000;
/// At scale, one in this many actors is recovered.
const JOURNALS_PER_RECOVERY: usize = 100;
/// A system that needs longer to recover all actors is reported as not measured.
const RECOVERY_DEADLINE: Duration = Duration::from_secs(60);

/// The system was too slow for a point. This is not a failure.
#[derive(Debug, PartialEq)]
pub(crate) enum TooSlow {
    Fill,
    Recovery,
}

impl std::fmt::Display for TooSlow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Fill => f.write_str("not measured: too slow to fill"),
            Self::Recovery => write!(f, "not measured: over {} s", RECOVERY_DEADLINE.as_secs()),
        }
    }
}

impl std::error::Error for TooSlow {}

/// Measures appends to random journals. With `restarts`, then also kills a node under that load and times its restart.
pub(crate) async fn append(system: &Arc<dyn System>, plan: &Plan, actors: Actors, restarts: bool) -> Result<Sample> {
    let least = Duration::from_secs_f64((actors.journals as f64 / JOURNALS_PER_SECOND).min(WINDOW_SECONDS_MAX));
    let (warm_up, window) = (plan.warm_up.max(least / 8), plan.duration.max(least));
    // The measurement adds up to about 70,000 events a second.
    let expected = actors.journals * actors.events + (warm_up + window).as_millis() as usize * 70;
    // A real event takes about twice the log of a bare one.
    let journals = Journals::prepare(system, actors, if actors.shape == Shape::Real { 2 * expected } else { expected }).await?;
    let meter = Meter::start(warm_up, window);
    let is_over = meter.clone();
    let load = journals.append_randomly(0, &meter, move || is_over.is_over());
    let mut sample = measured(system, Some(&meter), None, load).await?;
    if restarts {
        sample.restart_seconds = Some(journals.restart_node_under_load(warm_up / 4).await?.as_secs_f64());
    }
    journals.verify().await.context("verify the stored events")?;
    Ok(sample)
}

/// Restarts all servers, then recovers every actor once.
pub(crate) async fn recover(system: &Arc<dyn System>, actors: Actors) -> Result<Sample> {
    Journals::prepare(system, actors, actors.journals * actors.events).await?;
    system.run_maintenance().await.context("tidy")?;
    system.restart_all().await.context("restart the servers")?;
    recover_each(system, actors, (0..actors.journals).collect()).await
}

/// Restarts all servers, and recovers a random sample of the actors from disk. Then repeats both, which finds the same pages in the
/// operating system's cache even if the whole data set would not fit.
pub(crate) async fn recover_sample(system: &Arc<dyn System>, actors: Actors) -> Result<Sample> {
    Journals::prepare(system, actors, actors.journals * actors.events).await?;
    system.run_maintenance().await.context("tidy")?;
    let mut ordinals: Vec<_> = (0..actors.journals).collect();
    ordinals.sort_by_cached_key(|ordinal| hash_of(ordinal));
    let sample: Arc<[usize]> = ordinals[..actors.journals.div_ceil(JOURNALS_PER_RECOVERY)].into();

    system.restart_all().await.context("restart the servers")?;
    system.data_dirs().iter().try_for_each(|dir| evict_from_page_cache(dir))?;
    let cold = recover_each(system, actors, sample.clone()).await?;
    system.restart_all().await.context("restart the servers")?;
    Ok(Sample { cold_reads: cold.reads, ..recover_each(system, actors, sample).await? })
}

async fn recover_each(system: &Arc<dyn System>, actors: Actors, ordinals: Arc<[usize]>) -> Result<Sample> {
    let (meter, next) = (Meter::start(Duration::ZERO, RECOVERY_DEADLINE), Arc::new(AtomicUsize::new(0)));
    let recoveries = async {
        let mut tasks = JoinSet::new();
        for _ in 0..READERS {
            let (system, meter, next, ordinals) = (system.clone(), meter.clone(), next.clone(), ordinals.clone());
            tasks.spawn(async move {
                while let Some(ordinal) = ordinals.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let journal = actors.shape.journal(*ordinal);
                    time_reading(system.recover(&journal), &journal, actors.events, &meter).await?;
                }
                Ok(())
            });
        }
        tokio::time::timeout_at(meter.end(), finish(tasks)).await.map_err(|_| TooSlow::Recovery)?
    };
    measured_once(system, &meter, recoveries).await
}

/// The acknowledged end of every journal. A writer per journal would make the client's memory a large part of the measurement.
#[derive(Clone)]
struct Journals {
    system: Arc<dyn System>,
    /// Each journal's [`Tail`]. A journal belongs to one task at a time.
    tails: Arc<[[AtomicU64; 2]]>,
    payload: Bytes,
    shape: Shape,
}

impl Journals {
    /// Writes one event to each journal in turn, until each has `actors.events`.
    async fn prepare(system: &Arc<dyn System>, actors: Actors, expected_events: usize) -> Result<Self> {
        system.reserve(expected_events).await.context("reserve space")?;
        let tails = std::iter::repeat_with(Default::default).take(actors.journals).collect();
        let journals = Self { system: system.clone(), tails, payload: cairn_bench::payload(FILL_BYTES), shape: actors.shape };
        let (start, started) = (Instant::now(), Arc::new(AtomicUsize::new(0)));
        let may_begin = move || {
            let progress =
                started.load(Ordering::Relaxed) as f64 / (actors.journals * actors.events).min(PREPARATION_EVENTS) as f64;
            let is_on_time = start.elapsed() < PREPARATION_MAX.mul_f64(progress) + PREPARATION_LAG_MAX;
            started.fetch_add(is_on_time.into(), Ordering::Relaxed);
            is_on_time
        };
        let writers = PREPARING_WRITERS.min(actors.journals);
        let share = |task| {
            let (pass, may_begin) = ((task..actors.journals).step_by(writers), may_begin.clone());
            std::iter::repeat_n(pass, actors.events).flatten().take_while(move |_| may_begin())
        };
        journals.write((0..writers).map(share), None).await.context("prepare the journals")?;
        if (0..actors.journals).any(|ordinal| journals.tail(ordinal).highest < actors.events as u64) {
            return Err(TooSlow::Fill.into());
        }
        Ok(journals)
    }

    fn tail(&self, ordinal: usize) -> Tail {
        let [highest, position] = self.tails[ordinal].each_ref().map(|part| part.load(Ordering::Relaxed));
        Tail { highest, position }
    }

    /// Runs one task per share, which appends one event to each journal that the share yields. Shares must be disjoint.
    async fn write<Share>(&self, shares: impl Iterator<Item = Share>, meter: Option<&Meter>) -> Result<()>
    where
        Share: Iterator<Item = usize> + Send + 'static,
    {
        let mut writers = Vec::new();
        for share in shares {
            writers.push((RetryingWriter::roaming(&self.system, self.shape).await?, share));
        }
        let mut tasks = JoinSet::new();
        for (mut writer, share) in writers {
            let (journals, meter) = (self.clone(), meter.cloned());
            tasks.spawn(async move {
                for ordinal in share {
                    let (started, journal) = (Instant::now(), journals.shape.journal(ordinal));
                    let tail = writer.store_in(journal, journals.tail(ordinal), &journals.payload, meter.as_ref()).await?;
                    journals.tails[ordinal][0].store(tail.highest, Ordering::Relaxed);
                    journals.tails[ordinal][1].store(tail.position, Ordering::Relaxed);
                    if let Some(meter) = &meter {
                        meter.done(started, 1);
                    }
                }
                Ok(())
            });
        }
        finish(tasks).await
    }

    /// Appends to random journals until `is_over`. Each task picks from its own share.
    async fn append_randomly(&self, seed: u8, meter: &Meter, is_over: impl Fn() -> bool + Clone + Send + 'static) -> Result<()> {
        let journals = self.tails.len();
        let writers = Point::background().writers.min(journals);
        let share = |task: usize| {
            let (is_over, owned) = (is_over.clone(), (journals - task).div_ceil(writers));
            (0_u64..)
                .take_while(move |_| !is_over())
                .map(move |iteration| task + writers * (hash_of((seed, task, iteration)) as usize % owned))
        };
        self.write((0..writers).map(share), Some(meter)).await
    }

    /// Kills a node after `delay` under load, and returns the time from its restart until it serves.
    async fn restart_node_under_load(&self, delay: Duration) -> Result<Duration> {
        let (is_done, unused) = (Arc::new(AtomicBool::new(false)), Meter::start(Duration::ZERO, Duration::ZERO));
        let restart = async {
            tokio::time::sleep(delay).await;
            let took = self.system.restart_node().await;
            is_done.store(true, Ordering::Relaxed);
            took.context("restart a node under load")
        };
        let flag = is_done.clone();
        let (load, took) = tokio::join!(self.append_randomly(1, &unused, move || flag.load(Ordering::Relaxed)), restart);
        load.and(took)
    }

    /// Fails unless the checked journals hold exactly the acknowledged events.
    async fn verify(&self) -> Result<()> {
        let spread = |checks_max: usize| {
            let ordinals = (0..self.tails.len()).step_by(self.tails.len().div_ceil(checks_max).max(1));
            futures::stream::iter(ordinals.map(|ordinal| anyhow::Ok((self.shape.journal(ordinal), self.tail(ordinal).highest))))
        };
        let highest = spread(HIGHEST_CHECKS_MAX).try_for_each_concurrent(READERS, |(journal, acknowledged)| async move {
            let found = self.system.highest(&journal).await.with_context(|| format!("highest number of {journal}"))?;
            ensure!(found == acknowledged, "{journal} ends at event {found}, but {acknowledged} were acknowledged");
            Ok(())
        });
        highest.await?;
        let replays = spread(REPLAY_CHECKS_MAX).try_for_each_concurrent(READERS, |(journal, acknowledged)| async move {
            read_all(self.system.replay(&journal), &journal, acknowledged as usize).await
        });
        replays.await
    }
}

#[cfg(test)]
mod tests;
