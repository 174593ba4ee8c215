//! Membership changes that are interrupted, cancelled or concurrent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::NodeId;
use cairn_node::{Components, DuplexNetwork, Io, Listener, Network, Node};
use cairn_storage::fs::MemoryFs;
use cairn_testkit::{
    Cluster, Disk, WAIT_MAX, channel, client_address, eventually, joining_settings, member_settings, peer_address, reason,
};
use tokio::task::JoinHandle;
use tonic::{Response, Status};

use crate::membership::{add, start_with_held_syncs, until_final, voters, wait_for_learner};

/// Kills and restarts the coordinator `asked` once the first shard, which it does not lead, has accepted the next step.
async fn interrupt_after_the_first_shard(cluster: &mut Cluster, asked: u64, ask: impl FnOnce(&Cluster)) {
    let leader = cluster.leader(0).await;
    let is_settled = |id| cluster.node(id).status().iter().all(|shard| shard.applied == shard.last);
    eventually("nothing is under way", async || (1..=3).all(is_settled).then_some(())).await;
    let members = |cluster: &Cluster| cluster.node(leader).status().remove(0).members;
    let before = members(cluster);
    cluster.hold_syncs(&[1, 2, 3]);
    ask(cluster);
    eventually("the first shard takes it", async || (members(cluster) != before).then_some(())).await;
    cluster.kill(asked);
    cluster.hold_syncs(&[]);
    cluster.start(asked).await;
}

/// A cluster where node 4 is a learner of the first shard only, because the coordinator died.
async fn with_half_added_node() -> Cluster {
    let mut cluster = Cluster::bootstrap_stable(3, 2).await;
    cluster.add(joining_settings(4, 2), Disk::memory());
    cluster.start(4).await;
    let asked = cluster.follower(0).await;
    interrupt_after_the_first_shard(&mut cluster, asked, |cluster| drop(begin_to_add(cluster, asked, 4))).await;
    for id in 1..=3 {
        eventually("it is ready", async || cluster.node(id).not_ready().is_empty().then_some(())).await;
    }
    eventually("it is a learner of one shard", async || (learners(&cluster.status(1).await) == [vec![4], vec![]]).then_some(()))
        .await;
    cluster
}

fn begin_to_add(cluster: &Cluster, asked: u64, id: u64) -> JoinHandle<Result<Response<v1::ChangeResponse>, Status>> {
    let mut admin = cluster.admin(asked);
    tokio::spawn(async move { admin.add(add(id)).await })
}

fn replace(old: u64, new: u64) -> v1::ReplaceRequest {
    v1::ReplaceRequest { node_id: old, peer_address: peer_address(new) }
}

fn learners(status: &v1::StatusResponse) -> Vec<Vec<u64>> {
    status.shard_states.iter().map(|shard| shard.learners.clone()).collect()
}

#[tokio::test]
async fn partly_added_node_can_be_replaced() {
    let mut cluster = with_half_added_node().await;
    cluster.kill(4);
    cluster.add(joining_settings(5, 2), Disk::memory());
    cluster.start(5).await;
    for _ in 0..2 {
        cluster.admin(1).replace(replace(4, 5)).await.expect("is replaced");
    }
    eventually("the new node is a learner", async || (learners(&cluster.status(1).await) == [[5], [5]]).then_some(())).await;
}

#[tokio::test]
async fn partly_added_node_can_be_removed_and_reports_it() {
    let cluster = with_half_added_node().await;
    eventually("it knows the members", async || learners(&cluster.status(4).await)[0].first().map(drop)).await;
    let done = cluster.admin(1).remove(v1::RemoveRequest { node_id: 4 }).await.expect("is removed").into_inner();
    assert_eq!(done.steps, ["node 4 left shard 0"]);
    eventually("it detects its removal", async || (cluster.node(4).not_ready() == ["removed"]).then_some(())).await;
}

