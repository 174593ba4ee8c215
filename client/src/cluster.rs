//! Who is in the cluster, and changing that. Every check of safety is made by the server.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::{AddRequest, ChangeResponse, RemoveRequest, ReplaceRequest, StatusResponse, TransferLeaderRequest};
use cairn_machine::{NodeId, ShardId};
use tokio::time::Instant;
use tonic::{Response, Status};

use crate::cairn::{Cairn, check_address};
use crate::error::Error;
use crate::routing::attempt::Failed;
use crate::routing::retry::Retry;
use crate::routing::router::{Effect, Target, final_error};
use crate::timer::deadline_in;
use crate::transport::connector::Calls;
use crate::transport::node_channels::Node;

/// How long a change may take by default: a new node must first catch up.
const CHANGE_DEADLINE_DEFAULT: Duration = Duration::from_secs(15 * 60);
/// How long a change that may be under way is asked for while no try gets anywhere, unless the client's deadline is longer: a node may start again meanwhile.
const HELD_UP_MAX: Duration = Duration::from_secs(60);

/// The cluster as an operator sees it.
#[derive(Clone, Debug)]
pub struct Cluster {
    client: Cairn,
    target: Target,
    change_deadline: Duration,
}

/// What it does to a change to be asked for a second time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Again {
    GoesOn,
    Undoes,
}

impl Cluster {
    pub(crate) fn new(client: Cairn) -> Self {
        Self { client, target: Target::Any, change_deadline: CHANGE_DEADLINE_DEFAULT }
    }

    /// Asks this node alone: `host:port`.
    #[must_use]
    pub fn at(mut self, address: impl Into<String>) -> Self {
        self.target = Target::Address(address.into());
        self
    }

    /// How long a change may take once it has begun; 15 minutes by default. Until then the client's deadline holds. One that nobody can go on
    /// with, as when its new node has died, is given up after a minute.
    #[must_use]
    pub fn with_change_deadline(mut self, deadline: Duration) -> Self {
        self.change_deadline = deadline;
        self
    }

