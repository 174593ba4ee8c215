//! A store wrapper that intercepts writes and recoveries, and records them.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_actor::store::{Answer, Claim, Events, JournalStore, RecoverRequest, Recovered, SnapshotStore};
use cairn_client::{
    Cairn, Criteria, Deletion, Error, Event, NewSnapshot, PersistenceId, SequenceNumber, Snapshot, StoredEvent, Write, WriteReply,
};
use futures::StreamExt;
use tokio::sync::{Notify, Semaphore};

/// What happens to an intercepted call.
#[derive(Clone, Debug)]
pub enum Action {
    Pass,
    /// Fails without executing.
    Fail(Error),
    /// Executes, then returns the error.
    FailAfter(Error),
    /// Never responds.
    Hang,
    /// Executes once notified.
    Held(Arc<Notify>),
}

type Choose<T> = Box<dyn FnMut(&T) -> Action + Send>;

#[derive(Clone)]
pub struct InterceptingStore {
    inner: Cairn,
    shared: Arc<Shared>,
}

struct Shared {
    write: Mutex<Choose<Write>>,
    recover: Mutex<Choose<RecoverRequest>>,
    writes: Mutex<Vec<Write>>,
    /// One permit per write that may start.
    gate: Semaphore,
    recovering: Mutex<Recovering>,
    /// Overrides the highest sequence number that recoveries report.
    highest: Mutex<Option<SequenceNumber>>,
    /// Events with this payload are not admitted.
    refused: Mutex<Option<&'static str>>,
    /// Sequence numbers of the corrupt snapshots.
    damaged: Mutex<Vec<u64>>,
    /// Transforms the event stream of each recovery.
    events: Mutex<Box<dyn Fn(Events) -> Events + Send>>,
}

/// The current and peak number of concurrent recoveries, and their start order.
#[derive(Clone, Debug, Default)]
pub struct Recovering {
    pub now: usize,
    pub most: usize,
    pub order: Vec<String>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub fn unknown() -> Error {
    Error::Unknown { message: "lost".to_owned() }
}

pub fn unavailable() -> Error {
    Error::Unavailable { message: "away".to_owned() }
}

pub fn damaged() -> Error {
    Error::Damaged { message: "a chunk is missing".to_owned() }
}

impl InterceptingStore {
    pub fn new(inner: Cairn) -> Self {
        let shared = Shared {
            write: Mutex::new(Box::new(|_| Action::Pass)),
            recover: Mutex::new(Box::new(|_| Action::Pass)),
            writes: Mutex::default(),
            gate: Semaphore::new(Semaphore::MAX_PERMITS),
            recovering: Mutex::default(),
            highest: Mutex::default(),
            refused: Mutex::default(),
            damaged: Mutex::default(),
            events: Mutex::new(Box::new(|events| events)),
        };
        Self { inner, shared: Arc::new(shared) }
    }

    pub fn on_write(&self, choose: impl FnMut(&Write) -> Action + Send + 'static) {
        *lock(&self.shared.write) = Box::new(choose);
    }

    pub fn on_recover(&self, choose: impl FnMut(&RecoverRequest) -> Action + Send + 'static) {
        *lock(&self.shared.recover) = Box::new(choose);
    }

    /// Applies these actions to the next writes. Later writes pass.
    pub fn fail_writes(&self, actions: impl IntoIterator<Item = Action>) {
        let mut actions: Vec<_> = actions.into_iter().collect();
        actions.reverse();
        self.on_write(move |_| actions.pop().unwrap_or(Action::Pass));
    }

    /// Blocks writes until they are [released](Self::release).
    pub fn hold(&self) {
        self.shared.gate.forget_permits(Semaphore::MAX_PERMITS);
    }

    /// Allows this many writes to start.
    pub fn release(&self, writes: usize) {
        self.shared.gate.add_permits(writes);
    }

    /// The sequence numbers in each atomic write of each write.
    pub fn writes(&self) -> Vec<Vec<Vec<u64>>> {
        let number = |write: &Vec<Event>| write.iter().map(|event| event.sequence_number.0).collect();
        lock(&self.shared.writes).iter().map(|write| write.atomic_writes.iter().map(number).collect()).collect()
    }

    pub fn raw_writes(&self) -> Vec<Write> {
        lock(&self.shared.writes).clone()
    }

    /// Admits no event with this payload from now on.
    pub fn refuse(&self, payload: &'static str) {
        *lock(&self.shared.refused) = Some(payload);
    }

