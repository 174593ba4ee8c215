//! Followers that cannot accept a checkpoint, and the leader's backoff.

use std::time::Duration;

use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption};
use tokio::time::Instant;

use super::harness::{Node, TestCluster};
use crate::replication::network::RETRY_LATER_PAUSE;
use crate::store::checkpoint_handle::CheckpointHandle;
use crate::type_config::{CheckpointMeta, Types, Vote};

/// Sends a checkpoint as openraft does, until `cancel` completes.
pub(super) async fn send(
    cluster: &TestCluster,
    to: &Node,
    cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
) -> Result<(), StreamingError<Types>> {
    let from = &cluster.nodes[cluster.leader().await];
    let (leader, mut network) = (from.group(), from.network_to(&to.info).await);
    let handle = CheckpointHandle::Local(leader.store().clone());
    let snapshot = openraft::alias::SnapshotOf::<Types, _> { meta: CheckpointMeta::default(), snapshot: handle };
    let vote = Vote::new_committed(leader.status().term, from.info.node_id.0);
    network.full_snapshot(vote, snapshot, cancel, RPCOption::new(Duration::from_secs(1))).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn backoff_for_a_full_follower_can_be_canceled() {
    let cluster = TestCluster::in_virtual_time(1, 1).await;
    cluster.write("a", 1).await;
    let mut full = Node::new(2, cluster.nodes[0].cluster_id);
    full.disk.fill_up_after(0);
    full.start_here(&cluster.network).await;
    let cancel = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        ReplicationClosed::new("over")
    };
    let started = Instant::now();
    let sent = send(&cluster, &full, cancel).await;
    assert!(matches!(sent, Err(StreamingError::Closed(_))), "the transfer is canceled during its backoff: {sent:?}");
    assert!(started.elapsed() < Duration::from_secs(8), "{:?}", started.elapsed());
}

/// Each attempt flushes the leader's state store, and the other install may take minutes.
#[tokio::test(start_paused = true)]
async fn follower_installing_another_checkpoint_is_backed_off() {
    let cluster = TestCluster::in_virtual_time(1, 1).await;
    cluster.write("a", 1).await;
    let mut busy = Node::new(2, cluster.nodes[0].cluster_id);
    busy.start_here(&cluster.network).await;
    let _other = busy.group().store().begin_install(0).await.expect("the install starts");
    let started = Instant::now();
    let sent = send(&cluster, &busy, std::future::pending()).await;
    assert!(matches!(sent, Err(StreamingError::Unreachable(_))), "{sent:?}");
    assert!(started.elapsed() >= RETRY_LATER_PAUSE, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn transfer_prefers_a_voter_with_free_space() {
    for ahead in [1, 2] {
        let cluster = TestCluster::in_virtual_time(3, 1).await;
        cluster.write("a", 1).await;
        cluster.converge("a", &[1]).await;
        let leader = cluster.leader().await;
        let (full, with_free_space) = (&cluster.nodes[(leader + ahead) % 3], &cluster.nodes[(leader + 3 - ahead) % 3]);
        full.groups().set_disk_nearly_full(true);
        assert_eq!(
            cluster.nodes[leader].group().try_relinquish_leadership(crate::Fitness::Moved, |_| true).await,
            Some((with_free_space.info.node_id, Ok(())))
        );
    }
}
