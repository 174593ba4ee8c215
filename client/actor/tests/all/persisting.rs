//! Persisted events are recovered by the next incarnation, and handlers run in order.

use std::time::Duration;

use cairn_actor::actor_ref::{AskError, StopReason, TellError};
use cairn_actor::context::Context;
use cairn_actor::effect::Effect;
use cairn_actor::kind::{MailboxOverflow, StashOverflow, Supervision};
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Deletion, Error, SequenceNumber};

use crate::common::intercept::InterceptingStore;
use crate::common::{ASK_TIMEOUT, Notes, Scripted, Starting, Tell, inspect, make, persist, run, scripted, state, system};

fn event(text: &str) -> String {
    text.to_owned()
}

/// A handler that records its call and the state that it saw.
fn note(notes: &Notes, text: &str) -> impl FnOnce(&Vec<String>, &mut Context<Scripted>) -> Effect<Scripted> + Send + use<> {
    let (notes, text) = (notes.clone(), text.to_owned());
    move |state, _| {
        notes.add(format!("{text} on [{}]", state.join(" ")));
        Effect::none()
    }
}

struct Fixture {
    notes: Notes,
    store: InterceptingStore,
    cluster: MemoryCairn,
}

impl Fixture {
    fn new() -> Self {
        let cluster = MemoryCairn::new();
        Self { notes: Notes::default(), store: InterceptingStore::new(cluster.client()), cluster }
    }

    fn spawn(&self) -> cairn_actor::actor_ref::ActorRef<Tell> {
        system(self.store.clone(), 1).spawn(&scripted(&self.notes), "actor").unwrap()
    }

    /// All notes except those from recovery.
    fn noted(&self) -> Vec<String> {
        self.notes.all().into_iter().filter(|note| !note.starts_with("recovered")).collect()
    }
}

/// Lets all ready tasks run.
async fn run_ready_tasks() {
    tokio::time::sleep(Duration::from_millis(100)).await;
}

#[tokio::test(start_paused = true)]
async fn next_incarnation_has_the_state_of_the_last() {
    let fixture = Fixture::new();
    let first = fixture.spawn();
    persist(&first, "a").await.unwrap();
    persist(&first, "b").await.unwrap();
    first.stop();
    assert_eq!(first.stopped().await, StopReason::Done);
    let second = system(fixture.cluster.client(), 2).spawn(&scripted(&fixture.notes), "actor").unwrap();
    assert_eq!(state(&second).await.unwrap(), ["a", "b"]);
    assert_eq!(fixture.notes.all(), ["recovered  at 0", "recovered a b at 2"]);
}

#[tokio::test(start_paused = true)]
async fn handler_sees_the_state_with_its_event_and_the_command_does_not() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let seen = actor.ask(ASK_TIMEOUT, |reply_to| {
        run(|before, _| {
            assert!(before.is_empty());
            Effect::persist(event("a")).then_reply(reply_to, Clone::clone)
        })
    });
    assert_eq!(seen.await.unwrap(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn handlers_of_all_kinds_run_in_registration_order() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let n = |text| note(&fixture.notes, text);
    let nested = n("nested");
    let effect = Effect::defer(n("defer with nothing pending"))
        .and(Effect::persist_async(event("a")).then(n("persist_async")))
        .and(Effect::defer_async(n("defer_async")))
        .and(Effect::persist(event("b")).then(n("persist")).then(|_, _| Effect::persist(event("e")).then(nested)))
        .and(Effect::defer(n("defer")))
        .and(Effect::persist_all([event("c"), event("d")]).then(n("persist_all")))
        .and(Effect::none().then(n("at once")));
    make(&actor, |_, _| effect).await;
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c", "d", "e"]);
    let expected = [
        "defer with nothing pending on []",
        // Immediate steps run before anything is stored.
        "at once on []",
        "persist_async on [a]",
        "defer_async on [a]",
        "persist on [a b]",
        "defer on [a b]",
        "persist_all on [a b c d]",
        "nested on [a b c d e]",
    ];
    assert_eq!(fixture.noted(), expected);
}

#[tokio::test(start_paused = true)]
async fn no_command_is_handled_between_persist_and_its_handler() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    fixture.store.hold();
    let (persisted, next) = (note(&fixture.notes, "handler"), note(&fixture.notes, "next command"));
    make(&actor, |_, _| Effect::persist(event("a")).then(persisted)).await;
    make(&actor, next).await;
    run_ready_tasks().await;
    assert_eq!(fixture.noted(), [""; 0]);
    fixture.store.release(1);
    run_ready_tasks().await;
    assert_eq!(fixture.noted(), ["handler on [a]", "next command on [a]"]);
}

