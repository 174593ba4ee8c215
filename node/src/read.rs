//! The read path: turns a parsed request into pages of a shard's state store. Any replica serves it.
//!
//! [`journal_reader`] reads one journal, and [`shard_reader`] reads a shard in commit order. The RPCs for events are views of them.

pub(crate) mod follow;
pub(crate) mod inline_read;
pub(crate) mod journal_reader;
pub(crate) mod journals;
pub(crate) mod offset_at;
pub(crate) mod range;
pub(crate) mod recover;
pub(crate) mod replay;
pub(crate) mod shard_reader;
pub(crate) mod snapshots;
pub(crate) mod stream;
pub(crate) mod subscribe;
