//! The connections and pipelines to one node.
//!
//! There are four lazily opened connections, to avoid head-of-line blocking. A stalled reader never delays an acknowledgment, and
//! a subscription never delays a recovery.
//!
//! - `calls` carries unary RPCs and the command pipeline.
//! - `streams` carries finite streams, and a separate pipeline for inline reads, so that acknowledgments do not queue behind
//!   events.
//! - `follows` carries subscriptions. Their windows are small, because there may be many and they may stall for a long time.
//! - `wide_follows` carries the first shard subscriptions. They get the window of a replay, to keep up with all writers over a
//!   high-latency link.
//!
//! Each connection window covers all the streams that a node serves concurrently, even if none is being read. However, a stream
//! that the node has finished keeps its share until it is read or dropped, and 1 GiB of those blocks all other reads.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cairn_api::v1::addresses_client::AddressesClient;
use cairn_api::v1::backup_client::BackupClient;
use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::consumers_client::ConsumersClient;
use cairn_api::v1::erasure_client::ErasureClient;
use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::maintenance_client::MaintenanceClient;
use cairn_api::v1::pipeline_response::response;
use cairn_api::v1::snapshots_client::SnapshotsClient;
use cairn_api::v1::sources_client::SourcesClient;
use cairn_api::v1::streams_client::StreamsClient;
use cairn_api::v1::{Reason, ShortAnswer, StatusRequest, StatusResponse};
use cairn_api::{MESSAGE_BYTES_MAX, OPEN_TIMEOUT_METADATA, STATUS_OF_METADATA};
use cairn_machine::NodeId;
use futures::FutureExt;
use futures::future::Map;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Endpoint;

use crate::error::Error;
use crate::limits::{
    CONNECT_TIMEOUT, CONNECTION_WINDOW_BYTES, FOLLOW_WINDOW_BYTES, FOLLOWS_CONNECTION_WINDOW_BYTES, FRAME_BYTES,
    KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, KEEP_ALIVE_TIMEOUT_MAX, STREAM_WINDOW_BYTES, WIDE_FOLLOWS_MAX,
};
use crate::transport::attempt::Failed;
use crate::transport::connector::{Address, Connector, Headers, RpcChannel, connect};
use crate::transport::pipeline::{AttemptResult, IsDeposed, Pipeline, RequestKind};
use crate::transport::read_limiter::ReadLimiter;

/// A keep-alive ping queues behind the request data buffered on the link, and only its acknowledgment counts as liveness. Its
/// timeout must therefore grow with the attempt timeout.
fn keep_alive_timeout(attempt_timeout: Duration) -> Duration {
    if attempt_timeout > KEEP_ALIVE_INTERVAL + KEEP_ALIVE_TIMEOUT {
        attempt_timeout.min(KEEP_ALIVE_TIMEOUT_MAX)
    } else {
        KEEP_ALIVE_TIMEOUT
    }
}

/// The connections to one node.
pub(crate) struct Node {
    address: String,
    is_relay: bool,
    created_at: Instant,
    calls: RpcChannel,
    streams: RpcChannel,
    follows: RpcChannel,
    wide_follows: RpcChannel,
    wide_follow_permits: Arc<Semaphore>,
    pipeline: Mutex<Option<Pipeline>>,
    inline_reads: Mutex<Option<Pipeline>>,
    inline_read_limiter: ReadLimiter,
    attempt_timeout: Duration,
    is_deposed: IsDeposed,
    /// An idle task that finishes when the runtime of the connections shuts down.
    runtime_probe: AbortOnDropHandle<()>,
}

