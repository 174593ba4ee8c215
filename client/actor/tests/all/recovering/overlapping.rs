//! Journals from other stores, in which writers have overlapping sequence numbers.

use cairn_actor::replay_filter::{ReplayFilterMode, ReplayFilterSettings};

use super::*;

/// Makes recoveries replay the events of two writers that were not fenced from each other.
async fn overlapping(fixture: &Fixture) {
    let events = fixture.store.replay(&id(), 1..=SequenceNumber::MAX.0, u64::MAX >> 1);
    let mut events: Vec<_> = events.map(Result::unwrap).collect().await;
    for (event, number) in events.iter_mut().zip([1, 2, 2, 3]) {
        event.event.sequence_number = SequenceNumber(number);
    }
    for event in &mut events[2..] {
        event.writer = WriterId::new("newer").unwrap();
    }
    fixture.store.override_events(events);
}

#[tokio::test(start_paused = true)]
async fn replay_filter_drops_events_overwritten_by_a_newer_writer() {
    let fixture = Fixture::with(&["a", "overwritten", "b", "c"]).await;
    overlapping(&fixture).await;
    let seen = Notes::default();
    let watch = seen.clone();
    let kind = fixture.kind().replay_filter(ReplayFilterSettings::default());
    let kind = kind.watch_anomalies(move |id, anomaly| watch.add(format!("{id}: {:?} {}", anomaly.kind, anomaly.number)));
    let actor = fixture.spawn(&kind);
    assert_eq!(state(&actor).await.unwrap(), ["a", "b", "c"]);
    assert_eq!(seen.all(), ["actor: Overwritten 2"]);
    persist(&actor, "d").await.unwrap();
    assert_eq!(fixture.store.writes(), [vec![vec![5]]]);
}

#[tokio::test(start_paused = true)]
async fn overlapping_writers_fail_a_recovery_without_a_filter() {
    let off = ReplayFilterSettings { mode: ReplayFilterMode::Off, ..ReplayFilterSettings::default() };
    for is_switched_off in [false, true] {
        let fixture = Fixture::with(&["a", "overwritten", "b", "c"]).await;
        overlapping(&fixture).await;
        let kind = if is_switched_off { fixture.kind().replay_filter(off) } else { fixture.kind() };
        assert_eq!(fixture.failure(&kind).await, "unexpected event 2 after 2; the highest at the claim was 4");
    }
}

#[tokio::test(start_paused = true)]
async fn state_is_not_saved_if_the_maximum_may_hide_a_newer_writers_events_from_the_filter() {
    let stored = Fixture::with(&["a", "overwritten", "too", "b", "c"]).await;
    let mut events: Vec<_> = stored.store.replay(&id(), 1..=5, 5).map(Result::unwrap).collect().await;
    for (event, number) in events[3..].iter_mut().zip([2, 3]) {
        (event.event.sequence_number, event.writer) = (SequenceNumber(number), WriterId::new("newer").unwrap());
    }
    for (max, snapshots) in [(3, vec![]), (4, vec![]), (6, vec![3])] {
        let fixture = Fixture::with(&["a", "b", "c"]).await;
        fixture.store.override_events(events.iter().take(max).cloned().collect());
        let kind = fixture.kind().replay_filter(ReplayFilterSettings::default()).retention(Retention::snapshot_every(2, 1));
        state(&fixture.spawn(&kind.recovery(Recovery { max: max as u64, ..Recovery::default() }))).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(fixture.snapshots().await, snapshots, "at most {max}");
    }
}
