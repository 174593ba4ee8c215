//! Events by ranges of slices.

use super::*;

#[tokio::test]
async fn each_event_is_in_just_one_of_the_ranges_and_of_its_entity_type() {
    for world in worlds().await {
        for index in 0..20 {
            world.persist_numbered(&format!("Account|{index}"), 1..=2).await;
            world.persist_numbered(&format!("Accounting|{index}"), 1..=1).await;
        }
        for ranges in [1, 2, 4, 8, 64] {
            let mut seen = Vec::new();
            for slices in ReadJournal::slice_ranges(ranges) {
                let events =
                    world.read.current_events_by_slices(Some("Account"), slices.clone(), &Offset::START).await.expect("begins");
                let events: Vec<_> = events.try_collect().await.expect("is read");
                assert!(events.iter().all(|event| slices.contains(&ReadJournal::slice_of(&event.persistence_id))));
                assert!(events.iter().all(|event| event.event.event.payload.bytes.is_unique()), "none keeps its page");
                seen.extend(events.into_iter().map(|event| (event.persistence_id, event.sequence_number)));
            }
            assert_eq!((seen.len(), seen.iter().collect::<BTreeSet<_>>().len()), (40, 40), "{ranges} ranges");
        }
        let all = world.read.current_events_by_slices(None, 0..=1023, &Offset::START).await.expect("begins");
        assert_eq!(texts(all).await.len(), 60);
    }
}

#[tokio::test]
async fn names_without_a_bar_are_of_the_entity_type_without_a_name() {
    for world in worlds().await {
        for name in ["plain", "|nobody's", "Account|1", "another"] {
            world.persist_numbered(name, 1..=1).await;
        }
        let events = world.read.current_events_by_slices(Some(""), 0..=1023, &Offset::START).await.expect("begins");
        let mut seen = texts(events).await;
        seen.sort();
        assert_eq!(seen, ["another-1", "plain-1", "|nobody's-1"]);
    }
}

/// Whose, which one.
fn key(envelope: &Envelope<StoredEvent>) -> (PersistenceId, SequenceNumber) {
    (envelope.persistence_id.clone(), envelope.sequence_number)
}

/// Journals in the lower and in the upper half of the slices, as many of each.
fn halves(count: usize) -> [Vec<String>; 2] {
    [0..=511, 512..=1023].map(|slices| {
        let names = (0..).map(|index| format!("Account|{index}"));
        names.filter(|name| slices.contains(&ReadJournal::slice_of(&id(name)))).take(count).collect()
    })
}

