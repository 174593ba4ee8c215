//! Journals of other stores, in which writers have written over each other.

use cairn_actor::replay_filter::{ReplayFilterMode, ReplayFilterSettings};

use super::*;

/// What two writers left that did not know of each other.
async fn overlapping(world: &World) {
    let events = world.store.replay(&id(), 1..=SequenceNumber::MAX.0, u64::MAX >> 1);
    let mut events: Vec<_> = events.map(Result::unwrap).collect().await;
    for (event, number) in events.iter_mut().zip([1, 2, 2, 3]) {
        event.event.sequence_number = SequenceNumber(number);
    }
    for event in &mut events[2..] {
        event.writer = WriterId::new("newer").unwrap();
    }
    world.store.pretend_events(events);
}

#[tokio::test(start_paused = true)]
async fn filter_leaves_out_what_a_newer_writer_wrote_over() {
    let world = World::with(&["a", "overwritten", "b", "c"]).await;
    overlapping(&world).await;
    let seen = Notes::default();
    let watch = seen.clone();
    let kind = world.kind().replay_filter(ReplayFilterSettings::default());
    let kind = kind.watch_anomalies(move |id, anomaly| watch.add(format!("{id}: {:?} {}", anomaly.kind, anomaly.number)));
    let actor = world.spawn(&kind);
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c"]);
    assert_eq!(seen.all(), ["actor: Overwritten 2"]);
    persist(&actor, "d").await.unwrap();
    assert_eq!(world.store.writes(), [vec![vec![5]]]);
}

#[tokio::test(start_paused = true)]
async fn overlapping_writers_fail_a_recovery_without_a_filter() {
    let off = ReplayFilterSettings { mode: ReplayFilterMode::Off, ..ReplayFilterSettings::default() };
    for is_switched_off in [false, true] {
        let world = World::with(&["a", "overwritten", "b", "c"]).await;
        overlapping(&world).await;
        let kind = if is_switched_off { world.kind().replay_filter(off) } else { world.kind() };
        assert_eq!(world.failure(&kind).await, "event 2 after 2, where the highest is 4");
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_is_not_saved_where_the_maximum_may_have_kept_a_newer_writers_events_from_the_filter() {
    let stored = World::with(&["a", "overwritten", "too", "b", "c"]).await;
    let mut events: Vec<_> = stored.store.replay(&id(), 1..=5, 5).map(Result::unwrap).collect().await;
    for (event, number) in events[3..].iter_mut().zip([2, 3]) {
        (event.event.sequence_number, event.writer) = (SequenceNumber(number), WriterId::new("newer").unwrap());
    }
    for (max, snapshots) in [(3, vec![]), (4, vec![]), (6, vec![3])] {
        let world = World::with(&["a", "b", "c"]).await;
        world.store.pretend_events(events.iter().take(max).cloned().collect());
        let kind = world.kind().replay_filter(ReplayFilterSettings::default()).retention(Retention::snapshot_every(2, 1));
        state(&world.spawn(&kind.recovery(Recovery { max: max as u64, ..Recovery::default() }))).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(world.snapshots().await, snapshots, "at most {max}");
    }
}
