//! Who waits for which answer on one pipeline.
//!
//! Invariant: a request id is in use from the moment when its request goes into a message until its answer comes, also when
//! nobody waits for that any more.

use cairn_machine::prefetch;
use slab::Slab;
use tokio::time::Instant;

use super::Waiter;

/// The waiters, by request id: their places are used again, so that looking one up is an index.
#[derive(Default)]
pub(super) struct Waiting {
    places: Slab<Place>,
    is_closed: bool,
}

struct Place {
    /// None if it was given up.
    waiter: Option<Waiter>,
    is_for_leader: bool,
    since: Instant,
}

/// There is no request with this id.
pub(super) struct NoSuchRequest;

impl Waiting {
    /// Gives a waiter its request id.
    pub(super) fn put(&mut self, waiter: Waiter, is_for_leader: bool, since: Instant) -> u64 {
        self.places.insert(Place { waiter: Some(waiter), is_for_leader, since }) as u64
    }

    /// Takes out who waits for this request; nobody if it was given up.
    pub(super) fn take(&mut self, request_id: u64) -> Result<Option<Waiter>, NoSuchRequest> {
        let index = usize::try_from(request_id).map_err(|_| NoSuchRequest)?;
        Ok(self.places.try_remove(index).ok_or(NoSuchRequest)?.waiter)
    }

    /// Asks for the memory of those who wait for these requests, all at once.
    pub(super) fn prefetch(&self, request_ids: impl Iterator<Item = u64> + Clone) {
        let waiters = request_ids.filter_map(|id| self.places.get(usize::try_from(id).ok()?)?.waiter.as_ref());
        waiters.clone().for_each(|waiter| prefetch(&*waiter.hears));
        waiters.for_each(|waiter| waiter.hears.prefetch());
    }

    /// How many requests have no answer.
    pub(super) fn count(&self) -> usize {
        self.places.len()
    }

    /// Whether somebody waits for the answer to a request which only a leader carries out, and which left before a moment.
    pub(super) fn has_one_for_leader_before(&self, moment: Instant) -> bool {
        let waits = |place: &Place| place.waiter.as_ref().is_some_and(|waiter| !waiter.hears.is_gone());
        self.places.iter().any(|(_, place)| place.is_for_leader && place.since < moment && waits(place))
    }

    /// Gives up the requests that left before a moment.
    pub(super) fn give_up_before(&mut self, moment: Instant) -> Vec<Waiter> {
        self.places.iter_mut().filter(|(_, place)| place.since < moment).filter_map(|(_, place)| place.waiter.take()).collect()
    }

    /// Ends it: everybody who waits is given out.
    pub(super) fn close(&mut self) -> Vec<Waiter> {
        self.is_closed = true;
        std::mem::take(&mut self.places).into_iter().filter_map(|(_, place)| place.waiter).collect()
    }

    /// Whether it has ended.
    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }
}
