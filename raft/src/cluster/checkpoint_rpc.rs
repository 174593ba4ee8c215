//! Server side of snapshot transfer: handlers for the peer RPCs that fetch and install a checkpoint.

use cairn_storage::store::Corruption;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::checkpoint::transfer::{meta_of, put_head, put_parts, store_failed, take_frames};
use crate::entry::vote_of;
use crate::group::Group;
use crate::limits::{CHECKPOINT_FINISH_MAX, CHECKPOINT_FRAMES_QUEUED_MAX};
use crate::proto;
use crate::store::checkpoint_handle::CheckpointHandle;
use crate::transport::peers::RETRY_LATER;
use crate::type_config::{Types, Vote};

type Snapshot = openraft::alias::SnapshotOf<Types, CheckpointHandle>;
type Parts = ReceiverStream<Result<proto::CheckpointPart, Status>>;

/// Streams a checkpoint to a node that lost its state store, or repairs it.
pub(crate) fn serve(group: &Group, request: &proto::FetchCheckpointRequest) -> Result<Parts, Status> {
    let (store, index_min) = (group.store().clone(), request.index_min);
    if request.is_repair && store.corruption() == Some(Corruption::Row) {
        return Err(Status::data_loss("its state store is corrupt too"));
    }
    if store.applied().is_none_or(|id| id.index < index_min) {
        return Err(Status::failed_precondition(format!("index {index_min} is not applied on this node")));
    }
    let (shard, shards, log) = (group.shard(), group.settings().shards, group.log().clone());
    let (parts, stream) = mpsc::channel(CHECKPOINT_FRAMES_QUEUED_MAX);
    tokio::spawn(async move {
        let reading = async {
            let checkpoint = store.checkpoint().await.map_err(|error| store_failed(&error))?;
            // Read the vote after taking the checkpoint: everything in it was committed under this vote or a lower one. A zero
            // vote raises nothing on the receiver.
            let vote = vote_of(&log.state());
            let head = put_head(shard, &vote.unwrap_or_else(|| Vote::new(0, 0)), &checkpoint)?;
            put_parts(head, checkpoint, shards, &parts, Ok).await
        };
        if let Err(status) = reading.await {
            let _ = parts.try_send(Err(status));
        }
    });
    Ok(ReceiverStream::new(stream))
}

/// Receives and installs a checkpoint from the leader. Returns this node's vote.
pub(crate) async fn receive(
    group: &Group,
    vote: Vote,
    head: proto::CheckpointHead,
    parts: &mut Streaming<proto::CheckpointPart>,
) -> Result<Vote, Status> {
    let installed = take_frames(group.store(), &head, group.settings().shards, parts).await?;
    let meta = meta_of(&installed, &head)?;
    // Check after the transfer, which may take long. openraft panics on a snapshot of a later term that ends below the local
    // commit index.
    group.divergence().compare_with_leader(&vote, meta.last_log_id);
    group.check_consistent()?;
    let snapshot = Snapshot { meta, snapshot: CheckpointHandle::Received(Box::new(installed)) };
    let install = async {
        let response = group.runtime().scope(group.raft().install_full_snapshot(vote, snapshot)).await;
        let response = response.map_err(|fatal| Status::new(RETRY_LATER, fatal.to_string()))?;
        // The response counts toward a quorum, so sync explicitly. If openraft already has these entries it drops the checkpoint,
        // and we do not rely on it to wait for the fsync then.
        group.log().synced().await.map_err(|error| Status::new(RETRY_LATER, error.to_string()))?;
        Ok(response.vote)
    };
    let installed = tokio::time::timeout(CHECKPOINT_FINISH_MAX, install).await;
    installed.map_err(|_| Status::deadline_exceeded("the checkpoint was not installed in time"))?
}
