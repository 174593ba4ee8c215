//! Major compaction: drops tombstones and reclaims the space of deleted rows, within the available [free
//! space](super::space_check).
//!
//! The first pass rewrites the SSTs without the deleted rows, which reveals the stale blobs. Fully stale blob files are deleted
//! at its end. Further passes [empty](crate::fjall_engine::blob_gc::relocate) the files that are stale enough, as many per pass
//! as free space allows. They also merge small files once there are many: each flush triggered by a deletion creates one, and
//! every file slows down fjall's open and ingestion.
//!
//! fjall keeps the files that a compaction made obsolete while any keyspace has an open view or a running read. Afterwards it
//! deletes them only when prompted.
//!
//! Invariants
//! - No major compaction starts while a view is open, because it would use space and reclaim none.
//! - It is never postponed for lack of space that its own keyspace's obsolete files occupy.
//! - If postponed after the first pass, it resumes from there unless rows were ingested since.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use fjall::{AbstractTree, Error};

use super::space_check::{Estimate, FREE_BYTES_MIN, StaleFile, small_files, stale_files};
use super::worker::{has_idle_strategy, ingest_dummy, levels_of};
use crate::engine::{CompactionOutcome, EngineError, Keyspace};
use crate::fjall_engine::blob_gc::relocate::{self, Files, Relocation};
use crate::fjall_engine::blob_gc::small_files::small_file_bytes;
use crate::fjall_engine::integrity::file_trailer::Fields;
use crate::fjall_engine::integrity::verify_marker::Failure;
use crate::fjall_engine::{CURRENT_NAME, FjallKeyspace, is_corruption, system_error};
use crate::fs;

/// A pass may always relocate this multiple of the SST bytes that it writes.
const RELOCATED_PER_SST_BYTE: u64 = 4;
/// Another pass rewrites all SSTs. It is worthwhile if the stale blob bytes exceed the SST bytes divided by this.
const STALE_BYTES_DIVISOR: u64 = 16;
/// This many small files justify a pass that merges them.
const SMALL_FILES_MAX: usize = 256;
/// Delays between checks for reads that started before the GC watermark was advanced. Each check adds one L0 run.
const READER_BACKOFF_MS: [u64; 5] = [0, 10, 50, 250, 1_000];

/// Tracks whether repeating the first pass could find anything new.
#[derive(Default)]
pub(in crate::fjall_engine) struct FirstPass {
    ingestions: AtomicU64,
    /// The ingestion count at the start of the last first pass, if that major compaction is unfinished.
    ran_at: Mutex<Option<u64>>,
}

impl FirstPass {
    pub(in crate::fjall_engine) fn record_ingestion(&self) {
        self.ingestions.fetch_add(1, Ordering::AcqRel);
    }
}

pub(in crate::fjall_engine) fn compact(
    keyspace: &FjallKeyspace,
    is_wanted: &dyn Fn() -> bool,
) -> Result<CompactionOutcome, EngineError> {
    run_exclusive(keyspace, || passes(keyspace, is_wanted))
}

/// Runs `passes` unless another major compaction, a blob GC or a long compaction is running. They are exclusive because each checks free space only
/// against its own needs.
///
/// Corruption postpones the work and is reported by [`Keyspace::check`] and the next ingestion, so that a node without a quorum
/// stays readable as long as possible. An I/O error on a read is returned as an error, because fjall does not distinguish it from
/// a failed sync.
pub(in crate::fjall_engine) fn run_exclusive(
    keyspace: &FjallKeyspace,
    passes: impl FnOnce() -> fjall::Result<CompactionOutcome>,
) -> Result<CompactionOutcome, EngineError> {
    if let Err(failure) = keyspace.check_with_fjall() {
        return Ok(postponed(&failure.to_string()));
    }
    let Some(_guard) = keyspace.shared.try_lock_compacting() else { return Ok(CompactionOutcome::Busy) };
    if keyspace.shared.has_open_view() {
        return Ok(CompactionOutcome::Busy);
    }
    match passes() {
        Err(error) if is_full_disk(&error) && !is_ahead_on_disk(keyspace) => {
            tracing::warn!(%error, "major compaction ran out of disk space; its partial output remains until the next restart");
            Ok(postponed(&format!("the disk is full: {error}")))
        }
        Err(error) if is_corruption(&error, is_unexpected_eof) => {
            tracing::error!(%error, "major compaction found corruption");
            let corruption = Failure::from(error);
            keyspace.shared.first_failure.record("compact", corruption.clone());
            // Sets the verify marker even if this is not the first failure.
            Ok(postponed(&keyspace.shared.classify("compact", corruption).to_string()))
        }
        outcome => outcome.map_err(keyspace.shared.failed("compact")),
    }
}

