//! Consensus for Cairn: openraft over Cairn's log, tables and rules. openraft is imported here alone, and none of its types leaves
//! this crate.
//!
//! Where to start reading: [`Group`] is one shard's Raft group, the handle that the node holds; `group/start.rs` puts it together
//! from the log store, the state machine and the network. [`Groups`] are the shards that are open on a node, [`PeerService`] what
//! its peers may ask of them, [`Peers`] the way to them. [`form`] is the birth of a cluster.
//!
//! Invariants
//! - An entry is encoded once; the same bytes go to the log, its cache, the followers and the tables.
//! - Acknowledged means synced on a quorum.
//! - What may have happened is told as unknown, never as failed.

mod checkpoint;
mod cluster;
mod entry;
mod error;
mod group;
mod identity;
pub mod limits;
mod log_throttle;
mod replication;
mod runtime;
mod settings;
mod status;
mod store;
mod transport;
mod type_config;

#[cfg(test)]
mod tests;

pub use cluster::bootstrap::{Birth, BirthError, form};
pub use cluster::leader_balancer::{BalanceSettings, balance_leaders, make_way, make_way_where_moved, preferred_leader};
pub use cluster::peer_service::PeerService;
pub use cluster::registry::{Groups, NodeCard};
pub use cluster::segment_gc::release_log_pins;
pub use error::{Fatal, MembersError, ProposeError, ReadError, StartError};
pub use group::pending_proposals::{PendingProposal, PendingProposals};
pub use group::{Group, GroupParts, TransferBackoff};
pub use identity::{Founders, Identity, NodeInfo};
pub use log_throttle::LogThrottle;
pub use runtime::time_control::TimeControl;
pub use settings::{GroupSettings, Timing};
pub use status::{GroupMembers, GroupStatus, Leadership, Replication, Role, Voted, is_majority};
pub use transport::peers::{Fitness, Hello, PeerConnector, Peers};

// Names from 0.1.0, kept as aliases.
pub use self::{
    LogThrottle as Seldom, PendingProposal as Intake, PendingProposals as Intakes, TimeControl as Pace,
    TransferBackoff as FailedHandOvers,
};

// Public for whoever listens to what nodes say to each other.
#[doc(hidden)]
#[allow(
    missing_docs,
    clippy::all,
    unused_qualifications,
    rustdoc::all,
    reason = "generated; its comments are in the protocol's file"
)]
pub mod proto {
    tonic::include_proto!("cairn.peer.v1");
}
