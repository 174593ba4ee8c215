//! How an actor comes back: the journal is claimed, the newest snapshot that reads is taken, and the events after it are applied.
//!
//! Invariants
//! - The claim comes first: what is replayed is all that any earlier incarnation has stored or ever will.
//! - Once an actor has had the journal, a restart claims only what its own last incarnation had: who has claimed since keeps it, and the
//!   actor ends.
//! - A number that the claim does not know of ends the recovery, and the actor: another incarnation writes.
//! - A snapshot that cannot be used is never the reason for a state with a hole: more events are replayed instead, from an older
//!   snapshot or from the first, and if the first of these are gone, or the one at its own number, the recovery fails.
//! - Where numbers have no events, and no snapshot stands for them, the state is made of the others, with a warning: an actor may delete
//!   what its state does without, and a foreign writer may leave numbers out.
//! - A state that bounds have kept from the present one is known as such, for as long as the incarnation lasts.

use std::ops::RangeBounds;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use cairn_client::{Criteria, Error, PersistenceId, SequenceNumber, StoredEvent};
use futures::StreamExt;
use tokio::time::timeout;

use crate::behavior::Behavior;
use crate::context::Context;
use crate::format::FormatError;
use crate::kind::{ActorKind, History};
use crate::mailbox::Mailbox;
use crate::outbox::Redelivery;
use crate::retention::RetentionCycle;
use crate::signal::SnapshotError;
use crate::snapshot_loader::{Found, Newest, Search, SearchFailure, TimeLimit, Unusable, Unusables};
use crate::store::{Claim, Events, RecoverRequest, Recovered, Store, count_for_store, is_outage, is_superseded};
use crate::system::ActorSystem;

/// Gaps of one journal that are warned of: a foreign writer may leave any number of them.
const GAPS_TOLD_MAX: u32 = 8;

/// What an actor recovers at start.
///
/// Akka: `Recovery`, `Recovery.default`, `Recover`
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// Which snapshot may be taken; none takes none. One that does not read gives way to an older one, and at last to all events.
    /// Akka: `fromSnapshot`, `SnapshotSelectionCriteria`, `SnapshotSelectionCriteria.latest`, `snapshot-is-optional`,
    /// `withSnapshotSelectionCriteria`, `SnapshotSelectionCriteria.Latest`
    pub criteria: Option<Criteria>,
    /// The last event to replay, inclusive. Akka: `toSequenceNr`
    pub to: SequenceNumber,
    /// How many stored events to replay at most, with those that a replay filter leaves out. Akka: `replayMax`
    pub max: u64,
}

impl Default for Recovery {
    fn default() -> Self {
        Self { criteria: Some(Criteria::LATEST), to: SequenceNumber::MAX, max: u64::MAX }
    }
}

impl From<SearchFailure> for RecoveryFailure {
    fn from(failure: SearchFailure) -> Self {
        match failure {
            SearchFailure::Store(error) => Self::Store(error),
            SearchFailure::TimedOut(idle) => Self::TimedOut(idle),
        }
    }
}

impl From<Unusable> for RecoveryFailure {
    /// What becomes of a recovery that needs it.
    fn from(unusable: Unusable) -> Self {
        match unusable {
            Unusable::Refused { number: snapshot, reason } => Self::SnapshotNeeded { snapshot, reason },
            Unusable::Damaged { error, .. } => Self::Store(error),
        }
    }
}

impl Recovery {
    /// Neither snapshot nor events: the actor starts empty, and goes on above the journal's highest number. A view
    /// [goes on with the first event](crate::view::ViewKind::recovery).
    ///
    /// Akka: `Recovery.none`, `Recovery.disabled`
    #[must_use]
    pub fn none() -> Self {
        Self { criteria: None, to: SequenceNumber(0), max: 0 }
    }

    /// Without a snapshot: all events.
    ///
    /// Akka: `SnapshotSelectionCriteria.None`, `SnapshotSelectionCriteria.none`
    #[must_use]
    pub fn without_snapshot() -> Self {
        Self { criteria: None, ..Self::default() }
    }

    fn replays(&self) -> bool {
        self.to.0 > 0 && self.max > 0
    }

