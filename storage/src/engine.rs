//! The engine under the tables: sorted rows, read by range, written by atomic and durable ingestion of sorted runs.
//!
//! Calls block. They are made through the [`crate::blocking::Blocking`] part, never on the runtime that carries consensus.
//!
//! Invariants
//! - An ingestion is seen and survives as a whole or not at all, and is durable when it returns.
//! - Ingestions of one table are seen and survive in the order in which they were made.
//! - Every error is final: the state on disk is not known any more, so the node stops. Only a table that a checkpoint was being installed
//!   into is dropped instead, where the disk is full; and a size that cannot be told is done without.

use std::sync::Arc;

use bytes::Bytes;

/// One row: a key and its value.
pub type Row = (Bytes, Bytes);

/// What a run does to one key: a value is put, none removes the key.
pub type RunRow = (Bytes, Option<Bytes>);

/// Why an engine call failed. The node stops on each of them; they differ in what its operator does next.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EngineError {
    /// The engine cannot be opened: its files are held by another process or of another version, or the disk refuses.
    #[error("the engine at {place} cannot be opened: {reason}")]
    Unopenable {
        /// Where it lives.
        place: String,
        /// What the engine said.
        reason: String,
    },
    /// The engine cannot be opened: its files are not what was written.
    #[error("the engine at {place} is damaged: {reason}")]
    Damaged {
        /// Where it lives.
        place: String,
        /// What the engine said.
        reason: String,
    },
    /// A call failed: what is on disk is not known any more.
    #[error("{operation} failed: {reason}")]
    Failed {
        /// What was being done.
        operation: &'static str,
        /// What the engine said.
        reason: String,
    },
    /// A run was not strictly ascending: an error in the program.
    #[error("a run is not strictly ascending at row {row}")]
    Unsorted {
        /// The first row that is not greater than the one before it.
        row: usize,
    },
}

/// In which order rows are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// From the smallest key up.
    Ascending,
    /// From the greatest key down.
    Descending,
}

/// What a scan reads: keys from `from`, inclusive, to `to`, exclusive, ending early when a limit is reached.
#[derive(Clone, Copy, Debug)]
pub struct Scan<'a> {
    /// The lowest key, inclusive.
    pub from: &'a [u8],
    /// The end, exclusive.
    pub to: &'a [u8],
    /// In which order.
    pub order: Order,
    /// At most this many rows.
    pub rows_max: usize,
    /// Ends after the row with which keys and values together reach this many bytes; at least one row is read.
    pub bytes_max: usize,
}

impl<'a> Scan<'a> {
    /// A scan upwards within the limits.
    #[must_use]
    pub fn ascending(from: &'a [u8], to: &'a [u8], rows_max: usize, bytes_max: usize) -> Self {
        Self { from, to, order: Order::Ascending, rows_max, bytes_max }
    }

    /// A scan downwards within the limits.
    #[must_use]
    pub fn descending(from: &'a [u8], to: &'a [u8], rows_max: usize, bytes_max: usize) -> Self {
        Self { from, to, order: Order::Descending, rows_max, bytes_max }
    }

    /// Whether these rows have reached one of its limits. If not, there are no more.
    #[must_use]
    pub fn is_full(&self, rows: &[Row]) -> bool {
        rows.len() >= self.rows_max || rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() >= self.bytes_max
    }

    /// Takes what is found, each with its bytes, up to a limit. None is asked for beyond it: that may read a value.
    pub(crate) fn take<T, E>(&self, found: impl Iterator<Item = Result<(T, usize), E>>) -> Result<Vec<T>, E> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        for one in found.take(self.rows_max) {
            let (one, its_bytes) = one?;
            taken.push(one);
            bytes += its_bytes;
            if bytes >= self.bytes_max {
                break;
            }
        }
        Ok(taken)
    }
}

/// Reads of one table.
pub trait TableView: Send + Sync {
    /// The value at a key.
    ///
    /// # Errors
    /// The node stops.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// The rows in a range, bounded.
    ///
    /// # Errors
    /// The node stops.
    fn scan(&self, scan: Scan<'_>) -> Result<Vec<Row>, EngineError>;

    /// The keys in a range, bounded; values are not read, and count nothing towards the limit in bytes.
    ///
    /// # Errors
    /// The node stops.
    fn scan_keys(&self, scan: Scan<'_>) -> Result<Vec<Bytes>, EngineError>;
}

/// What became of a compaction that did not fail.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Compaction {
    /// What can be given back is.
    Done,
    /// Something is in its way that may go by itself, such as a disk without room. The table holds the same rows.
    Postponed {
        /// What is in its way.
        reason: String,
    },
    /// Another table is being compacted, or a view keeps what would be given back. The table holds the same rows.
    NotItsTurn,
}

/// How much of disk and memory an ingestion takes. What is stored is the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Manner {
    /// As much as it can: others wait for it.
    Eager,
    /// For one of many runs that fill a table which nobody reads yet: it leaves both to others, and takes longer.
    Gentle,
}

/// The steps of a [pass](Table::scrub), each of which blocks for a mebibyte at most: how many bytes it has read, or which file is damaged, and how.
pub type Scrub = Box<dyn Iterator<Item = Result<u64, String>> + Send>;