impl Node {
    pub(crate) fn new(
        address: &Address,
        connector: &Arc<dyn Connector>,
        headers: &Headers,
        attempt_timeout: Duration,
        is_deposed: IsDeposed,
    ) -> Result<Arc<Self>, Error> {
        let host_and_port = &address.host_and_port;
        let endpoint = Endpoint::from_shared(format!("http://{host_and_port}"))
            // Without this, a node of 0.3.0 would send offsets that record no filter.
            .and_then(|endpoint| endpoint.user_agent(concat!("cairn-client/", env!("CARGO_PKG_VERSION"))))
            .map_err(|error| Error::Invalid { message: format!("address {host_and_port:?}: {error}") })?
            .max_frame_size(FRAME_BYTES)
            // Frames that arrive for dropped streams would count toward this limit for the connection's whole lifetime.
            .http2_max_local_error_reset_streams(None)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(keep_alive_timeout(attempt_timeout));
        let channel = |stream_window_bytes: u32, connection_window_bytes: u32| {
            let (connector, address) = (connector.clone(), address.clone());
            let endpoint = endpoint
                .clone()
                .initial_stream_window_size(stream_window_bytes)
                .initial_connection_window_size(connection_window_bytes);
            let channel = endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
                connect(connector.clone(), address.clone(), CONNECT_TIMEOUT)
            }));
            InterceptedService::new(channel, headers.clone())
        };
        Ok(Arc::new(Self {
            address: host_and_port.clone(),
            is_relay: headers.forward,
            created_at: Instant::now(),
            calls: channel(STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES),
            streams: channel(STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES),
            follows: channel(FOLLOW_WINDOW_BYTES, FOLLOWS_CONNECTION_WINDOW_BYTES),
            wide_follows: channel(STREAM_WINDOW_BYTES, STREAM_WINDOW_BYTES * WIDE_FOLLOWS_MAX),
            wide_follow_permits: Arc::new(Semaphore::new(WIDE_FOLLOWS_MAX as usize)),
            pipeline: Mutex::new(None),
            inline_reads: Mutex::new(None),
            inline_read_limiter: ReadLimiter::new(),
            attempt_timeout,
            is_deposed,
            runtime_probe: AbortOnDropHandle::new(tokio::spawn(std::future::pending())),
        }))
    }

    /// `false` once the runtime that created the channels has shut down. They never reconnect after that.
    pub(crate) fn is_usable(&self) -> bool {
        !self.runtime_probe.is_finished()
    }

    pub(crate) fn age(&self) -> Duration {
        self.created_at.elapsed()
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Whether the node forwards commands on these connections, and so need not lead any shard.
    pub(crate) fn is_relay(&self) -> bool {
        self.is_relay
    }

    /// Requests the status of `member` through this node.
    pub(crate) async fn status_of(&self, member: NodeId) -> Result<StatusResponse, Failed> {
        let mut request = self.unary_request(StatusRequest {});
        request.metadata_mut().insert(STATUS_OF_METADATA, member.0.into());
        Ok(self.cluster().status(request).await?.into_inner())
    }

    /// Runs a non-blocking `action` on the command pipeline, opening a new one if there is none or it has closed.
    pub(crate) fn with_pipeline<T>(&self, action: impl FnOnce(&Pipeline) -> T) -> T {
        self.with_open(&self.pipeline, &self.calls, action)
    }

    /// Inline read: requests a whole replay or recovery in one pipelined response, which the server may decline. `call_deadline`
    /// is the time limit of the whole call.
    pub(crate) async fn read_inline(
        &self,
        kind: RequestKind,
        request: &impl prost::Message,
        call_deadline: Duration,
    ) -> Result<ShortAnswer, Failed> {
        let attempt_time = self.attempt_timeout.min(call_deadline);
        let Some(_permit) = self.inline_read_limiter.take(attempt_time).await else { return Ok(ShortAnswer::default()) };
        let body = request.encode_to_vec().into();
        short_answer(self.with_open(&self.inline_reads, &self.streams, |pipeline| pipeline.call(kind, body)).await)
    }

    fn with_open<T>(&self, pipeline: &Mutex<Option<Pipeline>>, calls: &RpcChannel, action: impl FnOnce(&Pipeline) -> T) -> T {
        let mut pipeline = pipeline.lock().unwrap_or_else(PoisonError::into_inner);
        match &*pipeline {
            Some(open) if !open.is_closed() => action(open),
            _ => action(pipeline.insert(Pipeline::open(calls.clone(), self.attempt_timeout, self.is_deposed.clone()))),
        }
    }

    /// Wraps `message` in a request that opens a stream. The router limits the opening to the attempt timeout. There is no
    /// `grpc-timeout`, because a proxy would apply it to the whole stream.
    pub(crate) fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = self.unary_request(message);
        if let Some(timeout) = request.metadata_mut().remove("grpc-timeout") {
            request.metadata_mut().insert(OPEN_TIMEOUT_METADATA, timeout);
        }
        request
    }

    /// Wraps `message` in a request that carries the attempt timeout.
    pub(crate) fn unary_request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.attempt_timeout);
        request
    }

    pub(crate) fn journal(&self) -> JournalClient<RpcChannel> {
        JournalClient::new(self.calls.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn journal_streams(&self) -> JournalClient<RpcChannel> {
        JournalClient::new(self.streams.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn follows(&self) -> JournalClient<RpcChannel> {
        JournalClient::new(self.follows.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a client for a high-volume subscription, if a permit is free. Hold the permit for the lifetime of the stream.
    pub(crate) fn wide_follows(&self) -> Option<(JournalClient<RpcChannel>, OwnedSemaphorePermit)> {
        let permit = self.wide_follow_permits.clone().try_acquire_owned().ok()?;
        Some((JournalClient::new(self.wide_follows.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX), permit))
    }

    pub(crate) fn reads(&self) -> StreamsClient<RpcChannel> {
        StreamsClient::new(self.streams.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns a client for a subscription to all shards. Hold the permit, if there is one, for the lifetime of the stream.
    pub(crate) fn subscriptions(&self) -> (StreamsClient<RpcChannel>, Option<OwnedSemaphorePermit>) {
        let (channel, permit) = self.widest_follows();
        (StreamsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX), permit)
    }

    /// Like [`Self::subscriptions`], for a member of a consumer group.
    pub(crate) fn consumers(&self) -> (ConsumersClient<RpcChannel>, Option<OwnedSemaphorePermit>) {
        let (channel, permit) = self.widest_follows();
        (ConsumersClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX), permit)
    }

    fn widest_follows(&self) -> (RpcChannel, Option<OwnedSemaphorePermit>) {
        let permit = self.wide_follow_permits.clone().try_acquire_owned().ok();
        (if permit.is_some() { &self.wide_follows } else { &self.follows }.clone(), permit)
    }

    pub(crate) fn groups(&self) -> ConsumersClient<RpcChannel> {
        ConsumersClient::new(self.calls.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn snapshots(&self) -> SnapshotsClient<RpcChannel> {
        SnapshotsClient::new(self.calls.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn snapshot_streams(&self) -> SnapshotsClient<RpcChannel> {
        SnapshotsClient::new(self.streams.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn backup(&self) -> BackupClient<RpcChannel> {
        BackupClient::new(self.calls.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn backup_streams(&self) -> BackupClient<RpcChannel> {
        BackupClient::new(self.streams.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn addresses(&self) -> AddressesClient<RpcChannel> {
        AddressesClient::new(self.calls.clone())
    }

    pub(crate) fn maintenance(&self) -> MaintenanceClient<RpcChannel> {
        MaintenanceClient::new(self.streams.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn sources(&self) -> SourcesClient<RpcChannel> {
        SourcesClient::new(self.streams.clone())
    }

    pub(crate) fn erasure(&self) -> ErasureClient<RpcChannel> {
        ErasureClient::new(self.calls.clone())
    }

    pub(crate) fn cluster(&self) -> ClusterClient<RpcChannel> {
        ClusterClient::new(self.calls.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

fn short_answer(reply: AttemptResult) -> Result<ShortAnswer, Failed> {
    match reply {
        Ok(response::Kind::Short(reply)) => Ok(reply),
        Ok(_) => Err(Failed::Lost("the response type does not match the request".to_owned())),
        // A node without inline reads responds this way. If the request really is invalid, the streaming RPC reports it.
        Err(Failed::Responded(failure)) if failure.reason() == Reason::Invalid => Ok(ShortAnswer::default()),
        Err(failed) => Err(failed),
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.address)
    }
}

/// Builds the attempt closure for a unary RPC that sends `message`. The router calls it once per attempt, with any node.
pub(crate) fn rpc_attempt<M: Clone, Reply, Sent: Future<Output = Result<tonic::Response<Reply>, tonic::Status>>>(
    message: M,
    send: impl Fn(Arc<Node>, tonic::Request<M>) -> Sent,
) -> impl Fn(Arc<Node>) -> RpcAttempt<Sent, Reply> {
    move |node| {
        let request = node.unary_request(message.clone());
        send(node, request).map(|reply| Ok(reply?.into_inner()))
    }
}

type RpcAttempt<Sent, Reply> = Map<Sent, fn(<Sent as Future>::Output) -> Result<Reply, Failed>>;
