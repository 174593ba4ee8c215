//! The agent's main loop. Each round takes a restore point, fetches the entries up to it and stores them as increments.
//!
//! A base and a pruning pass make progress during rounds, but their results are applied only between rounds. A restore point is
//! therefore taken after its bases, and an increment never spans a gap.

mod check;
mod commit;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::{LogEntry, MarkResponse};
use cairn_machine::Timestamp;
use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone};
use prost::Message;
use tokio::time::Instant;

use crate::agent::base::Step;
use crate::agent::start::acknowledged;
use crate::agent::time::Stamp;
use crate::agent::{Agent, RETRY_DELAY, micros, prune};
use crate::archive::{Archive, RestorePoint};
use crate::error::Error;
use crate::format::{Base, Entries, Manifest, ShardEntries};

const PRUNE_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// The longest pause before a base that replaces another is tried again.
const REBASE_DELAY_MAX: Duration = Duration::from_secs(600);
/// The deadline of a mark, and of the calls after a failure in a round. Busy shards use up their log hold meanwhile.
const SHORT_DEADLINE: Duration = Duration::from_secs(5);
/// The longest time between rounds. It keeps the sums of instants in range.
const INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    FullBackup,
    Continuous,
}

/// Work that runs alongside the rounds. [`MaybeDone::Gone`] if there is none.
type Job<T> = MaybeDone<BoxFuture<'static, Result<T, Error>>>;

/// Completes when the job has a result, and never if there is no job.
async fn finished<T>(job: &mut Job<T>) {
    if matches!(job, MaybeDone::Gone) { std::future::pending().await } else { job.await }
}

fn take<T>(job: &mut Job<T>) -> Option<Result<T, Error>> {
    Pin::new(job).take_output()
}

pub(super) struct Writer {
    agent: Agent,
    goal: Goal,
    /// The archive as it is stored.
    archive: Archive,
    /// The manifest of the next increment.
    next: Manifest,
    /// The entries of the next increment, and their size. Empty between rounds.
    entries: Entries,
    entries_bytes: usize,
    /// Whether each shard's entries are being archived, which starts when a base is opened and ends at a gap.
    is_tailed: Vec<bool>,
    bases_requested: u64,
    /// The `first_increment` of the base that was requested last, until it is stored or has failed.
    copying: Option<u64>,
    /// When the archive is next checked for missing objects.
    check_at: Instant,
    /// Suspends the jobs, so that a base cannot take the space of the reserve.
    is_reserve_missing: Arc<AtomicBool>,
    /// No base is replaced before this time, and the pause that the next failure adds.
    rebase_at: Instant,
    rebase_delay: Duration,
    /// When the last mark was taken.
    stamp: Option<Stamp>,
    /// The node's clock at the last restore point or at the start, in microseconds, and when that was.
    cluster_time: Option<i64>,
    cluster_time_read: Instant,
    /// Since when steps have failed without a base or a restore point being stored.
    failing_since: Option<Instant>,
    /// Whether it has stored a base or a restore point, which shows that its credentials were right.
    has_stored: bool,
}

impl Writer {
    pub(super) async fn start(agent: Agent, goal: Goal) -> Result<Self, Error> {
        let archive = agent.open_archive().await?;
        let mark = if archive.last == 0 { None } else { Some(agent.mark(&archive, None).await?) };
        let cluster_time_read = Instant::now();
        let gaps = match &mark {
            Some(mark) => agent.shards_with_gaps(&archive, mark).await?,
            None => Vec::new(),
        };
        let mut next = archive.manifest.clone();
        if goal == Goal::FullBackup {
            // It does not need the entries since the last backup, which may be many.
            next.shards.iter_mut().for_each(|state| state.base = None);
        }
        let mut writer = Self {
            is_tailed: next.shards.iter().map(|state| state.base.is_some()).collect(),
            entries: no_entries(&archive),
            entries_bytes: 0,
            bases_requested: 0,
            copying: None,
            check_at: Instant::now(),
            is_reserve_missing: Arc::default(),
            rebase_at: Instant::now(),
            rebase_delay: RETRY_DELAY,
            stamp: None,
            cluster_time: mark.map(|mark| mark.unix_millis.saturating_mul(1_000)),
            cluster_time_read,
            failing_since: None,
            has_stored: false,
            agent,
            goal,
            archive,
            next,
        };
        if goal == Goal::Continuous {
            gaps.into_iter().for_each(|shard| writer.note_gap(shard));
        }
        Ok(writer)
    }

