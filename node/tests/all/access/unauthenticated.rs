//! What a caller without valid credentials can and cannot get.

use bytes::Bytes;
use cairn_api::v1::{self, Reason};
use cairn_testkit::{eventually, write_request};
use prost::Message;

use super::{Call, ROOT, Secured, framed, policy};

const BUFFERS: &str = "cairn_request_buffer_bytes";
/// The start of a message of 4 MiB.
const LARGE_PREFIX: Bytes = Bytes::from_static(&[0, 0, 0x40, 0, 0, 7]);
const HEALTH: &str = "grpc.health.v1.Health/Watch";

#[tokio::test]
async fn unauthenticated_caller_gets_no_message_buffer() {
    let secured = Secured::start(1, 1, &policy(&[("monitor", "roles = ['monitor']")])).await;
    let begin = |token, method| {
        let (body, call) = Call::start(secured.cluster.channel(1), token, method);
        drop(body.send(LARGE_PREFIX));
        (body, call)
    };
    let (health_body, health) = begin(None, HEALTH);
    for method in ["cairn.v1.Journal/Write", "cairn.v1.Journal/Pipeline", "cairn.v1.Streams/SaveSnapshot"] {
        for (token, reason) in
            [(None, Reason::Unauthenticated), (Some("forged"), Reason::Unauthenticated), (Some("monitor"), Reason::Denied)]
        {
            let (_unfinished, call) = begin(token, method);
            assert_eq!(call.await.next::<()>().await.unwrap_err().reason(), reason, "it is refused before its message arrives");
            assert_eq!(secured.metric(1, BUFFERS).await, 0);
        }
    }
    drop(health_body);
    assert_eq!(health.await.next::<()>().await.unwrap_err().reason(), Reason::Invalid);
    assert_eq!(secured.metric(1, "cairn_auth_unauthenticated_total").await, 6);
    assert_eq!(secured.metric(1, "cairn_auth_denied_total").await, 3);

    let _authorized = begin(Some(ROOT), "cairn.v1.Journal/Write");
    eventually("the same bytes with a token take a buffer", async || (secured.metric(1, BUFFERS).await >= 4 << 20).then_some(()))
        .await;
}

#[tokio::test]
async fn unauthenticated_callers_hold_few_rpcs_and_displace_no_principal() {
    let secured = Secured::start_with(1, 1, &policy(&[]), |settings| settings.limits.connections_max = 4).await;
    let (requests, pipeline) = Call::start(secured.cluster.channel(1), Some(ROOT), "cairn.v1.Journal/Pipeline");
    let mut pipeline = pipeline.await;
    let mut watches = Vec::new();
    for _ in 0..10 {
        watches.push(Call::with(secured.cluster.channel(1), None, HEALTH, &[]).await);
    }
    secured.seed("served", 1).await;
    let highest = v1::HighestRequest { persistence_id: "served".into(), ..Default::default() };
    let request =
        v1::pipeline_request::Request { request_id: 1, kind: Some(v1::pipeline_request::request::Kind::Highest(highest)) };
    requests.send(framed(&v1::PipelineRequest { requests: vec![request] }.encode_to_vec())).unwrap();
    pipeline.next::<()>().await.unwrap().expect("the oldest connection is kept, because it has authenticated");

    let channel = secured.cluster.channel(1);
    for _ in 0..16 {
        watches.push(Call::with(channel.clone(), None, HEALTH, &[]).await);
        watches.last_mut().unwrap().next::<()>().await.unwrap();
    }
    assert_eq!(Call::with(channel, None, HEALTH, &[]).await.next::<()>().await.unwrap_err().reason(), Reason::Overloaded);
}

#[tokio::test]
async fn anonymous_grants_serve_callers_without_a_token_but_not_with_a_wrong_one() {
    let secured = Secured::start(1, 1, &(policy(&[("app", "")]) + "[anonymous]\nwrite = ['open|']")).await;
    let write = async |token, id| {
        let mut call =
            Call::with(secured.cluster.channel(1), token, "cairn.v1.Journal/Write", &write_request(id, 1, b"").encode_to_vec())
                .await;
        call.next::<()>().await.map(drop).map_err(|failure| failure.reason())
    };
    assert_eq!(write(None, "open|1").await, Ok(()));
    assert_eq!(write(Some("app"), "open|2").await, Ok(()));
    assert_eq!(write(None, "closed|1").await, Err(Reason::Denied));
    assert_eq!(write(Some("forged"), "open|3").await, Err(Reason::Unauthenticated));
}

#[tokio::test]
async fn token_in_plain_text_is_refused_by_default() {
    let secured = Secured::start_with(1, 1, &policy(&[]), |settings| settings.auth.allow_plaintext_tokens = false).await;
    let failure = secured.unary::<()>(ROOT, "Cluster/Status", &()).await.unwrap_err();
    assert!(failure.reason() == Reason::Unauthenticated && failure.message.contains("without TLS"), "{failure:?}");
}
