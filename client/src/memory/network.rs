//! In-process connections. Each has its own server, and a relay task that is aborted to cut the connection.

use std::io;
use std::sync::Arc;

use cairn_api::MESSAGE_BYTES_MAX;
use cairn_api::v1::cluster_server::ClusterServer;
use cairn_api::v1::consumers_server::ConsumersServer;
use cairn_api::v1::journal_server::JournalServer;
use cairn_api::v1::snapshots_server::SnapshotsServer;
use cairn_api::v1::streams_server::StreamsServer;
use tokio::io::DuplexStream;
use tonic::transport::Server;

use super::cluster_service::ClusterService;
use super::cluster_state::ClusterState;
use super::consumers_service::ConsumersService;
use super::journal_service::JournalService;
use super::snapshot_service::SnapshotService;
use super::streams_service::StreamsService;
use crate::transport::connector::{Connecting, Io};

/// Buffer size of each pipe.
const PIPE_BYTES: usize = 256 * 1024;

pub(super) fn connect(cluster: Arc<ClusterState>, address: &str) -> Connecting {
    let node = cluster.node_at(address).filter(|node| !cluster.is_stopped(*node));
    Box::pin(async move {
        let Some(node) = node else {
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, "there is no node at this address"));
        };
        let (client, client_side) = tokio::io::duplex(PIPE_BYTES);
        let (server_side, server) = tokio::io::duplex(PIPE_BYTES);
        let wire = tokio::spawn(relay(client_side, server_side));
        cluster.connected(node, wire.abort_handle());
        tokio::spawn(serve(cluster, node, server));
        Ok(Box::new(client) as Box<dyn Io>)
    })
}

/// Relays bytes in both directions. Aborting this task cuts the connection.
async fn relay(mut client: DuplexStream, mut server: DuplexStream) {
    // Both ends observe the close, whatever its cause.
    drop(tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, PIPE_BYTES, PIPE_BYTES).await);
}

async fn serve(cluster: Arc<ClusterState>, node: u16, connection: DuplexStream) {
    let journal = JournalService { cluster: cluster.clone(), node };
    let snapshots = SnapshotService { cluster: cluster.clone(), node };
    let streams = StreamsService { cluster: cluster.clone() };
    let cluster_service = ClusterService { cluster, node };
    let one = futures::stream::iter([Ok::<_, io::Error>(connection)]);
    let served = Server::builder()
        .add_service(JournalServer::new(journal).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(SnapshotsServer::new(snapshots).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(StreamsServer::new(streams))
        .add_service(ClusterServer::new(cluster_service))
        .add_service(ConsumersServer::new(ConsumersService))
        .serve_with_incoming(one)
        .await;
    if let Err(error) = served {
        tracing::debug!(%error, "in-memory connection closed");
    }
}