/// One table: a sorted map on disk.
pub trait Table: TableView {
    /// Writes a run, strictly ascending by key: atomic, and durable on return. An empty run does nothing.
    ///
    /// # Errors
    /// [`EngineError::Unsorted`], and nothing was written; else the node stops.
    fn ingest_in(&self, manner: Manner, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError>;

    /// [`Table::ingest_in`], as fast as it can.
    ///
    /// # Errors
    /// As [`Table::ingest_in`].
    fn ingest(&self, run: &mut dyn Iterator<Item = RunRow>) -> Result<(), EngineError> {
        self.ingest_in(Manner::Eager, run)
    }

    /// The lowest key of a range that a scan would come by: that of a row, or of a removed one that is not given back yet. Unlike a scan it passes
    /// by nothing.
    ///
    /// # Errors
    /// The node stops.
    fn seek(&self, from: &[u8], to: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// How long the value at a key is, in bytes. An engine that keeps large values apart need not read it.
    ///
    /// # Errors
    /// As [`TableView::get`], but nothing depends on the answer: the node goes on.
    fn value_bytes(&self, key: &[u8]) -> Result<Option<u64>, EngineError>;

    /// The table as it is now; later ingestions are not seen. Holding it keeps files: read it and let it go.
    fn view(&self) -> Box<dyn TableView>;

    /// Gives back the space of rows that were removed or replaced. May take minutes, and room on the disk of its own: where there is
    /// none it is postponed. It asks whether it `is_wanted` as a [sweep](Table::sweep) does.
    ///
    /// # Errors
    /// The node stops.
    fn compact(&self, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError>;

    /// Gives back what compactions have found and left, as it is a small part of the files that it lies in. For each such byte up to 64
    /// are written, a bounded amount at a time and as far as there is room: it may take minutes. Before each amount it asks whether it
    /// `is_wanted` still; else the rest is not its turn.
    ///
    /// # Errors
    /// The node stops.
    fn sweep(&self, is_wanted: &dyn Fn() -> bool) -> Result<Compaction, EngineError>;

    /// Bytes on disk that [`Table::compact`] writes anew whatever was removed: keys, and the values that are kept with them. Cheap.
    fn compacted_bytes(&self) -> u64;

    /// Roughly how many rows were removed whose space [`Table::compact`] would give back, also before the table was opened; less cheap.
    ///
    /// # Errors
    /// The node stops.
    fn rows_removed_estimate(&self) -> Result<u64, EngineError>;

    /// Whether the merges that the engine makes by itself have gone well, and no compaction or sweep has met damage. Cheap.
    ///
    /// # Errors
    /// The node stops.
    fn check(&self) -> Result<(), EngineError>;

    /// A pass over the files that it has now, which compares each with its checksum. It begins at a drawn one: where passes are cut short, all
    /// get their turn. An engine without files has nothing to compare.
    fn scrub(&self, _draw: usize) -> Scrub {
        Box::new(std::iter::empty())
    }

    /// Bytes on disk.
    fn disk_bytes(&self) -> u64;

    /// How many of them hold rows that are there, as far as the engine knows: a removal counts when it is merged. Cheap.
    fn live_bytes(&self) -> u64;

    /// How many runs a read may have to look through, as far as the engine counts them: a writer slows down when it is many.
    fn runs(&self) -> usize;

    /// Whether it may be that no run is merged for the time being, as a table is compacted: nobody is to wait for that.
    fn is_merging_held_up(&self) -> bool;
}

/// A node's engine: named tables.
pub trait Engine: Send + Sync {
    /// The names of all tables, ascending.
    ///
    /// # Errors
    /// The node stops.
    fn tables(&self) -> Result<Vec<String>, EngineError>;

    /// Opens a table, creating it if it is missing. Names are ASCII letters, digits and dashes.
    ///
    /// # Errors
    /// The node stops.
    fn open(&self, name: &str) -> Result<Arc<dyn Table>, EngineError>;

    /// Drops a table with all rows; one that is missing is no error. Handles of it that are still open keep working.
    ///
    /// # Errors
    /// The node stops.
    fn drop_table(&self, name: &str) -> Result<(), EngineError>;

    /// How often damage was found when it was opened: what was damaged is aside, and the tables begin without it.
    fn damages(&self) -> u64 {
        0
    }

    /// How many bytes may still be written; the greatest number where nothing bounds them.
    ///
    /// # Errors
    /// The node stops.
    fn room_bytes(&self) -> Result<u64, EngineError>;
}

/// Checks while a run passes by that it is strictly ascending.
#[derive(Default)]
pub(crate) struct Ascending {
    /// A copy: to share a key costs an allocation.
    last: Vec<u8>,
    row: usize,
}

impl Ascending {
    /// Takes note of the next key.
    ///
    /// # Errors
    /// [`EngineError::Unsorted`] if it is not greater than the one before.
    pub(crate) fn check(&mut self, key: &[u8]) -> Result<(), EngineError> {
        if self.row > 0 && *self.last >= *key {
            return Err(EngineError::Unsorted { row: self.row });
        }
        key.clone_into(&mut self.last);
        self.row += 1;
        Ok(())
    }
}
