//! The actor waits for snapshots triggered by retention, and retention deletes only after a save.

use std::time::Duration;

use cairn_actor::actor_ref::AskError;
use cairn_actor::delivery::DeliverySettings;
use cairn_actor::outbox::{Outbox, Redelivery};
use cairn_actor::retention::Retention;
use cairn_actor::signal::Signal;
use cairn_actor::testing::faulty::{Call, Fault, FaultyStore};
use cairn_actor::{ActorKind, ActorRef, Behavior, Context, Effect, StopReason, Supervision};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Criteria, Deletion, Error, SequenceNumber};
use tokio::time::{Instant, sleep};

use crate::common::{ASK_TIMEOUT, Notes, Scripted, Tell, Text, make, persist, run, scripted, state, system};

const SAVE_TIME: Duration = Duration::from_secs(10);

/// A store with slow saves.
struct Fixture {
    cairn: Cairn,
    store: FaultyStore<Cairn>,
    notes: Notes,
    started_at: Instant,
}

impl Fixture {
    fn new() -> Self {
        let cairn = MemoryCairn::new().client();
        let store = FaultyStore::new(cairn.clone());
        store.inject(|call, _| if call == Call::Save { Fault::Delay(SAVE_TIME) } else { Fault::None });
        Self { cairn, store, notes: Notes::default(), started_at: Instant::now() }
    }

    fn spawn(&self, retention: Retention<Vec<String>, String>) -> ActorRef<Tell> {
        let kind = scripted(&self.notes).supervision(Supervision::STOP).retention(retention);
        system(self.store.clone(), 1).spawn(&kind, "actor").unwrap()
    }

    /// Persists each event separately, batched into one write. The handlers record the state and the elapsed seconds.
    async fn persist_in_one_write(&self, actor: &ActorRef<Tell>, events: &[&str]) {
        let one = |event: &&str| {
            let (notes, started_at) = (self.notes.clone(), self.started_at);
            Effect::<Scripted>::persist_async((*event).to_owned()).then(move |state, _| {
                notes.add(format!("{} at {}", state.concat(), started_at.elapsed().as_secs()));
                Effect::none()
            })
        };
        let effect = events.iter().map(one).fold(Effect::none(), Effect::and);
        make(actor, |_, _| effect).await;
    }

    /// The sequence numbers of the actor's snapshots.
    async fn snapshots(&self) -> Vec<u64> {
        let listed = self.cairn.journal("actor").unwrap().snapshots(Criteria::LATEST).await.unwrap();
        listed.iter().map(|snapshot| snapshot.sequence_number.0).collect()
    }

    /// All notes except those from recovery and signals.
    fn noted(&self) -> Vec<String> {
        self.notes.all().into_iter().skip(1).filter(|note| !note.starts_with("Snapshot")).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn reply_and_next_command_wait_for_the_snapshot_unless_it_is_saved_in_the_background() {
    let every_second = Retention::snapshot_every(2, 9);
    let after_b = Retention::disabled().snapshot_when(|_, event, _| event == "b");
    for (retention, seconds) in [(every_second.clone(), 10), (after_b, 10), (every_second.saving_in_background(), 0)] {
        let fixture = Fixture::new();
        let actor = fixture.spawn(retention);
        persist(&actor, "a").await.unwrap();
        let second_of = async |event| persist(&actor, event).await.map(|()| fixture.started_at.elapsed().as_secs());
        assert_eq!(tokio::join!(biased; second_of("b"), second_of("c")), (Ok(seconds), Ok(seconds)));
    }
}

#[tokio::test(start_paused = true)]
async fn later_events_of_the_same_write_are_applied_in_order_after_the_snapshot() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(Retention::disabled().snapshot_when(|_, _, number| number.0.is_multiple_of(2)));
    fixture.persist_in_one_write(&actor, &["a", "b", "c", "d", "e"]).await;
    persist(&actor, "f").await.unwrap();
    assert_eq!(fixture.noted(), ["a at 0", "ab at 10", "abc at 10", "abcd at 20", "abcde at 20"]);
    assert_eq!(fixture.store.calls(Call::Write), 2);
}

#[tokio::test(start_paused = true)]
async fn failed_retention_snapshot_ends_the_wait_but_a_manual_save_does_not() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(Retention::snapshot_every(1, 9));
    make(&actor, |_, _| Effect::save_snapshot()).await;
    // A state with this event fails to serialize. The failure is reported in queue order.
    fixture.persist_in_one_write(&actor, &["?"]).await;
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted(), ["? at 10"]);

    let fixture = Fixture::new();
    let actor = fixture.spawn(Retention::snapshot_every(2, 9));
    persist(&actor, "a").await.unwrap();
    make(&actor, |_, _| Effect::save_snapshot()).await;
    fixture.persist_in_one_write(&actor, &["b"]).await;
    state(&actor).await.unwrap();
    assert_eq!(fixture.noted(), ["ab at 20"]);
}

