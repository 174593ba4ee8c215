//! Changes to the file while calls are open.

use std::time::Duration;

use cairn_api::v1::pipeline_request::{Request, request};
use cairn_api::v1::pipeline_response::response;
use cairn_api::v1::{self, Applied, Failure, Reason};
use cairn_node::StartError;
use cairn_testkit::{Cluster, Disk, eventually, member_settings, write_request};
use prost::Message;

use super::{Call, ROOT, Secured, framed, policy};

const GRANTS: &str = "write = ['a|', 'b|']";

/// Opens every kind of subscription that covers the journal `a|1`, and waits for their first messages.
async fn subscriptions(secured: &Secured, token: &str) -> Vec<Call> {
    let mut calls = vec![
        secured.call(token, "Journal/Follow", &v1::FollowRequest { persistence_id: "a|1".into(), from: 1 }).await,
        secured.call(token, "Journal/FollowShard", &v1::FollowShardRequest::default()).await,
        secured.call(token, "Streams/Subscribe", &v1::SubscribeRequest::default()).await,
    ];
    for call in &mut calls {
        call.next::<()>().await.unwrap().unwrap();
    }
    calls
}

async fn end_of(call: &mut Call) -> Failure {
    loop {
        match call.next::<()>().await {
            Ok(message) => message.expect("a revoked stream must not look complete"),
            Err(failure) => return failure,
        }
    }
}

fn pipelined_write(id: &str) -> bytes::Bytes {
    let request = Request { request_id: 1, kind: Some(request::Kind::Write(write_request(id, 1, b"event").into())) };
    framed(&v1::PipelineRequest { requests: vec![request] }.encode_to_vec())
}

#[tokio::test]
async fn revoking_a_token_or_a_grant_ends_its_streams_and_no_others() {
    let secured = Secured::start(1, 1, &policy(&[("gone", GRANTS), ("narrowed", GRANTS), ("kept", GRANTS)])).await;
    let start = |token, method| Call::start(secured.cluster.channel(1), Some(token), method);
    let mut gone = subscriptions(&secured, "gone").await;
    let (_requests, pipeline) = start("gone", "cairn.v1.Journal/Pipeline");
    gone.push(pipeline.await);
    let (mut narrowed, kept) = (subscriptions(&secured, "narrowed").await, subscriptions(&secured, "kept").await);
    let (requests, pipeline) = start("narrowed", "cairn.v1.Journal/Pipeline");
    let mut pipeline = pipeline.await;
    let (parts, save) = start("narrowed", "cairn.v1.Streams/SaveSnapshot");
    let header = Some(v1::SnapshotHeader { persistence_id: "a|1".into(), sequence_number: 1, ..Default::default() });
    parts.send(framed(&v1::SaveSnapshotRequest { header, data: "part".into(), last: false }.encode_to_vec())).unwrap();

    std::fs::write(secured.file(), policy(&[("narrowed", "write = ['b|']"), ("kept", GRANTS)])).unwrap();
    let all_end = async {
        for (calls, reason) in [(&mut gone, Reason::Unauthenticated), (&mut narrowed, Reason::Denied)] {
            for call in calls {
                let failure = end_of(call).await;
                assert_eq!((failure.reason(), failure.applied()), (reason, Applied::Maybe));
            }
        }
        let failure = end_of(&mut save.await).await;
        assert_eq!((failure.reason(), failure.applied()), (Reason::Denied, Applied::No));
    };
    tokio::time::timeout(Duration::from_secs(10), all_end).await.expect("a revocation takes at most 10 s");

    for (id, is_denied) in [("a|2", true), ("b|2", false)] {
        requests.send(pipelined_write(id)).unwrap();
        let response: v1::PipelineResponse = pipeline.next().await.unwrap().unwrap();
        match response.responses[0].kind.as_ref().unwrap() {
            response::Kind::Failure(failure) => assert!(is_denied && failure.reason() == Reason::Denied, "{failure:?}"),
            _ => assert!(!is_denied, "an open pipeline must use the new grants"),
        }
    }
    secured.seed("a|1", 1).await;
    for mut call in kept {
        call.next::<()>().await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn invalid_file_keeps_the_policy_and_raises_a_metric_and_stops_a_start() {
    const INVALID: &str = "cairn_config_file_invalid{files=\"auth\"}";
    let secured = Secured::start(1, 1, &policy(&[])).await;
    assert_eq!(secured.metric(1, INVALID).await, 0);
    std::fs::write(secured.file(), "[anonymous]\nwrite = ['']\nraed = ['']").unwrap();
    eventually("the metric rises", async || (secured.metric(1, INVALID).await == 1).then_some(())).await;
    let status =
        async |token| Call::with(secured.cluster.channel(1), token, "cairn.v1.Cluster/Status", &[]).await.next::<()>().await;
    assert!(status(Some(ROOT)).await.is_ok());
    assert_eq!(status(None).await.unwrap_err().reason(), Reason::Unauthenticated);

    let (mut other, mut settings) = (Cluster::empty(), member_settings(1, 1, 1));
    settings.auth.file = Some(secured.file());
    assert!(matches!(&settings.check_files()[..], [problem] if problem.reason.contains("line 3: unknown field `raed`")));
    other.add(settings, Disk::memory());
    assert!(matches!(other.try_start(1).await, Err(StartError::Settings { problems }) if problems[0].key == "auth.file"));

    secured.apply(&policy(&[("new", "")])).await;
    assert!(status(Some("new")).await.is_ok());
    eventually("the metric falls", async || (secured.metric(1, INVALID).await == 0).then_some(())).await;
}

#[tokio::test]
async fn rpc_that_spans_a_revocation_is_refused() {
    const ROLES: &str = "roles = ['admin', 'backup']";
    const METHODS: [&str; 9] = [
        "Cluster/Add",
        "Cluster/Remove",
        "Cluster/Replace",
        "Cluster/TransferLeader",
        "Addresses/SetAddress",
        "Erasure/Purge",
        "Backup/Base",
        "Backup/Entries",
        "Backup/Mark",
    ];
    let secured = Secured::start(1, 1, &policy(&[("gone", ROLES), ("demoted", ROLES)])).await;
    let channel = secured.cluster.channel(1);
    let mut opened = Vec::new();
    for (token, reason) in [("gone", Reason::Unauthenticated), ("demoted", Reason::Denied)] {
        for method in METHODS {
            opened.push((method, reason, Call::start(channel.clone(), Some(token), &format!("cairn.v1.{method}"))));
        }
    }
    // Its headers follow theirs on the connection.
    Call::with(channel, Some(ROOT), "cairn.v1.Cluster/Status", &[]).await.next::<()>().await.unwrap();
    secured.apply(&policy(&[("demoted", "")])).await;
    for (method, reason, (body, call)) in opened {
        body.send(framed(&[])).expect("the call is still open");
        drop(body);
        let failure = call.await.next::<()>().await.expect_err(method);
        assert_eq!((failure.reason(), failure.applied()), (reason, Applied::No), "{method}");
    }
}

#[tokio::test]
async fn file_without_principals_refuses_everyone() {
    let secured = Secured::start(1, 1, &policy(&[])).await;
    std::fs::write(secured.file(), "[principals]\n").unwrap();
    let refusal = eventually("the last token is refused", async || secured.unary::<()>(ROOT, "Cluster/Status", &()).await.err());
    assert_eq!(refusal.await.reason(), Reason::Unauthenticated);
}
