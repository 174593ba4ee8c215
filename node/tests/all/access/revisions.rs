//! Repairs and the audit trail with access control.

use cairn_api::Freshness;
use cairn_api::v1::{self, Reason};
use cairn_testkit::{replay_request, stored_event};
use prost::Message;

use super::{ROOT, Secured, policy};
use crate::revisions::{payload, request};

const PRINCIPALS: &[(&str, &str)] = &[
    ("admin", "roles = ['admin']\nwrite = ['other']"),
    ("reading", "roles = ['admin']\nread = ['a']"),
    ("writing", "roles = ['admin']\nwrite = ['a']"),
    ("writer", "write = ['a']"),
];

#[tokio::test]
async fn admin_also_needs_a_grant_on_the_id_and_is_named_in_the_trail() {
    let secured = Secured::start(1, 1, &policy(PRINCIPALS)).await;
    let id = "a<script>";
    secured.seed(id, 1).await;
    let inspect = v1::InspectRequest { persistence_id: id.to_owned(), sequence_number: 1, original: true };
    let undelete = v1::UndeleteRequest { persistence_id: id.to_owned(), ..Default::default() };
    for (token, reads, writes) in
        [("admin", false, false), ("reading", true, false), ("writer", false, false), ("writing", true, true)]
    {
        let outcomes = [
            secured.unary::<()>(token, "Maintenance/Inspect", &inspect).await,
            secured.unary(token, "Maintenance/Repair", &request(id, 1, payload("secret"))).await,
            secured.unary(token, "Maintenance/Undelete", &undelete).await,
        ];
        let expected = [reads, writes, writes].map(|is_allowed| (!is_allowed).then_some(Reason::Denied));
        assert_eq!(outcomes.map(|outcome| outcome.err().map(|failure| failure.reason())), expected, "{token}");
    }
    for (token, shown) in [(ROOT, id), ("admin", "(hidden)")] {
        let page: v1::ListAuditResponse = secured.unary(token, "Maintenance/ListAudit", &()).await.unwrap();
        let entries = Vec::from_iter(page.entries.iter().map(|entry| (entry.principal.as_str(), entry.persistence_id.as_str())));
        assert_eq!(entries, [("writing", shown)]);
    }
    let page = async |token: &str| secured.page("/audit", &format!("Authorization: Bearer {token}")).await;
    page("writer").await.assert(403, "admin");
    page("admin").await.assert(200, "Hidden");
    let shown = page(ROOT).await;
    shown.assert(200, "journal replace");
    assert!(shown.body.contains("a%3Cscript%3E") && !shown.body.contains(id) && !shown.body.contains("secret"), "{}", shown.body);
}

#[tokio::test]
async fn console_shows_the_content_of_a_skipped_event_only_to_an_admin() {
    let secured = Secured::start(1, 1, &policy(PRINCIPALS)).await;
    secured.seed("a", 1).await;
    for change in [payload("secret"), v1::repair_request::Change::Skip(true)] {
        secured.unary::<()>(ROOT, "Maintenance/Repair", &request("a", 1, change)).await.unwrap();
    }
    for path in ["/journal?id=a", "/event?id=a&number=1", "/tags?tag=tag"] {
        for (token, is_admin) in [("reading", true), ("writer", false)] {
            let page = secured.page(path, &format!("Authorization: Bearer {token}")).await;
            page.assert(200, "skip --undo");
            assert_eq!(["secret", "sha256"].map(|text| page.body.contains(text)), [is_admin; 2], "{token}: {}", page.body);
        }
    }
}

#[tokio::test]
async fn content_of_a_skipped_event_needs_admin() {
    let secured = Secured::start(1, 1, &policy(PRINCIPALS)).await;
    secured.seed("a", 1).await;
    secured.unary::<()>(ROOT, "Maintenance/Repair", &request("a", 1, v1::repair_request::Change::Skip(true))).await.unwrap();
    let read = v1::ReadRequest { persistence_id: "a".into(), include_skipped: true, ..Default::default() };
    let subscribe = v1::SubscribeRequest { current: true, include_skipped: true, ..Default::default() };
    let replay = v1::ReplayRequest { include_skipped: true, ..replay_request("a", Freshness::Strong.into()) };
    let kind = Some(v1::pipeline_request::request::Kind::Replay(replay.clone()));
    let inline = v1::PipelineRequest { requests: vec![v1::pipeline_request::Request { request_id: 1, kind }] };
    for (token, content) in [("reading", "a"), ("writer", "")] {
        let read: v1::ReadResponse = secured.unary(token, "Streams/Read", &read).await.unwrap();
        let subscribed: v1::SubscribeResponse = secured.unary(token, "Streams/Subscribe", &subscribe).await.unwrap();
        let replayed: v1::ReplayResponse = secured.unary(token, "Journal/Replay", &replay).await.unwrap();
        let mut inline: v1::PipelineResponse = secured.unary(token, "Journal/Pipeline", &inline).await.unwrap();
        let Some(v1::pipeline_response::response::Kind::Short(short)) = inline.responses.remove(0).kind else {
            panic!("{token}")
        };
        let inline = v1::ReplayResponse::decode(short.messages[0].clone()).unwrap();
        let subscribed = v1::SubscribedEvent::decode(subscribed.events[0].clone()).unwrap();
        let streamed = [&read.events[0], subscribed.event.as_ref().unwrap()].map(stored_event);
        for stored in streamed.into_iter().chain([replayed, inline].map(|page| page.events.decode().unwrap().remove(0))) {
            assert_eq!((stored.repair.skipped, stored.repair.withheld), (true, content.is_empty()), "{token}");
            assert_eq!(stored.event.payload.bytes, content, "{token}");
        }
    }
}
