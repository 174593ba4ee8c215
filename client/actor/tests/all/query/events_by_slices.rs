//! Queries by slice range.

use super::*;

#[tokio::test]
async fn each_event_is_in_exactly_one_range_and_matches_the_entity_type() {
    for fixture in fixtures().await {
        for index in 0..20 {
            fixture.persist_numbered(&format!("Account|{index}"), 1..=2).await;
            fixture.persist_numbered(&format!("Accounting|{index}"), 1..=1).await;
        }
        for ranges in [1, 2, 4, 8, 64] {
            let mut seen = Vec::new();
            for slices in ReadJournal::slice_ranges(ranges) {
                let events = fixture
                    .read
                    .current_events_by_slices(Some("Account"), slices.clone(), &Offset::START)
                    .await
                    .expect("the query starts");
                let events: Vec<_> = events.try_collect().await.expect("is read");
                assert!(events.iter().all(|event| slices.contains(&ReadJournal::slice_of(&event.persistence_id))));
                assert!(
                    events.iter().all(|event| event.event.event.payload.bytes.is_unique()),
                    "no event keeps its page buffer alive"
                );
                seen.extend(events.into_iter().map(|event| (event.persistence_id, event.sequence_number)));
            }
            assert_eq!((seen.len(), seen.iter().collect::<BTreeSet<_>>().len()), (40, 40), "{ranges} ranges");
        }
        let all = fixture.read.current_events_by_slices(None, 0..=1023, &Offset::START).await.expect("the query starts");
        assert_eq!(texts(all).await.len(), 60);
    }
}

#[tokio::test]
async fn ids_without_a_separator_have_the_empty_entity_type() {
    for fixture in fixtures().await {
        for name in ["plain", "|nobody's", "Account|1", "another"] {
            fixture.persist_numbered(name, 1..=1).await;
        }
        let events = fixture.read.current_events_by_slices(Some(""), 0..=1023, &Offset::START).await.expect("the query starts");
        let mut seen = texts(events).await;
        seen.sort();
        assert_eq!(seen, ["another-1", "plain-1", "|nobody's-1"]);
    }
}

/// Identifies an event.
fn key(envelope: &Envelope<StoredEvent>) -> (PersistenceId, SequenceNumber) {
    (envelope.persistence_id.clone(), envelope.sequence_number)
}

/// `count` persistence ids from each half of the slices.
fn halves(count: usize) -> [Vec<String>; 2] {
    [0..=511, 512..=1023].map(|slices| {
        let names = (0..).map(|index| format!("Account|{index}"));
        names.filter(|name| slices.contains(&ReadJournal::slice_of(&id(name)))).take(count).collect()
    })
}

