//! A test store that applies scripted faults to its event streams.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_client::{
    Cairn, Criteria, Deletion, Error, NewSnapshot, PersistenceId, SequenceNumber, Snapshot, StoredEvent, Write, WriteReply,
};
use futures::{FutureExt, StreamExt, stream};

use crate::store::{Answer, Claim, Events, JournalStore, RecoverRequest, Recovered, SnapshotStore};

/// A fault for one event stream.
#[derive(Clone, Debug)]
pub(super) enum StreamFault {
    None,
    /// Ends with an error after this many events.
    BreakAfter(usize),
    /// Ends normally after this many events.
    EndAfter(usize),
    /// Hangs after this many events.
    HangAfter(usize),
    /// Starts after this delay.
    Delay(Duration),
    /// Delays each event.
    Slow(Duration),
    /// Yields these events instead.
    Script(Vec<StoredEvent>),
}

/// The range and limit of a replay.
type Replay = (RangeInclusive<u64>, u64);

#[derive(Clone)]
pub(super) struct ScriptedStore {
    pub(super) cairn: Cairn,
    streams: Arc<Mutex<VecDeque<StreamFault>>>,
    loads: Arc<Mutex<VecDeque<Error>>>,
    replays: Arc<Mutex<Vec<Replay>>>,
}

pub(super) fn unavailable() -> Error {
    Error::Unavailable { message: "away".to_owned() }
}

impl ScriptedStore {
    pub(super) fn new(cairn: Cairn) -> Self {
        Self { cairn, streams: Arc::default(), loads: Arc::default(), replays: Arc::default() }
    }

    /// Queues faults for the next streams.
    pub(super) fn next(&self, faults: impl IntoIterator<Item = StreamFault>) {
        self.streams.lock().unwrap().extend(faults);
    }

    pub(super) fn fail_load(&self, error: Error) {
        self.loads.lock().unwrap().push_back(error);
    }

    /// Takes the replays requested since the last call.
    pub(super) fn replays(&self) -> Vec<Replay> {
        std::mem::take(&mut self.replays.lock().unwrap())
    }

    fn with_fault(&self, events: Events) -> Events {
        match self.streams.lock().unwrap().pop_front().unwrap_or(StreamFault::None) {
            StreamFault::None => events,
            StreamFault::BreakAfter(count) => events.take(count).chain(stream::iter([Err(unavailable())])).boxed(),
            StreamFault::EndAfter(count) => events.take(count).boxed(),
            StreamFault::HangAfter(count) => events.take(count).chain(stream::pending()).boxed(),
            StreamFault::Delay(time) => tokio::time::sleep(time).map(|()| events).flatten_stream().boxed(),
            StreamFault::Slow(time) => events.then(move |event| tokio::time::sleep(time).map(|()| event)).boxed(),
            StreamFault::Script(script) => stream::iter(script.into_iter().map(Ok)).boxed(),
        }
    }
}

impl JournalStore for ScriptedStore {
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered> {
        JournalStore::recover(&self.cairn, request)
    }

    fn write<'a>(&'a self, write: &'a Write) -> Answer<'a, WriteReply> {
        JournalStore::write(&self.cairn, write)
    }

    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events {
        self.replays.lock().unwrap().push((numbers.clone(), max));
        let events = self.with_fault(self.cairn.replay(persistence_id, numbers, max));
        events.take(usize::try_from(max).unwrap_or(usize::MAX)).boxed()
    }

    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events {
        self.with_fault(self.cairn.follow(persistence_id, from))
    }

    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        self.cairn.highest(persistence_id)
    }

    fn delete_to(
        &self,
        persistence_id: &PersistenceId,
        to: SequenceNumber,
        deletion: Deletion,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        self.cairn.delete_to(persistence_id, to, deletion, claim)
    }
}

impl SnapshotStore for ScriptedStore {
    fn load(&self, persistence_id: &PersistenceId, criteria: Criteria) -> Answer<'_, Option<Snapshot>> {
        match self.loads.lock().unwrap().pop_front() {
            Some(error) => Box::pin(std::future::ready(Err(error))),
            None => self.cairn.load(persistence_id, criteria),
        }
    }

    fn save(&self, persistence_id: &PersistenceId, snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64> {
        assert_eq!(claim, None, "a view does not claim");
        self.cairn.save(persistence_id, snapshot, claim)
    }

    fn delete(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
        timestamp: Option<i64>,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        self.cairn.delete(persistence_id, number, timestamp, claim)
    }

    fn delete_matching(&self, persistence_id: &PersistenceId, criteria: Criteria, claim: Option<&Claim>) -> Answer<'_, ()> {
        self.cairn.delete_matching(persistence_id, criteria, claim)
    }
}
