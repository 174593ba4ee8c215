//! The erasure service, on a paused clock. The process tests check the files.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::erasure_client::ErasureClient;
use cairn_api::v1::purge_response::{State, Upload};
use cairn_api::v1::snapshots_client::SnapshotsClient;
use cairn_api::v1::{self, PurgeRequest, PurgeResponse, Reason};
use cairn_client::NewEvent;
use cairn_machine::{ShardId, Timestamp};
use cairn_node::{Clock, Components, DuplexNetwork, GroupStatus, Node};
use cairn_storage::fs::MemoryFs;
use cairn_testkit::{channel, client_address, client_of, eventually, member_settings, reason};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

struct PausedClock(Instant);

impl Clock for PausedClock {
    fn now(&self) -> Timestamp {
        Timestamp(i64::try_from(self.0.elapsed().as_micros()).unwrap())
    }
}

/// Nodes with one shard, on the test's runtime.
struct Nodes {
    network: DuplexNetwork,
    nodes: Vec<(Node, MemoryFs)>,
}

impl Nodes {
    async fn start(count: u64) -> Self {
        let (network, clock) = (DuplexNetwork::new(), Arc::new(PausedClock(Instant::now())));
        let start = async |id| {
            let (fs, mut settings) = (MemoryFs::new(), member_settings(id, count, 1));
            settings.raft.spread_leaders = false;
            let components = Components {
                network: Arc::new(network.clone()),
                clock: clock.clone(),
                fs: Arc::new(fs.clone()),
                log_fs: Arc::new(fs.clone()),
                ..Components::memory().unwrap()
            };
            let node = Node::start(settings, components).await.unwrap();
            node.ready().await;
            (node, fs)
        };
        Self { nodes: join_all((1..=count).map(start)).await, network }
    }

    fn node(&self, id: u64) -> &Node {
        &self.nodes[id as usize - 1].0
    }

    fn status(&self, id: u64) -> GroupStatus {
        self.node(id).status().remove(0)
    }

    fn leader(&self) -> u64 {
        self.status(1).leader.expect("there is a leader").node_id.0
    }

    fn channel(&self, id: u64) -> Channel {
        channel(&self.network, &client_address(id))
    }

    fn request(&self, purge_id: u64, node_id: u64) -> PurgeRequest {
        PurgeRequest { purge_id, node_id, cluster_id: self.node(1).identity().cluster_id.to_string() }
    }

    /// Polls through node 1.
    async fn poll(&self, purge_id: u64, node_id: u64) -> PurgeResponse {
        ErasureClient::new(self.channel(1)).purge(self.request(purge_id, node_id)).await.unwrap().into_inner()
    }

    async fn purge(&self, purge_id: u64, node_id: u64) -> PurgeResponse {
        for _ in 0..200 {
            let progress = self.poll(purge_id, node_id).await;
            if progress.state() != State::Running {
                return progress;
            }
            sleep(Duration::from_secs(1)).await;
        }
        panic!("the purge does not end");
    }

    async fn append(&self) {
        let journal = client_of(self.node(self.leader())).await.journal("a").unwrap();
        journal.claim().await.unwrap().append(NewEvent::from("event")).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_are_rejected() {
    let nodes = Nodes::start(1).await;
    let (mut erasure, cluster_id) = (ErasureClient::new(nodes.channel(1)), uuid::Uuid::from_u128(0xabc).to_string());
    assert_eq!(reason(erasure.purge(nodes.request(0, 1)).await), Reason::Invalid);
    assert_eq!(reason(erasure.purge(PurgeRequest { cluster_id, ..nodes.request(1, 1) }).await), Reason::Invalid);
    assert_eq!(reason(erasure.purge(nodes.request(1, 2)).await), Reason::NotFound);
}

#[tokio::test(start_paused = true)]
async fn concurrent_purges_all_complete_and_old_ones_are_forgotten() {
    let nodes = Nodes::start(1).await;
    for first in [1, 11] {
        let ended = join_all((first..first + 10).map(|purge_id| nodes.purge(purge_id, 1))).await;
        assert!(ended.iter().all(|progress| progress.state() == State::Done), "{ended:?}");
    }
    assert_eq!((nodes.poll(20, 1).await.state(), nodes.poll(1, 1).await.state()), (State::Done, State::Running));
}

#[tokio::test(start_paused = true)]
async fn purge_adds_no_entry_and_fails_without_a_quorum() {
    let nodes = Nodes::start(3).await;
    nodes.append().await;
    let before = nodes.status(nodes.leader());
    for node_id in 1..=3 {
        let done = nodes.purge(1, node_id).await;
        assert_eq!((done.state(), done.steps_done, done.nodes.len()), (State::Done, done.steps, 3), "{done:?}");
        let after = nodes.status(node_id);
        assert_eq!((after.last, after.purged, after.state_hash), (before.last, before.last, before.state_hash));
    }
    join_all([2, 3].map(|id| nodes.node(id).shutdown())).await;
    let failed = nodes.purge(2, 1).await;
    assert!(failed.state() == State::Failed && failed.detail.contains("cannot catch up"), "{failed:?}");
}

#[tokio::test(start_paused = true)]
async fn purge_starts_over_after_a_checkpoint_arrives() {
    let nodes = Nodes::start(3).await;
    let leader = nodes.leader();
    let follower = if leader == 2 { 3 } else { 2 };
    assert_eq!(nodes.purge(1, follower).await.state(), State::Done);
    // The follower falls behind, and the leader purges the entries that it lacks.
    let disk = &nodes.nodes[follower as usize - 1].1;
    disk.hold_syncs(true);
    nodes.append().await;
    sleep(Duration::from_secs(60)).await;
    nodes.append().await;
    assert_eq!(nodes.purge(1, leader).await.state(), State::Done);
    disk.hold_syncs(false);
    eventually("it catches up", async || (nodes.status(follower).applied == nodes.status(leader).applied).then_some(())).await;
    assert_eq!(nodes.poll(1, follower).await.state(), State::Running);
    assert_eq!(nodes.purge(1, follower).await.state(), State::Done);
    let digest = async |id| nodes.node(id).shard_digest(ShardId(0)).await.unwrap();
    assert_eq!(digest(follower).await, digest(leader).await);
}

#[tokio::test(start_paused = true)]
async fn unfinished_upload_is_named_until_a_save_drops_it() {
    let nodes = Nodes::start(1).await;
    let mut snapshots = SnapshotsClient::new(nodes.channel(1));
    let upload = v1::UploadRequest { persistence_id: "a".into(), save_id: vec![1; 16].into(), index: 0, data: "state".into() };
    snapshots.upload(upload).await.unwrap();
    let named = |abandoned| [Upload { persistence_id: "a".into(), shard: 0, abandoned }];
    assert_eq!(nodes.purge(1, 1).await.uploads, named(false));
    sleep(Duration::from_secs(121)).await;
    assert_eq!(nodes.purge(2, 1).await.uploads, named(true));
    let data = Some(v1::save_request::Data::Inline("other".into()));
    let save = v1::SaveRequest { persistence_id: "a".into(), save_id: vec![2; 16].into(), data, ..Default::default() };
    snapshots.save(save).await.unwrap();
    assert_eq!(nodes.purge(3, 1).await.uploads, []);
}