    /// Whether the bounds may have left events out, of a journal whose highest number is this.
    fn is_short_of(&self, highest: SequenceNumber) -> bool {
        self.to < highest || self.max < highest.0
    }

    /// Whether no snapshot is beyond its bounds.
    pub(crate) fn asks_for_newest_snapshot(&self) -> bool {
        self.criteria == Some(Criteria::LATEST) && self.to >= SequenceNumber::MAX
    }
}

/// Why an actor did not come back.
///
/// Akka: `RecoveryFailure`, `RecoveryTimedOut`, the cause of `RecoveryFailed`, `AsyncReplayTimeoutException`
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryFailure {
    /// The store failed; also if a snapshot is damaged there, and neither events nor older snapshots make up for it.
    #[error(transparent)]
    Store(#[from] Error),
    /// Nothing to go on with came for so long: neither the claim with a snapshot that can be used, if there is any, nor the next event.
    #[error("nothing came for {0:?}")]
    TimedOut(Duration),
    /// A stored event does not become an event.
    #[error("event {number}: {error}")]
    Format {
        /// Which.
        number: SequenceNumber,
        /// Why.
        error: FormatError,
    },
    /// The actor refused an event that was applied.
    #[error("event {number}: {reason}")]
    Refused {
        /// Which.
        number: SequenceNumber,
        /// What it said.
        reason: String,
    },
    /// An event came out of order, or one that was stored after the claim.
    #[error("event {number} after {last}, where the highest is {highest}")]
    Order {
        /// The number that came.
        number: SequenceNumber,
        /// The number before it.
        last: SequenceNumber,
        /// The journal's highest number when it was claimed.
        highest: SequenceNumber,
    },
    /// The snapshot cannot be used, and not all events before it are there any more.
    #[error("the snapshot at {snapshot} cannot be used, and events that it stands for are gone: {reason}")]
    SnapshotNeeded {
        /// The number of the snapshot.
        snapshot: SequenceNumber,
        /// Why it cannot be used.
        reason: String,
    },
    /// The store gave no claim.
    #[error("the store gave no claim")]
    NoClaim,
    /// The next incarnation was started, by the same [`Setup`](crate::Setup), before this one had the journal.
    #[error("the next incarnation was started before this one had the journal")]
    Replaced,
    /// A handler panicked.
    #[error("panicked: {0}")]
    Panicked(String),
}

impl RecoveryFailure {
    /// Logs it, as its hook does by default: as an error, unless the store was not reached. Of that the supervisor warns, once for each outage.
    pub fn log(&self, persistence_id: &PersistenceId) {
        if self.is_outage() {
            tracing::debug!(?persistence_id, failure = %self, "recovery failed");
        } else {
            tracing::error!(?persistence_id, failure = %self, "recovery failed");
        }
    }

    /// Whether the store was not reached, so that nothing is known to be wrong with the actor.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::Store(error) => is_outage(error),
            Self::TimedOut(_) => true,
            _ => false,
        }
    }

    /// Whether another incarnation has the journal: the claim was refused for it, or is its own, or it has stored an event since.
    pub(crate) fn is_superseded(&self) -> bool {
        match self {
            Self::Store(error) => is_superseded(error),
            Self::Order { number, highest, .. } => number > highest,
            Self::Replaced => true,
            _ => false,
        }
    }
}

/// A state that has come back.
pub(crate) struct Restored<S> {
    pub(crate) state: S,
    pub(crate) claim: Claim,
    /// The journal's highest number at the claim.
    pub(crate) highest: SequenceNumber,
    /// How many stored events were replayed.
    pub(crate) replayed: u64,
    /// Whether the state lacks what events or a snapshot hold, as the recovery was bounded.
    pub(crate) is_partial: bool,
    /// None where the retention need know of no snapshot but the one that the state came from.
    pub(crate) retention: Option<Box<RetentionCycle>>,
}

