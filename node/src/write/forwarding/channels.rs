//! Forwarding connections: one per peer, apart from Raft's, so that client traffic never delays a heartbeat or an append.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_api::v1::{Failure, PurgeRequest, PurgeResponse, Reason, StatusRequest, StatusResponse};
use cairn_raft::{NodeInfo, PeerConnector, Peers};
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::MESSAGE_BYTES_MAX;
use crate::network::proto::forwarding_client::ForwardingClient;
use crate::network::proto::{EncodedBatch, GroupRequest, GroupResponse, MemberRequest, Timings};

/// Timeout for connecting and receiving the response headers.
const OPEN_MAX: Duration = Duration::from_secs(2);

/// The forwarding connections of a node, by peer address.
pub(crate) struct Channels {
    peers: Arc<Peers>,
    connector: Arc<dyn PeerConnector>,
    channels: Mutex<BTreeMap<String, Channel>>,
}

impl Channels {
    pub(crate) fn new(peers: Arc<Peers>, connector: Arc<dyn PeerConnector>) -> Arc<Self> {
        Arc::new(Self { peers, connector, channels: Mutex::default() })
    }

    /// Another member's view of the cluster.
    pub(crate) async fn status_of(&self, node: &NodeInfo) -> Result<StatusResponse, Failure> {
        let status = self.call(node, StatusRequest {}, |mut client, request| async move { client.status(request).await });
        status.await.map_err(|status| {
            let why = status.message();
            Failure::new(Reason::Unavailable, format!("cannot get the status of node {} from its peer port: {why}", node.node_id))
        })
    }

    /// Another member's latency histograms, if it responds.
    pub(crate) async fn timings_of(&self, node: &NodeInfo) -> Option<Timings> {
        self.call(node, StatusRequest {}, |mut client, request| async move { client.timings(request).await }).await.ok()
    }

    /// Starts or polls a purge on another member.
    pub(crate) async fn purge(&self, node: &NodeInfo, request: PurgeRequest) -> Result<PurgeResponse, Failure> {
        let progress = self.call(node, request, |mut client, request| async move { client.purge(request).await }).await;
        progress
            .map_err(|status| Failure::new(Reason::Unavailable, format!("peer port {}: {}", node.peer_address, status.message())))
    }

    /// Sends a request to the coordinator of a consumer group.
    pub(crate) async fn manage_group(&self, node: &NodeInfo, request: GroupRequest) -> Result<GroupResponse, Failure> {
        let response = self.call(node, request, |mut client, request| async move { client.manage_group(request).await }).await;
        response.map_err(|status| from_coordinator(&status, Reason::Unknown))
    }

    /// Relays a member of a consumer group to its coordinator.
    pub(crate) async fn consume(
        &self,
        node: &NodeInfo,
        requests: BoxStream<'static, MemberRequest>,
    ) -> Result<BoxStream<'static, Result<EncodedBatch, Failure>>, Failure> {
        let failed = |status| from_coordinator(&status, Reason::Unavailable);
        let open = |mut client: ForwardingClient<Channel>, request| async move { client.consume(request).await }.boxed();
        Ok(self.call(node, MemberRequests(requests), open).await.map_err(failed)?.map_err(failed).boxed())
    }

    /// Starts an RPC of the forwarding service.
    pub(super) async fn call<M, R, Sent: Future<Output = Result<Response<R>, Status>>>(
        &self,
        node: &NodeInfo,
        message: M,
        send: impl FnOnce(ForwardingClient<Channel>, Request<M>) -> Sent,
    ) -> Result<R, Status> {
        let client = |channel| ForwardingClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        self.call_on(node, message, |channel, request| send(client(channel), request)).await
    }

    /// Starts an RPC. After a failure the next one uses a new connection, because this one may lead to the wrong node or nowhere.
    pub(crate) async fn call_on<M, R, Sent: Future<Output = Result<Response<R>, Status>>>(
        &self,
        node: &NodeInfo,
        message: M,
        send: impl FnOnce(Channel, Request<M>) -> Sent,
    ) -> Result<R, Status> {
        let address = self.peers.address_of(node);
        let channel = self.channel(&address)?;
        let response = tokio::time::timeout(OPEN_MAX, send(channel, self.peers.request_to(node, message))).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("the node did not respond in time")));
        if response.as_ref().is_err_and(|status| Failure::from_status(status).is_none()) {
            self.lock().remove(&address);
        }
        response.map(Response::into_inner)
    }

    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = self.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.connector.channel(address).map_err(Status::invalid_argument)?;
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Channel>> {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A named type, because the compiler cannot prove that a call with a trait object as its stream is `Send`.
struct MemberRequests(BoxStream<'static, MemberRequest>);

impl Stream for MemberRequests {
    type Item = MemberRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<MemberRequest>> {
        self.0.poll_next_unpin(context)
    }
}

/// The coordinator's own failure, or else one with `reason`.
fn from_coordinator(status: &Status, reason: Reason) -> Failure {
    let lost = || Failure::new(reason, format!("no response from the group's coordinator: {}", status.message()));
    Failure::from_status(status).unwrap_or_else(lost)
}

#[cfg(test)]
mod tests {
    use cairn_machine::NodeId;
    use cairn_raft::Identity;
    use uuid::Uuid;

    use super::*;

    /// Its channels are never used, so they never connect.
    struct Unused;

    impl PeerConnector for Unused {
        fn channel(&self, _: &str) -> Result<Channel, String> {
            Ok(Channel::from_static("http://peer.invalid").connect_lazy())
        }
    }

    #[tokio::test]
    async fn connection_outlasts_a_rejection_but_not_a_transport_failure() {
        let identity = Identity { cluster_id: Uuid::nil(), node_id: NodeId(1), instance_id: Uuid::nil() };
        let channels = Channels::new(Peers::new(identity, 1, Arc::new(Unused), None), Arc::new(Unused));
        let (peer_address, client_address) = ("peer:1".to_owned(), "peer:2".to_owned());
        let peer = NodeInfo { node_id: NodeId(2), instance_id: Uuid::nil(), peer_address, client_address };
        for (status, is_kept) in [(Failure::new(Reason::Invalid, "").into(), true), (Status::unavailable(""), false)] {
            let code = status.code();
            let response = channels.call_on(&peer, (), |_, _| async { Err::<Response<()>, _>(status) }).await;
            assert_eq!(response.map_err(|status| status.code()), Err(code));
            assert_eq!(channels.lock().contains_key("peer:1"), is_kept, "{code}");
        }
    }
}
