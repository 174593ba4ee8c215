//! The `given` test kit runs a behavior in the same way as a real actor.

use cairn_actor::adapter::Format;
use cairn_actor::behavior::{Behavior, RejectedError};
use cairn_actor::codec::Cbor;
use cairn_actor::context::Context;
use cairn_actor::delivery::{DeliveryId, DeliverySettings, UnconfirmedDelivery};
use cairn_actor::effect::{Effect, Maintain};
use cairn_actor::format::Refusal;
use cairn_actor::outbox::{Outbox, Redelivery};
use cairn_actor::signal::Signal;
use cairn_actor::testing::given::{End, Scenario, given};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Invalid, PersistenceId, SequenceNumber};
use tokio::time::{sleep, timeout};

use crate::common::{ASK_TIMEOUT, Notes, Scripted, Text, make, run, scripted, state, system};

fn scenario(notes: &Notes) -> Scenario<Scripted> {
    given(Scripted { notes: notes.clone() })
}

fn event(text: &str) -> String {
    text.to_owned()
}

fn note(notes: &Notes, text: &str) -> impl FnOnce(&Vec<String>, &mut Context<Scripted>) -> Effect<Scripted> + Send + use<> {
    let (notes, text) = (notes.clone(), text.to_owned());
    move |state, context| {
        notes.add(format!("{text} on [{}] at {}", state.join(" "), context.last_sequence_number()));
        Effect::none()
    }
}

/// An effect with every kind of step.
fn everything(notes: &Notes) -> Effect<Scripted> {
    let n = |text| note(notes, text);
    let (nested, each) = (n("nested"), notes.clone());
    Effect::defer(n("first"))
        .and(Effect::persist_async(event("a")).then(n("persist_async")))
        .and(Effect::defer_async(n("defer_async")))
        .and(Effect::persist(event("!")).then(|_, _| panic!("it was rejected")))
        .and(Effect::none().then(n("at once")))
        .and(Effect::persist_all([event("b"), event("c")]).for_each(move |event, _, _| {
            each.add(format!("each {event}"));
            Effect::none()
        }))
        .and(Effect::persist(event("d")).then(|_, _| Effect::persist("e".to_owned()).then(nested)))
        .and(Effect::persist_all([]).for_each(|_, _, _| panic!("there is no event")).then(n("nothing")))
        .and(Effect::defer(n("last")))
}

#[tokio::test(start_paused = true)]
async fn events_batched_with_one_whose_handler_fails_are_persisted_as_in_an_actor() {
    let effect = || {
        let fails = |_: &Vec<String>, _: &mut Context<Scripted>| Effect::persist(event("c")).and(Effect::fail("on purpose"));
        Effect::persist(event("a")).then(fails).and(Effect::persist(event("b")))
    };
    let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
    actor.tell(run(move |_, _| effect())).await.unwrap();
    let stored = state(&actor).await.unwrap();
    assert_eq!(stored, ["a", "b"]);
    drop(scenario(&Notes::default()).when(run(move |_, _| effect())).then_failed().then_events(&stored));
}

#[tokio::test(start_paused = true)]
async fn persist_from_an_immediate_handler_is_ordered_after_the_effect_as_in_an_actor() {
    let effect = |notes: &Notes| {
        let effect = Effect::defer(|_, _| Effect::persist(event("a"))).and(Effect::none().then(note(notes, "next")));
        run(|_, _| effect)
    };
    let (in_scenario, in_actor) = (Notes::default(), Notes::default());
    let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&in_actor), "actor").unwrap();
    actor.tell(effect(&in_actor)).await.unwrap();
    drop(scenario(&in_scenario).when(effect(&in_scenario)).then_state(&state(&actor).await.unwrap()));
    assert_eq!(in_scenario.all(), in_actor.all());
}

#[test]
fn every_for_each_handler_runs() {
    let echo = |mark| move |of: &String, _: &Vec<String>, _: &mut Context<Scripted>| Effect::persist(format!("{of}{mark}"));
    let effect = Effect::persist_all([event("a"), event("b")]).for_each(echo(1)).for_each(echo(2));
    drop(scenario(&Notes::default()).when(run(|_, _| effect)).then_events(&["a", "b", "a1", "a2", "b1", "b2"].map(event)));
}

