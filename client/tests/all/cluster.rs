//! Discovery, runtime shutdown and cluster administration with slow or unresponsive nodes.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::v1::cluster_server::{Cluster, ClusterServer};
use cairn_api::v1::{self, Failure, Reason};
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Cairn, Connector, Error};
use tokio::io::DuplexStream;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::common::late_connection;

/// A client whose connections are accepted but never served, as by a suspended process.
fn client_of_an_unresponsive_node(deadline: Duration) -> Cairn {
    let held = Arc::new(Mutex::new(Vec::<DuplexStream>::new()));
    let connector = move |_: String| {
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        held.lock().unwrap().push(theirs);
        async move { Ok::<_, io::Error>(ours) }
    };
    Cairn::builder().endpoints(["node-1:1"]).connector(connector).deadline(deadline).build().unwrap()
}

/// A client of a node that serves the first request on a connection. The connection is cut, or stalls, before the second
/// response.
fn client_of_a_node_that_responds_once(cluster: &MemoryCairn, lost_after: Duration, stalls: bool) -> Cairn {
    let node = cluster.clone();
    let connector = move |address: String| {
        let connecting = late_connection(node.clone(), address, lost_after * 2 / 3);
        async move {
            let (mut late, (ours, mut theirs)) = (connecting.await?, tokio::io::duplex(64 * 1024));
            tokio::spawn(async move {
                drop(tokio::time::timeout(lost_after, tokio::io::copy_bidirectional(&mut theirs, &mut late)).await);
                if stalls {
                    std::future::pending::<()>().await;
                }
            });
            Ok::<_, io::Error>(ours)
        }
    };
    Cairn::builder().endpoints(cluster.addresses()).connector(connector).deadline(Duration::from_secs(20)).build().unwrap()
}

/// A client of a node whose responses are all delayed by `latency`.
fn client_of_a_late_node(latency: Duration) -> Cairn {
    let cluster = MemoryCairn::new();
    let node = cluster.clone();
    client_of_late_nodes(&cluster, move |_| (node.clone(), latency))
}

/// A client of three nodes. Only the responses of the first endpoint are delayed by `latency`.
fn client_of_three_whose_first_is_late(latency: Duration) -> Cairn {
    let cluster = MemoryCairn::with_nodes(3);
    let (nodes, first) = (cluster.clone(), cluster.addresses().remove(0));
    client_of_late_nodes(&cluster, move |address| (nodes.clone(), if address == first { latency } else { Duration::ZERO }))
}