/// fjall uses the lengths in a header before it verifies the checksum, so a corrupt length shows up as EOF.
fn is_unexpected_eof(error: &std::io::Error) -> bool {
    error.kind() == std::io::ErrorKind::UnexpectedEof
}

/// Whether the current manifest on disk is one that fjall considers unwritten, for example because a sync failed after the
/// pointer was updated. fjall's next change would overwrite that manifest, and on a full disk would leave it half written.
fn is_ahead_on_disk(keyspace: &FjallKeyspace) -> bool {
    // Read the disk first: `current_version` waits for any change in progress.
    let on_disk = std::fs::read(keyspace.raw.path().join(CURRENT_NAME)).ok().and_then(|current| Fields(&current).number());
    on_disk.is_none_or(|on_disk| on_disk > keyspace.raw.tree.current_version().id())
}

fn passes(keyspace: &FjallKeyspace, is_wanted: &dyn Fn() -> bool) -> fjall::Result<CompactionOutcome> {
    let FirstPass { ingestions, ran_at } = &keyspace.first_pass;
    let (ingested, mut ran_at) = (ingestions.load(Ordering::Acquire), ran_at.lock().unwrap_or_else(PoisonError::into_inner));
    let is_first_pass_done = ran_at.take() == Some(ingested);
    if !is_first_pass_done && let ControlFlow::Break(ended) = pass_within_free_space(keyspace, &[])? {
        return Ok(ended);
    }
    // A reader may have pinned the files of the pass that was postponed.
    let is_pinned = is_first_pass_done && !has_released_files(keyspace) && !release_obsolete_files(keyspace)?;
    let ended = if is_pinned { pinned_by_reader() } else { further_passes(keyspace, is_wanted)? };
    if ended != CompactionOutcome::Done {
        *ran_at = Some(ingested);
    }
    Ok(ended)
}

/// Empties the blob files that are worth rewriting.
fn further_passes(keyspace: &FjallKeyspace, is_wanted: &dyn Fn() -> bool) -> fjall::Result<CompactionOutcome> {
    let mut stale = stale_files(&keyspace.raw)?;
    stale.retain(|file| file.is_stale_by(keyspace.settings.staleness));
    let stale_bytes: u64 = stale.iter().map(|file| file.stale_bytes).sum();
    let small = small_files(&keyspace.raw, small_file_bytes(&keyspace.raw))?;
    if small.len() >= SMALL_FILES_MAX {
        let chosen: Files = stale.iter().map(|file| file.number).collect();
        stale.extend(small.into_iter().filter(|file| !chosen.contains(&file.number)));
    } else if stale_bytes * STALE_BYTES_DIVISOR <= keyspace.compacted_bytes() {
        return Ok(CompactionOutcome::Done);
    }
    empty(keyspace, &stale, is_wanted)
}

/// Relocates the live values of `files` in order, over as many passes as needed.
pub(in crate::fjall_engine) fn empty(
    keyspace: &FjallKeyspace,
    files: &[StaleFile],
    is_wanted: &dyn Fn() -> bool,
) -> fjall::Result<CompactionOutcome> {
    let mut left = files.to_vec();
    let next_pass = |files: &[StaleFile]| {
        if is_dropped(keyspace) {
            Ok(ControlFlow::Break(CompactionOutcome::Done))
        } else if !is_wanted() {
            Ok(ControlFlow::Break(CompactionOutcome::Busy))
        } else {
            pass_within_free_space(keyspace, files)
        }
    };
    while !left.is_empty() {
        match next_pass(&left)? {
            ControlFlow::Continue(emptied) => left.retain(|file| !emptied.contains(&file.number)),
            ControlFlow::Break(ended) => return Ok(ended),
        }
    }
    // A value whose row was deleted or overwritten during the pass was not relocated. It pins its file until another pass finds
    // it stale.
    let is_pinned = |file: &StaleFile| keyspace.raw.tree.current_version().blob_files.get(file.number).is_some();
    let ended = if files.iter().any(is_pinned) { next_pass(&[])?.break_value() } else { None };
    Ok(ended.unwrap_or(CompactionOutcome::Done))
}

