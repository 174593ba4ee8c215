//! Fault injection: a store wrapper that fails, delays or hangs calls, or loses their responses.
//!
//! ```
//! use cairn_actor::store::JournalStore;
//! use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
//! use cairn_client::{Error, PersistenceId, memory::MemoryCairn};
//!
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let store = FaultyStore::new(MemoryCairn::new().client());
//! store.next(Call::Highest, Fault::Fail(Error::Unavailable { message: "on purpose".to_owned() }));
//! let account = PersistenceId::new("account-1")?;
//! assert!(store.highest(&account).await.is_err());
//! assert!(store.highest(&account).await.is_ok());
//! # Ok(()) }
//! ```
//!
//! A fault queued with [`FaultyStore::next`] applies to one call: the next of its kind. When none is queued, the rule set with
//! [`FaultyStore::inject`] decides. Under any fault, the wrapped call runs either completely or not at all, as each [`Fault`]
//! documents.

pub(crate) mod interceptor;

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::{
    Criteria, Deletion, Error, Event, NewSnapshot, PersistenceId, Refusal, SequenceNumber, Snapshot, WriteOutcome, WriteReply,
};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use tokio::sync::Notify;

use crate::store::{Answer, Claim, Events, JournalStore, RecoverRequest, Recovered, SnapshotStore};
use interceptor::{Interceptor, intercepted};

/// A kind of store call.
///
/// Akka: `JournalOperation` with `ReadEvents`, `WriteEvents`, `DeleteEvents`, `ReadSeqNum`; `SnapshotOperation` with
/// `ReadSnapshot`, `WriteSnapshot`, `DeleteSnapshotByMeta`, `DeleteSnapshotsByCriteria`
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    /// [`JournalStore::recover`]. This covers everything that an actor reads at start, including the snapshot and events, unless
    /// the snapshot is unusable. An actor that [keeps](crate::retention::Retention::keeping) more than two snapshots then lists
    /// the older ones, which is a [`Load`](Self::Load).
    Recover,
    /// [`JournalStore::write`].
    Write,
    /// [`JournalStore::replay`].
    Replay,
    /// [`JournalStore::follow`].
    Follow,
    /// [`JournalStore::highest`].
    Highest,
    /// [`JournalStore::delete_to`].
    DeleteTo,
    /// [`SnapshotStore::load`] and [`SnapshotStore::numbers_below`].
    Load,
    /// [`SnapshotStore::save`].
    Save,
    /// [`SnapshotStore::delete`].
    Delete,
    /// [`SnapshotStore::delete_matching`].
    DeleteMatching,
}

/// A fault to inject into a call.
///
/// Akka: `ProcessingResult`
#[derive(Clone, Debug, Default)]
pub enum Fault {
    /// No fault. Akka: `ProcessingSuccess`
    #[default]
    None,
    /// The call does not run, and returns this error. Akka: `StorageFailure`, `ProcessingFailure`, `ExpectedFailure`
    Fail(Error),
    /// The call runs, but returns [`Error::Unknown`]. A replay or follow yields [`Error::Unavailable`] instead of its events.
    LoseAnswer,
    /// The call runs, but returns this error. A replay or follow yields it instead of its events.
    FailAfter(Error),
    /// The call does not run and never returns.
    Silence,
    /// The call runs once notified.
    Hold(Arc<Notify>),
    /// The call runs after this delay. A write runs even if its caller has stopped waiting, like one in transit. Other calls do
    /// not.
    Delay(Duration),
    /// The call runs immediately, and returns after this delay.
    DelayAnswer(Duration),
    /// The call's event stream ends with this error after this many events. Calls without events run normally.
    BreakEvents(usize, Error),
    /// Nothing is stored, and each atomic write is refused with this reason. Other calls run normally. This fails an actor; use
    /// [`FaultyStore::reject_next`] for a rejection that it survives.
    Refuse(Refusal),
}

/// Chooses the fault for a call. It has its own lock, because it may call the store.
type Rule = Arc<Mutex<dyn FnMut(Call, &PersistenceId) -> Fault + Send>>;

#[derive(Default)]
struct Faults {
    next: BTreeMap<Call, VecDeque<Fault>>,
    rejections: VecDeque<String>,
    rule: Option<Rule>,
    calls: BTreeMap<Call, u64>,
}

/// A store wrapper that injects faults. Clones share the same faults and counters.
#[derive(derive_more::Debug)]
#[debug("FaultyStore {{ .. }}")]
pub struct FaultyStore<S> {
    inner: Arc<S>,
    faults: Arc<Mutex<Faults>>,
    interceptor: Arc<dyn Interceptor>,
}

impl<S> Clone for FaultyStore<S> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), faults: self.faults.clone(), interceptor: self.interceptor.clone() }
    }
}

impl<S> FaultyStore<S> {
    /// Wraps a store, initially without faults.
    pub fn new(inner: S) -> Self {
        intercepted(inner, Arc::new(()))
    }

