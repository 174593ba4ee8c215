//! Purge: rewrites every file that holds a deleted or overwritten row, whatever that costs.
//!
//! It uses the passes of a [major compaction](super::compaction::major), and empties every blob file that has a stale value. fjall
//! may decline a compaction step or keep an obsolete file without reporting it, so each result is checked in the files.
//! fjall's journal needs no rewrite, because all writes are ingestions.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::path::PathBuf;

use fjall::AbstractTree;
use lsm_tree::SeqNo;

use super::compaction::major::{
    empty, is_dropped, pass_within_free_space, pinned_by_reader, postponed, release_obsolete_files, run_exclusive,
};
use super::compaction::picker::LEVELS;
use super::compaction::space_check::stale_files;
use super::integrity::foreign_files::entries;
use super::{BLOBS_DIR, FjallKeyspace, SSTS_DIR};
use crate::engine::{CompactionOutcome, EngineError};

pub(super) fn purge(keyspace: &FjallKeyspace, is_wanted: &dyn Fn() -> bool) -> Result<CompactionOutcome, EngineError> {
    run_exclusive(keyspace, || passes(keyspace, is_wanted))
}

fn passes(keyspace: &FjallKeyspace, is_wanted: &dyn Fn() -> bool) -> fjall::Result<CompactionOutcome> {
    let start = keyspace.database.supervisor.snapshot_tracker.get();
    if let ControlFlow::Break(ended) = pass_within_free_space(keyspace, &[])? {
        return Ok(ended);
    }
    if !is_compacted_below(&keyspace.raw, start)? {
        return Ok(postponed("a concurrent compaction left deleted rows behind"));
    }
    let stale = stale_files(&keyspace.raw)?;
    let emptied = empty(keyspace, &stale, is_wanted)?;
    if emptied != CompactionOutcome::Done {
        return Ok(emptied);
    }
    if is_dropped(keyspace) {
        return Ok(CompactionOutcome::Busy);
    }
    if let Some(file) = stale.iter().find(|file| keyspace.raw.tree.current_version().blob_files.get(file.number).is_some()) {
        return Ok(postponed(&format!("blob file {} is still in use", file.number)));
    }
    delete_unlisted(keyspace)
}

/// Whether the rows written before `start` are all in one run of the last level, without tombstones or older versions.
fn is_compacted_below(keyspace: &fjall::Keyspace, start: SeqNo) -> lsm_tree::Result<bool> {
    let version = keyspace.tree.current_version();
    let runs = version.iter_levels().enumerate().flat_map(|(level, runs)| runs.iter().map(move |run| (level, run)));
    let mut has_old_run = false;
    for (level, run) in runs {
        let mut previous = None;
        for file in run.iter() {
            for row in file.scan()? {
                let row = row?;
                if row.key.seqno >= start {
                    continue;
                }
                if level < LEVELS - 1 || has_old_run || row.is_tombstone() || previous.as_ref() == Some(&row.key.user_key) {
                    return Ok(false);
                }
                previous = Some(row.key.user_key);
            }
        }
        has_old_run |= previous.is_some();
    }
    Ok(true)
}

/// Deletes the files that the keyspace no longer lists, and checks that they and all dropped keyspaces are durably gone.
fn delete_unlisted(keyspace: &FjallKeyspace) -> fjall::Result<CompactionOutcome> {
    let before = unlisted_files(&keyspace.raw)?;
    if !before.is_empty() && !release_obsolete_files(keyspace)? {
        return Ok(pinned_by_reader());
    }
    // The release also waited for the running flush and compaction, whose output was not listed yet.
    if let Some(file) = unlisted_files(&keyspace.raw)?.intersection(&before).next() {
        let file = file.display();
        return Ok(postponed(&format!("{file} is still in use, or was left by a failed compaction: restart the node")));
    }
    let dropped = keyspace.shared.dropped().clone();
    for dir in dropped {
        if dir.try_exists()? {
            return Ok(postponed(&format!("the replaced state store {} is still in use: restart the node", dir.display())));
        }
    }
    for dir in [keyspace.raw.path().join(SSTS_DIR), keyspace.blobs_dir(), keyspace.shared.keyspaces_dir.clone()] {
        File::open(dir)?.sync_all()?;
    }
    Ok(CompactionOutcome::Done)
}

/// The SSTs and blob files on disk that are not in the current version: obsolete ones, and those still being written.
fn unlisted_files(keyspace: &fjall::Keyspace) -> io::Result<BTreeSet<PathBuf>> {
    let (ssts, blobs) = (entries(&keyspace.path().join(SSTS_DIR))?, entries(&keyspace.path().join(BLOBS_DIR))?);
    let version = keyspace.tree.current_version();
    let listed_ssts: BTreeSet<u64> = version.iter_tables().map(lsm_tree::Table::id).collect();
    let listed_blobs: BTreeSet<u64> = version.blob_files.list_ids().copied().collect();
    let mut unlisted = BTreeSet::new();
    for (files, listed) in [(ssts, listed_ssts), (blobs, listed_blobs)] {
        let is_unlisted = |name: &str| name.parse().is_ok_and(|number| !listed.contains(&number));
        unlisted
            .extend(files.iter().filter(|file| is_unlisted(&file.file_name().to_string_lossy())).map(std::fs::DirEntry::path));
    }
    Ok(unlisted)
}
