//! View tests against an in-memory cluster, with simulated time.

mod bounded;
mod busy;
mod pushed;
mod scripted_store;
mod snapshots;
mod system;

use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_client::memory::MemoryCairn;
use cairn_client::{Error, Event, JournalWriter, Position, SequenceNumber, StoredEvent, Timestamp, WriterId};
use futures::StreamExt;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep, timeout};

use super::feed::{EventGroup, by_number};
use super::{AutoUpdate, Update, UpdateError, UpdateFailure, View, ViewContext, ViewKind, ViewRef};
use crate::actor_ref::{ReplyTo, StopReason, TellError};
use crate::adapter::Format;
use crate::backoff::Backoff;
use crate::codec::{Cbor, Json};
use crate::format::{Codec, EventFormat};
use crate::kind::Supervision;
use crate::recovery::Recovery;
use crate::replay_filter::{ReplayFilterMode, ReplayFilterSettings};
use crate::signal::Signal;
use crate::system::ActorSystem;

use scripted_store::{ScriptedStore, StreamFault, unavailable};

const JOURNAL: &str = "account-1";
const VIEW: &str = "view-of-account-1";
/// A probe stops when a failure contains this text.
const ENOUGH: &str = "enough of it";

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[derive(Debug)]
enum Message {
    Say(&'static str),
    Do(fn(&mut ViewContext<Message>)),
    /// Stashes `Say` messages until `Open`.
    Close,
    Open,
    Read(ReplyTo<Vec<String>>),
}

/// A view that reports what it observes.
struct Probe {
    seen: UnboundedSender<String>,
    /// Events at which it panics, once each.
    panics: Arc<Mutex<Vec<&'static str>>>,
    is_closed: bool,
    accepts_snapshots: bool,
}

impl Probe {
    fn tell(&self, text: impl Into<String>) {
        // The test may already have ended.
        let _ = self.seen.send(text.into());
    }
}

impl View for Probe {
    type State = Vec<String>;
    type Event = String;
    type Message = Message;

    fn empty_state(&self) -> Vec<String> {
        Vec::new()
    }

    fn apply(&mut self, state: &mut Vec<String>, event: &String, context: &mut ViewContext<Message>) {
        let mut panics = self.panics.lock().unwrap();
        if let Some(at) = panics.iter().position(|panic| panic == event) {
            panics.remove(at);
            drop(panics);
            panic!("at {event}");
        }
        state.push(event.clone());
        if event == "save" {
            context.save_snapshot();
        }
        let recovering = if context.is_recovering() { " at start" } else { "" };
        self.tell(format!("{event}-{}{recovering}", context.last_sequence_number()));
    }

    fn handle(&mut self, state: &mut Vec<String>, message: Message, context: &mut ViewContext<Message>) {
        match message {
            Message::Say(_) if self.is_closed => context.stash(message),
            Message::Say(text) => self.tell(text),
            Message::Do(ask) => ask(context),
            Message::Close => self.is_closed = true,
            Message::Open => {
                self.is_closed = false;
                context.unstash_all();
            }
            Message::Read(reply_to) => reply_to.send(state.clone()),
        }
    }

    fn accepts_snapshot(&self, _: &Vec<String>, _: SequenceNumber) -> bool {
        self.accepts_snapshots
    }

    fn update_failed(&mut self, failure: &UpdateFailure, context: &mut ViewContext<Message>) {
        self.tell(format!("failed: {failure}"));
        if failure.to_string().contains(ENOUGH) {
            context.stop();
        }
    }

