//! Readers take, and are sent little more than they take: all questions, on a connection that counts what comes.

use std::time::Duration;

use cairn_actor::query::{Envelopes, Offset, ReadJournal};
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, Event, NewEvent, Payload, PersistenceId, SequenceNumber, Write, WriterId};
use futures::stream::{self, StreamExt, TryStreamExt};

use crate::metered::Metered;
use crate::nodes::{Cluster, client_address};

const EVENTS: u64 = 2_048;
const EVENT_BYTES: usize = 8 * 1024;
const JOURNAL_BYTES: u64 = EVENTS * EVENT_BYTES as u64;
/// What may come that nobody has taken: the windows of a stream, and a page on each side.
const AHEAD_BYTES_MAX: u64 = JOURNAL_BYTES / 4;
/// How long nothing more must come.
const SILENCE: Duration = Duration::from_millis(300);

struct World {
    cairn: Cairn,
    meter: Metered,
    read: ReadJournal,
}

fn world() -> World {
    let cluster = MemoryCairn::with_nodes(3);
    let meter = Metered::new(cluster.clone());
    // Who writes is not counted.
    let reader = cluster.builder().connector(meter.clone()).seed(1).build().expect("builds");
    World { cairn: cluster.client(), meter, read: ReadJournal::new(reader) }
}

fn id(name: impl Into<String>) -> PersistenceId {
    PersistenceId::new(name.into()).expect("a name")
}

impl World {
    /// What a question sends when two of its events are taken, and that the others come when they are.
    async fn sends_what_is_taken(&self, question: &str, ask: impl AsyncFnOnce() -> Result<Envelopes, Error>) {
        let before = self.meter.bytes();
        let mut events = ask().await.expect("begins");
        let mut numbers = Vec::new();
        let take = async |events: &mut Envelopes, numbers: &mut Vec<u64>, count: u64| {
            for _ in 0..count {
                let envelope = events.try_next().await.expect("is read").expect("is there");
                numbers.push(envelope.sequence_number.0);
            }
        };
        take(&mut events, &mut numbers, 2).await;
        tokio::time::sleep(SILENCE).await;
        let ahead = self.meter.bytes() - before;
        assert!(ahead <= AHEAD_BYTES_MAX, "{question}: {ahead} bytes came for two events");
        take(&mut events, &mut numbers, EVENTS - 2).await;
        assert_eq!(numbers, (1..=EVENTS).collect::<Vec<_>>(), "{question}");
        let all = self.meter.bytes() - before;
        assert!(all >= JOURNAL_BYTES, "{question}: {all} bytes for all events: they are not counted");
    }
}

#[tokio::test]
async fn a_reader_that_waits_is_sent_no_more_than_a_little_ahead_whatever_it_asks() {
    every_question_sends_what_is_taken(&world()).await;
}

#[tokio::test]
async fn three_nodes_too_send_a_reader_that_waits_no_more_than_a_little_ahead() {
    let cluster = Cluster::of_calm_founders(3, 2).await;
    let builder = |seed| Cairn::builder().endpoints((1..=3).map(client_address)).seed(seed);
    let meter = Metered::new(cluster.node(1).connector());
    let cairn = builder(1).connector(cluster.node(1).connector()).build().expect("builds");
    let read = ReadJournal::new(builder(2).connector(meter.clone()).build().expect("builds"));
    every_question_sends_what_is_taken(&World { cairn, meter, read }).await;
}

async fn every_question_sends_what_is_taken(world: &World) {
    let name = id("long|1");
    let mut writer = world.cairn.journal_of(name.clone()).claim().await.expect("is claimed");
    for _ in 0..EVENTS / 4 {
        writer.append_all((0..4).map(|_| NewEvent::from(vec![7; EVENT_BYTES]).tagged("green"))).await.expect("is stored");
    }
    let (read, start, slices) = (&world.read, &Offset::START, 0..=1023);
    let all = 0..=SequenceNumber::MAX.0;
    let live = async || Ok(read.events_by_persistence_id(&name, all.clone()));
    world.sends_what_is_taken("events_by_persistence_id", live).await;
    let current = async || read.current_events_by_persistence_id(&name, all.clone()).await;
    world.sends_what_is_taken("current_events_by_persistence_id", current).await;
    world.sends_what_is_taken("events_by_tag", async || read.events_by_tag("green", start).await).await;
    world.sends_what_is_taken("current_events_by_tag", async || read.current_events_by_tag("green", start).await).await;
    let live = async || read.events_by_slices(Some("long"), slices.clone(), start).await;
    world.sends_what_is_taken("events_by_slices", live).await;
    let current = async || read.current_events_by_slices(Some("long"), slices.clone(), start).await;
    world.sends_what_is_taken("current_events_by_slices", current).await;
    world.sends_what_is_taken("all_events", async || read.all_events(start).await).await;
    world.sends_what_is_taken("current_all_events", async || read.current_all_events(start).await).await;
}

/// Journals that a page of names holds.
const PAGE: usize = 1_000;
const JOURNALS: usize = PAGE * 5 / 2;
/// So long that most of what is sent is names.
const NAME_BYTES: usize = 800;

