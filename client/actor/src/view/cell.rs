//! View cell: the event loop of one incarnation of a view. It recovers, then handles events and messages one at a time.
//!
//! Invariants
//! - The last sequence number advances together with the state, so resuming after it neither skips nor repeats an event.
//! - No message is handled while an awaited update is in progress.
//! - Events, messages and the timer are polled round-robin, so none starves the others.

use std::ops::RangeBounds;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_client::{Criteria, Error, Payload, PersistenceId, SequenceNumber};
use futures::FutureExt;
use tokio::time::{Instant, Sleep, sleep};

use super::context::Step;
use super::feed::{EventGroup, EventGroups, Feed, FeedEvent, Running, Waiting, by_number, ungrouped};
use super::kind::Shared;
use super::reference::Request;
use super::{AutoUpdate, Update, UpdateFailure, View, ViewContext, ViewIds, ViewKind, ViewRef};
use crate::actor_ref::StopReason;
use crate::format::FormatError;
use crate::mailbox::{Control, Taken};
use crate::restart_policy::{Failure, Restarts};
use crate::signal::{Signal, SnapshotError};
use crate::snapshot_loader::{Found, Search, TimeLimit, UnusableSnapshots, source_of_snapshot};
use crate::stash::Stash;
use crate::store::{Store, count_for_store};
use crate::store_queue::{Maintenance, Origin, Stores};
use crate::system::ActorSystem;

/// How an incarnation ended.
enum Ending {
    Stopped,
    Failed(Failure),
}

impl From<&UpdateFailure> for Ending {
    fn from(failure: &UpdateFailure) -> Self {
        Self::Failed(Failure { reason: failure.to_string(), is_outage: failure.is_outage() })
    }
}

pub(super) struct Cell<V: View> {
    kind: Arc<Shared<V>>,
    view: V,
    state: V::State,
    context: ViewContext<V::Message>,
    stores: Stores,
    feed: Feed,
    /// The last reported reason why the journal does not push. It is reported again only if it changes or an event was pushed
    /// since.
    push_failure: Option<UpdateFailure>,
    /// The update to run after the current one.
    next_update: Option<(Update, Waiting)>,
    /// When the last unlimited awaited update started. It attempted everything requested before then.
    awaited_started_at: Option<Instant>,
    /// When the last successful one started. Everything stored before then is applied.
    complete_at: Option<Instant>,
    /// The snapshots whose events are replayed instead.
    unusable: UnusableSnapshots,
    has_applied: bool,
    /// Whether the next event is the first of its feed. In a replay, a deletion leaves a gap only there, but a writer may leave
    /// one anywhere.
    is_feed_new: bool,
    /// The state lacks deleted events that an unused snapshot may cover, so it must not be snapshotted.
    is_partial: bool,
    timer: Option<Pin<Box<Sleep>>>,
    stash: Stash<Request<V::Message>>,
    maintenance: Maintenance<V::State>,
    /// The round-robin index of the next source to poll.
    next_source: usize,
    has_logged_gap: bool,
    /// Whether an outage was logged since the last successful update.
    has_logged_outage: bool,
    is_stopping: bool,
    ending: Option<Ending>,
}

/// An input of the event loop.
enum Input<V: View> {
    FeedEvent(FeedEvent),
    Request(Request<V::Message>),
    Signal(Signal<V::State>),
    Timer,
    Stop,
}

impl<V: View> Cell<V> {
    /// Runs the incarnations of a view in sequence.
    pub(super) async fn supervise(system: ActorSystem, kind: ViewKind<V>, view: ViewRef<V::Message>) {
        let supervision = kind.shared().supervision;
        let mut restarts = Restarts::default();
        loop {
            let (mut recovered, began_stopping) = (None, view.mailbox().is_stopping());
            let incarnation = Self::incarnation(&system, &kind, &view, &mut recovered);
            let incarnation = AssertUnwindSafe(Box::pin(incarnation)).catch_unwind().await;
            restarts.reset_if_stable(&supervision, recovered, began_stopping);
            let failure = match incarnation {
                Ok(Ending::Stopped) => return view.mailbox().stop(StopReason::Done),
                Ok(Ending::Failed(failure)) => failure,
                Err(panic) => Failure::of_panic(panic.as_ref()),
            };
            if !restarts.wait("a view", &supervision, &failure, view.mailbox(), system.random()).await {
                tracing::warn!(persistence_id = ?view.ids().view_id, reason = failure.reason, "a view will not be restarted");
                return view.mailbox().stop(StopReason::Failed(failure.reason));
            }
        }
    }

