//! The gRPC server of the client port (public services, HTTP/2 limits, health checks, reflection).

use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_api::v1::addresses_server::AddressesServer;
use cairn_api::v1::backup_server::BackupServer;
use cairn_api::v1::cluster_server::ClusterServer;
use cairn_api::v1::consumers_server::ConsumersServer;
use cairn_api::v1::erasure_server::ErasureServer;
use cairn_api::v1::journal_server::JournalServer;
use cairn_api::v1::maintenance_server::MaintenanceServer;
use cairn_api::v1::snapshots_server::SnapshotsServer;
use cairn_api::v1::sources_server::SourcesServer;
use cairn_api::v1::streams_server::StreamsServer;
use cairn_api::v1::{Failure, Reason};
use cairn_api::{CLUSTER_ID_METADATA, MESSAGE_BYTES_MAX, SHARDS_METADATA};
use futures::TryStreamExt;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::service::{Interceptor, InterceptorLayer};
use tonic::transport::Server;
use tonic::{Request, Status};
use tower::util::MapResponseLayer;

use super::backup::BackupService;
use super::cluster::ClusterService;
use super::consumers::ConsumersService;
use super::journal::JournalService;
use super::maintenance::MaintenanceService;
use super::snapshots::SnapshotsService;
use super::sources::SourcesService;
use super::streams::StreamsService;
use crate::access::{AccessLayer, Rechecked};
use crate::core::Core;
use crate::error::rpc_error;
use crate::limits::memory::{BudgetLayer, MeteredConnection};
use crate::maintenance::purge::Purges;
use crate::network::{Acceptor, keep_serving};
use crate::runtime::client_threads::ClientThreads;
use crate::runtime::resources::Resources;
use crate::settings::LimitSettings;
use crate::telemetry::grpc_health;

/// HTTP/2 flow-control windows per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Maximum HTTP/2 frame size. Larger frames save system calls, but much larger ones would need a new read buffer each time.
const FRAME_BYTES: u32 = 64 * 1024;
/// Concurrent RPCs and pipelines per connection, in addition to subscriptions and replays.
const CALLS_PER_CONNECTION_MAX: usize = 1024;
/// Limit on a reflection request, which holds one name.
const REFLECTION_BYTES_MAX: usize = 4 * 1024;
/// Limit on streams reset because of client errors. Beyond it the connection is closed.
const RESET_STREAMS_MAX: usize = 64;

/// The HTTP/2 stream limit per connection. A stream over the limit would wait silently and block those behind it. So the limit
/// covers everything that the node admits, and excess requests get an explicit error.
fn streams_per_connection_max(limits: &LimitSettings) -> u32 {
    let reading_or_waiting = limits.replays_max.saturating_mul(2);
    let streams = limits.follows_max.saturating_add(reading_or_waiting).saturating_add(CALLS_PER_CONNECTION_MAX);
    u32::try_from(streams).unwrap_or(u32::MAX)
}

