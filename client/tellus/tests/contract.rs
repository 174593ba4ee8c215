//! Runs tellus's own store contract tests in memory, on an embedded node, and on three nodes whose leader is killed.

use std::num::NonZeroUsize;
use std::time::Duration;

use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Cairn, Criteria, Deletion, Error, SequenceNumber};
use cairn_machine::Command;
use cairn_node::Node;
use cairn_tellus::{CairnStore, StoreError};
use cairn_testkit::{Cluster, client_address, client_of, eventually};
use tellus::persistence_tests::{event_store_contract, snapshot_store_contract, snapshot_with_event_tail};
use tellus::{AppendError, EncodedEvent, EncodedSnapshot, EventStore, PersistenceId, SchemaVersion, SeqNo, SnapshotStore};

async fn whole_contract(store: CairnStore) {
    event_store_contract(store.clone()).await;
    snapshot_store_contract(store.clone()).await;
    snapshot_with_event_tail(store.clone(), store).await;
}

#[tokio::test]
async fn in_memory_store_passes_the_contract() {
    whole_contract(CairnStore::new(MemoryCairn::with_nodes(3).client())).await;
}

#[tokio::test]
async fn embedded_node_passes_the_contract() {
    let folder = tempfile::tempdir().expect("a folder");
    let node = Node::embedded(Some(folder.path().join("data"))).await.expect("starts");
    whole_contract(CairnStore::new(client_of(&node).await)).await;
    node.shutdown().await;
}

fn client_of_cluster(cluster: &Cluster) -> Cairn {
    let builder = Cairn::builder().endpoints((1..=3).map(client_address));
    builder.connector(cluster.node(1).connector()).build().expect("builds")
}

#[tokio::test]
async fn three_nodes_pass_the_contract_across_leader_failures() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    let store = CairnStore::new(client_of_cluster(&cluster));
    whole_contract(store.clone()).await;
    for shard in [0, 1, 0] {
        let leader = cluster.leader(shard).await;
        cluster.kill(leader);
        whole_contract(store.clone()).await;
        cluster.start(leader).await;
        cluster.all_ready().await;
    }
}

fn id() -> PersistenceId {
    PersistenceId::new("device", "left").expect("the segments are valid")
}

fn event(text: &str) -> EncodedEvent {
    let schema_version = SchemaVersion::new(3);
    EncodedEvent { manifest: "a#b".into(), schema_version, payload: text.as_bytes().to_vec() }
}

#[tokio::test]
async fn identical_appends_from_two_incarnations_conflict() {
    let store = CairnStore::with_seed(MemoryCairn::new().client(), 1);
    store.append(&id(), SeqNo::ZERO, vec![event("on")]).await.expect("is stored");
    let again = store.append(&id(), SeqNo::ZERO, vec![event("on")]).await;
    assert!(matches!(again, Err(AppendError::Conflict)), "{again:?}");
}

#[tokio::test]
async fn append_with_lost_responses_succeeds_and_is_stored_once() {
    let cluster = MemoryCairn::new();
    let mut lost = 0;
    cluster.inject(move |command| {
        lost += 1;
        if matches!(command, Command::Write(_)) && lost <= 3 { Fault::LoseAnswer } else { Fault::None }
    });
    let store = CairnStore::with_seed(cluster.client(), 1);
    store.append(&id(), SeqNo::ZERO, vec![event("on"), event("off")]).await.expect("is stored");
    let read = store.read(&id(), SeqNo::ZERO, NonZeroUsize::new(9).expect("is not zero")).await.expect("is read");
    let read: Vec<_> = read.into_iter().map(|stored| (stored.seq_no, stored.event)).collect();
    assert_eq!(read, [(SeqNo::ZERO, event("on")), (SeqNo::new(1), event("off"))]);
}

fn snapshot(covered: u8) -> EncodedSnapshot {
    EncodedSnapshot { manifest: "state".into(), schema_version: SchemaVersion::new(1), payload: vec![covered] }
}

