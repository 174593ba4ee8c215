//! A store that fails, delays, falls silent, or loses answers, on request.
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
//! Invariants
//! - A fault that was asked for strikes one call, the next of its kind; after those, the rule that was set is asked.
//! - What a fault says is carried out is carried out whole, and what it says is not, never.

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

use crate::store::{Answer, Claim, Events, JournalStore, RecoverRequest, Recovered, SnapshotStore};

/// Which call.
///
/// Akka: `JournalOperation` with `ReadEvents`, `WriteEvents`, `DeleteEvents`, `ReadSeqNum`; `SnapshotOperation` with `ReadSnapshot`,
/// `WriteSnapshot`, `DeleteSnapshotByMeta`, `DeleteSnapshotsByCriteria`
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    /// [`JournalStore::recover`]: all that an actor reads at its start, snapshot and events too, unless that snapshot cannot be used.
    /// One that [keeps](crate::retention::Retention::keeping) more than two snapshots then lists the older ones, which is a [`Load`](Self::Load).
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

/// What shall happen to a call.
///
/// Akka: `ProcessingResult`
#[derive(Clone, Debug, Default)]
pub enum Fault {
    /// Nothing bad. Akka: `ProcessingSuccess`
    #[default]
    None,
    /// It is not carried out; this is answered. Akka: `StorageFailure`, `ProcessingFailure`, `ExpectedFailure`
    Fail(Error),
    /// It is carried out, and [`Error::Unknown`] is answered; a replay or a follow gives [`Error::Unavailable`] in place of its events.
    LoseAnswer,
    /// Neither carried out nor answered.
    Silence,
    /// It is carried out after this time: a write in any case, as one that is on its way; other calls if their caller still waits.
    Delay(Duration),
    /// It is carried out, and answered after this time.
    DelayAnswer(Duration),
    /// Its events end with this error after so many; calls without events are carried out.
    BreakEvents(usize, Error),
    /// Nothing is stored, and each atomic write is refused so; calls other than writes are carried out. To an actor that is a failure:
    /// [`FaultyStore::reject_next`] lets it go on.
    Refuse(Refusal),
}

/// What shall happen to a call to a journal. With a lock of its own: it may use the store.
type Rule = Arc<Mutex<dyn FnMut(Call, &PersistenceId) -> Fault + Send>>;

#[derive(Default)]
struct Faults {
    next: BTreeMap<Call, VecDeque<Fault>>,
    rejections: VecDeque<String>,
    rule: Option<Rule>,
    calls: BTreeMap<Call, u64>,
}

/// A store that goes wrong on request; clones share what was requested.
#[derive(derive_more::Debug)]
#[debug("FaultyStore {{ .. }}")]
pub struct FaultyStore<S> {
    inner: Arc<S>,
    faults: Arc<Mutex<Faults>>,
}

impl<S> Clone for FaultyStore<S> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), faults: self.faults.clone() }
    }
}

impl<S> FaultyStore<S> {
    /// A store that behaves as the inner one, until something is requested.
    pub fn new(inner: S) -> Self {
        Self { inner: Arc::new(inner), faults: Arc::default() }
    }

    /// Makes the next call of a kind go wrong; asked several times, the ones after it too, in this order.
    ///
    /// Akka: `PersistenceTestKit.failNextPersisted`, `failNextRead`, `failNextDelete`, `rejectNextRead`,
    /// `rejectNextDelete`; `SnapshotTestKit`. For several at once `failNextNPersisted`, `failNextNReads`, `failNextNDeletes`,
    /// `rejectNextNReads`, `rejectNextNDeletes`.
    pub fn next(&self, call: Call, fault: Fault) {
        self.lock().next.entry(call).or_default().push_back(fault);
    }

    /// Does not [admit](JournalStore::admit) the next atomic write of an actor, for this reason: the actor hears of it, and goes on. Asked several
    /// times, the ones after it too. A change of [`DurableStates`](crate::durable_state::DurableStates) counts as one, and fails.
    ///
    /// Akka: `PersistenceTestKit.rejectNextPersisted`, `rejectNextNPersisted`; `Reject`, `ExpectedRejection`.
    pub fn reject_next(&self, reason: impl Into<String>) {
        self.lock().rejections.push_back(reason.into());
    }

    /// Asks `choose` about each call that [`FaultyStore::next`] says nothing about.
    ///
    /// Akka: `PersistenceTestKit.withPolicy`, `ProcessingPolicy`; whatever the kind of call, `failNextNOps`, `failNextNOpsCond`,
    /// `rejectNextNOps`, `rejectNextNOpsCond`, `tryProcess`, `JournalPolicies`, `SnapshotPolicies`.
    pub fn inject(&self, choose: impl FnMut(Call, &PersistenceId) -> Fault + Send + 'static) {
        self.lock().rule = Some(Arc::new(Mutex::new(choose)));
    }

