//! Consumer groups. `ops/docs/design/consumers.md` has the design and its reasons.
//!
//! The leader of the shard that a group's name belongs to runs its [`coordinator`]. That reads events into a [`buffer`], from which
//! the [`dispatcher`] forms batches, and it saves the progress in the group's [`record`]. [`groups`] has the calls, for any node.

mod assignment;
mod backlog;
mod buffer;
mod coordinator;
mod dispatcher;
pub(crate) mod error_texts;
pub(crate) mod groups;
mod lineage;
mod member;
mod reader;
mod record;
mod supervisor;
pub(crate) mod unacknowledged;
pub(crate) mod undeleted;

pub(crate) use lineage::{restored_at, restored_cluster_id};
pub(crate) use record::all as records;
pub(crate) use record::is_deleted;
pub(crate) use supervisor::supervise;
