//! Cluster administration: status, membership changes and leadership transfer. The server performs all safety checks.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::{
    AddRequest, ChangeResponse, FinishUpgradeRequest, PurgeRequest, PurgeResponse, RemoveRequest, ReplaceRequest,
    SetAddressRequest, StatusResponse, TransferLeaderRequest,
};
use cairn_machine::{NodeId, ShardId};
use futures::TryFutureExt;
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::client::{Client, check_address};
use crate::error::Error;
use crate::routing::retry::Retry;
use crate::routing::router::{Effect, Target, final_error};
use crate::timer::deadline_in;
use crate::transport::attempt::{Failed, classify_new_call};
use crate::transport::connector::RpcChannel;
use crate::transport::node_channels::Node;

/// Default time limit of a membership change. It is long because a new node must catch up first.
const CHANGE_DEADLINE_DEFAULT: Duration = Duration::from_secs(15 * 60);
/// How long a change that may have started is retried without progress, unless the client's deadline is longer. Allows for a node
/// restart.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(60);

/// A handle for cluster administration. Returned by [`Cairn::cluster`](crate::Cairn::cluster).
///
/// The methods that change the cluster return a description of the steps that the server performed.
#[derive(Clone, Debug)]
pub struct Cluster {
    client: Client,
    target: Target,
    change_deadline: Duration,
}

/// The effect of requesting a change a second time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnRepeat {
    Resumes,
    Undoes,
}

