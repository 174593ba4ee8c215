//! What operators ask of a cluster that answers late, or not at all.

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

/// A client whose every connection is taken and never answered, as by a process that is stopped.
fn client_of_a_silent_node(deadline: Duration) -> Cairn {
    let held = Arc::new(Mutex::new(Vec::<DuplexStream>::new()));
    let connector = move |_: String| {
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        held.lock().unwrap().push(theirs);
        async move { Ok::<_, io::Error>(ours) }
    };
    Cairn::builder().endpoints(["node-1:1"]).connector(connector).deadline(deadline).build().unwrap()
}

/// A client of a node that answers the first question on a connection; that is cut, or hangs, before the second answer.
fn client_of_a_node_that_answers_once(cluster: &MemoryCairn, lost_after: Duration, hangs: bool) -> Cairn {
    let node = cluster.clone();
    let connector = move |address: String| {
        let connecting = late_connection(node.clone(), address, lost_after * 2 / 3);
        async move {
            let (mut late, (ours, mut theirs)) = (connecting.await?, tokio::io::duplex(64 * 1024));
            tokio::spawn(async move {
                drop(tokio::time::timeout(lost_after, tokio::io::copy_bidirectional(&mut theirs, &mut late)).await);
                if hangs {
                    std::future::pending::<()>().await;
                }
            });
            Ok::<_, io::Error>(ours)
        }
    };
    Cairn::builder().endpoints(cluster.addresses()).connector(connector).deadline(Duration::from_secs(20)).build().unwrap()
}

/// A client of a node whose every answer comes so late.
fn client_of_a_late_node(lateness: Duration) -> Cairn {
    let cluster = MemoryCairn::new();
    let node = cluster.clone();
    client_of_late_nodes(&cluster, move |_| (node.clone(), lateness))
}

/// A client of three nodes, of which the first endpoint answers so late and the others at once.
fn client_of_three_whose_first_is_late(lateness: Duration) -> Cairn {
    let cluster = MemoryCairn::with_nodes(3);
    let (nodes, first) = (cluster.clone(), cluster.addresses().remove(0));
    client_of_late_nodes(&cluster, move |address| (nodes.clone(), if address == first { lateness } else { Duration::ZERO }))
}

