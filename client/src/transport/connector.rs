//! Pluggable transport, so that the same client runs over TCP, an embedded node's in-process pipe or a simulated network.

use std::fmt;
use std::future::Future;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_api::{CLUSTER_ID_METADATA, FORWARD_METADATA, REASON_METADATA, SHARDS_METADATA};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::metadata::{AsciiMetadataValue, BinaryMetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::token::Token;

/// A bidirectional byte stream that can carry a connection.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// The future returned by [`Connector::connect`].
pub type Connecting = BoxFuture<'static, io::Result<Box<dyn Io>>>;

/// Opens connections to nodes. Set one with [`Builder::connector`](crate::Builder::connector).
///
/// This trait is implemented for every `Fn(String) -> impl Future<Output = io::Result<impl Io>>`.
pub trait Connector: Send + Sync + 'static {
    /// Connects to `address` (`host:port`).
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

/// A gRPC channel to one address.
pub(crate) type RpcChannel = InterceptedService<Channel, Headers>;

/// The cluster's identity, which each request carries once it is known. If an address is reassigned to another cluster, that
/// cluster rejects the request, so data never crosses between clusters.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterIdentity(pub(crate) Arc<OnceLock<KnownCluster>>);

/// The immutable properties of a cluster.
#[derive(Debug)]
pub(crate) struct KnownCluster {
    pub(crate) id: String,
    pub(crate) shards: u16,
}

/// The metadata of every request on a channel.
#[derive(Clone, Debug)]
pub(crate) struct Headers {
    pub(crate) cluster: ClusterIdentity,
    /// Asks the node to relay commands to their leaders.
    pub(crate) forward: bool,
    pub(crate) token: Option<Arc<Token>>,
    pub(crate) reason: Option<BinaryMetadataValue>,
}

impl Interceptor for Headers {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.token {
            request.metadata_mut().insert("authorization", token.header());
        }
        if let Some(reason) = &self.reason {
            request.metadata_mut().insert_bin(REASON_METADATA, reason.clone());
        }
        if self.forward {
            request.metadata_mut().insert(FORWARD_METADATA, AsciiMetadataValue::from_static("true"));
        }
        let Some(KnownCluster { id, shards }) = self.cluster.0.get() else { return Ok(request) };
        if let Ok(id) = AsciiMetadataValue::try_from(id) {
            request.metadata_mut().insert(CLUSTER_ID_METADATA, id);
        }
        request.metadata_mut().insert(SHARDS_METADATA, (*shards).into());
        Ok(request)
    }
}

/// A node's address and its origin.
#[derive(Clone, Debug)]
pub(crate) struct Address {
    pub(crate) host_and_port: String,
    /// The cluster advertised this address. The user did not configure it and may not recognize it, for example behind port
    /// forwarding.
    pub(crate) is_advertised: bool,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host_and_port, if self.is_advertised { ", which the cluster advertises" } else { "" })
    }
}

/// The TLS settings of the client and a node do not fit, so trying again will not help. It travels inside an [`io::Error`].
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct TlsMismatch(pub(crate) String);

impl From<TlsMismatch> for io::Error {
    fn from(mismatch: TlsMismatch) -> Self {
        Self::other(mismatch)
    }
}

/// The connection attempt failed, so nothing was sent. Looked up in an error's source chain to distinguish this from a lost
/// response.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to {address}: {error}")]
pub(crate) struct NotConnected {
    address: Address,
    #[source]
    error: io::Error,
}

impl NotConnected {
    /// Whether the TLS settings of the client and the node do not fit.
    pub(crate) fn is_tls_mismatch(&self) -> bool {
        self.error.get_ref().is_some_and(|cause| cause.is::<TlsMismatch>())
    }
}

/// Opens a connection for a channel, with a timeout.
pub(crate) async fn connect(
    connector: Arc<dyn Connector>,
    address: Address,
    timeout: Duration,
) -> Result<TokioIo<Box<dyn Io>>, NotConnected> {
    // Catch panics: this runs in the channel's only task, which is never restarted.
    let connecting = AssertUnwindSafe(async { connector.connect(address.host_and_port.clone()).await }).catch_unwind();
    let connecting = connecting.map(|ended| ended.unwrap_or_else(|_| Err(io::Error::other("the connector panicked"))));
    let connected = tokio::time::timeout(timeout, connecting).await;
    let connected = connected.unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out")));
    connected.map(TokioIo::new).map_err(|error| NotConnected { address, error })
}

/// The failure to connect that caused `error`, if any.
pub(crate) fn not_connected<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a NotConnected> {
    std::iter::successors(Some(error), |error| error.source()).find_map(|error| error.downcast_ref())
}
