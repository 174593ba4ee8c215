//! Feeds an archive into the restore engine, for `cairn restore` and `cairn backup verify --deep`.

use anyhow::Context;
use cairn_backup::{Archive, Content, Piece, RestorePoint};
use cairn_node::internals::EntryId;
use cairn_node::internals::{restore::Restore, restore::RestoreError};
use futures::StreamExt;
use tokio::sync::mpsc;

use crate::progress;

/// Brings every shard to `point`, and checks the recorded state hashes on the way.
///
/// # Errors
/// If an object is corrupt or cannot be read, or the engine fails. The error names the object.
pub async fn feed(archive: &Archive, point: &RestorePoint, restore: &mut Restore) -> anyhow::Result<()> {
    let bar = progress::of_file("restore", point.bytes_to_read());
    // Downloads make progress only while their stream is polled, so that happens alongside the engine's work.
    let (sender, mut pieces) = mpsc::channel(1);
    let download = async {
        let (sender, mut pieces) = (sender, archive.read(point));
        while let Some(piece) = pieces.next().await {
            if sender.send(piece?).await.is_err() {
                break;
            }
        }
        anyhow::Ok(())
    };
    let apply = async {
        while let Some(piece) = pieces.recv().await {
            let (object, bytes) = (piece.object.clone(), piece.bytes);
            apply(piece, restore).await.with_context(|| format!("restore object {object}"))?;
            bar.inc(bytes);
        }
        anyhow::Ok(())
    };
    let fed = futures::try_join!(download, apply);
    bar.finish_and_clear();
    fed.map(drop)
}

async fn apply(piece: Piece, restore: &mut Restore) -> Result<(), RestoreError> {
    for (shard, content) in piece.contents {
        match content {
            Content::BaseBegins { bytes } => restore.begin_checkpoint(shard, bytes).await?,
            Content::Frame(frame) => restore.write_frame(shard, frame).await?,
            Content::BaseEnds => drop(restore.finish_checkpoint(shard).await?),
            Content::Entry(entry) => {
                restore
                    .apply(shard, EntryId { term: entry.term, leader: entry.leader, index: entry.index }, entry.payload)
                    .await?;
            }
            Content::State { index, state_hash } => restore.check_state(shard, index, state_hash)?,
        }
    }
    Ok(())
}