impl Cluster {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, target: Target::Any, change_deadline: CHANGE_DEADLINE_DEFAULT }
    }

    /// Sends all requests to the node at `address` (`host:port`) only.
    #[must_use]
    pub fn at(mut self, address: impl Into<String>) -> Self {
        self.target = Target::Address(address.into());
        self
    }

    /// Sets the time limit of a change that has started. The default is 15 minutes.
    ///
    /// The client's deadline applies until the change starts. A change that stops making progress, for example because the
    /// joining node died, times out after one minute.
    #[must_use]
    pub fn with_change_deadline(mut self, deadline: Duration) -> Self {
        self.change_deadline = deadline;
        self
    }

    /// Returns one node's view of the cluster. That node does not consult the others.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no node responds before the deadline.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        let router = self.client.router();
        let attempt = |node: Arc<Node>| async move { router.status_of(node.address()).await };
        router.call(&self.target, Effect::Read, self.client.deadline(), attempt).await
    }

    /// Returns the view of `member`, which the node that receives the request fetches over its peer connection. This works even
    /// if the client cannot reach that member.
    ///
    /// # Errors
    ///
    /// - [`Error::Unavailable`] if the member does not respond before the deadline.
    /// - [`Error::NotFound`] if there is no such member.
    pub async fn status_of(&self, member: NodeId) -> Result<StatusResponse, Error> {
        let attempt = |node: Arc<Node>| async move { node.status_of(member).await };
        let status = self.client.router().call(&self.target, Effect::Read, self.client.deadline(), attempt).await?;
        // An in-memory cluster returns the node's own status.
        if status.node_id != member.0 {
            return Err(Error::Unavailable { message: format!("node {} does not relay status requests", status.node_id) });
        }
        Ok(status)
    }

    /// Starts erasing deleted data from one member's files, or returns the progress of that purge. Any member relays the request.
    /// [`cairn_api::v1::erasure_client::ErasureClient::purge`] describes how to purge a whole cluster.
    ///
    /// # Errors
    ///
    /// - [`Error::Unavailable`] if the member does not respond before the deadline.
    /// - [`Error::Invalid`] if the node that receives the request belongs to another cluster.
    /// - [`Error::NotFound`] if there is no such member.
    pub async fn purge(&self, request: PurgeRequest) -> Result<PurgeResponse, Error> {
        let attempt = |node: Arc<Node>| {
            let request = request.clone();
            async move { Ok(node.erasure().purge(request).await?) }
        };
        // Repeating the request has no further effect.
        Ok(self.client.router().call(&self.target, Effect::Read, self.client.deadline(), attempt).await?.into_inner())
    }

    /// Adds a node that is waiting to join, and returns once it is a voter in every shard.
    ///
    /// Calling this again resumes an interrupted change.
    ///
    /// # Errors
    ///
    /// - [`Error::Unsafe`] if the server rejects the change.
    /// - [`Error::Unknown`] if the change may be partially applied.
    pub async fn add(&self, peer_address: impl Into<String>) -> Result<Vec<String>, Error> {
        let request = AddRequest { peer_address: peer_address.into() };
        check_address("peer address", &request.peer_address)?;
        self.change(OnRepeat::Resumes, |mut cluster| {
            let request = request.clone();
            async move { cluster.add(request).await }
        })
        .await
    }

    /// Removes a node from the cluster.
    ///
    /// # Errors
    ///
    /// Same as [`Cluster::add`].
    pub async fn remove(&self, node: NodeId) -> Result<Vec<String>, Error> {
        self.change(OnRepeat::Resumes, |mut cluster| async move { cluster.remove(RemoveRequest { node_id: node.0 }).await }).await
    }

    /// Replaces a lost or wiped node with a node that has a new identity and is waiting to join.
    ///
    /// # Errors
    ///
    /// Same as [`Cluster::add`].
    pub async fn replace(&self, lost: NodeId, peer_address: impl Into<String>) -> Result<Vec<String>, Error> {
        let request = ReplaceRequest { node_id: lost.0, peer_address: peer_address.into() };
        check_address("peer address", &request.peer_address)?;
        self.change(OnRepeat::Resumes, |mut cluster| {
            let request = request.clone();
            async move { cluster.replace(request).await }
        })
        .await
    }

    /// Records the peer and client address that `member` advertises, after it was restarted at `peer_address`.
    ///
    /// To call this on the node that moved, create the client with [`Builder::build`](crate::Builder::build): `connect` rejects a
    /// node that may be running on a copied data directory.
    ///
    /// # Errors
    ///
    /// Same as [`Cluster::add`]. The change is rejected while another process responds as `member` at its old address.
    pub async fn set_address(&self, member: NodeId, peer_address: impl Into<String>) -> Result<Vec<String>, Error> {
        let request = SetAddressRequest { node_id: member.0, peer_address: peer_address.into() };
        check_address("peer address", &request.peer_address)?;
        self.change_at_node(OnRepeat::Resumes, |node| {
            let request = request.clone();
            async move { Ok(node.addresses().set_address(request).await?) }
        })
        .await
    }

    /// Transfers leadership of `shard`, or of all shards if it is `None`, to the node `to`, or to any other node if it is `None`.
    ///
    /// The client's deadline applies.
    ///
    /// # Errors
    ///
    /// Same as [`Cluster::add`]. If `to` is `None`, an attempt that may have taken effect is not retried, because a retry could
    /// move leadership back.
    pub async fn transfer_leader(&self, shard: Option<ShardId>, to: Option<NodeId>) -> Result<Vec<String>, Error> {
        // On the wire, node id 0 means any other node.
        if to == Some(NodeId(0)) {
            return Err(Error::Invalid { message: "node 0: node ids start at 1".to_owned() });
        }
        let request = TransferLeaderRequest { shard: shard.map(|shard| shard.0.into()), node_id: to.map_or(0, |node| node.0) };
        // No node has to catch up, so the ordinary call deadline is enough.
        let quick = Self { change_deadline: self.change_deadline.min(self.client.call_deadline()), ..self.clone() };
        let on_repeat = if to.is_some() { OnRepeat::Resumes } else { OnRepeat::Undoes };
        quick.change(on_repeat, |mut cluster| async move { cluster.transfer_leader(request).await }).await
    }

    /// Lets the cluster use everything that the nodes' release adds. Afterwards no node can be rolled back.
    ///
    /// The client's deadline applies. Calling this again resumes an interrupted call, and otherwise changes nothing.
    ///
    /// # Errors
    ///
    /// - [`Error::Unsafe`] if a member runs an older release, or a principal would lose a consumer group for lack of the grant
    ///   `consume` and `revoke_groups` is false.
    /// - [`Error::Unavailable`] if a member is down.
    pub async fn finish_upgrade(&self, revoke_groups: bool) -> Result<Vec<String>, Error> {
        let attempt = |node: Arc<Node>| async move {
            match node.cluster().finish_upgrade(node.unary_request(FinishUpgradeRequest { revoke_groups })).await {
                Ok(finished) => Ok(finished.into_inner().steps),
                Err(status) => Err(classify_new_call(&node, status, "`finish-upgrade`").await),
            }
        };
        self.client.router().call(&self.target, Effect::Command, self.client.deadline(), attempt).await
    }

    /// Performs a change of the `Cluster` service.
    async fn change<Sent>(
        &self,
        on_repeat: OnRepeat,
        send: impl Fn(ClusterClient<RpcChannel>) -> Sent,
    ) -> Result<Vec<String>, Error>
    where
        Sent: Future<Output = Result<Response<ChangeResponse>, Status>>,
    {
        self.change_at_node(on_repeat, |node| send(node.cluster()).map_err(Failed::from)).await
    }

    /// Performs a change, and adds a remedy to the error if the change may be partially applied.
    async fn change_at_node<Sent>(&self, on_repeat: OnRepeat, send: impl Fn(Arc<Node>) -> Sent) -> Result<Vec<String>, Error>
    where
        Sent: Future<Output = Result<Response<ChangeResponse>, Failed>>,
    {
        let advice = match on_repeat {
            OnRepeat::Resumes => "repeat the request to resume the change",
            OnRepeat::Undoes => "check which node is leader before retrying",
        };
        self.retry_until_done(on_repeat, send).await.map_err(|error| match error {
            Error::Unknown { message } => Error::Unknown { message: format!("{message}; {advice}") },
            error => error,
        })
    }

    /// Retries a change until it completes. One attempt may last as long as the whole change, so only the change deadline bounds
    /// it. Until the change has started, for example while the joining node is unreachable, the ordinary call deadline applies.
    async fn retry_until_done<Sent>(&self, on_repeat: OnRepeat, send: impl Fn(Arc<Node>) -> Sent) -> Result<Vec<String>, Error>
    where
        Sent: Future<Output = Result<Response<ChangeResponse>, Failed>>,
    {
        let router = self.client.router();
        let deadline = deadline_in(self.change_deadline);
        let mut retry_deadline = deadline.min(self.client.deadline());
        let mut retry = Retry::new(router.random_u64());
        let mut may_have_started = false;
        loop {
            let (failed, worked_for) = match self.responsive_node(retry_deadline).await {
                Err(failed) => (failed, Duration::ZERO),
                Ok(node) => {
                    let sent_at = Instant::now();
                    let failed = match tokio::time::timeout_at(deadline, send(Arc::clone(&node))).await {
                        Ok(Ok(done)) => return Ok(done.into_inner().steps),
                        Ok(Err(failed)) => failed,
                        Err(_) => Failed::Lost("the change did not complete before its deadline".to_owned()),
                    };
                    router.note(&self.target, node.address(), &failed);
                    (failed, sent_at.elapsed())
                }
            };
            if let Some(failure) = failed.final_failure() {
                return Err(final_error(failure, may_have_started));
            }
            may_have_started |= !failed.is_not_applied();
            // An attempt that waited a long time for a node to catch up also counts as progress.
            if !failed.is_not_applied() || worked_for > NO_PROGRESS_MAX {
                retry_deadline = deadline.min(deadline_in(NO_PROGRESS_MAX.max(self.client.call_deadline())));
            }
            if (may_have_started && on_repeat == OnRepeat::Undoes) || !retry.wait(&failed, retry_deadline).await {
                return Err(retry.deadline_error(&failed, may_have_started));
            }
        }
    }

    /// Finds a node that has just responded. Sending the change to a stalled node would make its outcome unknown, even though any
    /// other node could perform it.
    async fn responsive_node(&self, deadline: Instant) -> Result<Arc<Node>, Failed> {
        let router = self.client.router();
        let probe = |node: Arc<Node>| async move { router.status_of(node.address()).await.map(|_| node) };
        let probed = router.attempt_once(router.attempt_timeout(), &self.target, deadline, probe).await;
        probed.map_err(|failed| if failed.is_not_applied() { failed } else { Failed::NotSent(failed.message().to_owned()) })
    }
}
