//! Snapshot transfer: streams a checkpoint between nodes as a header, frames in order, and a trailer with the frame count.
//!
//! Invariants
//! - A checkpoint is read from the state store when it is sent, and carries its own applied index. None is prepared in advance.
//! - Installation is atomic: frames are written to a new generation of the state store, and a single switch makes it current.
//! - A node that acknowledges a checkpoint holds all of it durably, in its state store or its log.
//! - The leader retains the entries that follow the checkpoint: see [`crate::replication::catch_up`].

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::ShardId;
use cairn_storage::{Checkpoint, CheckpointError, CheckpointInstall, CompleteCheckpoint, ShardStore, StoreError};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use crate::limits::{
    CHECKPOINT_FINISH_MAX, CHECKPOINT_FRAME_MAX, CHECKPOINT_FRAMES_QUEUED_MAX, PEER_MESSAGE_BYTES_MAX, shared_transmission_time,
};
use crate::proto;
use crate::proto::checkpoint_part::Part;
use crate::store::checkpoint_handle::{CheckpointHandle, Frames};
use crate::store::log_store::raft_log_id;
use crate::store::state_machine::decode_members;
use crate::transport::peers::{PeerLink, RETRY_LATER};
use crate::transport::wire::{put_log_id, put_vote, take_log_id, take_vote};
use crate::type_config::{CheckpointMeta, StoredMembers, Vote};

/// Sends a checkpoint from the leader to a follower. Returns the follower's vote.
pub(crate) async fn send(
    link: &PeerLink,
    request: impl FnOnce(ReceiverStream<proto::CheckpointPart>) -> Request<ReceiverStream<proto::CheckpointPart>>,
    shard: ShardId,
    shards: u16,
    vote: &Vote,
    handle: CheckpointHandle,
) -> Result<Vote, Status> {
    let CheckpointHandle::Local(store) = handle else {
        return Err(Status::internal("a received checkpoint cannot be forwarded"));
    };
    let checkpoint = store.checkpoint().await.map_err(|error| store_failed(&error))?;
    let (parts, stream) = mpsc::channel(CHECKPOINT_FRAMES_QUEUED_MAX);
    let head = put_head(shard, vote, &checkpoint)?;
    // Allow time for the queued frames, plus one that is encoded and one in transit.
    let time_max = finish_max(&head).max(transmission_max(shards) * (CHECKPOINT_FRAMES_QUEUED_MAX as u32 + 2));
    let reading = async {
        match put_parts(head, checkpoint, shards, &parts, |part| part).await {
            // If the receiver ended the RPC, its response carries the reason.
            Err(status) if !parts.is_closed() => return Err(status),
            _ => drop(parts),
        }
        // Everything is sent. The follower's response ends this wait.
        tokio::time::sleep(time_max).await;
        Err::<Vote, _>(Status::deadline_exceeded("the follower did not install the checkpoint in time"))
    };
    let connection = link.transfer_connection()?;
    let mut client = connection.client();
    let response = client.checkpoint(request(ReceiverStream::new(stream)));
    tokio::select! {
        biased;
        response = response => take_vote(response?.into_inner().vote.as_ref()),
        failed = reading => failed,
    }
}

/// Reads a checkpoint and sends it to `parts`, with back-pressure. `wrap` converts each part to the channel's item type.
pub(crate) async fn put_parts<T>(
    head: proto::CheckpointHead,
    checkpoint: Checkpoint,
    shards: u16,
    parts: &mpsc::Sender<T>,
    wrap: impl Fn(proto::CheckpointPart) -> T,
) -> Result<(), Status> {
    let wrap = |part| wrap(proto::CheckpointPart { part: Some(part) });
    let mut source = Frames::of(checkpoint);
    let (mut frames, time_max) = (0, part_max(&head, shards));
    put_part(wrap(Part::Head(head)), parts, time_max).await?;
    while let Some(frame) = source.next().await.map_err(|error| store_failed(&error))? {
        frames += 1;
        put_part(wrap(Part::Frame(frame)), parts, time_max).await?;
    }
    put_part(wrap(Part::End(frames)), parts, time_max).await
}

/// Timeout for one frame. A large checkpoint is written in larger batches, so its frames get more time.
fn frame_max(head: &proto::CheckpointHead) -> Duration {
    let times = CheckpointInstall::run_bytes(head.disk_bytes).div_ceil(CheckpointInstall::run_bytes(0));
    CHECKPOINT_FRAME_MAX.saturating_mul(u32::try_from(times).unwrap_or(u32::MAX))
}

/// Time allowed to transmit the largest frame while `shards` shards send concurrently. A frame holds at least one row of any
/// size.
fn transmission_max(shards: u16) -> Duration {
    shared_transmission_time(PEER_MESSAGE_BYTES_MAX, shards)
}

/// How long either side waits for the other to send or accept the next part.
fn part_max(head: &proto::CheckpointHead, shards: u16) -> Duration {
    frame_max(head).max(transmission_max(shards))
}

/// Timeout for finishing an install, which writes the remaining data.
fn finish_max(head: &proto::CheckpointHead) -> Duration {
    CHECKPOINT_FINISH_MAX + frame_max(head) - CHECKPOINT_FRAME_MAX
}