/// Replaces node 3 with node 4, and removes `node_id` before node 4 has caught up. Returns the replacement's result.
async fn replace_and_remove_meanwhile(node_id: u64) -> Result<v1::ChangeResponse, Status> {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    let fs = start_with_held_syncs(&mut cluster, 4).await;
    let mut asked = cluster.admin(1);
    let replacing = asked.replace(replace(3, 4));
    let removing = async {
        wait_for_learner(&cluster, 1, 4).await;
        until_final(async || cluster.admin(2).remove(v1::RemoveRequest { node_id }).await).await.expect("it is removed");
        eventually("the coordinator sees the removal", async || {
            cluster.status(1).await.nodes.iter().all(|node| node.node_id != node_id).then_some(())
        })
        .await;
        fs.hold_syncs(false);
    };
    let both = async { tokio::join!(replacing, removing) };
    let (replaced, ()) = tokio::time::timeout(WAIT_MAX, both).await.expect("the replacement ends");
    replaced.map(Response::into_inner)
}

#[tokio::test]
async fn replacement_fails_if_the_new_node_is_removed_concurrently() {
    let status = replace_and_remove_meanwhile(4).await.expect_err("node 4 is gone");
    let failure = Failure::from_status(&status).expect("has failure details");
    assert!(failure.message.contains("node 4 is not a member"), "{failure:?}");
}

/// The result is the same as after replacing a learner.
#[tokio::test]
async fn replacement_reports_a_non_voter_if_the_old_node_is_removed_concurrently() {
    let done = replace_and_remove_meanwhile(3).await.expect("node 4 is a learner");
    assert_eq!(done.steps.last().expect("a step"), "node 4 is not a voter in shard 0, 1: add it, or remove it");
}

/// A cluster where node 4 has replaced a lost node in the first shard only.
struct HalfReplaced {
    cluster: Cluster,
    lost: u64,
    alive: [u64; 2],
}

impl HalfReplaced {
    async fn new() -> Self {
        let mut cluster = Cluster::bootstrap_stable(3, 2).await;
        let fs = start_with_held_syncs(&mut cluster, 4).await;
        let (leader, asked) = (cluster.leader(0).await, cluster.follower(0).await);
        let lost = (1..=3).find(|id| ![leader, asked].contains(id)).expect("there are three");
        let mut admin = cluster.admin(asked);
        tokio::spawn(async move { admin.replace(replace(lost, 4)).await });
        wait_for_learner(&cluster, asked, 4).await;
        fs.hold_syncs(false);
        // Voters change only after the failure detection wait that follows the catch-up.
        interrupt_after_the_first_shard(&mut cluster, asked, |_| {}).await;
        let has_replaced =
            |status: v1::StatusResponse| !voters(&status)[0].contains(&lost) && learners(&status) == [vec![], vec![4]];
        eventually("it has replaced the node in one shard", async || has_replaced(cluster.status(asked).await).then_some(()))
            .await;
        cluster.kill(lost);
        Self { cluster, lost, alive: [leader, asked] }
    }
}

#[tokio::test]
async fn node_leaves_no_shard_while_another_shard_needs_it() {
    let HalfReplaced { cluster, alive: [asked, needed], .. } = HalfReplaced::new().await;
    let refused = until_final(async || cluster.admin(asked).remove(v1::RemoveRequest { node_id: needed }).await).await;
    assert_eq!(reason(refused), Reason::Unsafe);
    assert!(voters(&cluster.status(asked).await).iter().all(|voters| voters.contains(&needed)));
}

#[tokio::test]
async fn rejection_is_definite_even_if_an_earlier_attempt_changed_shards() {
    let HalfReplaced { cluster, lost, alive: [asked, _] } = HalfReplaced::new().await;
    until_final(async || cluster.admin(asked).add(add(4)).await).await.expect("it votes in the other shard, too");
    let refused = until_final(async || cluster.admin(asked).replace(replace(lost, 4)).await).await;
    assert_eq!(reason(refused), Reason::Unsafe);
}