#[tokio::test(start_paused = true)]
async fn commands_flow_while_events_are_persisted_async() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    fixture.store.hold();
    let (persisted, deferred, next) =
        (note(&fixture.notes, "handler"), note(&fixture.notes, "deferred"), note(&fixture.notes, "next command"));
    make(&actor, |_, _| Effect::persist_async(event("a")).then(persisted)).await;
    make(&actor, |_, _| Effect::defer_async(deferred)).await;
    make(&actor, next).await;
    run_ready_tasks().await;
    assert_eq!(fixture.noted(), ["next command on []"]);
    fixture.store.release(1);
    run_ready_tasks().await;
    assert_eq!(fixture.noted()[1..], ["handler on [a]", "deferred on [a]"]);
}

#[tokio::test(start_paused = true)]
async fn defer_blocks_commands_until_it_has_run() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    fixture.store.hold();
    let (deferred, next) = (note(&fixture.notes, "deferred"), note(&fixture.notes, "next command"));
    make(&actor, |_, _| Effect::persist_async(event("a")).and(Effect::defer(deferred))).await;
    make(&actor, next).await;
    run_ready_tasks().await;
    assert_eq!(fixture.noted(), [""; 0]);
    fixture.store.release(1);
    run_ready_tasks().await;
    assert_eq!(fixture.noted(), ["deferred on [a]", "next command on [a]"]);
}

#[tokio::test(start_paused = true)]
async fn events_queued_during_a_write_are_batched_into_the_next() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    fixture.store.hold();
    make(&actor, |_, _| Effect::persist_async(event("1"))).await;
    make(&actor, |_, _| Effect::persist_all_async([event("2"), event("3")])).await;
    make(&actor, |_, _| Effect::persist_async(event("4")).and(Effect::persist(event("5")))).await;
    run_ready_tasks().await;
    fixture.store.release(2);
    assert_eq!(state(&actor).await.unwrap(), ["1", "2", "3", "4", "5"]);
    assert_eq!(fixture.store.writes(), [vec![vec![1]], vec![vec![2, 3], vec![4], vec![5]]]);
    let writes = fixture.store.raw_writes();
    let after: Vec<_> = writes.iter().map(|write| write.after.map(|after| after.0)).collect();
    assert_eq!(after, [Some(0), Some(1)]);
}

#[tokio::test(start_paused = true)]
async fn batch_size_respects_the_journal_limit() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    fixture.store.hold();
    for number in 0..1_500 {
        make(&actor, move |_, _| Effect::persist_async(number.to_string())).await;
    }
    run_ready_tasks().await;
    fixture.store.release(3);
    assert_eq!(state(&actor).await.unwrap().len(), 1_500);
    let counts: Vec<_> = fixture.store.writes().iter().map(Vec::len).collect();
    assert_eq!(counts, [1, 1_000, 499]);
}

#[tokio::test(start_paused = true)]
async fn for_each_runs_per_event_with_the_state_so_far() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let notes = fixture.notes.clone();
    let each = move |event: &String, state: &Vec<String>, context: &mut Context<Scripted>| {
        notes.add(format!("{event} on [{}] at {}", state.join(" "), context.last_sequence_number()));
        Effect::none()
    };
    let all = note(&fixture.notes, "all");
    make(&actor, |_, _| Effect::persist_all([event("a"), event("b")]).for_each(each).then(all)).await;
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted(), ["a on [a] at 1", "b on [a b] at 2", "all on [a b]"]);
    assert_eq!(fixture.store.writes(), [vec![vec![1, 2]]]);
}

