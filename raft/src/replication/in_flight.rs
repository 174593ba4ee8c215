//! The requests of one append stream that have left and are not answered: by them a stream that stalls is told from one that rests.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::ready;

use futures::{Stream, StreamExt};

/// See the module.
#[derive(Default)]
pub(crate) struct InFlight {
    /// What the entries of each take, the oldest first.
    entry_bytes: Mutex<VecDeque<usize>>,
    has_ended: AtomicBool,
}

impl InFlight {
    /// A request leaves.
    pub fn sent(&self, entry_bytes: usize) {
        self.entry_bytes().push_back(entry_bytes);
    }

    /// The oldest request is answered; false if there is none.
    pub fn answered(&self) -> bool {
        self.entry_bytes().pop_front().is_some()
    }

    /// Whether something is unanswered.
    pub fn is_waiting(&self) -> bool {
        !self.entry_bytes().is_empty()
    }

    /// What the entries of the largest unanswered request take.
    pub fn largest_bytes(&self) -> usize {
        self.entry_bytes().iter().copied().max().unwrap_or(0)
    }

    /// Whether no more requests will leave.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Requests as they leave.
    pub fn leaving<S: Stream + Unpin, F: Fn(&S::Item) -> usize + Unpin>(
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
        self.entry_bytes.lock().expect("no one panics while holding it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_are_in_flight_from_when_they_leave_until_they_are_answered_in_turn() {
        let in_flight = Arc::new(InFlight::default());
        let mut requests = in_flight.leaving(futures::stream::iter([9, 5, 0]), |entry_bytes| *entry_bytes);
        assert!(!in_flight.is_waiting());
        assert_eq!(requests.by_ref().take(3).count().await, 3);
        for largest in [9, 5, 0] {
            assert_eq!((in_flight.is_waiting(), in_flight.largest_bytes()), (true, largest));
            assert!(in_flight.answered());
        }
        assert!(!in_flight.is_waiting() && !in_flight.answered());
        assert!(!in_flight.has_ended());
        assert_eq!(requests.next().await, None);
        assert!(in_flight.has_ended());
    }
}
