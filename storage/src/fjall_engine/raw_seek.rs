//! Where the rows of a range begin, removed ones too.
//!
//! A scan of fjall passes by any number of removed rows within one call. Its files show them, and as only ingestions are used all rows are in files.

use std::ops::Bound;

use bytes::Bytes;
use fjall::{AbstractTree, Keyspace, UserKey};

/// Looks into each run once.
pub(super) fn lowest_key(table: &Keyspace, from: &[u8], to: &[u8]) -> fjall::Result<Option<Bytes>> {
    if from >= to {
        return Ok(None);
    }
    let (bounds, keys) = ((Bound::Included(from), Bound::Excluded(to)), UserKey::from(from)..UserKey::from(to));
    let version = table.tree.current_version();
    let mut firsts = Vec::new();
    for run in version.iter_levels().flat_map(|level| level.iter()) {
        let mut files = run.iter().filter(|file| file.metadata.key_range.overlaps_with_bounds(&bounds));
        if let Some(first) = files.find_map(|file| file.range(keys.clone()).next()) {
            firsts.push(Bytes::from(first?.key.user_key));
        }
    }
    Ok(firsts.into_iter().min())
}
