//! The workloads: closed loops of writers and readers, identical for every system.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cairn_bench::{Counts, Meter, finish, journal_name};
use futures::{StreamExt, TryStreamExt};
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::contender::{System, Writer};
use crate::failover::Record;
use crate::payload::Content;
use crate::plan::{Append, Point, Sizes};

/// Concurrency for creating writers and filling journals.
const JOURNALS_IN_FLIGHT: usize = 16;
/// Number of concurrent replay readers.
const READERS: usize = 16;
/// Events per atomic write when filling journals.
const FILL_BATCH: usize = 100;
/// Events per journal when writes are interleaved.
const INTERLEAVED_EVENTS: usize = 20;
/// How long the outcome of an append may stay unknown before the run fails.
const OUTCOME_DEADLINE: Duration = Duration::from_secs(60);
/// Delay between attempts. Short compared with a leader election.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// Attempt timeout in normal operation. Long, because a busy system is slow but not dead.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Attempt timeout during failover, as a latency-sensitive client would set it.
const FAILOVER_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// A writer that retries until the outcome is known.
pub(crate) struct RetryingWriter {
    writer: Box<dyn Writer>,
    /// Seeds the payloads.
    journal: String,
    highest: u64,
}

impl RetryingWriter {
    async fn new(system: &Arc<dyn System>, journal: &str, attempt_timeout: Duration) -> Result<Self> {
        let writer = system.writer(journal, attempt_timeout).await.with_context(|| format!("open journal {journal}"))?;
        Ok(Self { writer, journal: journal.to_owned(), highest: 0 })
    }

    /// A writer for [`RetryingWriter::store_in`].
    pub async fn roaming(system: &Arc<dyn System>) -> Result<Self> {
        let writer = system.roaming_writer(ATTEMPT_TIMEOUT).await.context("create a writer")?;
        Ok(Self { writer, journal: String::new(), highest: 0 })
    }

    /// Stores one JSON event after the event `highest`.
    pub async fn store_in(&mut self, journal: String, highest: u64, meter: Option<&Meter>) -> Result<()> {
        self.journal.clone_from(&journal);
        self.highest = highest;
        self.writer.switch_to(journal, highest)?;
        self.store(Content::Json, 1, meter).await
    }

    /// Stores events, retrying as needed. Retries are safe because every system rejects a sequence number that is taken. `meter`
    /// counts them.
    async fn store(&mut self, content: Content, events: usize, meter: Option<&Meter>) -> Result<()> {
        let wanted = self.highest + events as u64;
        let payloads: Vec<_> = (self.highest + 1..=wanted).map(|number| content.payload(&self.journal, number)).collect();
        let Err(mut error) = self.writer.append(&payloads).await else {
            self.highest = wanted;
            return Ok(());
        };
        if let Some(meter) = meter {
            meter.retried();
        }
        let end = Instant::now() + OUTCOME_DEADLINE;
        while Instant::now() < end {
            tokio::time::sleep(RETRY_PAUSE).await;
            // Retry, which succeeds as soon as there is a leader. A rejection may mean that the first attempt was stored.
            if self.writer.append(&payloads).await.is_ok() {
                self.highest = wanted;
                return Ok(());
            }
            match self.writer.resume().await {
                Ok(found) if found == wanted => {
                    self.highest = wanted;
                    return Ok(());
                }
                Ok(found) if found == self.highest => {}
                Ok(found) => bail!("found {found} events, expected {} or {wanted}", self.highest),
                Err(failed) => error = failed,
            }
        }
        Err(error.context("the outcome of an append stayed unknown"))
    }
}

async fn writers(system: &Arc<dyn System>, prefix: &str, count: usize, attempt_timeout: Duration) -> Result<Vec<RetryingWriter>> {
    let made = futures::stream::iter(0..count);
    let made =
        made.map(|ordinal| async move { RetryingWriter::new(system, &journal_name(prefix, ordinal), attempt_timeout).await });
    // Keep the order, so that round-robin connection pools are shared evenly.
    made.buffered(JOURNALS_IN_FLIGHT).try_collect().await
}

