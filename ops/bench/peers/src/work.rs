//! The work itself, the same on every system: closed loops of writers and readers.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use cairn_bench::{Counts, Meter, finish, journal_name};
use futures::{StreamExt, TryStreamExt};
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::contender::{System, Writer};
use crate::failover::Record;
use crate::plan::{Append, Point, Sizes};

/// Writers that are made, or journals that are filled, at the same time.
const JOURNALS_IN_FLIGHT: usize = 16;
/// Journals read at the same time by replays that take turns.
const READERS: usize = 16;
/// Events of one atomic write while journals are filled.
const FILL_BATCH: usize = 100;
/// Events of each of the journals that take turns.
const TURNS: usize = 20;
/// Payload of an event that is read, in bytes.
pub(crate) const FILL_BYTES: usize = 256;
/// How long the outcome of an append may stay unknown before the run fails.
const OUTCOME_DEADLINE: Duration = Duration::from_secs(60);
/// Between two tries: long enough for a leader to be elected meanwhile, short beside the time that takes.
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// How long a try may go unanswered while nothing is broken: a busy system is slow, not dead.
const PATIENCE: Duration = Duration::from_secs(30);
/// The same while a leader dies: what a client sets who wants to go on soon.
const PATIENCE_IN_FAILOVER: Duration = Duration::from_millis(500);

/// A writer that does not stop before it knows.
struct Persistent {
    writer: Box<dyn Writer>,
    highest: u64,
}

impl Persistent {
    async fn new(system: &Arc<dyn System>, journal: &str, patience: Duration) -> Result<Self> {
        let writer = system.writer(journal, patience).await.with_context(|| format!("begin journal {journal}"))?;
        Ok(Self { writer, highest: 0 })
    }

    /// Stores events, whatever happens meanwhile. Trying again is safe: every writer refuses an event whose number is taken. A meter
    /// hears of it.
    async fn store(&mut self, payload: &Bytes, events: usize, meter: Option<&Meter>) -> Result<()> {
        let wanted = self.highest + events as u64;
        let Err(mut error) = self.writer.append(payload, events).await else {
            self.highest = wanted;
            return Ok(());
        };
        if let Some(meter) = meter {
            meter.retried();
        }
        let end = Instant::now() + OUTCOME_DEADLINE;
        while Instant::now() < end {
            tokio::time::sleep(RETRY_PAUSE).await;
            // The same once more, which is answered as soon as there is a leader; if it is refused, it may be its own first try that
            // is in its way.
            if self.writer.append(payload, events).await.is_ok() {
                self.highest = wanted;
                return Ok(());
            }
            match self.writer.resume().await {
                Ok(found) if found == wanted => {
                    self.highest = wanted;
                    return Ok(());
                }
                Ok(found) if found == self.highest => {}
                Ok(found) => bail!("{found} events are stored, neither {} nor {wanted}", self.highest),
                Err(failed) => error = failed,
            }
        }
        Err(error.context("the outcome of an append stayed unknown"))
    }
}

async fn writers(system: &Arc<dyn System>, prefix: &str, count: usize, patience: Duration) -> Result<Vec<Persistent>> {
    let made = futures::stream::iter(0..count);
    let made = made.map(|ordinal| async move { Persistent::new(system, &journal_name(prefix, ordinal), patience).await });
    // In order: where a system hands its connections out in turn, writers that are as many apart share one.
    made.buffered(JOURNALS_IN_FLIGHT).try_collect().await
}

/// Writers that are ready: connected, and with a journal claimed where that is needed.
pub(crate) struct Appenders(Vec<Persistent>);

impl Appenders {
    pub async fn new(system: &Arc<dyn System>, prefix: &str, append: Append) -> Result<Self> {
        Ok(Self(writers(system, prefix, append.writers, PATIENCE).await?))
    }

    /// Appends until the meter is over.
    pub async fn append(self, append: Append, meter: &Meter) -> Result<()> {
        self.append_until(Arc::default(), append, meter).await
    }

