//! `Streams.Subscribe`: filters, offsets, fairness, atomic writes and the end of a stream.

use std::collections::BTreeSet;
use std::slice::from_ref;

use bytes::Bytes;
use cairn_api::Offset;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::{PersistenceId, Position, Slice};
use cairn_testkit::{Cluster, WAIT_MAX, client_of, event, eventually, reason, stored_event};
use prost::Message;
use tonic::{Status, Streaming};
use uuid::Uuid;

use crate::read::{delete, streams, write};

const SHARDS: u16 = 4;

type Stream = Streaming<v1::SubscribeResponse>;

fn slice(persistence_id: &str) -> Slice {
    Slice::of(&PersistenceId::new(persistence_id).expect("is valid"))
}

/// A persistence id in a shard.
fn id_in(prefix: &str, shard: u16) -> String {
    (0..).map(|number| format!("{prefix}{number}")).find(|id| slice(id).shard(SHARDS).0 == shard).expect("there is one")
}

fn current() -> v1::SubscribeRequest {
    v1::SubscribeRequest { current: true, ..Default::default() }
}

fn key(event: &v1::SubscribedEvent) -> (String, u64) {
    (event.persistence_id.clone(), stored_event(event.event.as_ref().expect("is set")).event.sequence_number.0)
}

fn events(messages: &[v1::SubscribeResponse]) -> Vec<v1::SubscribedEvent> {
    messages.iter().flat_map(|message| &message.events).map(|event| Message::decode(event.clone()).expect("is valid")).collect()
}

fn keys(messages: &[v1::SubscribeResponse]) -> Vec<(String, u64)> {
    events(messages).iter().map(key).collect()
}

fn sorted<T: Ord>(mut items: Vec<T>) -> Vec<T> {
    items.sort();
    items
}

async fn open(cluster: &Cluster, id: u64, request: v1::SubscribeRequest) -> Result<Stream, Status> {
    Ok(streams(cluster, id).subscribe(request).await?.into_inner())
}

async fn next(stream: &mut Stream) -> Result<Option<v1::SubscribeResponse>, Status> {
    tokio::time::timeout(WAIT_MAX, stream.message()).await.expect("the stream is not silent")
}

/// Reads a `current` stream to its end.
async fn finish(mut stream: Stream) -> Vec<v1::SubscribeResponse> {
    let mut messages = Vec::new();
    while let Some(message) = next(&mut stream).await.expect("reads") {
        messages.push(message);
    }
    let caught_up = messages.iter().position(|message| message.caught_up);
    assert_eq!(caught_up, Some(messages.len() - 1), "only the last message has caught up");
    messages
}

async fn read(cluster: &Cluster, request: v1::SubscribeRequest) -> Vec<v1::SubscribeResponse> {
    finish(open(cluster, 1, request).await.expect("opens")).await
}

/// Reads until the stream fails.
async fn failure(mut stream: Stream) -> Reason {
    let end = tokio::time::Instant::now() + 2 * WAIT_MAX;
    loop {
        assert!(tokio::time::Instant::now() < end, "the stream does not fail");
        match next(&mut stream).await {
            Ok(message) => drop(message.expect("a live stream never ends with OK")),
            failed => return reason(failed),
        }
    }
}