/// Connected writers, with their journals claimed if the system requires it.
pub(crate) struct Appenders(Vec<RetryingWriter>);

impl Appenders {
    pub async fn new(system: &Arc<dyn System>, prefix: &str, append: Append) -> Result<Self> {
        Ok(Self(writers(system, prefix, append.writers, ATTEMPT_TIMEOUT).await?))
    }

    /// Appends until the meter ends.
    pub async fn append(self, append: Append, meter: &Meter) -> Result<()> {
        self.append_until(Arc::default(), append, meter).await
    }

    /// Appends while `work` runs, and returns its result with the counts up to that time. Fails if the meter ends first. Writes
    /// still in flight are awaited, because a client keeps retrying a dropped write even after its servers stop. They count only
    /// toward latency.
    pub async fn append_during<T>(
        self,
        append: Append,
        meter: &Meter,
        work: impl Future<Output = Result<T>>,
    ) -> Result<(T, Counts)> {
        let is_done = Arc::new(AtomicBool::new(false));
        let mut load = std::pin::pin!(self.append_until(Arc::clone(&is_done), append, meter));
        let (done, counts) = tokio::select! {
            biased;
            done = work => (done?, meter.counts()),
            ended = &mut load => {
                ended?;
                bail!("the operation did not finish before its deadline");
            }
        };
        is_done.store(true, Ordering::Relaxed);
        load.await?;
        Ok((done, Counts { operations: counts.operations, events: counts.events, ..meter.counts() }))
    }

    async fn append_until(self, is_done: Arc<AtomicBool>, append: Append, meter: &Meter) -> Result<()> {
        each(self.0, meter, |_, mut writer, meter| {
            let is_done = Arc::clone(&is_done);
            async move {
                while !meter.is_over() && !is_done.load(Ordering::Relaxed) {
                    let started = Instant::now();
                    writer.store(append.content, append.batch, Some(&meter)).await?;
                    meter.done(started, append.batch as u64);
                }
                Ok(())
            }
        })
        .await
    }

    /// Appends at a fixed total rate, round-robin over the writers, until the meter ends. Latency is measured from the scheduled
    /// time, which avoids coordinated omission.
    pub async fn append_steadily(self, append: Append, writes_per_second: u32, meter: &Meter) -> Result<()> {
        let (begin, writers) = (Instant::now(), self.0.len());
        let due_of = move |iteration: usize| begin + Duration::from_secs_f64(iteration as f64 / f64::from(writes_per_second));
        each(self.0, meter, |ordinal, mut writer, meter| async move {
            for due in (ordinal..).step_by(writers).map(due_of).take_while(|due| *due < meter.end()) {
                tokio::time::sleep_until(due).await;
                writer.store(append.content, append.batch, Some(&meter)).await?;
                meter.done_since_due(due, append.batch as u64);
            }
            Ok(())
        })
        .await
    }
}

/// Runs one task per writer, passing it the writer's index.
async fn each<Task>(
    writers: Vec<RetryingWriter>,
    meter: &Meter,
    task: impl Fn(usize, RetryingWriter, Meter) -> Task,
) -> Result<()>
where
    Task: Future<Output = Result<()>> + Send + 'static,
{
    let tasks = writers.into_iter().enumerate().map(|(ordinal, writer)| task(ordinal, writer, meter.clone()));
    finish(tasks.collect()).await
}

/// Writes at least `events` events in batches to [`JOURNALS_IN_FLIGHT`] journals.
pub(crate) async fn append_events(system: &Arc<dyn System>, prefix: &str, events: usize) -> Result<()> {
    let each = events.div_ceil(JOURNALS_IN_FLIGHT);
    fill(system, (0..JOURNALS_IN_FLIGHT).map(|ordinal| (journal_name(prefix, ordinal), each)).collect()).await
}

/// Writes at least `events` single events, interleaved over many journals. Returns the number written.
pub(crate) async fn append_interleaved(system: &Arc<dyn System>, prefix: &str, events: usize) -> Result<u64> {
    let mut writers = writers(system, prefix, events.div_ceil(INTERLEAVED_EVENTS), ATTEMPT_TIMEOUT).await?;
    for _ in 0..INTERLEAVED_EVENTS {
        let all_writers = futures::stream::iter(writers.iter_mut().map(Ok));
        all_writers.try_for_each_concurrent(Point::background().writers, |writer| writer.store(Content::Json, 1, None)).await?;
    }
    Ok((writers.len() * INTERLEAVED_EVENTS) as u64)
}

