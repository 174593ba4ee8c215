//! A Cairn node: assembles storage, Raft and the gRPC services.
//!
//! Start reading at [`Node::start`], which builds a node from [`Settings`] (plain data) and [`Components`] (injected
//! dependencies). Production, embedded, test and simulated nodes differ only in their components. `service` implements the public
//! API. `core::dispatch` hands its commands to `write`, and `read` serves its reads. Each module imports only from those below it,
//! in the order that `ARCHITECTURE.md` gives.
//!
//! Invariants
//! - A fatal error is reported through [`Node::failed`]. A failed node is never repaired in place.
//! - Every queue, stream, wait and retry is bounded. Every limit is checked before a command is proposed.

mod access;
mod audit;
mod backup;
mod console;
mod consume;
mod core;
mod data_dir;
mod error;
mod health;
mod limits;
mod maintenance;
mod membership;
mod network;
mod node;
mod ports;
mod read;
mod runtime;
mod service;
mod settings;
mod telemetry;
mod text;
mod write;

pub use error::{Failed, IdentityError, StartError};
pub use network::{DuplexNetwork, Io, Listener, Network, ReadWrite, TcpNetwork};
pub use node::{EmbeddedError, Node};
pub use settings::{
    AddressSettings, Addresses, AdvertiseSettings, AuthSettings, BackupSettings, ClusterSettings, ConsoleSettings,
    DiscoverySettings, DiskSettings, FounderSettings, LimitSettings, ListenSettings, LogFormat, MemorySettings, NodeSettings,
    Problem, RaftSettings, Secret, Settings, StorageSettings, StoreMemory, TelemetrySettings, TlsMode, TlsSettings,
};

pub use crate::core::components::Components;

/// For the `cairn` binary, the simulation and the tests. It changes without notice.
#[doc(hidden)]
pub mod internals {
    pub use cairn_raft::{GroupMembers, GroupStatus, NodeInfo, Replication, Role, TimeControl, Voted};
    pub use cairn_storage::EntryId;
    pub use cairn_storage::store::{AppliedEntry, AppliedObserver, ApplyView, CairnStateMachine, StateMachine};

    pub use crate::access::{CONSOLE_KEY_FILE, token_hash};
    pub use crate::backup::restore;
    pub use crate::core::components::{
        BackupReplica, CairnDiscovery, DiscoveryRules, LogOpening, LogRunner, OnRuntime, OnThread, WrapBackupReplica,
    };
    pub use crate::data_dir::engine::{EngineFactory, FjallFactory};
    pub use crate::error::DigestError;
    pub use crate::health::problems::{Problem, ProblemKind, excessive_skew, problems};
    pub use crate::health::survey::{Contact, Member, ShardState, Survey};
    pub use crate::limits::admission::InFlight;
    pub use crate::network::DualStackNetwork;
    pub use crate::node::ShardDigest;
    pub use crate::runtime::clock::{Clock, SystemClock};
    pub use crate::telemetry::process::{OwnProcess, Process, Usage};
    pub use crate::text::{payload, times};
    pub use crate::write::forwarding::{Relay, Respond, WrapRelay};
    pub use crate::write::outcome::Outcome;
}
