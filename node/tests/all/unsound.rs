//! A node whose replica has applied what its leader lacks, as after going back to copies of three disks that were not made at the same moment.

use cairn_api::v1::{self, Reason};
use cairn_storage::MemoryDisk;

use crate::common::{Cluster, Disk, at_least, eventually, local, reason, replay_request, strong};
use crate::pipeline::{Kind, Pipeline};
use crate::short_reads::{ask, recovery};

/// Events that the unsound replica has of journal `a`; the cluster has the first, and another second one.
const EVENTS: i64 = 20;

/// A cluster, and the node in it that has found itself unsound.
async fn with_unsound_node() -> (Cluster, u64) {
    let mut cluster = Cluster::of_calm_founders(3, 1).await;
    cluster.write("a", 1, b"both").await;
    let unsound = cluster.follower(0).await;
    let mut copies = Vec::new();
    for id in cluster.running().into_iter().filter(|id| *id != unsound) {
        cluster.replay(id, "a", strong()).await;
        let Disk::Memory { fs, .. } = &cluster.members[&id].disk else { panic!("a disk in memory") };
        copies.push((id, fs.duplicate()));
    }
    for number in 2..=EVENTS {
        cluster.write("a", number, b"old").await;
    }
    cluster.replay(unsound, "a", strong()).await;
    cluster.stop(unsound).await;
    copies.iter().for_each(|(id, _)| cluster.kill(*id));
    for (id, fs) in copies {
        cluster.members.get_mut(&id).expect("is enlisted").disk = Disk::Memory { fs, tables: MemoryDisk::new() };
        cluster.start(id).await;
    }
    cluster.write("a", 2, b"new").await;
    cluster.start(unsound).await;
    eventually("it says so", async || (cluster.node(unsound).not_ready() == ["replicas_differ (shard 0)"]).then_some(())).await;
    (cluster, unsound)
}

fn assert_sent_elsewhere<T: std::fmt::Debug>(outcome: Result<T, tonic::Status>) {
    let status = outcome.expect_err("it has another history");
    assert!(status.message().contains("replicas differ"), "{status}");
    assert_eq!(reason::<()>(Err(status)), Reason::Unavailable);
}

#[tokio::test]
async fn it_answers_only_who_asks_for_whatever_it_has_and_sends_all_others_elsewhere() {
    let (cluster, unsound) = with_unsound_node().await;
    let mut journal = cluster.journal(unsound);
    for freshness in [strong(), at_least(2), at_least(EVENTS + 1)] {
        assert_sent_elsewhere(journal.replay(replay_request("a", freshness)).await);
        let highest = v1::HighestRequest { persistence_id: "a".into(), freshness: Some(freshness), acknowledged_only: false };
        assert_sent_elsewhere(journal.highest(highest).await);
    }
    let short = ask(&mut Pipeline::open(&cluster, unsound).await, Kind::Replay(replay_request("a", at_least(2)))).await;
    assert!(short.expect("it is left to the call").is_declined());
    assert_sent_elsewhere(journal.recover(recovery("a", "")).await);
    let short = ask(&mut Pipeline::open(&cluster, unsound).await, Kind::Recover(recovery("a", "").into())).await;
    assert_eq!(short.err(), Some(Reason::Unavailable), "a recovery without a claim is a strong read");
    assert_sent_elsewhere(journal.list(v1::ListRequest { limit: 1, ..Default::default() }).await);
    assert_sent_elsewhere(cluster.admin(unsound).transfer_leader(v1::TransferLeaderRequest::default()).await);
    assert_eq!(cluster.replay(unsound, "a", local()).await.1.highest, EVENTS, "what it alone has can be exported");
}