/// Ends when an actor that does not get its journal soon has been stopped, and has nothing left to do. Its claim is tried on through an outage,
/// and takes the journal from anybody: also from whoever has followed.
pub(crate) async fn claims_in_vain<C>(mailbox: &Mailbox<C>) {
    /// Who is stopped as it starts still recovers, where the store is there and its snapshot not very large.
    const SOON: Duration = Duration::from_secs(1);
    tokio::time::sleep(SOON).await;
    std::future::poll_fn(|cx| if mailbox.has_had_journal() { Poll::Pending } else { mailbox.poll_nothing_left(cx) }).await;
}

/// Claims the journal and brings the state back.
pub(crate) async fn recover<B: Behavior>(
    system: &ActorSystem,
    kind: &ActorKind<B>,
    mailbox: &Mailbox<B::Command>,
    recovery: Recovery,
    behavior: &mut B,
    context: &mut Context<B>,
) -> Result<Restored<B::State>, RecoveryFailure> {
    behavior.outbox().map(Redelivery::recovering);
    let settings = kind.shared();
    let recovery = if settings.history.is_kept() { recovery } else { Recovery::without_snapshot() };
    let idle = settings.recovery_idle;
    let max = count_for_store(recovery.max);
    let persistence_id = context.persistence_id().clone();
    let within = |bounds: Criteria| Criteria { sequence_number_max: bounds.sequence_number_max.min(recovery.to), ..bounds };
    let asked = recovery.criteria.map(within);
    let criteria = asked.filter(|_| settings.snapshots.is_some());
    let (writer, former_epoch) = mailbox.claimant(|| system.new_writer());
    let request = RecoverRequest {
        persistence_id: persistence_id.clone(),
        writer: Some(writer),
        former_epoch,
        criteria,
        to: recovery.to,
        max,
    };
    let time_limit = TimeLimit::of(idle);
    let (Recovered { claim, snapshot, mut events, highest }, damage) = start(system.store(), request, time_limit).await?;
    let claim = claim.ok_or(RecoveryFailure::NoClaim)?;
    if !mailbox.set_claimed(claim.epoch) {
        return Err(RecoveryFailure::Replaced);
    }
    let mut replay = Replay {
        kind,
        persistence_id: &persistence_id,
        highest,
        last: SequenceNumber(0),
        count: 0,
        count_unfiltered: None,
        gaps: 0,
        lacks_first: false,
        unusable: Unusables::default(),
    };
    events = replay.filtered(events);
    let mut state = None;
    if let (Some(criteria), Some(codec)) = (criteria, &settings.snapshots) {
        let (journal, snapshots) = (&persistence_id, &persistence_id);
        let search = Search { store: system.store(), journal, snapshots, criteria, time_limit, codec: &**codec };
        // A behavior can be sent to another thread and not shared with one: hence borrowed alone.
        let judge = &mut *behavior;
        let is_replayed_from_first = damage.is_some();
        let newest = damage.map_or_else(|| snapshot.into(), Newest::Damaged);
        let Found { taken, unusable } = search.run(newest, move |state, number| judge.accepts_snapshot(state, number)).await?;
        if let Some((number, mut usable)) = taken {
            behavior.after_snapshot(&mut usable);
            if behavior.outbox().is_some_and(|outbox| !outbox.take_met_snapshot()) {
                tracing::warn!(?persistence_id, %number, "`after_snapshot` has restored no deliveries: if there were any, they are lost");
            }
            state = Some(usable);
            replay.last = number;
            context.last_sequence_number = number;
            context.last_snapshot_number = number;
        }
        let begins_elsewhere = if is_replayed_from_first { replay.last.0 > 0 } else { !unusable.is_empty() };
        if begins_elsewhere {
            let more = system.store().replay(&persistence_id, replay.last.0 + 1..=recovery.to.0, max);
            events = replay.filtered(more);
        }
        replay.unusable = unusable;
    }
    let mut state = state.unwrap_or_else(|| behavior.empty_state());
    if recovery.replays() {
        replay.run(&mut events, idle, &mut state, behavior, context).await?;
    }
    replay.check_end(recovery)?;
    if let Some(asked) = asked.filter(|_| replay.lacks_first && settings.snapshots.is_none()) {
        check_no_snapshot(system.store(), &persistence_id, asked, idle).await?;
    }
    context.last_sequence_number = replay.last.max(highest);
    // A snapshot that was not asked for may be all that is left of events that were deleted.
    let may_lack_snapshot = replay.lacks_first && !recovery.asks_for_newest_snapshot();
    // Where writers have overlapped there are more events than numbers: those that count may be behind the highest number's first one.
    let may_lack_newer =
        recovery.replays() && replay.count_unfiltered.is_some_and(|count| count.load(Ordering::Relaxed) >= recovery.max);
    let is_partial = may_lack_snapshot || may_lack_newer || replay.last < highest && recovery.is_short_of(highest);
    let retention = find_kept(system.store(), kind, &persistence_id, context.last_snapshot_number).await;
    Ok(Restored { state, claim, highest, replayed: replay.count, is_partial, retention })
}

