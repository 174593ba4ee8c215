//! Small-file consolidation: picks the small blob files that a background compaction merges along the way.
//!
//! A flush creates a blob file however few values it has, and occasional deletions cause a flush every 20 s. fjall lists every
//! blob file in each manifest, and opening takes quadratic time in their number. A recent file's keys are all in the upper
//! levels, so the next background compactions can empty it cheaply. A major compaction of a large keyspace would come far too
//! late.
//!
//! Invariant: a compaction relocates at most [`RELOCATED_BYTES_MAX`], and looks up at most [`LOOKUPS_PER_FILE_MAX`] keys per file
//! saved.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use fjall::AbstractTree;

use super::relocate::Files;
use crate::fjall_engine::compaction::space_check::{Referenced, referenced_by};

/// A blob file is small if its live bytes are less than the target file size divided by this.
const SMALL_FILE_DIVISOR: u64 = 64;
/// The maximum blob bytes that one compaction relocates.
const RELOCATED_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// A compaction that relocates any value looks up the file of every value. This many lookups take about as long as the flush that
/// created a file.
const LOOKUPS_PER_FILE_MAX: u64 = 128;

/// The files to merge, and the bytes that this relocates.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::fjall_engine) struct Selection {
    pub files: Files,
    pub bytes: u64,
}

/// The live size below which a blob file is small.
pub(in crate::fjall_engine) fn small_file_bytes(keyspace: &fjall::Keyspace) -> u64 {
    keyspace.tree.tree_config().kv_separation_opts.as_ref().map_or(0, |values| values.file_target_size / SMALL_FILE_DIVISOR)
}

/// Picks the files that a compaction of `levels` should merge.
pub(in crate::fjall_engine) fn pick_small_files(
    keyspace: &fjall::Keyspace,
    levels: RangeInclusive<usize>,
) -> lsm_tree::Result<Selection> {
    let version = keyspace.tree.current_version();
    let runs = levels.filter_map(|level| version.level(level)).flat_map(|level| level.iter());
    Ok(pick_smallest(&referenced_by(runs.flat_map(|run| run.iter()))?, small_file_bytes(keyspace)))
}

/// Picks the smallest files up to the byte limit, or none if the lookups would cost more than they save.
fn pick_smallest(files: &BTreeMap<u64, Referenced>, small_bytes: u64) -> Selection {
    let values: u64 = files.values().map(|referenced| referenced.rows).sum();
    let sizes = files.iter().map(|(file, referenced)| (*file, referenced.bytes));
    let mut small: Vec<_> = sizes.filter(|(_, bytes)| *bytes < small_bytes).collect();
    small.sort_by_key(|(_, bytes)| *bytes);
    let mut selection = Selection::default();
    for (file, bytes) in small {
        if selection.bytes + bytes <= RELOCATED_BYTES_MAX {
            selection.files.insert(file);
            selection.bytes += bytes;
        }
    }
    if values <= selection.files.len().saturating_sub(1) as u64 * LOOKUPS_PER_FILE_MAX { selection } else { Selection::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn merges_multiple_small_files_up_to_byte_limit() {
        let of =
            |bytes: &[u64]| pick_smallest(&(0..).zip(bytes.iter().map(|&bytes| Referenced { rows: 1, bytes })).collect(), MIB);
        assert_eq!(of(&[7, MIB, 5]), Selection { files: [0, 2].into(), bytes: 12 });
        assert_eq!(of(&[7, MIB, MIB]), Selection::default());
        assert_eq!(of(&[MIB / 2; 100]), Selection { files: (0..32).collect(), bytes: RELOCATED_BYTES_MAX });
    }

    #[test]
    fn compaction_with_many_values_needs_more_small_files() {
        let joins = |files, values| {
            let referenced = |file| (file, Referenced { rows: if file == 0 { values - (files - 1) } else { 1 }, bytes: 1_000 });
            !pick_smallest(&(0..files).map(referenced).collect(), MIB).files.is_empty()
        };
        assert_eq!([joins(4, 384), joins(4, 385), joins(5, 385)], [true, false, true]);
    }
}