#[tokio::test(start_paused = true)]
async fn broken_read_stream_is_an_error_and_not_a_truncated_journal() {
    let cluster = MemoryCairn::new();
    let store = CairnStore::with_seed(cluster.client(), 1);
    store.append(&id(), SeqNo::ZERO, vec![event("on")]).await.expect("is stored");
    cluster.break_streams_after(Some(0));
    store.read(&id(), SeqNo::ZERO, NonZeroUsize::MAX).await.expect_err("the stream breaks before the first event");
    cluster.break_streams_after(None);
    assert_eq!(store.read(&id(), SeqNo::ZERO, NonZeroUsize::MAX).await.expect("is read").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn unknown_append_or_save_outcome_is_an_error_and_keeps_the_old_snapshot() {
    let cluster = MemoryCairn::new();
    let store = CairnStore::with_seed(cluster.client(), 1);
    store.append(&id(), SeqNo::ZERO, vec![event("on")]).await.expect("is stored");
    store.save(&id(), SeqNo::new(1), snapshot(1)).await.expect("is saved");
    cluster.inject(|command| if matches!(command, Command::DeleteSnapshots(_)) { Fault::None } else { Fault::LoseRequest });
    let appended = store.append(&id(), SeqNo::new(1), vec![event("off")]).await;
    assert!(matches!(appended, Err(AppendError::Store(StoreError::Cairn(Error::Unknown { .. })))), "{appended:?}");
    store.save(&id(), SeqNo::new(2), snapshot(2)).await.expect_err("the request is lost");
    cluster.inject(|_| Fault::None);
    assert_eq!(store.load(&id()).await.expect("is loaded").expect("the first is there").snapshot.payload, [1]);
}

#[tokio::test]
async fn read_includes_a_canceled_append_that_reached_the_log() {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    let leader = cluster.leader(0).await;
    let store = CairnStore::new(client_of(cluster.node(leader)).await);
    store.append(&id(), SeqNo::ZERO, vec![event("on")]).await.expect("is stored");
    // The two remaining nodes can confirm reads, but cannot commit while the leader's disk is stalled.
    cluster.kill((1..=3).find(|id| *id != leader).expect("three nodes"));
    let fs = cluster.members[&leader].memory_fs();
    let (id, last) = (id(), || cluster.node(leader).status()[0].last);
    let before = last();
    fs.hold_syncs(true);
    tokio::select! {
        answer = store.append(&id, SeqNo::new(1), vec![event("off")]) => panic!("{answer:?}"),
        () = eventually("it is in the log", async || (last() > before).then_some(())) => {}
    }
    let release = async {
        tokio::time::sleep(Duration::from_millis(200)).await;
        fs.hold_syncs(false);
    };
    let (read, ()) = tokio::join!(store.read(&id, SeqNo::ZERO, NonZeroUsize::MAX), release);
    assert_eq!(read.expect("is read").len(), 2);
}

#[tokio::test]
async fn deleted_events_are_not_mistaken_for_the_end_of_the_journal() {
    let cairn = MemoryCairn::new().client();
    let store = CairnStore::with_seed(cairn.clone(), 1);
    store.append(&id(), SeqNo::ZERO, vec![event("on"), event("off")]).await.expect("is stored");
    let journal = cairn.journal(id().to_string()).expect("a valid id");
    journal.delete_to(SequenceNumber(2), Deletion::Logical).await.expect("are deleted");
    let read = store.read(&id(), SeqNo::new(1), NonZeroUsize::MIN).await;
    assert!(matches!(read, Err(StoreError::Cairn(Error::Gone { .. }))), "{read:?}");
    assert!(store.read(&id(), SeqNo::new(2), NonZeroUsize::MIN).await.expect("nothing is missing there").is_empty());
}

#[tokio::test]
async fn append_after_the_maximum_sequence_number_is_invalid() {
    let store = CairnStore::with_seed(MemoryCairn::new().client(), 1);
    let appended = store.append(&id(), SeqNo::new(u64::MAX), vec![event("on")]).await;
    assert!(matches!(appended, Err(AppendError::Store(StoreError::Cairn(Error::Invalid { .. })))), "{appended:?}");
}

#[tokio::test]
async fn only_the_newest_snapshot_is_kept() {
    let cairn = MemoryCairn::new().client();
    let store = CairnStore::with_seed(cairn.clone(), 1);
    for covered in [0, 3, 6] {
        store.save(&id(), SeqNo::new(covered.into()), snapshot(covered)).await.expect("is saved");
        let left = cairn.journal("device/left").expect("a valid id").snapshots(Criteria::LATEST).await.expect("is listed");
        assert_eq!(left.iter().map(|info| info.sequence_number.0).collect::<Vec<_>>(), [u64::from(covered)]);
    }
}

#[tokio::test]
async fn foreign_events_are_an_error() {
    let cairn = MemoryCairn::new().client();
    cairn
        .journal("device/left")
        .expect("a valid id")
        .claim()
        .await
        .expect("is claimed")
        .append("foreign")
        .await
        .expect("is stored");
    let store = CairnStore::with_seed(cairn, 1);
    let read = store.read(&id(), SeqNo::ZERO, NonZeroUsize::MIN).await;
    assert!(matches!(read, Err(StoreError::Foreign { .. })), "{read:?}");
}
