//! Snapshot store cases: the equivalents of all cases in the snapshot store TCKs of Akka and Akka.NET.

use bytes::Bytes;
use cairn_client::{Criteria, Deletion, NewSnapshot, Payload, SequenceNumber};

use super::sample::{CaseContext, NO_BOUND, Sample, event, retrying, text_payload};
use super::violation::{Verdict, Violation, holds, same};
use crate::codec::Cbor;
use crate::delivery::{DeliveryId, DeliverySnapshot, UnconfirmedDelivery};
use crate::format::Codec;

/// A snapshot that was saved.
#[derive(Clone, Debug)]
struct Saved {
    snapshot: NewSnapshot,
    timestamp: i64,
}

fn snapshot(number: u64, text: impl Into<Bytes>) -> NewSnapshot {
    NewSnapshot { sequence_number: SequenceNumber(number), payload: text_payload(text), ..NewSnapshot::default() }
}

fn up_to(number: u64) -> Criteria {
    Criteria { sequence_number_max: SequenceNumber(number), ..Criteria::LATEST }
}

fn up_to_time(number: u64, timestamp: i64) -> Criteria {
    Criteria { timestamp_max: timestamp, ..up_to(number) }
}

/// Saves the snapshots "s-1" to "s-5" at numbers 11 to 15, then runs the `between` hook.
async fn five_snapshots<'a>(cx: &CaseContext<'a>) -> Result<(Sample<'a>, Vec<Saved>), Violation> {
    let sample = cx.journal("1");
    let mut saved = Vec::new();
    for index in 1..=5 {
        let snapshot = snapshot(10 + index, format!("s-{index}"));
        let timestamp = sample.save(snapshot.clone()).await?;
        saved.push(Saved { snapshot, timestamp });
    }
    cx.between().await;
    Ok((sample, saved))
}

/// Checks the latest snapshot that matches the criteria.
async fn loads(sample: &Sample<'_>, criteria: Criteria, expected: Option<&Saved>) -> Verdict {
    let loaded = sample.load(criteria).await?;
    let found = loaded.as_ref().map(|snapshot| {
        let info = &snapshot.info;
        (&info.persistence_id, info.sequence_number, info.timestamp, info.serializer_id, info.manifest.as_str(), &snapshot.bytes)
    });
    let expected = expected.map(|Saved { snapshot, timestamp }| {
        let payload = &snapshot.payload;
        let number = snapshot.sequence_number;
        (&sample.persistence_id, number, *timestamp, payload.serializer_id, payload.manifest.as_str(), &payload.bytes)
    });
    same(&format!("the newest snapshot within {criteria:?}"), &found, &expected)
}

pub(super) async fn load_without_snapshots_returns_none(cx: &CaseContext<'_>) -> Verdict {
    five_snapshots(cx).await?;
    loads(&cx.journal("another"), Criteria::LATEST, None).await
}

pub(super) async fn failed_load_is_an_error_not_a_missing_snapshot(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    cx.subject.cut_off().await;
    // No timeout here: what matters is the result once the store stops retrying.
    match sample.store.load(&sample.persistence_id, Criteria::LATEST).await {
        Err(_) => Ok(()),
        Ok(loaded) => {
            let newest = saved.last().map(|saved| saved.snapshot.sequence_number);
            same("the newest snapshot of an unreachable store", &loaded.map(|loaded| loaded.info.sequence_number), &newest)
        }
    }
}

pub(super) async fn load_returns_none_if_all_snapshots_exceed_the_timestamp_bound(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    loads(&sample, Criteria { timestamp_max: 100, ..Criteria::LATEST }, None).await
}

pub(super) async fn load_returns_none_if_all_snapshots_exceed_the_number_bound(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    loads(&sample, up_to(7), None).await
}

pub(super) async fn load_returns_the_newest_snapshot(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    loads(&sample, Criteria::LATEST, saved.last()).await
}

pub(super) async fn load_respects_the_number_bound(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    loads(&sample, up_to(13), Some(&saved[2])).await
}