#[tokio::test(start_paused = true)]
async fn actor_superseded_during_a_save_still_handles_all_stored_events() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(Retention::disabled().snapshot_when(|_, _, _| true));
    fixture.persist_in_one_write(&actor, &["a", "b", "c"]).await;
    sleep(SAVE_TIME / 2).await;
    fixture.cairn.journal("actor").unwrap().claim().await.unwrap();
    assert_eq!(actor.stopped().await, StopReason::Superseded);
    assert_eq!(fixture.noted(), ["a at 10", "ab at 10", "abc at 10"]);
}

#[tokio::test(start_paused = true)]
async fn actor_superseded_during_a_save_runs_no_step_after_a_failure() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(Retention::disabled().snapshot_when(|_, _, _| true));
    let failing =
        |reply_to| run(|_, _| Effect::persist("a".to_owned()).then(|_, _| Effect::fail("broken")).then_reply(reply_to, |_| ()));
    let superseding = async {
        sleep(SAVE_TIME / 2).await;
        fixture.cairn.journal("actor").unwrap().claim().await.unwrap();
    };
    assert_eq!(tokio::join!(actor.ask(ASK_TIMEOUT, failing), superseding).0, Err(AskError::NoAnswer));
    assert_eq!(actor.stopped().await, StopReason::Superseded);
}

#[tokio::test(start_paused = true)]
async fn commands_wait_for_the_snapshot_after_a_long_recovery() {
    let fixture = Fixture::new();
    fixture.cairn.journal("actor").unwrap().claim().await.unwrap().append("a").await.unwrap();
    let actor = fixture.spawn(Retention::snapshot_every(1, 9));
    assert_eq!(state(&actor).await.unwrap(), ["a"]);
    assert_eq!(fixture.started_at.elapsed().as_secs(), 10);
}

/// Has an empty outbox and fails when recovery completes.
struct FailsAfterRecovery(Outbox<(), (), ()>);

impl Behavior for FailsAfterRecovery {
    type State = Vec<String>;
    type Command = ();
    type Event = String;

    fn empty_state(&self) -> Vec<String> {
        Vec::new()
    }

    fn apply(_: &mut Vec<String>, _: &String) {}

    fn handle(&mut self, _: &Vec<String>, (): (), _: &mut Context<Self>) -> Effect<Self> {
        Effect::none()
    }

    fn recovery_completed(&mut self, _: &Vec<String>, _: &mut Context<Self>) -> Effect<Self> {
        Effect::fail("on purpose")
    }

    fn outbox(&mut self) -> Option<&mut dyn Redelivery<()>> {
        Some(&mut self.0)
    }
}

#[tokio::test(start_paused = true)]
async fn entity_with_an_empty_outbox_that_fails_during_its_recovery_snapshot_is_passivated() {
    let fixture = Fixture::new();
    fixture.cairn.journal("actor").unwrap().claim().await.unwrap().append("a").await.unwrap();
    let kind =
        ActorKind::new(|id| FailsAfterRecovery(Outbox::new(id.clone(), DeliverySettings::default(), drop)), Text).snapshots(Text);
    let kind =
        kind.retention(Retention::snapshot_every(1, 9)).supervision(Supervision { restarts_max: 2, ..Supervision::default() });
    system(fixture.store.clone(), 1).entities(kind).get("actor").unwrap().tell(()).await.unwrap();
    sleep(Duration::from_secs(600)).await;
    assert_eq!(fixture.store.calls(Call::Recover), 1 + 2, "two restarts, then passivation");
}

