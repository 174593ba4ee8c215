//! Back-pressure on the read side: for every query, the server sends little more than the reader consumes. The connection counts
//! the received bytes.

use std::time::Duration;

use cairn_actor::query::{Envelopes, Offset, ReadJournal};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, Event, NewEvent, Payload, PersistenceId, SequenceNumber, Write, WriterId};
use cairn_testkit::{Cluster, client_address};
use futures::stream::{self, StreamExt, TryStreamExt};

use crate::metered::Metered;

const EVENTS: u64 = 2_048;
const EVENT_BYTES: usize = 8 * 1024;
const JOURNAL_BYTES: u64 = EVENTS * EVENT_BYTES as u64;
/// Allowed read-ahead: the stream's flow control windows, plus one page on each side.
const AHEAD_BYTES_MAX: u64 = JOURNAL_BYTES / 4;
/// How long to wait for read-ahead to stop.
const QUIET_PERIOD: Duration = Duration::from_millis(300);

struct Fixture {
    cairn: Cairn,
    meter: Metered,
    read: ReadJournal,
}

fn fixture() -> Fixture {
    let cluster = MemoryCairn::with_nodes(3);
    let meter = Metered::new(cluster.clone());
    // The writer's traffic is not counted.
    let reader = cluster.builder().connector(meter.clone()).seed(1).build().expect("builds");
    Fixture { cairn: cluster.client(), meter, read: ReadJournal::new(reader) }
}

fn id(name: impl Into<String>) -> PersistenceId {
    PersistenceId::new(name.into()).expect("a valid id")
}

impl Fixture {
    /// Checks the read-ahead after two events are consumed, then checks that the remaining events arrive.
    async fn assert_bounded_read_ahead(&self, query: &str, ask: impl AsyncFnOnce() -> Result<Envelopes, Error>) {
        let before = self.meter.bytes();
        let mut events = ask().await.expect("the query starts");
        let mut numbers = Vec::new();
        let take = async |events: &mut Envelopes, numbers: &mut Vec<u64>, count: u64| {
            for _ in 0..count {
                let envelope = events.try_next().await.expect("is read").expect("an item exists");
                numbers.push(envelope.sequence_number.0);
            }
        };
        take(&mut events, &mut numbers, 2).await;
        tokio::time::sleep(QUIET_PERIOD).await;
        let ahead = self.meter.bytes() - before;
        assert!(ahead <= AHEAD_BYTES_MAX, "{query}: received {ahead} bytes for two events");
        take(&mut events, &mut numbers, EVENTS - 2).await;
        assert_eq!(numbers, (1..=EVENTS).collect::<Vec<_>>(), "{query}");
        let all = self.meter.bytes() - before;
        assert!(all >= JOURNAL_BYTES, "{query}: only {all} bytes were counted for all events");
    }
}

#[tokio::test]
async fn read_ahead_is_bounded_for_every_query() {
    assert_every_query_has_bounded_read_ahead(&fixture()).await;
}

#[tokio::test]
async fn read_ahead_is_bounded_on_three_nodes() {
    let cluster = Cluster::bootstrap_stable(3, 2).await;
    let builder = |seed| Cairn::builder().endpoints((1..=3).map(client_address)).seed(seed);
    let meter = Metered::new(cluster.node(1).connector());
    let cairn = builder(1).connector(cluster.node(1).connector()).build().expect("builds");
    let read = ReadJournal::new(builder(2).connector(meter.clone()).build().expect("builds"));
    assert_every_query_has_bounded_read_ahead(&Fixture { cairn, meter, read }).await;
}

async fn assert_every_query_has_bounded_read_ahead(fixture: &Fixture) {
    let name = id("long|1");
    let mut writer = fixture.cairn.journal_of(name.clone()).claim().await.expect("is claimed");
    for _ in 0..EVENTS / 4 {
        writer.append_all((0..4).map(|_| NewEvent::from(vec![7; EVENT_BYTES]).tagged("green"))).await.expect("is stored");
    }
    let (read, start, slices) = (&fixture.read, &Offset::START, 0..=1023);
    let all = 0..=SequenceNumber::MAX.0;
    let live = async || Ok(read.events_by_persistence_id(&name, all.clone()));
    fixture.assert_bounded_read_ahead("events_by_persistence_id", live).await;
    let current = async || read.current_events_by_persistence_id(&name, all.clone()).await;
    fixture.assert_bounded_read_ahead("current_events_by_persistence_id", current).await;
    fixture.assert_bounded_read_ahead("events_by_tag", async || read.events_by_tag("green", start).await).await;
    fixture.assert_bounded_read_ahead("current_events_by_tag", async || read.current_events_by_tag("green", start).await).await;
    let live = async || read.events_by_slices(Some("long"), slices.clone(), start).await;
    fixture.assert_bounded_read_ahead("events_by_slices", live).await;
    let current = async || read.current_events_by_slices(Some("long"), slices.clone(), start).await;
    fixture.assert_bounded_read_ahead("current_events_by_slices", current).await;
    fixture.assert_bounded_read_ahead("all_events", async || read.all_events(start).await).await;
    fixture.assert_bounded_read_ahead("current_all_events", async || read.current_all_events(start).await).await;
}

#[tokio::test]
async fn query_for_an_entity_type_is_not_sent_other_types() {
    let fixture = fixture();
    for (name, bytes) in [("other|1", 8 * EVENT_BYTES), ("wanted|1", 1)] {
        let mut writer = fixture.cairn.journal_of(id(name)).claim().await.expect("is claimed");
        writer.append(vec![7; bytes]).await.expect("is stored");
    }
    let events = fixture.read.current_events_by_slices(Some("wanted"), 0..=1023, &Offset::START).await;
    assert_eq!(events.expect("the query starts").try_collect::<Vec<_>>().await.expect("is read").len(), 1);
    assert!(fixture.meter.bytes() < EVENT_BYTES as u64, "{} bytes were sent", fixture.meter.bytes());
}