#[tokio::test(start_paused = true)]
async fn existing_events_are_found_and_then_new_ones_of_the_slices_and_the_entity_type_alone() {
    for world in worlds().await {
        let [lower, upper] = halves(6);
        for name in lower.iter().chain(&upper) {
            world.persist_numbered(name, 1..=2).await;
        }
        let mut events = world.read.events_by_slices(Some("Account"), 0..=511, &Offset::START).await.expect("begins");
        let mut seen: Vec<_> = take(&mut events, 12).await.iter().map(key).collect();
        assert_silent(&mut events).await;
        for name in upper.iter().chain(&lower) {
            world.persist_numbered(name, 3..=3).await;
        }
        let other = neighbours(1).remove(0);
        world.persist_numbered(&other, 1..=3).await;
        seen.extend(take(&mut events, 6).await.iter().map(key));
        assert_silent(&mut events).await;
        for name in &lower {
            let numbers: Vec<_> = seen.iter().filter(|(of, _)| of.as_str() == name).map(|(_, number)| number.0).collect();
            assert_eq!(numbers, [1, 2, 3], "{name} in order, each once");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_query_after_an_offset_gives_the_rest_both_current_and_live() {
    for world in worlds().await {
        let [lower, upper] = halves(4);
        for number in 1..=3 {
            for name in lower.iter().chain(&upper) {
                world.persist_numbered(name, number..=number).await;
            }
        }
        let all = world.read.current_events_by_slices(Some("Account"), 0..=1023, &Offset::START).await.expect("begins");
        let all: Vec<_> = all.try_collect().await.expect("is read");
        assert_eq!(all.len(), 24);
        for (index, envelope) in all.iter().enumerate() {
            let expected: BTreeSet<_> = all[index + 1..].iter().map(key).collect();
            let current = world.read.current_events_by_slices(Some("Account"), 0..=1023, &envelope.offset).await.expect("begins");
            let current: Vec<_> = current.map_ok(|envelope| key(&envelope)).try_collect().await.expect("is read");
            assert_eq!((current.len(), current.into_iter().collect()), (expected.len(), expected.clone()), "{}", envelope.offset);
            let mut live = world.read.events_by_slices(Some("Account"), 0..=1023, &envelope.offset).await.expect("begins");
            let seen: BTreeSet<_> = take(&mut live, expected.len()).await.iter().map(key).collect();
            assert_eq!(seen, expected, "live after {}", envelope.offset);
            assert_silent(&mut live).await;
        }
    }
}

/// The first name of an entity type in a slice.
fn name_in(entity_type: &str, slice: u16) -> String {
    (0..).map(|index| format!("{entity_type}|{index}")).find(|name| ReadJournal::slice_of(&id(name)) == slice).expect("one is")
}

#[tokio::test]
async fn the_last_offset_of_a_current_query_is_behind_all_events_of_other_types_and_slices() {
    for (busy, slices) in [(name_in("Other", 256), 0..=1023), (name_in("Account", 257), 0..=256)] {
        for world in worlds().await {
            world.persist_numbered(&busy, 1..=20).await;
            world.persist_numbered(&name_in("Account", 0), 1..=1).await;
            let events = world.read.current_events_by_slices(Some("Account"), slices.clone(), &Offset::START).await;
            let offsets = events.expect("begins").map_ok(|envelope| envelope.offset.to_string());
            assert_eq!(offsets.try_collect::<Vec<_>>().await.expect("is read"), ["positions:4,0=1,1=20"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_offset_of_a_live_query_moves_on_in_a_shard_that_shows_nothing() {
    for world in worlds().await {
        world.persist_numbered(&name_in("Account", 257), 1..=20).await;
        let mut events = world.read.events_by_slices(None, 0..=256, &Offset::START).await.expect("begins");
        assert_silent(&mut events).await;
        world.persist_numbered(&name_in("Account", 0), 1..=1).await;
        assert_eq!(take(&mut events, 1).await[0].offset.to_string(), "positions:4,0=1,1=20");
    }
}

#[tokio::test(start_paused = true)]
async fn a_current_query_does_not_begin_where_no_node_answers() {
    let cluster = MemoryCairn::new();
    let world = World::of(cluster.client());
    world.persist_numbered("Account|1", 1..=1).await;
    cluster.stop(0);
    let refused = world.read.current_events_by_slices(None, 0..=1023, &Offset::START).await;
    assert!(matches!(refused.err(), Some(Error::Unavailable { .. })));
}

#[tokio::test]
async fn slices_that_are_none_are_refused() {
    for world in worlds().await {
        for slices in [RangeInclusive::new(5, 4), 0..=1024] {
            let refused = world.read.events_by_slices(None, slices, &Offset::START).await;
            assert!(matches!(refused.err(), Some(Error::Invalid { .. })));
        }
    }
}

#[test]
fn any_number_of_workers_shares_all_slices_evenly() {
    assert!(ReadJournal::slice_ranges(0).is_empty());
    for workers in (1..=1025).chain([u16::MAX]) {
        let ranges = ReadJournal::slice_ranges(workers);
        assert_eq!(ranges.len(), usize::from(workers.min(1024)));
        assert!(ranges.iter().all(|range| range.len() - 1024 / ranges.len() <= 1), "{workers}");
        assert!(ranges.into_iter().flatten().eq(0..1024), "{workers}");
    }
}