    fn on_signal(&mut self, signal: Signal<Vec<String>>, _: &mut Vec<String>, context: &mut ViewContext<Message>) {
        self.tell(match signal {
            Signal::SnapshotSaved { number, .. } => format!("saved {number}, {}", context.last_snapshot_number()),
            Signal::SnapshotLoaded { snapshot } => format!("loaded {snapshot:?}"),
            Signal::SnapshotDeleted { number } => format!("deleted {number}"),
            Signal::SnapshotsDeleted { .. } => "deleted some".to_owned(),
            other => format!("{other:?}"),
        });
    }
}

/// A journal with its writer, and the observations of its views.
struct Fixture {
    memory: MemoryCairn,
    store: ScriptedStore,
    system: ActorSystem,
    actor: JournalWriter,
    panics: Arc<Mutex<Vec<&'static str>>>,
    seen: UnboundedReceiver<String>,
    tell: UnboundedSender<String>,
}

impl Fixture {
    async fn new(events: &[&'static str]) -> Self {
        let memory = MemoryCairn::with_nodes(3);
        let cairn = memory.client();
        let actor = cairn.journal(JOURNAL).unwrap().claim().await.unwrap();
        let store = ScriptedStore::new(cairn);
        let system = ActorSystem::builder(store.clone()).seed(1).recoveries_max(1).build();
        let (tell, seen) = unbounded_channel();
        let mut fixture = Self { memory, store, system, actor, panics: Arc::default(), seen, tell };
        fixture.persist(events).await;
        fixture
    }

    /// Appends as the actor, which a view must never fence.
    async fn persist(&mut self, events: &[&'static str]) {
        for event in events {
            self.actor.append(Json.encode(&(*event).to_owned()).unwrap()).await.expect("a view does not fence the writer");
        }
    }

    fn kind(&self) -> ViewKind<Probe> {
        self.kind_of(Format::new(Json))
    }

    fn kind_of(&self, events: impl EventFormat<String>) -> ViewKind<Probe> {
        let (seen, panics) = (self.tell.clone(), self.panics.clone());
        let make = move |_: &super::ViewIds| Probe {
            seen: seen.clone(),
            panics: panics.clone(),
            is_closed: false,
            accepts_snapshots: true,
        };
        let backoff = Backoff { first: seconds(1), longest: seconds(1), jitter: 0.0 };
        ViewKind::new(make, events).snapshots(Cbor).supervision(Supervision {
            backoff,
            restarts_max: 3,
            ..Supervision::default()
        })
    }

    fn spawn(&self, kind: &ViewKind<Probe>) -> ViewRef<Message> {
        self.system.spawn_view(kind, JOURNAL, VIEW).unwrap()
    }

    /// Spawns a view with this update mode, or the default.
    fn view(&self, auto_update: impl Into<Option<AutoUpdate>>) -> ViewRef<Message> {
        let kind = self.kind();
        self.spawn(&match auto_update.into() {
            Some(auto_update) => kind.auto_update(auto_update),
            None => kind,
        })
    }

    /// Waits for the next observation.
    async fn next(&mut self) -> String {
        timeout(seconds(3600), self.seen.recv()).await.expect("an observation arrives").expect("the fixture holds a sender")
    }

    /// Checks the next observations.
    async fn expect(&mut self, expected: &[&str]) {
        for text in expected {
            assert_eq!(self.next().await, *text);
        }
    }

    /// Checks that nothing is observed for `time`.
    async fn expect_nothing(&mut self, time: Duration) {
        if let Ok(seen) = timeout(time, self.seen.recv()).await {
            panic!("unexpected observation: {seen:?}");
        }
    }
}

async fn update(view: &ViewRef<Message>, update: Update) -> Result<u64, UpdateError> {
    view.update(seconds(600), update).await.map(|last| last.0)
}

async fn state(view: &ViewRef<Message>) -> Vec<String> {
    view.ask(seconds(600), Message::Read).await.unwrap()
}

async fn tell(view: &ViewRef<Message>, message: Message) {
    view.tell(message).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn view_replays_existing_events_at_start() {
    let mut fixture = Fixture::new(&["a", "b"]).await;
    let view = fixture.view(AutoUpdate::Off);
    tell(&view, Message::Say("a message waits until the first update is over")).await;
    fixture.expect(&["a-1 at start", "b-2 at start", "a message waits until the first update is over"]).await;
    assert_eq!(state(&view).await, ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn view_of_empty_journal_receives_first_event() {
    let mut fixture = Fixture::new(&[]).await;
    let view = fixture.view(None);
    assert_eq!(state(&view).await, [""; 0]);
    fixture.persist(&["a"]).await;
    fixture.expect(&["a-1"]).await;
}

#[tokio::test(start_paused = true)]
async fn polling_view_sees_new_events_only_at_next_poll() {
    let mut fixture = Fixture::new(&["a"]).await;
    let start = Instant::now();
    let _view = fixture.view(AutoUpdate::every(seconds(3)));
    fixture.expect(&["a-1 at start"]).await;
    fixture.persist(&["b", "c"]).await;
    fixture.expect_nothing(Duration::from_millis(2900)).await;
    fixture.expect(&["b-2", "c-3"]).await;
    assert!(start.elapsed() >= seconds(3) && start.elapsed() < seconds(4), "{:?}", start.elapsed());
    fixture.persist(&["d"]).await;
    fixture.expect_nothing(Duration::from_millis(2900)).await;
    fixture.expect(&["d-4"]).await;
}

#[tokio::test(start_paused = true)]
async fn view_with_interval_of_duration_max_starts_normally() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::every(Duration::MAX));
    fixture.expect(&["a-1 at start"]).await;
    fixture.persist(&["b"]).await;
    fixture.expect_nothing(seconds(3600)).await;
    assert_eq!(update(&view, Update::AWAITED).await, Ok(2));
}

#[tokio::test(start_paused = true)]
async fn view_without_auto_update_updates_on_request() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::Off);
    fixture.expect(&["a-1 at start"]).await;
    fixture.persist(&["b"]).await;
    fixture.expect_nothing(seconds(60)).await;
    assert_eq!(update(&view, Update::AWAITED).await, Ok(2));
    fixture.expect(&["b-2"]).await;
    assert_eq!(update(&view, Update::AWAITED).await, Ok(2), "there is nothing new");
    fixture.persist(&["c", "d", "e"]).await;
    assert_eq!(update(&view, Update { max: 2, ..Update::AWAITED }).await, Ok(4));
    assert_eq!(update(&view, Update { max: 0, ..Update::AWAITED }).await, Ok(4));
    tell(&view, Message::Do(|context| context.update(Update::default()))).await;
    fixture.expect(&["c-3", "d-4", "e-5"]).await;
}

#[tokio::test(start_paused = true)]
async fn messages_wait_only_for_awaited_updates() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::Off);
    fixture.expect(&["a-1 at start"]).await;
    for (awaits, event, order) in [(true, "b", ["b-2", "said"]), (false, "c", ["said", "c-3"])] {
        fixture.persist(&[event]).await;
        fixture.store.next([StreamFault::Delay(seconds(2))]);
        let updating = update(&view, Update { awaits, ..Update::AWAITED });
        let telling = async {
            // The update is in the mailbox by then.
            sleep(seconds(1)).await;
            tell(&view, Message::Say("said")).await;
        };
        assert!(tokio::join!(updating, telling).0.is_ok());
        fixture.expect(&order).await;
    }
}

