//! A cluster in memory: the real rules and the real client without processes, ports or files, for the unit tests of users.
//!
//! Everything that a client can see is there, over in-process connections, so that the code under test is the code of
//! production. What is not there is durability and consensus: all nodes share one state, no quorum is counted, and who leads changes by
//! [`MemoryCairn::lead`] alone; changes of the members and hand-overs are refused. Failures can be injected. Its clock is tokio's, and begins at the first
//! command with 2023-11-14 22:13:20 UTC: timestamps are not those of today, and repeat from run to run where that clock is paused.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), cairn_client::Error> {
//! let cairn = cairn_client::memory::MemoryCairn::new().client();
//! let mut account = cairn.journal("account-1")?.claim().await?;
//! account.append("opened").await?;
//! assert_eq!(account.journal().highest().await?.highest.0, 1);
//! # Ok(()) }
//! ```

mod answers;
mod cluster_service;
mod following;
mod journal_service;
mod network;
mod snapshot_service;
mod world;

use std::sync::Arc;

pub use cairn_machine::Command;

use crate::cairn::{Builder, Cairn};
use crate::transport::connector::{Connecting, Connector};
pub use world::Fault;
use world::{StreamEnd, World};

/// Shards of a cluster in memory: more than one, so that code which relies on one is found out.
const SHARDS: u16 = 4;

/// A cluster in memory. Cheap to clone; it lives as long as a clone or a client of it.
#[derive(Clone, derive_more::Debug)]
#[debug("MemoryCairn {{ .. }}")]
pub struct MemoryCairn {
    world: Arc<World>,
}

impl MemoryCairn {
    /// A cluster of one.
    #[must_use]
    pub fn new() -> Self {
        Self::with_nodes(1)
    }

    /// A cluster of several nodes, of which the first leads every shard.
    ///
    /// # Panics
    /// If there are no nodes.
    #[must_use]
    pub fn with_nodes(nodes: u16) -> Self {
        assert!(nodes > 0, "a cluster has nodes");
        Self { world: Arc::new(World::new(nodes, SHARDS)) }
    }

    /// A client of it.
    #[must_use]
    pub fn client(&self) -> Cairn {
        self.builder().build().expect("the addresses in memory are addresses")
    }

    /// A client of it with settings of its own. Its random choices are the same in each run, and others than those of the clients that
    /// were made before it.
    #[must_use]
    pub fn builder(&self) -> Builder {
        Cairn::builder().endpoints(self.addresses()).connector(self.clone()).seed(self.world.next_seed()).fixed_members()
    }

    /// Where its nodes are reached through its connector.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.world.addresses()
    }

    /// Makes another node the leader of every shard.
    ///
    /// # Panics
    /// If there is no such node; they count from 0.
    pub fn lead(&self, node: u16) {
        self.world.lead(Some(self.world.existing(node)));
    }

    /// Leaves the shards without a leader: nothing is carried out, and no read is linearizable.
    pub fn depose(&self) {
        self.world.lead(None);
    }

    /// Takes a node off the network: its connections break, and new ones are refused. Nobody is elected in its place, and the leader goes on
    /// without any other.
    ///
    /// # Panics
    /// If there is no such node; they count from 0.
    pub fn stop(&self, node: u16) {
        self.world.stop(self.world.existing(node));
    }

    /// Brings a node back to the network.
    ///
    /// # Panics
    /// If there is no such node; they count from 0.
    pub fn start(&self, node: u16) {
        self.world.start(self.world.existing(node));
    }

    /// Breaks every connection; new ones can be made.
    pub fn break_connections(&self) {
        self.world.break_connections();
    }

    /// Asks `choose` for each valid command that reaches a leader what shall happen to it.
    pub fn inject(&self, choose: impl FnMut(&Command) -> Fault + Send + 'static) {
        self.world.inject(Box::new(choose));
    }

    /// Breaks every stream of events or of a snapshot that is opened from now on after so many messages; none leaves those whole.
    pub fn break_streams_after(&self, messages: Option<usize>) {
        self.world.end_streams(messages.map(|whole| (whole, StreamEnd::Break)));
    }

    /// As [`MemoryCairn::break_streams_after`], by nodes that hang: nothing more comes, and no connection breaks.
    pub fn silence_streams_after(&self, messages: Option<usize>) {
        self.world.end_streams(messages.map(|whole| (whole, StreamEnd::Silence)));
    }
}

impl Default for MemoryCairn {
    fn default() -> Self {
        Self::new()
    }
}

impl Connector for MemoryCairn {
    fn connect(&self, address: String) -> Connecting {
        network::connect(self.world.clone(), &address)
    }
}
