//! Source offsets: which offset of the store that it was migrated from each position had. They convert the offsets of projections.
//!
//! Invariant: the mapped offsets of a source never decrease as positions rise. An offset that would break this is recorded as a
//! disorder instead.

use std::collections::BTreeMap;

use crate::command::Write;
use crate::event::Invalid;
use crate::ids::{PersistenceId, Position, WriterId};

/// What the offsets of a source count. The numbers are persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SourceKind {
    /// Events, by a number such as the column `ordering`.
    EventNumbers = 0,
    /// Events, by their time in microseconds since the Unix epoch.
    EventTimes = 1,
    /// Changes of durable states, by a number.
    StateNumbers = 2,
    /// Changes of durable states, by their time in microseconds since the Unix epoch.
    StateTimes = 3,
}

impl SourceKind {
    /// Every kind, by its number.
    pub const ALL: [Self; 4] = [Self::EventNumbers, Self::EventTimes, Self::StateNumbers, Self::StateTimes];
}

/// One sequence of offsets in another store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    /// Not empty. A migration uses its writer id.
    pub name: WriterId,
    /// Sources of different kinds are independent, even if they have the same name.
    pub kind: SourceKind,
}

impl Source {
    /// Checks that it has a name.
    ///
    /// # Errors
    /// If it has none.
    pub fn check(&self) -> Result<(), Invalid> {
        if self.name.is_empty() { Err(Invalid::Field { field: "source", reason: "must have a name" }) } else { Ok(()) }
    }
}

/// The offsets that the atomic writes of an import had in their source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceOffsets {
    /// The source.
    pub source: Source,
    /// One for each atomic write. They may repeat, and may have gaps.
    pub offsets: Vec<i64>,
}

/// A write that also maps the offset of each atomic write that it stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourcedWrite {
    /// The write.
    pub write: Write,
    /// Its offsets.
    pub offsets: SourceOffsets,
}

impl SourcedWrite {
    pub(crate) fn check(&self) -> Result<(), Invalid> {
        if self.offsets.offsets.len() != self.write.atomic_writes.len() {
            return Err(Invalid::Field { field: "offsets", reason: "must have one for each atomic write" });
        }
        self.offsets.source.check()?;
        self.write.check()
    }
}

/// Records a fact about a source in one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MarkSource {
    /// Only selects the shard.
    pub key: PersistenceId,
    /// The source, which is added if it is new.
    pub source: Source,
    /// The fact.
    pub mark: SourceMark,
}

/// A fact about a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceMark {
    /// Raises [`SourceState::copied_to`].
    CopiedTo(i64),
    /// Lowers [`SourceState::disorder_from`].
    DisorderFrom(i64),
    /// Widens [`SourceState::swapped`].
    Swapped(OffsetRange),
    /// Adds to [`SourceState::pins`].
    Pin {
        /// The source's offset.
        offset: i64,
        /// The position that it converts to.
        position: Position,
        /// The position that the sender read for this offset. The command is rejected if that has changed.
        replaces: Option<Position>,
    },
}

/// The offsets of a source from `first` to `last`, inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetRange {
    /// The lowest offset.
    pub first: i64,
    /// The highest offset.
    pub last: i64,
}

impl OffsetRange {
    /// The smallest range that contains both.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self { first: self.first.min(other.first), last: self.last.max(other.last) }
    }
}

/// What a shard knows about a source, apart from the mapped offsets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceState {
    /// The source.
    pub source: Source,
    /// `None` if the shard has none of its events.
    pub stored: Option<StoredOffsets>,
    /// Every row of the source up to this offset has been copied.
    pub copied_to: Option<i64>,
    /// The lowest offset that came after a higher one, or after it was reported as copied.
    pub disorder_from: Option<i64>,
    /// Covers every offset that is after an event of a journal, but before an earlier event of that journal.
    pub swapped: Option<OffsetRange>,
    /// The positions that an operator has given for single offsets. At most [`crate::limits::SOURCE_PINS_MAX`].
    pub pins: BTreeMap<i64, Position>,
}

impl SourceState {
    /// A source of which nothing is known.
    #[must_use]
    pub fn new(source: Source) -> Self {
        Self { source, stored: None, copied_to: None, disorder_from: None, swapped: None, pins: BTreeMap::new() }
    }
}

/// The extent of a source's events in a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredOffsets {
    /// The position of the first event.
    pub first_position: Position,
    /// The lowest offset.
    pub lowest: i64,
    /// The highest offset.
    pub highest: i64,
}

/// A source's index in [`ShardState::sources`](crate::ShardState::sources). It differs between shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceId(pub u8);
