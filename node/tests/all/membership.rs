//! Membership changes, and the nodes that are rejected.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_api::v1::{self, Reason};
use cairn_client::{Cairn, Freshness};
use cairn_machine::{Command, Decision, Timestamp};
use cairn_node::Network;
use cairn_node::internals::{ApplyView, CairnStateMachine, StateMachine};
use cairn_storage::fs::MemoryFs;
use cairn_storage::{MemoryDisk, StoreError};
use cairn_testkit::{
    Cluster, Disk, SECRET, at_least, client_address, client_of, eventually, is_transient, joining_settings, local,
    member_settings, peer_address, reason, replay_request, strong,
};
use tonic::{Response, Status};

use crate::candidates::{start_probed, wait_for_reason};

pub fn add(id: u64) -> v1::AddRequest {
    v1::AddRequest { peer_address: peer_address(id) }
}

pub fn voters(status: &v1::StatusResponse) -> Vec<Vec<u64>> {
    status
        .shard_states
        .iter()
        .map(|shard| {
            let mut voters = shard.voters.clone();
            voters.sort_unstable();
            voters
        })
        .collect()
}

async fn wait_for_voters(cluster: &Cluster, expected: &[u64]) {
    for id in cluster.running() {
        if !expected.contains(&id) {
            continue;
        }
        eventually("every node knows the voters", async || {
            voters(&cluster.status(id).await).iter().all(|voters| voters == expected).then_some(())
        })
        .await;
    }
}

/// Waits until a node is a learner of every shard, and returns that status.
pub async fn wait_for_learner(cluster: &Cluster, asked: u64, id: u64) -> v1::StatusResponse {
    eventually("it is a learner of every shard", async || {
        let status = cluster.status(asked).await;
        status.shard_states.iter().all(|shard| shard.learners.contains(&id)).then_some(status)
    })
    .await
}

/// Retries a change while it fails transiently, and returns the final result.
pub async fn until_final(ask: impl AsyncFn() -> Result<Response<v1::ChangeResponse>, Status>) -> Result<Vec<String>, Status> {
    eventually("the change has a final result", async || match ask().await {
        Err(status) if is_transient(&status) => None,
        outcome => Some(outcome.map(|done| done.into_inner().steps)),
    })
    .await
}

async fn with_events(cluster: &Cluster) {
    for number in 1..=20 {
        cluster.write("account-1", number, &[number as u8]).await;
        cluster.write("account-2", number, &[number as u8]).await;
    }
}

async fn assert_events_on(cluster: &Cluster, id: u64) {
    let expected: Vec<_> = (1..=20u8).map(|number| vec![number]).collect();
    assert_eq!(cluster.payloads(id, "account-1").await, expected, "node {id}");
    assert_eq!(cluster.payloads(id, "account-2").await, expected, "node {id}");
}

#[tokio::test]
async fn joining_node_is_added_idempotently_and_serves() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    with_events(&cluster).await;
    cluster.add(joining_settings(4, 2), Disk::memory());
    cluster.start(4).await;
    eventually("it waits", async || (cluster.node(4).not_ready() == ["waiting_for_cluster"]).then_some(())).await;
    for _ in 0..2 {
        // Any node can coordinate the change.
        let asked = cluster.follower(0).await;
        let asked = if asked == 4 { 1 } else { asked };
        let done = cluster.admin(asked).add(add(4)).await.expect("is added").into_inner();
        assert!(!done.steps.is_empty());
        wait_for_voters(&cluster, &[1, 2, 3, 4]).await;
    }
    cluster.all_ready().await;
    assert_events_on(&cluster, 4).await;
    let status = cluster.status(4).await;
    assert!(status.nodes.iter().all(|node| node.voter) && status.nodes.len() == 4);
}

#[tokio::test]
async fn joining_node_rejects_changes_without_waiting_for_a_leader() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    cluster.add(joining_settings(2, 1), Disk::memory());
    start_probed(&mut cluster, 2).await;
    let refused = cluster.admin(2).add(add(2)).await.expect_err("it knows no members");
    assert_eq!(refused.message(), "node 2 is not a member of shard 0 yet");
    assert_eq!(reason::<()>(Err(refused)), Reason::Unavailable);
}

