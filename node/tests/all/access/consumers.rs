//! A member needs a grant for its group and all its events. A listing shows no id or error beyond the caller's grants.

use cairn_api::v1::consume_request::{Fail, Join, Kind};
use cairn_api::v1::{self, Reason};
use cairn_testkit::eventually;
use prost::Message;

use super::{Call, ROOT, Secured, framed, policy};

const PRINCIPALS: &[(&str, &str)] = &[
    ("member", "consume = ['bill*']\nread = ['order|']"),
    ("only_name", "consume = ['billing']\nread = ['order|1']"),
    ("reader", "consume = ['bill', 'billing2']\nread = ['']"),
    ("only_events", "read = ['order|']"),
    ("monitor", "roles = ['monitor']"),
];

fn request(kind: Kind) -> v1::ConsumeRequest {
    v1::ConsumeRequest { kind: Some(kind) }
}

#[tokio::test]
async fn group_is_consumed_and_shown_only_within_the_grants() {
    let secured = Secured::start(1, 1, &policy(PRINCIPALS)).await;
    secured.seed("order|secret", 1).await;
    let settings = Some(v1::GroupSettings { persistence_id_prefix: "order|".into(), ..Default::default() });
    let create = v1::CreateGroupRequest { group: "billing".into(), settings, start: None, change_id: 0 };
    secured.unary::<v1::CreateGroupResponse>(ROOT, "Consumers/Create", &create).await.unwrap();
    let join = request(Kind::Join(Join { group: "billing".into(), ..Join::default() }));
    for token in ["only_name", "only_events"] {
        assert_eq!(secured.unary::<()>(token, "Consumers/Consume", &join).await.unwrap_err().reason(), Reason::Denied);
    }
    let refusal = secured.unary::<()>("reader", "Consumers/Consume", &join).await.unwrap_err().message;
    assert!(refusal.contains(r#"`consume = ["bill", "billing2", "billing"]` under `[principals.reader]`"#), "{refusal}");

    let (answers, call) = Call::start(secured.cluster.channel(1), Some("member"), "cairn.v1.Consumers/Consume");
    answers.send(framed(&join.encode_to_vec())).unwrap();
    let mut call = call.await;
    let batch_id = eventually("a batch", async || {
        call.next::<v1::ConsumeResponse>().await.unwrap().map(|batch| batch.batch_id).filter(|id| *id > 0)
    });
    let fail = request(Kind::Fail(Fail { batch_id: batch_id.await, error: "a secret payload".into() }));
    answers.send(framed(&fail.encode_to_vec())).unwrap();
    let list = async |token| secured.unary::<v1::ListGroupsResponse>(token, "Consumers/List", &()).await.unwrap();
    eventually("the id is failing", async || list("member").await.groups[0].failing.pop()).await;
    assert_eq!(list("only_events").await.groups, []);
    for token in ["only_name", "monitor"] {
        let shown = list(token).await;
        assert_eq!(shown.groups[0].failing.len(), 1);
        assert!(!shown.encode_to_vec().windows(6).any(|bytes| bytes == b"secret"), "{shown:?}");
    }
    for (token, shows_group, shows_id) in [("member", true, true), ("monitor", true, false), ("only_events", false, false)] {
        let page = secured.page("/consumers?group=billing", &format!("Authorization: Bearer {token}")).await.body;
        assert_eq!([page.contains("data-group"), page.contains("secret")], [shows_group, shows_id], "{token}: {page}");
        assert_eq!([page.contains("that you may see has this name"), page.contains("create")], [!shows_group, false], "{page}");
    }

    secured.apply(&policy(&[("member", "read = ['']")])).await;
    assert_eq!(eventually("the stream ends", async || call.next::<()>().await.err()).await.reason(), Reason::Denied);
}