/// Stores the first event of each journal.
async fn begin(cairn: &Cairn, names: impl IntoIterator<Item = String>) {
    let write = async |name: String| {
        let event = Event { sequence_number: SequenceNumber(1), payload: Payload::default(), ..Event::default() };
        let writer = WriterId::new("writer").expect("a name");
        let atomic_writes = vec![vec![event]];
        let write = Write { persistence_id: id(name), writer, epoch: None, after: None, atomic_writes };
        cairn.write(&write).await.expect("is answered").all_stored().expect("is stored");
    };
    stream::iter(names).for_each_concurrent(64, write).await;
}

fn names() -> impl Iterator<Item = String> {
    (0..JOURNALS).map(|index| format!("{index:0NAME_BYTES$}"))
}

#[tokio::test]
async fn of_names_that_are_asked_for_by_pages_one_page_at_a_time_is_sent() {
    let world = world();
    begin(&world.cairn, names()).await;
    let page_bytes = (PAGE * NAME_BYTES) as u64;
    let (mut found, mut sent) = (Vec::new(), Vec::new());
    let before = world.meter.bytes();
    while found.len() < JOURNALS {
        let page = world.read.persistence_ids_page(found.last(), PAGE).await.expect("is read");
        found.extend(page);
        tokio::time::sleep(SILENCE).await;
        sent.push((world.meter.bytes() - before) / page_bytes);
    }
    assert_eq!(sent, [1, 2, 2], "whole pages that were sent for one, two, and all names");
    assert!(found.iter().map(PersistenceId::as_str).eq(names()), "all of them, once each, in order");
}

#[tokio::test]
async fn a_reader_of_names_that_waits_is_sent_no_more_than_a_little_ahead() {
    let world = world();
    let count = 2 * AHEAD_BYTES_MAX as usize / NAME_BYTES;
    begin(&world.cairn, (0..count).map(|index| format!("{index:0NAME_BYTES$}"))).await;
    for is_live in [false, true] {
        let before = world.meter.bytes();
        let names = if is_live { world.read.persistence_ids().await } else { world.read.current_persistence_ids().await };
        let mut names = names.expect("begins");
        names.try_next().await.expect("is read").expect("is there");
        tokio::time::sleep(SILENCE).await;
        let ahead = world.meter.bytes() - before;
        assert!(ahead <= AHEAD_BYTES_MAX, "live: {is_live}; {ahead} bytes came for one name");
        assert_eq!(names.take(count - 1).try_collect::<Vec<_>>().await.expect("is read").len(), count - 1);
    }
}

#[tokio::test]
async fn for_a_few_names_no_more_than_these_are_sent() {
    let world = world();
    begin(&world.cairn, names().take(PAGE)).await;
    let before = world.meter.bytes();
    let page = world.read.persistence_ids_page(None, 10).await.expect("is read");
    assert!(page.iter().map(PersistenceId::as_str).eq(names().take(10)));
    let sent = world.meter.bytes() - before;
    assert!(sent < 20 * NAME_BYTES as u64, "{sent} bytes for ten names of {NAME_BYTES}");
}

#[tokio::test]
async fn a_name_that_came_after_the_start_is_not_among_the_current_ones_however_late_the_others_are_taken() {
    let world = world();
    begin(&world.cairn, names()).await;
    let mut asked = world.read.current_persistence_ids().await.expect("begins");
    let mut found = vec![asked.try_next().await.expect("is read").expect("is there")];
    begin(&world.cairn, (0..20).map(|index| format!("too late {index}"))).await;
    // One that was there loses what it had.
    let emptied = world.cairn.journal(names().nth(PAGE + 7).expect("is there")).expect("a name");
    emptied.delete_to(SequenceNumber::MAX, Deletion::Permanent).await.expect("is deleted");
    found.extend(asked.try_collect::<Vec<_>>().await.expect("is read"));
    found.sort();
    assert!(found.iter().map(PersistenceId::as_str).eq(names()), "all of them, once each");
    let live = world.read.persistence_ids().await.expect("begins").take(JOURNALS + 20);
    let live: Vec<_> = live.try_collect().await.expect("is read");
    assert_eq!(live.iter().filter(|name| name.as_str().starts_with("too late")).count(), 20, "a later question names them");
}

#[tokio::test]
async fn whoever_waits_for_new_names_is_sent_nothing_of_what_old_journals_get() {
    let world = world();
    let mut writer = world.cairn.journal("old").expect("a name").claim().await.expect("is claimed");
    writer.append("first").await.expect("is stored");
    let mut names = world.read.persistence_ids().await.expect("begins");
    assert_eq!(names.try_next().await.expect("is read"), Some(id("old")));
    tokio::time::sleep(SILENCE).await;
    let before = world.meter.bytes();
    for _ in 0..EVENTS {
        writer.append(vec![7; 16]).await.expect("is stored");
    }
    begin(&world.cairn, ["new".to_owned()]).await;
    assert_eq!(names.try_next().await.expect("is read"), Some(id("new")));
    let sent = world.meter.bytes() - before;
    // Now and then it is told how far it is.
    assert!(sent < EVENTS, "{sent} bytes were sent beside {EVENTS} events");
}
