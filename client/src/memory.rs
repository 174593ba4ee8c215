//! An in-memory cluster for unit tests: the real state machine and the real client, without processes, ports or files.
//!
//! The client API is served over in-process connections, so tests exercise production code. Faults can be injected. The
//! differences from a real cluster are:
//!
//! - There is no durability or consensus. All nodes share one state, and no quorum is required.
//! - The leader changes only through [`MemoryCairn::lead`]. Membership changes and leadership transfers are rejected.
//! - There are no consumer groups: their calls fail with [`Error::Invalid`](crate::Error::Invalid). Test a consumer against an
//!   embedded node of `cairn-node`.
//! - The clock is Tokio's, and starts at 2023-11-14 22:13:20 UTC with the first command. With a paused clock, timestamps are the
//!   same in every run.
//!
//! # Examples
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), cairn_client::Error> {
//! let cairn = cairn_client::memory::MemoryCairn::new().client();
//! let mut account = cairn.journal("account-1")?.claim().await?;
//! account.append("opened").await?;
//! assert_eq!(account.journal().highest().await?.highest.0, 1);
//! # Ok(()) }
//! ```

mod cluster_service;
mod cluster_state;
mod consumers_service;
mod journal_service;
mod network;
mod responses;
mod snapshot_service;
mod streams_service;
mod subscriptions;

use std::sync::Arc;

pub use cairn_machine::Command;

use crate::cairn::{Builder, Cairn};
use crate::transport::connector::{Connecting, Connector};
pub use cluster_state::Fault;
use cluster_state::{ClusterState, StreamEnd};

/// More than one, to expose code that assumes a single shard.
const SHARDS: u16 = 4;

/// An in-memory cluster. Clones are cheap, and the cluster lives as long as any clone or client of it.
#[derive(Clone, derive_more::Debug)]
#[debug("MemoryCairn {{ .. }}")]
pub struct MemoryCairn {
    cluster: Arc<ClusterState>,
}

impl MemoryCairn {
    /// Creates a single-node cluster.
    #[must_use]
    pub fn new() -> Self {
        Self::with_nodes(1)
    }

    /// Creates a cluster of `nodes` nodes. Node 0 leads every shard.
    ///
    /// # Panics
    ///
    /// Panics if `nodes` is zero.
    #[must_use]
    pub fn with_nodes(nodes: u16) -> Self {
        assert!(nodes > 0, "a cluster needs at least one node");
        Self { cluster: Arc::new(ClusterState::new(nodes, SHARDS)) }
    }

    /// Returns a new client with the default settings.
    #[must_use]
    pub fn client(&self) -> Cairn {
        self.builder().build().expect("in-memory addresses are valid")
    }

    /// Returns a builder for a client of this cluster. Each builder gets a different seed, and the seeds are the same in every
    /// run.
    #[must_use]
    pub fn builder(&self) -> Builder {
        Cairn::builder().endpoints(self.addresses()).connector(self.clone()).seed(self.cluster.next_seed()).fixed_members()
    }

    /// Returns the addresses of the nodes. They are reachable only with this cluster as the [`Connector`].
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.cluster.addresses()
    }

    /// Makes `node` the leader of every shard.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exist. Nodes are numbered from 0.
    pub fn lead(&self, node: u16) {
        self.cluster.lead(Some(self.cluster.existing(node)));
    }

    /// Leaves all shards without a leader, so that commands and linearizable reads fail.
    pub fn depose(&self) {
        self.cluster.lead(None);
    }

    /// Disconnects a node: its connections are closed, and new ones are refused.
    ///
    /// No election takes place, and the leader keeps working even without any other node.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exist. Nodes are numbered from 0.
    pub fn stop(&self, node: u16) {
        self.cluster.stop(self.cluster.existing(node));
    }

    /// Reconnects a stopped node.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exist. Nodes are numbered from 0.
    pub fn start(&self, node: u16) {
        self.cluster.start(self.cluster.existing(node));
    }

    /// Closes all open connections. New ones are still accepted.
    pub fn break_connections(&self) {
        self.cluster.break_connections();
    }

    /// Injects faults: `choose` is called for each valid command that reaches the leader, and decides what happens to it.
    pub fn inject(&self, choose: impl FnMut(&Command) -> Fault + Send + 'static) {
        self.cluster.inject(Box::new(choose));
    }

    /// Makes event and snapshot streams that are opened from now on fail after `messages` messages. `None` disables the fault.
    pub fn break_streams_after(&self, messages: Option<usize>) {
        self.cluster.end_streams(messages.map(|messages_max| (messages_max, StreamEnd::Break)));
    }

    /// Like [`MemoryCairn::break_streams_after`], but the streams stall: nothing more is sent, and the connection stays open.
    pub fn stall_streams_after(&self, messages: Option<usize>) {
        self.cluster.end_streams(messages.map(|messages_max| (messages_max, StreamEnd::Silence)));
    }
}

impl Default for MemoryCairn {
    fn default() -> Self {
        Self::new()
    }
}

impl Connector for MemoryCairn {
    fn connect(&self, address: String) -> Connecting {
        network::connect(self.cluster.clone(), &address)
    }
}