#[tokio::test]
async fn filters_combine_and_every_offset_resumes_after_its_event() {
    let cluster = Cluster::bootstrap_stable(1, SHARDS).await;
    assert_eq!(keys(&read(&cluster, current()).await), []);
    let ids: Vec<_> = (0..SHARDS).flat_map(|shard| [id_in("cart|", shard), id_in("order|", shard)]).collect();
    let tagged = |number| v1::Event { tags: vec!["red".to_owned()], ..event(number, b"x") };
    for id in &ids {
        write(&cluster, id, [event(1, b"x"), tagged(2), tagged(3)]).await;
    }
    delete(&cluster, &ids[0], 2, false).await;
    let middle = u32::from(slice(&ids[3]).number());
    for (slice_min, slice_max) in [(None, None), (Some(middle), None), (None, Some(middle)), (Some(middle), Some(middle))] {
        for (tag, prefix) in [("", ""), ("red", ""), ("", "cart|"), ("red", "order|"), ("blue", "")] {
            let matches = |(id, number): &(String, u64)| {
                (slice_min.unwrap_or(0)..=slice_max.unwrap_or(1023)).contains(&slice(id).number().into())
                    && id.starts_with(prefix)
                    && (tag.is_empty() || (tag == "red" && *number > 1))
                    && (*id != ids[0] || *number > 2)
            };
            let expected = ids.iter().flat_map(|id| (1..=3).map(|number| (id.clone(), number))).filter(matches).collect();
            let (tag, persistence_id_prefix) = (tag.to_owned(), prefix.to_owned());
            let request = v1::SubscribeRequest { tag, persistence_id_prefix, slice_min, slice_max, ..current() };
            let messages = read(&cluster, request.clone()).await;
            let found = keys(&messages);
            assert_eq!(sorted(found.clone()), sorted(expected), "{request:?}");
            for (index, event) in events(&messages).into_iter().enumerate() {
                let rest = keys(&read(&cluster, v1::SubscribeRequest { offset: event.offset, ..request.clone() }).await);
                assert_eq!(sorted(rest.clone()), sorted(found[index + 1..].to_vec()), "{request:?}");
                if found[index].1 < 3 {
                    assert_eq!(rest[0], found[index + 1], "the atomic write continues first");
                }
            }
            let offset = Offset::from_bytes(&messages.last().expect("there is one").offset).expect("is valid");
            if (slice_min, slice_max) == (None, None) {
                assert_eq!(offset.positions(), [Position(6); 4], "the offset passes events that do not match");
            }
        }
    }
}

#[tokio::test]
async fn shards_interleave_but_never_inside_an_atomic_write() {
    const WRITE_EVENTS: i64 = 7;
    let cluster = Cluster::bootstrap_stable(1, SHARDS).await;
    let ids = [id_in("a", 0), id_in("b", 2)];
    // A page holds six of these events.
    for id in &ids {
        for first in (1..=5 * WRITE_EVENTS).step_by(WRITE_EVENTS as usize) {
            write(&cluster, id, (first..first + WRITE_EVENTS).map(|number| event(number, &[7; 100_000]))).await;
        }
    }
    let messages = read(&cluster, current()).await;
    let found = keys(&messages);
    for id in &ids {
        assert!(found.iter().filter(|(found, _)| found == id).map(|(_, number)| *number).eq(1..=35));
    }
    let runs: Vec<_> = found.chunk_by(|one, other| one.0 == other.0).map(<[_]>::len).collect();
    assert_eq!(runs, [WRITE_EVENTS as usize; 10]);
    assert!(messages.iter().any(|message| message.write_continues));
    for message in &messages {
        let is_inside = keys(from_ref(message)).last().is_some_and(|last| !last.1.is_multiple_of(WRITE_EVENTS as u64));
        assert_eq!(message.write_continues, is_inside);
    }
    // A reader that calls again after each message sees the same order.
    let (mut offset, mut resumed) = (Bytes::new(), Vec::new());
    while resumed.len() < found.len() {
        let mut stream = open(&cluster, 1, v1::SubscribeRequest { offset, ..current() }).await.expect("opens");
        let message = next(&mut stream).await.expect("reads").expect("has a message");
        resumed.extend(keys(from_ref(&message)));
        offset = message.offset;
    }
    assert_eq!(resumed, found);
}

#[tokio::test]
async fn current_stream_excludes_later_events() {
    let cluster = Cluster::bootstrap_stable(1, SHARDS).await;
    let id = id_in("a", 1);
    for number in 1..=20 {
        write(&cluster, &id, [event(number, &[7; 600_000])]).await;
    }
    let stream = open(&cluster, 1, current()).await.expect("opens");
    write(&cluster, &id, [event(21, b"later")]).await;
    write(&cluster, &id_in("b", 3), [event(1, b"later")]).await;
    let messages = finish(stream).await;
    assert_eq!(keys(&messages), Vec::from_iter((1..=20).map(|number| (id.clone(), number))));
    let offset = messages.last().expect("there is one").offset.clone();
    assert_eq!(keys(&read(&cluster, v1::SubscribeRequest { offset, ..current() }).await).len(), 2);
}