#[tokio::test(start_paused = true)]
async fn empty_persist_all_stores_nothing_and_skips_for_each() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let after = note(&fixture.notes, "after");
    let each = |_: &String, _: &Vec<String>, _: &mut Context<Scripted>| -> Effect<Scripted> { panic!("there is no event") };
    make(&actor, move |_, _| Effect::persist_all([]).for_each(each).then(after)).await;
    assert_eq!(state(&actor).await.unwrap(), [""; 0]);
    assert_eq!(fixture.noted(), ["after on []"]);
    assert!(fixture.store.writes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn empty_persist_all_runs_its_handlers_after_those_of_the_previous_step() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let (notes, behind) = (fixture.notes.clone(), note(&fixture.notes, "behind"));
    make(&actor, move |_, _| {
        let first = Effect::persist(event("a")).for_each(move |event, _, _| {
            notes.add(format!("each {event}"));
            Effect::none()
        });
        first.and(Effect::persist_all([])).for_each(|_, _, _| panic!("there is no event")).then(behind)
    })
    .await;
    assert_eq!(state(&actor).await.unwrap(), ["a"]);
    assert_eq!(fixture.noted(), ["each a", "behind on [a]"]);
}

#[tokio::test(start_paused = true)]
async fn logically_deleted_events_are_hidden_unless_requested() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    make(&actor, |_, _| Effect::persist_all([event("a"), event("b"), event("c")])).await;
    make(&actor, |_, _| Effect::delete_events(SequenceNumber(1), Deletion::Permanent)).await;
    make(&actor, |_, _| Effect::delete_events(SequenceNumber(2), Deletion::Logical).and(Effect::stop())).await;
    assert_eq!(actor.stopped().await, StopReason::Done);
    let journal = fixture.cluster.client().journal("actor").unwrap();
    for (replay, left) in [(journal.replay(..), vec![3]), (journal.replay(..).include_deleted(), vec![2, 3])] {
        let events = replay.start().collect_all().await.unwrap();
        assert_eq!(events.iter().map(|stored| stored.event.sequence_number.0).collect::<Vec<_>>(), left);
    }
}

#[tokio::test(start_paused = true)]
async fn failed_save_cancels_the_following_event_deletion_but_not_a_later_one() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let delete = || Effect::delete_events(SequenceNumber::MAX, Deletion::Permanent);
    persist(&actor, "?").await.unwrap();
    let delete_before_signal = Effect::save_snapshot().and(Effect::persist(event("b")).then(move |_, _| delete()));
    for (effect, left) in [(Effect::save_snapshot().and(delete()), 1), (delete_before_signal, 2), (delete(), 0)] {
        make(&actor, |_, _| effect).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let events = fixture.cluster.client().journal("actor").unwrap().replay(..).start().collect_all().await.unwrap();
        assert_eq!(events.len(), left, "{:?}", fixture.noted());
    }
}

#[tokio::test(start_paused = true)]
async fn failed_save_cancels_the_following_snapshot_deletions() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    make(&actor, |_, _| Effect::persist(event("a")).then(|_, _| Effect::save_snapshot())).await;
    persist(&actor, "?").await.unwrap();
    let deletions = Effect::delete_snapshot(SequenceNumber(1)).and(Effect::delete_snapshots(cairn_client::Criteria::LATEST));
    make(&actor, |_, _| Effect::save_snapshot().and(deletions).and(Effect::stop())).await;
    actor.stopped().await;
    let left = fixture.cluster.client().journal("actor").unwrap().load_snapshot(cairn_client::Criteria::LATEST).await.unwrap();
    assert!(left.is_some(), "{:?}", fixture.noted());
}

#[tokio::test(start_paused = true)]
async fn queued_deletion_of_all_events_spares_events_persisted_after_the_request() {
    let fixture = Fixture::new();
    fixture.store.next(Call::Save, Fault::Delay(Duration::from_secs(5)));
    let actor = system(fixture.store.clone(), 1).spawn(&scripted(&fixture.notes), "actor").unwrap();
    persist(&actor, "a").await.unwrap();
    make(&actor, |_, _| Effect::save_snapshot().and(Effect::delete_events(SequenceNumber::MAX, Deletion::Permanent))).await;
    persist(&actor, "b").await.unwrap();
    actor.stop();
    assert_eq!(actor.stopped().await, StopReason::Done);
    assert_eq!(fixture.noted().last(), Some(&format!("EventsDeleted {{ to: {:?} }}", SequenceNumber::MAX)));
    let next = system(fixture.cluster.client(), 2).spawn(&scripted(&fixture.notes), "actor").unwrap();
    assert_eq!(state(&next).await.unwrap(), ["a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn dropped_event_uses_no_sequence_number_and_runs_its_handler_in_order() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let (first, dropped, last) = (note(&fixture.notes, "a"), note(&fixture.notes, "-"), note(&fixture.notes, "b"));
    make(&actor, |_, _| {
        let first = Effect::persist_async(event("a")).then(first);
        let dropped = Effect::persist_async(event("-")).then(dropped);
        first.and(dropped).and(Effect::persist_async(event("b")).then(last))
    })
    .await;
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted(), ["a on [a]", "- on [a -]", "b on [a - b]"]);
    assert_eq!(inspect(&actor, Context::last_sequence_number).await.unwrap(), SequenceNumber(2));
    let alone = note(&fixture.notes, "alone");
    make(&actor, |_, _| Effect::persist(event("-")).then(alone)).await;
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted()[3..], ["alone on [a - b -]"]);
    assert_eq!(fixture.store.writes().concat().concat(), [1, 2]);
}

