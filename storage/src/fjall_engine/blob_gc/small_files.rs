//! Which small files of values a merge in the background joins on its way (decision 67).
//!
//! A flush leaves a file of values however few they are, and where something is deleted now and then there is one every twenty seconds.
//! fjall names them all in each manifest, and compares each with each when it opens. The keys of a young file are all in the upper levels: so
//! their next merges empty it for next to nothing, and a compaction of a large table would come years too late.
//!
//! Invariant: a merge moves [`MOVED_BYTES_MAX`] at most, and looks up [`LOOK_UPS_FOR_EACH_FILE_MAX`] keys for each file that this saves.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use fjall::{AbstractTree, Keyspace};

use super::relocate::Files;
use crate::fjall_engine::compaction::space_check::{Referred, referred_by};

/// A file of values is small if less than this part of a whole one lives in it.
const SMALL_PART: u64 = 64;
/// So many bytes of values one merge moves at most.
const MOVED_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// A merge that moves any value looks up for each in which file it lies. So many of those take about as long as the flush that made a file.
const LOOK_UPS_FOR_EACH_FILE_MAX: u64 = 128;

/// Files that are joined, and how many bytes that moves.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::fjall_engine) struct Joined {
    pub files: Files,
    pub bytes: u64,
}

/// A file of values is small if fewer bytes live in it.
pub(in crate::fjall_engine) fn small_file_bytes(table: &Keyspace) -> u64 {
    table.tree.tree_config().kv_separation_opts.as_ref().map_or(0, |values| values.file_target_size / SMALL_PART)
}

/// By a merge of these levels.
pub(in crate::fjall_engine) fn joined(table: &Keyspace, levels: RangeInclusive<usize>) -> lsm_tree::Result<Joined> {
    let version = table.tree.current_version();
    let runs = levels.filter_map(|level| version.level(level)).flat_map(|level| level.iter());
    Ok(the_smallest(&referred_by(runs.flat_map(|run| run.iter()))?, small_file_bytes(table)))
}

/// As many as may be moved, if they are worth it to a merge of all these values.
fn the_smallest(files: &BTreeMap<u64, Referred>, small_bytes: u64) -> Joined {
    let values: u64 = files.values().map(|referred| referred.rows).sum();
    let sizes = files.iter().map(|(file, referred)| (*file, referred.bytes));
    let mut small: Vec<_> = sizes.filter(|(_, bytes)| *bytes < small_bytes).collect();
    small.sort_by_key(|(_, bytes)| *bytes);
    let mut joined = Joined::default();
    for (file, bytes) in small {
        if joined.bytes + bytes <= MOVED_BYTES_MAX {
            joined.files.insert(file);
            joined.bytes += bytes;
        }
    }
    if values <= joined.files.len().saturating_sub(1) as u64 * LOOK_UPS_FOR_EACH_FILE_MAX { joined } else { Joined::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn small_files_are_joined_if_they_are_several_and_no_more_than_may_be_moved() {
        let of = |bytes: &[u64]| the_smallest(&(0..).zip(bytes.iter().map(|&bytes| Referred { rows: 1, bytes })).collect(), MIB);
        assert_eq!(of(&[7, MIB, 5]), Joined { files: [0, 2].into(), bytes: 12 });
        assert_eq!(of(&[7, MIB, MIB]), Joined::default());
        assert_eq!(of(&[MIB / 2; 100]), Joined { files: (0..32).collect(), bytes: MOVED_BYTES_MAX });
    }

    #[test]
    fn a_merge_of_many_values_joins_files_only_when_they_are_many() {
        let joins = |files, values| {
            let referred = |file| (file, Referred { rows: if file == 0 { values - (files - 1) } else { 1 }, bytes: 1_000 });
            !the_smallest(&(0..files).map(referred).collect(), MIB).files.is_empty()
        };
        assert_eq!([joins(4, 384), joins(4, 385), joins(5, 385)], [true, false, true]);
    }
}
