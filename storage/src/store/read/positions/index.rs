//! Index scans: select the next events from the position records or the tag index.

use cairn_machine::{Event, Position};

use crate::engine::{Keyspace, Scan};
use crate::keys::position::{self, WriteRef};
use crate::keys::tag::Tagged;
use crate::keys::{Family, tag};
use crate::store::state::State;
use crate::store::{Inner, StoreError};

/// The maximum index entries per step. Entries that do not fit in the page are read again for the next one.
pub(super) const STEP_ROWS: usize = 2 * position::WRITES_MAX;
/// The maximum positions that one tag scan covers. A scan skips tombstones without counting them toward its limit, and a mass
/// deletion leaves millions until the next major compaction.
pub(super) const STEP_POSITIONS: u64 = 256 * 1024;

/// The index that selects the events.
#[derive(Clone, Copy, Debug)]
pub(super) enum Index<'a> {
    Positions,
    Tag(&'a str),
}

/// The index entries for the next range of positions.
pub(super) struct Step {
    /// In position order. Either single events, or whole writes of which the first may start before the step.
    pub wanted: Vec<WriteRef>,
    /// Where the next step starts.
    pub end: Position,
}

impl Step {
    /// Wraps the result of a bounded scan of the positions below `end`.
    fn new(wanted: Vec<WriteRef>, end: Position) -> Self {
        let cut_at = wanted.last().filter(|_| wanted.len() == STEP_ROWS);
        Self { end: cut_at.map_or(end, WriteRef::end), wanted }
    }
}

impl<'a> Index<'a> {
    pub(super) fn of(tag: Option<&'a str>) -> Self {
        tag.map_or(Self::Positions, Self::Tag)
    }

    pub(super) fn has(self, event: &Event) -> bool {
        match self {
            Self::Positions => true,
            Self::Tag(name) => event.tags.iter().any(|tag| tag == name),
        }
    }

    /// Returns `None` if `from` has already been flushed.
    pub(super) fn step_in_memory(self, state: &State, from: Position) -> Option<Step> {
        if from < state.first_position() {
            return None;
        }
        let memtables = state.memtables().rev();
        let wanted = match self {
            Self::Positions => memtables
                .flat_map(|memtable| memtable.arena.at_positions_from(from))
                .take(STEP_ROWS)
                .map(WriteRef::from)
                .collect(),
            Self::Tag(name) => {
                memtables.flat_map(|memtable| memtable.tagged_from(name, from)).take(STEP_ROWS).map(event).collect()
            }
        };
        Some(Step::new(wanted, state.shard().next_position))
    }

    /// Always advances if the shard contains `from`. Blocks.
    pub(super) fn step(self, inner: &Inner, keyspace: &dyn Keyspace, from: Position) -> Result<Step, StoreError> {
        let memory_from = {
            let state = inner.state();
            match self.step_in_memory(&state, from) {
                Some(step) => return Ok(step),
                None => state.first_position(),
            }
        };
        match self {
            Self::Positions => read_records(keyspace, from),
            Self::Tag(name) => read_tags(keyspace, name, from, memory_from),
        }
    }
}

fn event(tagged: &Tagged) -> WriteRef {
    WriteRef { position: tagged.position, journal: tagged.journal, first: tagged.sequence_number, count: 1 }
}

pub(super) fn read_records(keyspace: &dyn Keyspace, from: Position) -> Result<Step, StoreError> {
    let (start, end) = (position::key(from), Family::Position.end());
    let rows = keyspace.scan(Scan::ascending(&start, &end, STEP_ROWS / position::WRITES_MAX, usize::MAX))?;
    let mut wanted = position::decode_all(&rows)?;
    wanted.retain(|write| write.end() > from);
    match wanted.first().zip(wanted.last()) {
        Some((first, last)) if first.position <= from => Ok(Step { end: last.end(), wanted }),
        _ => Err(StoreError::corrupt(format!("the record of position {from} is missing"))),
    }
}

fn read_tags(keyspace: &dyn Keyspace, name: &str, from: Position, end: Position) -> Result<Step, StoreError> {
    // The seek skips positions without a row or tombstone for free. An old shard has billions of them.
    let Some(start) = keyspace.seek(&tag::key(name, from), &tag::key(name, end))? else { return Ok(Step::new(Vec::new(), end)) };
    let (_, first) = tag::decode_key(&start)?;
    let end = end.min(Position(first.0 + STEP_POSITIONS));
    let rows = keyspace.scan(Scan::ascending(&start, &tag::key(name, end), STEP_ROWS, usize::MAX))?;
    let wanted = rows.iter().map(|(key, value)| tag::decode_escaped(key, value).map(|(_, tagged)| event(&tagged)));
    Ok(Step::new(wanted.collect::<Result<_, _>>()?, end))
}
