//! Giving back what removed events take in position records: neighbours that are all gone become one stretch.
//!
//! They are scattered over all records, which are therefore gone through in rounds, in bounded steps behind the flushes. Each step is paid
//! for by events that were removed, and looks at several times as many writes. So the work is in proportion to what is removed, and what is
//! listed for nothing to what is there. A whole round settles all that was removed before it.
//!
//! Invariants
//! - Positions stay dense: a stretch has as many as its events had.
//! - Only writes that are gone as a whole are joined, as the durable head of their journal says. Where that is missing, or the write that tells
//!   where one of several events ends, all stays listed, and whoever reads finds the damage.
//! - Each step gets on, also where it finds damage, and each round comes to an end, however fast others write.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use cairn_machine::{JournalId, Position, SequenceNumber};

use crate::blocking::BlockingExt;
use crate::engine::{Scan, Table, TableView};
use crate::keys::position::{self, WriteRef};
use crate::keys::{self, Family, name};
use crate::memtable::Seeded;
use crate::store::apply::{read_chunk, read_head};
use crate::store::cache::chunk::bytes_of;
use crate::store::{Inner, StoreError};

/// Removed events that pay for one step.
pub(in crate::store) const REMOVED_FOR_STEP: u64 = 16 * 1024;
/// Records of one step, in bytes: some hundred thousand small writes.
const STEP_BYTES: usize = 1024 * 1024;
/// What is read at one time to look journals up, in bytes: flushes wait for that.
const LOOK_UP_BYTES_MAX: usize = 16 * 1024 * 1024;
/// What looking up one journal counts for at least.
const LOOK_UP_BYTES: usize = 16 * 1024;
/// Such look-ups that one removed event pays for. More than its own: its record costs too, and rounds that are no faster than the writes
/// fall ever further behind.
const LOOK_UPS_FOR_REMOVED: u64 = 2;
/// What one counts for where the write turns out to be kept: it takes longer than to store several.
const LOOK_UPS_FOR_VAIN_ONE: u64 = 16;
/// Journals that are remembered from step to step.
const REMEMBERED_MAX: usize = 64 * 1024;

/// What is known of where a journal's writes begin that are kept.
#[derive(Clone, Copy, Debug)]
struct Kept {
    /// Events below this number are gone.
    from: SequenceNumber,
    /// Whether the writes that begin below it are gone as a whole. Else that is known of single events alone.
    is_between_writes: bool,
}

impl Kept {
    const ALL: Self = Self { from: SequenceNumber(0), is_between_writes: true };

    /// Whether it says what has become of a write.
    fn tells_of(self, write: &WriteRef) -> bool {
        self.is_between_writes || write.count == 1 || write.first >= self.from
    }
}

/// How far the round is, and what pays for it.
#[derive(Debug, Default)]
pub(crate) struct Joining {
    /// The key behind the last record that was looked at; empty: a round begins.
    next: Bytes,
    /// Where the round ends: the next position as of its first flush. Live writes are dear to pass, so that it would not catch up with the
    /// newest one, and never come back to those that it has passed alive.
    end: Option<Position>,
    /// Of journals that were met in this round, where what is kept begins.
    kept: HashMap<JournalId, Kept, Seeded>,
    /// Events removed since the tables were opened.
    removed: u64,
    /// How many of them have paid for steps.
    paid: u64,
    /// How many there were when the round began; none in the first one, which is not whole.
    removed_before: u64,
}

impl Joining {
    /// The first round begins anywhere: where tables are opened often every record has its turn all the same.
    pub(crate) fn new(seed: u64, newest: Position) -> Self {
        Self { next: position::key(Position(seed % newest.0.max(1))), ..Self::default() }
    }

    /// Takes note of a flush that removes so many numbers.
    pub(crate) fn add_removed(&mut self, numbers: u64, next_position: Position) {
        self.end.get_or_insert(next_position);
        // Numbers may have gaps, and an event is removed once.
        self.removed = self.removed.saturating_add(numbers).min(next_position.0);
    }

    /// Whether the next step is paid for.
    pub(crate) fn is_due(&self) -> bool {
        self.removed >= self.paid + REMOVED_FOR_STEP
    }

    /// Does the next step, up to where enough journals were looked up, and tells how many rows it removed. Blocks.
    ///
    /// # Errors
    /// [`StoreError::Damaged`]: what it looked at stays as it is, and the next step goes on behind it.
    pub(crate) fn step(&mut self, table: &dyn Table) -> Result<u64, StoreError> {
        let start = position::key(Position(0)).max(self.next.clone());
        let end = self.end.map_or_else(|| Bytes::copy_from_slice(&Family::Position.end()), position::key);
        let mut rows = table.scan(Scan::ascending(&start, &end, usize::MAX, STEP_BYTES))?;
        if rows.is_empty() {
            let (removed, paid) = (self.removed, self.paid.max(self.removed_before));
            *self = Self { removed, paid, removed_before: removed, ..Self::default() };
            return Ok(0);
        }
        if self.kept.len() > REMEMBERED_MAX {
            self.kept.clear();
        }
        let (mut writes, mut rows_known, mut read_bytes) = (Vec::new(), 0, 0);
        for (key, value) in &rows {
            if read_bytes >= LOOK_UP_BYTES_MAX {
                break;
            }
            self.next = keys::after(key);
            self.paid += ((key.len() + value.len()) as u64 * REMOVED_FOR_STEP).div_ceil(STEP_BYTES as u64);
            let known = writes.len();
            position::decode_behind(&mut writes, key, value)?;
            read_bytes += self.look_up_all(table, &writes[known..])?;
            rows_known += 1;
        }
        rows.truncate(rows_known);
        let joined = self.join(&writes);
        let mut run: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
        // For less than a quarter the records are not written anew.
        if joined.len() * 4 <= writes.len() * 3 {
            run.extend(rows.iter().map(|(key, _)| (key.clone(), None)));
            run.extend(joined.chunks(position::WRITES_MAX).map(|writes| {
                let (key, value) = position::encode(writes);
                (key, Some(value))
            }));
        }
        let rows_removed = run.values().filter(|value| value.is_none()).count();
        table.ingest(&mut run.into_iter())?;
        Ok(rows_removed as u64)
    }

