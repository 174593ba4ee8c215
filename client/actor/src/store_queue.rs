//! What an actor asks the stores for beside its writes: one after the other, in the order in which it was asked for.
//!
//! Invariants
//! - Each request ends, so that whoever is to stop does, also where a store never answers.
//! - There is a bound on how many wait: one more is refused, without a wait for the others. So there is on the bytes of their snapshots.
//! - Refusals, and requests that end at once, take turns with all else that comes to the actor: neither keeps the other waiting for ever.
//! - An actor's deletion is not made where a save fails of which it had not heard: what it deletes may be all that is left of the state.
//!   Nor is one of snapshots where a deletion of events fails so: the events that are left would be taken for all.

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

/// Requests that may have no answer, the one under way included.
const REQUESTS_MAX: usize = 256;

/// Bytes of the snapshots among them. None counts for more than half: there is room for two of any size.
const UNSAVED_BYTES_MAX: u32 = 128 * 1024 * 1024;

/// Signals that may be kept back from the behavior, as by handlers that persist again and again: as many as Akka stashes.
const HELD_MAX: usize = 4096;

/// How long a store may take for one request: far longer than a client tries, also for a large snapshot on a slow link. Once a stop has
/// its turn, the actor waits no longer than this for all that are left.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(600);

/// The stores, in the name of one incarnation.
#[derive(Clone)]
pub(crate) struct Stores {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) persistence_id: PersistenceId,
    /// None for whoever claims nothing, and fences nobody.
    pub(crate) claim: Option<Claim>,
}

/// Who asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// An effect.
    Actor,
    /// The retention, for a snapshot that is no part of a cycle.
    Alone,
    /// A cycle of retention.
    Cycle,
    /// A kind that keeps its last event alone.
    History,
}

/// What has failed before a request has its turn, and the actor had not heard of when it asked: its deletions rely on both.
#[derive(Clone, Copy, Default)]
struct Unheard {
    has_save_failed: bool,
    has_deletion_failed: bool,
}

impl Unheard {
    fn note<S>(&mut self, signal: &Signal<S>) {
        self.has_save_failed |= matches!(signal, Signal::SnapshotNotSaved { .. });
        self.has_deletion_failed |= matches!(signal, Signal::EventsNotDeleted { .. });
    }

    /// Says why snapshots stay, if they do.
    fn let_snapshots_go(self) -> Result<(), Error> {
        if self.has_save_failed {
            return Err(Error::Unavailable { message: DeleteError::BehindFailedSave.to_string() });
        }
        if self.has_deletion_failed {
            return Err(Error::Unavailable { message: "the deletion of events before it has failed".to_owned() });
        }
        Ok(())
    }
}

/// Begins a request, which may take so long.
type Begin<S> = Box<dyn FnOnce(Duration, Unheard) -> BoxFuture<'static, Signal<S>> + Send>;

/// A request that waits for its turn.
struct Waiting<S> {
    origin: Origin,
    unheard: Unheard,
    begin: Begin<S>,
}

impl<S> Waiting<S> {
    /// Other deletions than the actor's own follow a request that has ended, or need none.
    fn note(&mut self, signal: &Signal<S>) {
        if self.origin == Origin::Actor {
            self.unheard.note(signal);
        }
    }
}

/// What was asked for and has not been told of; none takes no room.
pub(crate) struct Maintenance<S>(Option<Box<Requests<S>>>);

struct Requests<S> {
    under_way: Option<(Origin, BoxFuture<'static, Signal<S>>)>,
    waiting: VecDeque<Waiting<S>>,
    /// What is told of those that were one too many.
    refused: VecDeque<(Origin, Signal<S>)>,
    /// How many of these are told before all else has its turn.
    refusals_due: usize,
    /// What has ended, and the behavior has not heard of.
    held: VecDeque<Signal<S>>,
    /// When the last one ends, as the actor is to stop.
    ends_at: Option<Instant>,
    /// The number of the last snapshot that was to be saved, unless that has failed.
    saving_to: SequenceNumber,
    /// One permit a byte of a snapshot.
    snapshot_room: Arc<Semaphore>,
}

impl<S: Send + 'static> Requests<S> {
    fn new() -> Box<Self> {
        let (waiting, refused, held) = Default::default();
        let snapshot_room = Arc::new(Semaphore::new(UNSAVED_BYTES_MAX as usize));
        Box::new(Self {
            under_way: None,
            waiting,
            refused,
            refusals_due: 0,
            held,
            ends_at: None,
            saving_to: SequenceNumber(0),
            snapshot_room,
        })
    }

