//! The client library for Cairn, a replicated journal and snapshot store for persistent actors.
//!
//! # Overview
//!
//! - [`Cairn`] connects to a cluster.
//! - [`Journal`] is a handle to one journal and its snapshots.
//! - [`JournalWriter`] appends events, with many writes in flight.
//! - [`Replay`] reads stored events, and [`Follow`] subscribes to new ones.
//! - [`Read`] reads a journal backward, or its last events.
//! - [`Subscription`] streams the events of all journals, with one offset to resume from.
//! - [`Consumer`] is a member of a consumer [`Group`], which shares events among processes and keeps their progress.
//! - [`memory`] provides an in-memory cluster for unit tests.
//!
//! `examples/hello.rs` is a complete program in ten lines.
//!
//! # Guarantees
//!
//! - A call is retried, on other nodes if necessary, until its outcome is known or its deadline expires. Every attempt sends the
//!   same command, which takes effect at most once.
//! - At the deadline, a call fails with [`Error::Unknown`] if it may have taken effect, and with [`Error::Unavailable`] if it
//!   definitely has not.
//! - Under [back-pressure](Builder::in_flight_bytes_max), a write or snapshot save that has been queued for a long time may be
//!   shed before its deadline.
//! - Reads are linearizable unless a weaker [`Freshness`] is requested.
//!
//! # Determinism
//!
//! The client takes time from Tokio, connections from a [`Connector`] and randomness from a [seed](Builder::seed). The same code
//! therefore runs over TCP, against an embedded node and in a simulation.

#![warn(missing_debug_implementations)]

mod admission;
mod backup;
mod cairn;
mod client;
mod cluster;
mod consume;
mod error;
mod follow;
mod group;
mod journal;
mod limits;
mod listing;
mod maintenance;
pub mod memory;
mod offset;
mod read;
mod recover;
mod replay;
mod routing;
mod snapshot;
mod stream;
mod subscribe;
mod timer;
mod tls;
mod token;
mod transport;
mod write;
mod writer;

pub use bytes::Bytes;
pub use cairn::sources::{Conversion, SourceInfo, Unconvertible};
pub use cairn::{Builder, Cairn};
pub use cairn_api::{Freshness, HighestReply, Listing, SnapshotInfo, v1};
pub use cairn_machine::{
    Beginning, Criteria, DeleteMarks, DeleteReply, Event, Invalid, NodeId, OffsetFilter, Origin, Payload, PersistenceId,
    Position, Refusal, RepairMarks, SaveNumber, SaveReply, SequenceNumber, ShardId, Slice, Source, SourceKind, SourceOffsets,
    StoredEvent, Timestamp, TooMany, WriteOutcome, WriteReply, WriterEpoch, WriterId,
};
pub use cluster::Cluster;
pub use consume::{Batch, ConsumeRequest, ConsumedJournal, Consumer, EventKey};
pub use error::Error;
pub use follow::{Follow, FollowShard, FollowShardRequest, InShard, ShardEvent};
pub use group::{Group, GroupStart, NewGroup};
pub use journal::{Deletion, Journal, Transfer};
pub use listing::Journals;
pub use maintenance::Maintenance;
pub use offset::SubscriptionOffset;
pub use read::{Read, ReadRequest};
pub use recover::{RecoverRequest, Recovered};
pub use replay::{Replay, ReplayEnd, ReplayRequest};
pub use snapshot::{NewSnapshot, Snapshot};
pub use subscribe::{SubscribeRequest, SubscribedEvent, Subscription};
pub use tls::Tls;
pub use transport::connector::{Connecting, Connector, Io};
pub use write::{Appended, ImportedWrite, NewEvent, ReturnedWrite, Write};
pub use writer::{JournalWriter, Submitted};

/// For Cairn's own crates. These items can change in any release.
#[doc(hidden)]
pub mod internals {
    pub use crate::backup::{Backup, Base};
    pub use crate::offset::subscription_offset;
    pub use crate::recover::load_small_snapshot;
    pub use crate::snapshot::{with_audited_saves, with_saves_read};
    pub use crate::stream::resumable::run_in_task;
    pub use crate::timer::deadline_in;
    pub use crate::timer::lazy::LazyTimer;
    pub use crate::timer::shared::response_by;
    pub use crate::transport::activity::ServerActivity;
    pub use crate::write::check_atomic_write;
}