    /// Looks up the journals of these writes where too little is known, pays for it, and tells what that took.
    fn look_up_all(&mut self, table: &dyn Table, writes: &[WriteRef]) -> Result<usize, StoreError> {
        let (mut read_bytes, mut look_ups) = (0, 0);
        for write in writes.iter().filter(|write| !write.is_removed()) {
            if self.kept.get(&write.journal).is_some_and(|kept| kept.tells_of(write)) {
                continue;
            }
            // Where that ends in damage, this is what is known: it is told once a round.
            self.kept.insert(write.journal, Kept::ALL);
            let (kept, chunk_bytes) = look_up(table, write)?;
            self.kept.insert(write.journal, kept);
            let bytes = chunk_bytes.max(LOOK_UP_BYTES);
            let price = if write.first < kept.from { 1 } else { LOOK_UPS_FOR_VAIN_ONE };
            look_ups += (bytes / LOOK_UP_BYTES) as u64 * price;
            read_bytes += bytes;
        }
        self.paid += look_ups.div_ceil(LOOK_UPS_FOR_REMOVED);
        Ok(read_bytes)
    }

    /// The same positions with fewer writes.
    fn join(&self, writes: &[WriteRef]) -> Vec<WriteRef> {
        let mut joined: Vec<WriteRef> = Vec::new();
        for write in writes {
            if !write.is_removed() && write.first >= self.kept[&write.journal].from {
                joined.push(*write);
            } else if let Some(before) = joined.last_mut().filter(|before| before.is_removed())
                && let Some(count) = before.count.checked_add(write.count)
            {
                before.count = count;
            } else {
                joined.push(write.removed());
            }
        }
        joined
    }
}

/// What is kept of a write's journal, as far as that write needs to know; and the bytes of the chunk that was read for it. Head and chunk
/// are read together: between two steps more may be removed.
fn look_up(table: &dyn TableView, write: &WriteRef) -> Result<(Kept, usize), StoreError> {
    let journal = write.journal;
    let Some(name) = table.get(&name::key(journal))? else { return Ok((Kept::ALL, 0)) };
    let Some(head) = read_head(table, &name::decode(&name)?)? else { return Ok((Kept::ALL, 0)) };
    let behind = SequenceNumber(head.removed_to.0 + 1);
    let by_the_head = Kept { from: behind, is_between_writes: false };
    if by_the_head.tells_of(write) {
        return Ok((by_the_head, 0));
    }
    // The write that holds the last removed number may reach beyond it.
    let chunk = read_chunk(table, journal, behind)?.unwrap_or_default();
    let kept = chunk.iter().find(|write| write.last >= behind);
    let gone_to = kept.map_or(head.highest, |write| write.previous);
    if gone_to > head.removed_to {
        return Err(StoreError::damaged(format!("event {gone_to} of journal {journal} is missing")));
    }
    let from = kept.map_or(behind, |write| write.first.min(behind));
    Ok((Kept { from, is_between_writes: true }, bytes_of(&chunk)))
}

impl Inner {
    /// Does the next step; false if that cannot go on. The caller has the turn to flush.
    pub(in crate::store) async fn join_positions(&self) -> bool {
        let (table, mut joining) = (self.table(), std::mem::take(&mut self.reclaim().joining));
        let step = move || {
            let outcome = joining.step(&*table);
            (joining, outcome)
        };
        let (joining, outcome) = self.blocking.run_in_background(step).await;
        self.reclaim().joining = joining;
        match outcome {
            Ok(rows_removed) => self.reclaim().rows_removed += rows_removed,
            Err(_) if self.has_merge_failed().await => return false,
            // Damage is not for this to mend.
            Err(error) => drop(self.note(error)),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::tests::world::{Place, World, delete, small};

    #[tokio::test]
    async fn journals_of_one_event_that_are_removed_pay_for_more_than_their_own_joining() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        for name in (0..100).map(|journal| journal.to_string()) {
            world.append(&name, 1).await;
            world.apply(vec![delete(&name, 1, true)]).await;
        }
        world.flush().await;
        let mut joining = Joining::default();
        joining.step(&*world.tables().inner.table()).expect("joins");
        assert!((50..=70).contains(&joining.paid), "100 events pay for {}", joining.paid);
    }
}
