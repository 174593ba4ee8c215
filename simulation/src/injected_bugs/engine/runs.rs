//! Injected bugs in the sorted runs that a flush writes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use cairn_machine::SequenceNumber;
use cairn_storage::EngineError;
use cairn_storage::engine::{Keyspace, RunRow, Scan};
use cairn_storage::keys::{Family, block, chunk, head, position, snapshot};
use xxhash_rust::xxh3::xxh3_64;

use crate::injected_bugs::Bug;

/// The head or first-position row of one in this many journals is lost.
const LOST_ONE_OF: u64 = 3;
/// One in this many positions is skipped.
const POSITIONS_SKIPPED_ONE_OF: u64 = 50;

pub(super) fn handles(bug: Bug) -> bool {
    matches!(
        bug,
        Bug::AppliedBeforeData
            | Bug::DataBeforeApplied
            | Bug::HeadRowsLost
            | Bug::BeginningsLost
            | Bug::HighestFromEvents
            | Bug::ReclaimTakesMore
            | Bug::RowDamaged
            | Bug::FlushesLost
            | Bug::FollowerSkips
            | Bug::StaleBlock
    )
}

/// Returns the run to write instead of `run`.
pub(super) fn wrong(bug: Bug, real: &dyn Keyspace, mut run: Vec<RunRow>) -> Result<Vec<RunRow>, EngineError> {
    match bug {
        Bug::HeadRowsLost => lose(&mut run, Family::Head),
        Bug::BeginningsLost => lose(&mut run, Family::Beginning),
        Bug::RowDamaged => {
            for (key, value) in &mut run {
                if let (Some(Family::SnapshotChunk), Some(value)) = (Family::of(key), value) {
                    corrupt(value);
                }
            }
        }
        Bug::HighestFromEvents => {
            for (key, value) in &mut run {
                if Family::of(key) == Some(Family::Head) && value.as_ref().is_some_and(is_empty) {
                    *value = None;
                }
            }
        }
        Bug::StaleBlock => run.iter_mut().for_each(drop_newest_writes),
        Bug::FollowerSkips => {
            // Readers use the position records only where there are no blocks.
            run.retain(|(key, _)| block::decode_key(key).is_err());
            for (key, value) in &mut run {
                if let (Some(Family::Position), Some(value)) = (Family::of(key), value) {
                    skip_positions(key, value);
                }
            }
        }
        Bug::ReclaimTakesMore => return take_more(real, run),
        _ => {}
    }
    Ok(run)
}

fn lose(run: &mut Vec<RunRow>, family: Family) {
    run.retain(|(key, _)| Family::of(key) != Some(family) || !xxh3_64(key).is_multiple_of(LOST_ONE_OF));
}

fn corrupt(value: &mut Bytes) {
    let mut changed = value.to_vec();
    if let Some(last) = changed.last_mut() {
        *last ^= 1;
    }
    *value = changed.into();
}

/// Points some position records at sequence number 0. Readers treat those writes as deleted and skip them.
fn skip_positions(key: &Bytes, value: &mut Bytes) {
    let Ok(mut writes) = position::decode(key, value) else { return };
    for write in writes.iter_mut().filter(|write| write.position.0.is_multiple_of(POSITIONS_SKIPPED_ONE_OF)) {
        write.first = SequenceNumber(0);
    }
    *value = position::encode(&writes).1;
}

/// Makes a block look as if it had been built before the last quarter of its writes.
fn drop_newest_writes((key, value): &mut RunRow) {
    let (Ok(key), Some(value)) = (block::decode_key(key), value) else { return };
    let Ok(entries) = block::decode(&key, value) else { return };
    *value = block::encode(&key, &entries[..entries.len() - entries.len() / 4]).1;
}

/// Whether all of a journal's events are permanently deleted.
fn is_empty(value: &Bytes) -> bool {
    head::decode(value).is_ok_and(|head| head.removed_to == head.highest)
}

/// Also deletes all snapshots of every journal whose event chunks the run deletes.
fn take_more(real: &dyn Keyspace, run: Vec<RunRow>) -> Result<Vec<RunRow>, EngineError> {
    let removed = run.iter().filter(|(_, value)| value.is_none());
    let journals: BTreeSet<_> = removed.filter_map(|(key, _)| chunk::decode_key(key).ok()).map(|chunk| chunk.journal).collect();
    let mut rows: BTreeMap<Bytes, Option<Bytes>> = run.into_iter().collect();
    for journal in journals {
        let (from, to) = (snapshot::key(journal, SequenceNumber(0)), snapshot::end(journal, SequenceNumber::MAX));
        let snapshots = real.scan_keys(Scan::ascending(&from, &to, usize::MAX, usize::MAX))?;
        rows.extend(snapshots.into_iter().map(|key| (key, None)));
    }
    Ok(rows.into_iter().collect())
}

/// The previous values of the rows in `run` that a crash will revert.
pub(super) fn lost_in_a_crash(bug: Bug, real: &dyn Keyspace, run: &[RunRow]) -> Result<Option<Vec<RunRow>>, EngineError> {
    let is_lost = |key: &Bytes| match (bug, Family::of(key)) {
        (Bug::AppliedBeforeData, family) => family != Some(Family::Meta),
        (Bug::DataBeforeApplied, family) => family == Some(Family::Meta),
        (Bug::FlushesLost, _) => true,
        _ => false,
    };
    if !matches!(bug, Bug::AppliedBeforeData | Bug::DataBeforeApplied | Bug::FlushesLost) {
        return Ok(None);
    }
    let keys = run.iter().map(|(key, _)| key).filter(|key| is_lost(key));
    keys.map(|key| Ok((key.clone(), real.get(key)?))).collect::<Result<_, _>>().map(Some)
}
