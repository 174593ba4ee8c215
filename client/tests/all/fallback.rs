//! When the client relays calls through an endpoint, and when it stops. A proxy stands in for the forwarding of real nodes, so
//! that the clock can be paused.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_api::{FORWARD_METADATA, STATUS_OF_METADATA};
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Cairn, Connecting, Connector, Criteria, Error, Io, NewSnapshot, NodeId, Payload, Position};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::{Endpoint, Server};
use tower::ServiceExt;

use crate::common::{fault_writes, late_connection, numbered, payloads};

/// What a connection to an advertised address leads to.
#[derive(Clone, Copy, Debug)]
enum Advertised {
    Member,
    SlowMember,
    Refusal,
    BlackHole,
    Silence,
    Follower,
}

/// Three nodes, of which the first leads. Any address that starts with `endpoint` leads to a node that forwards.
#[derive(Clone)]
struct Network {
    cluster: MemoryCairn,
    advertised: Arc<Mutex<Advertised>>,
    /// Whether each of the next connections to an endpoint leads to a partitioned node. `endpoint-partitioned:1` always does.
    partitioned: Arc<Mutex<VecDeque<bool>>>,
    /// The number of calls that were forwarded, status requests aside.
    forwarded: Arc<AtomicUsize>,
    /// The number of bytes that the client sent to the advertised addresses.
    direct_bytes: Arc<AtomicUsize>,
}

impl Network {
    fn new(advertised: Advertised) -> Self {
        Self {
            cluster: MemoryCairn::with_nodes(3),
            advertised: Arc::new(Mutex::new(advertised)),
            partitioned: Arc::default(),
            forwarded: Arc::default(),
            direct_bytes: Arc::default(),
        }
    }

    fn client(&self, endpoints: &[&str]) -> Cairn {
        Cairn::builder().endpoints(endpoints.iter().copied()).connector(self.clone()).seed(1_000).build().unwrap()
    }

    fn set(&self, advertised: Advertised) {
        *self.advertised.lock().unwrap() = advertised;
    }

    fn forwarded(&self) -> usize {
        self.forwarded.load(Ordering::Relaxed)
    }

    /// Serves a request as the last node would.
    async fn serve(self, request: http::Request<Body>, is_partitioned: bool) -> Result<http::Response<Body>, Infallible> {
        let (addresses, is_status) = (self.cluster.addresses(), request.uri().path().ends_with("/Status"));
        let headers = request.headers();
        let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap());
        let refusal = || Ok(Status::from(Failure::not_leader(None)).into_http());
        let mut cluster = self.cluster.clone();
        let node = match header(STATUS_OF_METADATA) {
            None if is_status && is_partitioned => {
                cluster = MemoryCairn::with_nodes(3);
                cluster.depose();
                3
            }
            _ if is_partitioned => return refusal(),
            Some(member) => member.parse().unwrap(),
            None if is_status || header(FORWARD_METADATA) != Some("true") => 3,
            None => {
                self.forwarded.fetch_add(1, Ordering::Relaxed);
                let own = Cairn::builder().endpoints([&addresses[2]]).connector(cluster.clone()).build().unwrap();
                own.cluster().status().await.unwrap().shard_states[0].leader as usize
            }
        };
        let Some(address) = addresses.get(node.wrapping_sub(1)).cloned() else { return refusal() };
        let connect = tower::service_fn(move |_| {
            let connecting = cluster.connect(address.clone());
            async move { connecting.await.map(TokioIo::new) }
        });
        Endpoint::from_static("http://node").connect_with_connector_lazy(connect).oneshot(request).await.or_else(|_| refusal())
    }
}

