use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard};

use async_trait::async_trait;
use bytes::Bytes;
use clap::ValueEnum;

use super::*;
use crate::contender::{GroupMember, Recovered, SLICES, Selection, Writer};
use crate::plan::Sizes;
use crate::shape;

const JOURNALS: usize = 2_000;
const TICK: Duration = Duration::from_millis(1);

/// An in-memory system.
#[derive(Clone, Default)]
struct Fake(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Each event's journal and number, in commit order.
    log: Vec<(String, u64)>,
    highest: BTreeMap<String, u64>,
    snapshots: BTreeMap<String, u64>,
    /// The group's place in the log.
    consumed: usize,
    restarts: usize,
    /// Injected bugs.
    returns_deleted_events: bool,
    rejects_writes: bool,
}

impl State {
    fn count(&self, events: std::ops::Range<usize>, matches: impl Fn(&str) -> bool) -> u64 {
        let is_visible =
            |journal, number| self.returns_deleted_events || self.snapshots.get(journal).is_none_or(|at| number > at);
        self.log[events].iter().filter(|(journal, number)| matches(journal) && is_visible(journal, number)).count() as u64
    }
}

impl Fake {
    fn start() -> (Self, Arc<dyn System>) {
        let fake = Self::default();
        (fake.clone(), Arc::new(fake))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("not poisoned")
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

    async fn roaming_writer(&self, attempt_timeout: Duration) -> Result<Box<dyn Writer>> {
        self.writer("", attempt_timeout).await
    }

    async fn replay(&self, journal: &str) -> Result<u64> {
        Ok(self.state().highest[journal])
    }

    async fn recover_from_snapshot(&self, journal: &str) -> Result<Recovered> {
        let state = self.state();
        let snapshot_at = state.snapshots.get(journal).copied().unwrap_or(0);
        Ok(Recovered { snapshot_at, events: state.highest[journal] - if state.returns_deleted_events { 0 } else { snapshot_at } })
    }

    async fn scan(&self, selection: Selection<'_>) -> Result<u64> {
        let state = self.state();
        Ok(state.count(0..state.log.len(), |journal| match selection {
            Selection::All => true,
            Selection::Tag(tag) => shape::tag_of(journal) == tag,
            Selection::Slices { prefix, first, last } => {
                journal.starts_with(prefix) && (first..=last).contains(&(shape::hash_of(journal) as u16 % SLICES))
            }
        }))
    }

    async fn stats(&self) -> Result<u64> {
        self.scan(Selection::All).await
    }

    async fn delete_under_snapshots(&self, snapshots: &[(String, Bytes)], to: u64) -> Result<()> {
        self.state().snapshots.extend(snapshots.iter().map(|(journal, _)| (journal.clone(), to)));
        Ok(())
    }

    async fn create_group(&self, _: bool) -> Result<()> {
        Ok(())
    }

    async fn delete_group(&self) -> Result<()> {
        self.state().consumed = 0;
        Ok(())
    }

    async fn group_member(&self) -> Result<Box<dyn GroupMember>> {
        // Long enough for the earlier members to consume the whole backlog.
        tokio::time::sleep(20 * TICK).await;
        Ok(Box::new(self.clone()))
    }

    async fn restart_all(&self) -> Result<()> {
        self.state().restarts += 1;
        Ok(())
    }

    async fn stop(&self) {}
}

#[async_trait]
impl GroupMember for Fake {
    async fn consume(&mut self) -> Result<u64> {
        loop {
            tokio::time::sleep(TICK).await;
            let mut state = self.state();
            let batch = state.consumed..state.log.len().min(state.consumed + 333);
            state.consumed = batch.end;
            if let events @ 1.. = state.count(batch, |_| true) {
                return Ok(events);
            }
        }
    }
}

struct FakeWriter {
    fake: Fake,
    journal: String,
    highest: u64,
}

#[async_trait]
impl Writer for FakeWriter {
    async fn append(&mut self, payloads: &[Bytes]) -> Result<()> {
        tokio::time::sleep(TICK).await;
        let mut state = self.fake.state();
        ensure!(!state.rejects_writes, "rejected");
        let before = state.highest.insert(self.journal.clone(), self.highest + 1);
        assert_eq!((before.unwrap_or(0), payloads.len()), (self.highest, 1), "one event, from the journal's only writer");
        state.log.push((self.journal.clone(), self.highest + 1));
        Ok(())
    }

