//! `Cairn::subscribe`: filters, offsets, and resuming without loss or duplicates.

use cairn_client::memory::MemoryCairn;
use cairn_client::{Cairn, Deletion, Error, NewEvent, SequenceNumber, SubscribedEvent, Subscription, SubscriptionOffset};

use crate::common::numbered;

const IDS: [&str; 5] = ["cart|1", "cart|22", "cart|333", "order|1", "order|4444"];

async fn append(cairn: &Cairn, id: &str, count: usize) {
    cairn.journal(id).unwrap().claim().await.unwrap().append_all(numbered(count)).await.unwrap();
}

fn key(event: &SubscribedEvent) -> (String, u64) {
    (event.persistence_id.as_str().to_owned(), event.stored.event.sequence_number.0)
}

async fn rest(subscription: &mut Subscription) -> Result<Vec<(String, u64)>, Error> {
    let mut found = Vec::new();
    while let Some(event) = subscription.next().await? {
        found.push(key(&event));
    }
    Ok(found)
}

#[tokio::test(start_paused = true)]
async fn every_event_arrives_once_and_writes_stay_together_however_often_the_stream_breaks() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    // Each write spans several messages.
    for id in IDS.iter().chain(&IDS) {
        append(&cairn, id, 600).await;
    }
    for breaks_after in [None, Some(1), Some(2)] {
        cluster.break_streams_after(breaks_after);
        let found = rest(&mut cairn.subscribe().current().start()).await.unwrap();
        assert!(found.chunks(600).all(|write| write.iter().all(|(id, _)| *id == write[0].0)));
        for id in IDS {
            assert!(found.iter().filter(|(found, _)| found == id).map(|(_, number)| *number).eq(1..=1_200), "{id}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stored_offset_resumes_after_the_last_delivered_event() {
    let cairn = MemoryCairn::new().client();
    for id in IDS {
        append(&cairn, id, 300).await;
    }
    let mut all = rest(&mut cairn.subscribe().current().start()).await.unwrap();
    all.sort();
    for step in [37, 256, 300] {
        let (mut saved, mut found) = (SubscriptionOffset::START.to_string(), Vec::new());
        while found.len() < all.len() {
            let mut subscription = cairn.subscribe().after(saved.parse().unwrap()).start();
            for _ in 0..step.min(all.len() - found.len()) {
                found.push(key(&subscription.next().await.unwrap().unwrap()));
            }
            saved = subscription.offset().to_string();
        }
        found.sort();
        assert_eq!(found, all, "{step} at a time");
    }
}

#[tokio::test(start_paused = true)]
async fn live_subscription_filters_and_moves_to_another_node() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let mut carts = cairn.subscribe().prefix("cart|").tag("red").start();
    for node in 0..3 {
        cluster.lead((node + 1) % 3);
        cluster.stop(node);
        for id in ["order|1", "cart|1"] {
            let events = [NewEvent::from("plain"), NewEvent::from("tagged").tagged("red")];
            cairn.journal(id).unwrap().claim().await.unwrap().append_all(events).await.unwrap();
        }
        assert_eq!(key(&carts.next().await.unwrap().unwrap()), ("cart|1".to_owned(), 2 * (u64::from(node) + 1)));
        cluster.start(node);
    }
    let slice = cairn.journal("order|1").unwrap().slice().number();
    let found = rest(&mut cairn.subscribe().slices(slice, slice).current().start()).await.unwrap();
    assert_eq!(found, Vec::from_iter((1..=6).map(|number| ("order|1".to_owned(), number))));
}

#[tokio::test(start_paused = true)]
async fn partial_write_is_dropped_if_its_continuation_is_deleted() {
    for (deleted_to, expected) in [(300, Vec::from_iter(301..=600)), (600, Vec::new())] {
        let cluster = MemoryCairn::new();
        let cairn = cluster.client();
        append(&cairn, "a", 600).await;
        cluster.stall_streams_after(Some(1));
        let mut subscription = cairn.subscribe().current().start();
        assert!(tokio::time::timeout(std::time::Duration::from_secs(1), subscription.next()).await.is_err());
        assert_eq!(*subscription.offset(), SubscriptionOffset::START);
        cairn.journal("a").unwrap().delete_to(SequenceNumber(deleted_to), Deletion::Logical).await.unwrap();
        cluster.stall_streams_after(None);
        let found = rest(&mut subscription).await.unwrap();
        assert_eq!(Vec::from_iter(found.into_iter().map(|(_, number)| number)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn unusable_offsets_and_filters_are_invalid() {
    let cairn = MemoryCairn::new().client();
    append(&cairn, "a", 1).await;
    let offset = cairn.subscribe().start().next().await.unwrap().unwrap().offset;
    assert_eq!(SubscriptionOffset::from_bytes(offset.as_bytes()), Ok(offset.clone()));
    let json = serde_json::to_string(&offset).unwrap();
    assert_eq!((serde_json::from_str(&json).ok(), json), (Some(offset.clone()), format!("\"{offset}\"")));
    for text in ["sequence:7", &offset.to_string()[..8]] {
        assert!(matches!(text.parse::<SubscriptionOffset>(), Err(Error::Invalid { .. })), "{text}");
    }
    let empty = MemoryCairn::new().client();
    for request in [empty.subscribe().after(offset), empty.subscribe().tag(""), empty.subscribe().slices(0, 1_024)] {
        let mut subscription = request.current().start();
        assert!(matches!(subscription.next().await, Err(Error::Invalid { .. })));
        assert!(matches!(subscription.next().await, Err(Error::Invalid { .. })), "a failed stream must not look complete");
    }
}
