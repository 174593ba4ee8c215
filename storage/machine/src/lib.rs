//! Cairn's replicated state machine: the effect of each command on the journals and snapshots of one shard.
//!
//! This crate is internal to Cairn, and its API may change in any release. Programs use `cairn-client`, `cairn-actor` or
//! `cairn-node`.
//!
//! The code is pure, total, deterministic and synchronous. The same commands in the same order produce the same replies and
//! changes on every replica and in every release. It uses no clock, randomness, hash map iteration order or I/O.
//!
//! Where to start: [`decide`] evaluates one [`Command`] against a [`View`], and returns a [`Reply`] and the [`Change`]s to write
//! to the state store. [`limits`] defines all input limits.
//!
//! Invariants
//! - A journal's highest sequence number never decreases.
//! - A command that passed admission never panics or fails. A rejection ([`Refusal`]) is a normal reply.
//! - Every command is safe to retry, even after other writers' commands. If its original outcome can no longer be determined, the
//!   reply is `Forgotten`.

mod batch;
mod change;
mod codec;
mod command;
mod decide;
mod event;
mod ids;
pub mod limits;
mod memory;
mod name;
mod newest;
mod offset_filter;
mod origin;
mod prefetch;
mod reply;
mod revision;
mod slice;
mod source;
mod view;

pub use batch::{Batch, FIRST_FINISHED_VERSION, STATE_MACHINE_VERSION};
pub use change::{Change, Decision, FormerWriter, Head, LastWrite, RecentSave, ShardState, SnapshotRecord, StoredWrite, Upload};
pub use codec::{Bodies, BufferedSink, DecodeError, Events, Sink, TaggedEvent, decode_varint};
pub use command::{
    AbortUpload, AtomicWrites, Claim, Command, Criteria, DeleteMarks, DeleteSnapshot, DeleteSnapshots, DeleteTo, FinishUpgrade,
    PutRecord, SaveSnapshot, SnapshotChunk, SnapshotData, Write,
};
pub use decide::{Buffers, Store, apply_batch, decide, decide_into};
pub use event::{AtomicWrite, Event, Invalid, Payload, ReplaySink, StoredEvent, StoredEvents, check_event, check_size};
pub use ids::{
    JournalId, NodeId, PersistenceId, Position, SaveId, SaveNumber, SequenceNumber, ShardId, Timestamp, WriterEpoch, WriterId,
};
pub use memory::{Beginning, JournalSummary, MemoryStore};
pub use newest::Newest;
pub use offset_filter::{FilterMismatch, OffsetFilter};
pub use origin::{Origin, TimeRange};
pub use prefetch::{prefetch, prefetch_at};
pub use reply::{
    ClaimReply, DeleteReply, DeleteSnapshotsReply, RecordReply, Refusal, Reply, SaveReply, TooMany, WriteOutcome, WriteReply,
    Written,
};
pub use revision::{Audit, AuditEntry, AuditKey, EventContent, Repair, RepairMarks, Revise, Revision, Skipped};
pub use slice::{SLICES, Slice};
pub use source::{
    MarkSource, OffsetRange, Source, SourceId, SourceKind, SourceMark, SourceOffsets, SourceState, SourcedWrite, StoredOffsets,
};
pub use view::View;