#[tokio::test]
async fn joining_node_does_not_report_journals_as_empty_or_absent() {
    let mut cluster = Cluster::bootstrap(1, 2).await;
    cluster.write("a", 1, b"one").await;
    cluster.add(joining_settings(4, 2), Disk::memory());
    start_probed(&mut cluster, 4).await;
    for freshness in [local(), at_least(0)] {
        let request = replay_request("a", freshness);
        let replay = async { cluster.journal(4).replay(request).await?.into_inner().message().await };
        assert_eq!(reason(replay.await), Reason::Unavailable);
    }
    let list = v1::ListRequest { freshness: Some(local()), limit: 9, ..Default::default() };
    assert_eq!(reason(cluster.journal(4).list(list).await), Reason::Unavailable);
    let client = client_of(cluster.node(1)).await.with_deadline(Duration::from_millis(500));
    let journal = client.journal("a").expect("a name").read_at(client_address(4)).with_freshness(Freshness::Local);
    let short = journal.replay(..).start().collect_all().await;
    assert!(matches!(&short, Err(cairn_client::Error::Unavailable { .. })), "{short:?}");
}

#[tokio::test]
async fn leader_can_be_removed_and_the_cluster_continues() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    with_events(&cluster).await;
    let leader = cluster.leader(0).await;
    let asked = cluster.follower(0).await;
    let request = v1::RemoveRequest { node_id: leader };
    cluster.admin(asked).remove(request).await.expect("is removed");
    // It keeps running without receiving entries, so it must not be ready.
    let mut ready_at = tokio::time::Instant::now();
    eventually("it is not ready, and stays so", async || {
        if cluster.node(leader).not_ready().is_empty() {
            ready_at = tokio::time::Instant::now();
        }
        (ready_at.elapsed() > Duration::from_secs(3)).then_some(())
    })
    .await;
    eventually("it detects its removal", async || (cluster.node(leader).not_ready() == ["removed"]).then_some(())).await;
    let rest: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    wait_for_voters(&cluster, &rest).await;
    cluster.kill(leader);
    let response = cluster.write("account-1", 21, b"on").await;
    assert_eq!(response.highest, 21);
    let again = cluster.admin(asked).remove(request).await.expect("nothing to do").into_inner();
    assert!(again.steps[0].contains("not a member"), "{again:?}");
}

#[tokio::test]
async fn lost_node_is_replaced_under_a_new_identity() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    with_events(&cluster).await;
    let lost = cluster.follower(0).await;
    cluster.kill(lost);
    cluster.add(joining_settings(4, 2), Disk::memory());
    cluster.start(4).await;
    let asked = [1, 2, 3].into_iter().find(|id| *id != lost).expect("there is one");
    let request = v1::ReplaceRequest { node_id: lost, peer_address: peer_address(4) };
    until_final(async || cluster.admin(asked).replace(request.clone()).await).await.expect("the lost node is replaced");
    let mut expected: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != lost).collect();
    expected.sort_unstable();
    wait_for_voters(&cluster, &expected).await;
    cluster.all_ready().await;
    assert_events_on(&cluster, 4).await;
    assert_eq!(cluster.write("account-1", 21, b"on").await.highest, 21);
}

/// As on a machine with a new disk.
#[tokio::test]
async fn lost_node_is_replaced_at_the_same_addresses() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    with_events(&cluster).await;
    cluster.kill(3);
    let mut settings = joining_settings(4, 2);
    settings.listen.clone_from(&cluster.members[&3].settings.listen);
    cluster.add(settings, Disk::memory());
    cluster.start(4).await;
    let request = v1::ReplaceRequest { node_id: 3, peer_address: peer_address(3) };
    until_final(async || cluster.admin(1).replace(request.clone()).await).await.expect("the lost node is replaced");
    cluster.all_ready().await;
    assert_eq!(cluster.status(3).await.node_id, 4);
    eventually("it votes", async || voters(&cluster.status(3).await).iter().all(|voters| *voters == [1, 2, 4]).then_some(()))
        .await;
    assert_events_on(&cluster, 3).await;
}

/// Starts a joining node that cannot catch up until its syncs are released.
pub async fn start_with_held_syncs(cluster: &mut Cluster, id: u64) -> MemoryFs {
    let fs = MemoryFs::new();
    cluster.add(joining_settings(id, 2), Disk::Memory { fs: fs.clone(), store: MemoryDisk::new() });
    start_probed(cluster, id).await;
    fs.hold_syncs(true);
    fs
}

