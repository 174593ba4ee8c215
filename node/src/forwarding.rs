//! Forwarding: a node relays commands to their shard's leader, so that a client needs only one address.
//!
//! Each shard has a [`Relay`], which sends the commands of all clients on one [stream](upstream) to the leader's
//! [peer port](service). Reads are never forwarded, because every replica serves them.
//!
//! Invariants
//! - A command is sent at most once, and over one hop. If its response is lost, its outcome is unknown.
//! - Commands reach the leader's proposer in the order in which they were forwarded. A stream is bound to a leader's term, so a delayed command
//!   cannot be proposed after one that went to a later leader. Within a term, a new stream closes its predecessor before it
//!   carries a command.

mod channels;
mod relay;
mod routing;
mod service;
mod upstream;
mod wire;

pub(crate) use channels::Channels;
pub(crate) use relay::ShardRelay;
pub use relay::{Relay, Respond, WrapRelay};
pub(crate) use routing::Routing;
pub(crate) use service::{CoreSlot, routes};
