//! Forwarding: a client that knows one follower can make every call.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::{self, Reason, recover_response};
use cairn_api::{FORWARD_METADATA, SHARDS_METADATA, STATUS_OF_METADATA};
use cairn_node::{Io, Listener, Network};
use cairn_testkit::{
    Cluster, Disk, client_address, eventually, is_transient, member_settings, reason, slow_elections, stored, timed,
    with_metadata, write_request,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::pipeline::{Kind, Pipeline, ResponseKind, request};

const ALL: v1::SnapshotCriteria = v1::SnapshotCriteria {
    sequence_number_min: 0,
    sequence_number_max: i64::MAX,
    timestamp_min: -i64::MAX,
    timestamp_max: i64::MAX,
};

fn write(id: u64, persistence_id: &str, number: i64) -> v1::pipeline_request::Request {
    let write = v1::WriteRequest { after: None, ..write_request(persistence_id, number, b"x") };
    request(id, Kind::Write(write.into()))
}

fn highest(id: u64, persistence_id: &str) -> v1::pipeline_request::Request {
    request(id, Kind::Highest(v1::HighestRequest { persistence_id: persistence_id.into(), ..Default::default() }))
}

fn recovery(writer: &str) -> v1::RecoverRequest {
    v1::RecoverRequest { persistence_id: "a".into(), writer_id: writer.into(), to: i64::MAX, max: i64::MAX, ..Default::default() }
}

#[tokio::test]
async fn follower_serves_every_unary_command() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let follower = cluster.follower(0).await;
    let (mut journal, mut snapshots) = (cluster.journal(follower), cluster.snapshots(follower));
    let persistence_id = || "a".to_owned();

    let claim = v1::ClaimRequest { persistence_id: persistence_id(), writer_id: "writer".into(), epoch_read: 0 };
    assert_eq!(journal.claim(claim.clone()).await.unwrap().into_inner().epoch, 1);
    assert_eq!(reason(journal.claim(v1::ClaimRequest { writer_id: "late".into(), ..claim }).await), Reason::EpochMoved);
    let large = vec![7; 4 * 1024 * 1024 - 64];
    assert_eq!(stored(&journal.write(write_request("a", 1, &large)).await.unwrap().into_inner()).position, 1);
    let conflict = journal.write(write_request("a", 1, b"other")).await.unwrap().into_inner();
    assert!(matches!(&conflict.outcomes[0].kind, Some(v1::write_outcome::Kind::Refused(refused)) if refused.highest == 1));
    let delete = v1::DeleteToRequest { persistence_id: persistence_id(), to: 1, ..Default::default() };
    assert_eq!(journal.delete_to(delete).await.unwrap().into_inner().deleted_to, 1);

    for number in 1..=3 {
        let save_id = Bytes::from(vec![number; 16]);
        let upload =
            v1::UploadRequest { persistence_id: persistence_id(), save_id: save_id.clone(), index: 0, data: "state".into() };
        assert_eq!(snapshots.upload(upload).await.unwrap().into_inner().chunks, 1);
        let data = Some(v1::save_request::Data::Uploaded(v1::save_request::Uploaded { chunks: 1, bytes_total: 5 }));
        let sequence_number = number.into();
        let save = v1::SaveRequest { persistence_id: persistence_id(), sequence_number, save_id, data, ..Default::default() };
        if number < 3 {
            assert_eq!(snapshots.save(save).await.unwrap().into_inner().save_number, sequence_number);
        } else {
            snapshots
                .withdraw(v1::WithdrawRequest { persistence_id: persistence_id(), save_id: save.save_id.clone() })
                .await
                .unwrap();
            assert_eq!(reason(snapshots.save(save).await), Reason::UploadIncomplete);
        }
    }
    let one = v1::DeleteSnapshotRequest { persistence_id: persistence_id(), sequence_number: 1, ..Default::default() };
    assert_eq!(snapshots.delete(one).await.unwrap().into_inner().deleted, 1);
    let rest = v1::DeleteSnapshotsRequest { persistence_id: persistence_id(), criteria: Some(ALL), ..Default::default() };
    assert_eq!(snapshots.delete_matching(rest).await.unwrap().into_inner().deleted, 1);
    assert_eq!(cluster.node(follower).in_flight().commands, 0);
}

