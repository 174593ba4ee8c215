//! Journal cases: the equivalents of all cases in the journal TCKs of Akka and Akka.NET.

use bytes::Bytes;
use cairn_client::{Deletion, Event, Payload, SequenceNumber, WriteOutcome};

use super::sample::{CaseContext, DELETIONS, NO_BOUND, Sample, event, first_event, retrying, text_payload};
use super::violation::{Verdict, Violation, holds, same};

pub(super) async fn unbounded_replay_returns_every_event(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(1, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await
}

pub(super) async fn replay_starts_at_its_lower_bound(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(3, NO_BOUND, NO_BOUND, &[3, 4, 5]).await
}

pub(super) async fn replay_ends_at_its_upper_bound(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(1, 3, NO_BOUND, &[1, 2, 3]).await
}

pub(super) async fn replay_ends_at_its_limit(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(1, NO_BOUND, 3, &[1, 2, 3]).await
}

pub(super) async fn replay_respects_both_bounds(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(2, 3, NO_BOUND, &[2, 3]).await
}

pub(super) async fn replay_respects_both_bounds_and_its_limit(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(2, 5, 2, &[2, 3]).await
}

pub(super) async fn replay_with_equal_bounds_returns_one_event(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(2, 2, NO_BOUND, &[2]).await
}

pub(super) async fn replay_with_limit_1_returns_one_event(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(2, 4, 1, &[2]).await
}

pub(super) async fn replay_with_limit_0_is_empty(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(2, 4, 0, &[]).await
}

pub(super) async fn replay_with_inverted_bounds_is_empty(cx: &CaseContext<'_>) -> Verdict {
    cx.five_events().await?.replays(3, 2, NO_BOUND, &[]).await
}

pub(super) async fn unknown_journal_is_empty_with_highest_number_0(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.journal("never-written");
    cx.between().await;
    sample.replays_events(0, NO_BOUND, NO_BOUND, &[], 0).await
}

/// Runs a case once per deletion mode, each on its own journal of five events.
async fn for_each_deletion(cx: &CaseContext<'_>, case: impl AsyncFn(&Sample<'_>, Deletion) -> Verdict) -> Verdict {
    let samples: Vec<_> = DELETIONS.iter().map(|deletion| (cx.journal(&format!("{deletion:?}")), *deletion)).collect();
    for (sample, _) in &samples {
        sample.store_five().await?;
    }
    cx.between().await;
    for (sample, deletion) in &samples {
        case(sample, *deletion).await.map_err(|violation| Violation::new(format!("{deletion:?}: {violation}")))?;
    }
    Ok(())
}

pub(super) async fn deletion_is_inclusive_and_idempotent(cx: &CaseContext<'_>) -> Verdict {
    for_each_deletion(cx, async |sample, deletion| {
        sample.delete_to(3, deletion).await?;
        sample.replays(1, NO_BOUND, NO_BOUND, &[4, 5]).await?;
        sample.delete_to(3, deletion).await?;
        sample.delete_to(2, deletion).await?;
        sample.replays(1, NO_BOUND, NO_BOUND, &[4, 5]).await
    })
    .await
}