    /// Runs one incarnation, and records in `recovered` when its first update ended.
    async fn incarnation(
        system: &ActorSystem,
        kind: &ViewKind<V>,
        view: &ViewRef<V::Message>,
        recovered: &mut Option<Instant>,
    ) -> Ending {
        match Self::start(system, kind, view).await {
            Ok(cell) => cell.run(recovered).await,
            Err(ending) => ending,
        }
    }

    /// Reports a failure before the first update. Of the steps that the hook requests, only a stop is honored.
    fn fail_to_start(view: &mut V, view_ref: &ViewRef<V::Message>, failure: &UpdateFailure) -> Ending {
        let mut context = ViewContext::new(view_ref.clone());
        view.update_failed(failure, &mut context);
        if context.steps.iter().any(|step| matches!(step, Step::Stop)) { Ending::Stopped } else { failure.into() }
    }

    /// Waits for a recovery permit, loads the latest usable snapshot, and starts the first update.
    async fn start(system: &ActorSystem, kind: &ViewKind<V>, view_ref: &ViewRef<V::Message>) -> Result<Box<Self>, Ending> {
        let permit = tokio::select! {
            biased;
            permit = system.view_permit() => permit,
            () = std::future::poll_fn(|cx| view_ref.mailbox().poll_drained(cx)) => return Err(Ending::Stopped),
        };
        let ids = view_ref.ids();
        let mut view = kind.make(ids);
        let kind = kind.shared().clone();
        let stores = Stores { store: system.store().clone(), persistence_id: ids.view_id.clone(), claim: None };
        let found = Self::find_snapshot(&mut view, &kind, system.store(), ids).await;
        let found = found.map_err(|failure| Self::fail_to_start(&mut view, view_ref, &failure))?;
        let mut cell = Box::new(Self {
            state: view.empty_state(),
            view,
            context: ViewContext::new(view_ref.clone()),
            stores,
            feed: Feed::Idle,
            push_failure: None,
            next_update: None,
            awaited_started_at: None,
            complete_at: None,
            unusable: UnusableSnapshots::default(),
            has_applied: false,
            is_feed_new: true,
            is_partial: false,
            timer: None,
            stash: Stash::new(view_ref.mailbox().clone()),
            maintenance: Maintenance::new(),
            next_source: 0,
            has_logged_gap: false,
            has_logged_outage: false,
            is_stopping: false,
            ending: None,
            kind,
        });
        if let AutoUpdate::Every { interval, .. } = cell.kind.auto_update {
            cell.wake_in(interval);
        }
        cell.take_snapshot(found);
        let recovery = cell.kind.recovery;
        let update = Update { awaits: true, max: recovery.max.min(cell.kind.auto_update.max()) };
        let events = cell.replay(recovery.to, update.max);
        let running = Running::new(update, Waiting::new(), events, cell.kind.update_idle, Some(permit));
        cell.feed = Feed::Update(Box::new(running));
        Ok(cell)
    }

    /// Finds the latest usable snapshot.
    async fn find_snapshot(
        view: &mut V,
        kind: &Shared<V>,
        store: &Arc<dyn Store>,
        ids: &ViewIds,
    ) -> Result<Found<V::State>, UpdateFailure> {
        let Some(codec) = &kind.snapshots else { return Ok(Found::default()) };
        let (recovery, time_limit) = (kind.recovery, TimeLimit::of(kind.update_idle));
        check_view_id_has_no_events(&**store, &ids.view_id, time_limit).await?;
        let Some(criteria) = recovery.criteria else { return Ok(Found::default()) };
        let criteria = Criteria { sequence_number_max: criteria.sequence_number_max.min(recovery.to), ..criteria };
        let (journal, snapshots) = (&ids.persistence_id, &ids.view_id);
        let search = Search { store, journal, snapshots, criteria, time_limit, codec: &**codec };
        let newest = search.newest().await?;
        Ok(search.run(newest, move |state, number| view.accepts_snapshot(state, number)).await?)
    }

    fn take_snapshot(&mut self, found: Found<V::State>) {
        if let Some((number, state)) = found.taken {
            self.state = state;
            self.context.last_sequence_number = number;
            self.context.last_snapshot_number = number;
        }
        self.unusable = found.unusable;
    }