/// `route` maps each address to the cluster that serves it and its latency.
fn client_of_late_nodes(cluster: &MemoryCairn, route: impl Fn(&str) -> (MemoryCairn, Duration) + Send + Sync + 'static) -> Cairn {
    let connector = move |address: String| {
        let (node, latency) = route(&address);
        late_connection(node, address, latency)
    };
    cluster.builder().connector(connector).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn status_waits_for_a_slow_node() {
    let cairn = client_of_a_late_node(Duration::from_millis(2_500));
    assert_eq!(cairn.cluster().status().await.unwrap().nodes.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn distant_quorum_is_found_despite_a_nearby_leaderless_node() {
    let (cut_off, quorum) = (MemoryCairn::with_nodes(3), MemoryCairn::with_nodes(3));
    cut_off.depose();
    quorum.lead(1);
    let near = cut_off.addresses().remove(0);
    let cairn = client_of_late_nodes(&quorum.clone(), move |address| {
        if address == near { (cut_off.clone(), Duration::ZERO) } else { (quorum.clone(), Duration::from_millis(80)) }
    });
    cairn.journal("a").unwrap().claim().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn address_that_resolved_to_the_wrong_node_is_resolved_again() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.lead(0);
    let (nodes, addresses, fixed_at) = (cluster.clone(), cluster.addresses(), Instant::now() + Duration::from_secs(3));
    let connector = move |address: String| {
        let is_misrouted = address == addresses[0] && Instant::now() < fixed_at;
        nodes.connect(if is_misrouted { addresses[1].clone() } else { address })
    };
    let cairn = cluster.builder().connector(connector).build().unwrap();
    cairn.journal("a").unwrap().claim().await.unwrap();
    assert!(fixed_at.elapsed() < Duration::from_secs(3) && Instant::now() >= fixed_at, "{:?}", fixed_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn address_is_resolved_again_if_only_the_stream_connection_was_misrouted() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.lead(0);
    let (nodes, addresses, connects) = (cluster.clone(), cluster.addresses(), AtomicUsize::new(0));
    let connector = move |address: String| {
        let is_misrouted = address == addresses[0] && connects.fetch_add(1, Ordering::Relaxed) == 1;
        nodes.connect(if is_misrouted { addresses[1].clone() } else { address })
    };
    let (cairn, started) = (cluster.builder().connector(connector).build().unwrap(), Instant::now());
    cairn.journal("a").unwrap().recover().start().await.unwrap();
    assert!(started.elapsed() >= Duration::from_secs(1), "the connection was never misrouted");
}

#[tokio::test(start_paused = true)]
async fn connector_is_retried_after_a_panic() {
    let cluster = MemoryCairn::new();
    let (nodes, connects) = (cluster.clone(), AtomicUsize::new(0));
    let connector = move |address: String| {
        assert!(connects.fetch_add(1, Ordering::Relaxed) > 0, "on purpose");
        nodes.connect(address)
    };
    cluster.builder().connector(connector).build().unwrap().journal("a").unwrap().claim().await.unwrap();
}

/// Runs a call on a new runtime, which shuts down afterward.
fn on_own_runtime<T>(call: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(call)
}

#[test]
fn writer_outlives_runtimes_with_a_write_in_flight_or_awaiting_a_retry() {
    let overloaded = Fault::Refuse(Box::new(Failure::overloaded("test", Duration::from_millis(3))));
    for fault in [Fault::Silence, overloaded] {
        let cluster = MemoryCairn::new();
        let journal = cluster.client().journal("a").unwrap();
        let mut writer = on_own_runtime(journal.claim()).unwrap();
        on_own_runtime(writer.append("1")).unwrap();
        on_own_runtime(writer.append("2")).unwrap();
        cluster.inject(move |_| fault.clone());
        on_own_runtime(async { tokio::time::timeout(Duration::from_secs(1), writer.append("3")).await }).unwrap_err();
        cluster.inject(|_| Fault::None);
        assert_eq!(on_own_runtime(writer.append("4")).unwrap().first.0, 4);
    }
}

/// This happens in test suites that share a client.
#[test]
fn write_survives_the_shutdown_of_its_connections_runtime() {
    let cluster = MemoryCairn::new();
    let journal = cluster.client().journal("a").unwrap();
    let other = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut writer = other.block_on(journal.claim()).unwrap();
    other.block_on(writer.append("1")).unwrap();
    let appended = on_own_runtime(async {
        let submitted = writer.submit("2").await?;
        other.shutdown_background();
        submitted.await
    });
    assert_eq!(appended.unwrap().first.0, 2);
}

#[test]
fn write_is_resent_after_the_submitting_runtime_shuts_down() {
    let cluster = MemoryCairn::new();
    let lasting = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let mut writer = lasting.block_on(cluster.client().journal("a").unwrap().claim()).unwrap();
    lasting.block_on(writer.append("1")).unwrap();
    crate::common::fault_writes(&cluster, |index| if index == 0 { Fault::LoseRequest } else { Fault::None });
    let submitted = on_own_runtime(writer.submit("2")).unwrap();
    assert_eq!(lasting.block_on(submitted).unwrap().first.0, 2);
}

#[test]
fn write_is_sent_by_the_runtime_that_awaits_it() {
    let journal = MemoryCairn::new().client().journal("a").unwrap();
    let mut writer = on_own_runtime(journal.claim()).unwrap();
    for number in 1..=2 {
        let submitted = on_own_runtime(writer.submit("event")).unwrap();
        assert_eq!(on_own_runtime(submitted).unwrap().first.0, number);
    }
}

#[test]
fn append_started_on_one_runtime_completes_on_another() {
    let journal = MemoryCairn::new().client().journal("a").unwrap();
    let mut writer = on_own_runtime(journal.claim()).unwrap();
    let mut append = Box::pin(writer.append("event"));
    on_own_runtime(async { assert!(futures::poll!(&mut append).is_pending()) });
    assert_eq!(on_own_runtime(append).unwrap().first.0, 1);
}

#[test]
fn write_is_sent_if_the_resend_runtime_shuts_down_while_another_awaits_it() {
    let journal = MemoryCairn::new().client().journal("a").unwrap();
    let mut writer = on_own_runtime(journal.claim()).unwrap();
    let other = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let submitted = other.block_on(writer.submit("event")).unwrap();
    let appended = on_own_runtime(async {
        // Await in a separate task that nothing else wakes.
        let waiting = tokio::spawn(submitted);
        tokio::time::sleep(Duration::from_millis(10)).await;
        other.shutdown_background();
        waiting.await.unwrap()
    });
    assert_eq!(appended.unwrap().first.0, 1);
}

#[test]
fn write_can_be_submitted_from_a_thread_without_a_runtime() {
    let cluster = MemoryCairn::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut writer = runtime.block_on(cluster.client().journal("a").unwrap().claim()).unwrap();
    runtime.block_on(writer.append("1")).unwrap();
    let submitted = futures::FutureExt::now_or_never(writer.submit("2")).expect("admission is immediate").unwrap();
    assert_eq!(runtime.block_on(submitted).unwrap().first.0, 2);
}

#[test]
fn client_outlives_its_first_runtime() {
    let client = MemoryCairn::new().builder().deadline(Duration::from_secs(5)).build().unwrap();
    for number in 1..=2 {
        let appended = on_own_runtime(async { client.journal("a")?.claim().await?.append("x").await });
        assert_eq!(appended.unwrap().first.0, number);
    }
}

#[tokio::test(start_paused = true)]
async fn error_without_a_quorum_counts_the_unreachable_addresses() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.depose();
    (1..3).for_each(|node| cluster.stop(node));
    let error = cluster.client().journal("account").unwrap().highest().await.unwrap_err();
    assert!(error.to_string().contains("2 of 3 known addresses cannot be reached"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn memory_cluster_is_not_ready_without_a_leader() {
    let cluster = MemoryCairn::new();
    let not_ready = async || cluster.client().cluster().status().await.unwrap().not_ready;
    cluster.depose();
    assert_eq!(not_ready().await[0], "no_leader (shard 0)");
    cluster.lead(0);
    assert_eq!(not_ready().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn change_is_not_sent_to_an_unresponsive_node() {
    let error = client_of_an_unresponsive_node(Duration::from_secs(20)).cluster().transfer_leader(None, None).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn any_node_request_avoids_a_stalled_first_endpoint_within_a_second() {
    let cairn = client_of_three_whose_first_is_late(Duration::from_secs(3_600));
    let started = Instant::now();
    cairn.shards().await.unwrap();
    cairn.cluster().status().await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn slightly_slower_first_endpoint_stays_preferred() {
    let cairn = client_of_three_whose_first_is_late(Duration::from_millis(10));
    cairn.shards().await.unwrap();
    assert_eq!(cairn.cluster().status().await.unwrap().node_id, 1);
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_times_out_as_unknown_with_a_remedy() {
    let started = Instant::now();
    let cairn = client_of_a_node_that_responds_once(&MemoryCairn::new(), Duration::from_millis(100), true);
    let error = cairn.cluster().transfer_leader(None, Some(cairn_machine::NodeId(2))).await.unwrap_err();
    assert!(
        matches!(&error, Error::Unknown { message } if message.ends_with("repeat the request to resume the change")),
        "{error}"
    );
    assert!(started.elapsed() < Duration::from_secs(21), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn transfer_to_any_node_is_not_retried_after_a_lost_response() {
    let (started, lost_after) = (Instant::now(), Duration::from_millis(100));
    let cairn = client_of_a_node_that_responds_once(&MemoryCairn::new(), lost_after, false);
    let error = cairn.cluster().transfer_leader(None, None).await.unwrap_err();
    assert!(
        matches!(&error, Error::Unknown { message } if message.ends_with("check which node is leader before retrying")),
        "{error}"
    );
    assert!(started.elapsed() < 2 * lost_after, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn change_without_progress_fails_as_unknown_after_a_minute() {
    let (cluster, started) = (MemoryCairn::new(), Instant::now());
    let cairn = client_of_a_node_that_responds_once(&cluster, Duration::from_millis(100), false);
    let dying = async {
        // Between the response to the status probe and the response to the change.
        tokio::time::sleep(Duration::from_millis(90)).await;
        cluster.stop(0);
    };
    let operator = cairn.cluster();
    let (added, ()) = tokio::join!(operator.add("node-4:2"), dying);
    assert!(matches!(added, Err(Error::Unknown { .. })), "{added:?}");
    assert!((55..70).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
}

/// A node that waits for a learner until the given time. Every ten minutes it responds that nothing has changed.
#[derive(Clone)]
struct WaitsForALearner(Instant);

type Changed = Result<Response<v1::ChangeResponse>, Status>;

#[tonic::async_trait]
impl Cluster for WaitsForALearner {
    async fn status(&self, _: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        Ok(Response::new(MemoryCairn::new().client().cluster().status().await.unwrap()))
    }

    async fn add(&self, _: Request<v1::AddRequest>) -> Changed {
        let caught_up = tokio::time::timeout(Duration::from_secs(600), tokio::time::sleep_until(self.0)).await;
        caught_up
            .map(|()| Response::new(Default::default()))
            .map_err(|_| Failure::new(Reason::Unavailable, "it is behind").into())
    }

    async fn remove(&self, _: Request<v1::RemoveRequest>) -> Changed {
        unreachable!("not called by the test")
    }

    async fn replace(&self, _: Request<v1::ReplaceRequest>) -> Changed {
        unreachable!("not called by the test")
    }

    async fn finish_upgrade(&self, _: Request<v1::FinishUpgradeRequest>) -> Changed {
        unreachable!("not called by the test")
    }

    async fn transfer_leader(&self, _: Request<v1::TransferLeaderRequest>) -> Changed {
        unreachable!("not called by the test")
    }
}

/// Models a repeated request, where an earlier call has already added the learner.
#[tokio::test(start_paused = true)]
async fn change_waiting_for_catch_up_runs_until_the_change_deadline() {
    let node = WaitsForALearner(Instant::now() + Duration::from_secs(14 * 60));
    let connector = move |_: String| {
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        let incoming = futures::StreamExt::chain(tokio_stream::once(Ok::<_, io::Error>(theirs)), tokio_stream::pending());
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(ClusterServer::new(node.clone()), incoming));
        async move { Ok::<_, io::Error>(ours) }
    };
    let cairn = MemoryCairn::new().builder().connector(connector).build().unwrap();
    cairn.cluster().add("node-4:2").await.expect("the change deadline is 15 minutes");
}

#[tokio::test(start_paused = true)]
async fn change_with_a_malformed_address_is_rejected_before_sending() {
    let cairn = client_of_an_unresponsive_node(Duration::from_secs(20));
    for error in [
        cairn.cluster().add("nonsense").await.unwrap_err(),
        cairn.cluster().replace(cairn_machine::NodeId(1), "nonsense").await.unwrap_err(),
    ] {
        assert!(matches!(&error, Error::Invalid { message } if message.contains("nonsense")), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn fault_callback_can_replace_itself() {
    let cluster = MemoryCairn::new();
    let (mut writer, healing) = (cluster.client().journal("a").unwrap().claim().await.unwrap(), cluster.clone());
    cluster.inject(move |_| {
        healing.inject(|_| Fault::None);
        Fault::LoseAnswer
    });
    assert_eq!(writer.append("1").await.unwrap().first.0, 1);
}

#[test]
#[should_panic(expected = "no such node: 3; there are 3, counted from 0")]
fn stopping_a_nonexistent_memory_node_panics() {
    MemoryCairn::with_nodes(3).stop(3);
}
