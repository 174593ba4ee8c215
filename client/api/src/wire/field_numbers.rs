//! Protobuf field numbers of pipelined writes, shared by the client's hand-written encoder and the node's hand-written decoder.
//!
//! Both are tested against generated code.

/// `cairn.v1.PipelineRequest.requests`.
pub const REQUESTS: u32 = 1;
/// `cairn.v1.PipelineRequest.Request.request_id`.
pub const REQUEST_ID: u32 = 1;
/// `cairn.v1.PipelineRequest.Request.write`.
pub const WRITE: u32 = 2;

/// `cairn.v1.WriteRequest.persistence_id`.
pub const PERSISTENCE_ID: u32 = 1;
/// `cairn.v1.WriteRequest.writer_id`.
pub const WRITER_ID: u32 = 2;
/// `cairn.v1.WriteRequest.epoch`.
pub const EPOCH: u32 = 3;
/// `cairn.v1.WriteRequest.after`.
pub const AFTER: u32 = 4;
/// `cairn.v1.WriteRequest.atomic_writes`.
pub const ATOMIC_WRITES: u32 = 5;

/// `cairn.v1.AtomicWrite.events`.
pub const EVENTS: u32 = 1;
