//! A client for one specific node.
//!
//! The routing client follows the leader. Status queries and replica comparisons need the response of a particular node.

use std::time::Duration;

use cairn_api::Freshness;
use cairn_api::v1::{PurgeRequest, PurgeResponse, StatusResponse};
use cairn_client::{Cairn, Error};
use cairn_machine::NodeId;

use crate::client::cluster::connect;
use crate::client::credentials::Credentials;
use crate::client::source::Source;
use crate::exit::ExitError;
use crate::global_options::GlobalOptions;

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

    /// Like [`Self::new`], for an address that the user gave. A context's token or certificate goes only to its own cluster.
    ///
    /// # Errors
    /// Also if they would go to an address that is neither an endpoint of the context nor a member's.
    pub async fn at_given_address(address: &str, options: &GlobalOptions) -> anyhow::Result<Self> {
        let node = Self::new(address, options.deadline, &options.credentials)?;
        if let Some(context) = options.applied.as_ref().filter(|context| context.supplied_identity)
            && !options.endpoints.contains(&node.address)
            && !connect(options).await?.cluster().status().await?.nodes.iter().any(|known| known.client_address == node.address)
        {
            let message = format!(
                "{address} is not a node of context {:?}, so its credentials are not sent there; use an address from \
                 `cairn cluster status`, or pass --endpoints and the credentials",
                context.name
            );
            return Err(ExitError::input(message).into());
        }
        Ok(node)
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