/// Otherwise losing the new node too could cost a shard its quorum.
#[tokio::test]
async fn no_voter_is_replaced_until_the_new_node_has_caught_up_in_every_shard() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    with_events(&cluster).await;
    let lost = cluster.follower(0).await;
    cluster.kill(lost);
    let asked = cluster.running()[0];
    let fs = start_with_held_syncs(&mut cluster, 4).await;
    let request = v1::ReplaceRequest { node_id: lost, peer_address: peer_address(4) };
    let replacing = async {
        until_final(async || cluster.admin(asked).replace(request.clone()).await).await.expect("the lost node is replaced")
    };
    let watching = async {
        let status = wait_for_learner(&cluster, asked, 4).await;
        assert_eq!(voters(&status), [[1, 2, 3], [1, 2, 3]]);
        fs.hold_syncs(false);
    };
    tokio::join!(replacing, watching);
    let expected: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != lost).collect();
    wait_for_voters(&cluster, &expected).await;
    assert_events_on(&cluster, 4).await;
}

#[tokio::test]
async fn leadership_is_transferred_to_the_requested_node() {
    let cluster = Cluster::with_settings(3, 2, |settings| settings.raft.spread_leaders = false).await;
    for target in [3, 1, 2] {
        let request = v1::TransferLeaderRequest { shard: Some(1), node_id: target };
        until_final(async || cluster.admin(1).transfer_leader(request).await).await.expect("is transferred");
        assert_eq!(cluster.leader(1).await, target);
    }
    let unknown = v1::TransferLeaderRequest { shard: Some(9), node_id: 1 };
    assert_eq!(reason(cluster.admin(1).transfer_leader(unknown).await), Reason::NotFound);
    let non_member = v1::TransferLeaderRequest { shard: Some(0), node_id: 77 };
    assert_eq!(reason(cluster.admin(1).transfer_leader(non_member).await), Reason::Unsafe);
}

#[tokio::test]
async fn unresponsive_voter_delays_a_transfer_of_all_shards_only_once() {
    const SHARDS: u16 = 32;
    let mut cluster = Cluster::bootstrap_stable(3, SHARDS).await;
    cluster.stop(3).await;
    let _unresponsive = cluster.network.listen(&peer_address(3)).await.expect("the address is free");
    cluster.all_ready().await;
    let start_time = tokio::time::Instant::now();
    let done = cluster.admin(1).transfer_leader(v1::TransferLeaderRequest::default()).await.expect("they are transferred");
    assert_eq!(done.into_inner().steps.iter().filter(|step| step.contains("is led by")).count(), usize::from(SHARDS));
    assert!(start_time.elapsed().as_secs() < u64::from(SHARDS / 2), "{:?}, with a probe timeout of 1 s", start_time.elapsed());
}

#[tokio::test]
async fn isolated_follower_fails_changes_and_listings_early() {
    let cluster = Cluster::bootstrap(3, 1).await;
    let left = cluster.follower(0).await;
    assert_isolated_node_fails_early(cluster, left).await;
}

#[tokio::test]
async fn isolated_leader_fails_changes_and_listings_early() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let left = cluster.leader(0).await;
    assert_isolated_node_fails_early(cluster, left).await;
}

/// The node still remembers its last leader.
async fn assert_isolated_node_fails_early(mut cluster: Cluster, left: u64) {
    cluster.running().into_iter().filter(|id| *id != left).for_each(|id| cluster.kill(id));
    eventually("it has lost its leader", async || {
        cluster.node(left).not_ready().iter().any(|why| why.starts_with("no_leader")).then_some(())
    })
    .await;
    let start_time = tokio::time::Instant::now();
    let (mut admin, mut journal) = (cluster.admin(left), cluster.journal(left));
    let changes = async {
        let removed = admin.remove(v1::RemoveRequest { node_id: left }).await;
        [removed, admin.transfer_leader(v1::TransferLeaderRequest::default()).await].map(reason)
    };
    let (changes, listed) = tokio::join!(changes, journal.list(v1::ListRequest { limit: 1, ..Default::default() }));
    assert!(changes.into_iter().chain([reason(listed)]).all(|reason| reason.is_not_applied()), "{changes:?}");
    assert!(
        start_time.elapsed().as_millis() < u128::from(member_settings(1, 3, 1).limits.request_deadline_ms),
        "{:?}",
        start_time.elapsed()
    );
}