pub(super) async fn load_respects_the_number_and_timestamp_bounds(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    loads(&sample, up_to_time(13, saved[2].timestamp), Some(&saved[2])).await
}

pub(super) async fn snapshot_numbers_are_listed_newest_first(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    for (number, max, expected) in
        [(15, 2, &[14, 13][..]), (13, 9, &[12, 11]), (99, 1, &[15]), (11, 9, &[]), (0, 9, &[]), (15, 0, &[])]
    {
        let listed = retrying(|| sample.store.numbers_below(&sample.persistence_id, SequenceNumber(number), max)).await?;
        same(&format!("at most {max} below {number}"), &listed, &expected.iter().copied().map(SequenceNumber).collect())?;
    }
    Ok(())
}

pub(super) async fn load_respects_the_lower_bounds(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    let from = |number| Criteria { sequence_number_min: SequenceNumber(number), ..Criteria::LATEST };
    loads(&sample, from(16), None).await?;
    loads(&sample, from(15), saved.last()).await?;
    loads(&sample, Criteria { timestamp_min: i64::MAX, ..Criteria::LATEST }, None).await
}

async fn delete(sample: &Sample<'_>, number: u64, timestamp: Option<i64>) -> Verdict {
    Ok(retrying(|| sample.store.delete(&sample.persistence_id, SequenceNumber(number), timestamp, None)).await?)
}

async fn delete_matching(sample: &Sample<'_>, criteria: Criteria) -> Verdict {
    Ok(retrying(|| sample.store.delete_matching(&sample.persistence_id, criteria, None)).await?)
}

pub(super) async fn snapshot_is_deleted_by_number(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    delete(&sample, 13, None).await?;
    loads(&sample, up_to(13), Some(&saved[1])).await?;
    delete(&sample, 13, None).await
}

pub(super) async fn snapshot_is_deleted_by_number_and_timestamp(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    delete(&sample, 13, Some(saved[2].timestamp)).await?;
    loads(&sample, up_to(13), Some(&saved[1])).await
}

pub(super) async fn snapshot_deletion_with_another_timestamp_is_a_no_op(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    delete(&sample, 13, Some(saved[2].timestamp - 2000)).await?;
    loads(&sample, up_to(13), Some(&saved[2])).await
}

pub(super) async fn all_snapshots_within_the_bounds_are_deleted(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    let criteria = up_to_time(13, saved[2].timestamp);
    delete_matching(&sample, criteria).await?;
    loads(&sample, criteria, None).await?;
    loads(&sample, up_to_time(14, saved[3].timestamp), Some(&saved[3])).await?;
    delete_matching(&sample, criteria).await
}

pub(super) async fn deletion_up_to_a_number_keeps_later_snapshots(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    delete_matching(&sample, up_to(13)).await?;
    loads(&sample, up_to(13), None).await?;
    loads(&sample, up_to(14), Some(&saved[3])).await
}

pub(super) async fn snapshots_outside_the_bounds_are_kept(cx: &CaseContext<'_>) -> Verdict {
    let (sample, saved) = five_snapshots(cx).await?;
    delete_matching(&sample, up_to_time(14, saved[3].timestamp - 1)).await?;
    loads(&sample, up_to_time(14, saved[3].timestamp), Some(&saved[3])).await
}

pub(super) async fn save_replaces_the_snapshot_at_the_same_number(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    let snapshot = snapshot(15, "s-5-modified");
    let timestamp = sample.save(snapshot.clone()).await?;
    loads(&sample, up_to(15), Some(&Saved { snapshot, timestamp })).await?;
    delete(&sample, 15, None).await?;
    holds(sample.load(up_to(15)).await?.is_some_and(|left| left.info.sequence_number.0 == 14), || {
        "the replaced snapshot still exists".to_owned()
    })
}

