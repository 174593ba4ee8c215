//! The memory budget: readers wait their turn, requests are refused, and no connection keeps others out.

use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::snapshots_client::SnapshotsClient;
use cairn_api::v1::streams_client::StreamsClient;
use cairn_api::v1::{self, Reason};
use cairn_testkit::{
    Cluster, WAIT_MAX, client_address, eventually, get, http, reason, replay_request, stored, strong, write_request,
};
use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::save_snapshot::{load_request, save_state};

const MIB: usize = 1024 * 1024;
const BUDGET: usize = 64 * MIB;
const EVENT_BYTES: usize = 2 * MIB;

/// One node with the smallest budget. Journal `a` has three large events and a large snapshot.
async fn node() -> Cluster {
    let cluster = Cluster::with_settings(1, 1, |settings| settings.memory.buffer_bytes_max = BUDGET).await;
    for number in 1..=3 {
        cluster.write("a", number, &vec![7; EVENT_BYTES]).await;
    }
    save_state(&cluster, 1, &vec![7; 3 * EVENT_BYTES], MIB).await;
    cluster
}

async fn gauge(cluster: &Cluster, name: &str) -> usize {
    let metrics = http(cluster, 1, &get("/metrics")).await;
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect("is reported")
}

const READ_KINDS: usize = 7;

/// Opens one of the streams that return the large data. Yields the size of each message.
async fn open(channel: Channel, kind: usize) -> BoxStream<'static, Result<usize, Status>> {
    fn sizes<M: prost::Message + 'static>(
        opened: Result<Response<Streaming<M>>, Status>,
    ) -> BoxStream<'static, Result<usize, Status>> {
        opened.expect("opens").into_inner().map_ok(|message| message.encoded_len()).boxed()
    }
    let (mut journal, mut streams) = (JournalClient::new(channel.clone()), StreamsClient::new(channel.clone()));
    let persistence_id = "a".to_owned();
    match kind % READ_KINDS {
        0 => sizes(journal.replay(replay_request("a", strong())).await),
        1 => {
            sizes(journal.recover(v1::RecoverRequest { persistence_id, to: i64::MAX, max: i64::MAX, ..Default::default() }).await)
        }
        2 => sizes(journal.follow(v1::FollowRequest { persistence_id, from: 1 }).await),
        3 => sizes(journal.follow_shard(v1::FollowShardRequest::default()).await),
        4 => sizes(streams.read(v1::ReadRequest { persistence_id, backward: true, ..Default::default() }).await),
        5 => sizes(streams.subscribe(v1::SubscribeRequest::default()).await),
        _ => sizes(SnapshotsClient::new(channel).load(load_request()).await),
    }
}

async fn read_all(mut stream: BoxStream<'static, Result<usize, Status>>) {
    let mut received = 0;
    while received < 3 * EVENT_BYTES {
        received += stream.next().await.expect("has more").expect("is served");
    }
}

/// A channel whose client buffers little, so that unread responses stay on the node.
fn narrow_channel(cluster: &Cluster) -> Channel {
    let network = cluster.network.clone();
    let endpoint = tonic::transport::Endpoint::from_static("http://node").initial_stream_window_size(64 * 1024);
    endpoint.initial_connection_window_size(1 << 30).connect_with_connector_lazy(tower::service_fn(move |_| {
        let network = network.clone();
        async move { cairn_node::Network::connect(&network, &client_address(1)).await.map(hyper_util::rt::TokioIo::new) }
    }))
}

#[tokio::test]
async fn readers_of_every_kind_queue_within_the_budget_and_are_all_served() {
    let cluster = node().await;
    for kind in 0..READ_KINDS {
        // Together they ask for four times the responses' share.
        let streams = join_all((0..20).map(|_| open(narrow_channel(&cluster), kind))).await;
        eventually("the share fills", async || (gauge(&cluster, "cairn_response_buffer_bytes").await > BUDGET / 4).then_some(()))
            .await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        let used = gauge(&cluster, "cairn_response_buffer_bytes").await;
        assert!(used <= BUDGET / 2 + MIB, "kind {kind} holds {used} bytes");
        stored(&cluster.write(&format!("small-{kind}"), 1, b"x").await);
        tokio::time::timeout(WAIT_MAX, join_all(streams.into_iter().map(read_all))).await.expect("all are served");
        eventually("all is returned", async || (gauge(&cluster, "cairn_response_buffer_bytes").await == 0).then_some(())).await;
    }
}

#[tokio::test]
async fn one_client_that_stops_reading_does_not_delay_another() {
    let cluster = node().await;
    let channel = narrow_channel(&cluster);
    // Before the others, or it might wait for the memory that they hold.
    let mut first = open(channel.clone(), 0).await;
    eventually("it has a page", async || (gauge(&cluster, "cairn_response_buffer_bytes").await >= EVENT_BYTES).then_some(()))
        .await;
    let _stalled = join_all((1..70).map(|kind| open(channel.clone(), kind))).await;
    read_all(open(cluster.channel(1), 0).await).await;
    assert!(first.next().await.is_some_and(|page| page.is_ok()), "it was not closed to make room");
}

#[tokio::test]
async fn clients_that_hold_the_whole_share_without_reading_are_closed() {
    let cluster = node().await;
    let mut stalled = Vec::new();
    for channel in [(); 3].map(|()| narrow_channel(&cluster)) {
        stalled.extend(join_all((0..10).map(|_| open(channel.clone(), 0))).await);
    }
    eventually("the share is full", async || (gauge(&cluster, "cairn_response_buffer_bytes").await > 27 * MIB).then_some(()))
        .await;
    tokio::time::timeout(2 * WAIT_MAX, read_all(open(cluster.channel(1), 0).await)).await.expect("is served");
    let ends = join_all(stalled.into_iter().map(|stream| stream.try_collect::<Vec<_>>())).await;
    assert!(ends.iter().any(Result::is_err));
}

#[tokio::test]
async fn large_request_is_refused_while_others_fill_the_share_and_a_small_one_is_served() {
    let cluster = node().await;
    let mut unfinished = Vec::new();
    for _ in 0..3 {
        let io = cairn_node::Network::connect(&cluster.network, &client_address(1)).await.expect("connects");
        let (mut client, connection) = h2::client::handshake(io).await.expect("is HTTP/2");
        tokio::spawn(connection);
        let request = http::Request::post("http://node/cairn.v1.Journal/Write").header("content-type", "application/grpc");
        let (response, mut body) = client.send_request(request.body(()).expect("is valid"), false).expect("is sent");
        body.send_data(Bytes::from([&[0][..], &(4 * MIB as u32).to_be_bytes()].concat()), false).expect("is sent");
        unfinished.push((response, body));
    }
    eventually("they are charged", async || (gauge(&cluster, "cairn_request_buffer_bytes").await == 12 * MIB).then_some(()))
        .await;
    let large = write_request("b", 1, &vec![7; 3 * MIB]);
    assert_eq!(reason(cluster.journal(1).write(large.clone()).await), Reason::Overloaded);
    stored(&cluster.journal(1).write(write_request("c", 1, &vec![7; 32 * 1024])).await.expect("fits").into_inner());
    drop(unfinished);
    stored(&eventually("there is room again", async || cluster.journal(1).write(large.clone()).await.ok()).await.into_inner());
}
