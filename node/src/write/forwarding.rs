//! Forwarding: a node relays commands to their shard's leader, so that a client needs only one address.
//!
//! Each shard has a [`Relay`], which sends the commands of all clients on one [stream](upstream) to the leader's
//! [peer port](crate::service::forwarding). Reads are never forwarded, because every replica serves them.
//!
//! Invariants
//! - A command is sent at most once, and over one hop. If its response is lost, its outcome is unknown.
//! - Commands reach the leader's proposer in the order in which they were forwarded. A stream is bound to a leader's term, so a delayed command
//!   cannot be proposed after one that went to a later leader. Within a term, a new stream closes its predecessor before it
//!   carries a command.

mod channels;
mod relay;
mod routing;
mod upstream;

pub(crate) use channels::Channels;
pub(crate) use relay::ShardRelay;
pub use relay::{Relay, Respond, WrapRelay};
pub(crate) use routing::Routing;

/// Metadata of a `Forward` stream: its shard, and the leader's term that it is bound to.
pub(crate) const SHARD_METADATA: &str = "cairn-shard";
pub(crate) const TERM_METADATA: &str = "cairn-term";

/// Fits the commands of the largest client message in the log's encoding.
pub(crate) const MESSAGE_BYTES_MAX: usize = 2 * cairn_api::MESSAGE_BYTES_MAX;
