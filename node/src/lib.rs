//! A Cairn node: settings, parts, and the one assembly of them.
//!
//! Where to start reading: [`Node::start`] builds a node from [`Settings`], which are plain data, and [`Components`], which do work:
//! production, an embedded node, tests and a simulated world differ in the parts alone. `proposer` is the way of a command to its
//! shard, `service` the public API, `failure` the table of what callers are told.
//!
//! Invariants
//! - A node that cannot go on says so through [`Node::failed`] and is never patched in place.
//! - Every queue, stream, wait and retry has a bound; every limit is checked before a command is proposed.

mod admission;
mod clock;
mod components;
mod data_dir;
mod embedded;
mod error;
mod health;
mod lifecycle;
mod network;
mod node;
mod proposer;
mod rpc_error;
mod server;
mod service;
mod settings;
mod shards;
mod telemetry;

pub use admission::InFlight;
pub use cairn_raft::{GroupMembers, GroupStatus, NodeInfo, Replication, Role, TimeControl, Voted};
pub use cairn_storage::EntryId;
pub use cairn_storage::store::{AppliedEntry, AppliedObserver, Applying, CairnStateMachine, StateMachine};
pub use clock::{Clock, SystemClock};
pub use components::{Components, EngineFactory, FjallFactory, LogOpening, LogRunner, OnRuntime, OnThread};
pub use data_dir::identity::IdentityError;
pub use embedded::EmbeddedError;
pub use error::{DigestError, Failed, StartError};
pub use network::{DuplexNetwork, Io, Listener, Network, ReadWrite, TcpNetwork};
pub use node::{Addresses, Node, ShardDigest};
pub use settings::{
    AdvertiseSettings, ClusterSettings, DiskSettings, FounderSettings, LimitSettings, ListenSettings, LogFormat, NodeSettings,
    Problem, RaftSettings, Secret, Settings, StorageSettings, TelemetrySettings,
};
pub use telemetry::process::{OwnProcess, Process, Usage};

// Names from 0.1.0, kept as aliases.
pub use self::{CairnStateMachine as CairnRules, Components as Parts, StateMachine as Rules, TimeControl as Pace};
