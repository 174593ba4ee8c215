//! An address is taken over by another cluster while clients still know the previous one.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairn_client::{Cairn, Error};
use cairn_node::{Components, Node, Settings};
use uuid::Uuid;

/// A single-node cluster on its own network. All of them use the same address.
async fn cluster(id: u128, shards: u16) -> Node {
    let mut settings = Settings::embedded(None);
    (settings.cluster.id, settings.cluster.shards) = (Uuid::from_u128(id), Some(shards));
    Node::start(settings, Components::memory().expect("randomness")).await.expect("it starts")
}

#[tokio::test(start_paused = true)]
async fn requests_for_one_cluster_are_rejected_by_another_at_the_same_address() {
    assert_second_refuses([cluster(1, 1).await, cluster(2, 1).await]).await;
}

/// A client's queries would read only some shards and treat that as all events.
#[tokio::test(start_paused = true)]
async fn cluster_with_the_same_id_but_more_shards_is_a_different_cluster() {
    assert_second_refuses([cluster(1, 1).await, cluster(1, 2).await]).await;
}

/// Moves the first cluster's address to the second while a client is connected.
async fn assert_second_refuses(clusters: [Node; 2]) {
    let address = clusters[0].addresses().client.clone();
    let connectors = clusters.each_ref().map(Node::connector);
    let second =
        Cairn::builder().endpoints([address.clone()]).connector(connectors[1].clone()).connect().await.expect("it responds");
    let present = Arc::new(AtomicUsize::new(0));
    let connector = {
        let present = present.clone();
        move |address: String| connectors[present.load(Ordering::Relaxed)](address)
    };
    let cairn = Cairn::builder().endpoints([address]).connector(connector).connect().await.expect("it responds");
    let mut writer = cairn.journal("known").expect("a good id").claim().await.expect("it responds");
    writer.append("0").await.expect("it responds");

    present.store(1, Ordering::Relaxed);
    clusters[0].shutdown().await;
    // Longer than the client's backoff for an unresponsive leader.
    let cairn = cairn.with_deadline(Duration::from_secs(3));
    let (fresh, known) = (cairn.journal("fresh").expect("a good id"), cairn.journal("known").expect("a good id"));
    let (claimed, read, listed) = tokio::join!(fresh.claim(), known.highest(), cairn.journals("").collect_all());
    for error in [claimed.map(drop).unwrap_err(), read.map(drop).unwrap_err(), listed.map(drop).unwrap_err()] {
        assert!(matches!(error, Error::Unavailable { .. } | Error::Unknown { .. }), "{error:?}");
        assert!(error.to_string().contains("belongs to cluster"), "the error names the cause: {error}");
    }
    assert!(second.journals("").collect_all().await.expect("it responds").is_empty());
    clusters[1].shutdown().await;
}
