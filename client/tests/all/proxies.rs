//! Clients behind an HTTP/2 proxy that enforces `grpc-timeout`, or lacks a service.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::OPEN_TIMEOUT_METADATA;
use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Connector, Criteria, Error, NewSnapshot, Payload, Position};
use futures::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use hyper_util::rt::TokioIo;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::{Endpoint, Server};
use tower::ServiceExt;

const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The path and the headers of each call.
type RpcChannel = Arc<Mutex<Vec<(String, http::HeaderMap)>>>;

/// A client whose proxy cuts each call at its `grpc-timeout`, and holds calls to the path `held` forever.
fn client_behind_proxy(cluster: &MemoryCairn, held: &'static str) -> (Cairn, RpcChannel) {
    let (nodes, calls) = (cluster.clone(), RpcChannel::default());
    let seen = calls.clone();
    let connector = move |address: String| {
        let (nodes, seen) = (nodes.clone(), seen.clone());
        let connect = tower::service_fn(move |_| {
            let connecting = nodes.connect(address.clone());
            async move { connecting.await.map(TokioIo::new) }
        });
        let node = Endpoint::from_static("http://node").connect_with_connector_lazy(connect);
        let proxy = tower::service_fn(move |request: http::Request<Body>| {
            seen.lock().unwrap().push((request.uri().path().to_owned(), request.headers().clone()));
            let cut = sleep(if request.headers().contains_key("grpc-timeout") { ATTEMPT_TIMEOUT } else { Duration::MAX });
            let node = node.clone();
            async move {
                if request.uri().path() == held {
                    std::future::pending::<()>().await;
                }
                let response = node.oneshot(request).await;
                response.map(|response| response.map(|body| StreamBody::new(BodyStream::new(body).take_until(cut))))
            }
        });
        let (near, far) = tokio::io::duplex(64 * 1024);
        tokio::spawn(Server::builder().serve_with_incoming(proxy, futures::stream::iter([Ok::<_, io::Error>(far)])));
        std::future::ready(Ok(near))
    };
    (cluster.builder().connector(connector).attempt_timeout(ATTEMPT_TIMEOUT).build().unwrap(), calls)
}

fn headers_of(calls: &RpcChannel, method: &str) -> Vec<http::HeaderMap> {
    calls.lock().unwrap().iter().filter(|(path, _)| path.ends_with(method)).map(|(_, headers)| headers.clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn subscriptions_and_pipelines_outlast_the_attempt_timeout() {
    let (cairn, calls) = client_behind_proxy(&MemoryCairn::new(), "");
    let journal = cairn.journal("account").unwrap();
    let mut writer = journal.claim().await.unwrap();
    let mut of_journal = journal.follow(1);
    let mut of_shard = cairn.follow_shard(journal.slice().shard(cairn.shards().await.unwrap()), Position(0)).start();
    for _ in 0..3 {
        writer.append("x").await.unwrap();
        assert!(of_journal.next().await.unwrap().is_some() && of_shard.next().await.unwrap().is_some());
        sleep(2 * ATTEMPT_TIMEOUT).await;
    }
    for method in ["/Follow", "/FollowShard", "/Pipeline"] {
        assert_eq!(headers_of(&calls, method).len(), 1, "{method} was reopened");
    }
}

#[tokio::test(start_paused = true)]
async fn only_unary_calls_have_a_grpc_timeout() {
    let (cairn, calls) = client_behind_proxy(&MemoryCairn::new(), "");
    let journal = cairn.journal("account").unwrap();
    // Too large for inline reads.
    let payload = Payload { bytes: vec![7; 500_000].into(), ..Payload::default() };
    journal.claim().await.unwrap().append(payload.bytes.to_vec()).await.unwrap();
    journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await.unwrap();
    journal.replay(..).start().collect_all().await.unwrap();
    journal.recover().start().await.unwrap().events.collect_all().await.unwrap();
    journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap();
    for method in ["/Replay", "/Recover", "/Load"] {
        let headers = &headers_of(&calls, method)[0];
        assert!(!headers.contains_key("grpc-timeout"), "{method}");
        assert_eq!(headers[OPEN_TIMEOUT_METADATA], "2000000u", "{method}");
    }
    assert!(headers_of(&calls, "/Save")[0].contains_key("grpc-timeout"));
}

#[tokio::test(start_paused = true)]
async fn opening_a_stream_is_limited_to_the_attempt_timeout() {
    let deadline = 3 * ATTEMPT_TIMEOUT;
    for path in ["/cairn.v1.Journal/Follow", "/cairn.v1.Snapshots/Load"] {
        let (cairn, calls) = client_behind_proxy(&MemoryCairn::new(), path);
        let (journal, began) = (cairn.with_deadline(deadline).journal("account").unwrap(), Instant::now());
        let outcome = if path.ends_with("Load") {
            journal.load_snapshot(Criteria::LATEST).await.map(drop)
        } else {
            journal.follow(1).next().await.map(drop)
        };
        assert!(matches!(outcome, Err(Error::Unavailable { .. })) && began.elapsed() <= deadline, "{path}: {outcome:?}");
        assert_eq!(headers_of(&calls, path).len(), 3, "{path}");
    }
}

/// A proxy that is being reconfigured responds with HTTP 404, which is also UNIMPLEMENTED.
#[tokio::test(start_paused = true)]
async fn unimplemented_call_is_retried_until_the_deadline() {
    let without_services = |_| async {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let incoming = futures::stream::iter([Ok::<_, io::Error>(far)]);
        tokio::spawn(Server::builder().add_routes(Routes::default()).serve_with_incoming(incoming));
        Ok::<_, io::Error>(near)
    };
    let cairn = MemoryCairn::new().builder().connector(without_services).build().unwrap();
    let read = cairn.journal("a").unwrap().read_at("old:1").read(..).start().next().await.unwrap_err();
    let subscribe = cairn.subscribe().at("old:1").start().next().await.unwrap_err();
    for error in [read, subscribe] {
        assert!(matches!(&error, Error::Unavailable { message } if message.contains("Unimplemented")), "{error}");
    }
}
