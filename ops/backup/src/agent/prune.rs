//! Deletes what no retained restore point needs.
//!
//! A manifest first gives up the old restore points, and only a later pass deletes their objects. So an interrupted pass breaks
//! nothing, and a reader can tell a pruned object from a lost one.

use cairn_machine::Timestamp;

use crate::archive::{Archive, RestorePoint};
use crate::error::Error;
use crate::format::Name;

/// Deletes the objects that `archive`'s last manifest has given up. Returns the restore point that should become the oldest, which
/// is the last one at or before `cutoff`, if that is a change. `copying` is the `first_increment` of a base that is being copied.
pub(super) async fn prune(archive: Archive, cutoff: Timestamp, copying: Option<u64>) -> Result<Option<RestorePoint>, Error> {
    let oldest = match archive.oldest_point().await {
        Err(Error::NoRestorePoint) => return Ok(None),
        // Only the lost manifest could tell what to delete. The next oldest point will.
        Err(Error::Missing { .. }) => None,
        oldest => Some(oldest?),
    };
    if let Some(oldest) = &oldest {
        let names = unneeded(&archive, oldest, copying).await?;
        archive.objects.delete(&names).await?;
        if !names.is_empty() {
            tracing::info!(objects = names.len(), "pruned the archive");
        }
    }
    let point = match archive.point_at(Some(cutoff)).await {
        Err(Error::TooEarly { .. }) => return Ok(None),
        point => point?,
    };
    // Giving up a point takes an increment. An idle archive would otherwise keep replacing one point with its copy.
    let is_same = oldest.is_some_and(|oldest| point.number <= oldest.number + 1 && point.shards == oldest.shards);
    Ok((!is_same).then_some(point))
}

/// The objects that neither `oldest` nor a later restore point needs.
pub(super) async fn unneeded(archive: &Archive, oldest: &RestorePoint, copying: Option<u64>) -> Result<Vec<Name>, Error> {
    let parts = archive.objects.parts().await?;
    // A later point never needs an earlier increment than the oldest point does. Deleting is final, so this does not rely on it:
    // a later base needs nothing from before it was begun.
    let later_bases = parts.keys().filter_map(|name| match *name {
        Name::Part { first_increment, shard, .. } => (first_increment
            > oldest.manifest.shards.get(usize::from(shard))?.base.as_ref()?.first_increment)
            .then_some(first_increment),
        _ => None,
    });
    let first_kept = later_bases.chain(copying).fold(oldest.manifest.first_needed(), u64::min);
    // Oldest first, so that an agent that was replaced finds its last increment gone before it can reuse the next number.
    let increments = archive.objects.increments(1..=first_kept.saturating_sub(1)).await?.into_iter().map(Name::Increment);
    Ok(increments.chain(parts.into_keys().filter(|name| !oldest.manifest.retains(*name))).collect())
}
