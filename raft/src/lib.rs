//! Consensus for Cairn: openraft on top of Cairn's WAL, state store and state machine. Only this crate imports openraft, and it
//! exposes none of openraft's types.
//!
//! This crate is internal to Cairn, and its API may change in any release. Applications use `cairn-node` or `cairn-client`.
//!
//! Start with [`Group`], the handle to one shard's Raft group. `group/start.rs` assembles it from the log store, the state
//! machine and the network. [`Groups`] is the registry of a node's open shards, [`PeerService`] serves the peer RPCs, and
//! [`Peers`] sends them.
//!
//! Invariants
//! - An entry is encoded once. The same bytes go to the WAL, its cache, the followers and the state store.
//! - A proposal is acknowledged only after fsync on a quorum.
//! - An operation that may have been applied is reported as unknown, never as failed.

mod checkpoint;
mod cluster;
mod entry;
mod error;
mod group;
mod identity;
pub mod limits;
mod log_throttle;
mod replication;
pub mod restore;
mod runtime;
mod settings;
mod status;
mod store;
mod transport;
mod type_config;

#[cfg(test)]
mod tests;

pub use cluster::address_overrides::find_moved_members;
pub use cluster::bootstrap::{read_initial_members, write_initial_members};
pub use cluster::leader_balancer::{
    BalanceSettings, balance_leaders, transfer_leadership_if_moved, transfer_leadership_while_not_serving,
};
pub use cluster::peer_service::PeerService;
pub use cluster::registry::{Groups, NodeDescriptor};
pub use cluster::segment_gc::release_log_pins;
pub use error::{Fatal, MembersError, ProposeError, ReadError, StartError};
pub use group::pending_proposals::{PendingProposal, PendingProposals};
pub use group::{Group, GroupComponents, TransferBackoff, VersionError, is_initialized, repair_stores};
pub use identity::{Identity, NodeInfo};
pub use log_throttle::LogThrottle;
pub use runtime::time_control::TimeControl;
pub use settings::{GroupSettings, Timing};
pub use status::{GroupMembers, GroupStatus, Leadership, Replication, Role, Voted, is_majority};
pub use transport::peers::clock::{ClockExchange, ClockReport};
pub use transport::peers::ping::Pinger;
pub use transport::peers::{Fitness, PeerCall, PeerConnector, Peers, ProbeResponse};

// Public for tools that inspect peer traffic.
#[doc(hidden)]
#[allow(missing_docs, clippy::all, unused_qualifications, rustdoc::all, reason = "generated code, documented in the proto file")]
pub mod proto {
    tonic::include_proto!("cairn.peer.v1");
}
