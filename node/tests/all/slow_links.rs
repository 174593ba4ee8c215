//! Clients on slow links.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::Criteria;
use cairn_node::Network;
use cairn_testkit::{Cluster, client_address, client_of};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, watch};

/// A client whose connections deliver one byte per semaphore permit.
async fn throttled_client(bytes: &Arc<Semaphore>, cluster: &Cluster, deadline: Duration) -> cairn_client::Cairn {
    let (network, bytes) = (cluster.network.clone(), Arc::clone(bytes));
    let connector = move |address: String| {
        let (network, bytes) = (network.clone(), Arc::clone(&bytes));
        async move {
            let (mut from_node, mut to_node) = tokio::io::split(network.connect(&address).await?);
            let (near, far) = tokio::io::duplex(16 * 1024);
            let (mut from_client, mut to_client) = tokio::io::split(far);
            tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_node).await });
            tokio::spawn(async move {
                let mut piece = vec![0; 16 * 1024];
                while let Ok(len @ 1..) = from_node.read(&mut piece).await {
                    bytes.acquire_many(len as u32).await.expect("is never closed").forget();
                    if to_client.write_all(&piece[..len]).await.is_err() {
                        return;
                    }
                }
            });
            Ok::<_, std::io::Error>(near)
        }
    };
    let endpoints = [client_address(1)];
    cairn_client::Cairn::builder().endpoints(endpoints).connector(connector).deadline(deadline).connect().await.expect("connects")
}

#[tokio::test]
async fn load_restarts_with_the_newer_snapshot_if_it_is_replaced() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let journal = client_of(cluster.node(1)).await.journal("account-1").expect("a name");
    let snapshot = |bytes: usize| cairn_client::NewSnapshot {
        sequence_number: cairn_machine::SequenceNumber(5),
        payload: cairn_client::Payload { bytes: vec![1; bytes].into(), ..Default::default() },
        ..Default::default()
    };
    journal.save_snapshot(snapshot(8 << 20)).await.expect("is saved");
    // Enough for the first chunk, but less than half the snapshot.
    let budget = Arc::new(Semaphore::new(1 << 20));
    let (progress, mut transfers) = watch::channel(cairn_client::Transfer::default());
    let slow = throttled_client(&budget, &cluster, Duration::from_secs(30))
        .await
        .journal("account-1")
        .expect("a name")
        .with_transfer_progress(progress);
    let loading = tokio::spawn(async move { slow.load_snapshot(Criteria::LATEST).await });
    transfers.changed().await.expect("the transfer has started");
    journal.save_snapshot(snapshot(3)).await.expect("is saved");
    budget.add_permits(Semaphore::MAX_PERMITS / 2);
    let loaded = loading.await.expect("does not panic").expect("is loaded").expect("there is one");
    assert_eq!(loaded.bytes.len(), 3);
}

#[tokio::test]
async fn event_slower_than_the_idle_timeout_is_replayed() {
    const BYTES: usize = 1 << 20;
    let cluster = Cluster::bootstrap(1, 1).await;
    let journal = client_of(cluster.node(1)).await.journal("account-1").expect("a name");
    journal.claim().await.expect("is claimed").append(vec![1; BYTES]).await.expect("is stored");
    // The idle timeout is half the deadline, and the event takes the whole deadline to arrive.
    let (budget, deadline) = (Arc::new(Semaphore::new(BYTES / 64)), Duration::from_secs(8));
    let slow = throttled_client(&budget, &cluster, deadline).await.journal("account-1").expect("a name");
    let _trickling = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
        loop {
            tokio::time::sleep(deadline / 64).await;
            budget.add_permits(BYTES / 64);
        }
    }));
    let events = slow.replay(..).start().collect_all().await.expect("is replayed");
    assert_eq!(events[0].event.payload.bytes.len(), BYTES);
}