    /// Appends as long as some work takes, and gives what was counted by its end; an error if the meter is over first. The last writes are
    /// waited for: a client goes on with one that is dropped, also when its servers are gone. Of those the latency alone counts.
    pub async fn append_beside<T>(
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
                bail!("it is not done in the time that it has");
            }
        };
        is_done.store(true, Ordering::Relaxed);
        load.await?;
        Ok((done, Counts { operations: counts.operations, events: counts.events, ..meter.counts() }))
    }

    async fn append_until(self, is_done: Arc<AtomicBool>, append: Append, meter: &Meter) -> Result<()> {
        each(self.0, append, meter, |_, mut writer, payload, meter| {
            let is_done = Arc::clone(&is_done);
            async move {
                while !meter.is_over() && !is_done.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    writer.store(&payload, append.batch, Some(&meter)).await?;
                    meter.done(begun, append.batch as u64);
                }
                Ok(())
            }
        })
        .await
    }

    /// Makes every write that is due until the meter is over, so many a second of all writers together, who take turns. A write is timed
    /// from when it was due: a stall counts for every write that it has held up, not only for those that were under way.
    pub async fn append_steadily(self, append: Append, writes_per_second: u32, meter: &Meter) -> Result<()> {
        let (begin, writers) = (Instant::now(), self.0.len());
        let due_of = move |turn: usize| begin + Duration::from_secs_f64(turn as f64 / f64::from(writes_per_second));
        each(self.0, append, meter, |ordinal, mut writer, payload, meter| async move {
            for due in (ordinal..).step_by(writers).map(due_of).take_while(|due| *due < meter.end()) {
                tokio::time::sleep_until(due).await;
                writer.store(&payload, append.batch, Some(&meter)).await?;
                meter.done_since_due(due, append.batch as u64);
            }
            Ok(())
        })
        .await
    }

    /// Appends until the meter is over, `append.writers` at a time. Each of them has its share of these journals, and draws one for each write.
    pub async fn append_scattered(self, append: Append, meter: &Meter) -> Result<()> {
        let mut shares: Vec<Vec<Persistent>> = std::iter::repeat_with(Vec::new).take(append.writers.min(self.0.len())).collect();
        for (writer, share) in self.0.into_iter().zip((0..shares.len()).cycle()) {
            shares[share].push(writer);
        }
        each(shares, append, meter, |ordinal, mut share, payload, meter| async move {
            for turn in (0_u64..).take_while(|_| !meter.is_over()) {
                let drawn = BuildHasherDefault::<DefaultHasher>::new().hash_one((ordinal, turn)) as usize % share.len();
                let begun = Instant::now();
                share[drawn].store(&payload, append.batch, Some(&meter)).await?;
                meter.done(begun, append.batch as u64);
            }
            Ok(())
        })
        .await
    }
}

/// Runs a task for each writer, which is given its ordinal.
async fn each<W, Task>(
    writers: Vec<W>,
    append: Append,
    meter: &Meter,
    task: impl Fn(usize, W, Bytes, Meter) -> Task,
) -> Result<()>
where
    Task: Future<Output = Result<()>> + Send + 'static,
{
    let payload = cairn_bench::payload(append.payload_bytes);
    let tasks = writers.into_iter().enumerate().map(|(ordinal, writer)| task(ordinal, writer, payload.clone(), meter.clone()));
    finish(tasks.collect()).await
}

/// Writes so many events as batches of as many journals as are written at once.
pub(crate) async fn append_events(system: &Arc<dyn System>, prefix: &str, events: usize) -> Result<u64> {
    let each = events.div_ceil(JOURNALS_IN_FLIGHT);
    fill(system, (0..JOURNALS_IN_FLIGHT).map(|ordinal| (journal_name(prefix, ordinal), each)).collect()).await?;
    Ok((each * JOURNALS_IN_FLIGHT) as u64)
}

/// Writes so many events one by one, to journals that take turns.
pub(crate) async fn append_in_turns(system: &Arc<dyn System>, prefix: &str, events: usize) -> Result<u64> {
    let mut writers = writers(system, prefix, events.div_ceil(TURNS), PATIENCE).await?;
    let payload = cairn_bench::payload(FILL_BYTES);
    for _ in 0..TURNS {
        let turns = futures::stream::iter(writers.iter_mut().map(Ok));
        turns.try_for_each_concurrent(Point::background().writers, |writer| writer.store(&payload, 1, None)).await?;
    }
    Ok((writers.len() * TURNS) as u64)
}

/// Writes so many events, in batches, to many journals of `journal_events` each. Returns how many it has written.
pub(crate) async fn populate(system: &Arc<dyn System>, events: usize, journal_events: usize) -> Result<u64> {
    let journals = events.div_ceil(journal_events);
    fill(system, (0..journals).map(|ordinal| (journal_name("past", ordinal), journal_events)).collect()).await?;
    Ok((journals * journal_events) as u64)
}

/// What the points of one cluster read, each filled when the first of them needs it.
#[derive(Default)]
pub(crate) struct Libraries {
    of_batches: OnceCell<Library>,
    of_single_writes: OnceCell<Library>,
}