    /// Returns the restore point of a full backup, or the last one of an agent that is stopped.
    pub(super) async fn run(mut self) -> Result<RestorePoint, Error> {
        let interval = self.agent.settings.interval.min(INTERVAL_MAX);
        let (mut base, mut base_shard, mut pruning): (Job<Step>, u16, Job<_>) = (MaybeDone::Gone, 0, MaybeDone::Gone);
        let (mut round_at, mut base_at, mut prune_at) = (Instant::now(), Instant::now(), Instant::now());
        let (mut stopping, mut is_last) = (self.agent.is_stopping.subscribe(), self.goal == Goal::FullBackup);
        self.restore_reserve().await?;
        loop {
            match take(&mut base) {
                Some(Ok(Step::Opened { base: opened, state, frames })) => {
                    let at = usize::from(base_shard);
                    if !self.is_tailed[at] {
                        (self.is_tailed[at], self.next.shards[at]) = (true, state);
                    }
                    base = MaybeDone::Future(
                        self.agent.clone().store_base(self.archive.clone(), base_shard, opened, frames).boxed(),
                    );
                }
                Some(Ok(Step::Stored(stored))) => {
                    let had_all_bases = self.has_all_bases();
                    self.adopt_base(base_shard, stored);
                    if self.has_all_bases() {
                        // A long copy leaves time for its first parts to be deleted.
                        self.check_at = Instant::now();
                        round_at = if had_all_bases { round_at } else { Instant::now() };
                    }
                }
                Some(Err(error)) => {
                    self.tolerate(error)?;
                    base_at = Instant::now() + RETRY_DELAY;
                    if self.next.shards[usize::from(base_shard)].base.is_some() {
                        // Each attempt pins files on a node, which may be short of space.
                        self.rebase_at = Instant::now() + self.rebase_delay;
                        self.rebase_delay = REBASE_DELAY_MAX.min(self.rebase_delay * 2);
                    }
                }
                None => {}
            }
            self.copying = self.copying.filter(|_| !matches!(base, MaybeDone::Gone));
            let base_is_waiting = matches!(base, MaybeDone::Gone) && Instant::now() < base_at;
            if matches!(base, MaybeDone::Gone)
                && !base_is_waiting
                && let Some(shard) = self.shard_due_for_base()
            {
                (base, base_shard) = (MaybeDone::Future(self.request_base(shard)), shard);
            }

            match take(&mut pruning) {
                Some(Ok(Some(RestorePoint { number, .. }))) => self.next.oldest_point = number.max(self.next.oldest_point),
                // A release can overtake a pass.
                None | Some(Ok(None) | Err(Error::Pruned { .. })) => {}
                // Backups matter more than pruning, so even corruption does not stop the agent.
                Some(Err(error)) => self.agent.note_failure(&error),
            }

            tokio::select! {
                biased;
                true = stopping.wait_for(|is_stopping| *is_stopping).map(|stopped| stopped.is_ok()), if !is_last => {
                    (is_last, self.check_at) = (true, Instant::now());
                }
                () = finished(&mut base) => continue,
                () = finished(&mut pruning) => continue,
                () = tokio::time::sleep_until(base_at), if base_is_waiting => continue,
                () = tokio::time::sleep_until(round_at) => {}
            }

            round_at = Instant::now() + if is_last { RETRY_DELAY.min(interval) } else { interval };
            let was_tailed = self.is_tailed[usize::from(base_shard)];
            let round = {
                let is_reserve_missing = self.is_reserve_missing.clone();
                let mut jobs = pin!(async {
                    futures::join!(finished(&mut base), finished(&mut pruning));
                    std::future::pending().await
                });
                // The round sets the flag, and is polled first.
                let jobs = std::future::poll_fn(|context| match is_reserve_missing.load(Ordering::Relaxed) {
                    true => Poll::Pending,
                    false => jobs.as_mut().poll(context),
                });
                tokio::select! {
                    biased;
                    round = self.round(is_last) => round,
                    never = jobs => never,
                }
            };
            if was_tailed && !self.is_tailed[usize::from(base_shard)] {
                // The gap may be after the base that is being copied.
                (base, self.copying) = (MaybeDone::Gone, None);
            }
            match round {
                Ok(Some(point)) if is_last => return Ok(point),
                // Also without a restore point, because a first base may be waiting for space.
                Ok(_) if !is_last && matches!(pruning, MaybeDone::Gone) && Instant::now() >= prune_at => {
                    if let Some(keep) = self.agent.settings.keep {
                        pruning = MaybeDone::Future(prune::prune(self.archive.clone(), self.cutoff(keep), self.copying).boxed());
                        prune_at = Instant::now() + PRUNE_INTERVAL_MAX.min(keep / 8);
                    }
                }
                Ok(_) => {}
                Err(error) => {
                    self.tolerate(error)?;
                    round_at = Instant::now() + RETRY_DELAY.min(interval);
                }
            }
        }
    }