pub(super) async fn large_snapshot_round_trips(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    for bytes in [10_000, cx.effort().snapshot_bytes_max] {
        let content: Vec<_> = (0..bytes).map(|index| (index % 251) as u8).collect();
        let snapshot = snapshot(100, content);
        let timestamp = sample.save(snapshot.clone()).await?;
        loads(&sample, Criteria::LATEST, Some(&Saved { snapshot, timestamp })).await?;
    }
    Ok(())
}

pub(super) async fn snapshot_serializer_and_manifest_round_trip(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    for (number, serializer_id, manifest) in [(100, 666, "A"), (101, -7, ""), (102, i32::MAX, "Schlüssel|ключ")] {
        let payload = Payload { serializer_id, manifest: manifest.to_owned(), bytes: Bytes::from_static(b"a test payload") };
        let snapshot = NewSnapshot { payload, ..snapshot(number, "") };
        let timestamp = sample.save(snapshot.clone()).await?;
        loads(&sample, Criteria::LATEST, Some(&Saved { snapshot, timestamp })).await?;
    }
    Ok(())
}

pub(super) async fn delivery_snapshot_round_trips(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    for (current_delivery_id, count) in [(17, 3), (13, 0)] {
        let delivery = |id| UnconfirmedDelivery { id: DeliveryId(id), destination: "receiver".to_owned(), message: 40 + id };
        let deliveries = DeliverySnapshot { current_delivery_id, unconfirmed: (1..=count).map(delivery).collect() };
        let payload = Cbor.encode(&deliveries).expect("CBOR encodes numbers and strings");
        sample.save(NewSnapshot { payload, ..snapshot(100, "") }).await?;
        let loaded = sample.load(Criteria::LATEST).await?.map(|loaded| Cbor.decode(&loaded.into()));
        same("the deliveries", &loaded, &Some(Ok(deliveries)))?;
    }
    Ok(())
}

pub(super) async fn snapshot_metadata_round_trips(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    let metadata = Payload { serializer_id: 17, manifest: "meta".to_owned(), bytes: Bytes::from_static(b"fictional metadata") };
    for (number, metadata) in [(100, Some(metadata)), (101, None)] {
        sample.save(NewSnapshot { metadata: metadata.clone(), ..snapshot(number, "snap") }).await?;
        let loaded = sample.load(Criteria::LATEST).await?;
        let found = loaded.map(|loaded| (loaded.info.sequence_number.0, loaded.bytes, loaded.info.metadata));
        same("the snapshot with its metadata", &found, &Some((number, Bytes::from_static(b"snap"), metadata)))?;
    }
    Ok(())
}

pub(super) async fn explicit_snapshot_timestamp_is_kept(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    for (number, given) in [(3, 1), (3, 1_234_567), (4, i64::MAX - 1), (5, 0), (6, -62_135_596_800_000)] {
        let snapshot = NewSnapshot { timestamp: Some(given), ..snapshot(number, format!("at {given}")) };
        let timestamp = sample.save(snapshot.clone()).await?;
        same("the timestamp returned by a save", &timestamp, &given)?;
        loads(&sample, up_to(number), Some(&Saved { snapshot, timestamp })).await?;
    }
    Ok(())
}

pub(super) async fn last_save_at_a_number_wins(cx: &CaseContext<'_>) -> Verdict {
    let (without_events, with_events) = (cx.journal("without-events"), cx.journal("with-events"));
    with_events.store_each([event(1, "a-1"), event(2, "a-2")]).await?;
    cx.between().await;
    for (sample, number) in [(without_events, 0), (with_events, 2)] {
        for round in 0..5 {
            for index in 0..4 {
                sample.save(snapshot(number, format!("{round}-{index}"))).await?;
            }
            let loaded = sample.load(Criteria::LATEST).await?.map(|loaded| (loaded.info.sequence_number.0, loaded.bytes));
            same("the newest snapshot", &loaded, &Some((number, format!("{round}-3").into())))?;
        }
    }
    Ok(())
}

