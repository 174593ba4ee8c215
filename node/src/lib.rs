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
mod admission;
mod backup;
mod clock;
mod components;
mod console;
mod data_dir;
mod discovery;
mod dispatch;
mod embedded;
mod error;
mod forwarding;
mod health;
mod lifecycle;
mod memory;
mod network;
mod node;
mod outcome;
pub mod payload;
mod proposer;
mod purge;
mod reload;
pub mod restore;
mod rpc_error;
mod server;
mod service;
mod settings;
mod shards;
mod telemetry;

pub use access::token_hash;
pub use admission::InFlight;
pub use cairn_raft::{GroupMembers, GroupStatus, NodeInfo, Replication, Role, TimeControl, Voted};
pub use cairn_storage::EntryId;
pub use cairn_storage::store::{AppliedEntry, AppliedObserver, Applying, CairnStateMachine, StateMachine};
pub use clock::{Clock, SystemClock};
pub use components::{Components, EngineFactory, FjallFactory, LogOpening, LogRunner, OnRuntime, OnThread};
pub use console::CONSOLE_KEY_FILE;
pub use data_dir::identity::IdentityError;
pub use embedded::EmbeddedError;
pub use error::{DigestError, Failed, StartError};
pub use network::{Addresses, DualStackNetwork, DuplexNetwork, Io, Listener, Network, ReadWrite, TcpNetwork};
pub use node::{Node, ShardDigest};
pub use settings::{
    AddressSettings, AdvertiseSettings, AuthSettings, BackupSettings, ClusterSettings, ConsoleSettings, DiscoverySettings,
    DiskSettings, FounderSettings, LimitSettings, ListenSettings, LogFormat, MemorySettings, NodeSettings, Problem, RaftSettings,
    Secret, Settings, StorageSettings, TelemetrySettings, TlsMode, TlsSettings,
};
pub use telemetry::process::{OwnProcess, Process, Usage};

// Public for the simulation, which injects bugs into forwarding, backup and discovery.
#[doc(hidden)]
pub use {
    backup::{BackupReplica, WrapBackupReplica},
    discovery::{CairnDiscovery, DiscoveryRules},
    forwarding::{Relay, Respond, WrapRelay},
    outcome::Outcome,
};
