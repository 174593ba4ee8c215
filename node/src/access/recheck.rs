//! The client port's layer behind the memory budget. A client can delay its request for any length of time after the headers, so
//! the method's rule is applied again once the request has arrived.

use std::future::{Ready, ready};
use std::task::{Context, Poll};

use futures::future::Either;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::Caller;

/// Passes on a call that has no [`Caller`]: a health check, or any call without access control.
#[derive(Clone)]
pub(crate) struct Rechecked<S>(pub S);

impl<S: Service<http::Request<Body>, Response = http::Response<Body>>> Service<http::Request<Body>> for Rechecked<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match request.extensions().get::<Caller>().map_or(Ok(()), Caller::begin) {
            Ok(()) => Either::Left(self.0.call(request)),
            Err(failure) => Either::Right(ready(Ok(Status::from(failure).into_http()))),
        }
    }
}
