//! The streams of the public API: the pipeline, recovery and snapshots.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_api::v1::{self, Reason, pipeline_request};
use cairn_machine::{Command, Criteria, Decision, Refusal, Reply, Timestamp, WriterEpoch};
use cairn_node::internals::{ApplyView, CairnStateMachine, StateMachine};
use cairn_node::{Components, Node, Settings};
use cairn_storage::StoreError;
use cairn_testkit::{
    Cluster, at_least, client_of, eventually, reason, replay_request, single_node, stored, strong, write_request,
};

use crate::pipeline::{Kind, Pipeline, ResponseKind, request};

#[tokio::test]
async fn pipelined_writes_to_many_journals_are_ordered_and_get_one_response_each() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let leader = cluster.leader(0).await;
    let mut pipeline = Pipeline::open(&cluster, leader).await;
    const JOURNALS: u64 = 10;
    const EVENTS: u64 = 100;
    for number in 1..=EVENTS {
        let requests = (0..JOURNALS).map(|journal| {
            let write = write_request(&format!("journal-{journal}"), number as i64, &number.to_be_bytes());
            request(journal * EVENTS + number, Kind::Write(write.into()))
        });
        pipeline.send(requests.collect()).await;
    }
    for journal in 0..JOURNALS {
        for number in 1..=EVENTS {
            let ResponseKind::Write(write) = pipeline.response(journal * EVENTS + number).await else { panic!("is stored") };
            assert_eq!(stored(&write).previous, number as i64 - 1);
        }
    }
    assert!(pipeline.ready.is_empty());
    for journal in 0..JOURNALS {
        let payloads = cluster.payloads(leader, &format!("journal-{journal}")).await;
        assert_eq!(payloads, (1..=EVENTS).map(|number| number.to_be_bytes().to_vec()).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn positions_are_dense_and_in_commit_order() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    for number in 1..=200 {
        let journal = format!("journal-{}", number % 7);
        let after = Some((number - 1) / 7);
        let mut write = write_request(&journal, 1 + (number - 1) / 7, b"x");
        write.after = after;
        pipeline.send(vec![request(number as u64, Kind::Write(write.into()))]).await;
    }
    let mut positions = Vec::new();
    for number in 1..=200 {
        let ResponseKind::Write(write) = pipeline.response(number).await else { panic!("is stored") };
        positions.push(stored(&write).position);
    }
    assert_eq!(positions, (1..=200).collect::<Vec<i64>>());
}

#[tokio::test]
async fn pipeline_orders_saves_and_deletions_with_writes() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    let persistence_id = || "a".to_owned();
    let data = Some(v1::save_request::Data::Inline("state".into()));
    let save = v1::SaveRequest { persistence_id: persistence_id(), save_id: vec![7; 16].into(), data, ..Default::default() };
    let criteria = Some(Criteria::LATEST.into());
    let kinds = [
        Kind::Write(write_request("a", 1, b"x").into()),
        Kind::Save(Box::new(v1::SaveRequest { data: None, ..save.clone() })),
        Kind::Save(Box::new(save)),
        Kind::DeleteTo(v1::DeleteToRequest { persistence_id: persistence_id(), to: 2, ..Default::default() }),
        Kind::DeleteSnapshots(v1::DeleteSnapshotsRequest { persistence_id: persistence_id(), criteria, ..Default::default() }),
        Kind::Write(write_request("a", 2, b"y").into()),
    ];
    pipeline.send((1..).zip(kinds).map(|(id, kind)| request(id, kind)).collect()).await;
    assert!(matches!(pipeline.response(2).await, ResponseKind::Failure(failure) if failure.reason() == Reason::Invalid));
    assert!(matches!(pipeline.response(3).await, ResponseKind::Save(_)));
    assert!(matches!(pipeline.response(4).await, ResponseKind::DeleteTo(deleted) if deleted.deleted_to == 1));
    assert!(matches!(pipeline.response(5).await, ResponseKind::DeleteSnapshots(deleted) if deleted.deleted == 1));
    assert!(matches!(pipeline.response(6).await, ResponseKind::Write(_)));
    assert_eq!(cluster.payloads(1, "a").await, [b"y"]);
}

