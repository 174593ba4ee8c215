//! The read side on one and on three nodes, with several shards whose leaders are killed during the queries.

use std::collections::BTreeSet;

use cairn_actor::query::{Envelope, Envelopes, Offset, ReadJournal};
use cairn_actor::view::{View, ViewContext, ViewKind};
use cairn_actor::{ActorSystem, ReplyTo};
use cairn_client::{Cairn, JournalWriter, NewEvent, PersistenceId, SequenceNumber, StoredEvent};
use cairn_machine::Slice;
use cairn_testkit::{Cluster, client_address, eventually};
use futures::{StreamExt, TryStreamExt};
use tokio::task::JoinHandle;

use crate::common::{ASK_TIMEOUT, Text};

/// Each shard has its own leader.
const SHARDS: u16 = 4;
/// Enough journals to cover all shards.
const JOURNALS: usize = 12;
/// How often a leader is killed.
const KILLS: u16 = 4;

fn client_of_cluster(cluster: &Cluster) -> Cairn {
    let builder = Cairn::builder().endpoints(cluster.members.keys().copied().map(client_address));
    builder.connector(cluster.node(1).connector()).seed(1).build().expect("builds")
}

fn name(index: usize) -> PersistenceId {
    PersistenceId::new(format!("account-{index}")).expect("a valid id")
}

async fn writers(cairn: &Cairn) -> Vec<JournalWriter> {
    let mut writers = Vec::new();
    for index in 0..JOURNALS {
        writers.push(cairn.journal_of(name(index)).claim().await.expect("is claimed"));
    }
    writers
}

/// Appends two events to each journal. The first has the tag.
async fn write_round(writers: &mut [JournalWriter]) {
    for writer in writers {
        writer.append(NewEvent::from("a green apple").tagged("green")).await.expect("is stored");
        writer.append("a stone").await.expect("is stored");
    }
}

type Key = (PersistenceId, SequenceNumber);

fn key(envelope: &Envelope<StoredEvent>) -> Key {
    (envelope.persistence_id.clone(), envelope.sequence_number)
}

fn set(keys: &[Key]) -> BTreeSet<Key> {
    keys.iter().cloned().collect()
}

/// One round of writes before and one after each kill.
const ROUNDS: usize = KILLS as usize * 2;

/// Reads `count` events in a background task.
fn reading(mut events: Envelopes, count: usize) -> JoinHandle<Vec<Envelope<StoredEvent>>> {
    tokio::spawn(async move { events.by_ref().take(count).try_collect().await.expect("is read") })
}

/// The events of all rounds, in the order in which they were acknowledged.
fn written() -> Vec<Key> {
    let appends = (0..ROUNDS as u64).flat_map(|round| (0..JOURNALS).map(move |index| (name(index), round * 2)));
    appends.flat_map(|(name, before)| [1, 2].map(|more| (name.clone(), SequenceNumber(before + more)))).collect()
}

/// Asserts that each expected event arrived once, and in order among those with the same `common` key.
fn assert_in_order<Common: Ord>(seen: &[Envelope<StoredEvent>], mut expected: Vec<Key>, common: impl Fn(&Key) -> Common) {
    let mut seen: Vec<_> = seen.iter().map(key).collect();
    seen.sort_by_key(&common);
    expected.sort_by_key(&common);
    assert_eq!(seen, expected);
}

/// Asserts that a query from an event's offset returns exactly the events after it.
async fn assert_resumes(seen: &[Envelope<StoredEvent>], step: usize, after: impl AsyncFn(&Offset) -> Envelopes) {
    let keys: Vec<_> = seen.iter().map(key).collect();
    for (index, envelope) in seen.iter().enumerate().step_by(step) {
        let rest: Vec<_> = after(&envelope.offset).await.map_ok(|envelope| key(&envelope)).try_collect().await.expect("is read");
        assert_eq!((rest.len(), set(&rest)), (seen.len() - index - 1, set(&keys[index + 1..])), "after {}", envelope.offset);
    }
}

/// A view that records the sequence numbers of its events.
struct Numbers;

impl View for Numbers {
    type State = Vec<u64>;
    type Event = String;
    type Message = ReplyTo<Vec<u64>>;

    fn empty_state(&self) -> Vec<u64> {
        Vec::new()
    }

    fn apply(&mut self, seen: &mut Vec<u64>, _: &String, context: &mut ViewContext<Self::Message>) {
        seen.push(context.last_sequence_number().0);
    }

    fn handle(&mut self, seen: &mut Vec<u64>, reply_to: Self::Message, _: &mut ViewContext<Self::Message>) {
        reply_to.send(seen.clone());
    }
}

#[tokio::test]
async fn views_and_live_queries_survive_killed_leaders_and_resume() {
    assert_live_streams_survive_kills_and_resume(3).await;
}

#[tokio::test]
async fn views_and_live_queries_survive_the_restart_of_a_single_node() {
    assert_live_streams_survive_kills_and_resume(1).await;
}