#[tokio::test]
async fn client_that_routes_by_itself_is_redirected_unless_it_asks_for_forwarding() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let (leader, mut follower) = (cluster.leader(0).await, cluster.journal(cluster.follower(0).await));
    let write = |key, value| with_metadata(write_request("a", 1, b"one"), key, value);
    for request in [write(SHARDS_METADATA, "1"), write(FORWARD_METADATA, "false")] {
        let failure = v1::Failure::from_status(&follower.write(request).await.unwrap_err()).unwrap();
        assert_eq!(failure.reason(), Reason::NotLeader);
        assert_eq!(failure.leader.as_deref(), Some(&v1::Member { node_id: leader, client_address: client_address(leader) }));
    }
    assert_eq!(reason(follower.write(write(FORWARD_METADATA, "maybe")).await), Reason::Invalid);
    let mut both = write(SHARDS_METADATA, "1");
    both.metadata_mut().insert(FORWARD_METADATA, "true".parse().unwrap());
    stored(&follower.write(both).await.unwrap().into_inner());
}

#[tokio::test]
async fn forwarded_pipeline_keeps_its_order_and_rejects_an_invalid_command_alone() {
    let cluster = Cluster::bootstrap_stable(3, 2).await;
    let mut pipeline = Pipeline::forwarded(&cluster, cluster.follower(0).await).await;
    let journals = ["a", "b", "order-600", "order-601"];
    let id = |number: i64, journal: usize| number as u64 * 10 + journal as u64;
    let mut unordered = write_request("a", 2, b"x");
    unordered.atomic_writes.extend(write_request("a", 1, b"x").atomic_writes);
    pipeline.send(vec![request(0, Kind::Write(unordered.into()))]).await;
    for number in 1..=200 {
        pipeline.send(journals.iter().enumerate().map(|(at, name)| write(id(number, at), name, number)).collect()).await;
    }
    pipeline.send(vec![highest(1, "a")]).await;
    assert!(matches!(pipeline.response(0).await, ResponseKind::Failure(failure) if failure.reason() == Reason::Invalid));
    assert!(matches!(pipeline.response(1).await, ResponseKind::Highest(read) if read.highest == 200));
    for (number, journal) in (1..=200).flat_map(|number| (0..journals.len()).map(move |journal| (number, journal))) {
        let ResponseKind::Write(response) = pipeline.response(id(number, journal)).await else { panic!("write {number} fails") };
        assert_eq!(stored(&response).previous, number - 1);
    }
}

#[tokio::test]
async fn recovery_on_a_follower_claims_the_journal_and_sees_every_acknowledged_write() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let (leader, follower) = (cluster.leader(0).await, cluster.follower(0).await);
    let mut pipeline = Pipeline::forwarded(&cluster, follower).await;
    let mut writer = "writer".to_owned();
    for number in 1..=20 {
        let write = v1::WriteRequest { writer_id: writer, ..write_request("a", number, b"x") };
        stored(&cluster.journal(leader).write(write).await.unwrap().into_inner());
        writer = format!("writer-{number}");
        let mut messages = Vec::new();
        if number % 2 == 0 {
            let mut stream = cluster.journal(follower).recover(recovery(&writer)).await.unwrap().into_inner();
            while let Some(message) = stream.message().await.unwrap() {
                messages.push(message);
            }
        } else {
            pipeline.send(vec![request(0, Kind::Recover(recovery(&writer).into()))]).await;
            let ResponseKind::Short(inline) = pipeline.response(0).await else { panic!("the recovery fails") };
            // A busy machine may make the node decline.
            if inline.is_declined() {
                continue;
            }
            messages.extend(inline.messages.into_iter().map(|message| prost::Message::decode(message).unwrap()));
        }
        let kinds: Vec<_> = messages.into_iter().filter_map(|message: v1::RecoverResponse| message.kind).collect();
        let [recover_response::Kind::Claimed(claimed), recover_response::Kind::Events(events)] = &kinds[..] else {
            panic!("{kinds:?}")
        };
        assert_eq!((claimed.highest, events.events.len() as i64), (number, number));
    }
    assert_eq!(reason(cluster.journal(follower).recover(recovery("writer-18")).await), Reason::Fenced);
}