#[tokio::test]
async fn incompatible_nodes_are_not_added() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    // Another cluster's id.
    let mut foreign = joining_settings(4, 2);
    foreign.cluster.id = uuid::Uuid::from_u128(0xBAD);
    // Another number of shards.
    let shards = joining_settings(5, 4);
    // An initial member of its own cluster.
    let mut initial_member = member_settings(6, 3, 2);
    initial_member.cluster.founders.remove(0);
    initial_member.cluster.founders[0].node_id = 6;
    initial_member.cluster.founders[0].peer_address = peer_address(6);
    initial_member.cluster.founders[0].client_address = client_address(6);
    initial_member.cluster.founders[1].node_id = 7;
    initial_member.cluster.founders[1].peer_address = peer_address(7);
    // Its settings were copied from a member.
    let mut copied = joining_settings(9, 2);
    copied.advertise.client = Some(client_address(1));
    // Another timing.
    let mut fast_heartbeat = joining_settings(10, 2);
    fast_heartbeat.raft.heartbeat_interval_ms /= 2;
    // A node id that is taken.
    let mut taken = joining_settings(2, 2);
    taken.listen.peer = peer_address(8);
    taken.listen.client = client_address(8);
    taken.listen.http = String::new();
    for (at, settings) in [(4, foreign), (5, shards), (6, initial_member), (8, taken), (9, copied), (10, fast_heartbeat)] {
        let id = settings.node.id;
        if id == 2 {
            // Runs alongside the real node 2, in a separate `Cluster`.
            let mut separate = Cluster::empty();
            separate.network = cluster.network.clone();
            separate.add(settings, Disk::memory());
            separate.start(2).await;
            assert_eq!(reason(cluster.admin(1).add(add(at)).await), Reason::Unsafe, "node {at}");
            continue;
        }
        cluster.add(settings, Disk::memory());
        cluster.start(id).await;
        assert_eq!(reason(cluster.admin(1).add(add(at)).await), Reason::Unsafe, "node {at}");
    }
    assert_eq!(reason(cluster.admin(1).add(add(99)).await), Reason::Unavailable, "no node listens there");
    let malformed = v1::AddRequest { peer_address: "not an address".into() };
    let refused = reason(cluster.admin(1).add(malformed).await);
    assert!(matches!(refused, Reason::Invalid | Reason::Unavailable), "{refused:?}");
    wait_for_voters(&cluster, &[1, 2, 3]).await;
}

#[tokio::test]
async fn removed_node_does_not_report_a_stale_leader() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let (gone, leader) = (cluster.follower(0).await, cluster.leader(0).await);
    cluster.admin(leader).remove(v1::RemoveRequest { node_id: gone }).await.expect("is removed");
    let asked = cluster.admin(gone).transfer_leader(v1::TransferLeaderRequest { shard: Some(0), node_id: leader }).await;
    assert!(asked.as_ref().is_err_and(|status| status.message().contains("was removed")), "{asked:?}");
}

#[tokio::test]
async fn transfer_is_not_forwarded_to_a_leader_that_just_died() {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    let (lost, asked) = (cluster.leader(0).await, cluster.follower(0).await);
    cluster.kill(lost);
    let request = v1::TransferLeaderRequest { shard: Some(0), node_id: asked };
    let outcome = cluster.admin(asked).transfer_leader(request).await;
    assert!(outcome.is_ok() || reason(outcome).is_not_applied());
}

#[tokio::test]
async fn node_removed_while_down_does_not_forward_transfers() {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    let (leader, gone) = (cluster.leader(0).await, cluster.follower(0).await);
    cluster.stop(gone).await;
    cluster.admin(leader).remove(v1::RemoveRequest { node_id: gone }).await.expect("is removed");
    cluster.start(gone).await;
    eventually("it detects its removal", async || (cluster.node(gone).not_ready() == ["removed"]).then_some(())).await;
    cluster.kill(leader);
    let refused = reason(cluster.admin(gone).transfer_leader(v1::TransferLeaderRequest::default()).await);
    assert!(refused.is_not_applied(), "{refused:?}");
}