#[tokio::test(start_paused = true)]
async fn split_event_uses_consecutive_sequence_numbers_in_one_atomic_write() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    persist(&actor, "a+b").await.unwrap();
    persist(&actor, "c").await.unwrap();
    assert_eq!(inspect(&actor, Context::last_sequence_number).await.unwrap(), SequenceNumber(3));
    assert_eq!(fixture.store.writes(), [vec![vec![1, 2]], vec![vec![3]]]);
}

#[tokio::test(start_paused = true)]
async fn events_from_recovery_completed_are_applied_before_the_first_command() {
    let fixture = Fixture::new();
    let started = Starting::kind(|| Effect::persist(event("started")));
    let actor = system(fixture.store.clone(), 1).spawn(&started, "actor").unwrap();
    assert_eq!(actor.ask(ASK_TIMEOUT, |reply_to| reply_to).await.unwrap(), ["started"]);
}

#[tokio::test(start_paused = true)]
async fn unstashed_commands_run_in_order_ahead_of_the_mailbox() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let n = |text| run(note(&fixture.notes, text));
    for text in ["s1", "s2", "s3"] {
        let command = n(text);
        make(&actor, move |_, _| Effect::stash(command)).await;
    }
    make(&actor, |_, _| Effect::unstash()).await;
    let (last, waits) = (note(&fixture.notes, "persisted"), note(&fixture.notes, "waits"));
    fixture.store.hold();
    make(&actor, |_, _| Effect::persist(event("a")).then(last).then(|_, _| Effect::unstash_all())).await;
    make(&actor, waits).await;
    run_ready_tasks().await;
    fixture.store.release(1);
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted(), ["s1 on []", "persisted on [a]", "s2 on [a]", "s3 on [a]", "waits on [a]"]);
}

#[tokio::test(start_paused = true)]
async fn restashed_command_is_not_overtaken_by_a_later_one() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let (first, second) = (run(note(&fixture.notes, "first")), run(note(&fixture.notes, "second")));
    for command in [run(|_, _| Effect::stash(first)), run(|_, _| Effect::unstash_all()), second] {
        make(&actor, |_, _| Effect::stash(command)).await;
    }
    make(&actor, |_, _| Effect::unstash_all()).await;
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted(), ["first on []", "second on []"]);
}

#[tokio::test(start_paused = true)]
async fn command_unstashed_before_a_failure_is_still_first_after_the_restart() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    for command in ["first", "second"].map(|text| run(note(&fixture.notes, text))) {
        make(&actor, |_, _| Effect::stash(command)).await;
    }
    make(&actor, |_, _| Effect::unstash().and(Effect::fail("enough"))).await;
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted(), ["first on []", "second on []"]);
}