#[tokio::test]
async fn live_stream_tails_all_shards_with_one_permit_and_resumes_on_another_node() {
    let mut cluster = Cluster::bootstrap(3, SHARDS).await;
    let ids: Vec<_> = (0..SHARDS).map(|shard| id_in("cart|", shard)).collect();
    let request = v1::SubscribeRequest { persistence_id_prefix: "cart|".to_owned(), ..Default::default() };
    let mut stream = open(&cluster, 2, request.clone()).await.expect("opens");
    assert!(next(&mut stream).await.expect("reads").expect("is open").caught_up);
    assert_eq!(cluster.node(2).in_flight().follows, 1);
    for id in &ids {
        cluster.write(id, 1, b"x").await;
    }
    cluster.write(&id_in("order|", 0), 1, b"x").await;
    // Only a progress message can pass the event that does not match.
    let mut found = Vec::new();
    let offset = loop {
        let message = next(&mut stream).await.expect("reads").expect("is open");
        found.extend(keys(from_ref(&message)));
        if Offset::from_bytes(&message.offset).expect("is valid").positions() == [2, 1, 1, 1].map(Position) {
            break message.offset;
        }
    };
    assert_eq!(BTreeSet::from_iter(&found).len(), 4, "{found:?}");
    let (_, ended) = tokio::join!(cluster.stop(2), failure(stream));
    assert_eq!(ended, Reason::Unavailable);
    cluster.write(&ids[3], 2, b"x").await;
    let resumed = v1::SubscribeRequest { offset, current: true, ..request };
    let resumed = eventually("it opens", async || open(&cluster, 3, resumed.clone()).await.ok()).await;
    assert_eq!(keys(&finish(resumed).await), [(ids[3].clone(), 2)]);
}

#[tokio::test]
async fn live_stream_fails_without_a_quorum() {
    let mut cluster = Cluster::bootstrap_stable(3, 2).await;
    let stream = open(&cluster, 1, v1::SubscribeRequest::default()).await.expect("opens");
    cluster.kill(2);
    cluster.kill(3);
    assert_eq!(failure(stream).await, Reason::Unavailable);
}

#[tokio::test]
async fn unusable_offsets_and_filters_are_invalid() {
    let cluster = Cluster::bootstrap_stable(1, SHARDS).await;
    let own = read(&cluster, current()).await.remove(0).offset;
    let cluster_id = Offset::from_bytes(&own).expect("is valid").cluster_id();
    assert_eq!(cluster_id.to_string(), cluster.status(1).await.cluster_id);
    for (offset, cause) in [
        (own.slice(..own.len() - 1), "malformed"),
        (Bytes::from_static(b"42"), "unknown format"),
        (Offset::new(Uuid::max(), vec![Position(0); 4]).to_bytes(), "belongs to cluster"),
        (Offset::new(cluster_id, vec![Position(0); 8]).to_bytes(), "for 8 shards"),
        (Offset::new(cluster_id, [0, 0, 1, 0].map(Position).to_vec()).to_bytes(), "position 1 of shard 2"),
    ] {
        let status = open(&cluster, 1, v1::SubscribeRequest { offset, ..current() }).await.expect_err("is refused");
        let failure = Failure::from_status(&status).expect("is ours");
        assert!(failure.reason() == Reason::Invalid && failure.message.contains(cause), "{failure:?}");
    }
    for (slice_min, slice_max) in [(Some(1024), None), (None, Some(1024)), (Some(2), Some(1))] {
        assert_eq!(reason(open(&cluster, 1, v1::SubscribeRequest { slice_min, slice_max, ..current() }).await), Reason::Invalid);
    }
}

fn of_slices(first: u32, last: u32) -> v1::SubscribeRequest {
    v1::SubscribeRequest { slice_min: Some(first), slice_max: Some(last), ..current() }
}

async fn last_offset(cluster: &Cluster, request: v1::SubscribeRequest) -> Bytes {
    read(cluster, request).await.pop().expect("there is one").offset
}

async fn refusal(cluster: &Cluster, request: v1::SubscribeRequest) -> String {
    let failure = Failure::from_status(&open(cluster, 1, request).await.expect_err("is refused")).expect("is ours");
    assert!(failure.reason() == Reason::Invalid && failure.message.contains("filter"), "{failure:?}");
    failure.message
}

fn has_filter(offset: &[u8]) -> bool {
    Offset::from_bytes(offset).expect("is valid").filter().is_some()
}

