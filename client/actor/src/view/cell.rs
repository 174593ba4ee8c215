//! One incarnation of a view: it recovers, and then takes one event or message after the other.
//!
//! Invariants
//! - The number of the last event moves with the state: who goes on after it leaves nothing out and repeats nothing.
//! - While an update is under way that is awaited, no message is handled.
//! - Events, messages and the timer take turns: none keeps another waiting for ever.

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
use super::feed::{Fed, Feed, Numbers, Running, Together, Waiting, by_number, each_alone};
use super::kind::Shared;
use super::reference::Letter;
use super::{AutoUpdate, Update, UpdateFailure, View, ViewContext, ViewIds, ViewKind, ViewRef};
use crate::actor_ref::StopReason;
use crate::format::FormatError;
use crate::mailbox::{Asked, Taken};
use crate::restart_policy::{Failure, Restarts};
use crate::signal::{Signal, SnapshotError};
use crate::snapshot_loader::{Found, Search, TimeLimit, Unusables, source_of_snapshot};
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
    /// Why the journal does not push, as the view was told: it is told again when something has been pushed meanwhile, or why changes.
    not_pushed: Option<UpdateFailure>,
    /// To be done after the one that is under way.
    next_update: Option<(Update, Waiting)>,
    /// When the last awaited update of all events began: it has done, or tried, what was asked for before.
    awaited_began: Option<Instant>,
    /// The same of the last one that has succeeded: all is applied that was stored before.
    complete_at: Option<Instant>,
    /// The snapshots in whose place events are replayed.
    unusable: Unusables,
    has_applied: bool,
    /// Whether the next event is the first of its feed: in a replay a deletion leaves its gap there, a writer anywhere.
    is_feed_new: bool,
    /// Whether the state lacks deleted events that a snapshot may hold, which was not asked for or not used: then none is made of it.
    is_partial: bool,
    timer: Option<Pin<Box<Sleep>>>,
    stash: Stash<Letter<V::Message>>,
    maintenance: Maintenance<V::State>,
    /// Which of feed, mailbox and timer is asked first.
    turn: usize,
    has_met_gap: bool,
    /// Whether it has warned of an outage since an update last succeeded.
    is_outage_told: bool,
    is_stopping: bool,
    ending: Option<Ending>,
}

/// What comes to a view.
enum Input<V: View> {
    Fed(Fed),
    Letter(Letter<V::Message>),
    Signal(Signal<V::State>),
    Timer,
    Stop,
}

impl<V: View> Cell<V> {
    /// Runs the incarnations of a view, one after the other.
    pub(super) async fn supervise(system: ActorSystem, kind: ViewKind<V>, view: ViewRef<V::Message>) {
        let supervision = kind.shared().supervision;
        let mut restarts = Restarts::default();
        loop {
            let (mut recovered, began_stopping) = (None, view.mailbox().is_stopping());
            let incarnation = Self::incarnation(&system, &kind, &view, &mut recovered);
            let incarnation = AssertUnwindSafe(Box::pin(incarnation)).catch_unwind().await;
            restarts.forget_if_stable(&supervision, recovered, began_stopping);
            let failure = match incarnation {
                Ok(Ending::Stopped) => return view.mailbox().stop(StopReason::Done),
                Ok(Ending::Failed(failure)) => failure,
                Err(panic) => Failure::of_panic(panic.as_ref()),
            };
            if !restarts.wait("a view", &supervision, &failure, view.mailbox(), system.random()).await {
                tracing::warn!(persistence_id = ?view.ids().view_id, reason = failure.reason, "a view is given up");
                return view.mailbox().stop(StopReason::Failed(failure.reason));
            }
        }
    }

    /// Tells also when its first update was over.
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

    /// Tells a view that it has not come as far as its first update. Of what it asks for then, only a stop can be carried out.
    fn fail_to_start(view: &mut V, view_ref: &ViewRef<V::Message>, failure: &UpdateFailure) -> Ending {
        let mut context = ViewContext::new(view_ref.clone());
        view.update_failed(failure, &mut context);
        if context.steps.iter().any(|step| matches!(step, Step::Stop)) { Ending::Stopped } else { failure.into() }
    }