#[tokio::test]
async fn invalid_request_in_a_mixed_message_fails_alone() {
    // In the first shard, whose leadership the balancer does not move.
    const JOURNAL: &str = "a";
    let cluster = Cluster::bootstrap_stable(3, 2).await;
    cluster.write(JOURNAL, 1, b"x").await;
    let leader = cluster.leader(cluster_shard(JOURNAL)).await;
    let mut pipeline = Pipeline::open(&cluster, leader).await;
    let claim = v1::ClaimRequest { persistence_id: JOURNAL.into(), writer_id: "new writer".into(), epoch_read: 1 };
    let highest = v1::HighestRequest { persistence_id: JOURNAL.into(), freshness: Some(strong()), acknowledged_only: false };
    let mut negative = write_request(JOURNAL, 3, b"x");
    negative.atomic_writes[0].events[0].sequence_number = -1;
    let good = write_request(JOURNAL, 3, b"x");
    pipeline
        .send(vec![
            request(1, Kind::Write(write_request(JOURNAL, 2, b"y").into())),
            request(2, Kind::Write(negative.into())),
            pipeline_request::Request { request_id: 3, kind: None },
            request(4, Kind::Highest(highest)),
            request(5, Kind::Claim(claim)),
            request(6, Kind::Write(write_request("", 1, b"x").into())),
            request(
                8,
                Kind::Write(v1::PipelinedWrite { atomic_writes: [bytes::Bytes::from("no message")].into(), ..good.into() }),
            ),
        ])
        .await;
    assert!(matches!(pipeline.response(1).await, ResponseKind::Write(_)));
    for bad in [2, 3, 6, 8] {
        let ResponseKind::Failure(failure) = pipeline.response(bad).await else { panic!("is refused") };
        assert_eq!(failure.reason(), Reason::Invalid, "{failure:?}");
    }
    let ResponseKind::Highest(read) = pipeline.response(4).await else { panic!("is read") };
    assert!(read.highest == 1 || read.highest == 2);
    let ResponseKind::Claim(claimed) = pipeline.response(5).await else { panic!("is granted") };
    assert_eq!((claimed.epoch, claimed.highest), (2, 2));
    // The old writer is fenced.
    pipeline.send(vec![request(7, Kind::Write(write_request(JOURNAL, 3, b"z").into()))]).await;
    let ResponseKind::Write(write) = pipeline.response(7).await else { panic!("has a response") };
    let Some(v1::write_outcome::Kind::Refused(failure)) = &write.outcomes[0].kind else { panic!("{write:?}") };
    assert_eq!((failure.reason(), failure.epoch), (Reason::Fenced, 2));
}

/// A journal's shard in a cluster with two shards.
fn cluster_shard(persistence_id: &str) -> u16 {
    let persistence_id = cairn_machine::PersistenceId::new(persistence_id).expect("valid");
    cairn_machine::Slice::of(&persistence_id).shard(2).0
}

#[tokio::test]
async fn former_leader_with_a_full_disk_redirects_pipelined_writes_immediately() {
    let cluster = Cluster::bootstrap(3, 1).await;
    let old = cluster.leader(0).await;
    let mut pipeline = Pipeline::open(&cluster, old).await;
    cluster.members[&old].free_space.store(1024, Ordering::Relaxed);
    eventually("it knows that another node leads", async || {
        let leader = cluster.status(old).await.shard_states[0].leader;
        (leader != 0 && leader != old).then_some(())
    })
    .await;
    // Its next disk poll is 2 s away, and the stale disk state must not hide the redirect.
    let failure = eventually("its responses agree with its status", async || {
        pipeline.send(vec![request(1, Kind::Write(write_request("account-1", 1, b"x").into()))]).await;
        let ResponseKind::Failure(failure) = pipeline.response(1).await else { panic!("it does not lead") };
        (failure.reason() != Reason::NoLeader).then_some(failure)
    })
    .await;
    assert_eq!(failure.reason(), Reason::NotLeader, "{failure:?}");
    assert!(failure.leader.is_some_and(|leader| leader.node_id != old));
}

#[tokio::test]
async fn oversized_message_ends_the_pipeline_after_earlier_responses() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    pipeline.send(vec![request(7, Kind::Write(write_request("account-1", 1, b"x").into()))]).await;
    pipeline.send(vec![pipeline_request::Request::default(); cairn_api::PIPELINE_MESSAGE_REQUESTS_MAX + 1]).await;
    assert!(matches!(pipeline.response(7).await, ResponseKind::Write(_)));
    let ended = pipeline.responses.message().await;
    assert_eq!(reason(ended), Reason::TooLarge);
}

