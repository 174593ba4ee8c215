//! Reads that wait until a journal has reached a sequence number.

use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::{self, Reason, pipeline_request};
use cairn_testkit::{Cluster, at_least, replay_request, strong, write_request};

use crate::pipeline::{Kind, Pipeline, ResponseKind, request};

fn first_event_of_a() -> v1::HighestRequest {
    v1::HighestRequest { persistence_id: "a".into(), freshness: Some(at_least(1)), acknowledged_only: false }
}

fn awaiting_the_first_event(request_id: u64) -> pipeline_request::Request {
    request(request_id, Kind::Highest(first_event_of_a()))
}

#[tokio::test]
async fn waiting_reads_are_bounded_and_block_no_writes() {
    let limited = |settings: &mut cairn_node::Settings| {
        (settings.limits.pipeline_requests_max, settings.limits.in_flight_commands_max) = (3, 4);
    };
    let cluster = Cluster::with_settings(1, 1, limited).await;
    let (mut pipeline, mut other) = (Pipeline::open(&cluster, 1).await, Pipeline::open(&cluster, 1).await);
    // First the stream's limit, then the node's.
    for (pipeline, refused) in [(&mut pipeline, 4), (&mut other, 2)] {
        pipeline.send((1..=refused).map(awaiting_the_first_event).collect()).await;
        assert!(
            matches!(pipeline.response(refused).await, ResponseKind::Failure(failure) if failure.reason() == Reason::Overloaded)
        );
    }
    pipeline.send(vec![request(6, Kind::Write(write_request("a", 1, b"x").into()))]).await;
    for response in [pipeline.response(1).await, pipeline.response(2).await, pipeline.response(3).await, other.response(1).await]
    {
        assert!(matches!(response, ResponseKind::Highest(response) if response.highest == 1));
    }
    pipeline.send(vec![awaiting_the_first_event(7)]).await;
    assert!(matches!(pipeline.response(7).await, ResponseKind::Highest(_)), "their permits were released");
}

#[tokio::test]
async fn waiting_read_fails_at_shutdown() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    pipeline.send(vec![awaiting_the_first_event(1), request(2, Kind::Write(write_request("b", 1, b"x").into()))]).await;
    pipeline.response(2).await;
    let ((), response) = tokio::join!(cluster.stop(1), pipeline.response(1));
    assert!(matches!(&response, ResponseKind::Failure(failure) if failure.reason() == Reason::Unavailable), "{response:?}");
}

#[tokio::test]
async fn waiting_replay_holds_no_replay_permit() {
    let one_permit = |settings: &mut cairn_node::Settings| settings.limits.replays_max = 1;
    let cluster = Cluster::with_settings(1, 1, one_permit).await;
    let mut journal = cluster.journal(1);
    let waiting = tokio::spawn(async move { journal.replay(replay_request("a", at_least(1))).await.map(drop) });
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    assert!(cluster.replay(1, "b", strong()).await.0.is_empty());
    cluster.write("a", 1, b"x").await;
    waiting.await.expect("does not panic").expect("it reads once the event is written");
}

#[tokio::test]
async fn waiting_replays_are_bounded_and_fail_at_shutdown() {
    let one_permit = |settings: &mut cairn_node::Settings| settings.limits.replays_max = 1;
    let mut cluster = Cluster::with_settings(1, 1, one_permit).await;
    let replay = |mut journal: JournalClient<tonic::transport::Channel>| {
        Box::pin(async move { journal.replay(replay_request("a", at_least(1))).await.map(drop) })
    };
    let (refused, waiting) = futures::future::select(replay(cluster.journal(1)), replay(cluster.journal(1))).await.factor_first();
    assert_eq!(refused.expect_err("the other one holds the permit").code(), tonic::Code::ResourceExhausted);
    let ((), result) = tokio::join!(cluster.stop(1), waiting);
    assert!(result.as_ref().is_err_and(|status| status.message().contains("the node is stopping")), "{result:?}");
}

#[tokio::test]
async fn waiting_rpc_reads_are_bounded_and_fail_at_shutdown() {
    let one_permit = |settings: &mut cairn_node::Settings| settings.limits.in_flight_commands_max = 1;
    let mut cluster = Cluster::with_settings(1, 1, one_permit).await;
    let read = |mut journal: JournalClient<tonic::transport::Channel>| {
        Box::pin(async move { journal.highest(first_event_of_a()).await.map(drop) })
    };
    let (refused, waiting) = futures::future::select(read(cluster.journal(1)), read(cluster.journal(1))).await.factor_first();
    assert_eq!(refused.expect_err("the other one holds the permit").code(), tonic::Code::ResourceExhausted);
    let ((), result) = tokio::join!(cluster.stop(1), waiting);
    assert!(result.as_ref().is_err_and(|status| status.message().contains("the node is stopping")), "{result:?}");
}
