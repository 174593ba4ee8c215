//! The node's side of online backup. See `ops/docs/design/backup.md`.
//!
//! [`log_holds`](crate::core::log_holds) keeps the log for each agent on every replica, [`entries`] reads it, and [`restore_point`] takes restore points. They reach
//! the other nodes through [`peers`]. [`locations`] remembers where the archives are. The public RPCs are in `service/backup.rs`.
//!
//! Invariants
//! - Only committed entries are returned.
//! - A restore point is the committed state of all shards at one instant.
//! - An agent can delay writes only by a bounded pause, and can keep only a bounded amount of log.

pub(crate) mod entries;
pub(crate) mod locations;
pub(crate) mod peers;
pub mod restore;
pub(crate) mod restore_point;
