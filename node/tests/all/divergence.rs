//! A replica that has applied entries that its leader lacks, as after restoring three disks from backups taken at different
//! times.

use cairn_api::v1::{self, Reason};
use cairn_storage::MemoryDisk;
use cairn_testkit::{Cluster, Disk, at_least, eventually, local, reason, replay_request, strong};

use crate::inline_reads::{ask, recovery};
use crate::pipeline::{Kind, Pipeline};

/// The diverged replica's event count in journal `a`. The cluster has its first event and a different second one.
const EVENTS: i64 = 20;

/// A cluster, and the node that has detected its divergence.
async fn with_diverged_node() -> (Cluster, u64) {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    cluster.write("a", 1, b"both").await;
    let diverged = cluster.follower(0).await;
    let mut copies = Vec::new();
    for id in cluster.running().into_iter().filter(|id| *id != diverged) {
        cluster.replay(id, "a", strong()).await;
        let fs = cluster.members[&id].memory_fs();
        copies.push((id, fs.duplicate()));
    }
    for number in 2..=EVENTS {
        cluster.write("a", number, b"old").await;
    }
    cluster.replay(diverged, "a", strong()).await;
    cluster.stop(diverged).await;
    copies.iter().for_each(|(id, _)| cluster.kill(*id));
    for (id, fs) in copies {
        cluster.member(id).disk = Disk::Memory { fs, store: MemoryDisk::new() };
        cluster.start(id).await;
    }
    cluster.write("a", 2, b"new").await;
    cluster.start(diverged).await;
    eventually("it reports the divergence", async || {
        (cluster.node(diverged).not_ready() == ["replicas_differ (shard 0)"]).then_some(())
    })
    .await;
    (cluster, diverged)
}

fn assert_unavailable<T: std::fmt::Debug>(outcome: Result<T, tonic::Status>) {
    let status = outcome.expect_err("it has another history");
    assert!(status.message().contains("replicas differ"), "{status}");
    assert_eq!(reason::<()>(Err(status)), Reason::Unavailable);
}

#[tokio::test]
async fn diverged_replica_serves_only_local_reads() {
    let (cluster, diverged) = with_diverged_node().await;
    let mut journal = cluster.journal(diverged);
    for freshness in [strong(), at_least(2), at_least(EVENTS + 1)] {
        assert_unavailable(journal.replay(replay_request("a", freshness)).await);
        let highest = v1::HighestRequest { persistence_id: "a".into(), freshness: Some(freshness), acknowledged_only: false };
        assert_unavailable(journal.highest(highest).await);
    }
    let short = ask(&mut Pipeline::open(&cluster, diverged).await, Kind::Replay(replay_request("a", at_least(2)))).await;
    assert!(short.expect("it falls back to the RPC").is_declined());
    assert_unavailable(journal.recover(recovery("a", "")).await);
    let short = ask(&mut Pipeline::open(&cluster, diverged).await, Kind::Recover(recovery("a", "").into())).await;
    assert_eq!(short.err(), Some(Reason::Unavailable), "a recovery without a claim is a strong read");
    assert_unavailable(journal.list(v1::ListRequest { limit: 1, ..Default::default() }).await);
    assert_unavailable(cluster.admin(diverged).transfer_leader(v1::TransferLeaderRequest::default()).await);
    assert_eq!(cluster.replay(diverged, "a", local()).await.1.highest, EVENTS, "its diverged events can be exported");
}