#[test]
fn commands_sent_to_self_are_handled() {
    let tells_itself = run(|_, context| {
        context.myself().try_tell(run(|_, _| Effect::persist(event("b")))).unwrap();
        Effect::persist(event("a"))
    });
    drop(scenario(&Notes::default()).when(tells_itself).then_events(&[event("a"), event("b")]));
}

#[tokio::test(start_paused = true)]
async fn same_order_as_in_an_actor() {
    let (in_scenario, in_actor) = (Notes::default(), Notes::default());
    let effect = everything(&in_scenario);
    let after = scenario(&in_scenario).formatted_by(Text).recovered().when(run(|_, _| effect));
    let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&in_actor), "actor").unwrap();
    let effect = everything(&in_actor);
    make(&actor, |_, _| effect).await;
    assert_eq!(&state(&actor).await.unwrap(), after.state_now());
    assert_eq!(in_scenario.all(), in_actor.all());
    assert_eq!(after.persisted().iter().map(Vec::len).collect::<Vec<_>>(), [1, 2, 1, 1]);
    assert_eq!(after.rejected().len(), 1);
}

#[test]
fn oversized_event_is_rejected_as_in_an_actor() {
    let notes = Notes::default();
    let after = scenario(&notes).formatted_by(Text).recovered();
    let after = after.when(run(|_, _| Effect::persist("x".repeat(4 * 1024 * 1024)).and(Effect::persist(event("a")))));
    assert!(
        matches!(after.rejected(), [RejectedError::Invalid(Invalid::TooLarge { what: "bytes of an atomic write", .. })]),
        "{:?}",
        after.rejected()
    );
    let _ = after.then_rejected().then_events(&[event("a")]).then_state(&vec![event("a")]);
}

/// Remembers the last event.
struct Last;

impl Behavior for Last {
    type State = Option<Option<u8>>;
    type Command = Option<Option<u8>>;
    type Event = Option<Option<u8>>;

    fn empty_state(&self) -> Self::State {
        Some(Some(0))
    }

    fn apply(state: &mut Self::State, event: &Self::Event) {
        *state = *event;
    }

    fn handle(&mut self, _: &Self::State, command: Self::Command, _: &mut Context<Self>) -> Effect<Self> {
        Effect::persist(command)
    }
}

#[test]
fn event_changed_by_serialization_is_applied_as_in_a_recovery() {
    let after = given(Last).formatted_by(Format::new(Cbor)).when(Some(None));
    let _ = after.then_events(&[None]).then_state(&None).when(Some(Some(7))).then_state(&Some(Some(7)));
    assert_eq!(
        given(Last).formatted_by(Format::new(Cbor)).events([Some(None)]).state_now(),
        &None,
        "this also applies to given events"
    );
}

/// An effect whose events map to two, one and no stored events.
fn split_and_dropped(notes: &Notes) -> Effect<Scripted> {
    let n = |text| note(notes, text);
    let each = notes.clone();
    Effect::persist(event("-"))
        .then(n("none"))
        .and(Effect::none().then(n("at once")))
        .and(Effect::persist_all([event("a+b"), event("-"), event("c")]).for_each(move |event, _, context| {
            each.add(format!("{event} at {}", context.last_sequence_number()));
            Effect::none()
        }))
        .and(Effect::persist(event("-")).then(n("last")))
}

#[tokio::test(start_paused = true)]
async fn sequence_numbers_match_an_actor_when_events_are_split_or_dropped() {
    let (in_scenario, in_actor) = (Notes::default(), Notes::default());
    let effect = split_and_dropped(&in_scenario);
    let _ = scenario(&in_scenario).formatted_by(Text).recovered().when(run(|_, _| effect));
    let expected = ["none on [-] at 0", "at once on [-] at 0", "a+b at 2", "- at 2", "c at 3", "last on [- a+b - c -] at 3"];
    assert_eq!(in_scenario.all()[1..], expected);
    let actor = system(MemoryCairn::new().client(), 1).spawn(&scripted(&in_actor), "actor").unwrap();
    let effect = split_and_dropped(&in_actor);
    make(&actor, |_, _| effect).await;
    state(&actor).await.unwrap();
    assert_eq!(in_scenario.all(), in_actor.all());
}