    fn switch_to(&mut self, journal: String, highest: u64) -> Result<()> {
        (self.journal, self.highest) = (journal, highest);
        Ok(())
    }
}

fn plan(store_journals: usize) -> Plan {
    let (second, sizes) = (Duration::from_secs(1), Sizes { store_journals, store_events_per_second: 50, ..Sizes::default() });
    Plan { points: Vec::new(), rounds: 1, warm_up: second, duration: second, quiet_period: second, sizes }
}

fn store_points() -> impl Iterator<Item = Point> {
    Point::value_variants().iter().copied().filter(|point| point.uses_store())
}

#[tokio::test(start_paused = true)]
async fn all_points_share_one_fill() {
    let ((fake, system), plan) = (Fake::start(), plan(JOURNALS));
    let (mut store, mut samples) = (Store::new(&system, &plan), BTreeMap::new());
    for point in store_points() {
        samples.insert(point, store.measure(point).await.expect("every count is right"));
    }
    let written = |point| samples[&point].writes.as_ref().expect("measured").events;
    let read = |point| samples[&point].reads.as_ref().expect("measured").events;
    let state = fake.state();
    let left = 8_000 - 2 * state.snapshots.len() as u64;
    assert!((900..1_100).contains(&state.snapshots.len()), "{} journals have a snapshot", state.snapshots.len());
    assert_eq!([Point::StoreAppend, Point::StoreSteady].map(written), [2_000, 1_000]);
    assert_eq!([Point::StoreRecovery, Point::StoreAll, Point::StoreGroup, Point::StoreStats].map(read), [8_000; 4]);
    assert_eq!([Point::DeletedRecovery, Point::DeletedAll, Point::DeletedGroup].map(read), [left; 3]);
    assert_eq!(read(Point::StoreSlices), 2_000);
    assert!((80..320).contains(&read(Point::StoreTag)) && read(Point::DeletedTag) < read(Point::StoreTag));
    assert!(written(Point::StoreGroupBusy) > 0 && read(Point::StoreGroupBusy) >= left);
    assert_eq!(samples[&Point::StoreRecovery].cold_reads.as_ref().map(|reads| reads.events), Some(8_000));
    assert!(state.log[..8_000].is_sorted_by_key(|(_, number)| number), "each journal gets an event before any gets the next");
    assert_eq!(state.restarts, 2, "one after the fill, and one after the deletions");
}

#[tokio::test(start_paused = true)]
async fn each_point_needs_only_the_appends_before_it() {
    for journals in [1, 150] {
        for point in store_points().skip(1) {
            let ((_, system), plan) = (Fake::start(), plan(journals));
            let mut store = Store::new(&system, &plan);
            store.measure(Point::StoreAppend).await.expect("nothing is lost");
            store.measure(point).await.expect("every count is right");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn read_that_returns_deleted_events_fails() {
    let ((fake, system), plan) = (Fake::start(), plan(JOURNALS));
    fake.state().returns_deleted_events = true;
    let mut store = Store::new(&system, &plan);
    for point in store_points().filter(|point| matches!(point.read(), Some((_, true)))) {
        let error = store.measure(point).await.expect_err("the count is too high").to_string();
        assert!(error.contains("returned") || error.contains("consumed"), "{point}: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn read_that_misses_an_event_fails() {
    let ((fake, system), plan) = (Fake::start(), plan(20));
    let mut store = Store::new(&system, &plan);
    store.measure(Point::StoreAll).await.expect("nothing is lost yet");
    fake.state().log.retain(|event| *event != (shape::journal(0), 4));
    fake.state().highest.insert(shape::journal(0), 3);
    for point in store_points().filter(|point| matches!(point.read(), Some((_, false)))) {
        let error = store.measure(point).await.expect_err("an event is missing").to_string();
        assert!(error.contains("returned") || error.contains("consumed"), "{point}: {error}");
    }
    let error = store.journals.verify(1).await.expect_err("an event is missing");
    assert_eq!(error.to_string(), format!("{} returned 3 of 4 events", shape::journal(0)));
}

#[tokio::test(start_paused = true)]
async fn failed_write_fails_the_later_points() {
    let ((fake, system), plan) = (Fake::start(), plan(1));
    let mut store = Store::new(&system, &plan);
    fake.state().rejects_writes = true;
    store.measure(Point::StoreAppend).await.expect_err("the write is rejected");
    fake.state().rejects_writes = false;
    let error = store.measure(Point::StoreAll).await.expect_err("the write may have been stored");
    assert!(error.to_string().contains("an earlier write failed"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn wide_appends_go_to_a_tenth_of_the_existing_journals() {
    let (fake, system) = Fake::start();
    let sample = append_widely(&system, &plan(200)).await.expect("nothing is lost");
    let state = fake.state();
    assert_eq!((sample.writes.expect("measured").events, state.highest.len()), (200, 2_000));
    assert!(state.log[2_000..].iter().all(|(_, number)| *number == 2));
}
