//! The cases of the read journal specifications, run on several shards, both in memory and on a real node.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_actor::query::{Envelope, Envelopes, NamesWithOffsets, Offset, ReadJournal};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, NewEvent, NewSnapshot, PersistenceId, SequenceNumber, StoredEvent};
use cairn_node::{Components, Node, Settings};
use cairn_testkit::{WAIT_MAX, client_of};
use futures::{Stream, StreamExt, TryStreamExt};

/// How long a stream must stay idle in `assert_quiet`.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
/// An unlimited upper bound for sequence numbers.
const NO_BOUND: u64 = SequenceNumber::MAX.0;
/// An event is tagged with each of these words that it contains.
const TAGS: [&str; 5] = ["green", "black", "blue", "apple", "banana"];

struct Fixture {
    cairn: Cairn,
    read: ReadJournal,
    _node: Option<Node>,
}

/// The in-memory cluster, and a real node with the same number of shards.
async fn fixtures() -> [Fixture; 2] {
    let mut settings = Settings::embedded(None);
    settings.cluster.shards = Some(4);
    let node = Node::start(settings, Components::memory().expect("randomness")).await.expect("starts");
    node.ready().await;
    let of_node = Fixture::of(client_of(&node).await);
    [Fixture::of(MemoryCairn::with_nodes(3).client()), Fixture { _node: Some(node), ..of_node }]
}

fn id(name: &str) -> PersistenceId {
    PersistenceId::new(name).expect("a valid id")
}

/// Persistence ids on the same shard, for any shard count.
fn ids_on_one_shard(count: usize) -> Vec<String> {
    (0..).map(|index| format!("n-{index}")).filter(|name| ReadJournal::slice_of(&id(name)) < 16).take(count).collect()
}

impl Fixture {
    fn of(cairn: Cairn) -> Self {
        Self { read: ReadJournal::new(cairn.clone()), cairn, _node: None }
    }

    /// Persists the texts, tagged with the words from [`TAGS`] that they contain.
    async fn persist<T: Into<String>>(&self, name: &str, texts: impl IntoIterator<Item = T>) {
        let mut writer = self.cairn.journal(name).expect("a valid id").claim().await.expect("is claimed");
        for text in texts {
            let text: String = text.into();
            let tags = TAGS.iter().filter(|tag| text.contains(**tag));
            let event = tags.fold(NewEvent::from(text.clone()), |event, tag| event.tagged(*tag));
            writer.append(event).await.expect("is stored");
        }
    }

    async fn persist_numbered(&self, name: &str, numbers: RangeInclusive<u32>) {
        self.persist(name, numbers.map(|number| format!("{name}-{number}"))).await;
    }

    async fn delete(&self, name: &str, to: u64) {
        let deleted = self.cairn.journal(name).expect("a valid id").delete_to(SequenceNumber(to), Deletion::Permanent).await;
        deleted.expect("is deleted");
    }

    async fn save_snapshot(&self, name: &str, number: u64) {
        let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), ..NewSnapshot::default() };
        self.cairn.journal(name).expect("a valid id").save_snapshot(snapshot).await.expect("is saved");
    }

    async fn current(&self, name: &str, numbers: RangeInclusive<u64>) -> Vec<String> {
        texts(self.read.current_events_by_persistence_id(&id(name), numbers).await.expect("the query starts")).await
    }
}

fn text(envelope: &Envelope<StoredEvent>) -> String {
    String::from_utf8(envelope.event.event.payload.bytes.to_vec()).expect("a text")
}

/// Reads the stream to its end.
async fn texts(envelopes: Envelopes) -> Vec<String> {
    envelopes.map_ok(|envelope| text(&envelope)).try_collect().await.expect("is read")
}

/// Like [`texts`], but fails if the stream does not end.
async fn texts_to_the_end(envelopes: Envelopes) -> Vec<String> {
    tokio::time::timeout(WAIT_MAX, texts(envelopes)).await.expect("it ends")
}

