//! A client with gRPC's default limit of 4 MiB can read every event that is smaller than that, by every call.

use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::{self, recover_response};
use cairn_testkit::{Cluster, event, replay_request, stored, strong, write_request};
use tonic::{Response, Status, Streaming};

use crate::read::{streams, write};

/// Leaves room for the envelope, and for nothing else.
const LARGE_BYTES: usize = 4 * 1024 * 1024 - 2_000;

/// Counts the events of a stream, until it ends or has `expected`.
async fn check<M>(call: &str, opened: Result<Response<Streaming<M>>, Status>, expected: usize, events: impl Fn(&M) -> usize) {
    let (mut stream, mut count) = (opened.expect("opens").into_inner(), 0);
    while count < expected {
        let message = stream.message().await.unwrap_or_else(|status| panic!("{call}, after {count} events: {status}"));
        count += events(&message.unwrap_or_else(|| panic!("{call} ends after {count} events")));
    }
    assert_eq!(count, expected, "{call}");
}

/// Reads the cluster's only journal by every call.
async fn check_all_calls(cluster: &Cluster, id: &str, shard: u32, expected: usize) {
    let (mut journal, mut streams, persistence_id) =
        (JournalClient::new(cluster.channel(1)), streams(cluster, 1), || id.to_owned());
    for whole_writes in [false, true] {
        let replay = v1::ReplayRequest { whole_writes, ..replay_request(id, strong()) };
        check("Replay", journal.replay(replay).await, expected, |message| message.events.len()).await;
        let recover = v1::RecoverRequest {
            persistence_id: persistence_id(),
            to: i64::MAX,
            max: i64::MAX,
            whole_writes,
            ..Default::default()
        };
        let events = |message: &v1::RecoverResponse| match &message.kind {
            Some(recover_response::Kind::Events(page)) => page.events.len(),
            _ => 0,
        };
        check("Recover", journal.recover(recover).await, expected, events).await;
    }
    let follow = v1::FollowRequest { persistence_id: persistence_id(), from: 1 };
    check("Follow", journal.follow(follow).await, expected, |message| message.events.len()).await;
    for backward in [false, true] {
        let read = v1::ReadRequest { persistence_id: persistence_id(), backward, ..Default::default() };
        check("Read", streams.read(read).await, expected, |message| message.events.len()).await;
    }
    for tag in ["", "0"] {
        let follow = v1::FollowShardRequest { shard, tag: tag.to_owned(), ..Default::default() };
        check("FollowShard", journal.follow_shard(follow).await, expected, |message| message.events.len()).await;
        let subscribe = v1::SubscribeRequest { tag: tag.to_owned(), ..Default::default() };
        check("Subscribe", streams.subscribe(subscribe).await, expected, |message| message.events.len()).await;
    }
}

fn tagged(number: i64, bytes: usize, tags: usize) -> v1::Event {
    v1::Event { tags: (0..tags).map(|tag| tag.to_string()).collect(), ..event(number, &vec![7; bytes]) }
}

#[tokio::test]
async fn large_event_does_not_share_a_message() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    for (number, bytes) in (1..).zip([100_000, LARGE_BYTES, 100_000, 1_000_000, LARGE_BYTES, 100_000]) {
        write(&cluster, "a", [tagged(number, bytes, 1)]).await;
    }
    // Both within one atomic write and across two.
    write(&cluster, "a", [tagged(7, 50_000, 1)]).await;
    write(&cluster, "a", [tagged(8, 10, 1), tagged(9, LARGE_BYTES - 100, 1), tagged(10, 10, 1)]).await;
    write(&cluster, "a", [tagged(11, 50_000, 1)]).await;
    check_all_calls(&cluster, "a", 0, 11).await;
}

#[tokio::test]
async fn envelopes_of_small_events_count() {
    const EVENTS: i64 = 2_500;
    for (id, shards) in [("a".to_owned(), 64), ("a".repeat(1_024), 1)] {
        let cluster = Cluster::bootstrap_stable(1, shards).await;
        let first = i64::MAX - EVENTS;
        let small = (first..i64::MAX).map(|number| tagged(number, 0, if number % 50 == 0 { 64 } else { 1 })).collect();
        let atomic_writes = [small, vec![tagged(i64::MAX, LARGE_BYTES, 1)]].map(|events| v1::AtomicWrite { events });
        for atomic_write in atomic_writes {
            let (writer_id, atomic_writes) = ("w".repeat(128), vec![atomic_write]);
            let request = v1::WriteRequest { writer_id, after: None, atomic_writes, ..write_request(&id, 1, b"") };
            stored(cluster.journal(1).write(request).await.expect("is written").get_ref());
        }
        let shard = cairn_machine::Slice::of(&cairn_machine::PersistenceId::new(&id).expect("is valid")).shard(shards);
        check_all_calls(&cluster, &id, shard.0.into(), EVENTS as usize + 1).await;
    }
}

#[tokio::test]
async fn snapshot_listing_fits_page_by_page() {
    const SNAPSHOTS: i64 = 80;
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let mut snapshots = cluster.snapshots(1);
    for sequence_number in 1..=SNAPSHOTS {
        let save = v1::SaveRequest {
            persistence_id: "a".to_owned(),
            sequence_number,
            save_id: uuid::Uuid::from_u128(sequence_number as u128).as_bytes().to_vec().into(),
            saves_read: sequence_number - 1,
            manifest: "m".repeat(4_096),
            metadata: Some(v1::Payload { serializer_id: 1, manifest: "m".repeat(4_096), data: vec![7; 64 * 1024].into() }),
            data: Some(v1::save_request::Data::Inline("state".into())),
            ..Default::default()
        };
        snapshots.save(save).await.expect("is saved");
    }
    let (mut listed, mut more) = (0, true);
    while more {
        let (sequence_number_min, sequence_number_max) = (listed + 1, i64::MAX);
        let criteria =
            v1::SnapshotCriteria { sequence_number_min, sequence_number_max, ..cairn_machine::Criteria::LATEST.into() };
        let list = v1::ListSnapshotsRequest {
            persistence_id: "a".to_owned(),
            criteria: Some(criteria),
            in_pages: true,
            freshness: None,
        };
        let page = snapshots.list(list).await.expect("fits").into_inner();
        (listed, more) = (listed + page.snapshots.len() as i64, page.more);
    }
    assert_eq!(listed, SNAPSHOTS);
}
