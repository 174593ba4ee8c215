//! Deletes what no retained restore point needs.
//!
//! A manifest first gives up the old restore points, and only a later pass deletes their objects. So an interrupted pass breaks
//! nothing, and a reader can tell a pruned object from a lost one.

use cairn_machine::Timestamp;

use crate::archive::Archive;
use crate::error::Error;
use crate::format::{BASES, INCREMENTS, Name};

/// Deletes the objects that `archive`'s last manifest has given up. Returns the oldest restore point to retain from now on, which
/// is the last one at or before `cutoff`. `copying` is the `begun` of a base that is being copied.
pub(super) async fn prune(archive: Archive, cutoff: Timestamp, copying: Option<u64>) -> Result<u64, Error> {
    let oldest = archive.oldest_point().await?;
    let parts = archive.objects.list(BASES, |names: &mut Vec<Name>, name, _| names.push(name)).await?;
    // A later point never needs an earlier increment than the oldest point does. Deleting is final, so this does not rely on it:
    // a later base needs nothing from before it was begun.
    let later_bases = parts.iter().filter_map(|name| match *name {
        Name::Part { begun, shard, .. } => {
            (begun > oldest.manifest.shards.get(usize::from(shard))?.base.as_ref()?.begun).then_some(begun)
        }
        _ => None,
    });
    let first_kept = later_bases.chain(copying).fold(oldest.manifest.first_needed(), u64::min);
    let collect = |names: &mut Vec<Name>, name, _| {
        if matches!(name, Name::Increment(number) if number < first_kept) {
            names.push(name);
        }
    };
    let mut names = archive.objects.list(INCREMENTS, collect).await?;
    // Oldest first, so that an agent that was replaced finds its last increment gone before it can reuse the next number.
    names.sort_unstable();
    names.extend(parts.into_iter().filter(|name| !oldest.manifest.retains(*name)));
    archive.objects.delete(&names).await?;
    if !names.is_empty() {
        tracing::info!(objects = names.len(), "pruned the archive");
    }
    match archive.point_at(Some(cutoff)).await {
        Err(Error::TooEarly { .. }) => Ok(oldest.number),
        point => Ok(point?.number),
    }
}
