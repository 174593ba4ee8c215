//! The erasure service, on a paused clock. The process tests check the files.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::erasure_client::ErasureClient;
use cairn_api::v1::purge_response::{State, Upload};
use cairn_api::v1::snapshots_client::SnapshotsClient;
use cairn_api::v1::{self, PurgeRequest, PurgeResponse, Reason};
use cairn_client::NewEvent;
use cairn_machine::{ShardId, Timestamp};
use cairn_node::internals::{Clock, GroupStatus};
use cairn_testkit::{Cluster, client_of, eventually, eventually_within, reason};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

struct PausedClock(Instant);

impl Clock for PausedClock {
    fn now(&self) -> Timestamp {
        Timestamp(i64::try_from(self.0.elapsed().as_micros()).unwrap())
    }
}

/// Nodes with one shard.
async fn start(count: u64) -> Cluster {
    let mut cluster = Cluster::on_test_runtime(count, 1, |settings| settings.raft.spread_leaders = false);
    let clock = Arc::new(PausedClock(Instant::now()));
    for member in cluster.members.values_mut() {
        let clock = Arc::clone(&clock);
        member.customize(move |components| components.clock = clock.clone());
    }
    cluster.start_all().await;
    cluster
}

fn status(cluster: &Cluster, id: u64) -> GroupStatus {
    cluster.node(id).status().remove(0)
}

fn request(cluster: &Cluster, purge_id: u64, node_id: u64) -> PurgeRequest {
    PurgeRequest { purge_id, node_id, cluster_id: cluster.node(1).identity().cluster_id.to_string(), dry_run: false }
}

/// Polls through node 1.
async fn poll(cluster: &Cluster, purge_id: u64, node_id: u64) -> PurgeResponse {
    ErasureClient::new(cluster.channel(1)).purge(request(cluster, purge_id, node_id)).await.unwrap().into_inner()
}

async fn purge(cluster: &Cluster, purge_id: u64, node_id: u64) -> PurgeResponse {
    let ended = async || Some(poll(cluster, purge_id, node_id).await).filter(|progress| progress.state() != State::Running);
    eventually_within(Duration::from_secs(200), "the purge ends", ended).await
}

async fn append(cluster: &Cluster) {
    let journal = client_of(cluster.node(cluster.leader(0).await)).await.journal("a").unwrap();
    journal.claim().await.unwrap().append(NewEvent::from("event")).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_rejected() {
    let cluster = start(1).await;
    let (mut erasure, cluster_id) = (ErasureClient::new(cluster.channel(1)), uuid::Uuid::from_u128(0xabc).to_string());
    assert_eq!(reason(erasure.purge(request(&cluster, 0, 1)).await), Reason::Invalid);
    assert_eq!(reason(erasure.purge(PurgeRequest { cluster_id, ..request(&cluster, 1, 1) }).await), Reason::Invalid);
    assert_eq!(reason(erasure.purge(request(&cluster, 1, 2)).await), Reason::NotFound);
}

#[tokio::test(start_paused = true)]
async fn concurrent_purges_all_complete_and_old_ones_are_forgotten() {
    let cluster = start(1).await;
    for first in [1, 11] {
        let ended = join_all((first..first + 10).map(|purge_id| purge(&cluster, purge_id, 1))).await;
        assert!(ended.iter().all(|progress| progress.state() == State::Done), "{ended:?}");
    }
    assert_eq!((poll(&cluster, 20, 1).await.state(), poll(&cluster, 1, 1).await.state()), (State::Done, State::Running));
}

#[tokio::test(start_paused = true)]
async fn purge_adds_only_its_audit_entry_and_fails_without_a_quorum() {
    let cluster = start(3).await;
    append(&cluster).await;
    let leader = cluster.leader(0).await;
    let audited = status(&cluster, leader).last.map(|last| last + 1);
    for node_id in 1..=3 {
        let done = purge(&cluster, 1, node_id).await;
        assert_eq!((done.state(), done.steps_done, done.nodes.len()), (State::Done, done.steps, 3), "{done:?}");
        let after = status(&cluster, node_id);
        assert_eq!((after.last, after.purged, after.state_hash), (audited, audited, status(&cluster, leader).state_hash));
    }
    join_all([2, 3].map(|id| cluster.node(id).shutdown())).await;
    let failed = purge(&cluster, 2, 1).await;
    assert!(failed.state() == State::Failed && failed.detail.contains("cannot catch up"), "{failed:?}");
}

#[tokio::test(start_paused = true)]
async fn purge_starts_over_after_a_checkpoint_arrives() {
    let cluster = start(3).await;
    let leader = cluster.leader(0).await;
    let follower = if leader == 2 { 3 } else { 2 };
    assert_eq!(purge(&cluster, 1, follower).await.state(), State::Done);
    // The follower falls behind, and the leader purges the entries that it lacks.
    let disk = cluster.members[&follower].memory_fs();
    disk.hold_syncs(true);
    append(&cluster).await;
    sleep(Duration::from_secs(60)).await;
    append(&cluster).await;
    assert_eq!(purge(&cluster, 1, leader).await.state(), State::Done);
    disk.hold_syncs(false);
    eventually("it catches up", async || (status(&cluster, follower).applied == status(&cluster, leader).applied).then_some(()))
        .await;
    assert_eq!(poll(&cluster, 1, follower).await.state(), State::Running);
    assert_eq!(purge(&cluster, 1, follower).await.state(), State::Done);
    let digest = async |id| cluster.node(id).shard_digest(ShardId(0)).await.unwrap();
    assert_eq!(digest(follower).await, digest(leader).await);
}

#[tokio::test(start_paused = true)]
async fn unfinished_upload_is_named_until_a_save_drops_it() {
    let cluster = start(1).await;
    let mut snapshots = SnapshotsClient::new(cluster.channel(1));
    let upload = v1::UploadRequest { persistence_id: "a".into(), save_id: vec![1; 16].into(), index: 0, data: "state".into() };
    snapshots.upload(upload).await.unwrap();
    let named = |abandoned| [Upload { persistence_id: "a".into(), shard: 0, abandoned }];
    assert_eq!(purge(&cluster, 1, 1).await.uploads, named(false));
    sleep(Duration::from_secs(121)).await;
    assert_eq!(purge(&cluster, 2, 1).await.uploads, named(true));
    let data = Some(v1::save_request::Data::Inline("other".into()));
    let save = v1::SaveRequest { persistence_id: "a".into(), save_id: vec![2; 16].into(), data, ..Default::default() };
    snapshots.save(save).await.unwrap();
    assert_eq!(purge(&cluster, 3, 1).await.uploads, []);
}
