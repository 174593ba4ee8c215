//! gRPC floor: an echo server, called with unary RPCs or over one shared stream.
//!
//! The server runs in this process, so the client's CPU time includes it. All requests share one connection.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use futures::Stream;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

use crate::contender::{Contender, Skipped, System, Writer};
use crate::plan::Point;

/// Generated from `proto/echo.proto`.
#[allow(missing_docs, unused_qualifications, clippy::all, reason = "generated")]
mod api {
    tonic::include_proto!("cairn.bench.echo");
}

use api::Ball;
use api::echo_client::EchoClient;
use api::echo_server::EchoServer;

/// Request queue capacity; larger than the number of writers.
const IN_FLIGHT_MAX: usize = 4096;

/// How requests are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Echo {
    /// One RPC per request.
    Unary,
    /// One stream for all requests.
    Stream,
}

#[async_trait(?Send)]
impl Contender for Echo {
    fn name(&self) -> &'static str {
        match self {
            Self::Unary => "echo-unary",
            Self::Stream => "echo-stream",
        }
    }

    fn title(&self) -> &'static str {
        match self {
            Self::Unary => "floor: gRPC echo, unary",
            Self::Stream => "floor: gRPC echo, one stream",
        }
    }

    fn is_system(&self) -> bool {
        false
    }

    fn version(&self) -> Result<String, Skipped> {
        Ok("tonic".to_owned())
    }

    fn skip_reason(&self, point: Point) -> Option<&'static str> {
        point.append().is_none_or(|append| append.batch > 1).then_some(super::FLOOR_REASON)
    }

    async fn start(&self, _: &Path) -> Result<Arc<dyn System>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.context("listen")?;
        let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr()?))?.tcp_nodelay(true);
        let serve = tonic::transport::Server::builder().add_service(EchoServer::new(EchoService));
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let server = tokio::spawn(async move { serve.serve_with_incoming(incoming).await });
        let client = EchoClient::new(endpoint.connect().await.context("connect")?);
        let transport = match self {
            Self::Unary => Transport::Unary(client),
            Self::Stream => Transport::Stream(Arc::new(SharedStream::open(client).await?)),
        };
        Ok(Arc::new(Running { server, transport }))
    }
}

struct EchoService;

#[async_trait]
impl api::echo_server::Echo for EchoService {
    async fn once(&self, request: Request<Ball>) -> Result<Response<Ball>, Status> {
        Ok(Response::new(request.into_inner()))
    }

    type ManyStream = Pin<Box<dyn Stream<Item = Result<Ball, Status>> + Send>>;

    async fn many(&self, request: Request<Streaming<Ball>>) -> Result<Response<Self::ManyStream>, Status> {
        Ok(Response::new(Box::pin(request.into_inner())))
    }
}

#[derive(Clone)]
enum Transport {
    Unary(EchoClient<Channel>),
    Stream(Arc<SharedStream>),
}

/// The shared stream. Responses arrive in request order.
struct SharedStream {
    requests: mpsc::Sender<Ball>,
    waiting: Arc<Mutex<VecDeque<oneshot::Sender<Bytes>>>>,
    response_task: JoinHandle<()>,
}

impl SharedStream {
    async fn open(mut client: EchoClient<Channel>) -> Result<Self> {
        let (requests, queued) = mpsc::channel(IN_FLIGHT_MAX);
        let mut responses = client.many(ReceiverStream::new(queued)).await.context("open a stream")?.into_inner();
        let waiting = Arc::new(Mutex::new(VecDeque::<oneshot::Sender<Bytes>>::new()));
        let take = waiting.clone();
        let response_task = tokio::spawn(async move {
            while let Ok(Some(ball)) = responses.message().await {
                let caller = take.lock().unwrap_or_else(PoisonError::into_inner).pop_front();
                // The writer may have been canceled.
                caller.map(|caller| caller.send(ball.payload));
            }
            take.lock().unwrap_or_else(PoisonError::into_inner).clear();
        });
        Ok(Self { requests, waiting, response_task })
    }

    async fn ask(&self, payload: Bytes) -> Result<Bytes> {
        let permit = self.requests.reserve().await.context("the stream has ended")?;
        let (caller, response) = oneshot::channel();
        {
            // Enqueue and send under one lock to keep both in the same order.
            let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            waiting.push_back(caller);
            permit.send(Ball { payload });
        }
        response.await.context("the stream has ended")
    }
}

impl Drop for SharedStream {
    fn drop(&mut self) {
        self.response_task.abort();
    }
}

struct Running {
    server: JoinHandle<Result<(), tonic::transport::Error>>,
    transport: Transport,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.server.abort();
    }
}

#[async_trait]
impl System for Running {
    fn data_dirs(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    async fn writer(&self, _: &str, _: Duration) -> Result<Box<dyn Writer>> {
        Ok(Box::new(EchoWriter(self.transport.clone())))
    }

    async fn stop(&self) {
        self.server.abort();
    }
}

struct EchoWriter(Transport);

#[async_trait]
impl Writer for EchoWriter {
    async fn append(&mut self, payload: &Bytes, events: usize) -> Result<()> {
        ensure!(events == 1, "the echo floor does not support batches");
        let back = match &mut self.0 {
            Transport::Unary(client) => client.once(Ball { payload: payload.clone() }).await?.into_inner().payload,
            Transport::Stream(one) => one.ask(payload.clone()).await?,
        };
        ensure!(back.len() == payload.len(), "the echo response has the wrong length");
        Ok(())
    }
}
