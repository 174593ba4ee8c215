//! Installing a checkpoint: frame by frame into a new generation, which becomes current in one step when it is complete.
//!
//! Positions are held to be dense, and a journal to have no hole between two writes. That it lacks its first or last ones its readers find, here
//! as at the sender: it would take memory for each journal.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use cairn_machine::{DecodeError, JournalId, Position, SequenceNumber, ShardState, StoredWrite};

use super::frame::{FrameKind, Link};
use super::record::Record;
use crate::blocking::BlockingExt;
use crate::engine::{EngineError, Manner, RunRow, Table};
use crate::entry::EntryId;
use crate::keys::chunk;
use crate::keys::meta::{self, Membership, Meta};
use crate::store::{Generation, Inner, InstallTurn, ShardStore, StoreError, chunk_rows, drop_others, make_current};

/// Rows are ingested when they reach this many bytes at least,
const RUN_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// and this many at most: they are in memory until then.
const RUN_BYTES_MAX: u64 = 128 * 1024 * 1024;
/// Between the two a checkpoint is cut into so many runs. Each stays a file, however few its keys are, and what fjall does for one more, or
/// to choose among them for a merge, grows with the square and the cube of their number.
const RUNS: u64 = 1024;
/// Or when they are so many: a small one takes several times its bytes of memory.
const RUN_ROWS_MAX: usize = 512 * 1024;

/// Why a checkpoint was not installed. The tables are as they were.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckpointError {
    /// What came is not a whole, undamaged checkpoint of this shard: let this installation go and ask for another one.
    #[error("the checkpoint is refused: {reason}")]
    Refused {
        /// What is wrong with it.
        reason: String,
    },
    /// It does not fit beside what is there, which is needed until it is whole.
    #[error("the disk has no room for a checkpoint of {bytes} bytes beside what is there: {free_bytes} are free")]
    NoRoom {
        /// What it takes, or the next part of it.
        bytes: u64,
        /// What may still be written.
        free_bytes: u64,
    },
    /// The tables themselves failed.
    #[error(transparent)]
    Tables(#[from] StoreError),
}

impl CheckpointError {
    /// A failure of the engine stops the tables, here as everywhere.
    fn noted(self, inner: &Inner) -> Self {
        match self {
            Self::Tables(error) => Self::Tables(inner.note(error)),
            refused => refused,
        }
    }
}

impl From<DecodeError> for CheckpointError {
    fn from(error: DecodeError) -> Self {
        Self::Refused { reason: error.to_string() }
    }
}

fn refused(reason: impl Into<String>) -> CheckpointError {
    CheckpointError::Refused { reason: reason.into() }
}

/// A checkpoint that is being installed. What there is of it goes when it fails or is dropped.
pub struct CheckpointInstall {
    inner: Arc<Inner>,
    /// None after an error, or when a call was abandoned half-way.
    builder: Option<Builder>,
}

/// A checkpoint that was installed as a whole and is durable, but not current yet.
pub struct CompleteCheckpoint {
    next: NextGeneration,
    table: Arc<dyn Table>,
    meta: Meta,
}

/// A generation that is being made, and the turn to do so. It is wherever somebody works on it; once nobody does, the flusher drops it unless
/// it is current.
struct NextGeneration {
    turn: InstallTurn,
    generation: Generation,
}

impl CompleteCheckpoint {
    /// The last entry whose effects it holds.
    #[must_use]
    pub fn applied(&self) -> Option<EntryId> {
        self.meta.applied
    }

    /// The membership in force at that entry.
    #[must_use]
    pub fn membership(&self) -> Option<&Membership> {
        self.meta.membership.as_ref()
    }
}

impl ShardStore {
    /// Begins to install a checkpoint as a new generation, which takes so many bytes at its sender; 0: it is not known. One at a time.
    ///
    /// # Errors
    /// [`StoreError::TooMany`] while another installation is under way; [`CheckpointError::NoRoom`]; [`StoreError::Broken`].
    pub async fn begin_install(&self, bytes: u64) -> Result<CheckpointInstall, CheckpointError> {
        let inner = Arc::clone(&self.inner);
        let turn = InstallTurn::take(&inner)?;
        let flush_turn = inner.flush_turn().await;
        // After a switch that failed the next generation may be the current one.
        inner.check()?;
        let current = Generation { shard: inner.shard, number: inner.state().generation };
        let generation = Generation { number: current.number + 1, ..current };
        let next = NextGeneration { turn, generation };
        let begun = inner.blocking.run(move || {
            let _turn = flush_turn;
            drop_others(&*next.turn.inner.engine, current)?;
            check_room(&next.turn.inner, bytes)?;
            let table = next.turn.inner.engine.open(&generation.table_name()).map_err(StoreError::from)?;
            Ok::<_, CheckpointError>(Builder::new(next, table, CheckpointInstall::run_bytes(bytes)))
        });
        let builder = Some(begun.await.map_err(|error| error.noted(&inner))?);
        Ok(CheckpointInstall { inner, builder })
    }