#[tokio::test(start_paused = true)]
async fn overlapping_update_runs_afterwards_if_awaited_and_is_merged_otherwise() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::Off);
    fixture.expect(&["a-1 at start"]).await;
    fixture.store.replays();

    let no_wait = Update::default();
    fixture.store.next([StreamFault::Delay(seconds(2))]);
    let (first, second) = tokio::join!(update(&view, no_wait), update(&view, no_wait));
    assert_eq!((first, second), (Ok(1), Ok(1)));
    assert_eq!(fixture.store.replays().len(), 1);

    fixture.store.next([StreamFault::Delay(seconds(2))]);
    let late = async {
        sleep(seconds(1)).await;
        fixture.actor.append(Json.encode(&"b".to_owned()).unwrap()).await.unwrap();
        let saying = async {
            sleep(Duration::from_millis(1)).await;
            tell(&view, Message::Say("said after it")).await;
        };
        tokio::join!(update(&view, Update::AWAITED), update(&view, Update::AWAITED), saying)
    };
    let (_, (second, third, ())) = tokio::join!(update(&view, no_wait), late);
    assert_eq!((second, third), (Ok(2), Ok(2)));
    assert_eq!(fixture.store.replays().len(), 2, "one further replay serves both awaited updates");
    fixture.expect(&["b-2", "said after it"]).await;
}