#[tokio::test]
async fn offset_is_refused_with_another_filter() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    let base = || of_slices(256, 511);
    for (other, cause) in [
        (current(), "slices 256 to 511 instead of 0 to 1023"),
        (of_slices(255, 511), "instead of 255 to 511"),
        (of_slices(256, 512), "instead of 256 to 512"),
        (of_slices(512, 767), "instead of 512 to 767"),
        (v1::SubscribeRequest { tag: "red".to_owned(), ..base() }, "another tag"),
        (v1::SubscribeRequest { persistence_id_prefix: "cart|".to_owned(), ..base() }, "prefix"),
        (v1::SubscribeRequest { since_micros: Some(5), ..base() }, "another time range"),
        (v1::SubscribeRequest { until_micros: Some(5), ..base() }, "another time range"),
        (v1::SubscribeRequest { include_deleted: true, ..base() }, "include_deleted = false"),
    ] {
        let offset = last_offset(&cluster, base()).await;
        let message = refusal(&cluster, v1::SubscribeRequest { offset, ..other.clone() }).await;
        assert!(message.contains(cause), "{message}");
        if (other.slice_min, other.slice_max) == (Some(256), Some(511)) {
            refusal(&cluster, v1::SubscribeRequest { offset: last_offset(&cluster, other).await, ..base() }).await;
        }
    }
    let since = |micros| v1::SubscribeRequest { since_micros: Some(micros), ..current() };
    let offset = last_offset(&cluster, since(5)).await;
    assert!(refusal(&cluster, v1::SubscribeRequest { offset: offset.clone(), ..since(4) }).await.contains("time range"));

    // The same filter in other words, and live instead of current.
    let same = v1::SubscribeRequest { since_micros: Some(5), until_micros: Some(i64::MAX), current: false, ..of_slices(0, 1023) };
    open(&cluster, 1, v1::SubscribeRequest { offset, ..same }).await.expect("opens");
}

#[tokio::test]
async fn going_from_four_to_eight_slice_ranges_skips_and_repeats_nothing() {
    for shards in [1, 2, 16] {
        let cluster = Cluster::bootstrap_stable(1, shards).await;
        let ids = (0..16).map(|part| (0..).map(|n| format!("j{n}")).find(|id| slice(id).number() / 64 == part).expect("exists"));
        for id in ids {
            write(&cluster, &id, [event(1, b"x"), event(2, b"x")]).await;
        }
        for first in (0..1024).step_by(256) {
            let whole = events(&read(&cluster, of_slices(first, first + 255)).await);
            assert_eq!(whole.len(), 8);
            // Every other offset is inside an atomic write.
            for (index, event) in whole.iter().enumerate() {
                let mut rest = Vec::new();
                for half in [first, first + 128] {
                    let request = v1::SubscribeRequest { offset: event.offset.clone(), ..of_slices(half, half + 127) };
                    let mut messages = read(&cluster, request).await;
                    rest.extend(keys(&messages));
                    let offset = messages.pop().expect("there is one").offset;
                    refusal(&cluster, v1::SubscribeRequest { offset, ..of_slices(first, first + 255) }).await;
                }
                assert_eq!(sorted(rest), sorted(whole[index + 1..].iter().map(key).collect()), "{shards} shards");
            }
        }
    }
}

#[tokio::test]
async fn offset_without_a_filter_suits_any_and_continues_with_one() {
    let cluster = Cluster::bootstrap_stable(1, 1).await;
    write(&cluster, "a", [event(1, b"x"), event(2, b"x")]).await;
    let cluster_id: Uuid = cluster.status(1).await.cluster_id.parse().expect("is a UUID");
    let of_release_0_2 = Bytes::from([&[1], &cluster_id.as_bytes()[..], &[1, 0, 1]].concat());
    let of_time = streams(&cluster, 1).offset_at(v1::OffsetAtRequest::default()).await.expect("responds").into_inner().offset;
    for (offset, count) in [(of_release_0_2, 1), (of_time, 2)] {
        let request = v1::SubscribeRequest { offset, persistence_id_prefix: "a".to_owned(), ..current() };
        let found = events(&read(&cluster, request).await);
        assert_eq!(found.len(), count);
        refusal(&cluster, v1::SubscribeRequest { offset: found[0].offset.clone(), ..current() }).await;
    }
}

#[tokio::test]
async fn first_offset_of_a_new_cluster_has_a_filter() {
    let cluster = Cluster::bootstrap(3, 1).await;
    let stream = eventually("it opens", async || open(&cluster, 1, current()).await.ok()).await;
    assert!(has_filter(&finish(stream).await[0].offset));

    let mut subscription = client_of(cluster.node(1)).await.subscribe().current().start();
    assert!(subscription.next().await.expect("reads").is_none() && subscription.offset().filter().is_some());
}
