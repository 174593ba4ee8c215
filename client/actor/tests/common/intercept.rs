//! A [`FaultyStore`] that records writes and recoveries, and can hold back or rewrite them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cairn_actor::internals::{Interceptor, intercepted};
use cairn_actor::store::{Answer, Events, Recovered};
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_client::{Cairn, Error, Event, PersistenceId, SequenceNumber, Snapshot, StoredEvent, Write, WriteReply};
use futures::StreamExt;
use tokio::sync::Semaphore;

/// Dereferences to its store, so `clone` gives the store to pass to an actor system.
pub struct InterceptingStore {
    store: FaultyStore<Cairn>,
    hooks: Arc<Hooks>,
}

impl std::ops::Deref for InterceptingStore {
    type Target = FaultyStore<Cairn>;

    fn deref(&self) -> &Self::Target {
        &self.store
    }
}

struct Hooks {
    /// One permit per write that may start.
    gate: Semaphore,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    writes: Vec<Write>,
    recoveries: Recoveries,
    /// Overrides the highest sequence number that recoveries report.
    highest: Option<SequenceNumber>,
    /// Events with this payload are not admitted.
    rejected: Option<&'static str>,
    /// Sequence numbers of the corrupt snapshots.
    corrupt: Vec<u64>,
    /// Transforms the event stream of each recovery.
    map_events: Option<Box<dyn Fn(Events) -> Events + Send>>,
}

/// The current and peak number of concurrent recoveries, and their start order.
#[derive(Clone, Debug, Default)]
pub struct Recoveries {
    pub running: usize,
    pub peak: usize,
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
        let hooks = Arc::new(Hooks { gate: Semaphore::new(Semaphore::MAX_PERMITS), state: Arc::default() });
        Self { store: intercepted(inner, hooks.clone()), hooks }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.hooks.state)
    }

    /// Chooses the fault of every call of one kind. Other calls pass.
    pub fn on(&self, kind: Call, mut choose: impl FnMut(&PersistenceId) -> Fault + Send + 'static) {
        self.inject(move |call, name| if call == kind { choose(name) } else { Fault::None });
    }

    /// Queues faults for the next writes.
    pub fn fail_writes(&self, faults: impl IntoIterator<Item = Fault>) {
        faults.into_iter().for_each(|fault| self.next(Call::Write, fault));
    }

    /// Blocks writes until they are [released](Self::release).
    pub fn hold(&self) {
        self.hooks.gate.forget_permits(Semaphore::MAX_PERMITS);
    }

    /// Allows this many writes to start.
    pub fn release(&self, writes: usize) {
        self.hooks.gate.add_permits(writes);
    }

    /// The sequence numbers in each atomic write of each write.
    pub fn writes(&self) -> Vec<Vec<Vec<u64>>> {
        let number = |write: &Vec<Event>| write.iter().map(|event| event.sequence_number.0).collect();
        self.state().writes.iter().map(|write| write.atomic_writes.iter().map(number).collect()).collect()
    }

    pub fn raw_writes(&self) -> Vec<Write> {
        self.state().writes.clone()
    }

    /// Admits no event with this payload from now on.
    pub fn reject(&self, payload: &'static str) {
        self.state().rejected = Some(payload);
    }

    /// Makes every read of the snapshots at these sequence numbers fail as corrupt.
    #[allow(dead_code, reason = "not every test binary uses corrupt snapshots")]
    pub fn corrupt_snapshots(&self, numbers: &[u64]) {
        self.state().corrupt = numbers.to_vec();
    }

    /// Makes recoveries report this highest sequence number.
    pub fn override_highest(&self, highest: u64) {
        self.state().highest = Some(SequenceNumber(highest));
    }

    /// Makes recoveries replay these events.
    pub fn override_events(&self, events: Vec<StoredEvent>) {
        self.map_events(move |_| futures::stream::iter(events.clone().into_iter().map(Ok)).boxed());
    }

    /// Transforms the event stream of each recovery.
    pub fn map_events(&self, map: impl Fn(Events) -> Events + Send + 'static) {
        self.state().map_events = Some(Box::new(map));
    }

    pub fn recoveries(&self) -> Recoveries {
        self.state().recoveries.clone()
    }
}

/// Counts a recovery as running until its event stream is dropped.
struct Running(Arc<Mutex<State>>);

impl Running {
    fn new(state: &Arc<Mutex<State>>, persistence_id: &PersistenceId) -> Self {
        let recoveries = &mut lock(state).recoveries;
        recoveries.running += 1;
        recoveries.peak = recoveries.peak.max(recoveries.running);
        recoveries.order.push(persistence_id.as_str().to_owned());
        Self(state.clone())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        lock(&self.0).recoveries.running -= 1;
    }
}

impl Hooks {
    fn unless_corrupt(&self, snapshot: Option<Snapshot>) -> Result<Option<Snapshot>, Error> {
        let is_corrupt = |snapshot: &Snapshot| lock(&self.state).corrupt.contains(&snapshot.info.sequence_number.0);
        if snapshot.as_ref().is_some_and(is_corrupt) { Err(damaged()) } else { Ok(snapshot) }
    }
}

impl Interceptor for Hooks {
    fn recover<'a>(&'a self, persistence_id: PersistenceId, call: Answer<'a, Recovered>) -> Answer<'a, Recovered> {
        let running = Running::new(&self.state, &persistence_id);
        Box::pin(async move {
            // Take some time, so that recoveries overlap.
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            let Recovered { claim, snapshot, mut events, highest } = call.await?;
            let snapshot = self.unless_corrupt(snapshot)?;
            if let Some(map) = &lock(&self.state).map_events {
                events = map(events);
            }
            let events = events.inspect(move |_| {
                let _ = &running;
            });
            Ok(Recovered { claim, snapshot, events: events.boxed(), highest: lock(&self.state).highest.unwrap_or(highest) })
        })
    }

    fn reject(&self, events: &[Event]) -> Option<String> {
        let rejected = lock(&self.state).rejected?;
        events.iter().any(|event| event.payload.bytes == rejected).then(|| format!("{rejected} is not for here"))
    }

    fn write<'a>(&'a self, write: &Write, call: Answer<'a, WriteReply>) -> Answer<'a, WriteReply> {
        lock(&self.state).writes.push(write.clone());
        Box::pin(async move {
            self.gate.acquire().await.expect("never closed").forget();
            call.await
        })
    }

    fn load<'a>(&'a self, call: Answer<'a, Option<Snapshot>>) -> Answer<'a, Option<Snapshot>> {
        Box::pin(async move { self.unless_corrupt(call.await?) })
    }
}
