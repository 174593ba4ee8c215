//! Changes of the members that break off, are given up, or meet another one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::NodeId;
use cairn_node::{Components, DuplexNetwork, Io, Listener, Network, Node};
use cairn_storage::fs::MemoryFs;
use tokio::task::JoinHandle;
use tonic::{Response, Status};

use crate::common::{
    self, Cluster, Disk, channel, client_address, eventually, founder_settings, joining_settings, peer_address, reason,
};
use crate::membership::{add, at_last, start_with_held_syncs, voters, wait_for_learner};

/// Kills the node that makes a change, which does not lead the first shard, once that shard has its next step; and starts it again.
async fn break_off_behind_the_first_shard(cluster: &mut Cluster, asked: u64, ask: impl FnOnce(&Cluster)) {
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

/// A cluster whose node 4 follows the first shard alone: whoever was adding it died.
async fn with_half_added_node() -> Cluster {
    let mut cluster = Cluster::of_calm_founders(3, 2).await;
    cluster.enlist(joining_settings(4, 2), Disk::memory());
    cluster.start(4).await;
    let asked = cluster.follower(0).await;
    break_off_behind_the_first_shard(&mut cluster, asked, |cluster| drop(begin_to_add(cluster, asked, 4))).await;
    for id in 1..=3 {
        eventually("it is ready", async || cluster.node(id).not_ready().is_empty().then_some(())).await;
    }
    eventually("it follows one shard", async || (learners(&cluster.status(1).await) == [vec![4], vec![]]).then_some(())).await;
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
async fn a_node_that_was_added_to_only_some_shards_is_replaced() {
    let mut cluster = with_half_added_node().await;
    cluster.kill(4);
    cluster.enlist(joining_settings(5, 2), Disk::memory());
    cluster.start(5).await;
    for _ in 0..2 {
        cluster.admin(1).replace(replace(4, 5)).await.expect("is replaced");
    }
    eventually("the new one follows", async || (learners(&cluster.status(1).await) == [[5], [5]]).then_some(())).await;
}

#[tokio::test]
async fn a_node_that_was_added_to_only_some_shards_is_removed_and_says_so() {
    let cluster = with_half_added_node().await;
    eventually("it knows the members", async || learners(&cluster.status(4).await)[0].first().map(drop)).await;
    let done = cluster.admin(1).remove(v1::RemoveRequest { node_id: 4 }).await.expect("is removed").into_inner();
    assert_eq!(done.steps, ["node 4 left shard 0"]);
    eventually("it finds out", async || (cluster.node(4).not_ready() == ["removed"]).then_some(())).await;
}

/// Has node 4 take the place of node 3, and one of the two removed before it has caught up: what the replacement answers.
async fn replace_and_remove_meanwhile(node_id: u64) -> Result<v1::ChangeResponse, Status> {
    let mut cluster = Cluster::of_founders(3, 2).await;
    let fs = start_with_held_syncs(&mut cluster, 4).await;
    let mut asked = cluster.admin(1);
    let replacing = asked.replace(replace(3, 4));
    let removing = async {
        wait_for_learner(&cluster, 1, 4).await;
        at_last(async || cluster.admin(2).remove(v1::RemoveRequest { node_id }).await).await.expect("it is removed");
        eventually("whoever replaces knows", async || {
            cluster.status(1).await.nodes.iter().all(|node| node.node_id != node_id).then_some(())
        })
        .await;
        fs.hold_syncs(false);
    };
    let both = async { tokio::join!(replacing, removing) };
    let (replaced, ()) = tokio::time::timeout(common::WAIT_MAX, both).await.expect("the replacement ends");
    replaced.map(Response::into_inner)
}

#[tokio::test]
async fn a_replacement_does_not_wait_for_a_new_node_that_was_removed_meanwhile() {
    let status = replace_and_remove_meanwhile(4).await.expect_err("node 4 is gone");
    let failure = Failure::from_status(&status).expect("a failure of ours");
    assert!(failure.message.contains("node 4 is not a member"), "{failure:?}");
}

/// What is left then is the same as where a node without a vote was replaced.
#[tokio::test]
async fn a_new_node_whose_predecessor_was_removed_meanwhile_is_said_to_have_no_vote() {
    let done = replace_and_remove_meanwhile(3).await.expect("node 4 follows");
    assert_eq!(done.steps.last().expect("a step"), "node 4 has no vote in shard 0, 1: add it, or remove it");
}

/// A cluster in whose first shard alone node 4 has the place of a lost one.
struct HalfReplaced {
    cluster: Cluster,
    lost: u64,
    alive: [u64; 2],
}

impl HalfReplaced {
    async fn new() -> Self {
        let mut cluster = Cluster::of_calm_founders(3, 2).await;
        let fs = start_with_held_syncs(&mut cluster, 4).await;
        let (leader, asked) = (cluster.leader(0).await, cluster.follower(0).await);
        let lost = (1..=3).find(|id| ![leader, asked].contains(id)).expect("there are three");
        let mut admin = cluster.admin(asked);
        tokio::spawn(async move { admin.replace(replace(lost, 4)).await });
        wait_for_learner(&cluster, asked, 4).await;
        fs.hold_syncs(false);
        // Votes change some seconds after it has caught up.
        break_off_behind_the_first_shard(&mut cluster, asked, |_| {}).await;
        let has_place =
            |status: v1::StatusResponse| !voters(&status)[0].contains(&lost) && learners(&status) == [vec![], vec![4]];
        eventually("it has the place in one shard", async || has_place(cluster.status(asked).await).then_some(())).await;
        cluster.kill(lost);
        Self { cluster, lost, alive: [leader, asked] }
    }
}

#[tokio::test]
async fn a_node_leaves_no_shard_while_another_one_cannot_do_without_it() {
    let HalfReplaced { cluster, alive: [asked, needed], .. } = HalfReplaced::new().await;
    let refused = at_last(async || cluster.admin(asked).remove(v1::RemoveRequest { node_id: needed }).await).await;
    assert_eq!(reason(refused), Reason::Unsafe);
    assert!(voters(&cluster.status(asked).await).iter().all(|voters| voters.contains(&needed)));
}

#[tokio::test]
async fn a_refusal_behind_shards_that_an_earlier_call_has_changed_is_a_refusal() {
    let HalfReplaced { cluster, lost, alive: [asked, _] } = HalfReplaced::new().await;
    at_last(async || cluster.admin(asked).add(add(4)).await).await.expect("it votes in the other shard, too");
    let refused = at_last(async || cluster.admin(asked).replace(replace(lost, 4)).await).await;
    assert_eq!(reason(refused), Reason::Unsafe);
}

#[tokio::test]
async fn a_place_that_another_node_has_in_some_shards_is_not_given_away_and_a_removal_tells_of_the_vote_that_is_missing() {
    let HalfReplaced { mut cluster, lost, alive: [asked, _] } = HalfReplaced::new().await;
    cluster.enlist(joining_settings(5, 2), Disk::memory());
    cluster.start(5).await;
    let refused = at_last(async || cluster.admin(asked).replace(replace(lost, 5)).await).await;
    assert!(refused.as_ref().is_err_and(|status| status.message().contains("has left shard 0")), "{refused:?}");
    let done = at_last(async || cluster.admin(asked).remove(v1::RemoveRequest { node_id: lost }).await).await;
    assert_eq!(done.expect("it is removed").last().expect("a step"), "node 4 has no vote in shard 1: add it, or remove it");
}

#[tokio::test]
async fn a_replacement_whose_caller_has_left_takes_nobody_out() {
    let mut cluster = Cluster::of_founders(3, 2).await;
    let fs = start_with_held_syncs(&mut cluster, 4).await;
    let mut admin = cluster.admin(1);
    let mistyped = tokio::spawn(async move { admin.replace(replace(3, 4)).await });
    wait_for_learner(&cluster, 1, 4).await;
    mistyped.abort();
    // Changes nothing, in its turn.
    let takes_turn = async || cluster.admin(1).remove(v1::RemoveRequest { node_id: 9 }).await;
    at_last(takes_turn).await.expect("the node is free for other changes");
    fs.hold_syncs(false);
    at_last(async || cluster.admin(1).replace(replace(2, 4)).await).await.expect("the right one is replaced");
    assert_eq!(voters(&cluster.status(1).await), [[1, 3, 4], [1, 3, 4]]);
}

#[tokio::test]
async fn a_new_node_that_dies_while_it_catches_up_is_not_waited_for() {
    let mut cluster = Cluster::of_founders(1, 2).await;
    start_with_held_syncs(&mut cluster, 2).await;
    let adding = begin_to_add(&cluster, 1, 2);
    wait_for_learner(&cluster, 1, 2).await;
    cluster.kill(2);
    let added = tokio::time::timeout(common::WAIT_MAX, adding).await.expect("it ends").expect("no panic");
    assert!(added.as_ref().is_err_and(|status| status.message().contains("node-2:2 does not answer")), "{added:?}");
    assert_eq!(reason(added), Reason::Unknown, "it follows, without a vote");
}

/// A network that counts the connections which are made over it.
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
async fn a_new_node_is_asked_whether_it_is_still_there_without_being_hung_up_on() {
    let (network, fs) = (DuplexNetwork::new(), Arc::new(MemoryFs::new()));
    let counting = Arc::new(Counting(network.clone(), AtomicU32::new(0)));
    let memory = || Components::memory().expect("randomness");
    let one = Node::start(founder_settings(1, 1, 1), Components { network: counting.clone(), ..memory() }).await.expect("starts");
    one.ready().await;
    let of_two = Components { network: Arc::new(network.clone()), fs: fs.clone(), log_fs: fs.clone(), ..memory() };
    let _two = Node::start(joining_settings(2, 1), of_two).await.expect("starts");
    fs.hold_syncs(true);
    let mut admin = ClusterClient::new(channel(&network, &client_address(1)));
    let adding = tokio::spawn(async move { admin.add(add(2)).await });
    eventually("it follows", async || one.status()[0].members.get(NodeId(2)).map(drop)).await;
    counting.1.store(0, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(!adding.is_finished(), "it is waited for");
    let made = counting.1.load(Ordering::Relaxed);
    assert!(made < 5, "{made} connections for ten questions");
}
