//! Tracks the unacknowledged requests of an append stream, to distinguish a stalled stream from an idle one.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::ready;

use futures::{Stream, StreamExt};

/// The requests that were sent and have no response yet.
#[derive(Default)]
pub(crate) struct InFlight {
    /// The size of each request's entries, oldest first.
    entry_bytes: Mutex<VecDeque<usize>>,
    has_ended: AtomicBool,
}

impl InFlight {
    /// Records a sent request.
    pub fn sent(&self, entry_bytes: usize) {
        self.entry_bytes().push_back(entry_bytes);
    }

    /// Records a response to the oldest request. Returns false if none is in flight.
    pub fn acked(&self) -> bool {
        self.entry_bytes().pop_front().is_some()
    }

    /// Whether any request is in flight.
    pub fn is_waiting(&self) -> bool {
        !self.entry_bytes().is_empty()
    }

    /// The entry bytes of the largest request in flight.
    pub fn largest_bytes(&self) -> usize {
        self.entry_bytes().iter().copied().max().unwrap_or(0)
    }

    /// Whether the request stream has ended.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Wraps `requests` so that each is recorded when it is sent.
    pub fn track<S: Stream + Unpin, F: Fn(&S::Item) -> usize + Unpin>(
        self: &Arc<Self>,
        mut requests: S,
        entry_bytes: F,
    ) -> impl Stream<Item = S::Item> + Unpin + use<S, F> {
        let in_flight = self.clone();
        futures::stream::poll_fn(move |context| {
            let next = ready!(requests.poll_next_unpin(context));
            match &next {
                Some(request) => in_flight.sent(entry_bytes(request)),
                None => in_flight.has_ended.store(true, Ordering::Relaxed),
            }
            next.into()
        })
    }

    fn entry_bytes(&self) -> MutexGuard<'_, VecDeque<usize>> {
        self.entry_bytes.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_are_in_flight_until_acknowledged_in_order() {
        let in_flight = Arc::new(InFlight::default());
        let mut requests = in_flight.track(futures::stream::iter([9, 5, 0]), |entry_bytes| *entry_bytes);
        assert!(!in_flight.is_waiting());
        assert_eq!(requests.by_ref().take(3).count().await, 3);
        for largest in [9, 5, 0] {
            assert_eq!((in_flight.is_waiting(), in_flight.largest_bytes()), (true, largest));
            assert!(in_flight.acked());
        }
        assert!(!in_flight.is_waiting() && !in_flight.acked());
        assert!(!in_flight.has_ended());
        assert_eq!(requests.next().await, None);
        assert!(in_flight.has_ended());
    }
}