/// The snapshots that earlier incarnations have left, for a retention that counts them: an entity that rests often may never save as many
/// as it keeps. Where the store does not tell, less is deleted.
async fn find_kept<B: Behavior>(
    store: &Arc<dyn Store>,
    kind: &ActorKind<B>,
    persistence_id: &PersistenceId,
    recovered: SequenceNumber,
) -> Option<Box<RetentionCycle>> {
    let count = kind.shared().retention.kept_below_recovered().filter(|_| recovered.0 > 0)?;
    let listing = TimeLimit::of(kind.shared().recovery_idle).keep(store.numbers_below(persistence_id, recovered, count));
    let listed = listing.await.map_err(RecoveryFailure::TimedOut).and_then(|listed| Ok(listed?));
    let older = listed
        .inspect_err(|error| tracing::warn!(?persistence_id, %error, "older snapshots are not known: more are kept"))
        .ok()?;
    Some(Box::new(RetentionCycle::after_all(older.into_iter().rev().chain([recovered]))))
}

/// Claims and reads. A snapshot that the store cannot read fails all of it: then again without one, and with what was wrong with it.
async fn start(
    store: &Arc<dyn Store>,
    request: RecoverRequest,
    time_limit: TimeLimit,
) -> Result<(Recovered, Option<Error>), RecoveryFailure> {
    let try_once = async |request| match time_limit.keep(store.recover(request)).await {
        Ok(outcome) => outcome.map_err(RecoveryFailure::Store),
        Err(allowed) => Err(RecoveryFailure::TimedOut(allowed)),
    };
    // The claim of the same incarnation is the same claim. If something else is damaged, this finds it, too.
    let without_snapshot = request.criteria.map(|_| RecoverRequest { criteria: None, ..request.clone() });
    match (try_once(request).await, without_snapshot) {
        (Err(RecoveryFailure::Store(damage @ Error::Damaged { .. })), Some(request)) => {
            Ok((try_once(request).await?, Some(damage)))
        }
        (outcome, _) => Ok((outcome?, None)),
    }
}

/// Of a kind that reads no snapshots, whose first events are gone: they may have been deleted behind one.
async fn check_no_snapshot(
    store: &Arc<dyn Store>,
    persistence_id: &PersistenceId,
    criteria: Criteria,
    idle: Duration,
) -> Result<(), RecoveryFailure> {
    let loaded = TimeLimit::of(idle).keep(store.load(persistence_id, criteria)).await.map_err(RecoveryFailure::TimedOut)??;
    match loaded.map(|snapshot| snapshot.info.sequence_number).filter(|number| number.0 > 0) {
        Some(snapshot) => Err(RecoveryFailure::SnapshotNeeded { snapshot, reason: SnapshotError::NoFormat.to_string() }),
        None => Ok(()),
    }
}

/// The next event. Most are there already, and need no timer.
async fn next_within(events: &mut Events, idle: Duration) -> Result<Option<StoredEvent>, RecoveryFailure> {
    let next = match futures::poll!(events.next()) {
        Poll::Ready(next) => next,
        Poll::Pending => timeout(idle, events.next()).await.map_err(|_| RecoveryFailure::TimedOut(idle))?,
    };
    Ok(next.transpose()?)
}

struct Replay<'a, B: Behavior> {
    kind: &'a ActorKind<B>,
    persistence_id: &'a PersistenceId,
    highest: SequenceNumber,
    last: SequenceNumber,
    /// Stored events so far.
    count: u64,
    /// Those that the store has given to a filter, if there is one.
    count_unfiltered: Option<Arc<AtomicU64>>,
    /// Places so far where numbers have no events.
    gaps: u32,
    /// Whether one of them is before all events, as deletions leave one.
    lacks_first: bool,
    /// The snapshots in whose place events are replayed.
    unusable: Unusables,
}

