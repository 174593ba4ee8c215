//! Checkpoints on their way between nodes: a head, frames in order, and an end that says how many there were.
//!
//! Invariants
//! - What is sent is read from the tables when it is sent, with its own applied index: nothing is kept for a follower that may come.
//! - Half a checkpoint is never installed: the frames go into a new generation of the tables, and one switch makes it current.
//! - Who answers a checkpoint holds all of it durably: in its tables, or in its log.
//! - What a follower will lack behind its checkpoint stays in the log: see [`crate::replication::catch_up`].

use std::time::Duration;

use bytes::Bytes;
use cairn_machine::ShardId;
use cairn_storage::{Checkpoint, CheckpointError, CheckpointInstall, CompleteCheckpoint, ShardStore, StoreError};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

use crate::limits::{
    CHECKPOINT_FINISH_MAX, CHECKPOINT_FRAME_MAX, CHECKPOINT_FRAMES_QUEUED_MAX, PEER_MESSAGE_BYTES_MAX, shared_travel_time,
};
use crate::proto;
use crate::proto::checkpoint_part::Part;
use crate::store::checkpoint_handle::{CheckpointHandle, Frames};
use crate::store::log_store::raft_log_id;
use crate::store::state_machine::decode_members;
use crate::transport::peers::{NOT_NOW, PeerLink};
use crate::transport::wire::{put_ballot, put_log_id, take_ballot, take_log_id};
use crate::type_config::{Ballot, CheckpointMeta, StoredMembers};

/// Brings a checkpoint to a follower, as the leader; gives the follower's ballot.
pub(crate) async fn send(
    link: &PeerLink,
    request: impl FnOnce(ReceiverStream<proto::CheckpointPart>) -> Request<ReceiverStream<proto::CheckpointPart>>,
    shard: ShardId,
    shards: u16,
    ballot: &Ballot,
    handle: CheckpointHandle,
) -> Result<Ballot, Status> {
    let CheckpointHandle::Local(tables) = handle else {
        return Err(Status::internal("a checkpoint that was received is not sent on"));
    };
    let checkpoint = tables.checkpoint().await.map_err(|error| tables_failed(&error))?;
    let (parts, stream) = mpsc::channel(CHECKPOINT_FRAMES_QUEUED_MAX);
    let head = put_head(shard, ballot, &checkpoint)?;
    // What is queued has yet to travel, and so have a frame that is encoded and one that is on its way.
    let time_max = finish_max(&head).max(travel_max(shards) * (CHECKPOINT_FRAMES_QUEUED_MAX as u32 + 2));
    let reading = async {
        match put_parts(head, checkpoint, shards, &parts, |part| part).await {
            // Where the other side has ended the call its answer says why.
            Err(status) if !parts.is_closed() => return Err(status),
            _ => drop(parts),
        }
        // From here on the follower works alone; the answer below ends the wait.
        tokio::time::sleep(time_max).await;
        Err::<Ballot, _>(Status::deadline_exceeded("the follower did not install the checkpoint in time"))
    };
    let line = link.transfer_line()?;
    let mut client = line.client();
    let answer = client.checkpoint(request(ReceiverStream::new(stream)));
    tokio::select! {
        biased;
        answer = answer => take_ballot(answer?.into_inner().ballot.as_ref()),
        failed = reading => failed,
    }
}

/// Reads a checkpoint and hands it over part by part, as fast as it is taken; `wrap` makes of a part what travels.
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
    while let Some(frame) = source.next().await.map_err(|error| tables_failed(&error))? {
        frames += 1;
        put_part(wrap(Part::Frame(frame)), parts, time_max).await?;
    }
    put_part(wrap(Part::End(frames)), parts, time_max).await
}

/// How long a frame of a checkpoint may take: behind one of a large checkpoint more is written at a time.
fn frame_max(head: &proto::CheckpointHead) -> Duration {
    let times = CheckpointInstall::run_bytes(head.disk_bytes).div_ceil(CheckpointInstall::run_bytes(0));
    CHECKPOINT_FRAME_MAX.saturating_mul(u32::try_from(times).unwrap_or(u32::MAX))
}

/// How long the largest frame may travel while so many shards send theirs: it holds one row at least, however large that is.
fn travel_max(shards: u16) -> Duration {
    shared_travel_time(PEER_MESSAGE_BYTES_MAX, shards)
}

/// How long either side waits for the other one to give or take the next part.
fn part_max(head: &proto::CheckpointHead, shards: u16) -> Duration {
    frame_max(head).max(travel_max(shards))
}

/// How long its end may take, at which what is left of it is written.
fn finish_max(head: &proto::CheckpointHead) -> Duration {
    CHECKPOINT_FINISH_MAX + frame_max(head) - CHECKPOINT_FRAME_MAX
}