#[tokio::test(start_paused = true)]
async fn split_and_dropped_given_events_are_applied_as_in_a_recovery() {
    let (in_scenario, in_actor, events) = (Notes::default(), Notes::default(), ["a+b", "-", "c"].map(event));
    drop(scenario(&in_scenario).formatted_by(Text).events(events.clone()).recovered());
    assert_eq!(in_scenario.all(), ["recovered a b c at 3"]);
    let cluster = MemoryCairn::new();
    let before = system(cluster.client(), 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
    make(&before, |_, _| Effect::persist_all(events)).await;
    state(&before).await.unwrap();
    state(&system(cluster.client(), 2).spawn(&scripted(&in_actor), "actor").unwrap()).await.unwrap();
    assert_eq!(in_scenario.all(), in_actor.all());
}

#[test]
#[should_panic(expected = "cannot be read back")]
fn event_that_cannot_be_decoded_fails_the_test() {
    drop(scenario(&Notes::default()).formatted_by(Text).when(run(|_, _| Effect::persist(event("garbage")))));
}

/// Delivers each event as a message, except that a numeric event confirms that delivery id.
struct Sending {
    outbox: Outbox<&'static str, (), String>,
}

/// Records sent messages in `notes`. The behavior is warned after `warn_after_attempts` attempts.
fn sending(notes: &Notes, warn_after_attempts: u32) -> Scenario<Sending> {
    let notes = notes.clone();
    let send = move |sent: UnconfirmedDelivery<(), String>| notes.add(format!("{} {}", sent.message, sent.id));
    let settings = DeliverySettings { warn_after_attempts, ..DeliverySettings::default() };
    let outbox = Outbox::new(PersistenceId::new("sending").unwrap(), settings, send);
    given(Sending { outbox: outbox.on_warning(|_| "warned") })
}

impl Behavior for Sending {
    type State = ();
    type Command = &'static str;
    type Event = String;

    fn empty_state(&self) {}

    fn apply((): &mut (), _: &String) {}

    fn handle(&mut self, (): &(), command: &'static str, _: &mut Context<Self>) -> Effect<Self> {
        Effect::persist(event(command))
    }

    fn applied(&mut self, (): &(), event: &String, _: &mut Context<Self>) -> Result<(), Refusal> {
        match event.parse() {
            Ok(id) => drop(self.outbox.confirm(DeliveryId(id))),
            Err(_) => self.outbox.deliver((), |_| event.clone())?,
        }
        Ok(())
    }

    fn outbox(&mut self) -> Option<&mut dyn Redelivery<&'static str>> {
        Some(&mut self.outbox)
    }
}

#[test]
fn messages_are_sent_after_recovery_and_then_with_each_event() {
    let notes = Notes::default();
    let recovering = sending(&notes, u32::MAX).events([event("a"), event("b"), event("1")]);
    assert_eq!(notes.all(), [""; 0]);
    let recovered = recovering.recovered();
    assert_eq!(notes.all(), ["b 2"]);
    let _ = recovered.when("c").when("2");
    assert_eq!(notes.all(), ["b 2", "c 3"]);
}

#[test]
fn first_command_completes_recovery_and_runs_after_the_outbox_commands() {
    let notes = Notes::default();
    let after = sending(&notes, 0).events([event("a")]).when("b");
    assert_eq!(notes.all(), ["a 1", "warned 2", "b 3"]);
    let _ = after.then_events(&[event("warned"), event("b")]).when("c").then_events(&[event("c")]);
}

#[test]
fn when_piped_delivers_only_results_that_are_ready() {
    let notes = Notes::default();
    let (first, second) = (run(note(&notes, "first")), run(note(&notes, "second")));
    let piping = scenario(&notes).when(run(move |_, context| {
        context.pipe_to_self(async { timeout(ASK_TIMEOUT, async { first }).await.unwrap() });
        context.pipe_to_self(async {
            sleep(ASK_TIMEOUT).await;
            run(|_, _| panic!("no time passes"))
        });
        context.pipe_to_self(async { second });
        Effect::persist(event("a"))
    }));
    let piping = piping.then_events(&[event("a")]);
    assert_eq!(notes.all(), ["recovered  at 0"]);
    let _ = piping.when_piped().then_no_events().when_piped();
    assert_eq!(notes.all()[1..], ["first on [a] at 1", "second on [a] at 1"]);
}

#[tokio::test(start_paused = true)]
async fn when_piped_works_inside_a_runtime() {
    let notes = Notes::default();
    let piped = run(note(&notes, "piped"));
    let piping = scenario(&notes).when(run(move |_, context| {
        context.pipe_to_self(async { timeout(ASK_TIMEOUT, async { piped }).await.unwrap() });
        Effect::none()
    }));
    let _ = piping.when_piped();
    assert_eq!(notes.all()[1..], ["piped on [] at 0"]);
}