impl Connector for Network {
    fn connect(&self, address: String) -> Connecting {
        let (network, advertised) = (self.clone(), *self.advertised.lock().unwrap());
        Box::pin(async move {
            let (near, mut far) = tokio::io::duplex(64 * 1024);
            if address.starts_with("endpoint") {
                let is_partitioned =
                    address.contains("partitioned") || network.partitioned.lock().unwrap().pop_front() == Some(true);
                let node = tower::service_fn(move |request| network.clone().serve(request, is_partitioned));
                tokio::spawn(Server::builder().serve_with_incoming(node, futures::stream::iter([Ok::<_, io::Error>(far)])));
                return Ok(Box::new(near) as Box<dyn Io>);
            }
            let cluster = network.cluster;
            match advertised {
                Advertised::Member => {
                    let (mut from_node, mut to_node) = tokio::io::split(cluster.connect(address).await?);
                    let (mut from_client, mut to_client) = tokio::io::split(far);
                    let requests = async move {
                        let mut piece = vec![0; 64 * 1024];
                        while let Ok(len @ 1..) = from_client.read(&mut piece).await {
                            if matches!(*network.advertised.lock().unwrap(), Advertised::BlackHole) {
                                std::future::pending::<()>().await;
                            }
                            network.direct_bytes.fetch_add(len, Ordering::Relaxed);
                            to_node.write_all(&piece[..len]).await?;
                        }
                        Ok(0)
                    };
                    tokio::spawn(async move {
                        tokio::select! {
                            biased;
                            ended = requests => ended,
                            ended = tokio::io::copy(&mut from_node, &mut to_client) => ended,
                        }
                    });
                    Ok(Box::new(near) as _)
                }
                Advertised::SlowMember => Ok(Box::new(late_connection(cluster, address, Duration::from_secs(1)).await?) as _),
                Advertised::Refusal => Err(io::ErrorKind::ConnectionRefused.into()),
                Advertised::BlackHole => std::future::pending().await,
                Advertised::Follower => cluster.connect(cluster.addresses().remove(1)).await,
                Advertised::Silence => {
                    tokio::spawn(async move { tokio::io::copy(&mut far, &mut tokio::io::sink()).await });
                    Ok(Box::new(near) as _)
                }
            }
        })
    }
}

/// Makes a call of each kind. The data is too large for inline reads and pipelined saves.
async fn use_every_call(cairn: &Cairn) {
    let journal = cairn.journal("account").unwrap();
    let payload = Payload { bytes: vec![7; 2_000_000].into(), ..Payload::default() };
    let mut writer = journal.claim().await.unwrap();
    writer.append("small").await.unwrap();
    assert_eq!(payloads(cairn, "account").await, ["small"]);
    writer.append(vec![7; 500_000]).await.unwrap();
    assert_eq!(journal.highest().await.unwrap().highest.0, 2);
    assert_eq!(journal.recover().start().await.unwrap().events.collect_all().await.unwrap().len(), 2);
    journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await.unwrap();
    assert_eq!(journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap().bytes.len(), 2_000_000);
    assert!(journal.follow(1).next().await.unwrap().is_some());
    let shard = journal.slice().shard(cairn.shards().await.unwrap());
    assert!(cairn.follow_shard(shard, Position(0)).start().next().await.unwrap().is_some());
    assert_eq!(cairn.journals("").collect_all().await.unwrap().len(), 1);
    assert_eq!(cairn.cluster().status_of(NodeId(2)).await.unwrap().node_id, 2);
}

