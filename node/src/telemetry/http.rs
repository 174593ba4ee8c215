//! The HTTP port: `/livez`, `/readyz` and `/serving` with their reasons, and `/metrics`.

use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use cairn_api::readiness::NotReady;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tokio::sync::watch;

use crate::network::Acceptor;
use crate::telemetry::grpc_health::prevents_serving;
use crate::telemetry::metrics::Metrics;

#[derive(Clone)]
struct HttpState {
    metrics: Metrics,
    readiness: watch::Receiver<Vec<NotReady>>,
}

/// Serves the HTTP port until `stop` resolves, then finishes the requests in progress. A connection that sends no request headers
/// within `headers_deadline` is closed, because connections are limited.
pub(crate) async fn serve(
    mut acceptor: Acceptor,
    metrics: Metrics,
    readiness: watch::Receiver<Vec<NotReady>>,
    headers_deadline: Duration,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let routes = Router::new()
        .route("/livez", get(live))
        .route("/readyz", get(ready))
        .route("/serving", get(serving))
        .route("/metrics", get(metrics_text))
        .with_state(HttpState { metrics, readiness });
    let routes = TowerToHyperService::new(routes);
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(headers_deadline);
    let connections = GracefulShutdown::new();
    let mut stop = std::pin::pin!(stop);
    loop {
        let connection = tokio::select! {
            biased;
            () = &mut stop => break,
            connection = acceptor.accept() => TokioIo::new(connection),
        };
        let serving = connections.watch(http.serve_connection(connection, routes.clone()));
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
    let lines = reasons.iter().map(|reason| format!("{reason}\n")).collect();
    (StatusCode::SERVICE_UNAVAILABLE, lines)
}

async fn metrics_text(State(state): State<HttpState>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], state.metrics.render())
}