/// Serves the client port until the node's streams have ended.
pub(crate) fn spawn(
    mut port: Acceptor,
    core: Arc<Core>,
    purges: Arc<Purges>,
    readiness: watch::Receiver<Vec<NotReady>>,
    threads: ClientThreads,
    resources: &Resources,
) {
    let (reporter, health) = tonic_health::server::health_reporter();
    let (stopping, budget) = (core.stopping.clone(), Arc::clone(&core.limits.memory));
    resources.track(grpc_health::report(reporter, readiness, core.stopping.clone()));
    port.await_authentication(core.gate.is_some());
    port.explain_refusals(&core.own.client_address);
    let limits = &core.settings.limits;
    let mut server = Server::builder()
        .max_concurrent_streams(Some(streams_per_connection_max(limits)))
        .http2_max_header_list_size(Some(limits.header_bytes_max))
        .http2_keepalive_interval(Some(Duration::from_millis(limits.keepalive_interval_ms)))
        .http2_keepalive_timeout(Some(Duration::from_millis(limits.keepalive_timeout_ms)))
        // Rapid-reset protection: beyond this the connection is closed. After a pause of this node, all of a client's RPCs may
        // have been cancelled.
        .http2_max_pending_accept_reset_streams(Some(CALLS_PER_CONNECTION_MAX))
        .http2_max_local_error_reset_streams(Some(RESET_STREAMS_MAX))
        .initial_stream_window_size(Some(STREAM_WINDOW_BYTES))
        .initial_connection_window_size(Some(CONNECTION_WINDOW_BYTES))
        .max_frame_size(Some(FRAME_BYTES))
        // Before access control, or a client that meets another cluster would blame its credentials.
        .layer(InterceptorLayer::new(for_this_cluster(&core)))
        .layer(AccessLayer(core.gate.clone()))
        .layer(crate::limits::decode_permits::layer())
        .layer(BudgetLayer)
        .layer(tower::layer::layer_fn(Rechecked))
        .layer(MapResponseLayer::new(with_reason));
    let cluster = ClusterService::new(Arc::clone(&core), purges);
    let router = server
        .add_service(health)
        // Many tools know only the older version of the protocol.
        .add_service(reflection().build_v1().expect("the schema is valid").max_decoding_message_size(REFLECTION_BYTES_MAX))
        .add_service(reflection().build_v1alpha().expect("the schema is valid").max_decoding_message_size(REFLECTION_BYTES_MAX))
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
        .add_service(
            StreamsServer::new(StreamsService { core: Arc::clone(&core) })
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(SourcesServer::new(SourcesService { core: Arc::clone(&core) }).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(ConsumersServer::new(ConsumersService { core: Arc::clone(&core) }))
        .add_service(
            MaintenanceServer::new(MaintenanceService { core: Arc::clone(&core) }).max_decoding_message_size(MESSAGE_BYTES_MAX),
        )
        .add_service(BackupServer::new(BackupService { core: Arc::clone(&core) }))
        .add_service(ErasureServer::new(cluster.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(AddressesServer::new(cluster.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(ClusterServer::new(cluster).max_decoding_message_size(MESSAGE_BYTES_MAX));
    let connections = port.into_stream().map_ok(move |connection| MeteredConnection::new(connection, &budget));
    let serving = router.serve_with_incoming_shutdown(connections, stopping.clone().cancelled_owned());
    resources.track(threads.run(keep_serving("client", serving, stopping, resources.failed.clone()), resources.stop.clone()));
}

fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(cairn_api::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// Rejects requests for another cluster, from clients that knew a different node at this address. Rejects all of them
/// while the data directory is in doubt, so that no client learns the wrong cluster.
fn for_this_cluster(core: &Arc<Core>) -> impl Interceptor + Clone + use<> {
    let (id, shards) = (core.identity.cluster_id.to_string(), core.settings.cluster.shard_count().to_string());
    let (address, core) = (core.own.client_address.clone(), Arc::clone(core));
    move |request: Request<()>| {
        core.check_directory()?;
        let other = |key, own: &str| request.metadata().get(key).filter(|expected| *expected != own);
        let message = match (other(CLUSTER_ID_METADATA, &id), other(SHARDS_METADATA, &shards)) {
            (Some(expected), _) => {
                format!("the node at {address} belongs to cluster {id}, but the request is for cluster {expected:?}")
            }
            (_, Some(expected)) => format!(
                "the node at {address} belongs to cluster {id} with {shards} shards, but the request expects {expected:?}"
            ),
            (None, None) => return Ok(request),
        };
        Err(Failure::new(Reason::Unavailable, message).into())
    }
}

/// Adds failure details to tonic's rejection of an undecodable request, so that it looks like a handler's error.
fn with_reason(response: http::Response<Body>) -> http::Response<Body> {
    // The status is in the headers only in a trailers-only response.
    let refused = Status::from_header_map(response.headers()).filter(|status| status.details().is_empty());
    match refused.as_ref().and_then(rpc_error::from_decode_status) {
        Some(failure) => Status::from(failure).into_http(),
        None => response,
    }
}
