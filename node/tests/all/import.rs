//! Original times and writers, and reads by time.

use cairn_api::v1::{self, Reason};
use cairn_client::Cairn;
use cairn_machine::{Position, ShardId, Timestamp};
use cairn_testkit::{Cluster, client_of, reason, write_request};
use futures::TryStreamExt;
use tonic::Status;

pub fn import_request(id: &str, number: i64, time: i64) -> v1::ImportRequest {
    let origin = v1::Origin { timestamp_micros: Some(time), writer_id: Some(format!("old-{time}")) };
    v1::ImportRequest { write: Some(write_request(id, number, b"x").into()), origins: vec![origin], ..Default::default() }
}

/// Stores one event without an origin, and deletes it.
pub fn deleted_request(id: &str, number: i64, removed_to: i64) -> v1::ImportRequest {
    v1::ImportRequest { origins: Vec::new(), deleted_to: number, removed_to, ..import_request(id, number, 0) }
}

pub async fn import(cluster: &Cluster, node: u64, request: v1::ImportRequest) -> Result<v1::WriteResponse, Status> {
    Ok(cluster.journal(node).import(request).await?.into_inner())
}

async fn times_read(cairn: &Cairn, since: i64, until: i64) -> [Vec<i64>; 2] {
    let (since, until) = (Timestamp(since), Timestamp(until));
    let read = cairn.journal("a").unwrap().read(..).since(since).until(until).start().into_stream();
    let subscribed = cairn.subscribe().since(since).until(until).current().start().into_stream();
    let read = read.map_ok(|stored| stored.timestamp.0).try_collect().await.unwrap();
    [read, subscribed.map_ok(|event| event.stored.timestamp.0).try_collect().await.unwrap()]
}

#[tokio::test]
async fn origins_are_stored_as_data_and_reads_by_time_are_exact() {
    let mut cluster = Cluster::bootstrap_stable(1, 1).await;
    let times = [50, 10, 40, 20, 60, 30];
    for (number, time) in (1..).zip(times) {
        let stored = import(&cluster, 1, import_request("a", number, time)).await.unwrap();
        assert_eq!(import(&cluster, 1, import_request("a", number, time)).await.unwrap(), stored, "a retry is recognized");
    }
    cluster.kill(1);
    cluster.start_all().await;
    let cairn = client_of(cluster.node(1)).await;
    assert_eq!(cairn.journal("a").unwrap().highest().await.unwrap().writer.as_str(), "writer", "the importer holds the journal");
    let replayed: Vec<_> = cairn.journal("a").unwrap().replay(..).start().into_stream().try_collect().await.unwrap();
    let origins = replayed.iter().map(|stored| (stored.timestamp.0, stored.writer.as_str().to_owned()));
    assert_eq!(Vec::from_iter(origins), times.map(|time| (time, format!("old-{time}"))));
    for (since, until) in [(20, 40), (60, 60), (0, 9), (61, i64::MAX), (i64::MIN, i64::MAX)] {
        let expected = Vec::from_iter(times.into_iter().filter(|time| (since..=until).contains(time)));
        assert_eq!(times_read(&cairn, since, until).await, [expected.clone(), expected]);
    }
    let last = cairn.journal("a").unwrap().read(..).until(Timestamp(25)).last(1).start().next().await.unwrap();
    assert_eq!(last.unwrap().timestamp, Timestamp(20));
    for (time, position) in [(0, 0), (50, 0), (51, 4), (61, 6)] {
        assert_eq!(cairn.offset_at(Timestamp(time)).await.unwrap().positions().unwrap().1[0].0, position, "{time}");
    }
}

#[tokio::test]
async fn future_time_missing_origin_and_swapped_marks_are_refused() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let too_few = v1::ImportRequest { origins: Vec::new(), ..import_request("a", 1, 1) };
    for request in [
        import_request("a", 1, i64::MAX / 2),
        import_request("a", 1, -1),
        too_few,
        deleted_request("a", 1, 2),
        deleted_request("a", 1, -1),
    ] {
        assert_eq!(reason(import(&cluster, 1, request).await), Reason::Invalid);
    }
    assert_eq!(cluster.status(1).await.shard_states[0].position, 0);
}

#[tokio::test]
async fn live_readers_never_get_an_event_that_is_imported_as_deleted() {
    let mut cluster = Cluster::bootstrap_stable(1, 1).await;
    let cairn = client_of(cluster.node(1)).await;
    let mut subscribed = cairn.subscribe().start();
    let mut of_shard = cairn.follow_shard(ShardId(0), Position(0)).start();
    let mut of_journal = cairn.journal("a").unwrap().follow(1);
    // The readers are at the tail once they have the first event.
    for number in (1..=40).step_by(3) {
        import(&cluster, 1, import_request("a", number, 5)).await.unwrap();
        let got = [
            subscribed.next().await.unwrap().unwrap().stored,
            of_shard.next().await.unwrap().unwrap().stored,
            of_journal.next().await.unwrap().unwrap(),
        ];
        assert_eq!(got.map(|stored| stored.event.sequence_number.to_wire()), [number; 3]);
        for request in [deleted_request("a", number + 1, number + 1), deleted_request("a", number + 2, 0)] {
            let stored = import(&cluster, 1, request.clone()).await.unwrap();
            assert_eq!(import(&cluster, 1, request).await.unwrap(), stored, "a retry is recognized");
        }
    }
    cluster.kill(1);
    cluster.start_all().await;
    let head = client_of(cluster.node(1)).await.journal("a").unwrap().highest().await.unwrap();
    assert_eq!([head.highest.0, head.deleted_to.0, head.removed_to.0], [42, 42, 41]);
}