async fn assert_live_streams_survive_kills_and_resume(nodes: u64) {
    let mut cluster = Cluster::bootstrap(nodes, SHARDS).await;
    let cairn = client_of_cluster(&cluster);
    let read = ReadJournal::new(cairn.clone());
    let mut writers = writers(&cairn).await;
    let green = read.events_by_tag("green", &Offset::START).await.expect("the query starts");
    let green = reading(green, ROUNDS * JOURNALS);
    let sliced = read.events_by_slices(None, 0..=1023, &Offset::START).await.expect("the query starts");
    let sliced = reading(sliced, ROUNDS * JOURNALS * 2);
    // Each stream ends at its upper bound.
    let journal = |index| reading(read.events_by_persistence_id(&name(index), 1..=ROUNDS as u64 * 2), usize::MAX);
    let journals: Vec<_> = (0..JOURNALS).map(journal).collect();
    let (system, kind) = (ActorSystem::new(cairn.clone()), ViewKind::new(|_| Numbers, Text));
    let view = |index| system.spawn_view(&kind, name(index).as_str(), format!("view-{index}")).expect("valid ids");
    let views: Vec<_> = (0..JOURNALS).map(view).collect();
    for kill in 0..KILLS {
        write_round(&mut writers).await;
        let leader = cluster.leader(kill % SHARDS).await;
        cluster.kill(leader);
        if nodes == 1 {
            cluster.start_all().await;
        }
        write_round(&mut writers).await;
        cluster.start_all().await;
    }
    let (green, sliced) = (green.await.expect("no panic"), sliced.await.expect("no panic"));
    let mut of_journals = Vec::new();
    for journal in journals {
        of_journals.extend(journal.await.expect("no panic"));
    }
    // The first event of each round has the tag.
    let tagged = written().into_iter().step_by(2).collect();
    let shard = |(name, _): &Key| Slice::of(name).shard(SHARDS);
    assert_in_order(&green, tagged, shard);
    assert_in_order(&sliced, written(), shard);
    assert_in_order(&of_journals, written(), |(name, _)| name.clone());
    for view in views {
        // The view is updated by pushes alone.
        let all_seen = async || {
            Some(view.ask(ASK_TIMEOUT, |to| to).await.expect("the view replies")).filter(|seen| seen.len() >= ROUNDS * 2)
        };
        assert_eq!(eventually("the view has received all events", all_seen).await, Vec::from_iter(1..=ROUNDS as u64 * 2));
    }
    assert_resumes(&green, 1, async |offset| read.current_events_by_tag("green", offset).await.expect("the query starts")).await;
    let slices = async |offset: &Offset| read.current_events_by_slices(None, 0..=1023, offset).await.expect("the query starts");
    assert_resumes(&sliced, 5, slices).await;
}

#[tokio::test]
async fn live_persistence_ids_survive_killed_leaders_without_duplicates() {
    let mut cluster = Cluster::bootstrap(3, SHARDS).await;
    let cairn = client_of_cluster(&cluster);
    let mut writers = writers(&cairn).await;
    write_round(&mut writers).await;
    let mut names = ReadJournal::new(cairn.clone()).persistence_ids().await.expect("the query starts");
    let open = async |name: String| {
        let mut writer = cairn.journal(name).expect("a valid id").claim().await.expect("is claimed");
        writer.append("opened").await.expect("is stored");
    };
    let expected: Vec<String> = (0..KILLS).flat_map(|kill| [format!("before-{kill}"), format!("during-{kill}")]).collect();
    let count = JOURNALS + expected.len();
    let named = tokio::spawn(async move {
        let named: Vec<_> = names.by_ref().take(count).try_collect().await.expect("is read");
        (named, names)
    });
    for kill in 0..KILLS {
        open(format!("before-{kill}")).await;
        let leader = cluster.leader(kill % SHARDS).await;
        cluster.kill(leader);
        open(format!("during-{kill}")).await;
        write_round(&mut writers).await;
        cluster.start(leader).await;
        cluster.all_ready().await;
    }
    let (named, mut names) = named.await.expect("no panic");
    let named: BTreeSet<String> = named.into_iter().map(|name| name.as_str().to_owned()).collect();
    assert_eq!(named.len(), count, "each once");
    assert!(expected.iter().all(|name| named.contains(name)), "{named:?}");
    open("last".to_owned()).await;
    assert_eq!(
        names.try_next().await.expect("is read").expect("a live query does not end").as_str(),
        "last",
        "no id was repeated"
    );
}

#[tokio::test]
async fn current_queries_end_at_their_start_state_and_ids_are_not_repeated() {
    let cluster = Cluster::bootstrap(3, SHARDS).await;
    let cairn = client_of_cluster(&cluster);
    let read = ReadJournal::new(cairn.clone());
    let mut writers = writers(&cairn).await;
    write_round(&mut writers).await;
    let all = read.current_all_events(&Offset::START).await.expect("the query starts");
    let green = read.current_events_by_tag("green", &Offset::START).await.expect("the query starts");
    let slices = read.current_events_by_slices(None, 0..=1023, &Offset::START).await.expect("the query starts");
    let mut names = read.persistence_ids().await.expect("the query starts");
    let known: BTreeSet<_> = names.by_ref().take(JOURNALS).try_collect().await.expect("is read");
    assert_eq!(known.len(), JOURNALS);
    write_round(&mut writers).await;
    let count = async |envelopes: Envelopes| envelopes.try_collect::<Vec<_>>().await.expect("is read").len();
    assert_eq!((count(all).await, count(green).await, count(slices).await), (2 * JOURNALS, JOURNALS, 2 * JOURNALS));
    let mut new = cairn.journal("account-new").expect("a valid id").claim().await.expect("is claimed");
    new.append("opened").await.expect("is stored");
    let name = names.try_next().await.expect("is read").expect("a live query does not end");
    assert_eq!(name.as_str(), "account-new", "no id was repeated");
}
