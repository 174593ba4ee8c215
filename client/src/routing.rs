//! Request routing: leader discovery and retries.

pub(crate) mod request;
pub(crate) mod retry;
pub(crate) mod router;
pub(crate) mod shard_map;
