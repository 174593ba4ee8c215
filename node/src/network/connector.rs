//! gRPC channels to peers over a [`Network`].

use std::sync::Arc;
use std::time::Duration;

use cairn_raft::limits::PEER_FRAME_BYTES;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Uri};

use super::Network;

/// Connect timeout for peers.
pub(crate) const CONNECT_MAX: Duration = Duration::from_millis(1_000);
/// HTTP/2 flow-control windows per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// HTTP/2 keepalive: the idle time before a ping, and the timeout for its response.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Creates peer channels. They connect lazily and reconnect after a failure.
pub(crate) struct NetworkConnector(pub Arc<dyn Network>);

impl cairn_raft::PeerConnector for NetworkConnector {
    fn channel(&self, address: &str) -> Result<Channel, String> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| format!("{address:?}: {error}"))?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_MAX)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(PEER_FRAME_BYTES)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true);
        let (network, address) = (Arc::clone(&self.0), address.to_owned());
        Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let (network, address) = (Arc::clone(&network), address.clone());
            async move { network.connect(&address).await.map(TokioIo::new) }
        })))
    }
}
