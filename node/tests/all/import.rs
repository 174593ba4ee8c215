//! Original times and writers, reads by time, and the version gate that imports pass.

use std::sync::Arc;

use cairn_api::v1::{self, Failure, Reason};
use cairn_client::Cairn;
use cairn_machine::{Command, Decision, Position, ShardId, Timestamp};
use cairn_node::internals::{ApplyView, CairnStateMachine, StateMachine};
use cairn_storage::StoreError;
use cairn_testkit::{
    Cluster, Disk, client_of, eventually, joining_settings, peer_address, reason, slow_elections, write_request,
};
use futures::TryStreamExt;
use tonic::Status;

/// The state machine of release 0.2.0.
pub struct Version1;

impl StateMachine for Version1 {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        assert_eq!(command.version(), 1, "an old node got a new command");
        CairnStateMachine.decide(view, command, moment)
    }

    fn version(&self) -> u16 {
        1
    }
}

pub fn import_request(id: &str, number: i64, time: i64) -> v1::ImportRequest {
    let origin = v1::Origin { timestamp_micros: Some(time), writer_id: Some(format!("old-{time}")) };
    v1::ImportRequest { write: Some(write_request(id, number, b"x").into()), origins: vec![origin], ..Default::default() }
}

/// Stores one event without an origin, and deletes it.
pub fn deleted_request(id: &str, number: i64, removed_to: i64) -> v1::ImportRequest {
    v1::ImportRequest { origins: Vec::new(), deleted_to: number, removed_to, ..import_request(id, number, 0) }
}

async fn import(cluster: &Cluster, node: u64, request: v1::ImportRequest) -> Result<v1::WriteResponse, Status> {
    Ok(cluster.journal(node).import(request).await?.into_inner())
}

/// Waits for a failure that retrying cannot fix, and returns its message.
async fn refusal<T>(call: impl AsyncFn() -> Result<T, Status>) -> String {
    let failure = async || {
        Failure::from_status(&call().await.err().expect("it is not admitted"))
            .filter(|failure| failure.reason() == Reason::Unsafe)
    };
    eventually("it is refused", failure).await.message
}

async fn times_read(cairn: &Cairn, since: i64, until: i64) -> [Vec<i64>; 2] {
    let (since, until) = (Timestamp(since), Timestamp(until));
    let read = cairn.journal("a").unwrap().read(..).since(since).until(until).start().into_stream();
    let subscribed = cairn.subscribe().since(since).until(until).current().start().into_stream();
    let read = read.map_ok(|stored| stored.timestamp.0).try_collect().await.unwrap();
    [read, subscribed.map_ok(|event| event.stored.timestamp.0).try_collect().await.unwrap()]
}

#[tokio::test]
async fn origins_are_stored_as_data_and_reads_by_time_are_exact() {
    let mut cluster = Cluster::bootstrap_stable(1, 1).await;
    let times = [50, 10, 40, 20, 60, 30];
    for (number, time) in (1..).zip(times) {
        let stored = import(&cluster, 1, import_request("a", number, time)).await.unwrap();
        assert_eq!(import(&cluster, 1, import_request("a", number, time)).await.unwrap(), stored, "a retry is recognized");
    }
    cluster.kill(1);
    cluster.start_all().await;
    let cairn = client_of(cluster.node(1)).await;
    assert_eq!(cairn.journal("a").unwrap().highest().await.unwrap().writer.as_str(), "writer", "the importer holds the journal");
    let replayed: Vec<_> = cairn.journal("a").unwrap().replay(..).start().into_stream().try_collect().await.unwrap();
    let origins = replayed.iter().map(|stored| (stored.timestamp.0, stored.writer.as_str().to_owned()));
    assert_eq!(Vec::from_iter(origins), times.map(|time| (time, format!("old-{time}"))));
    for (since, until) in [(20, 40), (60, 60), (0, 9), (61, i64::MAX), (i64::MIN, i64::MAX)] {
        let expected = Vec::from_iter(times.into_iter().filter(|time| (since..=until).contains(time)));
        assert_eq!(times_read(&cairn, since, until).await, [expected.clone(), expected]);
    }
    let last = cairn.journal("a").unwrap().read(..).until(Timestamp(25)).last(1).start().next().await.unwrap();
    assert_eq!(last.unwrap().timestamp, Timestamp(20));
    for (time, position) in [(0, 0), (50, 0), (51, 4), (61, 6)] {
        assert_eq!(cairn.offset_at(Timestamp(time)).await.unwrap().positions().unwrap().1[0].0, position, "{time}");
    }
}