/// Runs four concurrent saves at one sequence number.
async fn save_four_concurrently(sample: &Sample<'_>, number: u64, round: u32) -> Verdict {
    let save = |index: u32| sample.save(snapshot(number, format!("{round}-{index}")));
    futures::try_join!(save(0), save(1), save(2), save(3))?;
    Ok(())
}

pub(super) async fn concurrent_saves_leave_one_intact_snapshot(cx: &CaseContext<'_>) -> Verdict {
    let (sample, _) = five_snapshots(cx).await?;
    for round in 0..20 {
        save_four_concurrently(&sample, 20, round).await?;
        let loaded = sample.load(Criteria::LATEST).await?.map(|loaded| loaded.bytes);
        let possible: Vec<_> = (0..4).map(|index| Bytes::from(format!("{round}-{index}"))).collect();
        holds(loaded.as_ref().is_some_and(|loaded| possible.contains(loaded)), || format!("round {round}: {loaded:?}"))?;
        same("the newest snapshot, loaded again", &sample.load(Criteria::LATEST).await?.map(|loaded| loaded.bytes), &loaded)?;
    }
    Ok(())
}

pub(super) async fn concurrent_saves_are_applied_in_start_order(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.journal("1");
    cx.between().await;
    for round in 0..200 {
        save_four_concurrently(&sample, 0, round).await?;
        let loaded = sample.load(Criteria::LATEST).await?.map(|loaded| loaded.bytes);
        same("the newest snapshot", &loaded, &Some(format!("{round}-3").into()))?;
    }
    Ok(())
}

pub(super) async fn snapshots_and_events_are_independent(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    sample.save(snapshot(100, "beyond the events")).await?;
    same("the highest number after a save", &sample.highest().await?, &5)?;
    sample.delete_to(NO_BOUND, Deletion::Permanent).await?;
    let loaded = sample.load(Criteria::LATEST).await?.map(|loaded| loaded.info.sequence_number.0);
    same("the snapshot after all events are deleted", &loaded, &Some(100))?;
    delete_matching(&sample, Criteria::LATEST).await?;
    same("the snapshots after all are deleted", &sample.load(Criteria::LATEST).await?, &None)?;
    same("the highest number after the deletions", &sample.highest().await?, &5)
}

pub(super) async fn recovery_returns_the_newest_snapshot_and_later_events(cx: &CaseContext<'_>) -> Verdict {
    use futures::StreamExt;

    let sample = cx.five_events().await?;
    for number in [2, 4] {
        sample.save(snapshot(number, format!("s-{number}"))).await?;
    }
    let timestamp_max = sample.load(up_to(2)).await?.map_or(0, |snapshot| snapshot.info.timestamp);
    let cases = [
        (Some(Criteria::LATEST), NO_BOUND, Some(4), 5..=5),
        (Some(up_to(3)), NO_BOUND, Some(2), 3..=5),
        (Some(up_to(1)), NO_BOUND, None, 1..=5),
        (None, NO_BOUND, None, 1..=5),
        // The recovery's upper bound also limits the snapshot.
        (Some(Criteria::LATEST), 1, None, 1..=1),
        (Some(Criteria::LATEST), 3, Some(2), 3..=3),
        (Some(Criteria { timestamp_max, ..Criteria::LATEST }), 3, Some(2), 3..=3),
    ];
    for (criteria, to, offered, expected) in cases {
        let recovered = sample.recover(None, criteria, to, NO_BOUND).await?;
        let found = recovered.snapshot.as_ref().map(|snapshot| snapshot.info.sequence_number.0);
        same(&format!("the snapshot that is offered within {criteria:?} up to {to}"), &found, &offered)?;
        same("the highest number", &recovered.highest.0, &5)?;
        let events: Vec<_> = recovered.events.collect().await;
        let numbers: Result<Vec<_>, _> = events.into_iter().map(|stored| stored.map(|s| s.event.sequence_number.0)).collect();
        same("the events after it", &numbers?, &expected.collect())?;
    }
    Ok(())
}