impl<B: Behavior> Replay<'_, B> {
    /// What is to be replayed of these events, in the place of any before.
    fn filtered(&mut self, events: Events) -> Events {
        let filtering = &self.kind.shared().filtering;
        if !filtering.is_set() {
            return events;
        }
        let count = Arc::clone(self.count_unfiltered.insert(Arc::default()));
        filtering.filtered(self.persistence_id, events.inspect(move |_| _ = count.fetch_add(1, Ordering::Relaxed)).boxed())
    }

    async fn run(
        &mut self,
        events: &mut Events,
        idle: Duration,
        state: &mut B::State,
        behavior: &mut B,
        context: &mut Context<B>,
    ) -> Result<(), RecoveryFailure> {
        while let Some(stored) = next_within(events, idle).await? {
            let number = stored.event.sequence_number;
            self.check(number)?;
            self.last = number.max(self.last);
            self.count += 1;
            context.last_sequence_number = self.last;
            match self.kind.shared().history {
                History::Removed { check } if number < self.highest => {
                    check(&stored).map_err(|error| RecoveryFailure::Format { number, error })?;
                }
                _ => self.apply(&stored, state, behavior, context)?,
            }
        }
        Ok(())
    }

    fn check(&mut self, number: SequenceNumber) -> Result<(), RecoveryFailure> {
        // A filter has an opinion of its own about the order.
        let is_in_order = number > self.last || self.kind.shared().filtering.is_set();
        if !is_in_order || number > self.highest {
            return Err(RecoveryFailure::Order { number, last: self.last, highest: self.highest });
        }
        if number.0 > self.last.0 + 1 {
            self.check_missing(self.last.0 + 1..number.0)?;
            self.note_gap(SequenceNumber(number.0 - 1));
        }
        Ok(())
    }

    /// A replay in the place of a snapshot has given at least one event, and has come to its number, unless it was not to.
    fn check_end(&mut self, recovery: Recovery) -> Result<(), RecoveryFailure> {
        if !self.kind.shared().history.is_kept() && self.last < self.highest {
            return Err(RecoveryFailure::Format { number: self.highest, error: FormatError::of_emptied_journal() });
        }
        if recovery.replays() && self.count < recovery.max {
            self.check_missing(self.last.0 + 1..)?;
            let end = self.highest.min(recovery.to);
            if self.count == 0 && self.last < end {
                self.note_gap(end);
            }
        }
        Ok(())
    }

    /// Tells of numbers up to this one that neither an event nor a snapshot stands for.
    fn note_gap(&mut self, to: SequenceNumber) {
        self.gaps += 1;
        self.lacks_first |= self.count == 0;
        if self.gaps <= GAPS_TOLD_MAX && self.kind.shared().history.is_kept() {
            let (persistence_id, from) = (self.persistence_id, self.last.0 + 1);
            tracing::warn!(?persistence_id, from, %to, "no events have these numbers: if they were deleted, the state lacks them");
        }
    }

    /// Fails if a snapshot that cannot be used stands for these numbers, which no events have.
    fn check_missing(&self, numbers: impl RangeBounds<u64>) -> Result<(), RecoveryFailure> {
        self.unusable.needed_for(numbers, self.count == 0).map_or(Ok(()), |needed| Err(needed.into()))
    }

    fn apply(
        &self,
        stored: &StoredEvent,
        state: &mut B::State,
        behavior: &mut B,
        context: &mut Context<B>,
    ) -> Result<(), RecoveryFailure> {
        let events = self.kind.shared().events.from_journal(stored);
        let number = stored.event.sequence_number;
        for event in events.map_err(|error| RecoveryFailure::Format { number, error })? {
            B::apply(state, &event);
            let applied = behavior.applied(state, &event, context);
            applied.map_err(|refusal| RecoveryFailure::Refused { number, reason: refusal.to_string() })?;
        }
        Ok(())
    }
}
