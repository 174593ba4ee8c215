//! Store request queue: runs an actor's snapshot operations and deletions one at a time, in request order.
//!
//! Invariants
//! - Every request completes or times out, so an actor can stop even if the store never responds.
//! - The queue is bounded in length and in snapshot bytes. A request over the length limit is refused without waiting for the
//!   others.
//! - Refusals and immediately completed requests alternate with the actor's other inputs, so neither starves the other.
//! - An actor's deletion is skipped if an earlier save failed and the actor had not seen that failure, because the data to delete
//!   may be the only copy of the state. A deletion of snapshots is likewise skipped after a failed deletion of events, because
//!   the remaining events would be mistaken for the full history.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_client::{Criteria, Deletion, Error, NewSnapshot, Payload, PersistenceId, SequenceNumber};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::format::Codec;
use crate::signal::{DeleteError, Signal, SnapshotError};
use crate::store::{Claim, Store};

/// The maximum number of pending requests, including the one in flight.
const REQUESTS_MAX: usize = 256;

/// The limit on the bytes of pending snapshots. Each counts for at most half, so two of any size fit.
const UNSAVED_BYTES_MAX: u32 = 128 * 1024 * 1024;

/// The maximum number of signals buffered while handlers keep persisting. Equal to Akka's stash capacity.
const HELD_MAX: usize = 4096;

/// The timeout of one request: far above the client's deadline, even for a large snapshot on a slow link. It also bounds the
/// total wait for the remaining requests once the actor is ready to stop.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// The store, with one incarnation's persistence id and claim.
#[derive(Clone)]
pub(crate) struct Stores {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) persistence_id: PersistenceId,
    /// `None` for a caller that does not claim the journal.
    pub(crate) claim: Option<Claim>,
}

/// What issued a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// An effect.
    Actor,
    /// Retention, for a snapshot outside a cycle.
    Alone,
    /// A retention cycle.
    Cycle,
    /// History removal, for a kind that keeps only its last event.
    History,
}

/// Failures of earlier requests that the actor had not seen when it issued this one. They make its deletions unsafe.
#[derive(Clone, Copy, Default)]
struct UnseenFailures {
    has_save_failed: bool,
    has_deletion_failed: bool,
}

impl UnseenFailures {
    fn note<S>(&mut self, signal: &Signal<S>) {
        self.has_save_failed |= matches!(signal, Signal::SnapshotNotSaved { .. });
        self.has_deletion_failed |= matches!(signal, Signal::EventsNotDeleted { .. });
    }

    /// Fails if snapshots must not be deleted.
    fn check_snapshot_deletion(self) -> Result<(), Error> {
        if self.has_save_failed {
            return Err(Error::Unavailable { message: DeleteError::BehindFailedSave.to_string() });
        }
        if self.has_deletion_failed {
            return Err(Error::Unavailable { message: "the preceding deletion of events failed".to_owned() });
        }
        Ok(())
    }
}

/// Starts a request with the given timeout.
type Begin<S> = Box<dyn FnOnce(Duration, UnseenFailures) -> BoxFuture<'static, Signal<S>> + Send>;

/// A queued request.
struct QueuedRequest<S> {
    origin: Origin,
    unseen: UnseenFailures,
    begin: Begin<S>,
}

impl<S> QueuedRequest<S> {
    /// Only the actor's own deletions need this. Others follow a completed request, or depend on none.
    fn note(&mut self, signal: &Signal<S>) {
        if self.origin == Origin::Actor {
            self.unseen.note(signal);
        }
    }
}

/// Pending requests and undelivered signals. Allocated only while there are any.
pub(crate) struct Maintenance<S>(Option<Box<Requests<S>>>);