/// Whether a checkpoint has replaced the keyspace, in which case all its files get deleted anyway.
pub(in crate::fjall_engine) fn is_dropped(keyspace: &FjallKeyspace) -> bool {
    !keyspace.database.keyspace_exists(keyspace.raw.name())
}

/// Runs one pass that empties as many of `files` as fit, and at least one if there are any. Returns the emptied files, or the
/// reason to postpone.
pub(in crate::fjall_engine) fn pass_within_free_space(
    keyspace: &FjallKeyspace,
    files: &[StaleFile],
) -> fjall::Result<ControlFlow<CompactionOutcome, Files>> {
    let least_bytes = files.iter().map(|file| file.live_bytes).min().unwrap_or(0);
    let bytes_max =
        keyspace.settings.pass_relocation_bytes_max.max(keyspace.compacted_bytes() * RELOCATED_PER_SST_BYTE).max(least_bytes);
    let mut may_go_level_by_level = has_idle_strategy(&keyspace.raw);
    loop {
        let space = estimate_after_release(keyspace)?;
        if !space.suffices_with(least_bytes) {
            let need_bytes = space.need_bytes + least_bytes;
            return Ok(ControlFlow::Break(postponed(&format!(
                "not enough disk space: it may write {need_bytes} bytes and must leave at least {FREE_BYTES_MIN} bytes \
                 free, but only {} bytes are free",
                space.free_bytes
            ))));
        }
        let emptied = files_that_fit(files, |bytes| bytes <= bytes_max && space.suffices_with(bytes));
        let is_long = !files.is_empty() || space.need_bytes > keyspace.settings.one_step_bytes_max;
        let has_space = space.suffices_with(emptied.live_bytes + levels_of(&keyspace.raw).intermediate_bytes());
        match pass(
            keyspace,
            if may_go_level_by_level && is_long && has_space { Mode::LevelByLevel } else { Mode::OneStep },
            &emptied,
        )? {
            PassOutcome::Complete => return Ok(ControlFlow::Continue(emptied.files)),
            PassOutcome::OutOfSpace => may_go_level_by_level = false,
            PassOutcome::PinnedByReader => return Ok(ControlFlow::Break(pinned_by_reader())),
        }
    }
}

fn files_that_fit(files: &[StaleFile], fits: impl Fn(u64) -> bool) -> Emptied {
    let mut emptied = Emptied::default();
    for file in files {
        if fits(emptied.live_bytes + file.live_bytes) {
            emptied.files.insert(file.number);
            emptied.live_bytes += file.live_bytes;
        }
    }
    emptied
}

fn estimate_after_release(keyspace: &FjallKeyspace) -> fjall::Result<Estimate> {
    let space = keyspace.shared.space.for_compaction(&keyspace.raw);
    // Releasing files adds an L0 run, so do not repeat it on an unchanged keyspace.
    if space.suffices_with(0) || has_released_files(keyspace) {
        return Ok(space);
    }
    release_obsolete_files(keyspace)?;
    Ok(keyspace.shared.space.for_compaction(&keyspace.raw))
}

/// Whether the keyspace is unchanged since its obsolete files were last deleted.
pub(in crate::fjall_engine) fn has_released_files(keyspace: &FjallKeyspace) -> bool {
    keyspace.released_at_version.load(Ordering::Relaxed) == version(keyspace)
}

fn version(keyspace: &FjallKeyspace) -> u64 {
    keyspace.raw.tree.current_version().id()
}

/// How a pass rewrites the SSTs.
#[derive(Clone, Copy)]
enum Mode {
    /// Writes the least, but blocks background compaction.
    OneStep,
    /// Lets background compaction handle concurrent flushes. That uses space, so each step checks free space again.
    LevelByLevel,
}

