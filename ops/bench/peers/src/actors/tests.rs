use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

use async_trait::async_trait;

use super::*;
use crate::contender::Writer;
use crate::plan::Sizes;

fn bare(journals: usize, events: usize) -> Actors {
    Actors { journals, events, shape: Shape::Bare }
}

/// An in-memory system that records the order of its writes.
#[derive(Clone, Default)]
struct Fake {
    write_time: Duration,
    replay_time: Duration,
    /// Whether a restart loses the last event of one journal.
    is_lossy: bool,
    stored: Arc<Mutex<BTreeMap<String, u64>>>,
    numbers: Arc<Mutex<Vec<u64>>>,
}

impl Fake {
    fn new(write_millis: u64, is_lossy: bool) -> (Self, Arc<dyn System>) {
        let fake = Self { write_time: Duration::from_millis(write_millis), is_lossy, ..Self::default() };
        (fake.clone(), Arc::new(fake))
    }
}

#[async_trait]
impl System for Fake {
    fn data_dirs(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    async fn writer(&self, journal: &str, _: Duration) -> Result<Box<dyn Writer>> {
        Ok(Box::new(FakeWriter { fake: self.clone(), journal: journal.to_owned(), highest: 0 }))
    }

    async fn replay(&self, journal: &str) -> Result<u64> {
        tokio::time::sleep(self.replay_time).await;
        self.highest(journal).await
    }

    async fn highest(&self, journal: &str) -> Result<u64> {
        Ok(self.stored.lock().expect("not poisoned")[journal])
    }

    async fn restart_all(&self) -> Result<()> {
        *self.stored.lock().expect("not poisoned").get_mut(&Shape::Bare.journal(7)).expect("a journal") -=
            u64::from(self.is_lossy);
        Ok(())
    }

    async fn stop(&self) {}
}

struct FakeWriter {
    fake: Fake,
    journal: String,
    highest: u64,
}

#[async_trait]
impl Writer for FakeWriter {
    async fn append(&mut self, _: &Bytes, events: usize) -> Result<()> {
        tokio::time::sleep(self.fake.write_time).await;
        let before = self.fake.stored.lock().expect("not poisoned").insert(self.journal.clone(), self.highest + 1);
        assert_eq!((before.unwrap_or(0), events), (self.highest, 1), "one event, from the journal's only writer");
        self.fake.numbers.lock().expect("not poisoned").push(self.highest + 1);
        Ok(())
    }

    fn switch_to(&mut self, journal: String, tail: Tail) -> Result<()> {
        (self.journal, self.highest) = (journal, tail.highest);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn appends_go_to_existing_journals_with_128_in_flight() {
    let (fake, system) = Fake::new(10, false);
    let second = Duration::from_secs(1);
    let plan =
        Plan { points: Vec::new(), rounds: 1, warm_up: second, duration: second, quiet_period: second, sizes: Sizes::default() };
    let sample = append(&system, &plan, bare(2_000, 1), false).await.expect("nothing is lost");
    assert_eq!(sample.writes.expect("measured").events, 128 * 100);
    let numbers = fake.numbers.lock().expect("not poisoned");
    assert_eq!(numbers.iter().rposition(|number| *number == 1), Some(1_999), "every journal is created first");
    let written_again = fake.stored.lock().expect("not poisoned").values().filter(|highest| **highest > 1).count();
    assert!(written_again > 1_990, "{written_again} journals");
}

#[tokio::test(start_paused = true)]
async fn recovery_reads_every_event_of_interleaved_journals() {
    let (fake, system) = Fake::new(1, false);
    let sample = recover(&system, bare(2_048, 3)).await.expect("nothing is lost");
    let reads = sample.reads.expect("measured");
    assert_eq!((reads.operations, reads.events), (2_048, 3 * 2_048));
    assert!(fake.numbers.lock().expect("not poisoned").is_sorted(), "each journal gets an event before any gets the next");
}

#[tokio::test(start_paused = true)]
async fn recovery_at_scale_reads_a_hundredth_of_the_journals_twice() {
    let sample = recover_sample(&Fake::new(1, false).1, bare(2_000, 3)).await.expect("nothing is lost");
    for reads in [sample.cold_reads, sample.reads] {
        assert_eq!(reads.map(|reads| (reads.operations, reads.events)), Some((20, 60)));
    }
}

#[tokio::test(start_paused = true)]
async fn lost_event_fails_the_point() {
    let actors = bare(20, 3);
    let error = recover(&Fake::new(1, true).1, actors).await.expect_err("an event is missing");
    assert_eq!(error.to_string(), format!("{} returned 2 of 3 events", Shape::Bare.journal(7)));

    let (_, system) = Fake::new(1, true);
    let journals = Journals::prepare(&system, actors, 0).await.expect("prepare");
    system.restart_all().await.expect("restart");
    let error = journals.verify().await.expect_err("an event is missing");
    assert_eq!(error.to_string(), format!("{} ends at event 2, but 3 were acknowledged", Shape::Bare.journal(7)));
}

#[tokio::test(start_paused = true)]
async fn preparation_ends_early_only_if_it_would_miss_the_time_limit() {
    let actors = bare(10, 100);
    recover(&Fake::new(1_190, false).1, actors).await.expect("119 s are within the limit");
    let started = Instant::now();
    let error = recover(&Fake::new(2_400, false).1, actors).await.expect_err("half the required rate");
    assert_eq!(error.downcast_ref(), Some(&TooSlow::Fill), "{error:#}");
    assert!(started.elapsed() < 3 * PREPARATION_LAG_MAX, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn slow_recovery_ends_at_the_time_limit() {
    let system: Arc<dyn System> = Arc::new(Fake { replay_time: RECOVERY_DEADLINE / 4, ..Fake::default() });
    let started = Instant::now();
    let error = recover(&system, bare(10 * READERS, 1)).await.expect_err("ten turns of a quarter each");
    assert_eq!(error.downcast_ref(), Some(&TooSlow::Recovery), "{error:#}");
    assert!(started.elapsed() < 2 * RECOVERY_DEADLINE, "{:?}", started.elapsed());
}