#[tokio::test(start_paused = true)]
async fn failed_event_deletion_cancels_the_following_snapshot_deletions() {
    let fixture = Fixture::new();
    let away = Fault::Fail(Error::Unavailable { message: "away".to_owned() });
    fixture.store.inject(move |call, _| if call == Call::DeleteTo { away.clone() } else { Fault::None });
    let actor = fixture.spawn(Retention::disabled());
    persist(&actor, "a").await.unwrap();
    let delete_snapshots = || Effect::delete_snapshots(Criteria::LATEST);
    let leave_nothing = Effect::save_snapshot()
        .and(Effect::delete_events(SequenceNumber::MAX, Deletion::Permanent))
        .and(Effect::delete_snapshot(SequenceNumber(1)))
        .and(delete_snapshots());
    for (effect, left) in [(leave_nothing, vec![1]), (delete_snapshots(), vec![])] {
        make(&actor, |_, _| effect).await;
        sleep(SAVE_TIME).await;
        assert_eq!(fixture.snapshots().await, left, "{:?}", fixture.notes.all());
    }
}

#[tokio::test(start_paused = true)]
async fn cycle_deletes_snapshots_from_the_end_of_the_last_successful_cycle() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(Retention::snapshot_every(1, 1));
    for number in 1..=5 {
        if number == 4 {
            fixture.store.next(Call::DeleteMatching, Fault::Fail(Error::Unavailable { message: "away".to_owned() }));
        }
        persist(&actor, "a").await.unwrap();
        sleep(SAVE_TIME).await;
    }
    let deleted = |from, to| {
        let criteria =
            Criteria { sequence_number_min: SequenceNumber(from), sequence_number_max: SequenceNumber(to), ..Criteria::LATEST };
        format!("{:?}", Signal::<()>::SnapshotsDeleted { criteria })
    };
    let signals: Vec<_> = fixture.notes.all().into_iter().filter(|note| note.starts_with("SnapshotsDeleted")).collect();
    assert_eq!(signals, [deleted(0, 1), deleted(2, 2), deleted(3, 4)]);
    assert_eq!(fixture.snapshots().await, [5]);
}

#[tokio::test(start_paused = true)]
async fn manual_save_does_not_make_retention_forget_the_recovery_snapshot() {
    let (fixture, retention) = (Fixture::new(), Retention::snapshot_every(2, 3));
    let persist_all = |count| Effect::persist_all(vec!["a".to_owned(); count]);
    let manual_save = persist_all(1).then(|_, _| Effect::save_snapshot());
    for effects in [vec![persist_all(2)], vec![manual_save, persist_all(17)]] {
        let actor = fixture.spawn(retention.clone());
        for effect in effects {
            make(&actor, |_, _| effect).await;
            sleep(2 * SAVE_TIME).await;
        }
        actor.stop();
        actor.stopped().await;
    }
    assert_eq!(fixture.snapshots().await, [2, 3, 20]);
}

fn after_each_closing(keep: u64) -> Retention<Vec<String>, String> {
    Retention::disabled().snapshot_when(|_, event, _| event == "closed").keeping(keep)
}

