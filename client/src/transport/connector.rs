//! How the client reaches an address: a part, so that the same client runs over TCP, over an embedded node's in-process pipe and
//! over a simulated network.

use std::fmt;
use std::future::Future;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_api::{CLUSTER_ID_METADATA, SHARDS_METADATA};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Anything that reads and writes.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// A connection being made.
pub type Connecting = BoxFuture<'static, io::Result<Box<dyn Io>>>;

/// Connects to an address.
///
/// Every `Fn(String) -> impl Future<Output = io::Result<impl Io>>` is a connector.
pub trait Connector: Send + Sync + 'static {
    /// Connects to `host:port`.
    fn connect(&self, address: String) -> Connecting;
}

impl<Connect, Connected, Stream> Connector for Connect
where
    Connect: Fn(String) -> Connected + Send + Sync + 'static,
    Connected: Future<Output = io::Result<Stream>> + Send + 'static,
    Stream: Io,
{
    fn connect(&self, address: String) -> Connecting {
        let connecting = self(address);
        Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Io>) })
    }
}

/// Calls to one address.
pub(crate) type Calls = InterceptedService<Channel, OfCluster>;

/// Names the client's cluster in each call, once a node has said which one that is. An address may come to belong to another cluster: that
/// refuses the call, and nothing of one cluster ever gets into the other.
#[derive(Clone, Debug, Default)]
pub(crate) struct OfCluster(pub(crate) Arc<OnceLock<KnownCluster>>);

/// What never changes of a cluster.
#[derive(Debug)]
pub(crate) struct KnownCluster {
    pub(crate) id: String,
    pub(crate) shards: u16,
}

impl Interceptor for OfCluster {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let Some(KnownCluster { id, shards }) = self.0.get() else { return Ok(request) };
        if let Ok(id) = AsciiMetadataValue::try_from(id) {
            request.metadata_mut().insert(CLUSTER_ID_METADATA, id);
        }
        request.metadata_mut().insert(SHARDS_METADATA, (*shards).into());
        Ok(request)
    }
}

/// Where a node is to be reached, and who says so.
#[derive(Clone, Debug)]
pub(crate) struct Address {
    pub(crate) host_and_port: String,
    /// The cluster has named it, and not the user, who may never have heard of it: as behind a forwarded port.
    pub(crate) is_learnt: bool,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host_and_port, if self.is_learnt { ", which the cluster advertises" } else { "" })
    }
}

/// No connection was made, so that nothing was sent: found again in the sources of an error to tell it from a lost answer.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to {address}: {error}")]
pub(crate) struct NotConnected {
    address: Address,
    #[source]
    error: io::Error,
}

/// Connects on behalf of a channel, within a time.
pub(crate) async fn connect(
    connector: Arc<dyn Connector>,
    address: Address,
    timeout: Duration,
) -> Result<TokioIo<Box<dyn Io>>, NotConnected> {
    // It runs in the one task of its channel, which nobody starts again.
    let connecting = AssertUnwindSafe(async { connector.connect(address.host_and_port.clone()).await }).catch_unwind();
    let connecting = connecting.map(|ended| ended.unwrap_or_else(|_| Err(io::Error::other("the connector has panicked"))));
    let connected = tokio::time::timeout(timeout, connecting).await;
    let connected = connected.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "no connection in time")));
    connected.map(TokioIo::new).map_err(|error| NotConnected { address, error })
}

/// Whether an error says that no connection was made.
pub(crate) fn is_not_connected(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| error.source()).any(|error| error.is::<NotConnected>())
}