    /// Makes an installed checkpoint the state of the shard, durably and in one step; the generation before it is dropped.
    ///
    /// # Errors
    /// [`CheckpointError::Refused`] if it is not newer than what is applied here; else the node stops.
    pub async fn switch(&self, complete: CompleteCheckpoint) -> Result<Option<EntryId>, CheckpointError> {
        let inner = Arc::clone(&self.inner);
        let (apply_turn, flush_turn) = inner.both_turns().await;
        let applied = inner.state().meta.applied;
        if complete.meta.applied.map(|entry| entry.index) <= applied.map(|entry| entry.index) {
            return Err(refused("it is not newer than what is applied"));
        }
        let installed = complete.meta.applied;
        let blocking = Arc::clone(&inner.blocking);
        // One job from the pointer on: what is durable and what is in memory never part, even if the caller stops waiting.
        let switched = blocking.run(move || {
            let _turns = (apply_turn, flush_turn);
            let CompleteCheckpoint { next, table, meta } = complete;
            let switched = make_current(&*inner.engine, next.generation)
                .and_then(|()| inner.replace(table, next.generation.number, meta))
                .and_then(|()| drop_others(&*inner.engine, next.generation));
            // Before the generation is let go: which one is current is not known any more, so that none may be dropped.
            switched.map_err(|error| inner.fail(error))
        });
        switched.await?;
        self.refresh_subscriptions().await?;
        Ok(installed)
    }
}

impl CheckpointInstall {
    /// How many bytes are gathered, and then written behind one frame, of a checkpoint that takes so many.
    #[must_use]
    pub fn run_bytes(checkpoint_bytes: u64) -> usize {
        (checkpoint_bytes / RUNS).clamp(RUN_BYTES_MIN, RUN_BYTES_MAX) as usize
    }

    /// Writes the next frame.
    ///
    /// # Errors
    /// [`CheckpointError::Refused`] if it is not the next frame, or damaged; after an error the installation is over.
    pub async fn write(&mut self, frame: Bytes) -> Result<(), CheckpointError> {
        let mut builder = self.builder.take().ok_or_else(|| refused("the installation has failed before"))?;
        let written = self.inner.blocking.run_in_background(move || {
            builder.add(&frame)?;
            Ok::<_, CheckpointError>(builder)
        });
        self.builder = Some(written.await.map_err(|error| error.noted(&self.inner))?);
        Ok(())
    }

    /// Completes the installation: everything is durable when it returns.
    ///
    /// # Errors
    /// [`CheckpointError::Refused`] if the last frame has not come.
    pub async fn finish(mut self) -> Result<CompleteCheckpoint, CheckpointError> {
        let builder = self.builder.take().ok_or_else(|| refused("the installation has failed before"))?;
        self.inner.blocking.run_in_background(move || builder.finish()).await.map_err(|error| error.noted(&self.inner))
    }
}

fn check_room(inner: &Inner, bytes: u64) -> Result<(), CheckpointError> {
    let free_bytes = inner.engine.room_bytes().map_err(StoreError::from)?;
    if free_bytes < bytes.saturating_add(inner.settings.install_free_bytes_min) {
        return Err(CheckpointError::NoRoom { bytes, free_bytes });
    }
    Ok(())
}

/// Turns records into rows of a new table.
struct Builder {
    next: NextGeneration,
    table: Arc<dyn Table>,
    link: Link,
    records: u64,
    is_ended: bool,
    meta: Option<Meta>,
    /// Writes of one journal that make no whole chunk yet.
    writes: Vec<StoredWrite>,
    /// Journals with a hole, and the last number in the last one. A permanent deletion makes holes, where it took writes that were never
    /// flushed and those before them are still to be given back: then its removal follows.
    holes: BTreeMap<JournalId, SequenceNumber>,
    rows: Vec<RunRow>,
    rows_bytes: usize,
    run_bytes: usize,
    last_key: Option<Bytes>,
    next_position: Position,
}