#[tokio::test(start_paused = true)]
async fn limited_updates_catch_up_in_steps() {
    let mut fixture = Fixture::new(&["a", "b", "c", "d", "e"]).await;
    let _view = fixture.view(AutoUpdate::Every { interval: seconds(3), max: 2 });
    fixture.expect(&["a-1 at start", "b-2 at start"]).await;
    fixture.expect_nothing(Duration::from_millis(2900)).await;
    fixture.expect(&["c-3", "d-4"]).await;
    fixture.expect_nothing(Duration::from_millis(2900)).await;
    fixture.expect(&["e-5"]).await;
    let ranges: Vec<_> = fixture.store.replays().into_iter().map(|(numbers, max)| (*numbers.start(), max)).collect();
    assert_eq!(ranges, [(1, 2), (3, 2), (5, 2)]);
}

#[tokio::test(start_paused = true)]
async fn journal_failure_does_not_stop_view() {
    let mut fixture = Fixture::new(&["a", "b"]).await;
    fixture.store.next([StreamFault::BreakAfter(1)]);
    let view = fixture.view(AutoUpdate::every(seconds(3)));
    let failed = format!("failed: {}", unavailable());
    fixture.expect(&["a-1 at start", &failed]).await;
    tell(&view, Message::Say("it lives")).await;
    fixture.expect(&["it lives", "b-2"]).await;

    fixture.store.next([StreamFault::BreakAfter(0), StreamFault::BreakAfter(0)]);
    assert_eq!(update(&view, Update::AWAITED).await, Err(UpdateError::Failed(unavailable().into())));
    fixture.persist(&["c"]).await;
    fixture.expect(&[&failed, &failed, "c-3"]).await;
}