    /// Nothing goes wrong any more.
    ///
    /// Akka: `PersistenceTestKit.resetPolicy`.
    pub fn heal(&self) {
        let mut faults = self.lock();
        faults.next.clear();
        faults.rejections.clear();
        faults.rule = None;
    }

    /// The calls for which faults of [`FaultyStore::next`] still wait. A test that ends with some has not met what it is about.
    #[must_use]
    pub fn unstruck(&self) -> Vec<Call> {
        self.lock().next.iter().flat_map(|(call, faults)| faults.iter().map(|_| *call)).collect()
    }

    /// How many calls of a kind there were.
    #[must_use]
    pub fn calls(&self, call: Call) -> u64 {
        self.lock().calls.get(&call).copied().unwrap_or(0)
    }

    fn lock(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What shall happen to this call.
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

    /// Carries out a call as its fault says, which is drawn when it is polled: one that is dropped before has never been made.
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

/// Carries out a call as its fault says.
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
                Err(Error::Unknown { message: "the answer was lost on purpose".to_owned() })
            }
            Fault::Silence => std::future::pending().await,
            Fault::Delay(time) => {
                tokio::time::sleep(time).await;
                call().await
            }
            Fault::DelayAnswer(time) => {
                let answer = call().await;
                tokio::time::sleep(time).await;
                answer
            }
        }
    }
    .boxed()
}

/// Events that end as a fault says. `open` is the call, which is carried out when it has given them.
fn faulted_events(fault: Fault, open: impl FnOnce() -> BoxFuture<'static, Events> + Send + 'static) -> Events {
    let (count, error) = match fault {
        Fault::BreakEvents(count, error) => (count, error),
        Fault::LoseAnswer => (0, Error::Unavailable { message: "the events were lost on purpose".to_owned() }),
        fault => {
            let opened = faulted(fault, || open().map(Ok).boxed());
            let failed = |error| stream::once(std::future::ready(Err(error))).boxed();
            return opened.map(move |opened| opened.unwrap_or_else(failed)).flatten_stream().boxed();
        }
    };
    broken_after(open().flatten_stream().boxed(), count, error)
}

/// Asks for the first event: a store may read nothing before that.
async fn begun(events: Events) -> Events {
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
            let recovered = faulted(fault, || self.inner.recover(request)).await?;
            match breaking {
                None => Ok(recovered),
                Some((count, error)) => Ok(Recovered { events: broken_after(recovered.events, count, error), ..recovered }),
            }
        })
    }

    fn admit(&self, events: &[Event]) -> Result<(), String> {
        let rejection = self.lock().rejections.pop_front();
        rejection.map_or_else(|| self.inner.admit(events), Err)
    }

    fn write<'a>(&'a self, write: &'a cairn_client::Write) -> Answer<'a, WriteReply> {
        Box::pin(async move {
            match self.fault(Call::Write, &write.persistence_id) {
                Fault::Refuse(refusal) => {
                    let highest = self.inner.highest(&write.persistence_id).await?;
                    let outcomes = write.atomic_writes.iter().map(|_| WriteOutcome::Refused(refusal.clone())).collect();
                    Ok(WriteReply { highest, check: None, outcomes })
                }
                delay @ Fault::Delay(_) => {
                    let (inner, write) = (self.inner.clone(), write.clone());
                    let late = tokio::spawn(async move { faulted(delay, || inner.write(&write)).await });
                    late.await.unwrap_or_else(|ended| Err(Error::Unknown { message: ended.to_string() }))
                }
                fault => faulted(fault, || self.inner.write(write)).await,
            }
        })
    }

    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events {
        let (inner, name) = (self.inner.clone(), persistence_id.clone());
        faulted_events(self.fault(Call::Replay, persistence_id), move || begun(inner.replay(&name, numbers, max)).boxed())
    }

    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events {
        let (inner, name) = (self.inner.clone(), persistence_id.clone());
        faulted_events(self.fault(Call::Follow, persistence_id), move || std::future::ready(inner.follow(&name, from)).boxed())
    }

    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        self.call(Call::Highest, persistence_id, move |name| self.inner.highest(name))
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
        self.call(Call::Load, persistence_id, move |name| self.inner.load(name, criteria))
    }

    fn numbers_below(&self, persistence_id: &PersistenceId, number: SequenceNumber, max: u64) -> Answer<'_, Vec<SequenceNumber>> {
        self.call(Call::Load, persistence_id, move |name| self.inner.numbers_below(name, number, max))
    }

    fn save(&self, persistence_id: &PersistenceId, snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64> {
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
