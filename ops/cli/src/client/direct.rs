//! A client for one specific node.
//!
//! The routing client follows the leader. Status queries and replica comparisons need the response of a particular node.

use std::time::Duration;

use cairn_api::Freshness;
use cairn_api::v1::{PurgeRequest, PurgeResponse, StatusResponse};
use cairn_client::{Cairn, Error};
use cairn_machine::NodeId;

use crate::client::credentials::Credentials;
use crate::client::source::Source;

/// A client for the node at one client address.
#[derive(Clone, Debug)]
pub struct NodeClient {
    address: String,
    cairn: Cairn,
}

impl NodeClient {
    /// Creates a client that connects lazily and reconnects as needed. `deadline` applies to each request.
    ///
    /// # Errors
    /// If the address or a file of the credentials is invalid.
    pub fn new(address: &str, deadline: Duration, credentials: &Credentials) -> Result<Self, Error> {
        let mut credentials = credentials.clone();
        let address = credentials.take_scheme(address);
        let cairn = credentials.builder()?.endpoints([address]).deadline(deadline).build()?;
        Ok(Self { address: address.to_owned(), cairn })
    }

    /// The node's client address.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Fetches the node's status, including its view of the cluster.
    ///
    /// # Errors
    /// If the node is unreachable or returns an error.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        self.cairn.cluster().at(self.address.as_str()).status().await
    }

    /// Fetches another member's status through this node.
    ///
    /// # Errors
    /// If either node is unreachable or returns an error.
    pub async fn status_of(&self, member: NodeId) -> Result<StatusResponse, Error> {
        self.cairn.cluster().status_of(member).await
    }

    /// Starts or polls a member's purge through this node.
    ///
    /// # Errors
    /// If either node is unreachable or returns an error.
    pub async fn purge(&self, request: PurgeRequest) -> Result<PurgeResponse, Error> {
        self.cairn.cluster().at(self.address.as_str()).purge(request).await
    }

    /// A read source for this node's replicas.
    pub fn source(&self, freshness: Freshness) -> Source {
        Source::node(self.cairn.clone(), self.address.clone(), freshness)
    }
}