#[tokio::test(start_paused = true)]
async fn keeping_retains_the_newest_predicate_snapshots_across_short_incarnations() {
    for (keep, deletes_events) in [1, 2, 3, 5].into_iter().flat_map(|keep| [(keep, false), (keep, true)]) {
        let (fixture, retention) = (Fixture::new(), after_each_closing(keep as u64));
        let retention = if deletes_events { retention.deleting_events() } else { retention };
        let (mut saved, mut highest) = (Vec::new(), 0);
        for closings in [1, 1, 1, 1, 1, 1, 7, 1, 2] {
            let actor = fixture.spawn(retention.clone());
            assert_eq!(state(&actor).await.unwrap().len() as u64, highest);
            for event in (0..closings).flat_map(|day| std::iter::repeat_n("paid", day).chain(["closed"])) {
                persist(&actor, event).await.unwrap();
                highest += 1;
                saved.extend((event == "closed").then_some(highest));
            }
            actor.stop();
            actor.stopped().await;
            let kept = &saved[saved.len().saturating_sub(keep)..];
            assert_eq!(fixture.snapshots().await, kept, "{retention:?}");
            let deleted = if deletes_events && kept.len() == keep { kept[0] } else { 0 };
            let events = fixture.cairn.journal("actor").unwrap().replay(..).start().collect_all().await.unwrap();
            assert_eq!(events.len() as u64, highest - deleted, "{retention:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn keeping_skips_no_snapshot_and_batches_deletions() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(Retention::snapshot_every(1, 9).keeping(2).saving_in_background());
    fixture.persist_in_one_write(&actor, &["a"; 8]).await;
    sleep(9 * SAVE_TIME).await;
    assert_eq!(fixture.snapshots().await, [7, 8]);
    assert_eq!([Call::Save, Call::DeleteMatching].map(|call| fixture.store.calls(call)), [8, 2]);
}

#[tokio::test(start_paused = true)]
async fn failure_under_keeping_leaves_extra_snapshots_until_the_next_save() {
    for (call, left) in [(Call::Load, vec![2, 3, 4, 5]), (Call::Save, vec![2, 3, 4]), (Call::DeleteMatching, vec![2, 3, 4, 5])] {
        let fixture = Fixture::new();
        for number in 1..=6 {
            if number == 5 {
                fixture.store.next(call, Fault::Fail(Error::Unavailable { message: "away".to_owned() }));
            }
            let actor = fixture.spawn(after_each_closing(3));
            persist(&actor, "closed").await.unwrap();
            actor.stop();
            actor.stopped().await;
            assert!(number != 5 || fixture.snapshots().await == left, "{call:?}: {:?}", fixture.notes.all());
        }
        assert_eq!(fixture.snapshots().await.len(), 3, "{call:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn manual_snapshots_count_once_per_sequence_number_until_deleted() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(Retention::disabled().keeping(2));
    let save = || Effect::persist("a".to_owned()).then(|_, _| Effect::save_snapshot());
    for (effect, left) in [
        (save(), &[1][..]),
        (save(), &[1, 2]),
        (Effect::save_snapshot(), &[1, 2]),
        (Effect::delete_snapshot(SequenceNumber(2)), &[1]),
        (save(), &[1, 3]),
        (save(), &[3, 4]),
    ] {
        make(&actor, |_, _| effect).await;
        sleep(2 * SAVE_TIME).await;
        assert_eq!(fixture.snapshots().await, left);
    }
}

#[tokio::test(start_paused = true)]
async fn retention_does_not_rely_on_a_snapshot_that_the_actor_is_about_to_delete() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(after_each_closing(1).deleting_events().saving_in_background());
    for _ in 0..2 {
        sleep(2 * SAVE_TIME).await;
        persist(&actor, "closed").await.unwrap();
    }
    make(&actor, |_, _| Effect::delete_snapshot(SequenceNumber(2))).await;
    sleep(2 * SAVE_TIME).await;
    actor.stop();
    let again = system(fixture.cairn.clone(), 2).spawn(&scripted(&fixture.notes), "actor").unwrap();
    assert_eq!(state(&again).await.unwrap(), ["closed"; 2]);
}

#[tokio::test(start_paused = true)]
async fn deletions_by_timestamp_do_not_disturb_keeping() {
    let fixture = Fixture::new();
    let actor = fixture.spawn(after_each_closing(2));
    for _ in 0..5 {
        persist(&actor, "closed").await.unwrap();
        make(&actor, |_, _| Effect::delete_snapshots(Criteria { timestamp_max: 1, ..Criteria::LATEST })).await;
        sleep(SAVE_TIME).await;
    }
    assert_eq!(fixture.snapshots().await, [4, 5]);
}