#[tokio::test]
async fn writes_through_a_follower_survive_the_loss_of_the_leader() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    let (leader, follower) = (cluster.leader(0).await, cluster.follower(0).await);
    let journal = cluster.journal(follower);
    let (progress, mut written) = watch::channel(0);
    let writing = tokio::spawn(async move {
        for number in 1..=200 {
            loop {
                match journal.clone().write(timed(write_request("a", number, number.to_string().as_bytes()))).await {
                    Ok(response) => break assert_eq!(stored(response.get_ref()).position, number),
                    Err(status) => assert!(is_transient(&status), "{status:?}"),
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            progress.send_replace(number);
        }
    });
    written.wait_for(|number| *number >= 20).await.unwrap();
    cluster.kill(leader);
    writing.await.unwrap();
    let expected: Vec<_> = (1..=200).map(|number: i64| number.to_string().into_bytes()).collect();
    assert_eq!(cluster.payloads(follower, "a").await, expected);
}

#[tokio::test]
async fn status_of_any_member_is_available_through_one_node() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    let admin = cluster.admin(1);
    let status_of = async |id: &str| admin.clone().status(with_metadata(v1::StatusRequest {}, STATUS_OF_METADATA, id)).await;
    for id in 1..=3 {
        assert_eq!(status_of(&id.to_string()).await.unwrap().into_inner().node_id, id);
    }
    assert_eq!(reason(status_of("4").await), Reason::NotFound);
    assert_eq!(reason(status_of("three").await), Reason::Invalid);
    cluster.kill(3);
    assert_eq!(reason(status_of("3").await), Reason::Unavailable);
}

/// A network whose connections, if opened while `is_armed`, can be stalled or cut on the way to their target.
struct Tap {
    real: Arc<dyn Network>,
    is_armed: AtomicBool,
    is_stalled: watch::Sender<bool>,
    /// For each tapped connection, the task that copies responses. Dropping it cuts the near end.
    responses: Mutex<Vec<AbortOnDropHandle<()>>>,
}

#[async_trait::async_trait]
impl Network for Tap {
    async fn listen(&self, address: &str) -> std::io::Result<Box<dyn Listener>> {
        self.real.listen(address).await
    }

    async fn connect(&self, address: &str) -> std::io::Result<Io> {
        let far = self.real.connect(address).await?;
        if !self.is_armed.load(Ordering::SeqCst) {
            return Ok(far);
        }
        let (near, middle) = tokio::io::duplex(1 << 20);
        let ((mut from_near, mut to_near), (mut from_far, mut to_far)) = (tokio::io::split(middle), tokio::io::split(far));
        let (mut is_stalled, (queue, mut queued)) =
            (self.is_stalled.subscribe(), tokio::sync::mpsc::unbounded_channel::<Vec<u8>>());
        tokio::spawn(async move {
            while let Some(bytes) = queued.recv().await {
                drop(is_stalled.wait_for(|is_stalled| !is_stalled).await);
                drop(to_far.write_all(&bytes).await);
            }
            // Keeps the far end open, as after a cut that only the sender noticed.
            drop(is_stalled.wait_for(|_| false).await);
        });
        self.responses.lock().unwrap().push(AbortOnDropHandle::new(tokio::spawn(async move {
            let requests = async {
                let mut bytes = Vec::new();
                while from_near.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
                    drop(queue.send(std::mem::take(&mut bytes)));
                }
            };
            drop(tokio::join!(requests, tokio::io::copy(&mut from_far, &mut to_near)));
        })));
        Ok(Box::new(near))
    }
}

