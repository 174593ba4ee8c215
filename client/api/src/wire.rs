//! Hand-written protobuf encoding for the hot paths, tested against generated code and fuzzed against it by `client/api/fuzz`.
//!
//! Unlike generated code, a decoder may validate a value as it reads it, even if a later occurrence of the field replaces it.

pub mod bounded_codec;
pub mod event;
pub(crate) mod fast_path;
pub mod field_numbers;
pub(crate) mod inline_response;
pub(crate) mod pipeline;
pub(crate) mod raw_write;
pub(crate) mod replay_response;
pub(crate) mod shard_response;
pub mod stored_event;
pub(crate) mod write_response;