    /// What a node knows of the cluster, without asking others.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no node answers before the deadline.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        let router = self.client.router();
        let attempt = |node: Arc<Node>| async move { router.status_of(node.address()).await };
        router.call(&self.target, Effect::Read, self.client.deadline(), attempt).await
    }

    /// Takes a waiting node in; returns when it is a voter of every shard. Asking again goes on with a change that was begun.
    ///
    /// # Errors
    /// [`Error::Unsafe`] if the server refuses it; [`Error::Unknown`] if it may be half done.
    pub async fn add(&self, peer_address: impl Into<String>) -> Result<Vec<String>, Error> {
        let request = AddRequest { peer_address: peer_address.into() };
        check_address("peer address", &request.peer_address)?;
        self.change(Again::GoesOn, |mut cluster| {
            let request = request.clone();
            async move { cluster.add(request).await }
        })
        .await
    }

    /// Takes a node out.
    ///
    /// # Errors
    /// As [`Cluster::add`].
    pub async fn remove(&self, node: NodeId) -> Result<Vec<String>, Error> {
        self.change(Again::GoesOn, |mut cluster| async move { cluster.remove(RemoveRequest { node_id: node.0 }).await }).await
    }

    /// Puts a waiting node with a new identity in the place of a lost or wiped one.
    ///
    /// # Errors
    /// As [`Cluster::add`].
    pub async fn replace(&self, lost: NodeId, peer_address: impl Into<String>) -> Result<Vec<String>, Error> {
        let request = ReplaceRequest { node_id: lost.0, peer_address: peer_address.into() };
        check_address("peer address", &request.peer_address)?;
        self.change(Again::GoesOn, |mut cluster| {
            let request = request.clone();
            async move { cluster.replace(request).await }
        })
        .await
    }

    /// Hands leadership over: of one shard or of all, to a node or to any other one. The client's deadline bounds it.
    ///
    /// # Errors
    /// As [`Cluster::add`]. To any other node it is not asked for again once it may have happened, which would hand it back.
    pub async fn transfer_leader(&self, shard: Option<ShardId>, to: Option<NodeId>) -> Result<Vec<String>, Error> {
        // On the wire that is any other node.
        if to == Some(NodeId(0)) {
            return Err(Error::Invalid { message: "node 0: ids of nodes begin at 1".to_owned() });
        }
        let request = TransferLeaderRequest { shard: shard.map(|shard| shard.0.into()), node_id: to.map_or(0, |node| node.0) };
        // Nobody needs to catch up: it takes no longer than any other call.
        let quick = Self { change_deadline: self.change_deadline.min(self.client.call_deadline()), ..self.clone() };
        let again = if to.is_some() { Again::GoesOn } else { Again::Undoes };
        quick.change(again, |mut cluster| async move { cluster.transfer_leader(request).await }).await
    }

    /// Makes a change, or says what helps where it may be half done.
    async fn change<Asked>(&self, again: Again, ask: impl Fn(ClusterClient<Calls>) -> Asked) -> Result<Vec<String>, Error>
    where
        Asked: Future<Output = Result<Response<ChangeResponse>, Status>>,
    {
        let advice = match again {
            Again::GoesOn => "ask again to go on",
            Again::Undoes => "see who leads before asking again",
        };
        self.ask_until_done(again, ask).await.map_err(|error| match error {
            Error::Unknown { message } => Error::Unknown { message: format!("{message}; {advice}") },
            error => error,
        })
    }

    /// Asks for a change until it is done. A try may take as long as the change: only its deadline bounds it. While nothing has
    /// begun, as when the new node does not answer, nobody waits longer than for any other call.
    async fn ask_until_done<Asked>(&self, again: Again, ask: impl Fn(ClusterClient<Calls>) -> Asked) -> Result<Vec<String>, Error>
    where
        Asked: Future<Output = Result<Response<ChangeResponse>, Status>>,
    {
        let router = self.client.router();
        let deadline = deadline_in(self.change_deadline);
        let mut patience = deadline.min(self.client.deadline());
        let mut retry = Retry::new(router.random_u64());
        let mut may_be_under_way = false;
        loop {
            let (failed, worked_for) = match self.answering_node(patience).await {
                Err(failed) => (failed, Duration::ZERO),
                Ok(node) => {
                    let asked_at = Instant::now();
                    let failed = match tokio::time::timeout_at(deadline, ask(node.cluster())).await {
                        Ok(Ok(done)) => return Ok(done.into_inner().steps),
                        Ok(Err(status)) => Failed::from(status),
                        Err(_) => Failed::Lost("the change did not end in time".to_owned()),
                    };
                    router.note(&self.target, node.address(), &failed);
                    (failed, asked_at.elapsed())
                }
            };
            if let Some(failure) = failed.final_answer() {
                return Err(final_error(failure, may_be_under_way));
            }
            may_be_under_way |= !failed.is_not_applied();
            // A try that has waited long for a node to catch up has got somewhere, too.
            if !failed.is_not_applied() || worked_for > HELD_UP_MAX {
                patience = deadline.min(deadline_in(HELD_UP_MAX.max(self.client.call_deadline())));
            }
            if (may_be_under_way && again == Again::Undoes) || !retry.wait(&failed, patience).await {
                return Err(failed.at_the_deadline(may_be_under_way));
            }
        }
    }

    /// A node that has just answered: a change that was sent to one that hangs would be unknown, though all others could make it.
    async fn answering_node(&self, deadline: Instant) -> Result<Arc<Node>, Failed> {
        let router = self.client.router();
        let asked = |node: Arc<Node>| async move { router.status_of(node.address()).await.map(|_| node) };
        let answered = router.try_once(router.attempt_timeout(), &self.target, deadline, asked).await;
        answered.map_err(|failed| if failed.is_not_applied() { failed } else { Failed::NotSent(failed.message().to_owned()) })
    }
}