struct Requests<S> {
    in_flight: Option<(Origin, BoxFuture<'static, Signal<S>>)>,
    waiting: VecDeque<QueuedRequest<S>>,
    /// Failure signals for requests refused because the queue was full.
    refused: VecDeque<(Origin, Signal<S>)>,
    /// How many refusals to report before yielding to other inputs.
    refusals_due: usize,
    /// Signals not yet delivered to the behavior.
    held: VecDeque<Signal<S>>,
    /// The deadline for all remaining requests, set when the actor is ready to stop.
    ends_at: Option<Instant>,
    /// The sequence number of the last requested snapshot, or 0 if that save failed.
    saving_to: SequenceNumber,
    /// One permit per byte of pending snapshots.
    snapshot_budget: Arc<Semaphore>,
}

impl<S: Send + 'static> Requests<S> {
    fn new() -> Box<Self> {
        let (waiting, refused, held) = Default::default();
        let snapshot_budget = Arc::new(Semaphore::new(UNSAVED_BYTES_MAX as usize));
        Box::new(Self {
            in_flight: None,
            waiting,
            refused,
            refusals_due: 0,
            held,
            ends_at: None,
            saving_to: SequenceNumber(0),
            snapshot_budget,
        })
    }

    fn reserve_bytes(&self, snapshot: &Payload) -> Result<OwnedSemaphorePermit, Error> {
        let bytes = u32::try_from(snapshot.bytes.len()).unwrap_or(u32::MAX).min(UNSAVED_BYTES_MAX / 2);
        self.snapshot_budget.clone().try_acquire_many_owned(bytes).map_err(|_| Error::Unavailable {
            message: format!("this actor's pending snapshots would exceed the limit of {UNSAVED_BYTES_MAX} bytes"),
        })
    }

    /// Propagates a request's result to the queued requests.
    fn note(&mut self, signal: &Signal<S>) {
        self.waiting.iter_mut().for_each(|waiting| waiting.note(signal));
        if matches!(signal, Signal::SnapshotNotSaved { number, .. } if *number == self.saving_to) {
            self.saving_to = SequenceNumber(0);
        }
    }

    fn is_empty(&self) -> bool {
        self.in_flight.is_none() && self.waiting.is_empty() && self.refused.is_empty() && self.held.is_empty()
    }

    fn is_full(&self) -> bool {
        self.waiting.len() + usize::from(self.in_flight.is_some()) >= REQUESTS_MAX
    }

