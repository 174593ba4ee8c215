//! Deletes what no retained restore point needs.
//!
//! A manifest first gives up the old restore points, and only a later pass deletes their objects. So an interrupted pass breaks
//! nothing, and a reader can tell a pruned object from a lost one.

use cairn_machine::Timestamp;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{BASES, INCREMENTS, Name};

/// Deletes the objects that `archive`'s last manifest has given up. Returns the oldest restore point to retain from now on, which
/// is the last one at or before `cutoff`.
pub(super) async fn prune(archive: Archive, cutoff: Timestamp) -> Result<u64, Error> {
    let oldest = archive.oldest_point().await?;
    let collect = |names: &mut Vec<Name>, name, _| {
        if !oldest.manifest.retains(name) {
            names.push(name);
        }
    };
    let mut names = archive.objects.list(INCREMENTS, collect).await?;
    // Oldest first, so that an agent that was replaced finds its last increment gone before it can reuse the next number.
    names.sort_unstable();
    names.extend(archive.objects.list(BASES, collect).await?);
    archive.objects.delete(&names).await?;
    if !names.is_empty() {
        tracing::info!(objects = names.len(), "pruned the archive");
    }
    match archive.point_at(Some(cutoff)).await {
        Err(Error::TooEarly { .. }) => Ok(oldest.number),
        point => Ok(point?.number),
    }
}