/// `way` says of each address who answers there, and how late.
fn client_of_late_nodes(cluster: &MemoryCairn, way: impl Fn(&str) -> (MemoryCairn, Duration) + Send + Sync + 'static) -> Cairn {
    let connector = move |address: String| {
        let (node, lateness) = way(&address);
        late_connection(node, address, lateness)
    };
    cluster.builder().connector(connector).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn the_status_of_a_node_that_answers_late_is_waited_for() {
    let cairn = client_of_a_late_node(Duration::from_millis(2_500));
    assert_eq!(cairn.cluster().status().await.unwrap().nodes.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_quorum_far_away_is_found_beside_a_near_node_that_knows_no_leader() {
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
async fn a_name_that_has_led_to_another_node_for_a_while_is_looked_up_again() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.lead(0);
    let (nodes, addresses, mended_at) = (cluster.clone(), cluster.addresses(), Instant::now() + Duration::from_secs(3));
    let connector = move |address: String| {
        let is_misled = address == addresses[0] && Instant::now() < mended_at;
        nodes.connect(if is_misled { addresses[1].clone() } else { address })
    };
    let cairn = cluster.builder().connector(connector).build().unwrap();
    cairn.journal("a").unwrap().claim().await.unwrap();
    assert!(mended_at.elapsed() < Duration::from_secs(3) && Instant::now() >= mended_at, "{:?}", mended_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn so_is_one_that_has_led_elsewhere_for_the_connection_of_recoveries_alone() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.lead(0);
    let (nodes, addresses, connects) = (cluster.clone(), cluster.addresses(), AtomicUsize::new(0));
    let connector = move |address: String| {
        let is_misled = address == addresses[0] && connects.fetch_add(1, Ordering::Relaxed) == 1;
        nodes.connect(if is_misled { addresses[1].clone() } else { address })
    };
    let (cairn, begun) = (cluster.builder().connector(connector).build().unwrap(), Instant::now());
    cairn.journal("a").unwrap().recover().start().await.unwrap();
    assert!(begun.elapsed() >= Duration::from_secs(1), "it was never misled");
}

#[tokio::test(start_paused = true)]
async fn a_connector_that_has_panicked_is_asked_again() {
    let cluster = MemoryCairn::new();
    let (nodes, connects) = (cluster.clone(), AtomicUsize::new(0));
    let connector = move |address: String| {
        assert!(connects.fetch_add(1, Ordering::Relaxed) > 0, "on purpose");
        nodes.connect(address)
    };
    cluster.builder().connector(connector).build().unwrap().journal("a").unwrap().claim().await.unwrap();
}

/// Runs a call on a runtime of its own, which ends with it.
fn on_own_runtime<T>(call: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(call)
}

#[test]
fn a_writer_outlives_runtimes_also_with_a_write_in_flight_or_about_to_be_sent_again() {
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

/// As in tests that share a client.
#[test]
fn a_write_goes_on_when_the_runtime_ends_on_which_its_connection_was_made() {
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
fn a_write_is_sent_again_though_the_runtime_on_which_it_was_submitted_has_ended() {
    let cluster = MemoryCairn::new();
    let lasting = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let mut writer = lasting.block_on(cluster.client().journal("a").unwrap().claim()).unwrap();
    lasting.block_on(writer.append("1")).unwrap();
    crate::common::fault_writes(&cluster, |place| if place == 0 { Fault::LoseRequest } else { Fault::None });
    let submitted = on_own_runtime(writer.submit("2")).unwrap();
    assert_eq!(lasting.block_on(submitted).unwrap().first.0, 2);
}

#[test]
fn a_write_that_is_left_by_one_runtime_is_sent_by_the_one_that_waits_for_it() {
    let journal = MemoryCairn::new().client().journal("a").unwrap();
    let mut writer = on_own_runtime(journal.claim()).unwrap();
    for number in 1..=2 {
        let submitted = on_own_runtime(writer.submit("event")).unwrap();
        assert_eq!(on_own_runtime(submitted).unwrap().first.0, number);
    }
}

#[test]
fn an_append_that_is_begun_on_one_runtime_is_sent_by_the_one_that_goes_on_with_it() {
    let journal = MemoryCairn::new().client().journal("a").unwrap();
    let mut writer = on_own_runtime(journal.claim()).unwrap();
    let mut append = Box::pin(writer.append("event"));
    on_own_runtime(async { assert!(futures::poll!(&mut append).is_pending()) });
    assert_eq!(on_own_runtime(append).unwrap().first.0, 1);
}

#[test]
fn a_write_is_sent_although_the_runtime_that_was_to_do_so_ends_while_another_one_waits_for_it() {
    let journal = MemoryCairn::new().client().journal("a").unwrap();
    let mut writer = on_own_runtime(journal.claim()).unwrap();
    let other = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let submitted = other.block_on(writer.submit("event")).unwrap();
    let appended = on_own_runtime(async {
        // In a task of its own, which nothing else wakes.
        let waiting = tokio::spawn(submitted);
        tokio::time::sleep(Duration::from_millis(10)).await;
        other.shutdown_background();
        waiting.await.unwrap()
    });
    assert_eq!(appended.unwrap().first.0, 1);
}

#[test]
fn a_write_is_submitted_from_a_thread_without_a_runtime() {
    let cluster = MemoryCairn::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut writer = runtime.block_on(cluster.client().journal("a").unwrap().claim()).unwrap();
    runtime.block_on(writer.append("1")).unwrap();
    let submitted = futures::FutureExt::now_or_never(writer.submit("2")).expect("there is room").unwrap();
    assert_eq!(runtime.block_on(submitted).unwrap().first.0, 2);
}

#[test]
fn a_client_outlives_the_runtime_on_which_it_was_first_used() {
    let client = MemoryCairn::new().builder().deadline(Duration::from_secs(5)).build().unwrap();
    for number in 1..=2 {
        let appended = on_own_runtime(async { client.journal("a")?.claim().await?.append("x").await });
        assert_eq!(appended.unwrap().first.0, number);
    }
}

#[tokio::test(start_paused = true)]
async fn who_finds_no_quorum_is_told_how_many_are_missing() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.depose();
    (1..3).for_each(|node| cluster.stop(node));
    let error = cluster.client().journal("account").unwrap().highest().await.unwrap_err();
    assert!(error.to_string().contains("2 of 3 known addresses cannot be reached"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_cluster_in_memory_is_not_ready_without_a_leader() {
    let cluster = MemoryCairn::new();
    let not_ready = async || cluster.client().cluster().status().await.unwrap().not_ready;
    cluster.depose();
    assert_eq!(not_ready().await[0], "no_leader (shard 0)");
    cluster.lead(0);
    assert_eq!(not_ready().await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_change_is_not_sent_to_a_node_that_says_nothing() {
    let error = client_of_a_silent_node(Duration::from_secs(20)).cluster().transfer_leader(None, None).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn what_any_node_can_answer_is_asked_of_another_one_within_a_second_where_the_first_hangs() {
    let cairn = client_of_three_whose_first_is_late(Duration::from_secs(3_600));
    let begun = Instant::now();
    cairn.shards().await.unwrap();
    cairn.cluster().status().await.unwrap();
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_first_endpoint_that_is_only_a_little_slower_than_the_others_is_stayed_with() {
    let cairn = client_of_three_whose_first_is_late(Duration::from_millis(10));
    cairn.shards().await.unwrap();
    assert_eq!(cairn.cluster().status().await.unwrap().node_id, 1);
}

#[tokio::test(start_paused = true)]
async fn handing_leadership_over_ends_at_the_clients_deadline_as_unknown_with_what_to_do_next() {
    let begun = Instant::now();
    let cairn = client_of_a_node_that_answers_once(&MemoryCairn::new(), Duration::from_millis(100), true);
    let error = cairn.cluster().transfer_leader(None, Some(cairn_machine::NodeId(2))).await.unwrap_err();
    assert!(matches!(&error, Error::Unknown { message } if message.ends_with("ask again to go on")), "{error}");
    assert!(begun.elapsed() < Duration::from_secs(21), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn handing_leadership_to_any_other_node_is_not_asked_for_again_once_its_answer_is_lost() {
    let (begun, lost_after) = (Instant::now(), Duration::from_millis(100));
    let cairn = client_of_a_node_that_answers_once(&MemoryCairn::new(), lost_after, false);
    let error = cairn.cluster().transfer_leader(None, None).await.unwrap_err();
    assert!(matches!(&error, Error::Unknown { message } if message.ends_with("before asking again")), "{error}");
    assert!(begun.elapsed() < 2 * lost_after, "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_change_that_nobody_can_go_on_with_is_given_up_as_unknown_after_a_minute() {
    let (cluster, begun) = (MemoryCairn::new(), Instant::now());
    let cairn = client_of_a_node_that_answers_once(&cluster, Duration::from_millis(100), false);
    let dying = async {
        // Between the answer to the first question and that to the change.
        tokio::time::sleep(Duration::from_millis(90)).await;
        cluster.stop(0);
    };
    let operator = cairn.cluster();
    let (added, ()) = tokio::join!(operator.add("node-4:2"), dying);
    assert!(matches!(added, Err(Error::Unknown { .. })), "{added:?}");
    assert!((55..70).contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
}

/// A node that waits for a learner until a time, and says every ten minutes that it has changed nothing.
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
        unreachable!("nobody asks")
    }

    async fn replace(&self, _: Request<v1::ReplaceRequest>) -> Changed {
        unreachable!("nobody asks")
    }

    async fn transfer_leader(&self, _: Request<v1::TransferLeaderRequest>) -> Changed {
        unreachable!("nobody asks")
    }
}

/// As when it is asked for again: an earlier call has made the learner.
#[tokio::test(start_paused = true)]
async fn a_change_that_only_waits_for_a_node_to_catch_up_goes_on_until_its_own_deadline() {
    let node = WaitsForALearner(Instant::now() + Duration::from_secs(14 * 60));
    let connector = move |_: String| {
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        let incoming = futures::StreamExt::chain(tokio_stream::once(Ok::<_, io::Error>(theirs)), tokio_stream::pending());
        tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(ClusterServer::new(node.clone()), incoming));
        async move { Ok::<_, io::Error>(ours) }
    };
    let cairn = MemoryCairn::new().builder().connector(connector).build().unwrap();
    cairn.cluster().add("node-4:2").await.expect("it has fifteen minutes");
}

#[tokio::test(start_paused = true)]
async fn a_change_at_an_address_that_is_none_is_refused_before_anything_is_sent() {
    let cairn = client_of_a_silent_node(Duration::from_secs(20));
    for error in [
        cairn.cluster().add("nonsense").await.unwrap_err(),
        cairn.cluster().replace(cairn_machine::NodeId(1), "nonsense").await.unwrap_err(),
    ] {
        assert!(matches!(&error, Error::Invalid { message } if message.contains("nonsense")), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_for_faults_may_put_another_one_in_its_place() {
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
fn an_outage_of_a_node_that_the_cluster_in_memory_does_not_have_fails_the_test() {
    MemoryCairn::with_nodes(3).stop(3);
}