    /// The timeout for a request that starts now.
    fn time_left(&self) -> Duration {
        self.ends_at.map_or(REQUEST_TIMEOUT, |ends_at| ends_at.saturating_duration_since(Instant::now()))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(Origin, Signal<S>)> {
        let begins = self.in_flight.is_none();
        if begins {
            let time_left = self.time_left();
            self.in_flight =
                self.waiting.pop_front().map(|QueuedRequest { origin, unseen, begin }| (origin, begin(time_left, unseen)));
        }
        if let Some((origin, future)) = &mut self.in_flight
            && let Poll::Ready(signal) = future.as_mut().poll(cx)
        {
            if !begins {
                let result = (*origin, signal);
                self.in_flight = None;
                return Poll::Ready(result);
            }
            // Yield first: an actor that retries an immediate failure would otherwise starve its other inputs.
            *future = std::future::ready(signal).boxed();
            cx.waker().wake_by_ref();
        }
        self.poll_refused(cx)
    }

    /// Reports the current refusals, then yields before reporting newer ones. An actor that retries immediately would otherwise
    /// starve its other inputs.
    fn poll_refused(&mut self, cx: &mut Context<'_>) -> Poll<(Origin, Signal<S>)> {
        if self.refusals_due == 0 {
            self.refusals_due = self.refused.len();
            if self.refusals_due > 0 {
                // Nothing else may wake the actor.
                cx.waker().wake_by_ref();
            }
            return Poll::Pending;
        }
        self.refusals_due -= 1;
        self.refused.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

impl<S: Send + 'static> Maintenance<S> {
    pub(crate) fn new() -> Self {
        Self(None)
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.0.as_ref().is_none_or(|requests| requests.is_empty())
    }

    /// Whether a stopping actor has nothing to wait for. The first call sets a common deadline for the remaining requests.
    pub(crate) fn is_ready_to_stop(&mut self) -> bool {
        if let Some(requests) = &mut self.0 {
            requests.ends_at.get_or_insert_with(|| Instant::now() + REQUEST_TIMEOUT);
        }
        self.is_idle()
    }

    /// Whether a new request would get a signal. `false` once the stop deadline has passed.
    pub(crate) fn takes_requests(&self) -> bool {
        self.0.as_ref().is_none_or(|requests| !requests.time_left().is_zero())
    }

    /// Returns the signal of a completed or refused request.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(Origin, Signal<S>)> {
        let Some(requests) = &mut self.0 else { return Poll::Pending };
        let result = requests.poll(cx);
        if let Poll::Ready((_, signal)) = &result {
            requests.note(signal);
        }
        if result.is_pending() && requests.is_empty() && requests.ends_at.is_none() {
            self.0 = None;
        }
        result
    }

    /// Buffers a signal until the behavior can receive it. Returns the oldest one if the buffer overflows.
    pub(crate) fn hold(&mut self, signal: Signal<S>) -> Option<Signal<S>> {
        let held = &mut self.0.get_or_insert_with(Requests::new).held;
        held.push_back(signal);
        if held.len() > HELD_MAX { held.pop_front() } else { None }
    }

    /// Takes the oldest buffered signal, if signals are not blocked.
    pub(crate) fn take_held_if(&mut self, is_unblocked: impl FnOnce() -> bool) -> Option<Signal<S>> {
        self.0.as_mut().filter(|requests| !requests.held.is_empty() && is_unblocked())?.held.pop_front()
    }

    /// The sequence number of the snapshot being saved, or 0. If the save fails, the actor's deletions after it are skipped.
    pub(crate) fn saving_to(&self) -> SequenceNumber {
        self.0.as_ref().map_or(SequenceNumber(0), |requests| requests.saving_to)
    }

    /// Queues a request. `failed` builds the signal for an error, a timeout or a full queue.
    fn push<E: From<Error> + Send + 'static, Fut: Future<Output = Result<Signal<S>, E>> + Send + 'static>(
        &mut self,
        origin: Origin,
        failed: impl FnOnce(E) -> Signal<S> + Send + 'static,
        request: impl FnOnce(UnseenFailures) -> Fut + Send + 'static,
    ) {
        if !self.takes_requests() {
            // Drop it silently: an actor that retries every failure would never stop.
            return;
        }
        let requests = self.0.get_or_insert_with(Requests::new);
        if requests.is_full() {
            let message = format!("this actor already has {REQUESTS_MAX} pending store requests");
            return requests.refused.push_back((origin, failed(Error::Unavailable { message }.into())));
        }
        let begin = move |time_left, unseen| {
            let late = |_| Err(Error::Unknown { message: "the store request timed out".to_owned() }.into());
            timeout(time_left, request(unseen)).map(move |outcome| outcome.unwrap_or_else(late).unwrap_or_else(failed)).boxed()
        };
        let mut waiting = QueuedRequest { origin, unseen: UnseenFailures::default(), begin: Box::new(begin) };
        requests.held.iter().for_each(|signal| waiting.note(signal));
        requests.waiting.push_back(waiting);
    }

    /// Saves an encoded snapshot, or reports its encoding error.
    pub(crate) fn save(
        &mut self,
        origin: Origin,
        stores: Stores,
        number: SequenceNumber,
        payload: Result<Payload, SnapshotError>,
        metadata: Option<Payload>,
    ) {
        let failed = move |error: SnapshotError| Signal::SnapshotNotSaved { number, error };
        let requests = self.0.get_or_insert_with(Requests::new);
        requests.saving_to = number;
        let admitted = payload.and_then(|payload| Ok((requests.reserve_bytes(&payload)?, payload)));
        self.push(origin, failed, move |_| async move {
            let (_permit, payload) = admitted?;
            let snapshot = NewSnapshot { sequence_number: number, payload, metadata, timestamp: None };
            let timestamp = stores.store.save(&stores.persistence_id, snapshot, stores.claim.as_ref()).await?;
            Ok(Signal::SnapshotSaved { number, timestamp })
        });
    }

    pub(crate) fn load(&mut self, stores: Stores, criteria: Criteria, codec: Option<Arc<dyn Codec<S>>>) {
        let failed = |error: SnapshotError| Signal::SnapshotNotLoaded { error };
        self.push(Origin::Actor, failed, move |_| async move {
            let codec = codec.ok_or(SnapshotError::NoFormat)?;
            let snapshot = match stores.store.load(&stores.persistence_id, criteria).await? {
                Some(snapshot) => Some((snapshot.info.sequence_number, codec.decode(&snapshot.into())?)),
                None => None,
            };
            Ok(Signal::SnapshotLoaded { snapshot })
        });
    }

    /// Deletes one snapshot, or reports the error in `stores`.
    pub(crate) fn delete_snapshot(&mut self, stores: Result<Stores, Error>, number: SequenceNumber) {
        let failed = move |error: Error| Signal::SnapshotNotDeleted { number, error };
        self.push(Origin::Actor, failed, move |unseen| async move {
            let stores = stores?;
            unseen.check_snapshot_deletion()?;
            stores.store.delete(&stores.persistence_id, number, None, stores.claim.as_ref()).await?;
            Ok(Signal::SnapshotDeleted { number })
        });
    }

    /// Deletes snapshots, or reports the error in `stores`.
    pub(crate) fn delete_snapshots(&mut self, origin: Origin, stores: Result<Stores, Error>, criteria: Criteria) {
        let failed = move |error: Error| Signal::SnapshotsNotDeleted { criteria, error };
        self.push(origin, failed, move |unseen| async move {
            let stores = stores?;
            unseen.check_snapshot_deletion()?;
            stores.store.delete_matching(&stores.persistence_id, criteria, stores.claim.as_ref()).await?;
            Ok(Signal::SnapshotsDeleted { criteria })
        });
    }

    /// Deletes events up to `allowed`, or reports its error. The signal carries the requested bound `to`.
    pub(crate) fn delete_events(
        &mut self,
        origin: Origin,
        stores: Stores,
        to: SequenceNumber,
        allowed: Result<SequenceNumber, DeleteError>,
        deletion: Deletion,
    ) {
        let failed = move |error: DeleteError| Signal::EventsNotDeleted { to, error };
        self.push(origin, failed, move |unseen| async move {
            let allowed = allowed?;
            if unseen.has_save_failed {
                return Err(DeleteError::BehindFailedSave);
            }
            stores.store.delete_to(&stores.persistence_id, allowed, deletion, stores.claim.as_ref()).await?;
            Ok(Signal::EventsDeleted { to })
        });
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairn_client::memory::MemoryCairn;

    use super::*;
    use crate::testing::faulty::{Call, Fault, FaultyStore};

    #[tokio::test]
    async fn pending_snapshots_are_bounded_in_bytes_but_two_always_fit() {
        let store = FaultyStore::new(MemoryCairn::new().client());
        store.inject(|_, _| Fault::Fail(Error::Forgotten));
        let stores = Stores { store: Arc::new(store.clone()), persistence_id: PersistenceId::new("a").unwrap(), claim: None };
        let (mut maintenance, most) = (Maintenance::<()>::new(), UNSAVED_BYTES_MAX as usize);
        for (bytes, admitted) in [(most / 8, 8), (most, 2)] {
            let (snapshot, before) =
                (Payload { bytes: Bytes::from(vec![0; bytes]), ..Payload::default() }, store.calls(Call::Save));
            for _ in 0..10 {
                maintenance.save(Origin::Actor, stores.clone(), SequenceNumber(1), Ok(snapshot.clone()), None);
            }
            for _ in 0..10 {
                std::future::poll_fn(|cx| maintenance.poll(cx)).await;
            }
            assert_eq!(store.calls(Call::Save) - before, admitted);
        }
    }
}
