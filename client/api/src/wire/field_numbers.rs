//! The numbers of fields of what a client sends through a pipeline, as the schema has them: our client writes it by hand, and a node reads it so.
//!
//! Tests of both compare with generated code.

/// Of `cairn.v1.PipelineRequest`.
pub const REQUESTS: u32 = 1;
/// Of one of its requests.
pub const REQUEST_ID: u32 = 1;
/// Of one that is a write.
pub const WRITE: u32 = 2;

/// Of `cairn.v1.WriteRequest`.
pub const PERSISTENCE_ID: u32 = 1;
/// Of the same.
pub const WRITER_ID: u32 = 2;
/// Of the same.
pub const EPOCH: u32 = 3;
/// Of the same.
pub const AFTER: u32 = 4;
/// Of the same.
pub const ATOMIC_WRITES: u32 = 5;

/// Of `cairn.v1.AtomicWrite`.
pub const EVENTS: u32 = 1;
