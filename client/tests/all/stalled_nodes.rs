//! Nodes that stall in the middle of a response while their connections stay open.

use std::time::Duration;

use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Criteria, NewSnapshot, Payload};

/// A three-node cluster whose streams stall after `messages` messages.
fn stalling(messages: usize) -> (MemoryCairn, Cairn) {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.builder().deadline(Duration::from_secs(10)).build().unwrap();
    cluster.stall_streams_after(Some(messages));
    (cluster, cairn)
}

/// Leaves the first node stalled for 1 s, then moves leadership to another.
async fn lead_elsewhere(cluster: &MemoryCairn) {
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.stall_streams_after(None);
    cluster.lead(1);
}

#[tokio::test(start_paused = true)]
async fn recovery_resumes_on_the_next_leader() {
    let (cluster, cairn) = stalling(1);
    let journal = cairn.journal("account").unwrap();
    journal.claim().await.unwrap().append("0").await.unwrap();
    let (recovered, ()) = tokio::join!(journal.recover().start(), lead_elsewhere(&cluster));
    assert_eq!(recovered.unwrap().events.collect_all().await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_loaded_from_the_next_leader() {
    let (cluster, cairn) = stalling(2);
    let journal = cairn.journal("account").unwrap();
    let payload = Payload { bytes: vec![7; 2_000_000].into(), ..Payload::default() };
    journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await.unwrap();
    let (loaded, ()) = tokio::join!(journal.load_snapshot(Criteria::LATEST), lead_elsewhere(&cluster));
    assert_eq!(loaded.unwrap().unwrap().bytes.len(), 2_000_000);
}

#[tokio::test(start_paused = true)]
async fn read_without_a_deadline_abandons_a_stalled_node() {
    let (cluster, cairn) = stalling(1);
    let journal = cairn.with_deadline(Duration::MAX).journal("account").unwrap();
    let payload = Payload { bytes: vec![7; 2_000_000].into(), ..Payload::default() };
    journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await.unwrap();
    let mut writer = journal.claim().await.unwrap();
    for _ in 0..8 {
        writer.append(vec![7; 500_000]).await.unwrap();
    }
    let reads = async { tokio::join!(journal.load_snapshot(Criteria::LATEST), journal.replay(..).start().collect_all()) };
    let (read, ()) = tokio::join!(tokio::time::timeout(Duration::from_secs(60), reads), lead_elsewhere(&cluster));
    let (loaded, replayed) = read.expect("both reads resume on another node");
    assert!(loaded.unwrap().is_some() && replayed.unwrap().len() == 8);
}
