//! The client port: the public services behind their limits, and gRPC health. And what all gRPC ports of a node have in common.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_api::v1::cluster_server::ClusterServer;
use cairn_api::v1::journal_server::JournalServer;
use cairn_api::v1::snapshots_server::SnapshotsServer;
use cairn_api::v1::{Failure, Reason};
use cairn_api::{CLUSTER_ID_METADATA, MESSAGE_BYTES_MAX, SHARDS_METADATA};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::service::{Interceptor, InterceptorLayer};
use tonic::transport::Server;
use tonic::{Request, Status};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use tower::util::MapResponseLayer;

use crate::error::Failed;
use crate::lifecycle::shutdown::Begun;
use crate::network::{Guard, GuardSettings};
use crate::rpc_error;
use crate::service::{ClusterService, JournalService, SnapshotsService};
use crate::settings::LimitSettings;
use crate::shards::Core;

/// Bytes that a client may have on their way in one stream, and in one connection.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Largest frame that a client may send, in bytes: fewer system calls for a large request, and not so large that the memory which one is
/// read into is new each time.
const FRAME_BYTES: u32 = 64 * 1024;
/// Calls and pipelines of one connection at the same time, beside follows and replays.
const CALLS_PER_CONNECTION_MAX: usize = 1024;
/// Streams that are reset here for what a client has sent; beyond it the connection is closed.
const RESET_STREAMS_MAX: usize = 64;
/// A connection that takes nothing is kept for so long, or for as long as one that does not answer its pings.
const STALL_MIN: Duration = Duration::from_secs(60);

/// How a port of this node is guarded.
pub(crate) fn guard_settings(limits: &LimitSettings, cut: &CancellationToken) -> GuardSettings {
    GuardSettings {
        connections_max: limits.connections_max,
        handshake_deadline: Duration::from_millis(limits.handshake_deadline_ms),
        stall_max: STALL_MIN.max(Duration::from_millis(limits.keepalive_interval_ms.saturating_add(limits.keepalive_timeout_ms))),
        cut: cut.clone(),
    }
}

/// Streams of one connection at the same time. One more would wait, silently and with all that comes behind it, until another one ends: so
/// there is room for everything that the node takes, and what is too much hears why it is refused.
fn streams_per_connection_max(limits: &LimitSettings) -> u32 {
    let reading_or_waiting = limits.replays_max.saturating_mul(2);
    let streams = limits.follows_max.saturating_add(reading_or_waiting).saturating_add(CALLS_PER_CONNECTION_MAX);
    u32::try_from(streams).unwrap_or(u32::MAX)
}

/// Serves the client port until the node's streams have ended.
pub(crate) fn spawn(port: Guard, core: Arc<Core>, readiness: watch::Receiver<Vec<NotReady>>, begun: &Begun) {
    let (reporter, health) = tonic_health::server::health_reporter();
    let stopping = core.stopping.clone();
    begun.track(report_health(reporter, readiness, core.stopping.clone()));
    let limits = &core.settings.limits;
    let mut server = Server::builder()
        .max_concurrent_streams(Some(streams_per_connection_max(limits)))
        .http2_max_header_list_size(Some(limits.header_bytes_max))
        .http2_keepalive_interval(Some(Duration::from_millis(limits.keepalive_interval_ms)))
        .http2_keepalive_timeout(Some(Duration::from_millis(limits.keepalive_timeout_ms)))
        // Beyond it the connection is closed (rapid reset). After a pause of this node all its calls may have been given up.
        .http2_max_pending_accept_reset_streams(Some(CALLS_PER_CONNECTION_MAX))
        .http2_max_local_error_reset_streams(Some(RESET_STREAMS_MAX))
        .initial_stream_window_size(Some(STREAM_WINDOW_BYTES))
        .initial_connection_window_size(Some(CONNECTION_WINDOW_BYTES))
        .max_frame_size(Some(FRAME_BYTES))
        .layer(InterceptorLayer::new(for_this_cluster(&core)))
        .layer(MapResponseLayer::new(with_reason));
    let router = server
        .add_service(health)
        .add_service(
            JournalServer::new(JournalService { core: Arc::clone(&core) })
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(
            SnapshotsServer::new(SnapshotsService { core: Arc::clone(&core) })
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(ClusterServer::new(ClusterService::new(core)).max_decoding_message_size(MESSAGE_BYTES_MAX));
    let serving = router.serve_with_incoming_shutdown(port.into_stream(), stopping.clone().cancelled_owned());
    begun.track(keep_serving("client", serving, stopping, begun.failed.clone()));
}

/// Serves a port until `stop`. The node cannot go on with one that ends before.
pub(crate) async fn keep_serving(
    port: &'static str,
    serving: impl Future<Output = Result<(), tonic::transport::Error>>,
    stop: CancellationToken,
    failed: watch::Sender<Option<Failed>>,
) {
    let served = serving.await;
    if !stop.is_cancelled() {
        let reason = served.err().map_or_else(|| "it ended".to_owned(), |error| error.to_string());
        Failed::Port { port, reason }.tell(&failed);
    }
}

/// Refuses calls that are meant for another cluster: their callers knew somebody else at this address.
fn for_this_cluster(core: &Core) -> impl Interceptor + Clone + use<> {
    let (id, shards) = (core.identity.cluster_id.to_string(), core.settings.cluster.shards.to_string());
    let address = core.own.client_address.clone();
    move |request: Request<()>| {
        let other = |key, own: &str| request.metadata().get(key).filter(|meant| *meant != own);
        let message = match (other(CLUSTER_ID_METADATA, &id), other(SHARDS_METADATA, &shards)) {
            (Some(meant), _) => format!("the node at {address} is of cluster {id}, and not of cluster {meant:?}, which is meant"),
            (_, Some(meant)) => format!("the node at {address} is of cluster {id} with {shards} shards, and {meant:?} are meant"),
            (None, None) => return Ok(request),
        };
        Err(Failure::new(Reason::Unavailable, message).into())
    }
}

/// Gives the answer to a request that could not be read the form of all others. No handler was asked: those answer in that form.
fn with_reason(response: http::Response<Body>) -> http::Response<Body> {
    // Only where nothing but a status comes back does it stand in the headers.
    let refused = Status::from_header_map(response.headers()).filter(|status| status.details().is_empty());
    match refused.as_ref().and_then(rpc_error::of_unread) {
        Some(failure) => Status::from(failure).into_http(),
        None => response,
    }
}

/// Keeps gRPC health as the node's readiness is: of the node as a whole, under the empty name.
async fn report_health(reporter: HealthReporter, mut readiness: watch::Receiver<Vec<NotReady>>, stopping: CancellationToken) {
    loop {
        let status = if readiness.borrow_and_update().is_empty() { ServingStatus::Serving } else { ServingStatus::NotServing };
        reporter.set_service_status("", status).await;
        tokio::select! {
            biased;
            () = stopping.cancelled() => {
                reporter.set_service_status("", ServingStatus::NotServing).await;
                return;
            }
            changed = readiness.changed() => if changed.is_err() { return },
        }
    }
}