    /// Passes on an error, unless the step is to be repeated. Requests to the store have already been retried.
    fn tolerate(&mut self, error: Error) -> Result<(), Error> {
        let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        let may_retry = match (&error, self.goal) {
            _ if error.is_access_refused() && !self.has_stored => false,
            (Error::Cluster(_), Goal::Continuous) => true,
            (Error::Cluster(cairn_client::Error::Unavailable { .. }), _) => failing_for < self.agent.settings.deadline,
            _ => false,
        };
        if !may_retry {
            return Err(error);
        }
        self.agent.note_failure(&error);
        Ok(())
    }

    /// The time by which restore points are dated, once there is one.
    fn now(&self) -> i64 {
        self.stamp.map_or_else(|| self.agent.now(), Stamp::now)
    }

    /// The time back to which restore points are retained. It takes two wrong clocks to prune too much.
    fn cutoff(&self, keep: Duration) -> Timestamp {
        let cluster_time =
            self.cluster_time.map_or(i64::MIN, |time| time.saturating_add(micros(self.cluster_time_read.elapsed())));
        Timestamp(self.now().min(cluster_time).saturating_sub(micros(keep)))
    }

    fn has_all_bases(&self) -> bool {
        self.next.shards.iter().all(|state| state.base.is_some())
    }

    /// Shards without a base come first, because there are no restore points meanwhile. Then the oldest base does.
    fn shard_due_for_base(&self) -> Option<u16> {
        let (settings, now) = (&self.agent.settings, self.now());
        let bases = || self.next.shards.iter().map(|state| state.base.as_ref());
        let cost_max = settings.rebase_bytes_min.max(bases().flatten().map(|base| base.bytes).sum());
        let is_outdated = |base: &Base| {
            // A base that no restore point has used yet is never replaced, however short the interval.
            self.goal == Goal::Continuous
                && base.first_increment <= self.archive.manifest.newest_point
                && Instant::now() >= self.rebase_at
                // A base from the future was dated by a wrong clock.
                && (now.saturating_sub(base.time).saturating_abs() >= micros(settings.base_interval)
                    || self.next.cost.saturating_sub(base.cost_before) > cost_max)
        };
        let due = (0..).zip(bases()).filter(|(_, base)| base.is_none_or(is_outdated));
        due.min_by_key(|(_, base)| base.map(|base| base.first_increment)).map(|(shard, _)| shard)
    }