impl Builder {
    fn new(next: NextGeneration, table: Arc<dyn Table>, run_bytes: usize) -> Self {
        Self {
            next,
            table,
            link: Link::default(),
            records: 0,
            is_ended: false,
            meta: None,
            writes: Vec::new(),
            holes: BTreeMap::new(),
            rows: Vec::new(),
            rows_bytes: 0,
            run_bytes,
            last_key: None,
            next_position: ShardState::default().next_position,
        }
    }

    fn add(&mut self, frame: &Bytes) -> Result<(), CheckpointError> {
        if self.is_ended {
            return Err(refused("a frame came after the last one"));
        }
        let is_first = self.link.is_first();
        let (kind, mut body) = self.link.open(frame).map_err(|reason| refused(format!("a frame is {reason}")))?;
        if kind == FrameKind::End {
            return self.end(&body, is_first);
        }
        while body.has_remaining() {
            let record = Record::decode(&mut body)?;
            self.records += 1;
            if (self.records == 1) != matches!(record, Record::Opening { .. }) {
                return Err(refused("it does not begin with its opening"));
            }
            self.add_record(record)?;
        }
        Ok(())
    }

    fn end(&mut self, body: &[u8], is_first: bool) -> Result<(), CheckpointError> {
        let records: [u8; 8] = body.try_into().map_err(|_| refused("its last frame is malformed"))?;
        if is_first || u64::from_be_bytes(records) != self.records {
            return Err(refused("records are missing"));
        }
        self.is_ended = true;
        Ok(())
    }

    fn add_record(&mut self, record: Record) -> Result<(), CheckpointError> {
        match record {
            Record::Opening { shard } if shard != self.next.turn.inner.shard => Err(refused(format!("it is of shard {shard}"))),
            Record::Opening { .. } => Ok(()),
            Record::Meta(found) => {
                self.meta = Some(found);
                Ok(())
            }
            Record::Write(write) => self.add_write(write),
            other => {
                self.end_chunks()?;
                self.check_positions(&other)?;
                if let Record::Removal(journal, removed_to) = &other
                    && self.holes.get(journal).is_some_and(|hole_to| hole_to <= removed_to)
                {
                    self.holes.remove(journal);
                }
                let (key, value) = other.into_row().expect("all others were handled above");
                self.add_row(key, Some(value))
            }
        }
    }

    fn check_positions(&mut self, record: &Record) -> Result<(), CheckpointError> {
        let Record::Positions(writes) = record else { return Ok(()) };
        if writes.first().is_none_or(|first| first.position != self.next_position) {
            return Err(refused("its positions have a hole"));
        }
        self.next_position = writes[writes.len() - 1].end();
        Ok(())
    }

    fn add_write(&mut self, write: StoredWrite) -> Result<(), CheckpointError> {
        if let Some(before) = self.writes.last() {
            let is_same = before.journal == write.journal;
            if is_same && (write.previous < before.last || write.position.0 < before.position.0 + u64::from(before.count)) {
                return Err(refused(format!("a write of journal {} is out of order", write.journal)));
            }
            if is_same && write.previous > before.last {
                self.holes.insert(write.journal, write.previous);
            }
            // A chunk is of one journal, and has no hole.
            if !is_same || write.previous > before.last {
                self.end_chunks()?;
            }
        }
        self.writes.push(write);
        // A chunk is whole when a write does not fit it any more: what waits is never more than one, and that write.
        let whole = chunk::split(&self.writes).next().map_or(0, <[StoredWrite]>::len);
        if whole < self.writes.len() {
            let rest = self.writes.split_off(whole);
            let writes = std::mem::replace(&mut self.writes, rest);
            self.add_chunks(&writes)?;
        }
        Ok(())
    }

    fn end_chunks(&mut self) -> Result<(), CheckpointError> {
        let writes = std::mem::take(&mut self.writes);
        self.add_chunks(&writes)
    }

    fn add_chunks(&mut self, writes: &[StoredWrite]) -> Result<(), CheckpointError> {
        let Some(first) = writes.first() else { return Ok(()) };
        for (key, value) in chunk_rows(first.journal, writes) {
            self.add_row(key, value)?;
        }
        Ok(())
    }