#[tokio::test(start_paused = true)]
async fn waiting_reads_end_with_their_pipeline() {
    let (_node, mut journal) = single_node().await;
    let tasks = async || {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        tokio::runtime::Handle::current().metrics().num_alive_tasks()
    };
    let highest = v1::HighestRequest { persistence_id: "a".into(), freshness: Some(at_least(1)), acknowledged_only: false };
    let requests = (0..100).map(|id| request(id, Kind::Highest(highest.clone()))).collect();
    let before = tasks().await;
    let responses = journal.pipeline(tokio_stream::once(v1::PipelineRequest { requests })).await.expect("opens");
    assert!(tasks().await >= before + 100);
    drop(responses);
    assert!(tasks().await < before + 10);
}

#[tokio::test]
async fn pipeline_ends_after_the_client_closes_its_side() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    pipeline.send(vec![request(1, Kind::Write(write_request("account-1", 1, b"x").into()))]).await;
    let Pipeline { requests, mut responses, .. } = std::mem::replace(&mut pipeline, Pipeline::open(&cluster, 1).await);
    drop(requests);
    let response = responses.message().await.expect("continues").expect("a response");
    assert_eq!(response.responses.len(), 1);
    assert!(responses.message().await.expect("ends cleanly").is_none());
}

#[tokio::test]
async fn deleted_events_are_hidden_unless_requested_and_removed_events_are_gone() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    for number in 1..=10 {
        cluster.write("account-1", number, &[number as u8]).await;
    }
    let leader = cluster.leader(0).await;
    let delete = |to, permanent| v1::DeleteToRequest {
        persistence_id: "account-1".into(),
        to,
        permanent,
        writer_id: "writer".into(),
        epoch: None,
        revisions: None,
    };
    let deleted = cluster.journal(leader).delete_to(delete(6, false)).await.expect("is deleted").into_inner();
    assert_eq!((deleted.deleted_to, deleted.highest), (6, 10));
    for id in [1, 2, 3] {
        let (events, end) = cluster.replay(id, "account-1", strong()).await;
        assert_eq!((events.len(), end.highest, end.deleted_to), (4, 10, 6));
    }
    let mut all = replay_request("account-1", strong());
    all.include_deleted = true;
    let numbers = async |request: v1::ReplayRequest| {
        let mut stream = cluster.journal(leader).replay(request).await.expect("opens").into_inner();
        let mut numbers = Vec::new();
        while let Some(message) = stream.message().await.expect("continues") {
            let events = message.events.decode().expect("are legal").into_iter();
            numbers.extend(events.map(|event| (event.event.sequence_number.to_wire(), event.deleted)));
        }
        numbers
    };
    assert_eq!(numbers(all.clone()).await, (1..=10).map(|number| (number, number <= 6)).collect::<Vec<_>>());
    cluster.journal(leader).delete_to(delete(3, true)).await.expect("is removed");
    assert_eq!(numbers(all.clone()).await, (4..=10).map(|number| (number, number <= 6)).collect::<Vec<_>>());
    // Edge cases: `max` of 0, an empty range, and `from` of 0.
    assert_eq!(numbers(v1::ReplayRequest { max: 0, ..all.clone() }).await, vec![]);
    assert_eq!(numbers(v1::ReplayRequest { to: 0, max: 0, ..all.clone() }).await, vec![]);
    assert_eq!(numbers(v1::ReplayRequest { from: 9, to: 8, ..all.clone() }).await, vec![]);
    assert_eq!(numbers(v1::ReplayRequest { from: 0, max: 2, ..all.clone() }).await, vec![(4, true), (5, true)]);
    assert_eq!(numbers(v1::ReplayRequest { from: 8, to: 9, ..all }).await, vec![(8, false), (9, false)]);
}