/// Writes at least `events` events in batches to journals of `journal_events` each. Returns the number written.
pub(crate) async fn populate(system: &Arc<dyn System>, events: usize, journal_events: usize) -> Result<u64> {
    let journals = events.div_ceil(journal_events);
    fill(system, (0..journals).map(|ordinal| (journal_name("past", ordinal), journal_events)).collect()).await?;
    Ok((journals * journal_events) as u64)
}

/// The datasets of one cluster, each filled on first use.
#[derive(Default)]
pub(crate) struct Datasets {
    of_batches: OnceCell<Dataset>,
    of_single_writes: OnceCell<Dataset>,
}

impl Datasets {
    /// The dataset that `point` replays, if any.
    pub async fn read_by(&self, point: Point, system: &Arc<dyn System>, sizes: Sizes) -> Result<Option<&Dataset>> {
        Ok(Some(match point {
            Point::ReplayOne | Point::Mixed => self.of_batches.get_or_try_init(|| Dataset::fill(system, sizes)).await?,
            Point::ReplaySingles | Point::Storm => {
                self.of_single_writes.get_or_try_init(|| Dataset::fill_singly(system, sizes)).await?
            }
            _ => return Ok(None),
        }))
    }
}

/// Prefilled journals for the read points.
#[derive(Clone, Copy)]
pub(crate) struct Dataset {
    /// Name prefix of the short journals.
    prefix: &'static str,
    sizes: Sizes,
}

impl Dataset {
    /// Writes the long and the short journals in batches.
    async fn fill(system: &Arc<dyn System>, sizes: Sizes) -> Result<Self> {
        let dataset = Self { prefix: "many", sizes };
        fill(system, std::iter::once(("one".to_owned(), sizes.long_events)).chain(dataset.many()).collect()).await?;
        dataset.read_once(system).await
    }

    /// Writes only the short journals, concurrently and one event at a time.
    async fn fill_singly(system: &Arc<dyn System>, sizes: Sizes) -> Result<Self> {
        let dataset = Self { prefix: "singles", sizes };
        fill_as(system, dataset.many().collect(), Point::background()).await?;
        dataset.read_once(system).await
    }

    fn many(&self) -> impl Iterator<Item = (String, usize)> {
        (0..self.sizes.journals).map(|ordinal| (journal_name(self.prefix, ordinal), self.sizes.journal_events))
    }

    /// Replays all short journals concurrently without claiming them, to open any lazy reader connections.
    async fn read_once(self, system: &Arc<dyn System>) -> Result<Self> {
        system.run_maintenance().await.context("tidy")?;
        let replays = self.many().map(async |(journal, events)| read_all(system.replay(&journal), &journal, events).await);
        futures::future::try_join_all(replays).await?;
        Ok(self)
    }

    /// Replays the long journal until the meter ends.
    pub async fn replay_one(&self, system: &Arc<dyn System>, meter: &Meter) -> Result<()> {
        while !meter.is_over() {
            replay(system, "one", self.sizes.long_events, meter).await?;
        }
        Ok(())
    }

    /// Replays the short journals with [`READERS`] tasks until the meter ends.
    pub async fn replay_many(&self, system: &Arc<dyn System>, meter: &Meter) -> Result<()> {
        let mut tasks = JoinSet::new();
        for reader in 0..READERS.min(self.sizes.journals) {
            let (system, meter, Self { prefix, sizes }) = (system.clone(), meter.clone(), *self);
            tasks.spawn(async move {
                for ordinal in (reader..sizes.journals).step_by(READERS).cycle() {
                    if meter.is_over() {
                        break;
                    }
                    replay(&system, &journal_name(prefix, ordinal), sizes.journal_events, &meter).await?;
                }
                Ok(())
            });
        }
        finish(tasks).await
    }

