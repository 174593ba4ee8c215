//! Listings and subscriptions show exactly the journals that their caller may read.

use cairn_api::v1::{self, Reason};
use cairn_testkit::{eventually, strong};
use prost::Message;

use super::{Secured, policy};

/// In bytewise order, with their number of events. A write of 2,100 events does not fit into one page.
const JOURNALS: &[(&str, i64)] = &[
    ("hidden", 1),
    ("x|a", 1),
    ("x|a|1", 2),
    ("x|a|2", 1),
    ("x|b|hidden", 2_100),
    ("x|c|1", 2_100),
    ("x|c|2", 1),
    ("x|c|3", 1),
    ("x|d|hidden", 1),
    ("x|e|1", 1),
    ("z|hidden", 3),
];

const READERS: &[(&str, &[&str])] = &[("one", &["x|c|"]), ("several", &["x|a|", "x|c|", "x|e|", "x|none|"])];

async fn seeded() -> Secured {
    let grants: Vec<_> = READERS.iter().map(|(name, prefixes)| (*name, format!("read = {prefixes:?}"))).collect();
    let secured =
        Secured::start(1, 2, &policy(&Vec::from_iter(grants.iter().map(|(name, grant)| (*name, grant.as_str()))))).await;
    for (id, events) in JOURNALS {
        secured.seed(id, *events).await;
    }
    secured
}

fn visible(granted: &[&str], prefix: &str) -> Vec<(&'static str, i64)> {
    JOURNALS
        .iter()
        .copied()
        .filter(|(id, _)| id.starts_with(prefix) && granted.iter().any(|grant| id.starts_with(grant)))
        .collect()
}

/// Each id with how often it occurs.
fn counted(mut ids: Vec<String>) -> Vec<(String, i64)> {
    ids.sort();
    ids.chunk_by(|one, other| one == other).map(|same| (same[0].clone(), same.len() as i64)).collect()
}

fn assert_nothing_hidden(message: &impl Message) {
    assert!(!message.encode_to_vec().windows(6).any(|bytes| bytes == b"hidden"));
}

#[tokio::test]
async fn listing_pages_through_the_granted_prefixes_only() {
    let secured = seeded().await;
    let request = |prefix: &str, after: &str, limit| v1::ListRequest {
        prefix: prefix.into(),
        after: after.into(),
        limit,
        freshness: Some(strong()),
    };
    for (reader, granted) in READERS {
        for (prefix, start) in [("", ""), ("x|", "h"), ("", "x|b|"), ("x|c|2", ""), ("", "x|c|1"), ("", "x|d|hidden"), ("", "zz")]
        {
            let expected: Vec<_> = visible(granted, prefix).into_iter().map(|(id, _)| id).filter(|id| *id > start).collect();
            for limit in [1, 2, 3, 100] {
                let mut listed: Vec<String> = Vec::new();
                loop {
                    let after = listed.last().map_or(start, String::as_str);
                    let page: v1::ListResponse =
                        secured.unary(reader, "Journal/List", &request(prefix, after, limit)).await.unwrap();
                    assert!(page.journals.len() <= limit as usize && !(page.more && page.journals.is_empty()));
                    listed.extend(page.journals.into_iter().map(|journal| journal.persistence_id));
                    if !page.more {
                        break;
                    }
                }
                assert_eq!(listed, expected, "{reader} lists {prefix:?} after {start:?} in pages of {limit}");
            }
        }
        let refusal = async |prefix| secured.unary::<()>(reader, "Journal/List", &request(prefix, "", 1)).await.unwrap_err();
        assert_eq!(refusal("z|").await.reason(), Reason::Denied);
        assert_eq!(refusal("z|").await, refusal("y|").await, "a denial does not show whether a journal exists");
    }
}

#[tokio::test]
async fn subscriptions_send_every_granted_event_and_no_other() {
    let secured = seeded().await;
    let owned = |journals: Vec<(&str, i64)>| Vec::from_iter(journals.into_iter().map(|(id, events)| (id.to_owned(), events)));
    for (reader, granted) in READERS {
        for (tag, prefix) in [("", ""), ("tag", "x|"), ("", "x|c|2")] {
            let request = v1::SubscribeRequest {
                current: true,
                tag: tag.into(),
                persistence_id_prefix: prefix.into(),
                ..Default::default()
            };
            let messages: Vec<v1::SubscribeResponse> = secured.call(reader, "Streams/Subscribe", &request).await.all().await;
            for message in &messages {
                assert_nothing_hidden(message);
                assert!(!message.write_continues || message.decoded_events().last().unwrap().unwrap().0.as_str() == "x|c|1");
            }
            let ids = messages.iter().flat_map(|message| message.decoded_events()).map(|event| event.unwrap().0.to_string());
            assert_eq!(counted(ids.collect()), owned(visible(granted, prefix)), "{reader} subscribes to {prefix:?}");
        }
        for (tag, beginnings) in [("", false), ("tag", false), ("", true)] {
            let mut ids = Vec::new();
            for shard in 0..2 {
                let request = v1::FollowShardRequest { shard, current: true, tag: tag.into(), beginnings, ..Default::default() };
                for message in secured.call(reader, "Journal/FollowShard", &request).await.all::<v1::FollowShardResponse>().await
                {
                    assert_nothing_hidden(&message);
                    ids.extend(message.decoded_events().map(|event| event.unwrap().0.as_str().to_owned()));
                    assert!(message.write_goes_on_at.is_none() || !message.events.is_empty() && ids.last().unwrap() == "x|c|1");
                    ids.extend(message.beginnings.into_iter().map(|beginning| beginning.persistence_id));
                }
            }
            let expected = visible(granted, "").into_iter().map(|(id, events)| (id, if beginnings { 1 } else { events }));
            assert_eq!(counted(ids), owned(expected.collect()), "{reader} follows the shards");
        }
    }
}

#[tokio::test]
async fn purge_hides_the_uploads_of_journals_that_the_admin_may_not_read() {
    let secured = Secured::start(1, 1, &policy(&[("admin", "roles = ['admin']\nread = ['own|']")])).await;
    for (byte, id) in [(1, "own|1"), (2, "private|1")] {
        let upload = v1::UploadRequest { persistence_id: id.into(), save_id: vec![byte; 16].into(), index: 0, data: "x".into() };
        secured.unary::<()>(super::ROOT, "Snapshots/Upload", &upload).await.unwrap();
    }
    let request = v1::PurgeRequest {
        purge_id: 1,
        node_id: 1,
        cluster_id: secured.cluster.node(1).identity().cluster_id.to_string(),
        dry_run: false,
    };
    let done = eventually("the purge ends", async || {
        let response: v1::PurgeResponse = secured.unary("admin", "Erasure/Purge", &request).await.unwrap();
        (response.state() != v1::purge_response::State::Running).then_some(response)
    });
    let done = done.await;
    let ids = counted(done.uploads.into_iter().map(|upload| upload.persistence_id).collect());
    assert_eq!(ids, [("(hidden)".to_owned(), 1), ("own|1".to_owned(), 1)], "{}", done.detail);
}
