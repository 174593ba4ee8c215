//! The recovery procedure, which provides the guarantees listed in [`crate::recovery`].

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
use crate::recovery::{Recovery, RecoveryFailure};
use crate::retention::RetentionCycle;
use crate::signal::SnapshotError;
use crate::snapshot_loader::{Found, Newest, Search, TimeLimit, UnusableSnapshots};
use crate::store::{Claim, Events, RecoverRequest, Recovered, Store, count_for_store, is_erased};
use crate::system::ActorSystem;

/// The maximum number of gap warnings per recovery. A foreign writer may leave any number of gaps.
const GAP_WARNINGS_MAX: u32 = 8;

/// The result of a recovery.
pub(super) struct Restored<S> {
    pub(super) state: S,
    pub(super) claim: Claim,
    /// The journal's highest number at the claim.
    pub(super) highest: SequenceNumber,
    /// The number of stored events replayed.
    pub(super) replayed: u64,
    /// Whether the recovery bounds left events or a snapshot out of the state.
    pub(super) is_partial: bool,
    /// `None` if retention needs to know only the recovered snapshot.
    pub(super) retention: Option<Box<RetentionCycle>>,
}

/// Completes when a stopped actor with an empty mailbox has not claimed its journal within the grace period. Otherwise its
/// unconditional claim would be retried through an outage, and could fence a successor.
pub(super) async fn claim_abandoned<C>(mailbox: &Mailbox<C>) {
    /// Lets an actor that is stopped during startup still recover, if the store is reachable and the snapshot is not huge.
    const GRACE_PERIOD: Duration = Duration::from_secs(1);
    tokio::time::sleep(GRACE_PERIOD).await;
    std::future::poll_fn(|cx| if mailbox.has_claimed() { Poll::Pending } else { mailbox.poll_drained(cx) }).await;
}

/// Claims the journal and recovers the state.
pub(super) async fn recover<B: Behavior>(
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
    let requested = recovery.criteria.map(within);
    let criteria = requested.filter(|_| settings.snapshots.is_some());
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
    let (Recovered { claim, snapshot, mut events, highest }, corruption) = start(system.store(), request, time_limit).await?;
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
        unusable: UnusableSnapshots::default(),
    };
    events = replay.filtered(events);
    let mut state = None;
    if let (Some(criteria), Some(codec)) = (criteria, &settings.snapshots) {
        let (journal, snapshots) = (&persistence_id, &persistence_id);
        let search = Search { store: system.store(), journal, snapshots, criteria, time_limit, codec: &**codec };
        // A behavior is `Send` but not `Sync`, so the closure must hold a unique borrow.
        let borrowed = &mut *behavior;
        let is_replayed_from_first = corruption.is_some();
        let newest = corruption.map_or_else(|| snapshot.into(), Newest::Corrupt);
        let Found { taken, unusable } = search.run(newest, move |state, number| borrowed.accepts_snapshot(state, number)).await?;
        if let Some((number, mut usable)) = taken {
            behavior.after_snapshot(&mut usable);
            if behavior.outbox().is_some_and(|outbox| !outbox.take_snapshot_flag()) {
                tracing::warn!(?persistence_id, %number, "`after_snapshot` restored no deliveries: any that were unconfirmed are lost");
            }
            state = Some(usable);
            replay.last = number;
            context.last_sequence_number = number;
            context.last_snapshot_number = number;
        }
        let needs_new_replay = if is_replayed_from_first { replay.last.0 > 0 } else { !unusable.is_empty() };
        if needs_new_replay {
            let more = system.store().replay(&persistence_id, replay.last.0 + 1..=recovery.to.0, max);
            events = replay.filtered(more);
        }
        replay.unusable = unusable;
    }
    let mut state = state.unwrap_or_else(|| behavior.empty_state());
    if recovery.replays() {
        replay.run(&mut events, idle, &mut state, behavior, context).await?;
    }
    if !settings.history.is_kept() && replay.last < highest {
        let erased = TimeLimit::of(idle).run(is_erased(&**system.store(), &persistence_id, highest));
        if replay.count > 0 || !erased.await.map_err(RecoveryFailure::TimedOut)?? {
            return Err(RecoveryFailure::Format { number: highest, error: FormatError::of_emptied_journal() });
        }
    }
    replay.check_end(recovery)?;
    if let Some(requested) = requested.filter(|_| replay.lacks_first && settings.snapshots.is_none()) {
        check_no_snapshot(system.store(), &persistence_id, requested, idle).await?;
    }
    context.last_sequence_number = replay.last.max(highest);
    // A snapshot outside the criteria may be the only record of deleted events.
    let may_lack_snapshot = replay.lacks_first && !recovery.asks_for_newest_snapshot();
    // With overlapping writers there are more events than numbers, so the valid events may follow the first one with the highest
    // number.
    let may_lack_newer =
        recovery.replays() && replay.count_unfiltered.is_some_and(|count| count.load(Ordering::Relaxed) >= recovery.max);
    let is_partial = may_lack_snapshot || may_lack_newer || replay.last < highest && recovery.may_exclude_events(highest);
    let retention = find_kept(system.store(), kind, &persistence_id, context.last_snapshot_number).await;
    Ok(Restored { state, claim, highest, replayed: replay.count, is_partial, retention })
}

