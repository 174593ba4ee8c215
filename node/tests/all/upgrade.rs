//! The gate for new commands during a rolling upgrade, and `FinishUpgrade`.

use std::sync::Arc;

use cairn_api::v1::{self, Failure, Reason};
use cairn_client::{Deletion, PersistenceId, SequenceNumber};
use cairn_machine::{Command, Decision, STATE_MACHINE_VERSION, Timestamp};
use cairn_node::internals::{ApplyView, CairnStateMachine, StateMachine};
use cairn_storage::StoreError;
use cairn_testkit::{Cluster, Disk, client_of, eventually, joining_settings, peer_address, slow_elections};
use tonic::Status;

use crate::deletions::undelete;
use crate::import::{deleted_request, import, import_request};
use crate::revisions::trail;

/// The state machine of an earlier release.
struct Outdated(u16);

impl StateMachine for Outdated {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        assert!(command.version() <= self.0, "an old node got a new command");
        CairnStateMachine.decide(view, command, moment)
    }

    fn version(&self) -> u16 {
        self.0
    }
}

/// Gives a node this state machine version from its next start. A cluster that has not started yet bootstraps as an earlier release.
fn outdate(cluster: &mut Cluster, node: u64, version: u16) {
    cluster.member(node).customize(move |components| components.state_machine = Arc::new(Outdated(version)));
    (1..=node).for_each(|node| cluster.member(node).customize(|components| components.initial_version = 1));
}

/// Waits for a failure that retrying cannot fix, and returns its message.
async fn refusal<T>(call: impl AsyncFn() -> Result<T, Status>) -> String {
    let failure = async || {
        Failure::from_status(&call().await.err().expect("it is not admitted"))
            .filter(|failure| failure.reason() == Reason::Unsafe)
    };
    eventually("it is refused", failure).await.message
}

async fn versions(cluster: &Cluster, node: u64) -> Vec<u32> {
    cluster.status(node).await.shard_states.iter().map(|shard| shard.state_machine_version).collect()
}

async fn finish(cluster: &Cluster, node: u64) -> Result<Vec<String>, Status> {
    Ok(cluster.admin(node).finish_upgrade(v1::FinishUpgradeRequest::default()).await?.into_inner().steps)
}

/// Sends a command of state machine version 3.
async fn new_command(cluster: &Cluster, node: u64) -> Result<(), Status> {
    let request = v1::DeleteToRequest { persistence_id: "other".into(), to: 1, revisions: Some(0), ..Default::default() };
    cluster.journal(node).delete_to(request).await.map(drop)
}

#[tokio::test]
async fn new_cluster_has_no_upgrade_to_finish_and_admits_no_older_node() {
    let mut cluster = Cluster::bootstrap_stable(1, 2).await;
    assert_eq!(versions(&cluster, 1).await, [u32::from(STATE_MACHINE_VERSION); 2]);
    new_command(&cluster, 1).await.unwrap();
    assert_eq!(finish(&cluster, 1).await.unwrap(), ["the upgrade is already finished"]);

    cluster.add(joining_settings(2, 2), Disk::memory());
    outdate(&mut cluster, 2, 2);
    cluster.start(2).await;
    let message = refusal(async || cluster.admin(1).add(v1::AddRequest { peer_address: peer_address(2) }).await).await;
    assert!(message.contains("upgrade the node first"), "{message}");
    assert_eq!(cluster.status(1).await.nodes.len(), 1);
}

#[tokio::test]
async fn only_an_operator_ends_the_rollback_and_only_with_every_member_upgraded() {
    let mut cluster = Cluster::of_members(3, 2, |_| Disk::memory(), slow_elections);
    outdate(&mut cluster, 3, 2);
    cluster.start_all().await;
    assert!(refusal(async || finish(&cluster, 1).await).await.contains("node 3 has version 2"));

    cluster.stop(3).await;
    assert!(finish(&cluster, 1).await.is_err(), "the stopped node may still be old");
    cluster.member(3).customize(|components| components.state_machine = Arc::new(CairnStateMachine));
    cluster.start_all().await;
    for node in 1..=3 {
        let message = refusal(async || new_command(&cluster, node).await).await;
        assert!(message.contains("cairn cluster finish-upgrade"), "{message}");
    }

    // What the last release could do still works, with the commands that it knows.
    let (cairn, id) = (client_of(cluster.node(1)).await, PersistenceId::new("a").unwrap());
    cluster.write("a", 1, b"x").await;
    cairn.maintenance().delete_events(&id, SequenceNumber(1), Deletion::Logical, false).await.unwrap();
    undelete(&cairn).await;
    assert_eq!(cairn.journal_of(id).delete_to(SequenceNumber(1), Deletion::Logical).await.unwrap().deleted_to.0, 1);
    assert_eq!(trail(&cairn).await, ["journal undelete a: events 1 to 1", "journal delete-to a: events 1 to 1"]);
    assert!(versions(&cluster, 1).await.iter().all(|version| *version <= 2));

    eventually("every node knows the new version", async || cairn.cluster().finish_upgrade(false).await.ok()).await;
    eventually("both shards are finished", async || (versions(&cluster, 1).await == [3, 3]).then_some(())).await;
    assert_eq!(trail(&cairn).await[0], "cluster finish-upgrade : state machine version 3");
    // The version is in the log, so it outlasts a restart and needs no report from a member that is down.
    (1..=3).for_each(|node| cluster.kill(node));
    cluster.start_all().await;
    cluster.kill(3);
    eventually("it is admitted", async || new_command(&cluster, 1).await.ok()).await;
}

#[tokio::test]
async fn import_waits_until_every_member_has_reported_its_version() {
    let mut cluster = Cluster::of_members(3, 1, |_| Disk::memory(), slow_elections);
    outdate(&mut cluster, 3, 1);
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
}