/// A cluster, and a pipeline to a follower whose forwarding connection is tapped and has carried write 1 of journal `a`.
async fn tapped() -> (Cluster, Pipeline, Arc<Tap>) {
    let mut cluster = Cluster::empty();
    let mut taps = Vec::new();
    for id in 1..=3 {
        let mut settings = member_settings(id, 3, 1);
        slow_elections(&mut settings);
        settings.raft.spread_leaders = false;
        cluster.add(settings, Disk::memory());
        let member = cluster.member(id);
        let (is_armed, is_stalled) = (AtomicBool::new(false), watch::Sender::new(false));
        taps.push(Arc::new(Tap { real: member.network.clone(), is_armed, is_stalled, responses: Mutex::default() }));
        member.network = taps.last().unwrap().clone();
    }
    cluster.start_all().await;
    let follower = cluster.follower(0).await;
    let (tap, mut pipeline) = (taps.swap_remove(follower as usize - 1), Pipeline::forwarded(&cluster, follower).await);
    // Opens Raft's own connection to the leader first.
    cluster.payloads(follower, "a").await;
    tap.is_armed.store(true, Ordering::SeqCst);
    pipeline.send(vec![write(0, "a", 1)]).await;
    assert!(matches!(pipeline.response(0).await, ResponseKind::Write(_)));
    tap.is_armed.store(false, Ordering::SeqCst);
    (cluster, pipeline, tap)
}

/// Sends write 2 of journal `a`, and holds it between the follower and the leader.
async fn send_delayed_write(pipeline: &Pipeline, tap: &Tap) {
    tap.is_stalled.send_replace(true);
    pipeline.send(vec![write(1, "a", 2)]).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
}

/// Checks that the delayed write is reported as unknown, and that a later read of the highest number is final.
async fn assert_delayed_write_is_dead(cluster: &Cluster, mut pipeline: Pipeline, tap: &Tap) {
    assert!(matches!(pipeline.response(1).await, ResponseKind::Failure(failure) if failure.reason() == Reason::Unknown));
    let read = eventually("the read succeeds", async || {
        pipeline.send(vec![highest(2, "a")]).await;
        if let ResponseKind::Highest(read) = pipeline.response(2).await { Some(read) } else { None }
    });
    assert_eq!(read.await.highest, 1);
    tap.is_stalled.send_replace(false);
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cluster.payloads(cluster.leader(0).await, "a").await.len(), 1);
}

#[tokio::test]
async fn highest_waits_for_a_write_that_is_still_on_its_way_to_the_leader() {
    let (_cluster, mut pipeline, tap) = tapped().await;
    send_delayed_write(&pipeline, &tap).await;
    pipeline.send(vec![highest(2, "a")]).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    tap.is_stalled.send_replace(false);
    assert!(matches!(pipeline.response(2).await, ResponseKind::Highest(read) if read.highest == 2));
}

#[tokio::test]
async fn write_on_a_broken_stream_is_not_resent_and_cannot_overtake_its_successor() {
    let (cluster, pipeline, tap) = tapped().await;
    send_delayed_write(&pipeline, &tap).await;
    tap.responses.lock().unwrap().clear();
    assert_delayed_write_is_dead(&cluster, pipeline, &tap).await;
}

#[tokio::test]
async fn delayed_write_is_not_proposed_when_its_leader_returns_in_a_later_term() {
    let (cluster, pipeline, tap) = tapped().await;
    let (leader, follower) = (cluster.leader(0).await, cluster.follower(0).await);
    send_delayed_write(&pipeline, &tap).await;
    for node_id in [follower, leader] {
        let transfer = v1::TransferLeaderRequest { shard: Some(0), node_id };
        eventually("leadership moves", async || cluster.admin(leader).transfer_leader(transfer).await.ok()).await;
    }
    assert_delayed_write_is_dead(&cluster, pipeline, &tap).await;
}