    fn request_base(&mut self, shard: u16) -> BoxFuture<'static, Result<Step, Error>> {
        let at = usize::from(shard);
        self.bases_requested += 1;
        let first_increment = self.archive.last + 1;
        self.copying = Some(first_increment);
        let base = Base {
            first_increment,
            id: xxhash_rust::xxh3::xxh3_64_with_seed(&self.bases_requested.to_be_bytes(), self.agent.id),
            time: self.now(),
            entries_from: first_increment,
            cost_before: self.next.cost,
            ..Base::default()
        };
        let archived = self.is_tailed[at].then_some(self.next.shards[at].index);
        self.agent.clone().open_base(shard, base, archived, self.next.shards[at].base.is_some()).boxed()
    }

    fn adopt_base(&mut self, shard: u16, mut base: Base) {
        tracing::info!(shard, index = base.index, bytes = base.bytes, "stored a base");
        let slot = &mut self.next.shards[usize::from(shard)].base;
        // The old base may have advanced during the copy. What holds no entry after it holds none after the new one either.
        if let Some(old) = slot.as_ref().filter(|old| old.index <= base.index && old.entries_from > base.entries_from) {
            (base.entries_from, base.cost_before) = (old.entries_from, old.cost_before);
        }
        *slot = Some(base);
        self.rebase_delay = RETRY_DELAY;
        (self.failing_since, self.has_stored) = (None, true);
        self.agent.status.send_modify(|status| status.bases += 1);
    }

    fn note_gap(&mut self, shard: u16) {
        let state = &mut self.next.shards[usize::from(shard)];
        tracing::warn!(shard, after = state.index, "the cluster has dropped entries that are not archived; taking a new base");
        state.base = None;
        self.is_tailed[usize::from(shard)] = false;
        self.next.gaps += 1;
        self.agent.status.send_modify(|status| status.gaps += 1);
    }

    /// Archives the new entries, and returns the restore point at their end if there is one.
    async fn round(&mut self, is_last: bool) -> Result<Option<RestorePoint>, Error> {
        if Instant::now() >= self.check_at {
            self.check_objects().await?;
        }
        let short_deadline = SHORT_DEADLINE.min(self.agent.settings.deadline);
        // Without a restore point, the entries are still archived, so that the cluster can drop them.
        let (mark, mut failure) = match self.has_all_bases() {
            false => (None, None),
            true => match self.agent.mark(&self.archive, Some(short_deadline)).await {
                Ok(mark) => (Some(mark), None),
                Err(error @ Error::Cluster(_)) => (None, Some(error)),
                Err(error) => return Err(error),
            },
        };
        if let Some(mark) = &mark {
            let stamp = Stamp::new(self.agent.now(), mark, self.stamp);
            (self.stamp, self.next.time) = (Some(stamp), self.next.time.max(stamp.time));
        }
        for shard in 0..self.archive.shards() {
            let end = mark.as_ref().map(|mark| mark.shards[usize::from(shard)].index);
            match self.fetch(shard, end, failure.is_some().then_some(short_deadline)).await {
                Err(error @ Error::Cluster(_)) => {
                    failure = Some(error);
                    // A full backup gives up in time instead of waiting for every shard.
                    if self.goal == Goal::FullBackup {
                        break;
                    }
                }
                fetched => fetched?,
            }
        }
        match mark.filter(|mark| self.has_reached(mark)) {
            Some(mark) => self.store_point(mark, is_last).await.map(Some),
            None => {
                if self.entries_bytes > 0 || self.next.oldest_point != self.archive.manifest.oldest_point {
                    self.store_increment(false).await?;
                }
                failure.map_or(Ok(None), Err)
            }
        }
    }

    fn has_reached(&self, mark: &MarkResponse) -> bool {
        let mut shards = self.next.shards.iter().zip(&mark.shards);
        shards
            .all(|(state, point)| state.index == point.index && state.base.as_ref().is_some_and(|base| base.index <= point.index))
    }

    /// Fetches a shard's entries up to `end`, or else those that have been applied so far. Stores the increments that fill up.
    /// `deadline` is that of the first call.
    async fn fetch(&mut self, shard: u16, end: Option<u64>, deadline: Option<Duration>) -> Result<(), Error> {
        let at = usize::from(shard);
        if !self.is_tailed[at] {
            return Ok(());
        }
        let mut archived = self.next.shards[at].index;
        // This call is made even for an idle shard, because it acknowledges the last round and renews the log hold.
        let mut response = self.agent.source.entries(shard, archived, acknowledged(archived), Duration::ZERO, deadline).await?;
        let end = end.unwrap_or(response.applied.as_ref().map_or(0, |applied| applied.index));
        loop {
            if response.gap {
                self.note_gap(shard);
                return Ok(());
            }
            for entry in response.entries.into_iter().take_while(|entry| entry.index <= end) {
                if self.entries_bytes > 0 && self.entries_bytes >= self.agent.settings.object_bytes {
                    self.store_increment(false).await?;
                    archived = self.next.shards[at].index;
                }
                self.add(at, entry);
            }
            let after = self.next.shards[at].index;
            if after >= end {
                return Ok(());
            }
            response = self.agent.next_entries(shard, after, archived).await?;
        }
    }

    fn add(&mut self, at: usize, entry: LogEntry) {
        let state = &mut self.next.shards[at];
        (state.index, state.state_hash) = (entry.index, Bytes::new());
        self.entries_bytes += entry.encoded_len();
        self.entries.shards[at].entries.push(entry);
    }

    /// Stores a restore point, unless it would repeat the last one. A run's first and last points are always stored.
    async fn store_point(&mut self, mark: MarkResponse, is_last: bool) -> Result<RestorePoint, Error> {
        self.cluster_time = Some(mark.unix_millis.saturating_mul(1_000));
        self.cluster_time_read = Instant::now();
        for (state, point) in self.next.shards.iter_mut().zip(mark.shards) {
            state.state_hash = point.state_hash;
        }
        let stored = &self.archive.manifest;
        let is_repeat = !is_last
            && self.agent.status.borrow().points > 0
            && stored.newest_point == self.archive.last
            && (&stored.shards, stored.oldest_point) == (&self.next.shards, self.next.oldest_point);
        if is_repeat {
            self.check_is_last_writer().await?
        } else {
            self.store_increment(true).await?
        }
        let number = self.archive.manifest.newest_point;
        let point = RestorePoint::new(number, self.archive.manifest.clone())?;
        (self.failing_since, self.has_stored) = (None, true);
        self.agent.status.send_modify(|status| {
            (status.last_point, status.last_point_taken) = (Some(point.time), self.stamp.map(|stamp| stamp.taken));
            status.points += u64::from(!is_repeat);
        });
        Ok(point)
    }
}

fn no_entries(archive: &Archive) -> Entries {
    Entries { shards: vec![ShardEntries::default(); archive.shards().into()] }
}
