//! The headline points, which share one large store: far more journals than any cache holds, written in turn.
//!
//! Filling takes most of a round, so the store is filled once, and the two write points measure parts of that fill.
//!
//! Invariants
//! - The points run in the order of [`Point`].
//! - Whichever points are selected, the reads find [`EVENTS`] events in each journal, written in the same order.

mod journals;
mod reads;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cairn_bench::Meter;

use crate::consumers::{self, Group};
use crate::contender::System;
use crate::cost::{data_bytes, measured, measured_once, open_meter, stable_size};
use crate::machine::evict_from_page_cache;
use crate::plan::{Plan, Point, Read};
use crate::report::Sample;
use journals::{Journals, Pace};

/// Events in each journal.
pub(crate) const EVENTS: u32 = 4;
/// A snapshot covers this many of them, which are then deleted.
const SNAPSHOT_AT: u32 = 2;
/// The wide store has this many times as many journals.
pub(crate) const WIDE_FACTOR: usize = 10;
/// The least time for which a load runs if it does not run out of work. It spans several flushes.
const WINDOW_MIN: Duration = Duration::from_secs(20);

/// How far the store's preparation has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Filling,
    Filled,
    HalfDeleted,
}

/// The large store of one system in one round.
pub(crate) struct Store<'a> {
    system: &'a Arc<dyn System>,
    plan: &'a Plan,
    journals: Journals,
    /// Disk usage before the first write.
    empty_bytes: u64,
    stage: Stage,
}

impl<'a> Store<'a> {
    /// `system` must be empty.
    pub fn new(system: &'a Arc<dyn System>, plan: &'a Plan) -> Self {
        let journals = Journals::new(system, plan.sizes.store_journals);
        Self { system, plan, journals, empty_bytes: data_bytes(system), stage: Stage::Filling }
    }

    /// Prepares the store as far as `point` needs, and measures it.
    pub async fn measure(&mut self, point: Point) -> Result<Sample> {
        ensure!(self.journals.is_known(), "an earlier write failed, so the store's content is unknown");
        if let Some((read, is_half_deleted)) = point.read() {
            self.advance_to(if is_half_deleted { Stage::HalfDeleted } else { Stage::Filled }).await?;
            return match read {
                Read::Recovery => reads::recovery(self.system, &self.journals).await,
                Read::All => reads::all(self.system, &self.journals).await,
                Read::Tag => reads::tag(self.system, &self.journals).await,
                Read::Slices => reads::slices(self.system, &self.journals).await,
                Read::Group => consumers::consume_backlog(self.system, self.journals.stored()).await,
                Read::Stats => reads::stats(self.system, &self.journals).await,
            };
        }
        match point {
            Point::StoreAppend => self.append().await,
            Point::StoreSteady => self.append_steadily().await,
            Point::StoreDisk => self.disk().await,
            Point::StoreGroupBusy => self.consume_beside_writers().await,
            _ => bail!("the point does not use the large store"),
        }
    }

    /// Measures the last pass but one.
    async fn append(&self) -> Result<Sample> {
        self.system.reserve(self.journals.len() * EVENTS as usize).await.context("reserve space")?;
        self.journals.fill_to(EVENTS - 2).await?;
        measure_pass(self.system, &self.journals, 1, open_meter()).await
    }

    /// Writes the start of the last pass at a fixed rate.
    async fn append_steadily(&self) -> Result<Sample> {
        let per_second = f64::from(self.plan.sizes.store_events_per_second);
        let pass = Duration::from_secs_f64(self.journals.len() as f64 / per_second);
        let warm_up = self.plan.warm_up.min(pass / 10);
        let meter = Meter::start(warm_up, window(self.plan).min(pass - warm_up));
        let (begin, end) = (meter.begin() - warm_up, meter.end());
        let events = (((end - begin).as_secs_f64() * per_second) as usize).min(self.journals.len());
        let load = self.journals.write(0..events, Pace::Fixed { meter: meter.clone(), begin, per_second });
        measured(self.system, Some(&meter), None, load).await
    }