fn save(number: i64, saves_read: i64, data: v1::save_request::Data) -> v1::SaveRequest {
    v1::SaveRequest {
        persistence_id: "account-1".into(),
        sequence_number: number,
        timestamp: None,
        save_id: uuid::Uuid::from_u128(number as u128 + 1).as_bytes().to_vec().into(),
        saves_read,
        serializer_id: 7,
        manifest: "state".into(),
        data: Some(data),
        metadata: None,
        writer_id: "writer".into(),
        epoch: None,
    }
}

fn latest() -> v1::SnapshotCriteria {
    v1::SnapshotCriteria {
        sequence_number_min: 0,
        sequence_number_max: i64::MAX,
        timestamp_min: i64::MIN,
        timestamp_max: i64::MAX,
    }
}

#[tokio::test]
async fn large_snapshot_is_chunked_and_recovered_with_later_events() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    for number in 1..=10 {
        cluster.write("account-1", number, &[number as u8]).await;
    }
    let leader = cluster.leader(0).await;
    let chunks: Vec<Vec<u8>> = (0..5u8).map(|index| vec![index; 300_000]).collect();
    let save_id: bytes::Bytes = uuid::Uuid::from_u128(9).as_bytes().to_vec().into();
    for (index, chunk) in chunks.iter().enumerate() {
        let upload = v1::UploadRequest {
            persistence_id: "account-1".into(),
            save_id: save_id.clone(),
            index: index as u32,
            data: chunk.clone().into(),
        };
        let uploaded = cluster.snapshots(leader).upload(upload).await.expect("is uploaded").into_inner();
        assert_eq!(uploaded.chunks, index as u32 + 1);
    }
    let data = v1::save_request::Data::Uploaded(v1::save_request::Uploaded { chunks: 5, bytes_total: 1_500_000 });
    cluster.snapshots(leader).save(save(8, 0, data)).await.expect("is saved");
    let inline = v1::save_request::Data::Inline(b"small".to_vec().into());
    cluster.snapshots(leader).save(save(4, 1, inline)).await.expect("is saved");

    for id in [1, 2, 3] {
        let list = v1::ListSnapshotsRequest {
            persistence_id: "account-1".into(),
            criteria: Some(latest()),
            ..v1::ListSnapshotsRequest::default()
        };
        let listed = cluster.snapshots(id).list(list).await.expect("is listed").into_inner().snapshots;
        assert_eq!(listed.iter().map(|info| info.sequence_number).collect::<Vec<_>>(), [4, 8]);
        let load = v1::LoadRequest { persistence_id: "account-1".into(), criteria: Some(latest()), freshness: None };
        let mut stream = cluster.snapshots(id).load(load).await.expect("opens").into_inner();
        let mut bytes = Vec::new();
        let mut info = None;
        while let Some(message) = stream.message().await.expect("continues") {
            match message.kind.expect("a kind") {
                v1::load_response::Kind::Snapshot(snapshot) => info = Some(snapshot),
                v1::load_response::Kind::Data(data) => bytes.extend_from_slice(&data),
            }
        }
        let info = info.expect("there is one");
        assert_eq!((info.sequence_number, info.bytes_total, info.manifest.as_str()), (8, 1_500_000, "state"));
        assert_eq!(bytes, chunks.concat());
    }

    let recover = v1::RecoverRequest { criteria: Some(latest()), ..recovery("new writer") };
    for _ in 0..2 {
        let (epoch, snapshot_bytes, numbers, highest) = recovered(&cluster, cluster.leader(0).await, recover.clone()).await;
        assert_eq!((epoch, snapshot_bytes, numbers, highest), (Some(2), 1_500_000, vec![9, 10], 10), "again: the same claim");
    }
    let unclaimed = v1::RecoverRequest { writer_id: String::new(), criteria: None, ..recover };
    let (epoch, snapshot_bytes, numbers, highest) = recovered(&cluster, cluster.follower(0).await, unclaimed).await;
    assert_eq!((epoch, snapshot_bytes, numbers, highest), (None, 0, (1..=10).collect(), 10));

    let delete = v1::DeleteSnapshotsRequest {
        persistence_id: "account-1".into(),
        criteria: Some(v1::SnapshotCriteria { sequence_number_max: 4, ..latest() }),
        saves_read: None,
        writer_id: "new writer".into(),
        epoch: Some(2),
    };
    let deleted = cluster.snapshots(leader).delete_matching(delete).await.expect("is deleted").into_inner();
    assert_eq!(deleted.deleted, 1);
}

