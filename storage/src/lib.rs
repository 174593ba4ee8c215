//! Storage for a Cairn node: the write-ahead log (WAL) and the state store.
//!
//! This crate is internal to Cairn, and its API may change in any release. Programs use `cairn-client`, `cairn-actor` or
//! `cairn-node`.
//!
//! The WAL ([`log`]) holds the Raft log entries of all shards as opaque bytes. The state store ([`store`]) holds journals and
//! snapshots on top of a storage [`engine`]. Neither depends on the Raft implementation.

pub mod blocking;
pub mod checkpoint;
#[cfg(test)]
mod conformance;
pub mod engine;
mod entry;
pub mod fjall_engine;
pub mod fs;
mod heads;
pub mod keys;
pub mod log;
mod memory_engine;
mod memtable;
pub mod read_progress;
mod seeded;
pub mod store;

pub use checkpoint::{Checkpoint, CheckpointCursor, CheckpointError, CheckpointInstall, CompleteCheckpoint};
pub use engine::{Engine, EngineError, Keyspace};
pub use entry::EntryId;
pub use fjall_engine::{FjallEngine, FjallSettings};
pub use memory_engine::{MemoryDisk, MemoryEngine};
pub use store::{ShardStore, StoreError, StoreSettings};