/// Persistence ids per page.
const PAGE: usize = 1_000;
const JOURNALS: usize = PAGE * 5 / 2;
/// Long enough that ids dominate the traffic.
const NAME_BYTES: usize = 800;

/// Stores the first event of each journal.
async fn begin(cairn: &Cairn, names: impl IntoIterator<Item = String>) {
    let write = async |name: String| {
        let event = Event { sequence_number: SequenceNumber(1), payload: Payload::default(), ..Event::default() };
        let writer = WriterId::new("writer").expect("a valid id");
        let atomic_writes = vec![vec![event]];
        let write = Write { persistence_id: id(name), writer, epoch: None, after: None, atomic_writes };
        cairn.write(&write).await.expect("a response arrives").all_stored().expect("is stored");
    };
    stream::iter(names).for_each_concurrent(64, write).await;
}

fn names() -> impl Iterator<Item = String> {
    (0..JOURNALS).map(|index| format!("{index:0NAME_BYTES$}"))
}

#[tokio::test]
async fn paged_ids_are_sent_one_page_at_a_time() {
    let fixture = fixture();
    begin(&fixture.cairn, names()).await;
    let page_bytes = (PAGE * NAME_BYTES) as u64;
    let (mut found, mut sent) = (Vec::new(), Vec::new());
    let before = fixture.meter.bytes();
    while found.len() < JOURNALS {
        let page = fixture.read.persistence_ids_page(found.last(), PAGE).await.expect("is read");
        found.extend(page);
        tokio::time::sleep(QUIET_PERIOD).await;
        sent.push((fixture.meter.bytes() - before) / page_bytes);
    }
    assert_eq!(sent, [1, 2, 2], "full pages sent after the first, second and last request");
    assert!(found.iter().map(PersistenceId::as_str).eq(names()), "all of them, once each, in order");
}

#[tokio::test]
async fn read_ahead_of_persistence_ids_is_bounded() {
    let fixture = fixture();
    let count = 2 * AHEAD_BYTES_MAX as usize / NAME_BYTES;
    begin(&fixture.cairn, (0..count).map(|index| format!("{index:0NAME_BYTES$}"))).await;
    for is_live in [false, true] {
        let before = fixture.meter.bytes();
        let names = if is_live { fixture.read.persistence_ids().await } else { fixture.read.current_persistence_ids().await };
        let mut names = names.expect("the query starts");
        names.try_next().await.expect("is read").expect("an item exists");
        tokio::time::sleep(QUIET_PERIOD).await;
        let ahead = fixture.meter.bytes() - before;
        assert!(ahead <= AHEAD_BYTES_MAX, "live: {is_live}; received {ahead} bytes for one id");
        assert_eq!(names.take(count - 1).try_collect::<Vec<_>>().await.expect("is read").len(), count - 1);
    }
}

#[tokio::test]
async fn small_page_sends_only_the_requested_ids() {
    let fixture = fixture();
    begin(&fixture.cairn, names().take(PAGE)).await;
    let before = fixture.meter.bytes();
    let page = fixture.read.persistence_ids_page(None, 10).await.expect("is read");
    assert!(page.iter().map(PersistenceId::as_str).eq(names().take(10)));
    let sent = fixture.meter.bytes() - before;
    assert!(sent < 20 * NAME_BYTES as u64, "{sent} bytes for ten names of {NAME_BYTES}");
}

#[tokio::test]
async fn id_created_after_the_start_is_not_returned_to_a_slow_current_query() {
    let fixture = fixture();
    begin(&fixture.cairn, names()).await;
    let mut asked = fixture.read.current_persistence_ids().await.expect("the query starts");
    let mut found = vec![asked.try_next().await.expect("is read").expect("an item exists")];
    begin(&fixture.cairn, (0..20).map(|index| format!("too late {index}"))).await;
    // Delete all events of an existing journal.
    let emptied = fixture.cairn.journal(names().nth(PAGE + 7).expect("an item exists")).expect("a valid id");
    emptied.delete_to(SequenceNumber::MAX, Deletion::Permanent).await.expect("is deleted");
    found.extend(asked.try_collect::<Vec<_>>().await.expect("is read"));
    found.sort();
    assert!(found.iter().map(PersistenceId::as_str).eq(names()), "all of them, once each");
    let live = fixture.read.persistence_ids().await.expect("the query starts").take(JOURNALS + 20);
    let live: Vec<_> = live.try_collect().await.expect("is read");
    assert_eq!(live.iter().filter(|name| name.as_str().starts_with("too late")).count(), 20, "a later query lists them");
}

#[tokio::test]
async fn live_id_query_is_not_sent_events_of_existing_journals() {
    let fixture = fixture();
    let mut writer = fixture.cairn.journal("old").expect("a valid id").claim().await.expect("is claimed");
    writer.append("first").await.expect("is stored");
    let mut names = fixture.read.persistence_ids().await.expect("the query starts");
    assert_eq!(names.try_next().await.expect("is read"), Some(id("old")));
    tokio::time::sleep(QUIET_PERIOD).await;
    let before = fixture.meter.bytes();
    for _ in 0..EVENTS {
        writer.append(vec![7; 16]).await.expect("is stored");
    }
    begin(&fixture.cairn, ["new".to_owned()]).await;
    assert_eq!(names.try_next().await.expect("is read"), Some(id("new")));
    let sent = fixture.meter.bytes() - before;
    // Only occasional progress updates are sent.
    assert!(sent < EVENTS, "{sent} bytes were sent beside {EVENTS} events");
}