/// The blob files that a pass should empty.
#[derive(Default)]
struct Emptied {
    files: Files,
    live_bytes: u64,
}

enum PassOutcome {
    Complete,
    /// Free space ran out between two steps.
    OutOfSpace,
    /// A reader prevented the pass from starting, or pins the files that it made obsolete.
    PinnedByReader,
}

/// Rewrites the SSTs and deletes the files that become obsolete.
fn pass(keyspace: &FjallKeyspace, mode: Mode, emptied: &Emptied) -> fjall::Result<PassOutcome> {
    if !advance_gc_watermark(keyspace)? {
        return Ok(PassOutcome::PinnedByReader);
    }
    let has_space = || keyspace.shared.space.for_compaction(&keyspace.raw).suffices_with(emptied.live_bytes);
    let is_complete = match mode {
        Mode::OneStep => {
            relocate::run(&keyspace.raw, Relocation::out_of(&emptied.files), || keyspace.raw.major_compact()).map(|()| true)?
        }
        Mode::LevelByLevel => {
            keyspace.compactor.compact_to_last_level(&keyspace.database, &keyspace.raw, &emptied.files, has_space)?
        }
    };
    if !release_obsolete_files(keyspace)? {
        return Ok(PassOutcome::PinnedByReader);
    }
    Ok(if is_complete { PassOutcome::Complete } else { PassOutcome::OutOfSpace })
}

/// Deletes obsolete files. They would otherwise remain until the next compaction, which never comes on an idle keyspace. Returns
/// false if a reader pins them.
pub(in crate::fjall_engine) fn release_obsolete_files(keyspace: &FjallKeyspace) -> fjall::Result<bool> {
    let release_old_versions = || {
        let has_advanced = advance_gc_watermark(keyspace)?;
        if has_advanced {
            keyspace.compactor.release_old_versions(&keyspace.database, &keyspace.raw)?;
        }
        Ok::<_, Error>(has_advanced)
    };
    let before = keyspace.raw.tree.current_version().blob_files.list_ids().copied().collect::<Vec<_>>();
    let has_all_files = || before.iter().all(|file| keyspace.raw.tree.current_version().blob_files.get(*file).is_some());
    // If the first round dropped fully stale blob files, it created another obsolete version, so a second round is needed.
    let are_gone = release_old_versions()? && (has_all_files() || release_old_versions()?);
    if are_gone {
        keyspace.released_at_version.store(version(keyspace), Ordering::Relaxed);
    }
    Ok(are_gone)
}

/// Advances fjall's GC watermark by ingesting a dummy tombstone. fjall drops deleted rows and obsolete files only after a later
/// ingestion that finishes with no reader on the older state. Returns false if such a reader remains.
fn advance_gc_watermark(keyspace: &FjallKeyspace) -> fjall::Result<bool> {
    let readers = &keyspace.database.supervisor.snapshot_tracker;
    let before = readers.get();
    for pause_ms in READER_BACKOFF_MS.into_iter().take_while(|_| !keyspace.shared.has_open_view()) {
        #[expect(clippy::disallowed_methods, reason = "waits for reads on other threads, which the simulation does not have")]
        std::thread::sleep(Duration::from_millis(pause_ms));
        ingest_dummy(&keyspace.raw)?;
        if readers.get_seqno_safe_to_gc() >= before {
            return Ok(true);
        }
        // Schedule a background compaction, since there may be no pass to merge this run.
        keyspace.compactor.schedule(&keyspace.raw);
    }
    Ok(false)
}

pub(in crate::fjall_engine) fn pinned_by_reader() -> CompactionOutcome {
    postponed("a checkpoint or a long read pins the obsolete files")
}

pub(in crate::fjall_engine) fn postponed(reason: &str) -> CompactionOutcome {
    CompactionOutcome::Postponed { reason: reason.to_owned() }
}

/// Whether the error is a full disk. A pass that hits one before its manifest is current leaves no partial state: both the
/// compaction and the dummy ingestion commit only when fully written.
pub(in crate::fjall_engine) fn is_full_disk(error: &Error) -> bool {
    system_error(error).is_some_and(fs::is_full_disk)
}

#[cfg(test)]
pub(in crate::fjall_engine) mod tests;
