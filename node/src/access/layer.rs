//! The client port's layer in front of the memory budget. It decides from a call's headers alone, so a refused call gets no message buffer.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http_body::Frame;
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

use super::caller::{Caller, interrupted};
use super::gate::Gate;
use super::rules::{Rule, rule_of};
use crate::error::rpc_error::RETRY_LATER;
use crate::limits::memory::{ConnectionInfo, Remote};

/// Anyone may check health, so those calls are small and prompt. A request holds one service name.
const HEALTH_REQUEST_BYTES_MAX: usize = 512;
const HEALTH_REQUEST_WAIT_MAX: Duration = Duration::from_secs(10);

/// Without a gate, it passes every call on unchanged.
#[derive(Clone)]
pub(crate) struct AccessLayer(pub Option<Arc<Gate>>);

impl<S> Layer<S> for AccessLayer {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { gate: self.0.clone(), inner }
    }
}

#[derive(Clone)]
pub(crate) struct Guarded<S> {
    gate: Option<Arc<Gate>>,
    inner: S,
}

impl<S> Service<http::Request<Body>> for Guarded<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Future: Send> + Clone + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let Some(gate) = self.gate.clone() else { return Either::Left(self.inner.call(request)) };
        // The clone is not known to be ready.
        let clone = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, clone);
        let guarded = async move {
            let admitted = match admit(gate, &mut request).await {
                Ok(admitted) => admitted,
                Err(failure) => return Ok(Status::from(failure).into_http()),
            };
            let response = inner.call(request).await?;
            Ok(match admitted {
                // A failure has its status in the headers, and must keep a body that is known to be empty.
                _ if response.headers().contains_key(Status::GRPC_STATUS) => response,
                Admitted::Unary => response,
                Admitted::Stream(caller) => response.map(|body| until_revoked(body, caller)),
                Admitted::Health(permit) => response.map(|body| Body::new(Counted { body, _permit: permit })),
            })
        };
        Either::Right(guarded.boxed())
    }
}

enum Admitted {
    Unary,
    Stream(Caller),
    Health(OwnedSemaphorePermit),
}

/// Applies the method's rule, and attaches the [`Caller`] for the handler.
async fn admit(gate: Arc<Gate>, request: &mut http::Request<Body>) -> Result<Admitted, Failure> {
    let remote = Arc::clone(&ConnectionInfo::of(request.extensions()).remote);
    let uri = request.uri().clone();
    let (method, rule) = (uri.path(), rule_of(uri.path()));
    if rule == Some(Rule::Open) {
        return admit_health_check(&remote, request.body_mut()).await;
    }
    let credentials = gate.credentials(request.headers(), &remote.security, method)?;
    let principal = gate.authenticate(&credentials, method)?;
    if !principal.is_anonymous() {
        remote.is_authenticated.store(true, Ordering::Relaxed);
    }
    let Some(Rule::Unary(need) | Rule::Stream(need)) = rule else {
        return Err(gate.denied(&principal, method, "called a method that this node does not know", None));
    };
    need.check(&principal).map_err(|lack| gate.denied(&principal, method, lack, None))?;
    let caller = Caller::new(gate, credentials, uri, need);
    request.extensions_mut().insert(caller.clone());
    Ok(if rule == Some(Rule::Stream(need)) { Admitted::Stream(caller) } else { Admitted::Unary })
}

/// Receives the whole request here, because further in, a declared length is enough to reserve memory.
async fn admit_health_check(remote: &Remote, body: &mut Body) -> Result<Admitted, Failure> {
    let permit = Arc::clone(&remote.health_calls).try_acquire_owned();
    let permit = permit.map_err(|_| Failure::overloaded("health checks on this connection", RETRY_LATER))?;
    let receiving = Limited::new(std::mem::take(body), HEALTH_REQUEST_BYTES_MAX).collect();
    let received = tokio::time::timeout(HEALTH_REQUEST_WAIT_MAX, receiving).await.ok().and_then(Result::ok);
    let is_one_message = |bytes: &bytes::Bytes| match bytes.split_first_chunk::<5>() {
        Some(([_, length @ ..], message)) => u32::from_be_bytes(*length) as usize == message.len(),
        None => false,
    };
    let Some(message) = received.map(|received| received.to_bytes()).filter(is_one_message) else {
        let message = format!("a health check must be one complete message of at most {HEALTH_REQUEST_BYTES_MAX} bytes");
        return Err(Failure::new(Reason::Invalid, message));
    };
    *body = Body::new(Full::new(message));
    Ok(Admitted::Health(permit))
}

/// A body that holds a permit.
struct Counted {
    body: Body,
    _permit: OwnedSemaphorePermit,
}

impl http_body::Body for Counted {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }
}

/// Ends a response stream, between two messages, once the policy no longer allows it. Dropping the body stops its producer.
fn until_revoked(body: Body, caller: Caller) -> Body {
    let revoked = async move { caller.revoked().await }.boxed();
    let frames = futures::stream::unfold(Some((body, revoked)), |open| async move {
        let (mut body, mut revoked) = open?;
        let frame = tokio::select! {
            biased;
            failure = &mut revoked => {
                let mut trailers = http::HeaderMap::new();
                let status = Status::from(interrupted(failure));
                status.add_header(&mut trailers).expect("the message and details are encoded as legal header values");
                Ok(Frame::trailers(trailers))
            }
            frame = body.frame() => frame?,
        };
        let continues = frame.as_ref().is_ok_and(Frame::is_data);
        Some((frame, continues.then_some((body, revoked))))
    });
    Body::new(StreamBody::new(frames))
}
