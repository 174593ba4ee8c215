//! Nodes that hang in the middle of an answer, with connections that stay whole.

use std::time::Duration;

use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Criteria, NewSnapshot, Payload};

/// Three nodes, of which the first will hang after so many messages of each stream.
fn hanging(messages: usize) -> (MemoryCairn, Cairn) {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.builder().deadline(Duration::from_secs(10)).build().unwrap();
    cluster.silence_streams_after(Some(messages));
    (cluster, cairn)
}

/// Lets the first node hang for a while, and another one lead then.
async fn lead_elsewhere(cluster: &MemoryCairn) {
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.silence_streams_after(None);
    cluster.lead(1);
}

#[tokio::test(start_paused = true)]
async fn a_recovery_goes_on_at_the_next_leader() {
    let (cluster, cairn) = hanging(1);
    let journal = cairn.journal("account").unwrap();
    journal.claim().await.unwrap().append("0").await.unwrap();
    let (recovered, ()) = tokio::join!(journal.recover().start(), lead_elsewhere(&cluster));
    assert_eq!(recovered.unwrap().events.collect_all().await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_is_loaded_from_the_next_leader() {
    let (cluster, cairn) = hanging(2);
    let journal = cairn.journal("account").unwrap();
    let payload = Payload { bytes: vec![7; 2_000_000].into(), ..Payload::default() };
    journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await.unwrap();
    let (loaded, ()) = tokio::join!(journal.load_snapshot(Criteria::LATEST), lead_elsewhere(&cluster));
    assert_eq!(loaded.unwrap().unwrap().bytes.len(), 2_000_000);
}

#[tokio::test(start_paused = true)]
async fn a_read_without_a_deadline_leaves_a_node_that_hangs_too() {
    let (cluster, cairn) = hanging(1);
    let journal = cairn.with_deadline(Duration::MAX).journal("account").unwrap();
    let payload = Payload { bytes: vec![7; 2_000_000].into(), ..Payload::default() };
    journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await.unwrap();
    let mut writer = journal.claim().await.unwrap();
    for _ in 0..8 {
        writer.append(vec![7; 500_000]).await.unwrap();
    }
    let reads = async { tokio::join!(journal.load_snapshot(Criteria::LATEST), journal.replay(..).start().collect_all()) };
    let (read, ()) = tokio::join!(tokio::time::timeout(Duration::from_secs(60), reads), lead_elsewhere(&cluster));
    let (loaded, replayed) = read.expect("both go on elsewhere");
    assert!(loaded.unwrap().is_some() && replayed.unwrap().len() == 8);
}
