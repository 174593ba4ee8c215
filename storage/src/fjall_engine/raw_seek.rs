//! Raw seek: finds the first key in a range, including tombstones.
//!
//! An fjall scan skips any number of tombstones within one call. The SSTs expose them, and all rows are in SSTs because all
//! writes are ingestions.

use std::ops::Bound;

use bytes::Bytes;
use fjall::{AbstractTree, UserKey};

/// Seeks once in each sorted run.
pub(super) fn lowest_key(keyspace: &fjall::Keyspace, from: &[u8], to: &[u8]) -> fjall::Result<Option<Bytes>> {
    if from >= to {
        return Ok(None);
    }
    let (bounds, keys) = ((Bound::Included(from), Bound::Excluded(to)), UserKey::from(from)..UserKey::from(to));
    let version = keyspace.tree.current_version();
    let mut firsts = Vec::new();
    for run in version.iter_levels().flat_map(|level| level.iter()) {
        let mut files = run.iter().filter(|file| file.metadata.key_range.overlaps_with_bounds(&bounds));
        if let Some(first) = files.find_map(|file| file.range(keys.clone()).next()) {
            firsts.push(Bytes::from(first?.key.user_key));
        }
    }
    Ok(firsts.into_iter().min())
}
