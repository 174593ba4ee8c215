//! One node as the client sees it: its address, its connections and its pipelines.
//!
//! Four connections, made when first needed: one for requests and answers, one for streams that end, two for follows, which may stand
//! still for long. So a reader who stands still never holds up an acknowledgement, nor a follow a recovery; and on each connection there
//! is room for as many streams as a node serves at once, also if none of them is read. A follow has little: there may be many for long.
//! The first follows of whole shards, which must keep up with all writers from afar, have as much as a replay, on the second of those.
//! Streams that have ended at the node keep their room until they are read or dropped: a gibibyte of those holds up all other reads.
//! Short reads have a pipeline of their own, among the streams that end: no acknowledgement waits behind their events.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cairn_api::MESSAGE_BYTES_MAX;
use cairn_api::v1::cluster_client::ClusterClient;
use cairn_api::v1::journal_client::JournalClient;
use cairn_api::v1::pipeline_response::response;
use cairn_api::v1::snapshots_client::SnapshotsClient;
use cairn_api::v1::{Reason, ShortAnswer};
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
use crate::routing::attempt::Failed;
use crate::transport::connector::{Address, Calls, Connector, OfCluster, connect};
use crate::transport::pipeline::{Answer, IsDeposed, Pipeline, RequestKind};
use crate::transport::read_limiter::ReadTurns;

/// The question of the keep-alive waits behind all that the link has buffered of a try, and nothing else counts as a sign of life.
fn keep_alive_timeout(attempt_timeout: Duration) -> Duration {
    if attempt_timeout > KEEP_ALIVE_INTERVAL + KEEP_ALIVE_TIMEOUT {
        attempt_timeout.min(KEEP_ALIVE_TIMEOUT_MAX)
    } else {
        KEEP_ALIVE_TIMEOUT
    }
}

/// A node's connections.
pub(crate) struct Node {
    address: String,
    made: Instant,
    calls: Calls,
    streams: Calls,
    follows: Calls,
    wide_follows: Calls,
    wide_follow_places: Arc<Semaphore>,
    pipeline: Mutex<Option<Pipeline>>,
    short_reads: Mutex<Option<Pipeline>>,
    short_read_turns: ReadTurns,
    attempt_timeout: Duration,
    is_deposed: IsDeposed,
    /// Ends with the runtime on which the connections' tasks run.
    witness: AbortOnDropHandle<()>,
}