    /// Makes every read of the snapshots at these sequence numbers fail as corrupt.
    #[allow(dead_code, reason = "not every test binary uses corrupt snapshots")]
    pub fn damage_snapshots(&self, numbers: &[u64]) {
        *lock(&self.shared.damaged) = numbers.to_vec();
    }

    fn unless_damaged(&self, snapshot: Option<Snapshot>) -> Result<Option<Snapshot>, Error> {
        let is_damaged = |snapshot: &Snapshot| lock(&self.shared.damaged).contains(&snapshot.info.sequence_number.0);
        if snapshot.as_ref().is_some_and(is_damaged) { Err(damaged()) } else { Ok(snapshot) }
    }

    /// Makes recoveries report this highest sequence number.
    pub fn pretend_highest(&self, highest: u64) {
        *lock(&self.shared.highest) = Some(SequenceNumber(highest));
    }

    /// Makes recoveries replay these events.
    pub fn pretend_events(&self, events: Vec<StoredEvent>) {
        self.on_events(move |_| futures::stream::iter(events.clone().into_iter().map(Ok)).boxed());
    }

    /// Transforms the event stream of each recovery.
    pub fn on_events(&self, change: impl Fn(Events) -> Events + Send + 'static) {
        *lock(&self.shared.events) = Box::new(change);
    }

    pub fn recovering(&self) -> Recovering {
        lock(&self.shared.recovering).clone()
    }
}

/// Counts a recovery as running until its event stream is dropped.
struct Counted(Arc<Shared>);

impl Drop for Counted {
    fn drop(&mut self) {
        lock(&self.0.recovering).now -= 1;
    }
}

async fn intercept<T>(action: Action, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    match action {
        Action::Pass => call.await,
        Action::Fail(error) => Err(error),
        Action::FailAfter(error) => call.await.and(Err(error)),
        Action::Hang => std::future::pending().await,
        Action::Held(release) => {
            release.notified().await;
            call.await
        }
    }
}

impl JournalStore for InterceptingStore {
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered> {
        let action = lock(&self.shared.recover)(&request);
        let counted = Counted(self.shared.clone());
        {
            let mut recovering = lock(&self.shared.recovering);
            recovering.now += 1;
            recovering.most = recovering.most.max(recovering.now);
            recovering.order.push(request.persistence_id.as_str().to_owned());
        }
        Box::pin(async move {
            // Take some time, so that recoveries overlap.
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            let mut recovered = intercept(action, self.inner.recover(request)).await?;
            recovered.snapshot = self.unless_damaged(recovered.snapshot)?;
            let events = recovered.events.inspect(move |_| {
                let _ = &counted;
            });
            recovered.events = lock(&self.shared.events)(events.boxed());
            recovered.highest = lock(&self.shared.highest).unwrap_or(recovered.highest);
            Ok(recovered)
        })
    }

    fn admit(&self, events: &[Event]) -> Result<(), String> {
        match *lock(&self.shared.refused) {
            Some(refused) if events.iter().any(|event| event.payload.bytes == refused) => {
                Err(format!("{refused} is not for here"))
            }
            _ => Ok(()),
        }
    }

    fn write<'a>(&'a self, write: &'a Write) -> Answer<'a, WriteReply> {
        lock(&self.shared.writes).push(write.clone());
        let action = lock(&self.shared.write)(write);
        Box::pin(async move {
            self.shared.gate.acquire().await.expect("never closed").forget();
            intercept(action, JournalStore::write(&self.inner, write)).await
        })
    }

    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events {
        self.inner.replay(persistence_id, numbers, max)
    }

    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events {
        self.inner.follow(persistence_id, from)
    }

    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        JournalStore::highest(&self.inner, persistence_id)
    }

    fn delete_to(
        &self,
        persistence_id: &PersistenceId,
        to: SequenceNumber,
        deletion: Deletion,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        self.inner.delete_to(persistence_id, to, deletion, claim)
    }
}

impl SnapshotStore for InterceptingStore {
    fn load(&self, persistence_id: &PersistenceId, criteria: Criteria) -> Answer<'_, Option<Snapshot>> {
        let loading = self.inner.load(persistence_id, criteria);
        Box::pin(async move { self.unless_damaged(loading.await?) })
    }

    fn save(&self, persistence_id: &PersistenceId, snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64> {
        self.inner.save(persistence_id, snapshot, claim)
    }

    fn delete(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
        timestamp: Option<i64>,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        self.inner.delete(persistence_id, number, timestamp, claim)
    }

    fn delete_matching(&self, persistence_id: &PersistenceId, criteria: Criteria, claim: Option<&Claim>) -> Answer<'_, ()> {
        self.inner.delete_matching(persistence_id, criteria, claim)
    }
}