    fn room_for(&self, snapshot: &Payload) -> Result<OwnedSemaphorePermit, Error> {
        let bytes = u32::try_from(snapshot.bytes.len()).unwrap_or(u32::MAX).min(UNSAVED_BYTES_MAX / 2);
        self.snapshot_room.clone().try_acquire_many_owned(bytes).map_err(|_| Error::Unavailable {
            message: format!("the snapshots of this actor that are not saved yet may have {UNSAVED_BYTES_MAX} bytes"),
        })
    }

    /// Tells those that wait how one before them has ended.
    fn note(&mut self, signal: &Signal<S>) {
        self.waiting.iter_mut().for_each(|waiting| waiting.note(signal));
        if matches!(signal, Signal::SnapshotNotSaved { number, .. } if *number == self.saving_to) {
            self.saving_to = SequenceNumber(0);
        }
    }

    fn is_empty(&self) -> bool {
        self.under_way.is_none() && self.waiting.is_empty() && self.refused.is_empty() && self.held.is_empty()
    }

    fn is_full(&self) -> bool {
        self.waiting.len() + usize::from(self.under_way.is_some()) >= REQUESTS_MAX
    }

    /// How long a request may take that begins now.
    fn time_left(&self) -> Duration {
        self.ends_at.map_or(ANSWER_TIME_MAX, |ends_at| ends_at.saturating_duration_since(Instant::now()))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(Origin, Signal<S>)> {
        let begins = self.under_way.is_none();
        if begins {
            let time_left = self.time_left();
            self.under_way =
                self.waiting.pop_front().map(|Waiting { origin, unheard, begin }| (origin, begin(time_left, unheard)));
        }
        if let Some((origin, answer)) = &mut self.under_way
            && let Poll::Ready(signal) = answer.as_mut().poll(cx)
        {
            if !begins {
                let told = (*origin, signal);
                self.under_way = None;
                return Poll::Ready(told);
            }
            // All else has its turn first: an actor that asks again for what fails at once would hear of nothing else.
            *answer = std::future::ready(signal).boxed();
            cx.waker().wake_by_ref();
        }
        self.poll_refused(cx)
    }

    /// Tells those that are refused by now; then all else has its turn before those that are refused meanwhile, as an actor that asks again
    /// at once would hear of nothing else.
    fn poll_refused(&mut self, cx: &mut Context<'_>) -> Poll<(Origin, Signal<S>)> {
        if self.refusals_due == 0 {
            self.refusals_due = self.refused.len();
            if self.refusals_due > 0 {
                // There may be nothing else to wake the actor.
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

    /// Whether an actor that is to stop need not wait. From the first time on that it asks, what is left has one common time to end.
    pub(crate) fn lets_stop(&mut self) -> bool {
        if let Some(requests) = &mut self.0 {
            requests.ends_at.get_or_insert_with(|| Instant::now() + ANSWER_TIME_MAX);
        }
        self.is_idle()
    }

    /// Whether a request is answered: not after the time that is left to an actor that is to stop.
    pub(crate) fn takes_requests(&self) -> bool {
        self.0.as_ref().is_none_or(|requests| !requests.time_left().is_zero())
    }

    /// How one of them ended, or that it was one too many.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(Origin, Signal<S>)> {
        let Some(requests) = &mut self.0 else { return Poll::Pending };
        let told = requests.poll(cx);
        if let Poll::Ready((_, signal)) = &told {
            requests.note(signal);
        }
        if told.is_pending() && requests.is_empty() && requests.ends_at.is_none() {
            self.0 = None;
        }
        told
    }

    /// Keeps a signal until the behavior may hear of it; gives the oldest one back where there are too many.
    pub(crate) fn hold(&mut self, signal: Signal<S>) -> Option<Signal<S>> {
        let held = &mut self.0.get_or_insert_with(Requests::new).held;
        held.push_back(signal);
        if held.len() > HELD_MAX { held.pop_front() } else { None }
    }

    /// The oldest signal that is kept, if there is one and it is its turn.
    pub(crate) fn take_held_if(&mut self, is_unblocked: impl FnOnce() -> bool) -> Option<Signal<S>> {
        self.0.as_mut().filter(|requests| !requests.held.is_empty() && is_unblocked())?.held.pop_front()
    }

    /// The number of a snapshot that is on its way, or 0: an actor's deletion behind it is not made if it fails.
    pub(crate) fn saving_to(&self) -> SequenceNumber {
        self.0.as_ref().map_or(SequenceNumber(0), |requests| requests.saving_to)
    }

    /// Carries out a request when its turn comes. What is told if it fails, gets no answer in time, or is one too many, `failed` says.
    fn push<E: From<Error> + Send + 'static, Answer: Future<Output = Result<Signal<S>, E>> + Send + 'static>(
        &mut self,
        origin: Origin,
        failed: impl FnOnce(E) -> Signal<S> + Send + 'static,
        request: impl FnOnce(Unheard) -> Answer + Send + 'static,
    ) {
        if !self.takes_requests() {
            // An actor that asks again for whatever has failed would never stop.
            return;
        }
        let requests = self.0.get_or_insert_with(Requests::new);
        if requests.is_full() {
            let message = format!("{REQUESTS_MAX} requests of this actor have no answer yet");
            return requests.refused.push_back((origin, failed(Error::Unavailable { message }.into())));
        }
        let begin = move |time_left, unheard| {
            let late = |_| Err(Error::Unknown { message: "no answer came in time".to_owned() }.into());
            timeout(time_left, request(unheard)).map(move |outcome| outcome.unwrap_or_else(late).unwrap_or_else(failed)).boxed()
        };
        let mut waiting = Waiting { origin, unheard: Unheard::default(), begin: Box::new(begin) };
        requests.held.iter().for_each(|signal| waiting.note(signal));
        requests.waiting.push_back(waiting);
    }

    /// Saves a snapshot that is bytes already, or tells why it is none.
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
        let admitted = payload.and_then(|payload| Ok((requests.room_for(&payload)?, payload)));
        self.push(origin, failed, move |_| async move {
            let (_room, payload) = admitted?;
            let snapshot = NewSnapshot { sequence_number: number, payload, metadata, timestamp: None };
            let timestamp = stores.store.save(&stores.persistence_id, snapshot, stores.claim.as_ref()).await?;
            Ok(Signal::SnapshotSaved { number, timestamp })
        });
    }

    /// Loads a snapshot.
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

    /// Deletes one snapshot, or tells why it may not.
    pub(crate) fn delete_snapshot(&mut self, stores: Result<Stores, Error>, number: SequenceNumber) {
        let failed = move |error: Error| Signal::SnapshotNotDeleted { number, error };
        self.push(Origin::Actor, failed, move |unheard| async move {
            let stores = stores?;
            unheard.let_snapshots_go()?;
            stores.store.delete(&stores.persistence_id, number, None, stores.claim.as_ref()).await?;
            Ok(Signal::SnapshotDeleted { number })
        });
    }

    /// Deletes snapshots, or tells why it may not.
    pub(crate) fn delete_snapshots(&mut self, origin: Origin, stores: Result<Stores, Error>, criteria: Criteria) {
        let failed = move |error: Error| Signal::SnapshotsNotDeleted { criteria, error };
        self.push(origin, failed, move |unheard| async move {
            let stores = stores?;
            unheard.let_snapshots_go()?;
            stores.store.delete_matching(&stores.persistence_id, criteria, stores.claim.as_ref()).await?;
            Ok(Signal::SnapshotsDeleted { criteria })
        });
    }

    /// Deletes the events that are allowed of those up to a number, or tells why none are.
    pub(crate) fn delete_events(
        &mut self,
        origin: Origin,
        stores: Stores,
        to: SequenceNumber,
        allowed: Result<SequenceNumber, DeleteError>,
        deletion: Deletion,
    ) {
        let failed = move |error: DeleteError| Signal::EventsNotDeleted { to, error };
        self.push(origin, failed, move |unheard| async move {
            let allowed = allowed?;
            if unheard.has_save_failed {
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
    async fn snapshots_that_wait_have_a_bound_in_bytes_with_room_for_two_of_any_size() {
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