#[tokio::test]
async fn when_piped_works_after_many_uses_of_tokio_sync_primitives() {
    let mut piping = scenario(&Notes::default());
    for _ in 0..1_000 {
        let pipes = run(|_, context| {
            context.pipe_to_self(async {
                drop(tokio::sync::Semaphore::new(1).acquire().await);
                run(|_, _| Effect::persist(event("piped")))
            });
            Effect::none()
        });
        piping = piping.when(pipes).when_piped().then_events(&[event("piped")]);
    }
}

#[test]
fn when_timer_fires_a_timer() {
    let notes = Notes::default();
    let late = run(note(&notes, "late"));
    let waiting = scenario(&notes).when(run(move |_, context| {
        context.start_timer("reminder", ASK_TIMEOUT, late);
        Effect::persist(event("a"))
    }));
    let _ = waiting.then_events(&[event("a")]).when_timer("reminder");
    assert_eq!(notes.all()[1..], ["late on [a] at 1"]);
}

#[test]
fn given_state_and_events_are_applied_before_the_command() {
    let notes = Notes::default();
    let seen = note(&notes, "seen");
    let scenario = scenario(&notes).state(vec![event("s")]).events([event("a")]).when(run(seen)).then_no_events();
    let scenario = scenario.when(run(|_, _| Effect::persist(event("b")))).then_events(&[event("b")]);
    let (_, answer) = scenario
        .then_state(&vec![event("s"), event("a"), event("b")])
        .ask(|reply_to| run(|state, _| Effect::reply(reply_to, state.len())));
    assert_eq!(answer, Some(3));
    assert_eq!(notes.all(), ["recovered s a at 1", "seen on [s a] at 1"]);
}

#[test]
fn stashed_commands_are_handled_when_unstashed() {
    let notes = Notes::default();
    let (first, second) = (note(&notes, "1"), note(&notes, "2"));
    let stashed =
        scenario(&notes).when(run(move |_, _| Effect::stash(run(first)))).when(run(move |_, _| Effect::stash(run(second))));
    assert_eq!(stashed.stashed_count(), 2);
    let after = stashed.when(run(|_, _| Effect::persist(event("a")).then(|_, _| Effect::unstash_all())));
    assert_eq!(after.stashed_count(), 0);
    assert_eq!(notes.all()[1..], ["1 on [a] at 1", "2 on [a] at 1"]);
}

#[test]
fn end_and_store_requests_are_reported() {
    let notes = Notes::default();
    let after = scenario(&notes).when(run(|_, _| Effect::save_snapshot().and(Effect::persist(event("a")).then_stop())));
    assert_eq!(after.maintained(), [Maintain::SaveSnapshot]);
    assert_eq!(after.end(), Some(&End::Stopped));
    let stops_itself = run(|_, context| {
        context.myself().stop();
        Effect::none()
    });
    assert_eq!(scenario(&notes).when(stops_itself).end(), Some(&End::Stopped));
    let after = scenario(&notes).when(run(|_, _| Effect::fail("enough").and(Effect::save_snapshot())));
    assert_eq!(after.end(), Some(&End::Failed(event("enough"))));
    assert_eq!(after.maintained(), [], "no step runs after a failure");
}

#[test]
fn when_signal_delivers_a_signal() {
    let notes = Notes::default();
    let saved = || Signal::SnapshotSaved { number: SequenceNumber(1), timestamp: 7 };
    let scenario = scenario(&notes).events([event("a")]).when(run(|_, _| Effect::save_snapshot())).when_signal(saved());
    assert_eq!(notes.all()[1..], [format!("{:?}", saved())]);
    let (_, number) = scenario.ask(|reply_to| run(|_, context| Effect::reply(reply_to, context.last_snapshot_number())));
    assert_eq!(number, Some(SequenceNumber(1)));
}

#[test]
#[should_panic(expected = "the events")]
fn then_events_panics_on_different_events() {
    let _ = scenario(&Notes::default()).when(run(|_, _| Effect::persist(event("a")))).then_events(&[event("b")]);
}

#[test]
#[should_panic(expected = "expected no events, but found")]
fn then_no_events_panics_on_events() {
    let _ = scenario(&Notes::default()).when(run(|_, _| Effect::persist(event("a")))).then_no_events();
}