/// Reads the next `count` envelopes.
async fn take(envelopes: &mut Envelopes, count: usize) -> Vec<Envelope<StoredEvent>> {
    envelopes.by_ref().take(count).try_collect().await.expect("is read")
}

async fn take_texts(envelopes: &mut Envelopes, count: usize) -> Vec<String> {
    take(envelopes, count).await.iter().map(text).collect()
}

async fn assert_quiet<T: std::fmt::Debug>(stream: &mut (impl Stream<Item = T> + Unpin)) {
    if let Ok(item) = tokio::time::timeout(QUIET_PERIOD, stream.next()).await {
        panic!("unexpected item: {item:?}");
    }
}

mod events_by_persistence_id {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn existing_events_are_found_and_then_new_ones() {
        for fixture in fixtures().await {
            fixture.persist_numbered("c", 1..=3).await;
            let mut events = fixture.read.events_by_persistence_id(&id("c"), 0..=NO_BOUND);
            assert_eq!(take_texts(&mut events, 3).await, ["c-1", "c-2", "c-3"]);
            assert_quiet(&mut events).await;
            fixture.persist_numbered("c", 4..=4).await;
            assert_eq!(take_texts(&mut events, 1).await, ["c-4"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_ends_at_its_last_number() {
        for fixture in fixtures().await {
            fixture.persist_numbered("d", 1..=3).await;
            let mut events = fixture.read.events_by_persistence_id(&id("d"), 0..=4);
            assert_eq!(take_texts(&mut events, 3).await, ["d-1", "d-2", "d-3"]);
            assert_quiet(&mut events).await;
            fixture.persist_numbered("d", 4..=5).await;
            assert_eq!(texts(events).await, ["d-4"]);
        }
    }

    #[tokio::test]
    async fn stream_ends_only_when_all_events_up_to_its_bound_are_deleted() {
        for fixture in fixtures().await {
            fixture.persist_numbered("g", 1..=3).await;
            fixture.delete("g", 3).await;
            for last in 1..=3 {
                let events = fixture.read.events_by_persistence_id(&id("g"), 0..=last);
                assert_eq!(texts_to_the_end(events).await, [""; 0], "up to {last}");
            }
            let mut events = fixture.read.events_by_persistence_id(&id("g"), 0..=4);
            assert_quiet(&mut events).await;
            fixture.persist_numbered("g", 4..=4).await;
            assert_eq!(texts_to_the_end(events).await, ["g-4"]);
        }
    }

    #[tokio::test]
    async fn stream_ends_if_its_remaining_events_are_deleted() {
        // Far more data than the server sends ahead of the reader.
        const EVENTS: usize = 128;
        const EVENT_BYTES: usize = 64 * 1024;
        let node = Node::embedded(None).await.expect("starts");
        let fixture = Fixture::of(client_of(&node).await);
        fixture.persist("h", (0..EVENTS).map(|_| "h".repeat(EVENT_BYTES))).await;
        let mut events = fixture.read.events_by_persistence_id(&id("h"), 0..=EVENTS as u64);
        assert_eq!(take(&mut events, 1).await.len(), 1);
        fixture.delete("h", EVENTS as u64).await;
        let rest = texts_to_the_end(events).await.len();
        assert!(rest < EVENTS - 1, "the deletion did not overtake the reader");
    }

    /// `query_pull.rs` measures how much is sent ahead of the reader.
    #[tokio::test(start_paused = true)]
    async fn events_are_delivered_on_demand() {
        for fixture in fixtures().await {
            fixture.persist_numbered("e", 1..=3).await;
            let mut events = fixture.read.events_by_persistence_id(&id("e"), 0..=NO_BOUND);
            assert_eq!(take_texts(&mut events, 2).await, ["e-1", "e-2"]);
            fixture.persist_numbered("e", 4..=4).await;
            assert_eq!(take_texts(&mut events, 2).await, ["e-3", "e-4"]);
            assert_quiet(&mut events).await;
        }
    }

    #[tokio::test]
    async fn envelope_has_sequence_number_timestamp_tags_and_offset() {
        for fixture in fixtures().await {
            fixture.persist("a", ["a green apple"]).await;
            let mut events = fixture.read.events_by_persistence_id(&id("a"), 1..=NO_BOUND);
            let envelope = &take(&mut events, 1).await[0];
            assert!(envelope.timestamp.0 > 0);
            assert_eq!((envelope.persistence_id.as_str(), envelope.sequence_number.0), ("a", 1));
            assert_eq!(envelope.tags, ["apple", "green"]);
            assert_eq!(envelope.offset, Offset::Sequence(SequenceNumber(1)));
        }
    }
}

mod current_events_by_persistence_id {
    use super::*;

    #[tokio::test]
    async fn existing_events_are_found_within_the_bounds() {
        for fixture in fixtures().await {
            fixture.persist_numbered("a", 1..=3).await;
            assert_eq!(fixture.current("a", 0..=NO_BOUND).await, ["a-1", "a-2", "a-3"]);
            assert_eq!(fixture.current("a", 0..=2).await, ["a-1", "a-2"]);
            assert_eq!(fixture.current("a", 2..=2).await, ["a-2"]);
        }
    }

    #[tokio::test]
    async fn event_stored_after_the_start_is_not_returned() {
        for fixture in fixtures().await {
            fixture.persist_numbered("f", 1..=3).await;
            let mut events =
                fixture.read.current_events_by_persistence_id(&id("f"), 0..=NO_BOUND).await.expect("the query starts");
            fixture.persist_numbered("f", 4..=4).await;
            assert_eq!(take_texts(&mut events, 2).await, ["f-1", "f-2"]);
            assert_eq!(texts(events).await, ["f-3"]);
        }
    }

    #[tokio::test]
    async fn every_envelope_has_a_timestamp() {
        for fixture in fixtures().await {
            fixture.persist_numbered("i", 1..=3).await;
            let events = fixture.read.current_events_by_persistence_id(&id("i"), 0..=NO_BOUND).await.expect("the query starts");
            let envelopes: Vec<_> = events.try_collect().await.expect("is read");
            assert_eq!(envelopes.len(), 3);
            assert!(envelopes.iter().all(|envelope| envelope.timestamp.0 > 0), "{envelopes:?}");
        }
    }

    #[tokio::test]
    async fn fully_deleted_journal_returns_no_events() {
        for fixture in fixtures().await {
            fixture.persist_numbered("g", 1..=3).await;
            fixture.delete("g", NO_BOUND).await;
            assert_eq!(fixture.current("g", 0..=NO_BOUND).await, [""; 0]);
            assert_eq!(fixture.current("g", 0..=0).await, [""; 0]);
        }
    }

    #[tokio::test]
    async fn events_after_a_deleted_prefix_are_returned() {
        for fixture in fixtures().await {
            fixture.persist_numbered("h", 1..=3).await;
            fixture.delete("h", 2).await;
            assert_eq!(fixture.current("h", 0..=NO_BOUND).await, ["h-3"]);
        }
    }

    #[tokio::test]
    async fn empty_ranges_and_unknown_journals_return_no_events() {
        for fixture in fixtures().await {
            fixture.persist_numbered("k", 1..=3).await;
            for (name, numbers) in
                [("none", 0..=NO_BOUND), ("none", 0..=0), ("k", 0..=0), ("k", RangeInclusive::new(4, 3)), ("k", 4..=9)]
            {
                assert_eq!(fixture.current(name, numbers.clone()).await, [""; 0], "{name} {numbers:?}");
            }
        }
    }
}

mod events_by_tag {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn new_events_are_found() {
        for fixture in fixtures().await {
            fixture.persist("b", ["a black car"]).await;
            let mut black = fixture.read.events_by_tag("black", &Offset::START).await.expect("the query starts");
            assert_eq!(take_texts(&mut black, 1).await, ["a black car"]);
            assert_quiet(&mut black).await;
            fixture.persist("d", ["a black dog", "a white cat", "a black night"]).await;
            assert_eq!(take_texts(&mut black, 2).await, ["a black dog", "a black night"]);
            assert_quiet(&mut black).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn query_resumes_after_an_offset() {
        for fixture in fixtures().await {
            let names = ids_on_one_shard(2);
            fixture.persist(&names[0], ["a green apple", "a green banana"]).await;
            fixture.persist(&names[1], ["a green leaf", "a green frog"]).await;
            let mut green = fixture.read.events_by_tag("green", &Offset::START).await.expect("the query starts");
            let second = take(&mut green, 2).await.remove(1);
            assert_eq!(text(&second), "a green banana");
            let mut rest = fixture.read.events_by_tag("green", &second.offset).await.expect("the query starts");
            assert_eq!(take_texts(&mut rest, 2).await, ["a green leaf", "a green frog"]);
            assert_quiet(&mut rest).await;
        }
    }
}

mod current_events_by_tag {
    use super::*;

    async fn tagged(fixture: &Fixture, tag: &str) -> Vec<String> {
        texts(fixture.read.current_events_by_tag(tag, &Offset::START).await.expect("the query starts")).await
    }

    #[tokio::test]
    async fn existing_events_are_found_under_each_of_their_tags() {
        for fixture in fixtures().await {
            let names = ids_on_one_shard(2);
            fixture.persist(&names[0], ["hello", "a green apple", "a blue sky", "a green banana"]).await;
            fixture.persist(&names[1], ["a black car", "a green leaf"]).await;
            assert_eq!(tagged(&fixture, "green").await, ["a green apple", "a green banana", "a green leaf"]);
            assert_eq!(tagged(&fixture, "black").await, ["a black car"]);
            assert_eq!(tagged(&fixture, "apple").await, ["a green apple"]);
            assert_eq!(tagged(&fixture, "pink").await, [""; 0]);
            let mut green = fixture.read.current_events_by_tag("green", &Offset::START).await.expect("the query starts");
            while let Some(envelope) = green.try_next().await.expect("is read") {
                assert!(envelope.tags.contains(&"green".to_owned()) && envelope.timestamp.0 > 0, "{envelope:?}");
            }
        }
    }

    #[tokio::test]
    async fn event_stored_after_the_start_is_not_returned() {
        for fixture in fixtures().await {
            fixture.persist("a", ["a green apple"]).await;
            let green = fixture.read.current_events_by_tag("green", &Offset::START).await.expect("the query starts");
            fixture.persist("a", ["a green banana"]).await;
            fixture.persist("b", ["a green leaf"]).await;
            assert_eq!(texts(green).await, ["a green apple"]);
        }
    }

    #[tokio::test]
    async fn query_resumes_after_an_offset() {
        for fixture in fixtures().await {
            for name in ["a", "b", "c", "d", "e"] {
                fixture.persist(name, ["a green apple", "a green banana"]).await;
            }
            let all = fixture.read.current_events_by_tag("green", &Offset::START).await.expect("the query starts");
            let all: Vec<_> = all.try_collect().await.expect("is read");
            assert_eq!(all.len(), 10);
            for (index, envelope) in all.iter().enumerate() {
                let rest = fixture.read.current_events_by_tag("green", &envelope.offset).await.expect("the query starts");
                let rest: Vec<_> = rest
                    .map_ok(|envelope| (envelope.persistence_id, envelope.sequence_number))
                    .try_collect()
                    .await
                    .expect("is read");
                let rest: BTreeSet<_> = rest.into_iter().collect();
                let expected: BTreeSet<_> =
                    all[index + 1..].iter().map(|envelope| (envelope.persistence_id.clone(), envelope.sequence_number)).collect();
                assert_eq!(rest, expected, "after {}", envelope.offset);
            }
        }
    }

    #[tokio::test]
    async fn results_larger_than_a_page_are_complete_and_ordered() {
        for fixture in fixtures().await {
            let expected: Vec<_> = (0..2500).map(|number| format!("a green apple {number}")).collect();
            let mut writer = fixture.cairn.journal("many").expect("a valid id").claim().await.expect("is claimed");
            for texts in expected.chunks(250) {
                writer
                    .append_all(texts.iter().map(|text| NewEvent::from(text.clone()).tagged("green")))
                    .await
                    .expect("is stored");
            }
            assert_eq!(tagged(&fixture, "green").await, expected);
        }
    }
}

mod all_events {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn events_of_a_shard_are_in_storage_order() {
        for fixture in fixtures().await {
            let names = ids_on_one_shard(3);
            let mut all = fixture.read.all_events(&Offset::START).await.expect("the query starts");
            fixture.persist(&names[0], ["hello"]).await;
            assert_eq!(take_texts(&mut all, 1).await, ["hello"]);
            fixture.persist(&names[0], ["world"]).await;
            fixture.persist(&names[1], ["test"]).await;
            assert_eq!(take_texts(&mut all, 2).await, ["world", "test"]);
            fixture.persist(&names[0], ["again"]).await;
            let fourth = take(&mut all, 1).await.remove(0);
            fixture.persist(&names[2], ["c"]).await;
            let mut rest = fixture.read.all_events(&fourth.offset).await.expect("the query starts");
            assert_eq!(take_texts(&mut rest, 1).await, ["c"]);
            assert_quiet(&mut rest).await;
        }
    }

    #[tokio::test]
    async fn current_query_returns_the_events_stored_before_its_start() {
        for fixture in fixtures().await {
            let none = fixture.read.current_all_events(&Offset::START).await.expect("the query starts");
            let names = ids_on_one_shard(2);
            fixture.persist_numbered(&names[0], 1..=150).await;
            assert_eq!(texts(none).await, [""; 0]);
            let some = fixture.read.current_all_events(&Offset::START).await.expect("the query starts");
            fixture.persist_numbered(&names[1], 1..=1).await;
            assert_eq!(texts(some).await, (1..=150).map(|number| format!("{}-{number}", names[0])).collect::<Vec<_>>());
        }
    }

    #[tokio::test]
    async fn current_query_resumes_after_an_offset() {
        for fixture in fixtures().await {
            let names = ids_on_one_shard(2);
            fixture.persist_numbered(&names[0], 1..=3).await;
            fixture.persist_numbered(&names[1], 1..=1).await;
            let mut all = fixture.read.current_all_events(&Offset::START).await.expect("the query starts");
            let second = take(&mut all, 2).await.remove(1);
            let rest = fixture.read.current_all_events(&second.offset).await.expect("the query starts");
            assert_eq!(texts(rest).await, [format!("{}-3", names[0]), format!("{}-1", names[1])]);
        }
    }
}

mod events_by_slices;
mod from_snapshots;
mod persistence_ids;
mod typed_events;

#[tokio::test]
async fn highest_sequence_number_and_single_events_can_be_read() {
    for fixture in fixtures().await {
        fixture.persist_numbered("a", 1..=3).await;
        fixture.delete("a", 1).await;
        assert_eq!(fixture.read.current_last_sequence_number(&id("a")).await.expect("is read"), Some(SequenceNumber(3)));
        assert_eq!(fixture.read.current_last_sequence_number(&id("none")).await.expect("is read"), None);
        let loaded = fixture.read.load(&id("a"), SequenceNumber(2)).await.expect("is read");
        assert_eq!(loaded.as_ref().map(text), Some("a-2".to_owned()));
        assert_eq!(fixture.read.load(&id("a"), SequenceNumber(1)).await.expect("is read"), None);
    }
}

#[tokio::test]
async fn offset_round_trips_as_text_and_is_valid_only_for_its_cluster() {
    for fixture in fixtures().await {
        for name in ["a", "b", "c", "d"] {
            fixture.persist(name, ["a green apple"]).await;
        }
        let all: Vec<_> = fixture
            .read
            .current_all_events(&Offset::START)
            .await
            .expect("the query starts")
            .try_collect()
            .await
            .expect("is read");
        let others = [Offset::START, "positions:4,1=2".parse().expect("the form of 0.2.0"), Offset::Sequence(SequenceNumber(7))];
        for offset in all.iter().map(|envelope| envelope.offset.clone()).chain(others) {
            assert_eq!(offset.to_string().parse(), Ok(offset.clone()));
            let json = serde_json::to_string(&offset).expect("is written");
            assert_eq!(serde_json::from_str::<Offset>(&json).expect("is read"), offset);
        }
        for text in [
            "",
            "sequence:",
            "sequence:x",
            "positions:",
            "positions:4,4=1",
            "positions:4,1=1,1=2",
            "positions:4,1",
            "positions:4@",
            "positions:4/3ff",
        ] {
            assert!(text.parse::<Offset>().is_err(), "{text}");
        }
        for foreign in [Offset::Sequence(SequenceNumber(1)), "positions:64,63=9".parse().expect("an offset")] {
            assert!(matches!(fixture.read.all_events(&foreign).await.err(), Some(Error::Invalid { .. })));
        }
    }
}

#[tokio::test]
async fn offset_beyond_the_end_of_one_shard_fails_the_whole_query() {
    for fixture in fixtures().await {
        fixture.persist(&ids_on_one_shard(1)[0], ["a green apple"]).await;
        let beyond = "positions:4,3=9".parse().expect("an offset");
        assert!(matches!(fixture.read.current_all_events(&beyond).await.err(), Some(Error::Invalid { .. })));
    }
}

#[tokio::test]
async fn split_slice_ranges_resume_from_the_offset_of_the_whole_range() {
    for fixture in fixtures().await {
        for journal in 0..40 {
            fixture.persist_numbered(&format!("j{journal}x"), 1..=2).await;
        }
        let after = async |slices, offset: &Offset| -> Vec<_> {
            let found = fixture.read.current_events_by_slices(None, slices, offset).await;
            found.expect("the query starts").try_collect().await.expect("is read")
        };
        let whole = after(0..=1023, &Offset::START).await;
        let (seen, rest) = whole.split_at(30);
        let mut parts = Vec::new();
        for slices in ReadJournal::slice_ranges(3) {
            parts.extend(after(slices, &seen[29].offset).await);
        }
        let [mut parts, mut rest] = [&parts[..], rest].map(|envelopes| envelopes.iter().map(text).collect::<Vec<_>>());
        parts.sort();
        rest.sort();
        assert_eq!(parts, rest);
    }
}

/// Across leader changes and broken connections, no event is lost or duplicated, and every offset resumes with exactly the
/// remaining events.
#[tokio::test]
async fn live_tag_stream_survives_leader_changes_and_resumes_from_every_offset() {
    let cluster = MemoryCairn::with_nodes(3);
    let fixture = Fixture::of(cluster.client());
    let mut green = fixture.read.events_by_tag("green", &Offset::START).await.expect("the query starts");
    cluster.break_streams_after(Some(3));
    let mut seen = Vec::new();
    for round in 0..6u16 {
        for name in ["a", "b", "c", "d"] {
            fixture.persist(name, ["a green apple", "a green banana", "no colour"]).await;
        }
        // The stream opens on its first poll.
        seen.extend(take(&mut green, 7).await);
        cluster.lead(round % 3);
        cluster.break_connections();
    }
    seen.extend(take(&mut green, 6).await);
    let key = |envelope: &Envelope<StoredEvent>| (envelope.persistence_id.clone(), envelope.sequence_number);
    let keys: Vec<_> = seen.iter().map(key).collect();
    assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), 48, "each once");
    for name in ["a", "b", "c", "d"] {
        let numbers: Vec<_> = keys.iter().filter(|(of, _)| of.as_str() == name).map(|(_, number)| number.0).collect();
        assert_eq!(numbers, (0..6).flat_map(|round| [round * 3 + 1, round * 3 + 2]).collect::<Vec<_>>(), "{name} in order");
    }
    for (index, envelope) in seen.iter().enumerate() {
        let mut rest = fixture.read.events_by_tag("green", &envelope.offset).await.expect("the query starts");
        let rest: BTreeSet<_> = take(&mut rest, 47 - index).await.iter().map(key).collect();
        assert_eq!(rest, keys[index + 1..].iter().cloned().collect(), "after {}", envelope.offset);
    }
}
