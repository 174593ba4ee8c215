//! Request routing: leader discovery, retries and the outcome of each attempt.

pub(crate) mod attempt;
pub(crate) mod request;
pub(crate) mod retry;
pub(crate) mod router;
pub(crate) mod shard_map;