pub(super) async fn highest_number_survives_deleting_some_events(cx: &CaseContext<'_>) -> Verdict {
    for_each_deletion(cx, async |sample, deletion| {
        sample.replays(0, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await?;
        sample.delete_to(3, deletion).await?;
        sample.replays(0, NO_BOUND, NO_BOUND, &[4, 5]).await
    })
    .await
}

pub(super) async fn highest_number_survives_deleting_all_events(cx: &CaseContext<'_>) -> Verdict {
    for_each_deletion(cx, async |sample, deletion| {
        sample.replays(0, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await?;
        sample.delete_to(NO_BOUND, deletion).await?;
        sample.replays(0, NO_BOUND, NO_BOUND, &[]).await
    })
    .await
}

pub(super) async fn deletion_in_an_unknown_journal_succeeds(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.journal("never-written");
    cx.between().await;
    sample.delete_to(7, Deletion::Permanent).await?;
    sample.delete_to(NO_BOUND, Deletion::Logical).await?;
    sample.replays_events(0, NO_BOUND, NO_BOUND, &[], 0).await
}

/// Replays a range of a journal whose first three events are deleted.
async fn replays_after_deletion(cx: &CaseContext<'_>, from: u64, to: u64, expected: &[u64]) -> Verdict {
    for_each_deletion(cx, async |sample, deletion| {
        sample.delete_to(3, deletion).await?;
        sample.replays(from, to, NO_BOUND, expected).await
    })
    .await
}

pub(super) async fn replay_from_the_last_deleted_event_returns_the_rest(cx: &CaseContext<'_>) -> Verdict {
    replays_after_deletion(cx, 3, NO_BOUND, &[4, 5]).await
}

pub(super) async fn replay_within_a_deleted_prefix_is_empty(cx: &CaseContext<'_>) -> Verdict {
    replays_after_deletion(cx, 1, 2, &[]).await
}

pub(super) async fn replay_up_to_the_last_deleted_event_is_empty(cx: &CaseContext<'_>) -> Verdict {
    replays_after_deletion(cx, 1, 3, &[]).await
}

pub(super) async fn replay_from_the_first_remaining_event_returns_the_rest(cx: &CaseContext<'_>) -> Verdict {
    replays_after_deletion(cx, 4, NO_BOUND, &[4, 5]).await
}

pub(super) async fn replay_across_a_deleted_prefix_returns_the_rest_of_its_range(cx: &CaseContext<'_>) -> Verdict {
    replays_after_deletion(cx, 1, 4, &[4]).await
}

pub(super) async fn deleted_events_do_not_count_toward_the_replay_limit(cx: &CaseContext<'_>) -> Verdict {
    for_each_deletion(cx, async |sample, deletion| {
        sample.delete_to(3, deletion).await?;
        sample.replays(1, NO_BOUND, 1, &[4]).await?;
        sample.replays(1, NO_BOUND, 2, &[4, 5]).await
    })
    .await
}

pub(super) async fn unstorable_event_is_refused_permanently_and_its_neighbors_are_stored(cx: &CaseContext<'_>) -> Verdict {
    use WriteOutcome::{Refused, Stored};

    let sample = cx.five_events().await?;
    let payload = cx.unstorable()?;
    let call =
        sample.request([event(6, "b-6"), Event { payload, ..event(7, "") }, event(8, "b-8")].map(|event| vec![event]).into());
    let reply = sample.write(&call).await?;
    let is_apart = matches!(reply.outcomes[..], [Stored { .. }, Refused(_), Stored { .. }]);
    holds(is_apart, || format!("expected only the unstorable event to be refused: {reply:?}"))?;
    sample.replays_events(6, NO_BOUND, NO_BOUND, &[event(6, "b-6"), event(8, "b-8")], 8).await
}

pub(super) async fn refused_atomic_write_does_not_fail_the_rest_of_its_batch(cx: &CaseContext<'_>) -> Verdict {
    use WriteOutcome::{Refused, Stored};

    let sample = cx.five_events().await?;
    // A retry of event 3, a conflicting event 5, then two new events around a gap.
    let call = [first_event(3), event(5, "another"), event(6, "b-6"), event(8, "b-8")].map(|event| vec![event]);
    let reply = sample.write(&sample.request(call.into())).await?;
    let is_apart = matches!(reply.outcomes[..], [Stored { .. }, Refused(_), Stored { .. }, Stored { .. }]);
    holds(is_apart, || format!("a taken number was reused, or its refusal affected other writes: {reply:?}"))?;
    same("the highest number", &reply.highest, &SequenceNumber(8))?;
    let expected = [first_event(3), first_event(4), first_event(5), event(6, "b-6"), event(8, "b-8")];
    sample.replays_events(3, NO_BOUND, NO_BOUND, &expected, 8).await
}

pub(super) async fn event_payload_round_trips(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let payload = |serializer_id, manifest: &str, bytes: &'static [u8]| Payload {
        serializer_id,
        manifest: manifest.to_owned(),
        bytes: Bytes::from_static(bytes),
    };
    let events = [
        Event { payload: payload(666, "A", b"a test payload"), ..event(6, "") },
        Event { payload: payload(-1, "", b""), ..event(7, "") },
        Event { payload: payload(i32::MAX, "Schlüssel|ключ", &[0, 255, 10, 13, 0]), ..event(8, "") },
        Event { payload: payload(9, &"m".repeat(4096), b"x"), ..event(9, "") },
    ];
    sample.store_each(events.clone()).await?;
    sample.replays_events(6, NO_BOUND, NO_BOUND, &events, 9).await
}

pub(super) async fn adapter_manifest_is_stored_apart_from_the_serializer_manifest(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let payload = Payload { serializer_id: 9, manifest: "serializer's".to_owned(), bytes: Bytes::from_static(b"item1") };
    let event = Event { payload, adapter_manifest: "First-Manifest".to_owned(), ..event(6, "") };
    sample.store_each([event.clone()]).await?;
    sample.replays_events(6, 6, 1, &[event], 6).await
}

pub(super) async fn tags_are_stored_apart_from_the_payload(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let tags = vec!["apple".to_owned(), "green".to_owned()];
    let event = Event { tags, ..event(6, "a green apple") };
    sample.store_each([event.clone()]).await?;
    sample.replays_events(6, 6, 1, &[event], 6).await
}

pub(super) async fn event_metadata_round_trips(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let metadata = Payload { serializer_id: 17, manifest: "meta".to_owned(), bytes: Bytes::from_static(b"meta-data") };
    let events = [
        Event { metadata: Some(metadata), ..event(6, "b-6") },
        Event { metadata: Some(Payload::default()), ..event(7, "b-7") },
        Event { metadata: None, ..event(8, "b-8") },
    ];
    sample.store_each(events.clone()).await?;
    sample.replays_events(6, 6, 1, &events[..1], 8).await?;
    sample.replays_events(6, NO_BOUND, NO_BOUND, &events, 8).await
}

pub(super) async fn atomic_write_stores_its_events_together(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let events: Vec<_> = (6..=55).map(|number| event(number, format!("b-{number}"))).collect();
    let highest = sample.store_all(vec![events.clone()]).await?;
    same("the highest number", &highest, &SequenceNumber(55))?;
    let replayed = sample.replay(6, NO_BOUND, NO_BOUND).await?;
    sample.are("an atomic write of fifty", &replayed, &events)
}

pub(super) async fn acknowledged_write_is_visible_to_every_reader(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let elsewhere = sample.by(cx.subject.second_store(), "writer-1");
    for number in 6..=25 {
        sample.store_each([first_event(number)]).await?;
        same("the highest number on the second connection", &elsewhere.highest().await?, &number)?;
        let replayed = elsewhere.replay(number, NO_BOUND, NO_BOUND).await?;
        elsewhere.are("the replay on the second connection", &replayed, &[first_event(number)])?;
    }
    Ok(())
}

pub(super) async fn subscription_returns_existing_then_new_events(cx: &CaseContext<'_>) -> Verdict {
    use futures::StreamExt;

    let sample = cx.five_events().await?;
    let mut events = cx.store().follow(&sample.persistence_id, SequenceNumber(2));
    let mut next = async || match events.next().await {
        Some(stored) => Ok(stored?.event),
        None => Err(Violation::new("the live event stream ended")),
    };
    for number in 2..=5 {
        same("a stored event", &next().await?, &first_event(number))?;
    }
    for number in 6..=10 {
        sample.store_each([first_event(number)]).await?;
        same("a live event", &next().await?, &first_event(number))?;
    }
    Ok(())
}

pub(super) async fn unusual_ids_and_payloads_are_accepted(cx: &CaseContext<'_>) -> Verdict {
    let prefix = cx.subject.prefix();
    let long = "long-".repeat(60);
    let odd = ["with blanks ", "a|b|c", "100%25", "Zürich|ñ", &long, "-", "привет", "emoji-😀", "日本", "a/b\\c'\"\n"];
    // Ids are compared bytewise. A store that trims, case-folds, unescapes, normalizes or truncates would confuse these with the
    // above.
    let twins = ["with blanks", "A|B|C", "100%", "Zu\u{308}rich|n\u{303}", &format!("{long}er")];
    let names = [&odd[..], &twins].concat();
    let samples: Vec<_> = names.iter().map(|name| cx.journal_named(format!("{prefix}{name}"))).collect();
    for (index, sample) in samples.iter().enumerate() {
        sample.store_each([event(1, format!("in {index}")), event(2, "")]).await?;
    }
    cx.between().await;
    for (index, sample) in samples.iter().enumerate() {
        sample.replays_events(1, NO_BOUND, NO_BOUND, &[event(1, format!("in {index}")), event(2, "")], 2).await?;
    }
    let large = cx.journal("large");
    let payload = text_payload(vec![0xA5; cx.effort().payload_bytes_max]);
    let events = [Event { payload, ..event(1, "") }, event(2, "small")];
    large.store_each(events.clone()).await?;
    large.replays_events(1, NO_BOUND, NO_BOUND, &events, 2).await
}

pub(super) async fn recovery_returns_the_highest_number_regardless_of_its_bounds(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    for (to, max) in [(0, 0), (1, 1), (1000, 0), (NO_BOUND, NO_BOUND)] {
        let highest = retrying(|| cx.store().highest(&sample.persistence_id)).await?;
        same("the highest number", &highest, &SequenceNumber(5))?;
        let recovered = sample.recover(None, None, to, max).await?;
        same("the highest number of a recovery", &recovered.highest, &SequenceNumber(5))?;
    }
    Ok(())
}
