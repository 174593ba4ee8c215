//! Hooks around the calls of a [`FaultyStore`], for tests that record requests or rewrite responses.

use std::ops::RangeInclusive;
use std::sync::Arc;

use cairn_client::{Event, PersistenceId, Snapshot, Write, WriteReply};

use super::FaultyStore;
use crate::store::{Answer, Claim, Events, Recovered};

/// Each hook gets the call with its fault already chosen, and passes it through by default.
#[allow(unused_variables, reason = "the names document the parameters")]
pub trait Interceptor: Send + Sync + 'static {
    /// Wraps a recovery.
    fn recover<'a>(&'a self, persistence_id: PersistenceId, call: Answer<'a, Recovered>) -> Answer<'a, Recovered> {
        call
    }

    /// Returns a reason to reject an atomic write.
    fn reject(&self, events: &[Event]) -> Option<String> {
        None
    }

    /// Wraps a write.
    fn write<'a>(&'a self, write: &Write, call: Answer<'a, WriteReply>) -> Answer<'a, WriteReply> {
        call
    }

    /// Wraps the events of a replay, given its range and limit, or of a subscription.
    fn events(&self, replay: Option<(RangeInclusive<u64>, u64)>, events: Events) -> Events {
        events
    }

    /// Wraps a snapshot load.
    fn load<'a>(&'a self, call: Answer<'a, Option<Snapshot>>) -> Answer<'a, Option<Snapshot>> {
        call
    }

    /// Observes the claim of a snapshot save.
    fn save(&self, claim: Option<&Claim>) {}
}

impl Interceptor for () {}

/// Like [`FaultyStore::new`], with an interceptor.
pub fn intercepted<S>(inner: S, interceptor: Arc<dyn Interceptor>) -> FaultyStore<S> {
    FaultyStore { inner: Arc::new(inner), faults: Arc::default(), interceptor }
}
