//! A [`FaultyStore`] that records replays, and applies one script to its replays and subscriptions.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_client::{Cairn, Error, StoredEvent};
use futures::{FutureExt, StreamExt, stream};

use crate::internals::{Interceptor, intercepted};
use crate::store::{Claim, Events};
use crate::testing::faulty::{Call, Fault, FaultyStore};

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

/// Dereferences to its store, so `clone` gives the store to pass to an actor system.
pub(super) struct ScriptedStore {
    store: FaultyStore<Cairn>,
    script: Arc<Script>,
}

impl std::ops::Deref for ScriptedStore {
    type Target = FaultyStore<Cairn>;

    fn deref(&self) -> &Self::Target {
        &self.store
    }
}

#[derive(Default)]
struct Script {
    streams: Mutex<VecDeque<StreamFault>>,
    replays: Mutex<Vec<Replay>>,
}

pub(super) fn unavailable() -> Error {
    Error::Unavailable { message: "away".to_owned() }
}

impl ScriptedStore {
    pub(super) fn new(cairn: Cairn) -> Self {
        let script = Arc::new(Script::default());
        Self { store: intercepted(cairn, script.clone()), script }
    }

    /// Queues faults for the next streams.
    pub(super) fn next(&self, faults: impl IntoIterator<Item = StreamFault>) {
        self.script.streams.lock().unwrap().extend(faults);
    }

    pub(super) fn fail_load(&self, error: Error) {
        self.store.next(Call::Load, Fault::Fail(error));
    }

    /// Takes the replays requested since the last call.
    pub(super) fn replays(&self) -> Vec<Replay> {
        std::mem::take(&mut self.script.replays.lock().unwrap())
    }
}

impl Interceptor for Script {
    fn events(&self, replay: Option<Replay>, events: Events) -> Events {
        let max = replay.as_ref().and_then(|(_, max)| usize::try_from(*max).ok()).unwrap_or(usize::MAX);
        self.replays.lock().unwrap().extend(replay);
        let events = match self.streams.lock().unwrap().pop_front().unwrap_or(StreamFault::None) {
            StreamFault::None => events,
            StreamFault::BreakAfter(count) => events.take(count).chain(stream::iter([Err(unavailable())])).boxed(),
            StreamFault::EndAfter(count) => events.take(count).boxed(),
            StreamFault::HangAfter(count) => events.take(count).chain(stream::pending()).boxed(),
            StreamFault::Delay(time) => tokio::time::sleep(time).map(|()| events).flatten_stream().boxed(),
            StreamFault::Slow(time) => events.then(move |event| tokio::time::sleep(time).map(|()| event)).boxed(),
            StreamFault::Script(script) => stream::iter(script.into_iter().map(Ok)).boxed(),
        };
        events.take(max).boxed()
    }

    fn save(&self, claim: Option<&Claim>) {
        assert_eq!(claim, None, "a view does not claim");
    }
}