    /// Queues a fault for the next call of a kind. Several faults apply to successive calls, in order.
    ///
    /// Akka: `PersistenceTestKit.failNextPersisted`, `failNextRead`, `failNextDelete`, `rejectNextRead`,
    /// `rejectNextDelete`; `SnapshotTestKit`. For several at once `failNextNPersisted`, `failNextNReads`, `failNextNDeletes`,
    /// `rejectNextNReads`, `rejectNextNDeletes`.
    pub fn next(&self, call: Call, fault: Fault) {
        self.lock().next.entry(call).or_default().push_back(fault);
    }

    /// Makes [`admit`](JournalStore::admit) reject the next atomic write with this reason. The actor is notified and keeps
    /// running. Repeated calls apply to successive writes. A change through
    /// [`DurableStates`](crate::durable_state::DurableStates) counts as a write, and fails.
    ///
    /// Akka: `PersistenceTestKit.rejectNextPersisted`, `rejectNextNPersisted`; `Reject`, `ExpectedRejection`.
    pub fn reject_next(&self, reason: impl Into<String>) {
        self.lock().rejections.push_back(reason.into());
    }

    /// Sets a rule that chooses the fault for every call that has none queued by [`FaultyStore::next`].
    ///
    /// Akka: `PersistenceTestKit.withPolicy`, `ProcessingPolicy`; for any kind of call, `failNextNOps`, `failNextNOpsCond`,
    /// `rejectNextNOps`, `rejectNextNOpsCond`, `tryProcess`, `JournalPolicies`, `SnapshotPolicies`.
    pub fn inject(&self, choose: impl FnMut(Call, &PersistenceId) -> Fault + Send + 'static) {
        self.lock().rule = Some(Arc::new(Mutex::new(choose)));
    }

    /// Removes all queued faults and rejections, and the rule.
    ///
    /// Akka: `PersistenceTestKit.resetPolicy`.
    pub fn heal(&self) {
        let mut faults = self.lock();
        faults.next.clear();
        faults.rejections.clear();
        faults.rule = None;
    }

    /// Returns the calls whose faults from [`FaultyStore::next`] have not been triggered. If any remain at the end of a test, it
    /// did not exercise them.
    #[must_use]
    pub fn unstruck(&self) -> Vec<Call> {
        self.lock().next.iter().flat_map(|(call, faults)| faults.iter().map(|_| *call)).collect()
    }

    /// Returns the number of calls of a kind so far.
    #[must_use]
    pub fn calls(&self, call: Call) -> u64 {
        self.lock().calls.get(&call).copied().unwrap_or(0)
    }

    fn lock(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a call and chooses its fault.
    fn fault(&self, call: Call, persistence_id: &PersistenceId) -> Fault {
        let mut faults = self.lock();
        *faults.calls.entry(call).or_default() += 1;
        if let Some(fault) = faults.next.get_mut(&call).and_then(VecDeque::pop_front) {
            return fault;
        }
        let Some(rule) = faults.rule.clone() else { return Fault::None };
        drop(faults);
        rule.lock().unwrap_or_else(PoisonError::into_inner)(call, persistence_id)
    }

    /// Runs a call with its fault. The fault is chosen on the first poll, so a call that is dropped unpolled does not count.
    fn call<'a, T: Send + 'a>(
        &'a self,
        call: Call,
        persistence_id: &PersistenceId,
        make: impl FnOnce(&PersistenceId) -> Answer<'a, T> + Send + 'a,
    ) -> Answer<'a, T>
    where
        S: Sync + Send,
    {
        let name = persistence_id.clone();
        Box::pin(async move { faulted(self.fault(call, &name), move || make(&name)).await })
    }
}

/// Runs a call with a fault.
fn faulted<'a, T: Send + 'a>(
    fault: Fault,
    call: impl FnOnce() -> BoxFuture<'a, Result<T, Error>> + Send + 'a,
) -> BoxFuture<'a, Result<T, Error>> {
    async move {
        match fault {
            Fault::None | Fault::BreakEvents(..) | Fault::Refuse(_) => call().await,
            Fault::Fail(error) => Err(error),
            Fault::LoseAnswer => {
                drop(call().await);
                Err(Error::Unknown { message: "injected fault: the response was lost".to_owned() })
            }
            Fault::FailAfter(error) => call().await.and(Err(error)),
            Fault::Silence => std::future::pending().await,
            Fault::Hold(release) => {
                release.notified().await;
                call().await
            }
            Fault::Delay(time) => {
                tokio::time::sleep(time).await;
                call().await
            }
            Fault::DelayAnswer(time) => {
                let result = call().await;
                tokio::time::sleep(time).await;
                result
            }
        }
    }
    .boxed()
}

/// Applies a fault to an event stream. `open` makes the call, which counts as run once it has returned the stream.
fn faulted_events(fault: Fault, open: impl FnOnce() -> BoxFuture<'static, Events> + Send + 'static) -> Events {
    let (count, error) = match fault {
        Fault::BreakEvents(count, error) => (count, error),
        Fault::FailAfter(error) => (0, error),
        Fault::LoseAnswer => (0, Error::Unavailable { message: "injected fault: the events were lost".to_owned() }),
        fault => {
            let opened = faulted(fault, || open().map(Ok).boxed());
            let failed = |error| stream::once(std::future::ready(Err(error))).boxed();
            return opened.map(move |opened| opened.unwrap_or_else(failed)).flatten_stream().boxed();
        }
    };
    broken_after(open().flatten_stream().boxed(), count, error)
}