#[tokio::test]
async fn bounded_recovery_ignores_later_snapshots() {
    let cluster = Cluster::bootstrap(1, 1).await;
    for number in 1..=10 {
        cluster.write("account-1", number, b"x").await;
    }
    // Their sizes tell them apart.
    for (saves_read, number, bytes) in [(0, 4, 40), (1, 8, 80)] {
        let data = v1::save_request::Data::Inline(vec![7; bytes].into());
        cluster.snapshots(1).save(save(number, saves_read, data)).await.expect("is saved");
    }
    let recover = v1::RecoverRequest { criteria: Some(latest()), to: 6, ..recovery("") };
    let (_, snapshot_bytes, numbers, highest) = recovered(&cluster, 1, recover).await;
    assert_eq!((snapshot_bytes, numbers, highest), (40, vec![5, 6], 10));
}

#[tokio::test]
async fn large_snapshot_listing_is_paged_or_rejected_as_too_large() {
    const SNAPSHOTS: u64 = 150;
    let cluster = Cluster::bootstrap(1, 1).await;
    let journal = client_of(cluster.node(1)).await.journal("account-1").expect("a name");
    for number in 1..=SNAPSHOTS {
        let metadata = cairn_client::Payload { bytes: vec![1; 64 * 1024].into(), ..Default::default() };
        let sequence_number = cairn_machine::SequenceNumber(number);
        let snapshot = cairn_client::NewSnapshot { sequence_number, metadata: Some(metadata), ..Default::default() };
        journal.save_snapshot(snapshot).await.expect("is saved");
    }
    let listed = journal.snapshots(Criteria::LATEST).await.expect("are listed");
    let numbers: Vec<u64> = listed.iter().map(|info| info.sequence_number.0).collect();
    assert_eq!(numbers, (1..=SNAPSHOTS).collect::<Vec<_>>());
    // Like a client that does not support paging.
    let list = |sequence_number_max| v1::ListSnapshotsRequest {
        persistence_id: "account-1".into(),
        criteria: Some(v1::SnapshotCriteria { sequence_number_max, ..latest() }),
        ..v1::ListSnapshotsRequest::default()
    };
    assert_eq!(reason(cluster.snapshots(1).list(list(i64::MAX)).await), Reason::TooLarge);
    let page = cluster.snapshots(1).list(v1::ListSnapshotsRequest { in_pages: true, ..list(i64::MAX) }).await;
    assert!(page.expect("fits what gRPC takes by default").into_inner().more);
    let mut snapshots = cluster.snapshots(1).max_decoding_message_size(cairn_api::MESSAGE_BYTES_MAX);
    let fits = snapshots.list(list(100)).await.expect("fits").into_inner();
    assert_eq!((fits.snapshots.len(), fits.more), (100, false));
}

#[tokio::test]
async fn recovery_reads_one_state_despite_a_deletion_during_the_snapshot_transfer() {
    for whole_writes in [false, true] {
        recover_during_a_deletion(whole_writes).await;
    }
}

async fn recover_during_a_deletion(whole_writes: bool) {
    let cluster = Cluster::bootstrap(1, 1).await;
    for number in 1..=10 {
        cluster.write("account-1", number, b"x").await;
    }
    let journal = client_of(cluster.node(1)).await.journal("account-1").expect("a name");
    let state = cairn_client::Payload { bytes: vec![1; 8 << 20].into(), ..Default::default() };
    let snapshot =
        cairn_client::NewSnapshot { sequence_number: cairn_machine::SequenceNumber(5), payload: state, ..Default::default() };
    journal.save_snapshot(snapshot).await.expect("is saved");
    let recover = v1::RecoverRequest { criteria: Some(latest()), whole_writes, ..recovery("") };
    let mut stream = cluster.journal(1).recover(recover).await.expect("opens").into_inner();
    let first = stream.message().await.expect("continues").expect("has not ended");
    assert!(matches!(first.kind, Some(v1::recover_response::Kind::Snapshot(_))));
    // The snapshot exceeds the connection's buffers, so it is still being sent.
    journal.delete_to(cairn_machine::SequenceNumber(8), cairn_client::Deletion::Logical).await.expect("is deleted");
    let mut numbers = Vec::new();
    while let Some(message) = stream.message().await.expect("continues") {
        if let Some(v1::recover_response::Kind::Events(events)) = message.kind {
            numbers.extend(events.events.decode().expect("are legal").iter().map(|event| event.event.sequence_number.0));
        }
    }
    assert_eq!(numbers, [6, 7, 8, 9, 10]);
}