#[tokio::test(start_paused = true)]
async fn full_stash_drops_the_command_or_fails_the_actor_as_configured() {
    let fixture = Fixture::new();
    for (overflow, expected) in
        [(StashOverflow::Drop, None), (StashOverflow::Fail, Some(StopReason::Failed("the stash is full".to_owned())))]
    {
        let kind = scripted(&fixture.notes).stash_room(1, overflow).supervision(Supervision::STOP);
        let actor = system(fixture.store.clone(), 1).spawn(&kind, format!("{overflow:?}")).unwrap();
        make(&actor, |_, _| Effect::stash(run(|_, _| Effect::none()))).await;
        let asked = actor.ask(ASK_TIMEOUT, |reply_to| {
            let question = run(|_, _| Effect::reply(reply_to, ()));
            run(|_, _| Effect::stash(question))
        });
        assert_eq!(asked.await, Err(AskError::NoAnswer));
        match expected {
            None => assert_eq!(state(&actor).await.unwrap(), [""; 0]),
            Some(reason) => assert_eq!(actor.stopped().await, reason),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn full_mailbox_makes_senders_wait() {
    let fixture = Fixture::new();
    let actor = system(fixture.store.clone(), 1).spawn(&scripted(&fixture.notes).mailbox_room(2), "actor").unwrap();
    fixture.store.hold();
    make(&actor, |_, _| Effect::persist(event("a"))).await;
    run_ready_tasks().await;
    for text in ["1", "2"] {
        assert!(actor.try_tell(run(note(&fixture.notes, text))).is_ok());
    }
    assert!(matches!(actor.try_tell(run(note(&fixture.notes, "too many"))), Err(TellError::Full(_))));
    let (waiting, third) = (actor.clone(), note(&fixture.notes, "3"));
    let sender = tokio::spawn(async move { waiting.tell(run(third)).await.is_ok() });
    run_ready_tasks().await;
    assert!(!sender.is_finished());
    fixture.store.release(1);
    assert!(sender.await.unwrap());
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted(), ["1 on [a]", "2 on [a]", "3 on [a]"]);
}

#[tokio::test(start_paused = true)]
async fn full_mailbox_refuses_commands_if_configured() {
    let fixture = Fixture::new();
    let kind = scripted(&fixture.notes).mailbox_room(1).mailbox_overflow(MailboxOverflow::Refuse);
    let actor = system(fixture.store.clone(), 1).spawn(&kind, "actor").unwrap();
    run_ready_tasks().await;
    fixture.store.hold();
    make(&actor, |_, _| Effect::persist(event("a"))).await;
    run_ready_tasks().await;
    make(&actor, |_, _| Effect::none()).await;
    assert!(matches!(actor.tell(run(|_, _| Effect::none())).await, Err(TellError::Full(_))));
    assert_eq!(state(&actor).await, Err(AskError::Full));
    fixture.store.release(1);
    run_ready_tasks().await;
    assert_eq!(state(&actor).await.unwrap(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn piped_result_waits_for_mailbox_capacity_even_if_other_commands_are_refused() {
    let fixture = Fixture::new();
    let kind = scripted(&fixture.notes).mailbox_room(1).mailbox_overflow(MailboxOverflow::Refuse);
    let actor = system(fixture.store.clone(), 1).spawn(&kind, "actor").unwrap();
    fixture.store.hold();
    let piped = run(note(&fixture.notes, "piped"));
    make(&actor, move |_, context| {
        context.pipe_to_self(async {
            run_ready_tasks().await;
            run_ready_tasks().await;
            piped
        });
        Effect::persist(event("a"))
    })
    .await;
    run_ready_tasks().await;
    make(&actor, note(&fixture.notes, "waits")).await;
    assert!(matches!(actor.tell(run(|_, _| Effect::none())).await, Err(TellError::Full(_))));
    run_ready_tasks().await;
    run_ready_tasks().await;
    fixture.store.release(1);
    run_ready_tasks().await;
    assert_eq!(fixture.noted(), ["waits on [a]", "piped on [a]"]);
}

#[tokio::test(start_paused = true)]
async fn store_request_after_a_stop_runs_even_if_nothing_is_pending() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    make(&actor, |_, _| Effect::stop().and(Effect::save_snapshot())).await;
    assert_eq!(actor.stopped().await, StopReason::Done);
    assert!(fixture.noted().iter().any(|note| note.starts_with("SnapshotSaved")), "{:?}", fixture.noted());
}

#[tokio::test(start_paused = true)]
async fn stop_runs_after_the_steps_queued_before_it() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let (before, after) = (note(&fixture.notes, "before"), note(&fixture.notes, "after"));
    make(&actor, |_, _| {
        let before = Effect::persist(event("a")).then(before);
        before.and(Effect::save_snapshot()).and(Effect::stop()).and(Effect::persist(event("b")).then(after))
    })
    .await;
    assert_eq!(actor.stopped().await, StopReason::Done);
    let noted = fixture.noted();
    assert_eq!(noted.len(), 2, "{noted:?}");
    assert!(noted.contains(&event("before on [a]")) && noted.iter().any(|note| note.starts_with("SnapshotSaved")), "{noted:?}");
    assert_eq!(fixture.store.writes(), [vec![vec![1]]]);
    assert!(matches!(actor.tell(run(|_, _| Effect::none())).await, Err(TellError::Stopped(_))));
}

#[tokio::test(start_paused = true)]
async fn stop_by_the_owner_drains_the_mailbox_first() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    for text in ["a", "b"] {
        let event = event(text);
        make(&actor, |_, _| Effect::persist(event)).await;
    }
    actor.stop();
    assert!(matches!(actor.tell(run(|_, _| Effect::none())).await, Err(TellError::Stopped(_))));
    assert_eq!(actor.stopped().await, StopReason::Done);
    assert_eq!(fixture.store.writes().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn ask_reports_timeout_no_answer_and_stopped() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let kept = actor.ask(Duration::from_secs(1), |reply_to: cairn_actor::actor_ref::ReplyTo<()>| {
        run(|_, _| Effect::stash(run(|_, _| Effect::reply(reply_to, ()))))
    });
    assert_eq!(kept.await, Err(AskError::TimedOut));
    let dropped = actor.ask(ASK_TIMEOUT, |reply_to: cairn_actor::actor_ref::ReplyTo<()>| {
        run(|_, _| {
            drop(reply_to);
            Effect::none()
        })
    });
    assert_eq!(dropped.await, Err(AskError::NoAnswer));
    actor.stop();
    actor.stopped().await;
    assert_eq!(state(&actor).await, Err(AskError::Stopped));
}

#[tokio::test(start_paused = true)]
async fn then_reply_waits_for_its_event_despite_steps_in_between() {
    let between: [fn() -> Effect<Scripted>; 3] = [Effect::unstash_all, Effect::save_snapshot, Effect::stop];
    for between in between {
        for (fault, answer) in [(None, Ok(vec![event("a")])), (Some("no"), Err(AskError::NoAnswer))] {
            let store = FaultyStore::new(MemoryCairn::new().client());
            if let Some(message) = fault {
                store.next(Call::Write, Fault::Fail(Error::Invalid { message: message.to_owned() }));
            }
            let actor = system(store, 1).spawn(&scripted(&Notes::default()), "actor").unwrap();
            let effect = Effect::persist(event("a")).and(between());
            assert_eq!(actor.ask(ASK_TIMEOUT, |reply_to| run(|_, _| effect.then_reply(reply_to, Clone::clone))).await, answer);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn then_unstash_all_waits_for_an_async_persist() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let aside = run(note(&fixture.notes, "back"));
    make(&actor, |_, _| Effect::stash(aside)).await;
    make(&actor, |_, _| Effect::persist_async(event("a")).then_unstash_all()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.noted(), ["back on [a]"]);
}

#[tokio::test(start_paused = true)]
async fn snapshot_sequence_number_is_that_of_the_next_snapshot() {
    let fixture = Fixture::new();
    let actor = fixture.spawn();
    let numbers = |context: &Context<Scripted>| (context.snapshot_sequence_number().0, context.last_snapshot_number().0);
    persist(&actor, "a+b").await.unwrap();
    assert_eq!(inspect(&actor, numbers).await, Ok((2, 0)));
    make(&actor, |_, _| Effect::save_snapshot()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(inspect(&actor, numbers).await, Ok((2, 2)));
}

#[tokio::test(start_paused = true)]
async fn actor_continues_after_an_unhandled_command_and_is_reachable_through_myself() {
    let actor = Fixture::new().spawn();
    actor.tell(run(|_, _| Effect::unhandled())).await.unwrap();
    let myself = actor.ask(ASK_TIMEOUT, |reply_to| run(|_, context| Effect::reply(reply_to, context.myself()))).await.unwrap();
    persist(&myself, "a").await.unwrap();
    assert_eq!(state(&actor).await.unwrap(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn effects_returned_by_for_each_and_the_rejection_hook_are_executed() {
    let actor = Fixture::new().spawn();
    let echoed = || Effect::persist_all([event("a"), event("b")]).for_each(|each, _, _| Effect::persist(format!("{each}'")));
    make(&actor, move |_, _| echoed()).await;
    make(&actor, |_, _| Effect::persist(event("!with a substitute"))).await;
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "a'", "b'", "substitute"]);
}