#[tokio::test]
async fn future_time_missing_origin_and_swapped_marks_are_refused() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let too_few = v1::ImportRequest { origins: Vec::new(), ..import_request("a", 1, 1) };
    for request in [
        import_request("a", 1, i64::MAX / 2),
        import_request("a", 1, -1),
        too_few,
        deleted_request("a", 1, 2),
        deleted_request("a", 1, -1),
    ] {
        assert_eq!(reason(import(&cluster, 1, request).await), Reason::Invalid);
    }
    assert_eq!(cluster.status(1).await.shard_states[0].state_machine_version, 1);
}

#[tokio::test]
async fn live_readers_never_get_an_event_that_is_imported_as_deleted() {
    let mut cluster = Cluster::bootstrap_stable(1, 1).await;
    let cairn = client_of(cluster.node(1)).await;
    let mut subscribed = cairn.subscribe().start();
    let mut of_shard = cairn.follow_shard(ShardId(0), Position(0)).start();
    let mut of_journal = cairn.journal("a").unwrap().follow(1);
    // The readers are at the tail once they have the first event.
    for number in (1..=40).step_by(3) {
        import(&cluster, 1, import_request("a", number, 5)).await.unwrap();
        let got = [
            subscribed.next().await.unwrap().unwrap().stored,
            of_shard.next().await.unwrap().unwrap().stored,
            of_journal.next().await.unwrap().unwrap(),
        ];
        assert_eq!(got.map(|stored| stored.event.sequence_number.to_wire()), [number; 3]);
        for request in [deleted_request("a", number + 1, number + 1), deleted_request("a", number + 2, 0)] {
            let stored = import(&cluster, 1, request.clone()).await.unwrap();
            assert_eq!(import(&cluster, 1, request).await.unwrap(), stored, "a retry is recognized");
        }
    }
    cluster.kill(1);
    cluster.start_all().await;
    let head = client_of(cluster.node(1)).await.journal("a").unwrap().highest().await.unwrap();
    assert_eq!([head.highest.0, head.deleted_to.0, head.removed_to.0], [42, 42, 41]);
}

#[tokio::test]
async fn old_node_joins_no_shard_once_one_has_a_new_command() {
    // One in each shard.
    for id in ["a", "zz"] {
        let mut cluster = Cluster::bootstrap_stable(1, 2).await;
        import(&cluster, 1, import_request(id, 1, 5)).await.unwrap();
        cluster.add(joining_settings(2, 2), Disk::memory());
        cluster.member(2).customize(|components| components.state_machine = Arc::new(Version1));
        cluster.start(2).await;
        let message = refusal(async || cluster.admin(1).add(v1::AddRequest { peer_address: peer_address(2) }).await).await;
        assert!(message.contains("upgrade the node first"), "{message}");
        assert_eq!(cluster.status(1).await.nodes.len(), 1);
    }
}

#[tokio::test]
async fn audit_entry_of_a_replacement_does_not_prevent_its_rollback() {
    let mut cluster = Cluster::bootstrap_stable(1, 1).await;
    cluster.add(joining_settings(2, 1), Disk::memory());
    cluster.member(2).customize(|components| components.state_machine = Arc::new(Version1));
    cluster.start(2).await;
    cluster.admin(1).replace(v1::ReplaceRequest { node_id: 1, peer_address: peer_address(2) }).await.unwrap();
    assert_eq!(cluster.status(2).await.shard_states[0].state_machine_version, 1);
}

#[tokio::test]
async fn import_waits_until_every_member_has_reported_its_version() {
    let mut cluster = Cluster::of_members(3, 1, |_| Disk::memory(), slow_elections);
    cluster.member(3).customize(|components| components.state_machine = Arc::new(Version1));
    cluster.start_all().await;
    for node in 1..=3 {
        let message = refusal(async || import(&cluster, node, import_request("a", 1, 5)).await).await;
        assert!(message.contains("node 3 has version 1"), "{message}");
        refusal(async || import(&cluster, node, deleted_request("a", 1, 0)).await).await;
    }
    cluster.write("plain", 1, b"x").await;

    cluster.stop(3).await;
    let leader = cluster.leader(0).await;
    assert!(import(&cluster, leader, import_request("a", 1, 5)).await.is_err(), "the stopped node may still be old");
    cluster.member(3).customize(|components| components.state_machine = Arc::new(CairnStateMachine));
    cluster.start_all().await;
    eventually("it is admitted", async || import(&cluster, 3, import_request("a", 1, 5)).await.ok()).await;

    // The version is in the log, so it outlasts a restart and needs no report from a member that is down.
    (1..=3).for_each(|node| cluster.kill(node));
    cluster.start_all().await;
    cluster.kill(3);
    eventually("it is admitted", async || import(&cluster, 1, import_request("a", 2, 6)).await.ok()).await;
}