    /// Recovers all short journals concurrently when the measurement starts. Returns the elapsed seconds.
    pub async fn storm(&self, system: &Arc<dyn System>, meter: &Meter) -> Result<f64> {
        tokio::time::sleep_until(meter.begin()).await;
        let mut tasks = JoinSet::new();
        for (journal, events) in self.many() {
            let (system, meter) = (system.clone(), meter.clone());
            tasks.spawn(async move { time_reading(system.recover(&journal), &journal, events, &meter).await });
        }
        finish(tasks).await?;
        Ok((Instant::now() - meter.begin()).as_secs_f64())
    }
}

async fn replay(system: &Arc<dyn System>, journal: &str, events: usize, meter: &Meter) -> Result<()> {
    time_reading(system.replay(journal), journal, events, meter).await
}

/// Awaits a replay and checks its event count.
pub(crate) async fn read_all(reading: impl Future<Output = Result<u64>>, journal: &str, events: usize) -> Result<()> {
    let found = reading.await.with_context(|| format!("read {journal}"))?;
    ensure!(found == events as u64, "{journal} returned {found} of {events} events");
    Ok(())
}

/// Like [`read_all`], and records the latency.
async fn time_reading(reading: impl Future<Output = Result<u64>>, journal: &str, events: usize, meter: &Meter) -> Result<()> {
    let started = Instant::now();
    read_all(reading, journal, events).await?;
    meter.done(started, events as u64);
    Ok(())
}

/// Creates one single-event journal per client, then runs maintenance as for the replay datasets.
pub(crate) async fn fill_highest(system: &Arc<dyn System>, prefix: &str, clients: usize) -> Result<()> {
    fill(system, (0..clients).map(|client| (journal_name(prefix, client), 1)).collect()).await?;
    system.run_maintenance().await.context("tidy")
}

/// Each client reads the highest sequence number of its own journal until the meter ends.
pub(crate) async fn read_highest(system: &Arc<dyn System>, prefix: &str, clients: usize, meter: &Meter) -> Result<()> {
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let (system, journal, meter) = (system.clone(), journal_name(prefix, client), meter.clone());
        tasks.spawn(async move {
            while !meter.is_over() {
                let started = Instant::now();
                let highest = system.highest(&journal).await.with_context(|| format!("highest number of {journal}"))?;
                ensure!(highest == 1, "the highest sequence number of {journal} is {highest}, expected 1");
                meter.done(started, 1);
            }
            Ok(())
        });
    }
    finish(tasks).await
}

async fn fill(system: &Arc<dyn System>, journals: Vec<(String, usize)>) -> Result<()> {
    fill_as(system, journals, Append { writers: JOURNALS_IN_FLIGHT, content: Content::Json, batch: FILL_BATCH }).await
}

/// Fills each journal with its given number of events, `append.writers` journals at a time.
async fn fill_as(system: &Arc<dyn System>, journals: Vec<(String, usize)>, append: Append) -> Result<()> {
    let journals = futures::stream::iter(journals.into_iter().map(Ok));
    let filled = journals.try_for_each_concurrent(append.writers, |(journal, events)| async move {
        let mut writer = RetryingWriter::new(system, &journal, ATTEMPT_TIMEOUT).await?;
        let mut left = events;
        while left > 0 {
            let batch = left.min(append.batch);
            left -= batch;
            writer.store(append.content, batch, None).await?;
        }
        Ok(())
    });
    filled.await
}