    /// Takes the newest snapshot that can be used, as soon as one more may recover, and begins the first update.
    async fn start(system: &ActorSystem, kind: &ViewKind<V>, view_ref: &ViewRef<V::Message>) -> Result<Box<Self>, Ending> {
        let permit = tokio::select! {
            biased;
            permit = system.view_permit() => permit,
            () = std::future::poll_fn(|cx| view_ref.mailbox().poll_nothing_left(cx)) => return Err(Ending::Stopped),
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
            not_pushed: None,
            next_update: None,
            awaited_began: None,
            complete_at: None,
            unusable: Unusables::default(),
            has_applied: false,
            is_feed_new: true,
            is_partial: false,
            timer: None,
            stash: Stash::new(view_ref.mailbox().clone()),
            maintenance: Maintenance::new(),
            turn: 0,
            has_met_gap: false,
            is_outage_told: false,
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

    /// The newest snapshot that can be used.
    async fn find_snapshot(
        view: &mut V,
        kind: &Shared<V>,
        store: &Arc<dyn Store>,
        ids: &ViewIds,
    ) -> Result<Found<V::State>, UpdateFailure> {
        let Some(codec) = &kind.snapshots else { return Ok(Found::default()) };
        let (recovery, time_limit) = (kind.recovery, TimeLimit::of(kind.update_idle));
        check_is_no_journal(&**store, &ids.view_id, time_limit).await?;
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
            // A busy view lets others have their turn.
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
        let sources: [PollOne<V>; 3] = [Self::poll_feed, Self::poll_letter, Self::poll_timer];
        for _ in 0..sources.len() {
            let poll_one = sources[self.turn];
            self.turn = (self.turn + 1) % sources.len();
            if let Poll::Ready(input) = poll_one(self, cx) {
                return Poll::Ready(input);
            }
        }
        Poll::Pending
    }

    fn poll_feed(&mut self, cx: &mut Context<'_>) -> Poll<Input<V>> {
        self.feed.poll(cx).map(Input::Fed)
    }

    fn poll_letter(&mut self, cx: &mut Context<'_>) -> Poll<Input<V>> {
        let (is_awaited, has_callers) = match &self.feed {
            Feed::Update(running) => (running.update.awaits || self.next_update.is_some(), !running.waiting.is_empty()),
            Feed::Idle | Feed::Follow(_) => (false, false),
        };
        if is_awaited {
            return Poll::Pending;
        }
        match self.stash.poll_take(cx) {
            Poll::Ready(Taken::Command(letter)) => Poll::Ready(Input::Letter(letter)),
            Poll::Ready(Taken::Asked(Asked::Stop)) if !has_callers => Poll::Ready(Input::Stop),
            Poll::Ready(Taken::Asked(_)) | Poll::Pending => Poll::Pending,
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<Input<V>> {
        let Some(timer) = &mut self.timer else { return Poll::Pending };
        timer.as_mut().poll(cx).map(|()| Input::Timer)
    }

    fn on_input(&mut self, input: Input<V>) {
        match input {
            Input::Fed(Fed::Events(stored)) => self.on_events(&stored),
            Input::Fed(Fed::Over) => self.on_over(),
            Input::Fed(Fed::Failed(failure)) => self.on_failed(failure),
            Input::Letter(Letter::Message(message)) => {
                self.view.handle(&mut self.state, message, &mut self.context);
                self.carry_out();
            }
            // In an outage each takes long, and thousands would wait for their turn.
            Input::Letter(Letter::Update { asked, reply_to, .. })
                if reply_to.is_given_up() && Some(asked) < self.awaited_began => {}
            // One replay serves all who have asked before it: one for each would be too slow for a view that is read much.
            Input::Letter(Letter::Update { update: Update::AWAITED, asked, reply_to }) if Some(asked) < self.complete_at => {
                reply_to.send(Ok(self.context.last_sequence_number));
            }
            Input::Letter(Letter::Update { update, reply_to, .. }) => self.update(update, vec![reply_to]),
            Input::Signal(signal) => {
                if let Signal::SnapshotSaved { number, .. } = signal {
                    self.context.last_snapshot_number = number;
                }
                self.view.on_signal(signal, &mut self.state, &mut self.context);
                self.carry_out();
            }
            Input::Timer => self.on_timer(),
            Input::Stop => self.is_stopping = true,
        }
    }

    /// Applies all that stands under one number.
    fn on_events(&mut self, stored: &Together) {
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
            self.not_pushed = None;
        }
        self.context.last_sequence_number = number;
        for event in events {
            self.view.apply(&mut self.state, &event, &mut self.context);
        }
        // Only now: a snapshot between two of them would hold half of what its number stands for.
        self.carry_out();
    }

    /// Of the first one alone: a foreign writer may leave any number of them.
    fn warn_of_gap(&mut self, from: u64, to: u64) {
        if !std::mem::replace(&mut self.has_met_gap, true) {
            let view_id = self.context.view_id();
            tracing::warn!(?view_id, from, to, "no events have these numbers: if they were deleted, the view lacks them");
        }
    }

    /// The events that they stand for, in order.
    fn read(&self, Together { first, rest }: &Together) -> Result<Vec<V::Event>, FormatError> {
        let mut events = self.kind.events.from_journal(first)?;
        for stored in rest {
            events.append(&mut self.kind.events.from_journal(stored)?);
        }
        Ok(events)
    }

    fn on_over(&mut self) {
        let Feed::Update(running) = &self.feed else { return };
        let is_complete = running.update == Update::AWAITED;
        if running.update.max > 0 && !self.has_applied && self.is_snapshot_needed(..) {
            return;
        }
        let last = self.context.last_sequence_number;
        self.is_outage_told = false;
        if is_complete {
            self.complete_at = self.awaited_began;
        }
        self.end_update(&Ok(last));
        if self.next_update.is_none() && matches!(self.kind.auto_update, AutoUpdate::Pushed { .. }) {
            self.follow();
        }
        self.begin_next_update();
    }

    /// Ends the incarnation if a snapshot that cannot be used stands for these numbers, which no events have: the state would have a hole.
    fn is_snapshot_needed(&mut self, missing: impl RangeBounds<u64>) -> bool {
        let Some(needed) = self.unusable.needed_for(missing, !self.has_applied) else { return false };
        self.end_for(needed.into());
        true
    }

    fn on_failed(&mut self, failure: UpdateFailure) {
        // Nothing else would bring it to its bounds, and nobody can wait for the first update to hear that it has failed.
        if self.context.is_recovering && self.kind.auto_update == AutoUpdate::Off {
            self.end_for(failure);
        } else {
            self.give_update_up(failure);
        }
    }

    fn end_for(&mut self, failure: UpdateFailure) {
        let ending = Ending::from(&failure);
        // Its restarts warn of that, over all incarnations.
        self.is_outage_told = true;
        self.give_update_up(failure);
        self.ending = (!self.is_stopping).then_some(ending);
    }

    fn give_update_up(&mut self, failure: UpdateFailure) {
        // A store that cannot push says so after each look at the journal.
        let is_news =
            !matches!(self.feed, Feed::Follow(_)) || self.not_pushed.replace(failure.clone()).as_ref() != Some(&failure);
        if is_news {
            self.warn_of_outage(&failure);
            self.view.update_failed(&failure, &mut self.context);
        }
        self.end_update(&Err(failure));
        self.carry_out();
        if let AutoUpdate::Pushed { retry } = self.kind.auto_update {
            self.wake_in(retry);
        }
        self.begin_next_update();
    }

    /// Of its first failure alone: all views of a program fail again and again, and for the same reason.
    fn warn_of_outage(&mut self, failure: &UpdateFailure) {
        if failure.is_outage() && !std::mem::replace(&mut self.is_outage_told, true) {
            let ids = self.context.ids();
            tracing::warn!(persistence_id = ?ids.persistence_id, view_id = ?ids.view_id, %failure, "a view does not reach its store, and goes on with what it has");
        }
    }

    /// Tells those who wait for it.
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
        // A handler of the one that has ended may have begun another.
        if matches!(self.feed, Feed::Idle)
            && let Some((update, waiting)) = self.next_update.take()
        {
            self.begin(update, waiting);
        }
    }

    fn begin(&mut self, update: Update, waiting: Waiting) {
        self.is_feed_new = true;
        if update == Update::AWAITED {
            self.awaited_began = Some(Instant::now());
        }
        let events = self.replay(SequenceNumber::MAX, update.max);
        self.feed = Feed::Update(Box::new(Running::new(update, waiting, events, self.kind.update_idle, None)));
    }

    fn replay(&self, to: SequenceNumber, max: u64) -> Numbers {
        let (store, persistence_id) = (&self.stores.store, self.context.persistence_id());
        let numbers = self.next_number()..=to.0;
        if !self.kind.filtering.is_set() {
            return each_alone(store.replay(persistence_id, numbers, count_for_store(max)));
        }
        // The store would count what the filter leaves out, and might end between two events of one number.
        let events = store.replay(persistence_id, numbers, SequenceNumber::MAX.0);
        by_number(self.kind.filtering.filtered(persistence_id, events), max)
    }

    fn follow(&mut self) {
        let events = self.stores.store.follow(self.context.persistence_id(), SequenceNumber(self.next_number()));
        self.feed = Feed::Follow(each_alone(events));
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
            // Following begins again after it: so a journal that does not push is looked at as often.
            AutoUpdate::Pushed { .. } if is_idle => self.begin(Update::default(), Waiting::new()),
            AutoUpdate::Pushed { .. } | AutoUpdate::Off => {}
        }
    }

    fn wake_in(&mut self, interval: Duration) {
        self.timer = Some(Box::pin(sleep(interval)));
    }

    /// Does what a handler asked for.
    fn carry_out(&mut self) {
        for step in std::mem::take(&mut self.context.steps) {
            self.step(step);
        }
    }

    fn step(&mut self, step: Step<V::Message>) {
        let stores = self.stores.clone();
        match step {
            Step::Stash(message) => self.put_aside(message),
            Step::Unstash(count) => self.stash.bring_back(count),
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

    /// Only the id of a view with snapshots was [checked](check_is_no_journal): under that of another one they may be an actor's.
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

    fn put_aside(&mut self, message: V::Message) {
        if self.stash.put_aside(Letter::Message(message), self.kind.stash_room).is_err() {
            tracing::warn!(view_id = ?self.context.view_id(), "a message is dropped: the stash is full");
        }
    }
}

type PollOne<V> = fn(&mut Cell<V>, &mut Context<'_>) -> Poll<Input<V>>;

/// A view claims nothing, so that nothing would keep it from replacing and deleting the snapshots of an actor.
async fn check_is_no_journal(store: &dyn Store, view_id: &PersistenceId, time_limit: TimeLimit) -> Result<(), UpdateFailure> {
    let highest = time_limit.keep(store.highest(view_id)).await.map_err(UpdateFailure::TimedOut)??;
    if highest == SequenceNumber(0) {
        return Ok(());
    }
    Err(Error::Invalid { message: format!("a view needs an id of its own: {view_id:?} is that of a journal with events") }.into())
}
