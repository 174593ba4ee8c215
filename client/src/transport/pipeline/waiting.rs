//! The table of in-flight requests on one pipeline.
//!
//! Invariant: a request id is reserved from the moment the request is added to a message until its response arrives, even if the
//! request has timed out or been canceled.

use cairn_machine::prefetch;
use slab::Slab;
use tokio::time::Instant;

use super::Waiter;

/// The waiters, by request id. Ids are reused slab indexes, so a lookup is an array access.
#[derive(Default)]
pub(super) struct Waiting {
    slots: Slab<Slot>,
    is_closed: bool,
}

struct Slot {
    /// `None` if the request has timed out.
    waiter: Option<Waiter>,
    is_for_leader: bool,
    since: Instant,
}

/// There is no request with this id.
pub(super) struct NoSuchRequest;

impl Waiting {
    /// Registers a waiter and returns its request id.
    pub(super) fn put(&mut self, waiter: Waiter, is_for_leader: bool, since: Instant) -> u64 {
        self.slots.insert(Slot { waiter: Some(waiter), is_for_leader, since }) as u64
    }

    /// Removes a request and returns its waiter, or `None` if it has timed out.
    pub(super) fn take(&mut self, request_id: u64) -> Result<Option<Waiter>, NoSuchRequest> {
        let index = usize::try_from(request_id).map_err(|_| NoSuchRequest)?;
        Ok(self.slots.try_remove(index).ok_or(NoSuchRequest)?.waiter)
    }

    /// Prefetches the waiters of these requests in one batch.
    pub(super) fn prefetch(&self, request_ids: impl Iterator<Item = u64> + Clone) {
        let waiters = request_ids.filter_map(|id| self.slots.get(usize::try_from(id).ok()?)?.waiter.as_ref());
        waiters.clone().for_each(|waiter| prefetch(&*waiter.handler));
        waiters.for_each(|waiter| waiter.handler.prefetch());
    }

    /// The number of requests without a response.
    pub(super) fn count(&self) -> usize {
        self.slots.len()
    }

    /// Whether a caller is still waiting for a command that was sent before `moment`.
    pub(super) fn has_command_sent_before(&self, moment: Instant) -> bool {
        let waits = |slot: &Slot| slot.waiter.as_ref().is_some_and(|waiter| !waiter.handler.is_canceled());
        self.slots.iter().any(|(_, slot)| slot.is_for_leader && slot.since < moment && waits(slot))
    }

    /// Times out the requests sent before `moment`, and returns their waiters.
    pub(super) fn expire_before(&mut self, moment: Instant) -> Vec<Waiter> {
        self.slots.iter_mut().filter(|(_, slot)| slot.since < moment).filter_map(|(_, slot)| slot.waiter.take()).collect()
    }

    /// Closes the table and returns all waiters.
    pub(super) fn close(&mut self) -> Vec<Waiter> {
        self.is_closed = true;
        std::mem::take(&mut self.slots).into_iter().filter_map(|(_, slot)| slot.waiter).collect()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }
}
