//! Periodic probes: whether a member responds, what its wall clock reads, and which state machine version it has.
//!
//! They use a connection of their own, so they neither wait behind replication nor start the backoff of the link that Raft uses.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::Timestamp;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::clock::ClockReport;
use super::{Peers, client_over, version_in, with_cause};
use crate::identity::{NodeInfo, Party};
use crate::proto;
use crate::transport::wire::{missing, take_node};

/// Probes one member repeatedly.
pub struct Pinger {
    peers: Arc<Peers>,
    /// The connection, and the address that it leads to.
    connection: Option<(String, Channel)>,
}

impl Pinger {
    /// Connects on the first probe.
    #[must_use]
    pub fn new(peers: Arc<Peers>) -> Self {
        Self { peers, connection: None }
    }

    /// Probes `member` and returns its wall clock.
    ///
    /// # Errors
    /// The RPC's status, or `PermissionDenied` if another node responds at the member's address.
    pub async fn ping(&mut self, member: &NodeInfo, timeout: Duration) -> Result<Timestamp, Status> {
        let channel = self.channel(&self.peers.address_of(member))?;
        let result = tokio::time::timeout(timeout, self.send_probe(channel, member)).await;
        let result = result.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no response within {timeout:?}"))));
        // The name may have resolved to another node, and that connection would last indefinitely.
        if result.as_ref().is_err_and(|status| status.code() == Code::PermissionDenied) {
            self.connection = None;
        }
        self.peers.observe_version(member, result.as_ref().ok().map(|(_, version)| *version));
        result.map(|(clock, _)| clock)
    }

    fn channel(&mut self, address: &str) -> Result<Channel, Status> {
        if let Some((_, channel)) = self.connection.as_ref().filter(|(connected, _)| connected == address) {
            return Ok(channel.clone());
        }
        let channel = self.peers.connector.channel(address).map_err(Status::invalid_argument)?;
        self.connection = Some((address.to_owned(), channel.clone()));
        Ok(channel)
    }

    async fn send_probe(&self, channel: Channel, member: &NodeInfo) -> Result<(Timestamp, u16), Status> {
        // Names no recipient, because a node's bootstrap depends on how it is addressed.
        let request = self.peers.request(proto::HelloRequest::default(), None);
        let sent = Instant::now();
        let reply = client_over(channel).hello(request).await.map_err(with_cause)?.into_inner();
        let (version, found) = (version_in(&reply), take_node(reply.node)?);
        if found.node_id != member.node_id {
            return Err(Status::permission_denied(format!("the address belongs to node {}", found.node_id)));
        }
        if Party::from(&found) != Party::from(member) {
            return Err(Status::permission_denied("the address belongs to a node with this id but another data directory"));
        }
        self.peers.observe_clock(member, ClockReport::take(reply.clock_micros, reply.confirmed_micros), sent);
        reply.clock_micros.map(|micros| (Timestamp(micros), version)).ok_or_else(|| missing("clock"))
    }
}