async fn put_part<T>(part: T, parts: &mpsc::Sender<T>, time_max: Duration) -> Result<(), Status> {
    match tokio::time::timeout(time_max, parts.send(part)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(Status::cancelled("the receiver ended the RPC")),
        Err(_) => Err(Status::deadline_exceeded("timed out sending a checkpoint part")),
    }
}

/// Receives the header, which is the first part of every checkpoint.
pub(crate) async fn take_head(
    parts: &mut Streaming<proto::CheckpointPart>,
    time_max: Duration,
) -> Result<proto::CheckpointHead, Status> {
    match next_part(parts, time_max).await? {
        Part::Head(head) => Ok(head),
        Part::Frame(_) | Part::End(_) => Err(Status::invalid_argument("a checkpoint must start with a header")),
    }
}

/// Writes all frames to a new generation of the state store.
pub(crate) async fn take_frames(
    store: &ShardStore,
    head: &proto::CheckpointHead,
    shards: u16,
    parts: &mut Streaming<proto::CheckpointPart>,
) -> Result<CompleteCheckpoint, Status> {
    let started = store.begin_install(head.disk_bytes).await;
    let mut install = started.map_err(|error| install_error(&error))?;
    let mut frames = 0_u64;
    loop {
        match next_part(parts, part_max(head, shards)).await? {
            Part::Frame(frame) => {
                write_frame(&mut install, frame, frame_max(head)).await?;
                frames += 1;
            }
            Part::End(sent) if sent == frames => break,
            Part::End(sent) => {
                return Err(Status::data_loss(format!("the checkpoint has {sent} frames, but {frames} were received")));
            }
            Part::Head(_) => return Err(Status::invalid_argument("the checkpoint has a second header")),
        }
    }
    let finish = tokio::time::timeout(finish_max(head), install.finish());
    finish.await.map_err(|_| timed_out())?.map_err(|error| install_error(&error))
}

async fn write_frame(install: &mut CheckpointInstall, frame: Bytes, time_max: Duration) -> Result<(), Status> {
    let written = tokio::time::timeout(time_max, install.write(frame));
    written.await.map_err(|_| timed_out())?.map_err(|error| install_error(&error))
}

async fn next_part(parts: &mut Streaming<proto::CheckpointPart>, time_max: Duration) -> Result<Part, Status> {
    let part = tokio::time::timeout(time_max, parts.message()).await.map_err(|_| timed_out())??;
    part.and_then(|part| part.part).ok_or_else(|| Status::data_loss("the checkpoint ended early"))
}

pub(crate) fn put_head(shard: ShardId, vote: &Vote, checkpoint: &Checkpoint) -> Result<proto::CheckpointHead, Status> {
    let applied = checkpoint.applied().ok_or_else(|| Status::failed_precondition("the state store is empty"))?;
    Ok(proto::CheckpointHead {
        shard: u32::from(shard.0),
        vote: Some(put_vote(vote)),
        applied: Some(put_log_id(&raft_log_id(applied))),
        disk_bytes: checkpoint.disk_bytes(),
    })
}

/// Builds openraft's snapshot metadata from the verified, installed data, and checks that the header agrees with it.
pub(crate) fn meta_of(installed: &CompleteCheckpoint, head: &proto::CheckpointHead) -> Result<CheckpointMeta, Status> {
    let applied = installed.applied().map(raft_log_id);
    if applied.is_none() || applied != head.applied.as_ref().map(take_log_id) {
        return Err(Status::data_loss("the checkpoint's applied index does not match its header"));
    }
    let (members_at, record) = decode_members(installed.membership(), &Bytes::new())
        .map_err(|error| Status::data_loss(format!("invalid membership in the checkpoint: {error}")))?;
    Ok(CheckpointMeta { last_log_id: applied, last_membership: StoredMembers::new(members_at, record.members) })
}

/// Gives persistent conditions their own status codes, so that the sender backs off: lack of disk space, and another install in
/// progress, for example from the previous leader.
fn install_error(error: &CheckpointError) -> Status {
    if let CheckpointError::NoSpace { .. } | CheckpointError::Refused { .. } = error {
        tracing::warn!(%error, "rejected a checkpoint");
    }
    match error {
        CheckpointError::NoSpace { .. } => Status::resource_exhausted(error.to_string()),
        CheckpointError::Store(StoreError::TooMany { .. }) => Status::new(RETRY_LATER, error.to_string()),
        CheckpointError::Refused { .. } | CheckpointError::Store(_) => store_failed(error),
    }
}

pub(crate) fn store_failed(error: &impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

fn timed_out() -> Status {
    Status::deadline_exceeded("timed out receiving or writing a checkpoint part")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_timeout_grows_with_checkpoint_size() {
        let seconds = |disk_bytes| frame_max(&proto::CheckpointHead { disk_bytes, ..Default::default() }).as_secs();
        assert_eq!([0, 16 << 30, 64 << 30, u64::MAX].map(seconds), [20, 20, 80, 160]);
    }
}
