//! Hand-written protobuf encoding for the hot paths, tested against generated code.

pub mod bounded_codec;
pub mod event;
pub(crate) mod fast_path;
pub mod field_numbers;
pub(crate) mod inline_response;
pub(crate) mod pipeline;
pub(crate) mod raw_write;
pub(crate) mod replay_response;
pub(crate) mod shard_response;
pub(crate) mod stored_event;