#[test]
#[should_panic(expected = "the state")]
fn then_state_panics_on_a_different_state() {
    let _ = scenario(&Notes::default()).when(run(|_, _| Effect::persist(event("a")))).then_state(&Vec::new());
}

#[test]
#[should_panic(expected = "the actor has not failed")]
fn then_failed_panics_on_a_stop() {
    let _ = scenario(&Notes::default()).when(run(|_, _| Effect::stop())).then_failed();
}

#[test]
#[should_panic(expected = "nothing was rejected")]
fn then_rejected_panics_if_nothing_was_rejected() {
    let _ = scenario(&Notes::default()).when(run(|_, _| Effect::none())).then_rejected();
}

#[test]
#[should_panic(expected = "the actor failed unexpectedly (call `then_failed` first to expect this): broken")]
fn then_events_panics_on_an_unexpected_failure() {
    let fails = run(|_, _| Effect::persist(event("a")).then(|_, _| Effect::fail("broken")));
    let _ = scenario(&Notes::default()).when(fails).then_events(&[event("a")]);
}

#[test]
#[should_panic(expected = "events were rejected")]
fn then_no_events_panics_on_an_unexpected_rejection_in_the_same_step() {
    let rejected = || run(|_, _| Effect::persist(event("!")));
    let scenario = scenario(&Notes::default()).formatted_by(Text);
    let _ = scenario.when(rejected()).then_rejected().when(rejected()).then_no_events();
}

#[test]
#[should_panic(expected = "give the state before the events")]
fn state_cannot_be_given_after_events() {
    drop(scenario(&Notes::default()).events([event("a")]).state(Vec::new()));
}

#[test]
#[should_panic(expected = "an actor recovers only once")]
fn events_cannot_be_given_after_recovery() {
    drop(scenario(&Notes::default()).recovered().events([event("a")]));
}

#[test]
#[should_panic(expected = "an actor recovers only once")]
fn snapshot_cannot_be_given_after_recovery() {
    drop(scenario(&Notes::default()).recovered().snapshot(SequenceNumber(7), Vec::new()));
}

#[test]
fn given_events_continue_from_the_snapshot_sequence_number() {
    let notes = Notes::default();
    drop(scenario(&notes).snapshot(SequenceNumber(7), vec![event("a")]).events([event("b")]).recovered());
    assert_eq!(notes.all(), ["recovered a b at 8"]);
}

#[test]
#[should_panic(expected = "does not accept the snapshot at 7")]
fn snapshot_that_the_behavior_rejects_cannot_be_given() {
    drop(scenario(&Notes::default()).snapshot(SequenceNumber(7), vec![event("odd")]));
}

#[test]
#[should_panic(expected = "rejected while recovery completed")]
fn rejection_during_recovery_completed_is_reported_at_the_first_command() {
    struct Announcing;

    impl Behavior for Announcing {
        type State = ();
        type Command = ();
        type Event = String;

        fn empty_state(&self) {}

        fn apply((): &mut (), _: &String) {}

        fn handle(&mut self, (): &(), (): (), _: &mut Context<Self>) -> Effect<Self> {
            Effect::none()
        }

        fn recovery_completed(&mut self, (): &(), _: &mut Context<Self>) -> Effect<Self> {
            Effect::persist(event("!"))
        }
    }

    drop(given(Announcing).formatted_by(Text).when(()));
}

#[test]
fn command_to_self_from_recovery_completed_runs_before_timers_and_piped_results() {
    struct Resuming;

    impl Behavior for Resuming {
        type State = ();
        type Command = &'static str;
        type Event = String;

        fn empty_state(&self) {}

        fn apply((): &mut (), _: &String) {}

        fn handle(&mut self, (): &(), command: &'static str, context: &mut Context<Self>) -> Effect<Self> {
            if command == "resume" {
                context.start_timer("timer", ASK_TIMEOUT, "timed");
                context.pipe_to_self(async { "piped" });
            }
            Effect::persist(event(command))
        }

        fn recovery_completed(&mut self, (): &(), context: &mut Context<Self>) -> Effect<Self> {
            context.myself().try_tell("resume").unwrap();
            Effect::none()
        }
    }

    drop(given(Resuming).when_timer("timer").then_events(&[event("resume"), event("timed")]));
    drop(given(Resuming).when_piped().then_events(&[event("resume"), event("piped")]));
}