impl Libraries {
    /// None for a point that replays nothing.
    pub async fn read_by(&self, point: Point, system: &Arc<dyn System>, sizes: Sizes) -> Result<Option<&Library>> {
        Ok(Some(match point {
            Point::ReplayOne | Point::ReplayMany | Point::Mixed => {
                self.of_batches.get_or_try_init(|| Library::fill(system, sizes)).await?
            }
            Point::ReplaySingles | Point::Storm => {
                self.of_single_writes.get_or_try_init(|| Library::fill_singly(system, sizes)).await?
            }
            _ => return Ok(None),
        }))
    }
}

/// The journals that are read.
#[derive(Clone, Copy)]
pub(crate) struct Library {
    /// What the names of the many begin with.
    prefix: &'static str,
    sizes: Sizes,
}

impl Library {
    /// Writes them in batches.
    async fn fill(system: &Arc<dyn System>, sizes: Sizes) -> Result<Self> {
        let library = Self { prefix: "many", sizes };
        fill(system, std::iter::once(("one".to_owned(), sizes.long_events)).chain(library.many()).collect()).await?;
        library.read_once(system).await
    }

    /// Writes the many alone, event by event and side by side.
    async fn fill_singly(system: &Arc<dyn System>, sizes: Sizes) -> Result<Self> {
        let library = Self { prefix: "singles", sizes };
        fill_as(system, library.many().collect(), Point::background()).await?;
        library.read_once(system).await
    }

    fn many(&self) -> impl Iterator<Item = (String, usize)> {
        (0..self.sizes.journals).map(|ordinal| (journal_name(self.prefix, ordinal), self.sizes.journal_events))
    }

    /// Replays the many all at once, and claims none: after that whatever a system opens for its readers is open.
    async fn read_once(self, system: &Arc<dyn System>) -> Result<Self> {
        system.tidy().await.context("tidy")?;
        let replays = self.many().map(async |(journal, events)| read_all(system.replay(&journal), &journal, events).await);
        futures::future::try_join_all(replays).await?;
        Ok(self)
    }

    /// Reads the one long journal until the meter is over.
    pub async fn replay_one(&self, system: &Arc<dyn System>, meter: &Meter) -> Result<()> {
        while !meter.is_over() {
            replay(system, "one", self.sizes.long_events, meter).await?;
        }
        Ok(())
    }

    /// Reads the many, some at a time, until the meter is over.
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

    /// Recovers the many all at once when the measured time begins; how long until all are there, in seconds.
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

/// Waits for the reading of a journal that has so many events.
async fn read_all(reading: impl Future<Output = Result<u64>>, journal: &str, events: usize) -> Result<()> {
    let found = reading.await.with_context(|| format!("read {journal}"))?;
    ensure!(found == events as u64, "{journal} gives {found} of {events} events");
    Ok(())
}

/// The same, timed.
async fn time_reading(reading: impl Future<Output = Result<u64>>, journal: &str, events: usize, meter: &Meter) -> Result<()> {
    let begun = Instant::now();
    read_all(reading, journal, events).await?;
    meter.done(begun, events as u64);
    Ok(())
}

/// Journals of one event, whose highest number is asked for; tidied, as those that are replayed.
pub(crate) async fn fill_highest(system: &Arc<dyn System>, prefix: &str, clients: usize) -> Result<()> {
    fill(system, (0..clients).map(|client| (journal_name(prefix, client), 1)).collect()).await?;
    system.tidy().await.context("tidy")
}

/// Asks for highest numbers, each client of a journal of its own, until the meter is over.
pub(crate) async fn ask_highest(system: &Arc<dyn System>, prefix: &str, clients: usize, meter: &Meter) -> Result<()> {
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let (system, journal, meter) = (system.clone(), journal_name(prefix, client), meter.clone());
        tasks.spawn(async move {
            while !meter.is_over() {
                let begun = Instant::now();
                let highest = system.highest(&journal).await.with_context(|| format!("highest number of {journal}"))?;
                ensure!(highest == 1, "the highest number of {journal} is 1, not {highest}");
                meter.done(begun, 1);
            }
            Ok(())
        });
    }
    finish(tasks).await
}

async fn fill(system: &Arc<dyn System>, journals: Vec<(String, usize)>) -> Result<()> {
    fill_as(system, journals, Append { writers: JOURNALS_IN_FLIGHT, payload_bytes: FILL_BYTES, batch: FILL_BATCH }).await
}

/// Writes journals of so many events each, `append.writers` of them at a time.
async fn fill_as(system: &Arc<dyn System>, journals: Vec<(String, usize)>, append: Append) -> Result<()> {
    let payload = cairn_bench::payload(append.payload_bytes);
    let journals = futures::stream::iter(journals.into_iter().map(Ok));
    let filled = journals.try_for_each_concurrent(append.writers, |(journal, events)| {
        let payload = payload.clone();
        async move {
            let mut writer = Persistent::new(system, &journal, PATIENCE).await?;
            let mut left = events;
            while left > 0 {
                let batch = left.min(append.batch);
                left -= batch;
                writer.store(&payload, batch, None).await?;
            }
            Ok(())
        }
    });
    filled.await
}