#[tokio::test]
async fn retried_recovery_does_not_fence_a_later_writer() {
    let cluster = Cluster::bootstrap(1, 1).await;
    cluster.write("account-1", 1, b"x").await;
    let recover = recovery("early");
    let (epoch, ..) = recovered(&cluster, 1, recover.clone()).await;
    assert_eq!(epoch, Some(2));
    let claim = v1::ClaimRequest { persistence_id: "account-1".into(), writer_id: "late".into(), epoch_read: 2 };
    assert_eq!(cluster.journal(1).claim(claim).await.expect("is granted").into_inner().epoch, 3);
    assert_eq!(reason(cluster.journal(1).recover(recover.clone()).await), Reason::Fenced);
    let (epoch, ..) = recovered(&cluster, 1, v1::RecoverRequest { writer_id: "late".into(), ..recover }).await;
    assert_eq!(epoch, Some(3), "the present writer gets its claim again");
}

#[tokio::test]
async fn recovery_with_a_former_epoch_does_not_fence_a_later_writer() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let recover = |writer_id: &str, former_epoch| v1::RecoverRequest { former_epoch, ..recovery(writer_id) };
    assert_eq!(recovered(&cluster, 1, recover("first", None)).await.0, Some(1));
    for _ in 0..2 {
        assert_eq!(recovered(&cluster, 1, recover("second", Some(1))).await.0, Some(2), "again: the same claim");
    }
    assert_eq!(reason(cluster.journal(1).recover(recover("third", Some(1))).await), Reason::Fenced);
    assert_eq!(recovered(&cluster, 1, recover("third", Some(2))).await.0, Some(3));
}

/// Refuses the first claim as if its epoch were older than the remembered claims.
#[derive(Default)]
struct ForgetsFirstClaim(AtomicBool);

impl StateMachine for ForgetsFirstClaim {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        if matches!(command, Command::Claim(_)) && !self.0.swap(true, Ordering::Relaxed) {
            return Ok(Decision { reply: Reply::Claim(Err(Refusal::Forgotten)), changes: Vec::new() });
        }
        CairnStateMachine.decide(view, command, moment)
    }
}

#[tokio::test]
async fn recovery_retries_a_claim_with_a_forgotten_epoch() {
    let components =
        Components { state_machine: Arc::new(ForgetsFirstClaim::default()), ..Components::memory().expect("components") };
    let node = Node::start(Settings::embedded(None), components).await.expect("starts");
    let cairn = client_of(&node).await;
    let recovered = cairn.journal("account-1").expect("a name").recover().start().await.expect("is claimed");
    assert_eq!(recovered.writer.expect("a writer").epoch(), Some(WriterEpoch(1)));
}

/// A recovery of all events of the account, without a snapshot.
fn recovery(writer_id: &str) -> v1::RecoverRequest {
    let (persistence_id, writer_id) = ("account-1".into(), writer_id.into());
    v1::RecoverRequest { persistence_id, writer_id, to: i64::MAX, max: i64::MAX, ..Default::default() }
}

/// The epoch, the bytes of the snapshot, the numbers of the events, and the highest number.
type Recovered = (Option<i64>, usize, Vec<i64>, i64);

/// The result of a recovery, which must be the same with and without raw writes.
async fn recovered(cluster: &Cluster, id: u64, request: v1::RecoverRequest) -> Recovered {
    let one_by_one = recovered_once(cluster, id, request.clone()).await;
    assert_eq!(recovered_once(cluster, id, v1::RecoverRequest { whole_writes: true, ..request }).await, one_by_one);
    one_by_one
}

