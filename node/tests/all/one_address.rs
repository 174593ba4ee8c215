//! The routing client with a connector that reaches one node only.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use cairn_client::{Cairn, NodeId};
use cairn_node::{DuplexNetwork, Network};
use cairn_testkit::{Cluster, Disk, client_address, eventually};

const WRITERS: usize = 8;
/// Writes that each writer has in flight.
const WINDOW: u64 = 16;

/// A client whose only endpoint is `endpoint`, which leads to node 3. Every other address drops packets.
fn client_of_node_3(network: &DuplexNetwork, endpoint: &str) -> Cairn {
    let (network, open) = (network.clone(), endpoint.to_owned());
    let connector = move |address: String| {
        let (network, is_open) = (network.clone(), address == open);
        async move { if is_open { network.connect(&client_address(3)).await } else { std::future::pending::<io::Result<_>>().await } }
    };
    Cairn::builder().endpoints([endpoint]).connector(connector).build().unwrap()
}

/// Appends the numbers from 1 until `is_over`, and no write may fail. Returns the last number.
async fn write(cairn: Cairn, id: String, written: Arc<AtomicU64>, is_over: Arc<AtomicBool>) -> u64 {
    let (mut writer, mut last) = (cairn.journal(id).unwrap().claim().await.unwrap(), 0);
    while !is_over.load(Ordering::Relaxed) {
        let mut submitted = Vec::new();
        for number in last + 1..=last + WINDOW {
            submitted.push(writer.submit(number.to_string()).await.unwrap());
        }
        for submitted in submitted {
            last += 1;
            assert_eq!(submitted.await.unwrap().first.0, last);
        }
        assert_eq!(writer.journal().highest().await.unwrap().highest.0, last);
        written.fetch_add(1, Ordering::Relaxed);
    }
    last
}

async fn stores_every_write_once_while_leaders_change(endpoint: &str) {
    let mut cluster = Cluster::bootstrap_with(
        3,
        2,
        |_| Disk::memory(),
        |settings| {
            settings.raft.spread_leaders = false;
        },
    )
    .await;
    let (cairn, is_over) = (client_of_node_3(&cluster.network, endpoint), Arc::<AtomicBool>::default());
    let written: [Arc<AtomicU64>; WRITERS] = Default::default();
    let spawn = |(index, written): (usize, &Arc<AtomicU64>)| {
        tokio::spawn(write(cairn.clone(), format!("writer-{index}"), written.clone(), is_over.clone()))
    };
    let writers: Vec<_> = written.iter().enumerate().map(spawn).collect();
    let progress = async || {
        for written in &written {
            let goal = written.load(Ordering::Relaxed) + 2;
            eventually("every writer makes progress", async || (written.load(Ordering::Relaxed) >= goal).then_some(())).await;
        }
    };
    for leader in [1, 3, 2, 1] {
        eventually("leadership moves", async || cairn.cluster().transfer_leader(None, Some(NodeId(leader))).await.ok()).await;
        progress().await;
        cluster.kill(leader);
        if leader != 3 {
            progress().await;
        }
        cluster.start_all().await;
        progress().await;
    }
    is_over.store(true, Ordering::Relaxed);
    let mut total = 0;
    for (index, writer) in writers.into_iter().enumerate() {
        let expected = (1..=writer.await.unwrap()).map(|number| number.to_string().into_bytes());
        let recovered = cairn.journal(format!("writer-{index}")).unwrap().recover().start().await.unwrap();
        let events = recovered.events.collect_all().await.unwrap();
        assert!(events.iter().map(|stored| stored.event.payload.bytes.to_vec()).eq(expected), "writer {index}");
        let newest = cairn.journal(format!("writer-{index}")).unwrap().read(..).last(1).start().collect_all().await.unwrap();
        assert_eq!(newest, events[events.len() - 1..]);
        total += events.len();
    }
    let mut subscription = cairn.subscribe().current().start();
    for _ in 0..total {
        subscription.next().await.unwrap().expect("has every event");
    }
    assert!(subscription.next().await.unwrap().is_none());
}

#[tokio::test]
async fn client_writes_through_a_tunnel() {
    stores_every_write_once_while_leaders_change("tunnel:1").await;
}

#[tokio::test]
async fn client_writes_through_a_tunnel_at_the_address_of_another_member() {
    stores_every_write_once_while_leaders_change(&client_address(1)).await;
}

#[tokio::test]
async fn client_writes_to_its_own_cluster_when_another_one_has_the_advertised_addresses() {
    let own = Cluster::bootstrap(3, 2).await;
    let other = Cluster::with_settings(3, 2, |settings| settings.cluster.id = uuid::Uuid::max()).await;
    let (tunnel, local) = (own.network.clone(), other.network.clone());
    let connector = move |address: String| {
        let (network, address) =
            if address == "tunnel:1" { (tunnel.clone(), client_address(3)) } else { (local.clone(), address) };
        async move { network.connect(&address).await }
    };
    let cairn = Cairn::builder().endpoints(["tunnel:1"]).connector(connector).build().unwrap();
    // One journal in each shard.
    for id in ["a", "order-600"] {
        cairn.journal(id).unwrap().claim().await.unwrap().append("own").await.unwrap();
        assert_eq!((own.payloads(1, id).await.len(), other.payloads(1, id).await.len()), (1, 0));
    }
}