    async fn run(mut self: Box<Self>, recovered: &mut Option<Instant>) -> Ending {
        loop {
            if let Some(ending) = self.ending.take() {
                return ending;
            }
            if !self.context.is_recovering {
                recovered.get_or_insert_with(Instant::now);
            }
            if self.is_stopping && self.maintenance.is_ready_to_stop() {
                return Ending::Stopped;
            }
            let input = std::future::poll_fn(|cx| self.poll_input(cx)).await;
            self.on_input(input);
            // Yield to other tasks when busy.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Input<V>> {
        if let Poll::Ready((_, signal)) = self.maintenance.poll(cx) {
            return Poll::Ready(Input::Signal(signal));
        }
        if self.is_stopping {
            return Poll::Pending;
        }
        let sources: [PollOne<V>; 3] = [Self::poll_feed, Self::poll_request, Self::poll_timer];
        for _ in 0..sources.len() {
            let poll_one = sources[self.next_source];
            self.next_source = (self.next_source + 1) % sources.len();
            if let Poll::Ready(input) = poll_one(self, cx) {
                return Poll::Ready(input);
            }
        }
        Poll::Pending
    }

    fn poll_feed(&mut self, cx: &mut Context<'_>) -> Poll<Input<V>> {
        self.feed.poll(cx).map(Input::FeedEvent)
    }

    fn poll_request(&mut self, cx: &mut Context<'_>) -> Poll<Input<V>> {
        let (is_awaited, has_callers) = match &self.feed {
            Feed::Update(running) => (running.update.awaits || self.next_update.is_some(), !running.waiting.is_empty()),
            Feed::Idle | Feed::Follow(_) => (false, false),
        };
        if is_awaited {
            return Poll::Pending;
        }
        match self.stash.poll_take(cx) {
            Poll::Ready(Taken::Command(request)) => Poll::Ready(Input::Request(request)),
            Poll::Ready(Taken::Control(Control::Stop)) if !has_callers => Poll::Ready(Input::Stop),
            Poll::Ready(Taken::Control(_)) | Poll::Pending => Poll::Pending,
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<Input<V>> {
        let Some(timer) = &mut self.timer else { return Poll::Pending };
        timer.as_mut().poll(cx).map(|()| Input::Timer)
    }

    fn on_input(&mut self, input: Input<V>) {
        match input {
            Input::FeedEvent(FeedEvent::Events(stored)) => self.on_events(&stored),
            Input::FeedEvent(FeedEvent::UpdateDone) => self.on_update_done(),
            Input::FeedEvent(FeedEvent::Failed(failure)) => self.on_failed(failure),
            Input::Request(Request::Message(message)) => {
                self.view.handle(&mut self.state, message, &mut self.context);
                self.execute();
            }
            // Skip abandoned requests: during an outage each update takes long, and thousands would queue up.
            Input::Request(Request::Update { requested_at, reply_to, .. })
                if reply_to.is_given_up() && Some(requested_at) < self.awaited_started_at => {}
            // One replay serves all earlier requests. A replay per request would be too slow for a heavily read view.
            Input::Request(Request::Update { update: Update::AWAITED, requested_at, reply_to })
                if Some(requested_at) < self.complete_at =>
            {
                reply_to.send(Ok(self.context.last_sequence_number));
            }
            Input::Request(Request::Update { update, reply_to, .. }) => self.update(update, vec![reply_to]),
            Input::Signal(signal) => {
                if let Signal::SnapshotSaved { number, .. } = signal {
                    self.context.last_snapshot_number = number;
                }
                self.view.on_signal(signal, &mut self.state, &mut self.context);
                self.execute();
            }
            Input::Timer => self.on_timer(),
            Input::Stop => self.is_stopping = true,
        }
    }

    /// Applies all events with one sequence number.
    fn on_events(&mut self, stored: &EventGroup) {
        let number = stored.first.event.sequence_number;
        let last = self.context.last_sequence_number;
        if number <= last {
            return self.on_failed(UpdateFailure::Order { number, last });
        }
        if number.0 > last.0 + 1 {
            if self.is_snapshot_needed(last.0 + 1..number.0) {
                return;
            }
            let may_lack_snapshot = !self.kind.recovery.asks_for_newest_snapshot() || self.unusable.may_be_above(last);
            self.is_partial |= may_lack_snapshot && (self.is_feed_new || matches!(self.feed, Feed::Follow(_)));
            self.warn_of_gap(last.0 + 1, number.0 - 1);
        }
        let events = match self.read(stored) {
            Ok(events) => events,
            Err(error) => return self.on_failed(UpdateFailure::Format { number, error }),
        };
        (self.has_applied, self.is_feed_new) = (true, false);
        if matches!(self.feed, Feed::Follow(_)) {
            self.push_failure = None;
        }
        self.context.last_sequence_number = number;
        for event in events {
            self.view.apply(&mut self.state, &event, &mut self.context);
        }
        // Only after the whole group: a snapshot between two of its events would cover half of a sequence number.
        self.execute();
    }

    /// Logs only the first gap, because a foreign writer may leave any number of them.
    fn warn_of_gap(&mut self, from: u64, to: u64) {
        if !std::mem::replace(&mut self.has_logged_gap, true) {
            let view_id = self.context.view_id();
            tracing::warn!(?view_id, from, to, "gap in sequence numbers: if these events were deleted, the view lacks them");
        }
    }

    /// Decodes a group into domain events, in order.
    fn read(&self, EventGroup { first, rest }: &EventGroup) -> Result<Vec<V::Event>, FormatError> {
        let mut events = self.kind.events.from_journal(first)?;
        for stored in rest {
            events.append(&mut self.kind.events.from_journal(stored)?);
        }
        Ok(events)
    }

    fn on_update_done(&mut self) {
        let Feed::Update(running) = &self.feed else { return };
        let is_complete = running.update == Update::AWAITED;
        if running.update.max > 0 && !self.has_applied && self.is_snapshot_needed(..) {
            return;
        }
        let last = self.context.last_sequence_number;
        self.has_logged_outage = false;
        if is_complete {
            self.complete_at = self.awaited_started_at;
        }
        self.end_update(&Ok(last));
        if self.next_update.is_none() && matches!(self.kind.auto_update, AutoUpdate::Pushed { .. }) {
            self.follow();
        }
        self.begin_next_update();
    }

    /// Ends the incarnation if an unusable snapshot covers these missing numbers, because the state would be incomplete.
    fn is_snapshot_needed(&mut self, missing: impl RangeBounds<u64>) -> bool {
        let Some(needed) = self.unusable.needed_for(missing, !self.has_applied) else { return false };
        self.fail_with(needed.into());
        true
    }

    fn on_failed(&mut self, failure: UpdateFailure) {
        // Nothing else would take the view to its recovery bounds, and no caller can await the first update to learn of its
        // failure.
        if self.context.is_recovering && self.kind.auto_update == AutoUpdate::Off {
            self.fail_with(failure);
        } else {
            self.fail_update(failure);
        }
    }

    fn fail_with(&mut self, failure: UpdateFailure) {
        let ending = Ending::from(&failure);
        // The restart policy logs the outage, once across incarnations.
        self.has_logged_outage = true;
        self.fail_update(failure);
        self.ending = (!self.is_stopping).then_some(ending);
    }

    fn fail_update(&mut self, failure: UpdateFailure) {
        // A store that cannot push reports this again after every poll.
        let is_new =
            !matches!(self.feed, Feed::Follow(_)) || self.push_failure.replace(failure.clone()).as_ref() != Some(&failure);
        if is_new {
            self.warn_of_outage(&failure);
            self.view.update_failed(&failure, &mut self.context);
        }
        self.end_update(&Err(failure));
        self.execute();
        if let AutoUpdate::Pushed { retry } = self.kind.auto_update {
            self.wake_in(retry);
        }
        self.begin_next_update();
    }

    /// Logs only the first failure of an outage, because all views fail repeatedly for the same reason.
    fn warn_of_outage(&mut self, failure: &UpdateFailure) {
        if failure.is_outage() && !std::mem::replace(&mut self.has_logged_outage, true) {
            let ids = self.context.ids();
            tracing::warn!(persistence_id = ?ids.persistence_id, view_id = ?ids.view_id, %failure, "a view cannot reach its store and continues with its current state");
        }
    }

    /// Ends the update and replies to its callers.
    fn end_update(&mut self, outcome: &Result<SequenceNumber, UpdateFailure>) {
        self.context.is_recovering = false;
        if let Feed::Update(running) = std::mem::replace(&mut self.feed, Feed::Idle) {
            running.waiting.into_iter().for_each(|waiting| waiting.send(outcome.clone()));
        }
    }

    fn update(&mut self, update: Update, mut waiting: Waiting) {
        let Feed::Update(running) = &mut self.feed else { return self.begin(update, waiting) };
        if !update.awaits {
            return running.waiting.append(&mut waiting);
        }
        let (next, all_waiting) = self.next_update.get_or_insert_with(|| (update, Waiting::new()));
        next.max = next.max.max(update.max);
        all_waiting.append(&mut waiting);
    }

    fn begin_next_update(&mut self) {
        // A handler called for the previous update may already have started another.
        if matches!(self.feed, Feed::Idle)
            && let Some((update, waiting)) = self.next_update.take()
        {
            self.begin(update, waiting);
        }
    }

    fn begin(&mut self, update: Update, waiting: Waiting) {
        self.is_feed_new = true;
        if update == Update::AWAITED {
            self.awaited_started_at = Some(Instant::now());
        }
        let events = self.replay(SequenceNumber::MAX, update.max);
        self.feed = Feed::Update(Box::new(Running::new(update, waiting, events, self.kind.update_idle, None)));
    }

    fn replay(&self, to: SequenceNumber, max: u64) -> EventGroups {
        let (store, persistence_id) = (&self.stores.store, self.context.persistence_id());
        let numbers = self.next_number()..=to.0;
        if !self.kind.filtering.is_set() {
            return ungrouped(store.replay(persistence_id, numbers, count_for_store(max)));
        }
        // Apply the limit here: the store would count events that the filter drops, and could stop between two events with one
        // number.
        let events = store.replay(persistence_id, numbers, SequenceNumber::MAX.0);
        by_number(self.kind.filtering.filtered(persistence_id, events), max)
    }

    fn follow(&mut self) {
        let events = self.stores.store.follow(self.context.persistence_id(), SequenceNumber(self.next_number()));
        self.feed = Feed::Follow(ungrouped(events));
    }

    fn next_number(&self) -> u64 {
        self.context.last_sequence_number.0 + 1
    }

    fn on_timer(&mut self) {
        self.timer = None;
        let is_idle = matches!(self.feed, Feed::Idle);
        match self.kind.auto_update {
            AutoUpdate::Every { interval, max } => {
                self.wake_in(interval);
                if is_idle {
                    self.begin(Update { awaits: false, max }, Waiting::new());
                }
            }
            // The subscription is retried after this update, so a journal that cannot push is polled at this interval.
            AutoUpdate::Pushed { .. } if is_idle => self.begin(Update::default(), Waiting::new()),
            AutoUpdate::Pushed { .. } | AutoUpdate::Off => {}
        }
    }

    fn wake_in(&mut self, interval: Duration) {
        self.timer = Some(Box::pin(sleep(interval)));
    }

    /// Runs the steps that a handler requested.
    fn execute(&mut self) {
        for step in std::mem::take(&mut self.context.steps) {
            self.step(step);
        }
    }

    fn step(&mut self, step: Step<V::Message>) {
        let stores = self.stores.clone();
        match step {
            Step::Stash(message) => self.stash(message),
            Step::Unstash(count) => self.stash.unstash(count),
            Step::Update(update) => self.update(update, Waiting::new()),
            Step::SaveSnapshot => {
                let (payload, source) = (self.snapshot(), source_of_snapshot(&self.context.ids().persistence_id));
                self.maintenance.save(Origin::Actor, stores, self.context.last_sequence_number, payload, Some(source));
            }
            Step::LoadSnapshot(criteria) => self.maintenance.load(stores, criteria, self.kind.snapshots.clone()),
            Step::DeleteSnapshot(number) => self.maintenance.delete_snapshot(self.for_deletions(stores), number),
            Step::DeleteSnapshots(criteria) => {
                self.maintenance.delete_snapshots(Origin::Actor, self.for_deletions(stores), criteria)
            }
            Step::Stop => self.is_stopping = true,
        }
    }

    /// Only a view with a snapshot codec has had its id [checked](check_view_id_has_no_events). Otherwise the snapshots may be an
    /// actor's.
    fn for_deletions(&self, stores: Stores) -> Result<Stores, Error> {
        self.kind
            .snapshots
            .as_ref()
            .map(|_| stores)
            .ok_or_else(|| Error::Invalid { message: SnapshotError::NoFormat.to_string() })
    }

    fn snapshot(&self) -> Result<Payload, SnapshotError> {
        if self.is_partial {
            return Err(SnapshotError::Partial);
        }
        Ok(self.kind.snapshots.as_ref().ok_or(SnapshotError::NoFormat)?.encode(&self.state)?)
    }

    fn stash(&mut self, message: V::Message) {
        if self.stash.stash(Request::Message(message), self.kind.stash_room).is_err() {
            tracing::warn!(view_id = ?self.context.view_id(), "dropping a message: the stash is full");
        }
    }
}

type PollOne<V> = fn(&mut Cell<V>, &mut Context<'_>) -> Poll<Input<V>>;

/// A view does not claim its id, so nothing else would stop it from replacing or deleting an actor's snapshots.
async fn check_view_id_has_no_events(
    store: &dyn Store,
    view_id: &PersistenceId,
    time_limit: TimeLimit,
) -> Result<(), UpdateFailure> {
    let highest = time_limit.run(store.highest(view_id)).await.map_err(UpdateFailure::TimedOut)??;
    if highest == SequenceNumber(0) {
        return Ok(());
    }
    Err(Error::Invalid { message: format!("a view needs its own id, but {view_id:?} is a journal with events") }.into())
}