#[tokio::test]
async fn half_replaced_node_cannot_be_replaced_by_another_and_its_removal_reports_the_non_voter() {
    let HalfReplaced { mut cluster, lost, alive: [asked, _] } = HalfReplaced::new().await;
    cluster.add(joining_settings(5, 2), Disk::memory());
    cluster.start(5).await;
    let refused = until_final(async || cluster.admin(asked).replace(replace(lost, 5)).await).await;
    assert!(refused.as_ref().is_err_and(|status| status.message().contains("left shard 0 in another change")), "{refused:?}");
    let done = until_final(async || cluster.admin(asked).remove(v1::RemoveRequest { node_id: lost }).await).await;
    assert_eq!(done.expect("it is removed").last().expect("a step"), "node 4 is not a voter in shard 1: add it, or remove it");
}

#[tokio::test]
async fn cancelled_replacement_removes_no_node() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    let fs = start_with_held_syncs(&mut cluster, 4).await;
    let mut admin = cluster.admin(1);
    let mistyped = tokio::spawn(async move { admin.replace(replace(3, 4)).await });
    wait_for_learner(&cluster, 1, 4).await;
    mistyped.abort();
    // A no-op change, which succeeds once the cancelled one has released the lock.
    let no_op_change = async || cluster.admin(1).remove(v1::RemoveRequest { node_id: 9 }).await;
    until_final(no_op_change).await.expect("the node is free for other changes");
    fs.hold_syncs(false);
    until_final(async || cluster.admin(1).replace(replace(2, 4)).await).await.expect("the right one is replaced");
    assert_eq!(voters(&cluster.status(1).await), [[1, 3, 4], [1, 3, 4]]);
}

#[tokio::test]
async fn addition_fails_if_the_new_node_dies_while_catching_up() {
    let mut cluster = Cluster::bootstrap(1, 2).await;
    start_with_held_syncs(&mut cluster, 2).await;
    let adding = begin_to_add(&cluster, 1, 2);
    wait_for_learner(&cluster, 1, 2).await;
    cluster.kill(2);
    let added = tokio::time::timeout(WAIT_MAX, adding).await.expect("it ends").expect("no panic");
    assert!(added.as_ref().is_err_and(|status| status.message().contains("node-2:2 does not respond")), "{added:?}");
    assert_eq!(reason(added), Reason::Unknown, "it remains a learner");
}

/// A network that counts outgoing connections.
struct Counting(DuplexNetwork, AtomicU32);

#[async_trait::async_trait]
impl Network for Counting {
    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.0.listen(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<Io> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.connect(address).await
    }
}

#[tokio::test(start_paused = true)]
async fn liveness_probes_of_a_joining_node_reuse_the_connection() {
    let (network, fs) = (DuplexNetwork::new(), Arc::new(MemoryFs::new()));
    let counting = Arc::new(Counting(network.clone(), AtomicU32::new(0)));
    let memory = || Components::memory().expect("randomness");
    let one = Node::start(member_settings(1, 1, 1), Components { network: counting.clone(), ..memory() }).await.expect("starts");
    one.ready().await;
    let of_two = Components { network: Arc::new(network.clone()), fs: fs.clone(), log_fs: fs.clone(), ..memory() };
    let identity = cairn_raft::Identity { node_id: NodeId(2), instance_id: uuid::Uuid::max(), ..one.identity() };
    crate::candidates::write_identity(&*fs, "memory".as_ref(), identity, 1).await;
    let _two = Node::start(joining_settings(2, 1), of_two).await.expect("starts");
    fs.hold_syncs(true);
    let mut admin = ClusterClient::new(channel(&network, &client_address(1)));
    let adding = tokio::spawn(async move { admin.add(add(2)).await });
    eventually("it is a learner", async || one.status()[0].members.get(NodeId(2)).map(drop)).await;
    counting.1.store(0, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(!adding.is_finished(), "it is waited for");
    let made = counting.1.load(Ordering::Relaxed);
    assert!(made < 5, "{made} connections for ten probes");
}
