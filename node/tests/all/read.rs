//! `Streams.Read`: ranges, directions and counts, and the state that a stream is read from.

use cairn_api::v1::read_request::Count;
use cairn_api::v1::streams_client::StreamsClient;
use cairn_api::v1::{self, Reason};
use cairn_testkit::{Cluster, at_least, event, reason, stored, stored_event, write_request};
use tonic::Status;
use tonic::transport::Channel;

/// A client with gRPC's default message limit.
pub fn streams(cluster: &Cluster, id: u64) -> StreamsClient<Channel> {
    StreamsClient::new(cluster.channel(id))
}

/// Stores one atomic write on node 1, which must be the leader.
pub async fn write(cluster: &Cluster, persistence_id: &str, events: impl IntoIterator<Item = v1::Event>) {
    let atomic_writes = vec![v1::AtomicWrite { events: events.into_iter().collect() }];
    let request = v1::WriteRequest { after: None, atomic_writes, ..write_request(persistence_id, 1, b"") };
    stored(cluster.journal(1).write(request).await.expect("is written").get_ref());
}

pub async fn delete(cluster: &Cluster, persistence_id: &str, to: i64, permanent: bool) {
    let (persistence_id, writer_id) = (persistence_id.to_owned(), "writer".to_owned());
    let request = v1::DeleteToRequest { persistence_id, to, permanent, writer_id, ..Default::default() };
    cluster.journal(1).delete_to(request).await.expect("is deleted");
}

fn request() -> v1::ReadRequest {
    v1::ReadRequest { persistence_id: "a".to_owned(), ..Default::default() }
}

fn numbers(message: &v1::ReadResponse) -> impl Iterator<Item = i64> {
    message.events.iter().map(|event| stored_event(event).event.sequence_number.to_wire())
}

async fn read(cluster: &Cluster, id: u64, request: v1::ReadRequest) -> Result<(Vec<i64>, v1::ReplayEnd), Status> {
    let mut stream = streams(cluster, id).read(request).await?.into_inner();
    let first = stream.message().await?.expect("there is always a message");
    let mut found = Vec::from_iter(numbers(&first));
    while let Some(message) = stream.message().await? {
        assert_eq!(message.state, None);
        found.extend(numbers(&message));
    }
    Ok((found, first.state.expect("the first message has the state")))
}

#[tokio::test]
async fn every_combination_of_range_direction_and_count_matches_a_list() {
    const GAP: i64 = 1 << 52;
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let all: Vec<i64> = (1..=700).chain((1..=600).map(|step| step * GAP)).chain([i64::MAX]).collect();
    for part in all.chunks(130) {
        write(&cluster, "a", part.iter().map(|number| event(*number, b"x"))).await;
    }
    delete(&cluster, "a", 50, true).await;
    delete(&cluster, "a", 140, false).await;
    let ranges =
        [(None, None), (Some(0), Some(3 * GAP + 5)), (Some(650), Some(660)), (Some(701), Some(GAP - 1)), (Some(9), Some(0))];
    let counts = [0, 10, 600, i64::MAX].into_iter().flat_map(|events| [Count::Limit(events), Count::Last(events)]).map(Some);
    for count in counts.chain([None]) {
        for (min, max) in ranges {
            for (backward, include_deleted) in [(false, false), (false, true), (true, false), (true, true)] {
                let range = min.unwrap_or(1).max(if include_deleted { 51 } else { 141 })..=max.unwrap_or(i64::MAX);
                let mut expected: Vec<i64> = all.iter().copied().filter(|number| range.contains(number)).collect();
                if let Some(Count::Last(events)) = count {
                    expected.drain(..expected.len().saturating_sub(events as usize));
                }
                if backward {
                    expected.reverse();
                }
                if let Some(Count::Limit(events)) = count {
                    expected.truncate(events as usize);
                }
                let (sequence_number_min, sequence_number_max) = (min, max);
                let asked =
                    v1::ReadRequest { sequence_number_min, sequence_number_max, backward, count, include_deleted, ..request() };
                let state = v1::ReplayEnd { highest: i64::MAX, deleted_to: 140, removed_to: 50 };
                assert_eq!(read(&cluster, 1, asked.clone()).await.expect("reads"), (expected, state), "{asked:?}");
            }
        }
    }
}

#[tokio::test]
async fn unknown_journal_is_empty_and_bad_input_is_invalid() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    for (backward, count) in [(false, None), (true, None), (false, Some(Count::Last(3)))] {
        let found = read(&cluster, 1, v1::ReadRequest { backward, count, ..request() }).await;
        assert_eq!(found.expect("reads"), (Vec::new(), v1::ReplayEnd::default()));
    }
    for bad in [
        v1::ReadRequest::default(),
        v1::ReadRequest { sequence_number_min: Some(-1), ..request() },
        v1::ReadRequest { sequence_number_max: Some(-1), ..request() },
        v1::ReadRequest { count: Some(Count::Limit(-1)), ..request() },
        v1::ReadRequest { count: Some(Count::Last(-1)), ..request() },
    ] {
        assert_eq!(reason(read(&cluster, 1, bad).await), Reason::Invalid);
    }
}

#[tokio::test]
async fn stream_keeps_its_state_and_fails_if_that_is_removed() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    // More than the connection and the node buffer.
    for number in 1..=40 {
        write(&cluster, "a", [event(number, &[7; 500_000])]).await;
    }
    let open = async |backward, count| {
        let mut stream =
            streams(&cluster, 1).read(v1::ReadRequest { backward, count, ..request() }).await.expect("opens").into_inner();
        (Vec::from_iter(numbers(&stream.message().await.expect("reads").expect("has a message"))), stream)
    };
    let finish = async |(mut found, mut stream): (Vec<i64>, tonic::Streaming<v1::ReadResponse>)| {
        while let Some(message) = stream.message().await? {
            found.extend(numbers(&message));
        }
        Ok::<_, Status>(found)
    };
    let (forward, backward, last) = (open(false, None).await, open(true, None).await, open(false, Some(Count::Last(30))).await);
    let (overtaken, overtaken_backward) = (open(false, None).await, open(true, None).await);
    write(&cluster, "a", [event(41, b"later")]).await;
    delete(&cluster, "a", 41, false).await;
    assert_eq!(finish(forward).await.expect("reads"), Vec::from_iter(1..=40));
    assert_eq!(finish(backward).await.expect("reads"), Vec::from_iter((1..=40).rev()));
    assert_eq!(finish(last).await.expect("reads"), Vec::from_iter(11..=40));
    delete(&cluster, "a", 41, true).await;
    assert_eq!(reason(finish(overtaken).await), Reason::Gone);
    assert_eq!(reason(finish(overtaken_backward).await), Reason::Gone);
}

#[tokio::test]
async fn follower_returns_the_last_acknowledged_event() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let follower = cluster.follower(0).await;
    for number in 1..=10 {
        cluster.write("a", number, b"x").await;
        let freshness = (number % 2 == 0).then(|| at_least(number));
        let last = v1::ReadRequest { count: Some(Count::Last(1)), freshness, ..request() };
        assert_eq!(read(&cluster, follower, last).await.expect("reads").0, [number]);
    }
}