async fn recovered_once(cluster: &Cluster, id: u64, request: v1::RecoverRequest) -> Recovered {
    let mut stream = cluster.journal(id).recover(request).await.expect("opens").into_inner();
    let (mut epoch, mut snapshot_bytes, mut numbers, mut highest) = (None, 0, Vec::new(), -1);
    while let Some(message) = stream.message().await.expect("continues") {
        match message.kind.expect("a kind") {
            v1::recover_response::Kind::Claimed(claimed) => epoch = Some(claimed.epoch),
            v1::recover_response::Kind::Snapshot(_) => {}
            v1::recover_response::Kind::SnapshotData(data) => snapshot_bytes += data.len(),
            v1::recover_response::Kind::Events(events) => {
                let events_of = events.events.decode().expect("are legal").into_iter();
                numbers.extend(events_of.map(|event| event.event.sequence_number.to_wire()));
                if let Some(end) = events.end {
                    highest = end.highest;
                }
            }
        }
    }
    (epoch, snapshot_bytes, numbers, highest)
}

#[tokio::test]
async fn journals_are_listed_by_prefix_across_shards_in_pages() {
    let cluster = Cluster::bootstrap(1, 4).await;
    let mut names: Vec<String> = (0..300).map(|number| format!("account-{number}")).collect();
    let written = names.iter().map(String::as_str).chain(["order-1", "zebra"]).map(|name| cluster.write(name, 1, b"x"));
    futures::future::join_all(written).await;
    names.sort();
    // The larger limit exceeds the per-shard page, and most of these ids are in one shard.
    for limit in [7, 200] {
        let mut listed = Vec::new();
        let mut after = String::new();
        loop {
            let list = v1::ListRequest { prefix: "account-".into(), after: after.clone(), limit, freshness: None };
            let page = cluster.journal(1).list(list).await.expect("is listed").into_inner();
            assert!(page.journals.len() <= limit as usize);
            listed.extend(page.journals.iter().map(|journal| journal.persistence_id.clone()));
            match page.journals.last() {
                Some(last) if page.more => after = last.persistence_id.clone(),
                _ => break,
            }
        }
        assert_eq!(listed, names);
    }
}

#[tokio::test]
async fn long_replay_is_complete_during_flushes_and_writes() {
    let cluster = Cluster::with_settings(1, 1, |settings| settings.storage.memtable_bytes = Some(64 * 1024)).await;
    // More than the flow-control windows hold, so the replay waits for its reader.
    const EVENTS: i64 = 700;
    let bytes = |number: i64| number.to_be_bytes().repeat(2 * 1024);
    for number in 1..=EVENTS {
        cluster.write("account-1", number, &bytes(number)).await;
    }
    let mut replay = cluster.journal(1).replay(replay_request("account-1", strong())).await.expect("opens").into_inner();
    let mut page = replay.message().await.expect("continues");
    let applied = cluster.node(1).status()[0].applied;
    for number in EVENTS + 1..=EVENTS + 20 {
        cluster.write("account-1", number, &bytes(number)).await;
    }
    eventually("all of it is flushed", async || (cluster.node(1).status()[0].flushed > applied).then_some(())).await;
    assert_eq!(cluster.node(1).in_flight().replays, 1, "it is under way");
    let mut payloads = Vec::new();
    while let Some(message) = page {
        payloads.extend(message.events.decode().expect("is readable").into_iter().map(|stored| stored.event.payload.bytes));
        page = replay.message().await.expect("continues");
    }
    assert!(payloads.into_iter().eq((1..=EVENTS).map(bytes)));
}

#[tokio::test]
async fn second_write_with_the_same_request_id_and_sequence_number_conflicts() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let mut pipeline = Pipeline::open(&cluster, 1).await;
    pipeline.send([b"x", b"y"].map(|body| request(7, Kind::Write(write_request("a", 1, body).into()))).into()).await;
    let mut responses = Vec::new();
    while responses.len() < 2 {
        responses.extend(pipeline.responses.message().await.expect("continues").expect("has not ended").responses);
    }
    assert!(responses.iter().all(|response| response.request_id == 7));
    let (Some(ResponseKind::Write(first)), Some(ResponseKind::Write(second))) =
        (responses[0].kind.take(), responses[1].kind.take())
    else {
        panic!("both have a response")
    };
    stored(&first);
    let second = cairn_machine::WriteReply::try_from(second).expect("can be read").outcomes;
    assert!(matches!(second[..], [cairn_machine::WriteOutcome::Refused(Refusal::Conflict { .. })]), "{second:?}");
    assert_eq!(cluster.payloads(1, "a").await, [b"x"]);
}