/// Polls the first event, because a lazy store reads nothing before that.
async fn started(events: Events) -> Events {
    let mut events = events.peekable();
    Pin::new(&mut events).peek().await;
    events.boxed()
}

fn broken_after(events: Events, count: usize, error: Error) -> Events {
    events.take(count).chain(stream::once(std::future::ready(Err(error)))).boxed()
}

impl<S: JournalStore> JournalStore for FaultyStore<S> {
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered> {
        Box::pin(async move {
            let fault = self.fault(Call::Recover, &request.persistence_id);
            let breaking = if let Fault::BreakEvents(count, error) = &fault { Some((*count, error.clone())) } else { None };
            let name = request.persistence_id.clone();
            let recovered = self.interceptor.recover(name, faulted(fault, || self.inner.recover(request))).await?;
            match breaking {
                None => Ok(recovered),
                Some((count, error)) => Ok(Recovered { events: broken_after(recovered.events, count, error), ..recovered }),
            }
        })
    }

    fn admit(&self, events: &[Event]) -> Result<(), String> {
        let rejection = self.lock().rejections.pop_front();
        rejection.or_else(|| self.interceptor.reject(events)).map_or_else(|| self.inner.admit(events), Err)
    }

    fn write<'a>(&'a self, write: &'a cairn_client::Write) -> Answer<'a, WriteReply> {
        Box::pin(async move {
            let call: Answer<'_, _> = match self.fault(Call::Write, &write.persistence_id) {
                Fault::Refuse(refusal) => Box::pin(async move {
                    let highest = self.inner.highest(&write.persistence_id).await?;
                    let outcomes = write.atomic_writes.iter().map(|_| WriteOutcome::Refused(refusal.clone())).collect();
                    Ok(WriteReply { highest, check: None, outcomes })
                }),
                delay @ Fault::Delay(_) => Box::pin(async move {
                    let (inner, write) = (self.inner.clone(), write.clone());
                    let late = tokio::spawn(async move { faulted(delay, || inner.write(&write)).await });
                    late.await.unwrap_or_else(|ended| Err(Error::Unknown { message: ended.to_string() }))
                }),
                fault => faulted(fault, || self.inner.write(write)),
            };
            self.interceptor.write(write, call).await
        })
    }

    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events {
        let (inner, name, replay) = (self.inner.clone(), persistence_id.clone(), (numbers.clone(), max));
        let open = move || started(inner.replay(&name, numbers, max)).boxed();
        self.interceptor.events(Some(replay), faulted_events(self.fault(Call::Replay, persistence_id), open))
    }

    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events {
        let (inner, name) = (self.inner.clone(), persistence_id.clone());
        let open = move || std::future::ready(inner.follow(&name, from)).boxed();
        self.interceptor.events(None, faulted_events(self.fault(Call::Follow, persistence_id), open))
    }

    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        self.call(Call::Highest, persistence_id, move |name| self.inner.highest(name))
    }

    fn removed_to(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        self.call(Call::Highest, persistence_id, move |name| self.inner.removed_to(name))
    }

    fn delete_to(
        &self,
        persistence_id: &PersistenceId,
        to: SequenceNumber,
        deletion: Deletion,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        let claim = claim.cloned();
        self.call(Call::DeleteTo, persistence_id, move |name| self.inner.delete_to(name, to, deletion, claim.as_ref()))
    }
}

impl<S: SnapshotStore> SnapshotStore for FaultyStore<S> {
    fn load(&self, persistence_id: &PersistenceId, criteria: Criteria) -> Answer<'_, Option<Snapshot>> {
        self.interceptor.load(self.call(Call::Load, persistence_id, move |name| self.inner.load(name, criteria)))
    }

    fn numbers_below(&self, persistence_id: &PersistenceId, number: SequenceNumber, max: u64) -> Answer<'_, Vec<SequenceNumber>> {
        self.call(Call::Load, persistence_id, move |name| self.inner.numbers_below(name, number, max))
    }

    fn save(&self, persistence_id: &PersistenceId, snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64> {
        self.interceptor.save(claim);
        let claim = claim.cloned();
        self.call(Call::Save, persistence_id, move |name| self.inner.save(name, snapshot, claim.as_ref()))
    }

    fn delete(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
        timestamp: Option<i64>,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        let claim = claim.cloned();
        self.call(Call::Delete, persistence_id, move |name| self.inner.delete(name, number, timestamp, claim.as_ref()))
    }

    fn delete_matching(&self, persistence_id: &PersistenceId, criteria: Criteria, claim: Option<&Claim>) -> Answer<'_, ()> {
        let claim = claim.cloned();
        self.call(Call::DeleteMatching, persistence_id, move |name| self.inner.delete_matching(name, criteria, claim.as_ref()))
    }
}