#[tokio::test(start_paused = true)]
async fn live_query_returns_existing_then_new_events_of_its_slices_and_entity_type() {
    for fixture in fixtures().await {
        let [lower, upper] = halves(6);
        for name in lower.iter().chain(&upper) {
            fixture.persist_numbered(name, 1..=2).await;
        }
        let mut events = fixture.read.events_by_slices(Some("Account"), 0..=511, &Offset::START).await.expect("the query starts");
        let mut seen: Vec<_> = take(&mut events, 12).await.iter().map(key).collect();
        assert_quiet(&mut events).await;
        for name in upper.iter().chain(&lower) {
            fixture.persist_numbered(name, 3..=3).await;
        }
        let other = ids_on_one_shard(1).remove(0);
        fixture.persist_numbered(&other, 1..=3).await;
        seen.extend(take(&mut events, 6).await.iter().map(key));
        assert_quiet(&mut events).await;
        for name in &lower {
            let numbers: Vec<_> = seen.iter().filter(|(of, _)| of.as_str() == name).map(|(_, number)| number.0).collect();
            assert_eq!(numbers, [1, 2, 3], "{name} in order, each once");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn current_and_live_queries_resume_after_an_offset() {
    for fixture in fixtures().await {
        let [lower, upper] = halves(4);
        for number in 1..=3 {
            for name in lower.iter().chain(&upper) {
                fixture.persist_numbered(name, number..=number).await;
            }
        }
        let all =
            fixture.read.current_events_by_slices(Some("Account"), 0..=1023, &Offset::START).await.expect("the query starts");
        let all: Vec<_> = all.try_collect().await.expect("is read");
        assert_eq!(all.len(), 24);
        for (index, envelope) in all.iter().enumerate() {
            let expected: BTreeSet<_> = all[index + 1..].iter().map(key).collect();
            let current = fixture
                .read
                .current_events_by_slices(Some("Account"), 0..=1023, &envelope.offset)
                .await
                .expect("the query starts");
            let current: Vec<_> = current.map_ok(|envelope| key(&envelope)).try_collect().await.expect("is read");
            assert_eq!((current.len(), current.into_iter().collect()), (expected.len(), expected.clone()), "{}", envelope.offset);
            let mut live =
                fixture.read.events_by_slices(Some("Account"), 0..=1023, &envelope.offset).await.expect("the query starts");
            let seen: BTreeSet<_> = take(&mut live, expected.len()).await.iter().map(key).collect();
            assert_eq!(seen, expected, "live after {}", envelope.offset);
            assert_quiet(&mut live).await;
        }
    }
}

/// The first persistence id of an entity type that falls in `slice`.
fn name_in(entity_type: &str, slice: u16) -> String {
    (0..)
        .map(|index| format!("{entity_type}|{index}"))
        .find(|name| ReadJournal::slice_of(&id(name)) == slice)
        .expect("an id in this slice exists")
}

fn positions_in(offset: &Offset) -> String {
    offset.to_string().split_once(',').expect("has positions").1.to_owned()
}

#[tokio::test]
async fn last_offset_of_a_current_query_skips_events_of_other_types_and_slices() {
    for (busy, slices) in [(name_in("Other", 256), 0..=1023), (name_in("Account", 257), 0..=256)] {
        for fixture in fixtures().await {
            fixture.persist_numbered(&busy, 1..=20).await;
            fixture.persist_numbered(&name_in("Account", 0), 1..=1).await;
            let events = fixture.read.current_events_by_slices(Some("Account"), slices.clone(), &Offset::START).await;
            let offsets = events.expect("the query starts").map_ok(|envelope| positions_in(&envelope.offset));
            assert_eq!(offsets.try_collect::<Vec<_>>().await.expect("is read"), ["0=1,1=20"]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn live_offset_advances_in_a_shard_without_matching_events() {
    for fixture in fixtures().await {
        fixture.persist_numbered(&name_in("Account", 257), 1..=20).await;
        let mut events = fixture.read.events_by_slices(None, 0..=256, &Offset::START).await.expect("the query starts");
        assert_quiet(&mut events).await;
        fixture.persist_numbered(&name_in("Account", 0), 1..=1).await;
        assert_eq!(positions_in(&take(&mut events, 1).await[0].offset), "0=1,1=20");
    }
}

#[tokio::test(start_paused = true)]
async fn current_query_fails_if_no_node_responds() {
    let cluster = MemoryCairn::new();
    let fixture = Fixture::of(cluster.client());
    fixture.persist_numbered("Account|1", 1..=1).await;
    cluster.stop(0);
    let refused = fixture.read.current_events_by_slices(None, 0..=1023, &Offset::START).await;
    assert!(matches!(refused.err(), Some(Error::Unavailable { .. })));
}

#[tokio::test]
async fn invalid_slice_ranges_are_refused() {
    for fixture in fixtures().await {
        for slices in [RangeInclusive::new(5, 4), 0..=1024] {
            let refused = fixture.read.events_by_slices(None, slices, &Offset::START).await;
            assert!(matches!(refused.err(), Some(Error::Invalid { .. })));
        }
    }
}

#[tokio::test]
async fn offset_is_refused_by_a_query_with_another_filter() {
    for fixture in fixtures().await {
        fixture.persist_numbered(&name_in("Account", 0), 1..=1).await;
        let read = &fixture.read;
        let mut events = read.current_events_by_slices(Some("Account"), 0..=255, &Offset::START).await.expect("the query starts");
        let stored: Offset = take(&mut events, 1).await[0].offset.to_string().parse().expect("an offset");
        let subscribed = fixture.cairn.subscribe().prefix("Account|").slices(0, 255).start().next().await.expect("is read");
        for offset in [stored, Offset::from(&subscribed.expect("has an event").offset)] {
            assert!(read.events_by_slices(Some("Account"), 0..=127, &offset).await.is_ok());
            for refused in [
                read.events_by_slices(Some("Account"), 0..=1023, &offset).await.err(),
                read.events_by_slices(Some("Order"), 0..=255, &offset).await.err(),
                read.events_by_slices(Some(""), 0..=255, &offset).await.err(),
                read.events_by_slices_from_snapshots(None, 0..=255, &offset).await.err(),
                read.events_by_tag("green", &offset).await.err(),
                read.all_events(&offset).await.err(),
            ] {
                assert!(matches!(&refused, Some(Error::Invalid { message }) if message.contains("filter")), "{refused:?}");
            }
        }
        let mut names = read.current_persistence_ids_after(&Offset::START).await.expect("the query starts");
        let (_, offset) = names.try_next().await.expect("is read").expect("has an id");
        assert!(matches!(read.all_events(&offset).await.err(), Some(Error::Invalid { .. })));
        assert!(read.events_by_tag("green", &"positions:4,0=1".parse().expect("the form of 0.2.0")).await.is_ok());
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

#[tokio::test]
async fn current_query_keeps_its_end_when_it_reconnects() {
    let cluster = MemoryCairn::with_nodes(3);
    let fixture = Fixture::of(cluster.client());
    let names = [0, 256, 512, 768].map(|slice| name_in("Account", slice));
    for name in &names {
        fixture.persist_numbered(name, 1..=1).await;
    }
    let after = async |offset: &Offset| {
        fixture.read.current_events_by_slices(Some("Account"), 0..=1023, offset).await.expect("the query starts")
    };
    // Each shard's event is a message of its own, so the query has to reconnect after the later writes.
    cluster.break_streams_after(Some(1));
    let first = after(&Offset::START).await;
    for name in &names {
        fixture.persist_numbered(name, 2..=2).await;
    }
    let first: Vec<_> = first.try_collect().await.expect("is read");
    let second: Vec<_> = after(&first.last().expect("has events").offset).await.try_collect().await.expect("is read");
    let numbers = [first, second].map(|events| events.iter().map(|event| event.sequence_number.0).collect::<Vec<_>>());
    assert_eq!(numbers, [[1; 4], [2; 4]]);
}
