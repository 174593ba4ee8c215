//! Addresses that come to belong to another cluster, under clients that knew the one before.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cairn_client::{Cairn, Error};
use cairn_node::{Components, Node, Settings};
use uuid::Uuid;

/// A cluster of one on a network of its own. All of them have the same address there.
async fn cluster(id: u128, shards: u16) -> Node {
    let mut settings = Settings::embedded(None);
    (settings.cluster.id, settings.cluster.shards) = (Uuid::from_u128(id), shards);
    Node::start(settings, Components::memory().expect("randomness")).await.expect("it starts")
}

#[tokio::test(start_paused = true)]
async fn nothing_that_is_meant_for_one_cluster_gets_into_another_that_came_to_its_address() {
    assert_second_refuses([cluster(1, 1).await, cluster(2, 1).await]).await;
}

/// Its queries would read some of the shards, and take that for all events.
#[tokio::test(start_paused = true)]
async fn a_cluster_that_was_founded_anew_with_its_id_and_more_shards_is_another_one() {
    assert_second_refuses([cluster(1, 1).await, cluster(1, 2).await]).await;
}

/// Lets the second cluster take the address of the first, under a client that knows that.
async fn assert_second_refuses(clusters: [Node; 2]) {
    let address = clusters[0].addresses().client.clone();
    let connectors = clusters.each_ref().map(Node::connector);
    let second =
        Cairn::builder().endpoints([address.clone()]).connector(connectors[1].clone()).connect().await.expect("it answers");
    let present = Arc::new(AtomicUsize::new(0));
    let connector = {
        let present = present.clone();
        move |address: String| connectors[present.load(Ordering::Relaxed)](address)
    };
    let cairn = Cairn::builder().endpoints([address]).connector(connector).connect().await.expect("it answers");
    let mut writer = cairn.journal("known").expect("a good id").claim().await.expect("it answers");
    writer.append("0").await.expect("it answers");

    present.store(1, Ordering::Relaxed);
    clusters[0].shutdown().await;
    // For longer than a leader that does not answer is left alone.
    let cairn = cairn.with_deadline(Duration::from_secs(3));
    let (fresh, known) = (cairn.journal("fresh").expect("a good id"), cairn.journal("known").expect("a good id"));
    let (claimed, read, listed) = tokio::join!(fresh.claim(), known.highest(), cairn.journals("").collect_all());
    for error in [claimed.map(drop).unwrap_err(), read.map(drop).unwrap_err(), listed.map(drop).unwrap_err()] {
        assert!(matches!(error, Error::Unavailable { .. } | Error::Unknown { .. }), "{error:?}");
        assert!(error.to_string().contains("is of cluster"), "it says what is wrong: {error}");
    }
    assert!(second.journals("").collect_all().await.expect("it answers").is_empty());
    clusters[1].shutdown().await;
}
