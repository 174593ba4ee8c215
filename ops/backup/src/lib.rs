//! Backup archives, and the agent that writes them.
//!
//! This crate is internal to Cairn, and its API may change in any release. Use `cairn backup`.
//!
//! An archive holds a *base* (a checkpoint) of each shard, and numbered *increments* with the log entries after the bases. An
//! increment that ends at a cut that is consistent across shards is a *restore point*. Frames and entries are opaque here.
//!
//! Start with `format`, which defines the objects. [`Agent`] writes them, [`Archive`] reads them, and [`Target`] opens the
//! directory or bucket that holds them.
//!
//! # Determinism
//!
//! The agent and the reader take time from Tokio and a [`Clock`], spawn nothing and draw no random numbers, so they also run in
//! the simulation.

mod agent;
mod archive;
mod error;
mod format;
mod objects;
mod target;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use agent::source::{FrameStream, Source};
pub use agent::{Agent, AgentSettings, Clock, Status};
pub use archive::{Archive, Content, Piece, RestorePoint, ShardPoint, Verified};
pub use error::Error;
pub use object_store;
pub use target::{Target, TargetOptions};
