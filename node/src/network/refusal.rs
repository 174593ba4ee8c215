//! Tells a client in its own protocol why its connection is refused. A closed connection would look like an outage.

use std::convert::Infallible;

use cairn_api::v1::Failure;
use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tonic::Status;

use crate::network::Io;

/// The client is not authenticated, so it gets little memory.
const HEADER_BYTES_MAX: u32 = 16 * 1024;
const WINDOW_BYTES: u32 = 65_535;
const STREAMS_MAX: u32 = 16;

/// Refuses every request, without reading its body, until the client closes the connection.
pub(super) async fn serve(io: Io, failure: Failure) {
    let mut server = Builder::new(TokioExecutor::new());
    server.http1().keep_alive(false).max_buf_size(HEADER_BYTES_MAX as usize);
    server
        .http2()
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let service = hyper::service::service_fn(|request| std::future::ready(Ok::<_, Infallible>(refuse(&request, &failure))));
    if let Err(error) = server.serve_connection(TokioIo::new(io), service).await {
        tracing::debug!(%error, "a refused connection failed");
    }
}

fn refuse(request: &Request<Incoming>, failure: &Failure) -> Response<String> {
    if request.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return Status::from(failure.clone()).into_http();
    }
    let mut response = Response::new(format!("{}\n", failure.message));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response
}