async fn put_part<T>(part: T, parts: &mpsc::Sender<T>, time_max: Duration) -> Result<(), Status> {
    match tokio::time::timeout(time_max, parts.send(part)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err(Status::cancelled("the other side has ended the call")),
        Err(_) => Err(Status::deadline_exceeded("a part of the checkpoint was not taken in time")),
    }
}

/// The first part of every checkpoint.
pub(crate) async fn take_head(
    parts: &mut Streaming<proto::CheckpointPart>,
    time_max: Duration,
) -> Result<proto::CheckpointHead, Status> {
    match next_part(parts, time_max).await? {
        Part::Head(head) => Ok(head),
        Part::Frame(_) | Part::End(_) => Err(Status::invalid_argument("a checkpoint begins with its head")),
    }
}

/// Writes all frames into a new generation of the tables.
pub(crate) async fn take_frames(
    tables: &ShardStore,
    head: &proto::CheckpointHead,
    shards: u16,
    parts: &mut Streaming<proto::CheckpointPart>,
) -> Result<CompleteCheckpoint, Status> {
    let begun = tables.begin_install(head.disk_bytes).await;
    let mut install = begun.map_err(|error| not_installed(&error))?;
    let mut frames = 0_u64;
    loop {
        match next_part(parts, part_max(head, shards)).await? {
            Part::Frame(frame) => {
                write_frame(&mut install, frame, frame_max(head)).await?;
                frames += 1;
            }
            Part::End(sent) if sent == frames => break,
            Part::End(sent) => {
                return Err(Status::data_loss(format!("the checkpoint has {sent} frames, {frames} came")));
            }
            Part::Head(_) => return Err(Status::invalid_argument("a checkpoint has one head")),
        }
    }
    let finish = tokio::time::timeout(finish_max(head), install.finish());
    finish.await.map_err(|_| too_late())?.map_err(|error| not_installed(&error))
}

async fn write_frame(install: &mut CheckpointInstall, frame: Bytes, time_max: Duration) -> Result<(), Status> {
    let written = tokio::time::timeout(time_max, install.write(frame));
    written.await.map_err(|_| too_late())?.map_err(|error| not_installed(&error))
}

async fn next_part(parts: &mut Streaming<proto::CheckpointPart>, time_max: Duration) -> Result<Part, Status> {
    let part = tokio::time::timeout(time_max, parts.message()).await.map_err(|_| too_late())??;
    part.and_then(|part| part.part).ok_or_else(|| Status::data_loss("the checkpoint ended early"))
}

pub(crate) fn put_head(shard: ShardId, ballot: &Ballot, checkpoint: &Checkpoint) -> Result<proto::CheckpointHead, Status> {
    let applied = checkpoint.applied().ok_or_else(|| Status::failed_precondition("the tables are empty"))?;
    Ok(proto::CheckpointHead {
        shard: u32::from(shard.0),
        ballot: Some(put_ballot(ballot)),
        applied: Some(put_log_id(&raft_log_id(applied))),
        disk_bytes: checkpoint.disk_bytes(),
    })
}

/// What openraft wants to know of a checkpoint: from what was installed, which is checked, and not from the head. They must agree.
pub(crate) fn meta_of(installed: &CompleteCheckpoint, head: &proto::CheckpointHead) -> Result<CheckpointMeta, Status> {
    let applied = installed.applied().map(raft_log_id);
    if applied.is_none() || applied != head.applied.as_ref().map(take_log_id) {
        return Err(Status::data_loss("the checkpoint does not end where its head says"));
    }
    let (members_at, record) = decode_members(installed.membership(), &Bytes::new())
        .map_err(|error| Status::data_loss(format!("the checkpoint's members: {error}")))?;
    Ok(CheckpointMeta { last_log_id: applied, last_membership: StoredMembers::new(members_at, record.members) })
}

/// What lasts is told apart, so that whoever sends waits before it tries again: a disk without room, and another checkpoint that comes in, as from
/// the leader before this one.
fn not_installed(error: &CheckpointError) -> Status {
    if let CheckpointError::NoRoom { .. } | CheckpointError::Refused { .. } = error {
        tracing::warn!(%error, "a checkpoint is refused");
    }
    match error {
        CheckpointError::NoRoom { .. } => Status::resource_exhausted(error.to_string()),
        CheckpointError::Tables(StoreError::TooMany { .. }) => Status::new(NOT_NOW, error.to_string()),
        CheckpointError::Refused { .. } | CheckpointError::Tables(_) => tables_failed(error),
    }
}

pub(crate) fn tables_failed(error: &impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

fn too_late() -> Status {
    Status::deadline_exceeded("a part of the checkpoint did not come, or was not written, in time")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_has_as_much_more_time_as_more_is_written_behind_it() {
        let seconds = |disk_bytes| frame_max(&proto::CheckpointHead { disk_bytes, ..Default::default() }).as_secs();
        assert_eq!([0, 16 << 30, 64 << 30, u64::MAX].map(seconds), [20, 20, 80, 160]);
    }
}