/// Kills the leader after `before` under load, and keeps writing for `after` past the end of the longest wait.
pub(crate) async fn run_failover(system: &Arc<dyn System>, prefix: &str, before: Duration, after: Duration) -> Result<Record> {
    let append = Point::background();
    let writers = writers(system, prefix, append.writers, FAILOVER_ATTEMPT_TIMEOUT).await?;
    let begin = Instant::now();
    let record = Record::begin_at(begin);
    let mut tasks = JoinSet::new();
    for mut writer in writers {
        let record = record.clone();
        tasks.spawn(async move {
            let mut last = Instant::now();
            while record.recovered_at().is_none_or(|back| last <= back + after) {
                writer.store(append.content, append.batch, None).await?;
                let now = Instant::now();
                record.acknowledged(last, now);
                last = now;
            }
            Ok(())
        });
    }
    let kill = async {
        tokio::time::sleep_until(begin + before).await;
        record.killed(Instant::now());
        system.kill_leader().await.context("kill the leader")
    };
    tokio::try_join!(finish(tasks), kill)?;
    Ok(record)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::contender::IdempotentBatches;

    const SECOND: Duration = Duration::from_secs(1);

    struct SlowWriter;

    #[async_trait::async_trait]
    impl Writer for SlowWriter {
        async fn append(&mut self, _: &[Bytes]) -> Result<()> {
            tokio::time::sleep(2 * SECOND).await;
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn write_in_flight_at_the_end_counts_only_toward_latency() {
        let appenders = Appenders(vec![RetryingWriter { writer: Box::new(SlowWriter), journal: String::new(), highest: 0 }]);
        let meter = Meter::start(Duration::ZERO, 60 * SECOND);
        let work = async {
            tokio::time::sleep(3 * SECOND).await;
            Ok(())
        };
        let ((), counts) = appenders.append_during(Point::background(), &meter, work).await.expect("the work finishes in time");
        assert_eq!((counts.operations, counts.retried, meter.begin().elapsed().as_secs()), (1, 0, 4));
        assert_eq!(counts.latency_micros.len(), 2);
    }

    /// Has one event in every journal and records the calls that it receives.
    #[derive(Default)]
    struct CallRecorder(std::sync::Mutex<Vec<&'static str>>);

    impl CallRecorder {
        fn one_event(&self, call: &'static str) -> Result<u64> {
            self.0.lock().expect("not poisoned").push(call);
            Ok(1)
        }
    }

    #[async_trait::async_trait]
    impl System for CallRecorder {
        fn data_dirs(&self) -> Vec<std::path::PathBuf> {
            Vec::new()
        }

        async fn writer(&self, _: &str, _: Duration) -> Result<Box<dyn Writer>> {
            Ok(Box::new(SlowWriter))
        }

        async fn replay(&self, _: &str) -> Result<u64> {
            self.one_event("replay")
        }

        async fn recover(&self, _: &str) -> Result<u64> {
            self.one_event("recover")
        }

        async fn stop(&self) {}
    }

    #[tokio::test(start_paused = true)]
    async fn storm_is_the_first_to_claim_its_journals() {
        let recorder = Arc::new(CallRecorder::default());
        let system: Arc<dyn System> = recorder.clone();
        let dataset = Dataset::fill_singly(&system, Sizes { journals: 2, journal_events: 1, ..Sizes::default() }).await;
        dataset.expect("fill the journals").storm(&system, &Meter::start(SECOND, SECOND)).await.expect("recover the journals");
        assert_eq!(*recorder.0.lock().expect("not poisoned"), ["replay", "replay", "recover", "recover"]);
    }

    /// Accepts duplicates. Its first attempt fails, with or without storing the events.
    struct LosesFirstAttempt {
        is_first_stored: Option<bool>,
        stored: u64,
    }

    #[async_trait::async_trait]
    impl Writer for LosesFirstAttempt {
        async fn append(&mut self, payloads: &[Bytes]) -> Result<()> {
            let first = self.is_first_stored.take();
            self.stored += if first == Some(false) { 0 } else { payloads.len() as u64 };
            first.map_or(Ok(()), |_| bail!("no answer"))
        }

        async fn resume(&mut self) -> Result<u64> {
            Ok(self.stored)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unacknowledged_batch_is_stored_exactly_once() {
        for is_stored in [true, false] {
            let writer = LosesFirstAttempt { is_first_stored: Some(is_stored), stored: 0 };
            let mut retrying =
                RetryingWriter { writer: Box::new(IdempotentBatches::new(writer)), journal: String::new(), highest: 0 };
            let meter = Meter::start(SECOND, SECOND);
            retrying.store(Content::Json, 100, Some(&meter)).await.expect("the outcome is resolved");
            assert_eq!(meter.counts().retried, 1);
            assert_eq!(retrying.writer.resume().await.expect("resume"), 100);
        }
    }
}
