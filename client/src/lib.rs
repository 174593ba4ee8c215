//! The client of Cairn: journals and snapshots of persistent actors.
//!
//! Where to start reading: [`Cairn`] connects; [`Journal`] is a handle on one journal; [`JournalWriter`] writes to it, with many
//! writes in flight; [`Replay`] and [`Follow`] are its events. `examples/hello.rs` is a first journal in ten lines.
//!
//! What a call promises
//! - It is tried again, also at other nodes, until its outcome is known or its deadline ends. Every try is the same command, and
//!   takes effect once. Only a write that has [waited long for room](Builder::in_flight_bytes_max), and a snapshot that has for its turn, may make way sooner.
//! - At the deadline it ends with [`Error::Unknown`] if it may have taken effect, and with [`Error::Unavailable`] if it certainly
//!   has not: never with a guess.
//! - Reads are linearizable unless a weaker freshness is asked for.
//!
//! Time is tokio's, connections come from a [`Connector`], random choices from a seed: the same client runs over TCP, over an
//! embedded node and in a simulation.

#![warn(missing_debug_implementations)]

mod admission;
mod cairn;
mod cluster;
mod error;
mod follow;
mod journal;
mod limits;
mod listing;
pub mod memory;
mod recover;
mod replay;
mod routing;
mod snapshot;
mod stream;
mod timer;
mod transport;
mod write;
mod writer;

pub use bytes::Bytes;
pub use cairn::{Builder, Cairn};
pub use cairn_api::connect_tcp;
pub use cairn_api::{Freshness, HighestReply, Listing, SnapshotInfo, v1};
pub use cairn_machine::{
    Beginning, Criteria, DeleteReply, Event, Invalid, NodeId, Payload, PersistenceId, Position, Refusal, SaveNumber, SaveReply,
    SequenceNumber, ShardId, Slice, StoredEvent, Timestamp, TooMany, WriteOutcome, WriteReply, WriterEpoch, WriterId,
};
pub use cluster::Cluster;
pub use error::Error;
pub use transport::connector::{Connecting, Connector, Io};
// The actor layer has streams that make reads of their own.
pub use follow::{Follow, FollowShard, FollowShardRequest, InShard, ShardEvent};
pub use journal::{Deletion, Journal};
#[doc(hidden)]
pub use stream::resumable::attended;
// The actor layer has such deadlines too.
pub use listing::Journals;
pub use recover::{RecoverRequest, Recovered};
pub use replay::{Replay, ReplayEnd, ReplayRequest};
pub use snapshot::{NewSnapshot, Snapshot, Transfer};
#[doc(hidden)]
pub use timer::lazy::LazyTimer;
pub use transport::activity::ServerActivity;
pub use write::{Appended, NewEvent, ReturnedWrite, Write, check_atomic_write};
pub use writer::{JournalWriter, Submitted};

// The actor layer waits for answers too.
#[doc(hidden)]
pub use timer::deadline_in;
pub use timer::shared::answer_by;

// Names from 0.1.0, kept as aliases.
pub use self::ServerActivity as SignsOfLife;
