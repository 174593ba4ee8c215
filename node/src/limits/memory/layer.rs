//! The layer between HTTP/2 and the generated services, which puts the bodies of every call under the budget.
//!
//! Generated code cannot take or return raw bodies, so those of streams travel in the extensions of requests and responses.

use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tower::{Layer, Service};

use super::response::{self, Start};
use super::{Account, ConnectionInfo, Requests, ResponseStream};

/// The methods whose handlers read their own [requests](requests_of).
const CLIENT_STREAMS: [&str; 3] = ["/cairn.v1.Journal/Pipeline", "/cairn.v1.Streams/SaveSnapshot", "/cairn.v1.Consumers/Consume"];
/// Reflection streams its requests too. They are left to tonic, with a small size limit.
const REFLECTION_PREFIX: &str = "/grpc.reflection.";

/// An extension that is taken once. Extensions must be `Clone` and `Sync`.
struct Slot<T>(Arc<Mutex<Option<T>>>);

impl<T> Slot<T> {
    fn new(value: T) -> Self {
        Self(Arc::new(Mutex::new(Some(value))))
    }

    fn take(&self) -> Option<T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl<T> Clone for Slot<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

/// The account of a call's connection.
pub(crate) fn account_of<T>(request: &Request<T>) -> Account {
    ConnectionInfo::of(request.extensions()).account.clone()
}

/// The messages of a method in [`CLIENT_STREAMS`].
pub(crate) fn requests_of<T>(request: &Request<T>) -> Requests {
    request.extensions().get().and_then(Slot::take).expect("the method is listed as a client stream")
}

/// A response whose body the layer replaces with `stream`.
pub(crate) fn framed_response<T>(stream: ResponseStream<T>) -> Response<futures::stream::Empty<Result<T, Status>>> {
    let mut response = Response::new(futures::stream::empty());
    response.extensions_mut().insert(Slot::new(stream.start));
    response
}

#[derive(Clone, Copy)]
pub(crate) struct BudgetLayer;

impl<S> Layer<S> for BudgetLayer {
    type Service = Budgeted<S>;

    fn layer(&self, inner: S) -> Budgeted<S> {
        Budgeted(inner)
    }
}

#[derive(Clone)]
pub(crate) struct Budgeted<S>(S);

impl<S> Service<http::Request<Body>> for Budgeted<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        // The clone is not known to be ready.
        let clone = self.0.clone();
        let mut inner = std::mem::replace(&mut self.0, clone);
        let account = ConnectionInfo::of(request.extensions()).account.clone();
        async move {
            let (mut head, body) = request.into_parts();
            let body = match head.uri.path() {
                path if path.starts_with(REFLECTION_PREFIX) => body,
                path if CLIENT_STREAMS.contains(&path) => {
                    head.extensions.insert(Slot::new(Requests::new(body, account.clone())));
                    Body::empty()
                }
                // The message is decoded and admitted without a pause, so it needs no charge from here on.
                _ => match Requests::new(body, account.clone()).only().await {
                    Ok(message) => Body::new(Full::new(message)),
                    Err(failure) => return Ok(Status::from(failure).into_http()),
                },
            };
            let response = inner.call(http::Request::from_parts(head, body)).await?;
            Ok(match response.extensions().get::<Slot<Start>>().and_then(Slot::take) {
                Some(start) => response.map(|_| response::body(start(account))),
                // A failure has its status in the headers, and must keep a body that is known to be empty.
                None if response.headers().contains_key(Status::GRPC_STATUS) => response,
                None => response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(|data| account.charged(data))))),
            })
        }
        .boxed()
    }
}