#[tokio::test]
async fn removed_node_id_is_never_reused() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    with_events(&cluster).await;
    let gone = cluster.follower(0).await;
    let asked = cluster.leader(0).await;
    cluster.admin(asked).remove(v1::RemoveRequest { node_id: gone }).await.expect("is removed");
    cluster.kill(gone);
    // The same id on an empty disk.
    cluster.add(joining_settings(gone, 1), Disk::memory());
    cluster.start(gone).await;
    assert_eq!(reason(cluster.admin(asked).add(add(gone)).await), Reason::Unsafe);
}

#[tokio::test]
async fn last_voter_is_not_removed() {
    let cluster = Cluster::bootstrap(1, 1).await;
    assert_eq!(reason(cluster.admin(1).remove(v1::RemoveRequest { node_id: 1 }).await), Reason::Unsafe);
    assert_eq!(cluster.write("account-1", 1, b"x").await.highest, 1);
}

#[tokio::test]
async fn removal_that_would_lose_the_quorum_is_rejected() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    let leader = cluster.leader(0).await;
    let followers: Vec<u64> = [1, 2, 3].into_iter().filter(|id| *id != leader).collect();
    cluster.kill(followers[0]);
    // Either removal would leave one live node among two voters.
    for node_id in [followers[1], leader] {
        let request = v1::RemoveRequest { node_id };
        // The dead node may have led the other shard.
        let refused = reason(until_final(async || cluster.admin(leader).remove(request).await).await);
        assert_eq!(refused, Reason::Unsafe, "node {node_id}");
    }
    assert_eq!(voters(&cluster.status(leader).await), [[1, 2, 3], [1, 2, 3]]);
    assert_eq!(cluster.write("account-1", 1, b"x").await.highest, 1);
}

#[tokio::test]
async fn rejected_removal_does_not_move_leadership() {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    eventually("the preferred node leads", async || (cluster.leader(0).await == 1).then_some(())).await;
    cluster.write("account-1", 1, b"x").await;
    let term = cluster.node(1).status()[0].term;
    cluster.kill(3);
    assert_eq!(reason(cluster.admin(1).remove(v1::RemoveRequest { node_id: 1 }).await), Reason::Unsafe);
    assert_eq!(cluster.node(1).status()[0].term, term);
}

#[tokio::test]
async fn bootstrap_waits_for_all_initial_members_in_any_start_order() {
    // Long enough for several bootstrap probe rounds.
    const PAUSE: Duration = Duration::from_millis(300);
    for order in [[3, 1, 2], [2, 3, 1], [1, 3, 2]] {
        let mut cluster = Cluster::empty();
        for id in order {
            for running in cluster.running() {
                tokio::time::sleep(PAUSE).await;
                assert_eq!(cluster.node(running).not_ready(), ["waiting_for_cluster"], "{order:?}");
            }
            cluster.add(member_settings(id, 3, 2), Disk::memory());
            cluster.start(id).await;
        }
        cluster.all_ready().await;
        wait_for_voters(&cluster, &[1, 2, 3]).await;
        cluster.write("account-1", 1, b"x").await;
        for id in order {
            assert_eq!(cluster.payloads(id, "account-1").await, [b"x"], "{order:?}");
        }
    }
}

#[tokio::test]
async fn wiped_initial_member_waits_instead_of_bootstrapping_a_second_cluster() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    with_events(&cluster).await;
    let expected: Vec<_> = (1..=20u8).map(|number| vec![number]).collect();
    // The initial member with the lowest id runs the bootstrap.
    cluster.kill(1);
    cluster.add(member_settings(1, 3, 1), Disk::memory());
    cluster.start(1).await;
    wait_for_reason(&cluster, 1, "already belongs to cluster").await;
    assert_eq!(cluster.node(1).status(), [], "nothing reached it");
    for id in [2, 3] {
        assert_eq!(cluster.payloads(id, "account-1").await, expected);
    }
}

