//! Reads that wait until a journal has reached a number.

use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::{self, Reason, pipeline_request};

use crate::common::{Cluster, Disk, at_least, replay_request, strong, write_request};
use crate::pipeline::{Answer, Kind, Pipeline, request};

fn first_event_of_a() -> v1::HighestRequest {
    v1::HighestRequest { persistence_id: "a".into(), freshness: Some(at_least(1)), acknowledged_only: false }
}

fn awaiting_the_first_event(request_id: u64) -> pipeline_request::Request {
    request(request_id, Kind::Highest(first_event_of_a()))
}

#[tokio::test]
async fn reads_that_wait_for_a_number_hold_up_no_write_and_are_bounded() {
    let limited = |settings: &mut cairn_node::Settings| {
        (settings.limits.pipeline_requests_max, settings.limits.in_flight_commands_max) = (3, 4);
    };
    let cluster = Cluster::of_founders_with(1, 1, |_| Disk::memory(), limited).await;
    let (mut pipeline, mut other) = (Pipeline::open(&cluster, 1).await, Pipeline::open(&cluster, 1).await);
    // The stream's bound, and then the node's.
    for (pipeline, refused) in [(&mut pipeline, 4), (&mut other, 2)] {
        pipeline.send((1..=refused).map(awaiting_the_first_event).collect()).await;
        assert!(matches!(pipeline.answer(refused).await, Answer::Failure(failure) if failure.reason() == Reason::Overloaded));
    }
    pipeline.send(vec![request(6, Kind::Write(write_request("a", 1, b"x").into()))]).await;
    for answer in [pipeline.answer(1).await, pipeline.answer(2).await, pipeline.answer(3).await, other.answer(1).await] {
        assert!(matches!(answer, Answer::Highest(answer) if answer.highest == 1));
    }
    pipeline.send(vec![awaiting_the_first_event(7)]).await;
    assert!(matches!(pipeline.answer(7).await, Answer::Highest(_)), "their places are free again");
}

#[tokio::test]
async fn a_read_that_waits_for_a_number_is_told_that_its_node_stops() {
    let mut cluster = Cluster::of_founders(1, 1).await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    pipeline.send(vec![awaiting_the_first_event(1), request(2, Kind::Write(write_request("b", 1, b"x").into()))]).await;
    pipeline.answer(2).await;
    let ((), answer) = tokio::join!(cluster.stop(1), pipeline.answer(1));
    assert!(matches!(&answer, Answer::Failure(failure) if failure.reason() == Reason::Unavailable), "{answer:?}");
}

#[tokio::test]
async fn a_replay_that_waits_for_a_number_keeps_no_place_from_those_that_read() {
    let one_place = |settings: &mut cairn_node::Settings| settings.limits.replays_max = 1;
    let cluster = Cluster::of_founders_with(1, 1, |_| Disk::memory(), one_place).await;
    let mut journal = cluster.journal(1);
    let waiting = tokio::spawn(async move { journal.replay(replay_request("a", at_least(1))).await.map(drop) });
    tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    assert!(cluster.replay(1, "b", strong()).await.0.is_empty());
    cluster.write("a", 1, b"x").await;
    waiting.await.expect("does not panic").expect("it reads when the number is there");
}

#[tokio::test]
async fn such_replays_are_bounded_too_and_told_that_their_node_stops() {
    let one_place = |settings: &mut cairn_node::Settings| settings.limits.replays_max = 1;
    let mut cluster = Cluster::of_founders_with(1, 1, |_| Disk::memory(), one_place).await;
    let replay = |mut journal: JournalClient<tonic::transport::Channel>| {
        Box::pin(async move { journal.replay(replay_request("a", at_least(1))).await.map(drop) })
    };
    let (refused, waiting) = futures::future::select(replay(cluster.journal(1)), replay(cluster.journal(1))).await.factor_first();
    assert_eq!(refused.expect_err("the other one has the place").code(), tonic::Code::ResourceExhausted);
    let ((), told) = tokio::join!(cluster.stop(1), waiting);
    assert!(told.as_ref().is_err_and(|status| status.message().contains("the node is stopping")), "{told:?}");
}

#[tokio::test]
async fn such_reads_outside_of_a_pipeline_are_bounded_too_and_told_that_their_node_stops() {
    let one_place = |settings: &mut cairn_node::Settings| settings.limits.in_flight_commands_max = 1;
    let mut cluster = Cluster::of_founders_with(1, 1, |_| Disk::memory(), one_place).await;
    let read = |mut journal: JournalClient<tonic::transport::Channel>| {
        Box::pin(async move { journal.highest(first_event_of_a()).await.map(drop) })
    };
    let (refused, waiting) = futures::future::select(read(cluster.journal(1)), read(cluster.journal(1))).await.factor_first();
    assert_eq!(refused.expect_err("the other one has the place").code(), tonic::Code::ResourceExhausted);
    let ((), told) = tokio::join!(cluster.stop(1), waiting);
    assert!(told.as_ref().is_err_and(|status| status.message().contains("the node is stopping")), "{told:?}");
}