/// Kills the leader after some time under load, and goes on for `after` behind the longest wait of a writer.
pub(crate) async fn lose_leader(system: &Arc<dyn System>, prefix: &str, before: Duration, after: Duration) -> Result<Record> {
    let append = Point::background();
    let payload = cairn_bench::payload(append.payload_bytes);
    let writers = writers(system, prefix, append.writers, PATIENCE_IN_FAILOVER).await?;
    let begin = Instant::now();
    let record = Record::begin_at(begin);
    let mut tasks = JoinSet::new();
    for mut writer in writers {
        let (payload, record) = (payload.clone(), record.clone());
        tasks.spawn(async move {
            let mut last = Instant::now();
            while record.back_since().is_none_or(|back| last <= back + after) {
                writer.store(&payload, append.batch, None).await?;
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
    use super::*;
    use crate::contender::BatchesOnce;

    const SECOND: Duration = Duration::from_secs(1);

    struct TakesTwoSeconds;

    #[async_trait::async_trait]
    impl Writer for TakesTwoSeconds {
        async fn append(&mut self, _: &Bytes, _: usize) -> Result<()> {
            tokio::time::sleep(2 * SECOND).await;
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_that_is_under_way_at_the_end_of_the_work_is_waited_for_and_shows_in_the_latencies_alone() {
        let appenders = Appenders(vec![Persistent { writer: Box::new(TakesTwoSeconds), highest: 0 }]);
        let meter = Meter::start(Duration::ZERO, 60 * SECOND);
        let work = async {
            tokio::time::sleep(3 * SECOND).await;
            Ok(())
        };
        let ((), counts) = appenders.append_beside(Point::background(), &meter, work).await.expect("it is done in time");
        assert_eq!((counts.operations, counts.retried, meter.begin().elapsed().as_secs()), (1, 0, 4));
        assert_eq!(counts.latency_micros.len(), 2);
    }

    /// Has an event in each journal, and notes what it is asked.
    #[derive(Default)]
    struct Asked(std::sync::Mutex<Vec<&'static str>>);

    impl Asked {
        fn one_event(&self, call: &'static str) -> Result<u64> {
            self.0.lock().expect("nobody panics").push(call);
            Ok(1)
        }
    }

    #[async_trait::async_trait]
    impl System for Asked {
        fn data_dirs(&self) -> Vec<std::path::PathBuf> {
            Vec::new()
        }

        async fn writer(&self, _: &str, _: Duration) -> Result<Box<dyn Writer>> {
            Ok(Box::new(TakesTwoSeconds))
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
    async fn a_storm_is_the_first_to_recover_its_journals() {
        let asked = Arc::new(Asked::default());
        let system: Arc<dyn System> = asked.clone();
        let library = Library::fill_singly(&system, Sizes { journals: 2, journal_events: 1, ..Sizes::default() }).await;
        library.expect("it is filled").storm(&system, &Meter::start(SECOND, SECOND)).await.expect("all are there");
        assert_eq!(*asked.0.lock().expect("nobody panics"), ["replay", "replay", "recover", "recover"]);
    }

    /// Refuses nothing. Its first try is not answered, and stores its events or not.
    struct LosesFirstTry {
        is_first_stored: Option<bool>,
        stored: u64,
    }

    #[async_trait::async_trait]
    impl Writer for LosesFirstTry {
        async fn append(&mut self, _: &Bytes, events: usize) -> Result<()> {
            let first = self.is_first_stored.take();
            self.stored += if first == Some(false) { 0 } else { events as u64 };
            first.map_or(Ok(()), |_| bail!("no answer"))
        }

        async fn resume(&mut self) -> Result<u64> {
            Ok(self.stored)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_without_an_answer_is_stored_once_by_a_system_that_would_take_it_twice() {
        for is_stored in [true, false] {
            let writer = LosesFirstTry { is_first_stored: Some(is_stored), stored: 0 };
            let mut persistent = Persistent { writer: Box::new(BatchesOnce::new(writer)), highest: 0 };
            let meter = Meter::start(SECOND, SECOND);
            persistent.store(&Bytes::new(), 100, Some(&meter)).await.expect("it comes to know");
            assert_eq!(meter.counts().retried, 1);
            assert_eq!(persistent.writer.resume().await.expect("it answers"), 100);
        }
    }
}