#[tokio::test]
async fn wrong_secret_prevents_bootstrap_and_the_peer_is_reported() {
    let mut cluster = Cluster::empty();
    for (id, secret) in [(2, "known to two of the nodes"), (1, SECRET)] {
        let mut settings = member_settings(id, 2, 1);
        settings.cluster.secret = secret.into();
        cluster.add(settings, Disk::memory());
        cluster.start(id).await;
    }
    for part in ["node-2:2 does not respond", "secret"] {
        wait_for_reason(&cluster, 1, part).await;
    }
}

/// Authentication is mutual: the contacted node must prove that it knows the secret too.
#[tokio::test]
async fn node_with_a_different_secret_or_none_is_not_added() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    for (id, secret) in [(2, "a guess by an outsider"), (3, "")] {
        let mut settings = joining_settings(id, 1);
        settings.cluster.secret = secret.into();
        settings.insecure = true;
        cluster.add(settings, Disk::memory());
        cluster.start(id).await;
        let refused = cluster.admin(1).add(add(id)).await.expect_err("it is not authenticated");
        assert!(refused.message().contains("secret"), "{refused}");
    }
    cluster.write("account-1", 1, b"x").await;
}

#[tokio::test]
async fn secret_is_rotated_node_by_node_without_downtime() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    let (old, new) = (SECRET, "from today on another one");
    let mut number = 0;
    for (secret, accepted) in [(old, new), (new, old), (new, "")] {
        for id in 1..=3 {
            cluster.kill(id);
            let settings = &mut cluster.member(id).settings.cluster;
            (settings.secret, settings.secret_accepted) = (secret.into(), accepted.into());
            number += 1;
            cluster.write("account-1", number, b"x").await;
            cluster.start(id).await;
            cluster.all_ready().await;
        }
    }
}

#[tokio::test]
async fn node_of_another_cluster_neither_joins_nor_disrupts() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    let mut foreign = member_settings(4, 3, 1);
    foreign.cluster.id = uuid::Uuid::from_u128(0xBAD);
    foreign.cluster.founders[0] =
        cairn_node::FounderSettings { node_id: 4, peer_address: peer_address(4), client_address: client_address(4) };
    // It lists nodes 2 and 3 as its own initial members.
    foreign.cluster.founders.sort_by_key(|initial_member| initial_member.node_id);
    foreign.cluster.founders.rotate_right(1);
    foreign.cluster.founders[0].node_id = 1;
    foreign.node.id = 1;
    cluster.members.remove(&4);
    let mut separate = Cluster::empty();
    separate.network = cluster.network.clone();
    separate.add(foreign, Disk::memory());
    separate.start(1).await;
    wait_for_reason(&separate, 4, "node-2:2 belongs to cluster").await;
    assert_eq!(cluster.write("account-1", 1, b"x").await.highest, 1);
    let (events, _) = cluster.replay(2, "account-1", strong()).await;
    assert_eq!(events.len(), 1);
}

/// Diverges by deciding every command 1 microsecond later.
struct LateStateMachine;

impl StateMachine for LateStateMachine {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        CairnStateMachine.decide(view, command, Timestamp(moment.0 + 1))
    }
}

#[tokio::test]
async fn leader_reports_a_diverged_member_until_it_is_removed() {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    let (leader, differs) = (cluster.leader(0).await, cluster.follower(0).await);
    cluster.kill(differs);
    cluster.member(differs).customize(|components| components.state_machine = Arc::new(LateStateMachine));
    cluster.start(differs).await;
    cluster.write("account-1", 1, b"x").await;
    let names = async |nodes: &[u64]| (cluster.status(leader).await.shard_states[0].differing == nodes).then_some(());
    eventually("it is reported", async || names(&[differs]).await).await;
    eventually("it is removed", async || cluster.admin(leader).remove(v1::RemoveRequest { node_id: differs }).await.ok()).await;
    eventually("it is no longer reported", async || names(&[]).await).await;
}

#[tokio::test]
async fn client_resolves_a_shared_name_again_after_reaching_a_joining_node() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    cluster.add(joining_settings(2, 1), Disk::memory());
    cluster.start(2).await;
    let (connect, next) = (cluster.node(1).connector(), AtomicU64::new(2));
    let connector = move |_: String| connect(client_address(next.swap(1, Ordering::Relaxed)));
    Cairn::builder().endpoints(["all:1"]).connector(connector).connect().await.expect("the member responds");
}
