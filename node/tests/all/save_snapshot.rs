//! `Streams.SaveSnapshot`.

use bytes::Bytes;
use cairn_api::v1::streams_client::StreamsClient;
use cairn_api::v1::{self, Reason, SaveSnapshotRequest};
use cairn_machine::limits::{SNAPSHOT_CHUNK_BYTES_MAX as CHUNK, UPLOADS_MAX};
use cairn_testkit::{Cluster, eventually, reason, write_request};
use futures::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

fn header(sequence_number: i64) -> SaveSnapshotRequest {
    let header = v1::SnapshotHeader { persistence_id: "a".into(), sequence_number, manifest: "m".into(), ..Default::default() };
    SaveSnapshotRequest { header: Some(header), ..Default::default() }
}

fn data(bytes: &[u8]) -> SaveSnapshotRequest {
    SaveSnapshotRequest { data: Bytes::copy_from_slice(bytes), ..Default::default() }
}

fn last() -> SaveSnapshotRequest {
    SaveSnapshotRequest { last: true, ..Default::default() }
}

fn state(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|index| (index % 251) as u8).collect()
}

async fn save(cluster: &Cluster, id: u64, messages: Vec<SaveSnapshotRequest>) -> Result<v1::SaveResponse, tonic::Status> {
    Ok(StreamsClient::new(cluster.channel(id)).save_snapshot(tokio_stream::iter(messages)).await?.into_inner())
}

/// Saves a snapshot of journal `a` through a node.
pub async fn save_state(cluster: &Cluster, id: u64, state: &[u8], piece_bytes: usize) -> v1::SaveResponse {
    let messages = [header(7)].into_iter().chain(state.chunks(piece_bytes).map(data)).chain([last()]);
    save(cluster, id, messages.collect()).await.expect("is saved")
}

pub fn load_request() -> v1::LoadRequest {
    let criteria = v1::SnapshotCriteria { sequence_number_max: i64::MAX, timestamp_max: i64::MAX, ..Default::default() };
    v1::LoadRequest { persistence_id: "a".into(), criteria: Some(criteria), freshness: None }
}

async fn load(cluster: &Cluster, id: u64) -> Option<Vec<u8>> {
    let mut stream = cluster.snapshots(id).load(load_request()).await.expect("opens").into_inner();
    stream.message().await.expect("is loaded")?;
    let mut state = Vec::new();
    while let Some(v1::load_response::Kind::Data(data)) = stream.message().await.expect("is loaded").and_then(|next| next.kind) {
        state.extend(data);
    }
    Some(state)
}

#[tokio::test]
async fn snapshot_of_any_size_is_saved_through_a_follower_and_replaces_the_previous_one() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let follower = cluster.follower(0).await;
    let sizes = [(0, 1), (10, 3), (CHUNK, 1_000), (CHUNK + 1, CHUNK), (2 * CHUNK, 2 * CHUNK), (3 * CHUNK + 5, 100_000)];
    for (number, (bytes, piece_bytes)) in (1..).zip(sizes) {
        assert_eq!(save_state(&cluster, follower, &state(bytes), piece_bytes).await.save_number, number);
        assert!(load(&cluster, follower).await == Some(state(bytes)), "{bytes} bytes");
    }
    let in_one_message = SaveSnapshotRequest { data: "whole".into(), last: true, ..header(8) };
    save(&cluster, follower, vec![in_one_message]).await.expect("is saved");
    assert_eq!(load(&cluster, follower).await.as_deref(), Some(&b"whole"[..]));
}

#[tokio::test]
async fn concurrent_saves_at_one_sequence_number_all_succeed() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let state = state(CHUNK + 1);
    let saves = futures::future::join_all((0..8).map(|_| save_state(&cluster, 1, &state, CHUNK))).await;
    assert_eq!(saves.iter().map(|saved| saved.save_number).max(), Some(8));
}

#[tokio::test]
async fn malformed_unfinished_or_fenced_stream_saves_nothing() {
    let cluster = Cluster::bootstrap(1, 1).await;
    for messages in
        [vec![], vec![last()], vec![header(1), data(b"x")], vec![header(1), header(1), last()], vec![header(-1), last()]]
    {
        assert_eq!(reason(save(&cluster, 1, messages).await), Reason::Invalid);
    }
    cluster.write("a", 1, b"x").await;
    let successor = v1::WriteRequest { writer_id: "successor".into(), ..write_request("a", 2, b"x") };
    cluster.journal(1).write(successor).await.expect("takes over");
    let mut stale = header(1);
    stale.header.as_mut().expect("is set").writer_id = "writer".into();
    assert_eq!(reason(save(&cluster, 1, vec![stale, last()]).await), Reason::Fenced);
    assert_eq!(load(&cluster, 1).await, None);
}

#[tokio::test]
async fn cancelled_stream_saves_nothing_and_frees_its_upload_slot() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let applied = || cluster.node(1).status()[0].applied;
    for _ in 0..=UPLOADS_MAX {
        let (before, (more, rest)) = (applied(), tokio::sync::mpsc::channel(1));
        let messages = tokio_stream::iter([header(1), data(&[7; CHUNK + 1])]).chain(ReceiverStream::new(rest));
        let mut client = StreamsClient::new(cluster.channel(1));
        tokio::select! {
            biased;
            saved = client.save_snapshot(messages) => panic!("{saved:?}"),
            () = eventually("a chunk is uploaded", async || (applied() > before).then_some(())) => drop(more),
        }
    }
    assert_eq!(load(&cluster, 1).await, None);
    save_state(&cluster, 1, &state(2 * CHUNK), CHUNK).await;
}

#[tokio::test]
async fn save_continues_when_the_leader_is_killed_between_its_chunks() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    let (leader, follower) = (cluster.leader(0).await, cluster.follower(0).await);
    let (state, before) = (state(4 * CHUNK), cluster.node(follower).status()[0].applied);
    let (messages, stream) = tokio::sync::mpsc::channel(4);
    let mut client = StreamsClient::new(cluster.channel(follower));
    let saving = tokio::spawn(async move { client.save_snapshot(ReceiverStream::new(stream)).await });
    messages.send(SaveSnapshotRequest { data: data(&state[..2 * CHUNK]).data, ..header(1) }).await.expect("is open");
    eventually("a chunk is uploaded", async || (cluster.node(follower).status()[0].applied > before).then_some(())).await;
    cluster.kill(leader);
    messages.send(SaveSnapshotRequest { last: true, ..data(&state[2 * CHUNK..]) }).await.expect("is open");
    saving.await.expect("does not panic").expect("is saved");
    assert!(load(&cluster, follower).await == Some(state));
}
