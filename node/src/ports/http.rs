//! The HTTP port: `/livez`, `/readyz` and `/serving` with their reasons, `/metrics`, and the [console](crate::console).

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use cairn_api::readiness::NotReady;
use cairn_api::v1::Reason;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tokio::sync::watch;
use tower::Layer;

use crate::access::Gate;
use crate::console::{self, Abort};
use crate::core::CoreSlot;
use crate::network::{Acceptor, ConnectionSecurity};
use crate::telemetry::grpc_health::prevents_serving;
use crate::telemetry::metrics::Metrics;

#[derive(Clone)]
struct HttpState {
    gate: Option<Arc<Gate>>,
    metrics: Metrics,
    readiness: watch::Receiver<Vec<NotReady>>,
    wait_reason: watch::Receiver<Option<String>>,
}

/// What the HTTP port reports.
pub(crate) struct Probes {
    pub metrics: Metrics,
    pub readiness: watch::Receiver<Vec<NotReady>>,
    /// Explains [`NotReady::WaitingForCluster`] and [`NotReady::Removed`].
    pub wait_reason: watch::Receiver<Option<String>>,
    pub core: CoreSlot,
}

/// Serves the HTTP port until `stop` resolves, then finishes the requests in progress. A connection that sends no request headers
/// within `headers_deadline` is closed, because connections are limited.
pub(crate) async fn serve(
    mut acceptor: Acceptor,
    gate: Option<Arc<Gate>>,
    Probes { metrics, readiness, wait_reason, core }: Probes,
    has_console: bool,
    headers_deadline: Duration,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    // Requests are short, so no connection needs protection from eviction.
    acceptor.await_authentication(gate.is_some());
    let console = if has_console { console::routes(core, readiness.clone(), &acceptor.address()) } else { Router::new() };
    let routes = Router::new()
        .route("/livez", get(live))
        .route("/readyz", get(ready))
        .route("/serving", get(serving))
        .route("/metrics", get(metrics_text))
        .with_state(HttpState { gate, metrics, readiness, wait_reason })
        .merge(console);
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(headers_deadline);
    let connections = GracefulShutdown::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        let connection = tokio::select! {
            biased;
            () = &mut stop => break,
            connection = acceptor.accept() => connection,
        };
        let extensions = (Extension(connection.security()), Extension(Abort(connection.abort_token())));
        let routes = TowerToHyperService::new(extensions.layer(routes.clone()));
        let serving = connections.watch(http.serve_connection(TokioIo::new(connection), routes));
        tokio::spawn(async move {
            if let Err(error) = serving.await {
                tracing::debug!(%error, "HTTP connection failed");
            }
        });
    }
    connections.shutdown().await;
}

async fn live() -> &'static str {
    "ok\n"
}

async fn ready(State(state): State<HttpState>) -> impl IntoResponse {
    probe(&state, |_| true)
}

async fn serving(State(state): State<HttpState>) -> impl IntoResponse {
    probe(&state, prevents_serving)
}

/// Fails with the readiness reasons that count for a probe.
fn probe(state: &HttpState, counts: impl Fn(&NotReady) -> bool) -> (StatusCode, String) {
    let reasons: Vec<_> = state.readiness.borrow().iter().filter(|reason| counts(reason)).cloned().collect();
    if reasons.is_empty() {
        return (StatusCode::OK, "ok\n".to_owned());
    }
    let line = |reason: &NotReady| match (reason, &*state.wait_reason.borrow()) {
        (NotReady::WaitingForCluster | NotReady::Removed, Some(why)) => format!("{reason} ({why})\n"),
        _ => format!("{reason}\n"),
    };
    let lines = reasons.iter().map(line).collect();
    (StatusCode::SERVICE_UNAVAILABLE, lines)
}

async fn metrics_text(
    State(state): State<HttpState>,
    Extension(security): Extension<ConnectionSecurity>,
    headers: HeaderMap,
) -> Response {
    let Some(refusal) = state.gate.and_then(|gate| gate.check_monitor(&headers, &security).err()) else {
        return ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], state.metrics.render()).into_response();
    };
    let message = format!("{}\n", refusal.message);
    match refusal.reason() {
        Reason::Denied => (StatusCode::FORBIDDEN, message).into_response(),
        _ => (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], message).into_response(),
    }
}