#[tokio::test(start_paused = true)]
async fn every_call_is_relayed_promptly_however_the_advertised_address_fails() {
    for advertised in [Advertised::Refusal, Advertised::BlackHole, Advertised::Silence, Advertised::Follower] {
        let (network, began) = (Network::new(advertised), Instant::now());
        use_every_call(&network.client(&["endpoint:1"])).await;
        assert!(began.elapsed() < Duration::from_millis(300), "{advertised:?}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn reachable_leader_is_used_directly_even_during_failover() {
    let network = Network::new(Advertised::Member);
    let cairn = network.client(&["endpoint:1"]);
    use_every_call(&cairn).await;
    let mut writer = cairn.journal("other").unwrap().claim().await.unwrap();
    network.cluster.stop(0);
    let election = async {
        sleep(Duration::from_millis(500)).await;
        network.cluster.lead(1);
        Instant::now()
    };
    let (appended, elected_at) = tokio::join!(writer.append("0"), election);
    appended.unwrap();
    assert!(elected_at.elapsed() < Duration::from_millis(150), "{:?}", elected_at.elapsed());
    assert_eq!(network.forwarded(), 0);
}

#[tokio::test(start_paused = true)]
async fn direct_route_is_kept_when_it_becomes_slow() {
    let network = Network::new(Advertised::Member);
    let mut writer = network.client(&["endpoint:1"]).journal("account").unwrap().claim().await.unwrap();
    writer.append("0").await.unwrap();
    network.set(Advertised::SlowMember);
    fault_writes(&network.cluster, |index| if index == 0 { Fault::LoseRequest } else { Fault::None });
    network.cluster.break_connections();
    writer.append("1").await.unwrap();
    assert_eq!(network.forwarded(), 0);
}

#[tokio::test(start_paused = true)]
async fn busy_writer_moves_to_a_relay_and_back_in_order() {
    let network = Network::new(Advertised::Member);
    let mut writer = network.client(&["endpoint:1"]).journal("account").unwrap().claim().await.unwrap();
    let (mut submitted, mut direct_bytes) = (Vec::new(), 0);
    for (index, payload) in numbered(2_000).into_iter().enumerate() {
        match index {
            100 => {
                network.set(Advertised::BlackHole);
                network.cluster.break_connections();
            }
            800 => network.set(Advertised::Member),
            1_900 => direct_bytes = network.direct_bytes.load(Ordering::Relaxed),
            _ => {}
        }
        submitted.push(writer.submit(payload).await.unwrap());
        sleep(Duration::from_millis(10)).await;
    }
    futures::future::try_join_all(submitted).await.unwrap();
    assert!(network.forwarded() > 0);
    assert!(network.direct_bytes.load(Ordering::Relaxed) > direct_bytes + 100 * 30, "the last writes were not direct");
    assert_eq!(payloads(&network.cluster.client(), "account").await, numbered(2_000));
}

#[tokio::test(start_paused = true)]
async fn relay_takes_over_from_a_stalled_connection() {
    let network = Network::new(Advertised::Member);
    let mut writer = network.client(&["endpoint:1"]).journal("account").unwrap().claim().await.unwrap();
    writer.append("0").await.unwrap();
    network.set(Advertised::BlackHole);
    let began = Instant::now();
    writer.append("1").await.unwrap();
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
    assert_eq!(payloads(&network.cluster.client(), "account").await, numbered(2));
}

#[tokio::test(start_paused = true)]
async fn slow_relay_is_not_abandoned_for_leading_nothing() {
    let network = Network::new(Advertised::Refusal);
    let cairn = network.client(&["endpoint:1"]).with_deadline(Duration::from_secs(3));
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let commands = Arc::new(AtomicUsize::new(0));
    let seen = commands.clone();
    network.cluster.inject(move |_| {
        seen.fetch_add(1, Ordering::Relaxed);
        Fault::Silence
    });
    let other = cairn.journal("other").unwrap();
    let unary =
        NewSnapshot { payload: Payload { bytes: vec![7; 100_000].into(), ..Payload::default() }, ..NewSnapshot::default() };
    let (appended, claimed, saved) = tokio::join!(writer.append("0"), other.claim(), other.save_snapshot(unary));
    for outcome in [appended.map(drop), claimed.map(drop), saved.map(drop)] {
        assert!(matches!(outcome, Err(Error::Unknown { .. })), "{outcome:?}");
    }
    assert_eq!(commands.load(Ordering::Relaxed), 3, "none is sent twice");
}

#[tokio::test(start_paused = true)]
async fn partitioned_node_behind_a_load_balancer_is_left() {
    // Each bit decides one connection: for discovery, for relayed commands, for relayed streams, and their replacements.
    for bits in 0..64 {
        let (network, began) = (Network::new(Advertised::BlackHole), Instant::now());
        *network.partitioned.lock().unwrap() = (0..6).map(|bit| bits >> bit & 1 == 1).collect();
        use_every_call(&network.client(&["endpoint:1"])).await;
        assert!(began.elapsed() < Duration::from_secs(10), "{bits:06b}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn next_endpoint_relays_if_the_first_is_partitioned() {
    let (network, began) = (Network::new(Advertised::BlackHole), Instant::now());
    let cairn = network.client(&["endpoint-partitioned:1", "endpoint:1"]);
    cairn.journal("account").unwrap().claim().await.unwrap().append("0").await.unwrap();
    assert_eq!(cairn.journals("").collect_all().await.unwrap().len(), 1);
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn relayed_write_without_a_leader_is_unavailable() {
    let network = Network::new(Advertised::BlackHole);
    let cairn = network.client(&["endpoint:1"]).with_deadline(Duration::from_secs(3));
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    network.cluster.depose();
    assert!(matches!(writer.append("lost").await, Err(Error::Unavailable { .. })));
    network.cluster.lead(1);
    assert_eq!(writer.append("0").await.unwrap().first.0, 1);
}

#[tokio::test(start_paused = true)]
async fn status_of_another_member_fails_if_the_node_ignores_the_request() {
    let error = MemoryCairn::with_nodes(2).client().cluster().status_of(NodeId(2)).await.unwrap_err();
    assert!(matches!(&error, Error::Unavailable { message } if message.contains("does not relay")), "{error}");
}
