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
