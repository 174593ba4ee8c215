//! A Cairn node: assembles storage, Raft and the gRPC services.
//!
//! Start reading at [`Node::start`], which builds a node from [`Settings`] (plain data) and [`Components`] (injected
//! dependencies). Production, embedded, test and simulated nodes differ only in their components. `service` implements the public
//! API, and `dispatch` hands its commands to a shard's `proposer`, which batches them, or to `forwarding` if another node leads.
//!
//! Invariants
//! - A fatal error is reported through [`Node::failed`]. A failed node is never repaired in place.
//! - Every queue, stream, wait and retry is bounded. Every limit is checked before a command is proposed.

mod access;
mod backup;
mod console;
mod core;
mod data_dir;
mod error;
mod health;
mod limits;
mod membership;
mod network;
mod node;
mod ports;
mod read;
mod runtime;
mod service;
mod settings;
mod telemetry;
mod write;

pub use access::{CONSOLE_KEY_FILE, token_hash};
pub use backup::restore;
pub use cairn_raft::{GroupMembers, GroupStatus, NodeInfo, Replication, Role, TimeControl, Voted};
pub use cairn_storage::EntryId;
pub use cairn_storage::store::{AppliedEntry, AppliedObserver, Applying, CairnStateMachine, StateMachine};
pub use console::payload;
pub use data_dir::engine::{EngineFactory, FjallFactory};
pub use error::{DigestError, Failed, IdentityError, StartError};
pub use limits::admission::InFlight;
pub use network::{DualStackNetwork, DuplexNetwork, Io, Listener, Network, ReadWrite, TcpNetwork};
pub use node::{EmbeddedError, Node, ShardDigest};
pub use runtime::clock::{Clock, SystemClock};
pub use settings::{
    AddressSettings, Addresses, AdvertiseSettings, AuthSettings, BackupSettings, ClusterSettings, ConsoleSettings,
    DiscoverySettings, DiskSettings, FounderSettings, LimitSettings, ListenSettings, LogFormat, MemorySettings, NodeSettings,
    Problem, RaftSettings, Secret, Settings, StorageSettings, TelemetrySettings, TlsMode, TlsSettings,
};
pub use telemetry::process::{OwnProcess, Process, Usage};
pub use write::forwarding::{Relay, Respond, WrapRelay};
pub use write::outcome::Outcome;

pub use crate::core::components::{
    BackupReplica, CairnDiscovery, Components, DiscoveryRules, LogOpening, LogRunner, OnRuntime, OnThread, WrapBackupReplica,
};