impl Node {
    pub(crate) fn new(
        address: &Address,
        connector: &Arc<dyn Connector>,
        cluster: &OfCluster,
        attempt_timeout: Duration,
        is_deposed: IsDeposed,
    ) -> Result<Arc<Self>, Error> {
        let host_and_port = &address.host_and_port;
        let endpoint = Endpoint::from_shared(format!("http://{host_and_port}"))
            .map_err(|error| Error::Invalid { message: format!("address {host_and_port:?}: {error}") })?
            .max_frame_size(FRAME_BYTES)
            // What still comes for streams that their readers have dropped counts, for all of a connection's life.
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
            InterceptedService::new(channel, cluster.clone())
        };
        Ok(Arc::new(Self {
            address: host_and_port.clone(),
            made: Instant::now(),
            calls: channel(STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES),
            streams: channel(STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES),
            follows: channel(FOLLOW_WINDOW_BYTES, FOLLOWS_CONNECTION_WINDOW_BYTES),
            wide_follows: channel(STREAM_WINDOW_BYTES, STREAM_WINDOW_BYTES * WIDE_FOLLOWS_MAX),
            wide_follow_places: Arc::new(Semaphore::new(WIDE_FOLLOWS_MAX as usize)),
            pipeline: Mutex::new(None),
            short_reads: Mutex::new(None),
            short_read_turns: ReadTurns::new(),
            attempt_timeout,
            is_deposed,
            witness: AbortOnDropHandle::new(tokio::spawn(std::future::pending())),
        }))
    }

    /// False once the runtime on which it was made has ended: its connections are never made again.
    pub(crate) fn is_usable(&self) -> bool {
        !self.witness.is_finished()
    }

    pub(crate) fn age(&self) -> Duration {
        self.made.elapsed()
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Does something that does not wait with the pipeline of this node; with a new one if there is none or it broke.
    pub(crate) fn with_pipeline<T>(&self, action: impl FnOnce(&Pipeline) -> T) -> T {
        self.with_open(&self.pipeline, &self.calls, action)
    }

    /// Asks for the whole of a replay or a recovery in one answer, which may be declined. Its call has `call_deadline` in all.
    pub(crate) async fn read_short(
        &self,
        kind: RequestKind,
        request: &impl prost::Message,
        call_deadline: Duration,
    ) -> Result<ShortAnswer, Failed> {
        let try_time = self.attempt_timeout.min(call_deadline);
        let Some(_turn) = self.short_read_turns.take(try_time).await else { return Ok(ShortAnswer::default()) };
        let body = request.encode_to_vec().into();
        short_answer(self.with_open(&self.short_reads, &self.streams, |pipeline| pipeline.call(kind, body)).await)
    }

    fn with_open<T>(&self, pipeline: &Mutex<Option<Pipeline>>, calls: &Calls, action: impl FnOnce(&Pipeline) -> T) -> T {
        let mut pipeline = pipeline.lock().unwrap_or_else(PoisonError::into_inner);
        match &*pipeline {
            Some(open) if !open.is_closed() => action(open),
            _ => action(pipeline.insert(Pipeline::open(calls.clone(), self.attempt_timeout, self.is_deposed.clone()))),
        }
    }

    /// A request that tells the server how long this try is waited for.
    pub(crate) fn request<M>(&self, message: M) -> tonic::Request<M> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.attempt_timeout);
        request
    }

    pub(crate) fn journal(&self) -> JournalClient<Calls> {
        JournalClient::new(self.calls.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn journal_streams(&self) -> JournalClient<Calls> {
        JournalClient::new(self.streams.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn follows(&self) -> JournalClient<Calls> {
        JournalClient::new(self.follows.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// For a follow that brings much, if there is a place: that is to be kept for as long as its stream.
    pub(crate) fn wide_follows(&self) -> Option<(JournalClient<Calls>, OwnedSemaphorePermit)> {
        let place = self.wide_follow_places.clone().try_acquire_owned().ok()?;
        Some((JournalClient::new(self.wide_follows.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX), place))
    }

    pub(crate) fn snapshots(&self) -> SnapshotsClient<Calls> {
        SnapshotsClient::new(self.calls.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn snapshot_streams(&self) -> SnapshotsClient<Calls> {
        SnapshotsClient::new(self.streams.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn cluster(&self) -> ClusterClient<Calls> {
        ClusterClient::new(self.calls.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

fn short_answer(answer: Answer) -> Result<ShortAnswer, Failed> {
    match answer {
        Ok(response::Kind::Short(answer)) => Ok(answer),
        Ok(_) => Err(Failed::Lost("an answer of another kind".to_owned())),
        // So says a node that knows no short reads. What is wrong indeed the call will tell.
        Err(Failed::Answered(failure)) if failure.reason() == Reason::Invalid => Ok(ShortAnswer::default()),
        Err(failed) => Err(failed),
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({})", self.address)
    }
}

/// One try of a call that sends a message, for the router to make at any node, as often as it takes.
pub(crate) fn tries<M: Clone, Answer, Sent: Future<Output = Result<tonic::Response<Answer>, tonic::Status>>>(
    message: M,
    send: impl Fn(Arc<Node>, tonic::Request<M>) -> Sent,
) -> impl Fn(Arc<Node>) -> Try<Sent, Answer> {
    move |node| {
        let request = node.request(message.clone());
        send(node, request).map(|answer| Ok(answer?.into_inner()))
    }
}

type Try<Sent, Answer> = Map<Sent, fn(<Sent as Future>::Output) -> Result<Answer, Failed>>;