    fn add_row(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), CheckpointError> {
        if self.last_key.as_ref().is_some_and(|last| *last >= key) {
            return Err(refused("its records are out of order"));
        }
        self.last_key = Some(key.clone());
        self.rows_bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.rows.push((key, value));
        if self.rows_bytes >= self.run_bytes || self.rows.len() >= RUN_ROWS_MAX {
            self.ingest()?;
        }
        Ok(())
    }

    fn ingest(&mut self) -> Result<(), CheckpointError> {
        check_room(&self.next.turn.inner, std::mem::take(&mut self.rows_bytes) as u64)?;
        let rows = std::mem::take(&mut self.rows);
        self.table.ingest_in(Manner::Gentle, &mut rows.into_iter()).map_err(|error| self.not_ingested(error))
    }

    /// Several checkpoints may each find room, and fill the disk together. That has harmed no generation but theirs.
    fn not_ingested(&self, error: EngineError) -> CheckpointError {
        match check_room(&self.next.turn.inner, 0) {
            Err(no_room @ CheckpointError::NoRoom { .. }) => no_room,
            _ => StoreError::from(error).into(),
        }
    }

    fn finish(mut self) -> Result<CompleteCheckpoint, CheckpointError> {
        if !self.is_ended {
            return Err(refused("its last frame is missing"));
        }
        self.end_chunks()?;
        if let Some(journal) = self.holes.keys().next() {
            return Err(refused(format!("a write of journal {journal} is missing")));
        }
        self.ingest()?;
        let meta = self.meta.take().ok_or_else(|| refused("it says nothing of the shard as a whole"))?;
        if self.next_position != meta.shard.next_position {
            return Err(refused("its positions end early"));
        }
        // Last: a table without this row is an empty one.
        let mut row = std::iter::once((meta::key(), Some(meta::encode(&meta))));
        self.table.ingest(&mut row).map_err(|error| self.not_ingested(error))?;
        Ok(CompleteCheckpoint { next: self.next, table: self.table, meta })
    }
}

#[cfg(test)]
mod tests {
    use crate::checkpoint::tests::{empty_tables, frames};
    use crate::store::tests::world::{Place, World, check, event, furnished, small};

    #[tokio::test]
    async fn a_large_checkpoint_is_ingested_in_larger_runs() {
        let (_engine, tables) = empty_tables().await;
        for (announced_gib, run_mib) in [(0, 16), (16, 16), (50, 50), (300, 128)] {
            let install = tables.begin_install(announced_gib << 30).await.expect("begins");
            assert_eq!(install.builder.as_ref().map(|builder| builder.run_bytes), Some(run_mib << 20));
        }
    }

    #[tokio::test]
    async fn a_checkpoint_of_many_runs_is_whole_and_little_of_it_waits() {
        const RUN_BYTES: usize = 500;
        let world = furnished(Place::memory(), small(4_000)).await;
        let (_engine, tables) = empty_tables().await;
        let mut install = tables.begin_install(0).await.expect("begins");
        install.builder.as_mut().expect("it is idle").run_bytes = RUN_BYTES;
        for frame in frames(&world.tables().checkpoint().await.expect("is made")).await {
            install.write(frame).await.expect("is the next frame");
            assert!(install.builder.as_ref().is_some_and(|builder| builder.rows_bytes < RUN_BYTES));
        }
        tables.switch(install.finish().await.expect("it is whole")).await.expect("switches");
        check(&tables, &world.model).await;
    }

    #[tokio::test]
    async fn of_a_journal_of_large_writes_no_more_than_one_waits() {
        let mut world = World::new(Place::memory(), small(usize::MAX)).await;
        for number in 1..=8 {
            let mut large = event(number, &[]);
            large.payload.bytes = vec![7; 600_000].into();
            world.write("a", &[large]).await;
        }
        let (_engine, tables) = empty_tables().await;
        let mut install = tables.begin_install(0).await.expect("begins");
        for frame in frames(&world.tables().checkpoint().await.expect("is made")).await {
            install.write(frame).await.expect("is the next frame");
            let waiting = install.builder.as_ref().map_or(0, |builder| builder.writes.len());
            assert!(waiting <= 1, "{waiting} writes wait");
        }
    }
}