/// Lists the snapshots of earlier incarnations for count-based retention, because an entity that is passivated often may never
/// save as many as it keeps. If the listing fails, fewer are deleted.
async fn find_kept<B: Behavior>(
    store: &Arc<dyn Store>,
    kind: &ActorKind<B>,
    persistence_id: &PersistenceId,
    recovered: SequenceNumber,
) -> Option<Box<RetentionCycle>> {
    let count = kind.shared().retention.kept_below_recovered().filter(|_| recovered.0 > 0)?;
    let listing = TimeLimit::of(kind.shared().recovery_idle).run(store.numbers_below(persistence_id, recovered, count));
    let listed = listing.await.map_err(RecoveryFailure::TimedOut).and_then(|listed| Ok(listed?));
    let older = listed
        .inspect_err(|error| tracing::warn!(?persistence_id, %error, "failed to list older snapshots; retention will keep more than configured"))
        .ok()?;
    Some(Box::new(RetentionCycle::after_all(older.into_iter().rev().chain([recovered]))))
}

/// Claims the journal and starts reading. A corrupt snapshot fails the whole request, so retry without a snapshot and return the
/// corruption error too.
async fn start(
    store: &Arc<dyn Store>,
    request: RecoverRequest,
    time_limit: TimeLimit,
) -> Result<(Recovered, Option<Error>), RecoveryFailure> {
    let try_once = async |request| match time_limit.run(store.recover(request)).await {
        Ok(outcome) => outcome.map_err(RecoveryFailure::Store),
        Err(allowed) => Err(RecoveryFailure::TimedOut(allowed)),
    };
    // Repeating a claim with the same writer id is idempotent. Corruption elsewhere fails the retry too.
    let without_snapshot = request.criteria.map(|_| RecoverRequest { criteria: None, ..request.clone() });
    match (try_once(request).await, without_snapshot) {
        (Err(RecoveryFailure::Store(corruption @ Error::Damaged { .. })), Some(request)) => {
            Ok((try_once(request).await?, Some(corruption)))
        }
        (outcome, _) => Ok((outcome?, None)),
    }
}

/// For a kind without a snapshot codec whose first events are gone: fails if a snapshot may cover them.
async fn check_no_snapshot(
    store: &Arc<dyn Store>,
    persistence_id: &PersistenceId,
    criteria: Criteria,
    idle: Duration,
) -> Result<(), RecoveryFailure> {
    let loaded = TimeLimit::of(idle).run(store.load(persistence_id, criteria)).await.map_err(RecoveryFailure::TimedOut)??;
    match loaded.map(|snapshot| snapshot.info.sequence_number).filter(|number| number.0 > 0) {
        Some(snapshot) => Err(RecoveryFailure::SnapshotNeeded { snapshot, reason: SnapshotError::NoFormat.to_string() }),
        None => Ok(()),
    }
}

/// Returns the next event. Most are already buffered and need no timer.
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
    /// Stored events replayed so far.
    count: u64,
    /// Events that the store has passed to the replay filter, if there is one.
    count_unfiltered: Option<Arc<AtomicU64>>,
    /// Gaps in the sequence numbers so far.
    gaps: u32,
    /// Whether there is a gap before the first event, as a deletion leaves.
    lacks_first: bool,
    /// The snapshots whose events are replayed instead.
    unusable: UnusableSnapshots,
}

impl<B: Behavior> Replay<'_, B> {
    /// Applies the replay filter to a new event stream, and resets the unfiltered count.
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
        // A replay filter has its own ordering rules.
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

    /// Checks that a replay that replaces a snapshot returned at least one event and reached the snapshot's number, unless bounds
    /// prevented it.
    fn check_end(&mut self, recovery: Recovery) -> Result<(), RecoveryFailure> {
        if recovery.replays() && self.count < recovery.max {
            self.check_missing(self.last.0 + 1..)?;
            let end = self.highest.min(recovery.to);
            if self.count == 0 && self.last < end {
                self.note_gap(end);
            }
        }
        Ok(())
    }

    /// Records and logs a gap up to `to` that no snapshot covers.
    fn note_gap(&mut self, to: SequenceNumber) {
        self.gaps += 1;
        self.lacks_first |= self.count == 0;
        if self.gaps <= GAP_WARNINGS_MAX && self.kind.shared().history.is_kept() {
            let (persistence_id, from) = (self.persistence_id, self.last.0 + 1);
            tracing::warn!(?persistence_id, from, %to, "gap in sequence numbers: if these events were deleted, the state lacks them");
        }
    }

    /// Fails if an unusable snapshot covers these missing sequence numbers.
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