    async fn disk(&mut self) -> Result<Sample> {
        self.advance_to(Stage::Filled).await?;
        let bytes = stable_size(|| data_bytes(self.system), self.plan.quiet_period).await?.saturating_sub(self.empty_bytes);
        let copies = self.journals.stored() * self.system.data_dirs().len() as u64;
        Ok(Sample { disk_bytes_per_event: Some(bytes as f64 / copies as f64), ..Sample::default() })
    }

    /// A new group consumes the store while writers add to it at full speed. The measurement ends when the group has consumed as
    /// many events as the store had. The writers then stop, and the group must get exactly the remaining events.
    async fn consume_beside_writers(&mut self) -> Result<Sample> {
        self.advance_to(Stage::Filled).await?;
        let (system, journals, backlog) = (self.system, &self.journals, self.journals.stored());
        let (writes, reads, is_done) = (open_meter(), open_meter(), Arc::new(AtomicBool::new(false)));
        let is_stopped = Arc::clone(&is_done);
        let may_start = move || !is_stopped.load(Ordering::Relaxed);
        let load = journals.write_while(0..journals.len(), usize::MAX, Pace::ClosedLoop(writes.clone()), may_start);
        let mut group = None;
        // Joining is measured too, because the first member consumes while the others join.
        let catch_up = async {
            system.create_group(true).await.context("create the group")?;
            let group = group.insert(Group::join(system, &reads).await?);
            // A group that is slower than the writers would let the store grow for minutes.
            let _ = tokio::time::timeout(window(self.plan), group.reach(backlog)).await;
            is_done.store(true, Ordering::Relaxed);
            Ok(())
        };
        let both = async { tokio::try_join!(load, catch_up).map(drop) };
        let sample = measured_once(system, Some(&writes), Some(&reads), both).await?;
        group.context("the group has not joined")?.finish(journals.stored()).await?;
        Ok(sample)
    }

    /// Completes the fill or the deletions, unless that is done. The next read then finds nothing in any cache.
    async fn advance_to(&mut self, stage: Stage) -> Result<()> {
        if self.stage >= stage {
            return Ok(());
        }
        self.journals.fill_to(EVENTS).await?;
        if stage == Stage::HalfDeleted {
            self.journals.delete_half(SNAPSHOT_AT).await.context("delete events")?;
        }
        self.system.run_maintenance().await.context("run maintenance")?;
        self.system.restart_all().await.context("restart the servers")?;
        // A compaction would compete with the first read, and bring files back into the page cache.
        stable_size(|| data_bytes(self.system), self.plan.quiet_period / 4).await?;
        self.system.data_dirs().iter().try_for_each(|dir| evict_from_page_cache(dir))?;
        self.stage = stage;
        Ok(())
    }
}

/// Creates [`WIDE_FACTOR`] times as many journals as the large store has, and measures appends to as many of them as it has.
pub(crate) async fn append_widely(system: &Arc<dyn System>, plan: &Plan) -> Result<Sample> {
    let journals = Journals::new(system, plan.sizes.store_journals * WIDE_FACTOR);
    system.reserve(journals.len()).await.context("reserve space")?;
    journals.fill_to(1).await?;
    // A system that loads every journal's state from disk could need many minutes for the whole pass.
    measure_pass(system, &journals, WIDE_FACTOR, Meter::start(Duration::ZERO, 2 * window(plan))).await
}

/// Appends one event to every `step`th journal, unless the meter ends first.
async fn measure_pass(system: &Arc<dyn System>, journals: &Journals, step: usize, meter: Meter) -> Result<Sample> {
    let (window, pass) = (meter.clone(), (0..journals.len()).step_by(step));
    let load = journals.write_while(pass, 1, Pace::ClosedLoop(meter.clone()), move || !window.is_over());
    let sample = measured_once(system, Some(&meter), None, load).await?;
    journals.verify(step).await.context("verify the stored events")?;
    Ok(sample)
}

fn window(plan: &Plan) -> Duration {
    plan.duration.max(WINDOW_MIN)
}

#[cfg(test)]
mod tests;