#[tokio::test(start_paused = true)]
async fn view_restarts_after_panic_in_apply() {
    let mut fixture = Fixture::new(&["a", "b", "c"]).await;
    fixture.panics.lock().unwrap().push("b");
    let view = fixture.view(None);
    tell(&view, Message::Say("kept")).await;
    fixture.expect(&["a-1 at start", "a-1 at start", "b-2 at start", "c-3 at start", "kept"]).await;

    fixture.panics.lock().unwrap().push("d");
    tell(&view, Message::Close).await;
    tell(&view, Message::Say("put aside")).await;
    assert_eq!(state(&view).await.len(), 3);
    fixture.persist(&["d"]).await;
    fixture.expect(&["a-1 at start", "b-2 at start", "c-3 at start", "d-4 at start", "put aside"]).await;
    assert_eq!(state(&view).await, ["a", "b", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn view_stops_after_repeated_panics() {
    let mut fixture = Fixture::new(&["a"]).await;
    fixture.panics.lock().unwrap().extend(["a"; 4]);
    let view = fixture.view(None);
    assert_eq!(view.stopped().await, StopReason::Failed("at a".to_owned()));
    assert!(matches!(view.tell(Message::Open).await, Err(TellError::Stopped(Message::Open))));
    fixture.expect_nothing(seconds(60)).await;
}

#[tokio::test(start_paused = true)]
async fn stashed_messages_are_unstashed_in_order() {
    let mut fixture = Fixture::new(&[]).await;
    let view = fixture.view(None);
    for message in [Message::Close, Message::Say("1"), Message::Say("2"), Message::Say("3")] {
        tell(&view, message).await;
    }
    fixture.expect_nothing(seconds(1)).await;
    tell(&view, Message::Open).await;
    tell(&view, Message::Say("4")).await;
    fixture.expect(&["1", "2", "3", "4"]).await;
}

#[tokio::test(start_paused = true)]
async fn unstash_takes_one_message_and_stash_is_bounded() {
    let mut fixture = Fixture::new(&[]).await;
    let view = fixture.spawn(&fixture.kind().stash_room(2));
    for message in [Message::Close, Message::Say("1"), Message::Say("2"), Message::Say("dropped")] {
        tell(&view, message).await;
    }
    tell(&view, Message::Do(|context| context.unstash())).await;
    tell(&view, Message::Open).await;
    fixture.expect(&["2", "1"]).await;
    fixture.expect_nothing(seconds(1)).await;
}

#[tokio::test(start_paused = true)]
async fn stalled_journal_fails_update_after_one_to_two_idle_timeouts() {
    let mut fixture = Fixture::new(&["a", "b"]).await;
    fixture.store.next([StreamFault::HangAfter(1)]);
    let start = Instant::now();
    fixture.spawn(&fixture.kind().update_idle(seconds(10)).auto_update(AutoUpdate::every(seconds(100))));
    fixture.expect(&["a-1 at start", "failed: the update made no progress for 10s"]).await;
    assert!(
        start.elapsed() >= seconds(10) && start.elapsed() <= seconds(20) + Duration::from_millis(10),
        "{:?}",
        start.elapsed()
    );
    fixture.expect(&["b-2"]).await;
}

#[tokio::test(start_paused = true)]
async fn slow_journal_does_not_time_out() {
    let mut fixture = Fixture::new(&["a", "b", "c", "d"]).await;
    fixture.store.next([StreamFault::Slow(seconds(9))]);
    fixture.spawn(&fixture.kind().update_idle(seconds(10)).auto_update(AutoUpdate::Off));
    fixture.expect(&["a-1 at start", "b-2 at start", "c-3 at start", "d-4 at start"]).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_recoveries_are_limited() {
    let mut fixture = Fixture::new(&["a"]).await;
    fixture.store.next([StreamFault::HangAfter(0)]);
    let start = Instant::now();
    let kind = fixture.kind().update_idle(seconds(10)).auto_update(AutoUpdate::Off);
    fixture.system.spawn_view(&kind, JOURNAL, "first").unwrap();
    fixture.expect_nothing(seconds(9)).await;
    fixture.system.spawn_view(&kind, JOURNAL, "second").unwrap();
    fixture.expect(&["failed: the update made no progress for 10s", "a-1 at start"]).await;
    assert!(start.elapsed() >= seconds(10));
}

fn stored(number: u64, writer: &'static str, event: &str) -> StoredEvent {
    let payload = Json.encode(&event.to_owned()).unwrap();
    StoredEvent {
        event: Event { sequence_number: SequenceNumber(number), payload, ..Event::default() },
        position: Position(number),
        timestamp: Timestamp(1),
        writer: WriterId::new(writer).unwrap(),
        write_first: SequenceNumber(number),
        deleted: false,
        repair: cairn_machine::RepairMarks::default(),
    }
}

#[tokio::test(start_paused = true)]
async fn events_out_of_order_fail_the_update_and_are_not_applied() {
    let mut fixture = Fixture::new(&["a", "b", "c"]).await;
    fixture.store.next([StreamFault::Script(vec![stored(1, "w", "a"), stored(1, "w", "a")])]);
    fixture.view(AutoUpdate::every(seconds(3)));
    fixture.expect(&["a-1 at start", "failed: unexpected event 1 after 1", "b-2", "c-3"]).await;
}

#[tokio::test(start_paused = true)]
async fn undecodable_event_fails_update_before_it_is_applied() {
    let mut fixture = Fixture::new(&["a"]).await;
    let view = fixture.view(AutoUpdate::Off);
    assert_eq!(state(&view).await, ["a"]);
    fixture.actor.append("no JSON").await.unwrap();
    assert!(matches!(update(&view, Update::AWAITED).await, Err(UpdateError::Failed(UpdateFailure::Format { .. }))));
    assert_eq!(fixture.next().await, "a-1 at start");
    assert!(fixture.next().await.starts_with("failed: event 2: "));
    assert_eq!(state(&view).await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn replay_filter_handles_overlapping_writers() {
    let mut fixture = Fixture::new(&[]).await;
    let script = vec![stored(1, "old", "a"), stored(2, "old", "b"), stored(2, "new", "B"), stored(3, "new", "c")];
    fixture.store.next([StreamFault::Script(script.clone())]);
    let filter = ReplayFilterSettings { window: NonZeroUsize::new(2).unwrap(), ..ReplayFilterSettings::default() };
    let tell = fixture.tell.clone();
    let kind = fixture.kind().replay_filter(filter).auto_update(AutoUpdate::Off);
    // The test may already have ended.
    let first = fixture
        .spawn(&kind.watch_anomalies(move |id, found| drop(tell.send(format!("{id}: {:?} {}", found.kind, found.number)))));
    fixture.expect(&["account-1: Overwritten 2", "a-1 at start", "B-2 at start", "c-3 at start"]).await;
    first.stop();

    fixture.store.next([StreamFault::Script(script)]);
    let filter = ReplayFilterSettings { mode: ReplayFilterMode::Fail, ..filter };
    fixture.spawn(&fixture.kind().replay_filter(filter).auto_update(AutoUpdate::Off));
    let seen = fixture.next().await;
    assert!(seen.contains("a newer writer wrote"), "{seen}");
}

#[tokio::test(start_paused = true)]
async fn limited_update_does_not_split_a_sequence_number() {
    let mut fixture = Fixture::new(&[]).await;
    let script = [stored(1, "old", "a"), stored(2, "old", "b"), stored(2, "new", "B"), stored(3, "new", "c")];
    fixture.store.next([StreamFault::Script(script.to_vec()), StreamFault::Script(script[3..].to_vec())]);
    let filter = ReplayFilterSettings { mode: ReplayFilterMode::Warn, ..ReplayFilterSettings::default() };
    let recovery = Recovery { max: 2, ..Recovery::default() };
    let view = fixture.spawn(&fixture.kind().replay_filter(filter).recovery(recovery).auto_update(AutoUpdate::Off));
    fixture.expect(&["a-1 at start", "b-2 at start", "B-2 at start"]).await;
    assert_eq!(update(&view, Update::AWAITED).await, Ok(3));
    fixture.expect(&["c-3"]).await;
}

#[tokio::test]
async fn group_interrupted_by_error_is_left_to_next_update() {
    let events = [Ok(stored(1, "old", "a")), Ok(stored(2, "old", "b")), Err(unavailable())];
    let numbers: Vec<_> = by_number(futures::stream::iter(events).boxed(), 9).collect().await;
    assert_eq!(numbers, [Ok(EventGroup { first: stored(1, "old", "a"), rest: Vec::new() }), Err(unavailable())]);
}

#[tokio::test(start_paused = true)]
async fn view_id_must_be_valid_and_distinct() {
    let fixture = Fixture::new(&[]).await;
    let kind = fixture.kind();
    for (persistence_id, view_id) in [(JOURNAL, JOURNAL), (" ", VIEW), (JOURNAL, "")] {
        let refused = fixture.system.spawn_view(&kind, persistence_id, view_id);
        assert!(matches!(refused, Err(Error::Invalid { .. })), "{persistence_id:?} {view_id:?}");
    }
    let view = fixture.view(None);
    assert_eq!((view.ids().persistence_id.as_str(), view.ids().view_id.as_str()), (JOURNAL, VIEW));
}

#[tokio::test(start_paused = true)]
async fn full_mailbox_returns_the_message() {
    let fixture = Fixture::new(&[]).await;
    fixture.store.next([StreamFault::HangAfter(0)]);
    let view = fixture.spawn(&fixture.kind().mailbox_room(1));
    view.try_tell(Message::Say("first")).unwrap();
    assert!(matches!(view.try_tell(Message::Say("second")), Err(TellError::Full(Message::Say("second")))));
}

#[tokio::test(start_paused = true)]
async fn messages_are_handled_during_a_long_update() {
    let mut fixture = Fixture::new(&[]).await;
    let many = (1..=1000).map(|number| stored(number, "w", "event")).collect();
    fixture.store.next([StreamFault::None, StreamFault::Script(many)]);
    let view = fixture.view(AutoUpdate::Off);
    assert_eq!(state(&view).await, [""; 0]);
    let updating = update(&view, Update::default());
    let asking = async {
        tokio::task::yield_now().await;
        state(&view).await.len()
    };
    let (updated, seen) = tokio::join!(updating, asking);
    assert_eq!(updated, Ok(1000));
    assert!(seen < 1000, "the reply does not wait for the last event: {seen}");
    fixture.expect(&["event-1"]).await;
}

#[tokio::test(start_paused = true)]
async fn leader_changes_do_not_affect_view() {
    let mut fixture = Fixture::new(&["a"]).await;
    fixture.view(None);
    fixture.expect(&["a-1 at start"]).await;
    for (leader, event) in [(1, "b"), (2, "c"), (0, "d")] {
        fixture.memory.lead(leader);
        fixture.memory.break_connections();
        fixture.persist(&[event]).await;
    }
    fixture.expect(&["b-2", "c-3", "d-4"]).await;
    fixture.expect_nothing(seconds(60)).await;
}
