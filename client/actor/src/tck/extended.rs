//! Cases that Akka's TCK does not cover but actors rely on: writes after deletions, gaps, duplicates, fencing and leader
//! failures.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_client::internals::check_atomic_write;
use cairn_client::{Criteria, Deletion, Error, Event, NewSnapshot, SequenceNumber, Write, WriteOutcome};
use cairn_machine::Refusal;
use futures::StreamExt;
use futures::future::{Either, join, select};
use tokio::sync::watch;
use tokio::time::Instant;

use super::sample::{CaseContext, DELETIONS, NO_BOUND, Sample, event, first_event, retrying, stored, text_payload};
use super::violation::{Verdict, Violation, holds, same};
use crate::store::Claim;

/// The maximum number of reads concurrent with a writer.
const POLLS_MAX: u32 = 200;
/// The maximum number of atomic writes per disruption.
const DISTURBED_WRITES_MAX: u32 = 1000;
/// The minimum number, because a store may fail only after the disruption.
const DISTURBED_WRITES_MIN: u32 = 200;
/// The number of different points at which a write is canceled.
const CANCELED_WRITES: u32 = 20;
/// The same for a large snapshot save.
const CANCELED_SAVES: u32 = 8;
/// The event count and event size of a journal that exceeds the read-ahead limit.
const LONG_EVENTS: u64 = 2_048;
const LONG_EVENT_BYTES: usize = 8 * 1024;
/// How long a reader pauses to observe what the store sends unrequested.
const READER_PAUSE: Duration = Duration::from_millis(500);
/// The delay between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) async fn deleting_all_events_spares_later_writes(cx: &CaseContext<'_>) -> Verdict {
    let samples = DELETIONS.map(|deletion| cx.journal(&format!("{deletion:?}")));
    for (sample, deletion) in samples.iter().zip(DELETIONS) {
        sample.store_five().await?;
        sample.delete_to(NO_BOUND, deletion).await?;
    }
    cx.between().await;
    for sample in samples {
        sample.store_each([event(6, "b-6")]).await?;
        sample.replays_events(1, NO_BOUND, NO_BOUND, &[event(6, "b-6")], 6).await?;
    }
    Ok(())
}

pub(super) async fn deletion_beyond_the_highest_number_does_not_raise_it(cx: &CaseContext<'_>) -> Verdict {
    let samples = DELETIONS.map(|deletion| cx.journal(&format!("{deletion:?}")));
    for sample in &samples {
        sample.store_five().await?;
    }
    cx.between().await;
    for (sample, deletion) in samples.iter().zip(DELETIONS) {
        sample.delete_to(7, deletion).await?;
        sample.replays_events(1, NO_BOUND, NO_BOUND, &[], 5).await?;
        sample.store_each([event(6, "b-6")]).await?;
        sample.replays_events(1, NO_BOUND, NO_BOUND, &[event(6, "b-6")], 6).await?;
    }
    Ok(())
}

pub(super) async fn writes_and_deletions_survive_a_restart(cx: &CaseContext<'_>) -> Verdict {
    let (kept, emptied) = (cx.five_events().await?, cx.journal("emptied"));
    emptied.store_five().await?;
    emptied.delete_to(NO_BOUND, Deletion::Permanent).await?;
    kept.save(snapshot_at(3)).await?;
    let snapshot = kept.load(Criteria::LATEST).await?;
    cx.subject.restart().await;
    kept.replays(1, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await?;
    emptied.replays(1, NO_BOUND, NO_BOUND, &[]).await?;
    same("the snapshot", &kept.load(Criteria::LATEST).await?, &snapshot)?;
    emptied.store_each([event(6, "b-6")]).await?;
    emptied.replays_events(1, NO_BOUND, NO_BOUND, &[event(6, "b-6")], 6).await
}

pub(super) async fn gap_left_by_a_rejected_event_is_allowed(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    sample.store_all(vec![vec![event(6, "b-6")], vec![event(8, "b-8")]]).await?;
    sample.replays_events(6, NO_BOUND, NO_BOUND, &[event(6, "b-6"), event(8, "b-8")], 8).await?;
    sample.replays_events(7, 7, NO_BOUND, &[], 8).await?;
    sample.store_each([event(9, "b-9")]).await?;
    sample.replays_events(7, NO_BOUND, 2, &[event(8, "b-8"), event(9, "b-9")], 9).await
}

pub(super) async fn number_of_a_rejected_last_event_is_reused_after_an_actor_restart(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    if let Some(payload) = cx.subject.unstorable() {
        let refused = sample.write(&sample.request(vec![vec![Event { payload, ..event(6, "") }]])).await;
        holds(refused.is_err() || refused.is_ok_and(|reply| stored(reply).is_err()), || {
            "the unstorable event was stored".to_owned()
        })?;
    }
    let next = sample.by(sample.store, "writer-2");
    same("the highest number reported to the next incarnation", &next.highest().await?, &5)?;
    next.store_each([event(6, "b-6")]).await?;
    let replayed = next.replay(6, NO_BOUND, NO_BOUND).await?;
    next.are("the events from 6", &replayed, &[event(6, "b-6")])
}

pub(super) async fn unstorable_event_is_rejected_before_it_is_numbered(cx: &CaseContext<'_>) -> Verdict {
    let store = cx.store();
    let is_admitted = |events: &[Event]| check_atomic_write(events).is_ok() && store.admit(events).is_ok();
    holds(is_admitted(&[event(1, "a-1")]), || "an ordinary event is not admitted".to_owned())?;
    let unstorable = Event { payload: cx.unstorable()?, ..event(1, "") };
    holds(!is_admitted(&[unstorable]), || {
        "the unstorable event is admitted, so it would fail an actor instead of being rejected".to_owned()
    })
}

pub(super) async fn another_writer_cannot_overwrite_a_used_number(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let other = sample.by(sample.store, "writer-2");
    for taken in [event(5, "other"), first_event(3)] {
        is_refused(&other, other.request(vec![vec![taken]])).await?;
        sample.replays(1, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await?;
    }
    Ok(())
}

pub(super) async fn number_of_a_deleted_event_is_not_reused(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    sample.delete_to(3, Deletion::Permanent).await?;
    let other = sample.by(sample.store, "writer-2");
    is_refused(&other, other.request(vec![vec![event(2, "other")]])).await?;
    sample.replays(1, 3, NO_BOUND, &[]).await
}

pub(super) async fn write_that_expects_another_highest_number_is_refused(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    for after in [4, 6] {
        is_refused(&sample, Write { after: Some(SequenceNumber(after)), ..sample.request(vec![vec![event(7, "b-7")]]) }).await?;
    }
    sample.replays(1, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await
}

/// Checks that a request with one atomic write is refused.
async fn is_refused(sample: &Sample<'_>, request: Write) -> Verdict {
    let reply = sample.write(&request).await?;
    holds(matches!(reply.outcomes[..], [WriteOutcome::Refused(_)]), || format!("the write was not refused: {reply:?}"))
}

pub(super) async fn atomic_write_with_a_used_number_stores_nothing(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let other = sample.by(sample.store, "writer-2");
    is_refused(&other, other.request(vec![vec![event(5, "other"), event(6, "other")]])).await?;
    sample.replays(1, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await
}

pub(super) async fn writer_cannot_overwrite_its_own_event(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    is_refused(&sample, sample.request(vec![vec![event(3, "another")]])).await?;
    sample.replays(1, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await
}

pub(super) async fn retried_write_is_stored_once_and_gets_the_original_response(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let request = sample.request(sample.together(vec![event(6, "b-6"), event(7, "b-7")]));
    let first = sample.write(&request).await?;
    for _ in 0..3 {
        let again = sample.write(&request).await?;
        same("the outcome of a retried write", &again.outcomes, &first.outcomes)?;
    }
    sample.replays_events(6, NO_BOUND, NO_BOUND, &[event(6, "b-6"), event(7, "b-7")], 7).await
}

/// Yields to other tasks `count` times.
async fn yield_times(count: u32) {
    for _ in 0..count {
        tokio::task::yield_now().await;
    }
}

/// Returns the result of a call, or cancels it first. The cancellation comes later in each round.
async fn unless_canceled<T>(round: u32, call: impl Future<Output = T> + Unpin) -> Option<T> {
    let moment = async {
        yield_times(round * 8).await;
        tokio::time::sleep(Duration::from_millis(u64::from(round / 8))).await;
    };
    match select(call, Box::pin(moment)).await {
        Either::Left((outcome, _)) => Some(outcome),
        Either::Right(((), canceled)) => {
            drop(canceled);
            None
        }
    }
}

/// Builds a write under a claim.
fn claimed(sample: &Sample<'_>, claim: &Claim, events: Vec<Event>) -> Write {
    Write { epoch: Some(claim.epoch), ..sample.request(vec![events]) }
}

fn is_fenced(outcome: &Result<cairn_client::WriteReply, Error>) -> bool {
    match outcome {
        Err(Error::Fenced { .. }) => true,
        Ok(reply) => matches!(reply.outcomes[..], [WriteOutcome::Refused(Refusal::Fenced { .. })]),
        Err(_) => false,
    }
}

pub(super) async fn superseded_writer_is_fenced_at_any_number(cx: &CaseContext<'_>) -> Verdict {
    let first = cx.five_events().await?;
    let second = first.by(cx.subject.second_store(), "writer-2");
    let first_claim = first.claim().await?;
    stored(first.write(&claimed(&first, &first_claim, vec![event(6, "b-6")])).await?)?;
    let second_claim = second.claim().await?;
    for number in [7, 14, 1000] {
        let outcome = first.write(&claimed(&first, &first_claim, vec![event(number, "of a zombie")])).await;
        holds(is_fenced(&outcome), || format!("a superseded writer at {number}: {outcome:?}"))?;
    }
    stored(second.write(&claimed(&second, &second_claim, vec![event(7, "b-7")])).await?)?;
    same("the highest number", &second.highest().await?, &7)
}

pub(super) async fn retry_by_a_superseded_writer_gets_the_original_response(cx: &CaseContext<'_>) -> Verdict {
    let first = cx.five_events().await?;
    let request = claimed(&first, &first.claim().await?, vec![event(6, "b-6")]);
    let response = first.write(&request).await?;
    let second = first.by(cx.subject.second_store(), "writer-2");
    stored(second.write(&claimed(&second, &second.claim().await?, vec![event(7, "b-7")])).await?)?;
    same("the outcome of a retried write", &first.write(&request).await?.outcomes, &response.outcomes)?;
    same("the highest number", &second.highest().await?, &7)
}

pub(super) async fn claim_of_an_empty_journal_fences(cx: &CaseContext<'_>) -> Verdict {
    let first = cx.journal("empty");
    let second = first.by(cx.subject.second_store(), "writer-2");
    let first_claim = first.claim().await?;
    let second_claim = second.claim().await?;
    cx.between().await;
    let outcome = first.write(&claimed(&first, &first_claim, vec![event(1, "of a zombie")])).await;
    holds(is_fenced(&outcome), || format!("a superseded writer: {outcome:?}"))?;
    stored(second.write(&claimed(&second, &second_claim, vec![event(1, "a-1")])).await?)?;
    second.replays_events(1, NO_BOUND, NO_BOUND, &[event(1, "a-1")], 1).await
}

pub(super) async fn conditional_claim_does_not_fence_a_newer_writer(cx: &CaseContext<'_>) -> Verdict {
    let first = cx.five_events().await?;
    let first_claim = first.claim().await?;
    let next = first.by(cx.subject.second_store(), "writer-2");
    let next_claim = next.claim_after(&first_claim).await?.ok_or_else(|| Violation::new("the recovery returned no claim"))?;
    // A caller that missed the response retries.
    same("a retried claim", &next.claim_after(&first_claim).await?.as_ref(), &Some(&next_claim))?;
    let late = first.by(first.store, "writer-3").claim_after(&first_claim).await;
    holds(matches!(late, Err(Error::Fenced { .. })), || format!("a claim conditional on a stale epoch: {late:?}"))?;
    stored(next.write(&claimed(&next, &next_claim, vec![event(6, "b-6")])).await?)?;
    Ok(())
}

pub(super) async fn deletions_and_saves_of_a_superseded_writer_are_fenced(cx: &CaseContext<'_>) -> Verdict {
    let first = cx.five_events().await?;
    let first_claim = first.claim().await?;
    first.by(cx.subject.second_store(), "writer-2").claim().await?;
    first.save(snapshot_at(4)).await?;
    let before = first.load(Criteria::LATEST).await?;
    for (what, outcome) in maintain(&first, &first_claim).await {
        holds(matches!(outcome, Err(Error::Fenced { .. })), || format!("{what} of a superseded writer: {outcome:?}"))?;
    }
    first.replays(1, NO_BOUND, NO_BOUND, &[1, 2, 3, 4, 5]).await?;
    same("the snapshot", &first.load(Criteria::LATEST).await?, &before)
}

pub(super) async fn deletions_and_saves_under_the_latest_claim_succeed(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let claim = sample.claim().await?;
    sample.save(snapshot_at(3)).await?;
    sample.save(snapshot_at(4)).await?;
    for (what, outcome) in maintain(&sample, &claim).await {
        holds(outcome.is_ok(), || format!("{what} by the current owner: {outcome:?}"))?;
    }
    sample.replays(4, NO_BOUND, NO_BOUND, &[4, 5]).await?;
    sample.replays(1, 3, NO_BOUND, &[]).await?;
    let newest_up_to = async |number| {
        let loaded = sample.load(Criteria { sequence_number_max: SequenceNumber(number), ..Criteria::LATEST }).await?;
        Ok::<_, Violation>(loaded.map(|snapshot| snapshot.info.sequence_number.0))
    };
    same("the newest snapshots up to 4 and up to 5", &[newest_up_to(4).await?, newest_up_to(5).await?], &[None, Some(5)])
}

fn snapshot_at(number: u64) -> NewSnapshot {
    NewSnapshot {
        sequence_number: SequenceNumber(number),
        payload: text_payload(format!("s-{number}")),
        ..NewSnapshot::default()
    }
}

/// Runs an actor's other operations under its claim: saves a snapshot at 5, and deletes the earlier snapshots and three events.
async fn maintain(sample: &Sample<'_>, claim: &Claim) -> [(&'static str, Result<(), Error>); 4] {
    let (store, name, claim) = (sample.store, &sample.persistence_id, Some(claim));
    let up_to_4 = Criteria { sequence_number_max: SequenceNumber(4), ..Criteria::LATEST };
    [
        ("a save", retrying(|| store.save(name, snapshot_at(5), claim)).await.map(drop)),
        ("the deletion of a snapshot", retrying(|| store.delete(name, SequenceNumber(4), None, claim)).await),
        ("a deletion of snapshots", retrying(|| store.delete_matching(name, up_to_4, claim)).await),
        ("a deletion of events", retrying(|| store.delete_to(name, SequenceNumber(3), Deletion::Permanent, claim)).await),
    ]
}

pub(super) async fn reads_do_not_fence(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let claim = sample.claim().await?;
    let reader = sample.by(cx.subject.second_store(), "reader");
    reader.recover(None, Some(Criteria::LATEST), NO_BOUND, NO_BOUND).await?;
    reader.replay(1, NO_BOUND, NO_BOUND).await?;
    reader.highest().await?;
    reader.load(Criteria::LATEST).await?;
    stored(sample.write(&claimed(&sample, &claim, vec![event(6, "b-6")])).await?)?;
    Ok(())
}

pub(super) async fn canceled_write_is_stored_before_the_next_claim_or_never(cx: &CaseContext<'_>) -> Verdict {
    let first = cx.five_events().await?;
    let mut highest = 5;
    for round in 0..CANCELED_WRITES {
        let writer = first.by(first.store, &format!("writer-{round}-a"));
        let claim = writer.claim().await?;
        let write = claimed(&writer, &claim, vec![event(highest + 1, format!("given up in round {round}"))]);
        let outcome = unless_canceled(round, writer.store.write(&write)).await;
        let next = first.by(cx.subject.second_store(), &format!("writer-{round}-b"));
        let next_claim = next.claim().await?;
        let reported = next.highest().await?;
        holds(reported == highest || reported == highest + 1, || format!("round {round}: the highest number is {reported}"))?;
        if outcome.is_some_and(|result| result.is_ok_and(|reply| stored(reply).is_ok())) {
            same("the highest number after an acknowledged write", &reported, &(highest + 1))?;
        }
        highest = reported + 1;
        stored(next.write(&claimed(&next, &next_claim, vec![event(highest, "the next one's")])).await?)?;
        let numbers: Vec<_> = next.replay(6, NO_BOUND, NO_BOUND).await?.iter().map(|s| s.event.sequence_number.0).collect();
        same(&format!("round {round}: the events"), &numbers, &(6..=highest).collect())?;
    }
    Ok(())
}

pub(super) async fn writes_become_visible_in_order(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let write = async {
        for number in 0..40 {
            let first = 6 + number * 2;
            let write = |event: Event| Write {
                after: Some(SequenceNumber(event.sequence_number.0 - 1)),
                ..sample.request(vec![vec![event]])
            };
            let (write, next) = (write(event(first, "x")), write(event(first + 1, "y")));
            // Pipelined: the second write does not wait for the response to the first.
            let (written, followed) = join(sample.write(&write), sample.write(&next)).await;
            stored(written?)?;
            // The second write is refused if it overtook the first.
            if stored(followed?).is_err() {
                stored(sample.write(&next).await?)?;
            }
        }
        Ok::<_, Violation>(())
    };
    let reader = sample.by(cx.subject.second_store(), "reader");
    let read = async {
        let mut seen = 5;
        for _ in 0..POLLS_MAX {
            let numbers: Vec<_> = reader.replay(1, NO_BOUND, NO_BOUND).await?.iter().map(|s| s.event.sequence_number.0).collect();
            let count = numbers.len() as u64;
            same("what a reader sees", &numbers, &(1..=count).collect())?;
            holds(count >= seen, || format!("a reader saw {seen} events and then {count}"))?;
            seen = count;
            if seen == 85 {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok::<_, Violation>(())
    };
    let (written, read) = join(write, read).await;
    written.and(read)?;
    same("the highest number", &sample.highest().await?, &85)
}

pub(super) async fn atomic_write_stays_atomic_under_faults(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let mut highest = 5;
    for round in 0..cx.effort().disturbances {
        let is_healed = AtomicBool::new(false);
        let breaking = async {
            yield_times(round * 3).await;
            cx.subject.disturb().await;
            is_healed.store(true, Ordering::Relaxed);
        };
        let writing = async {
            let mut acknowledged = highest;
            // Write continuously, so that every phase of the disruption overlaps a write.
            for writes in 1..=DISTURBED_WRITES_MAX {
                let events = (acknowledged + 1..=acknowledged + 20).map(|number| event(number, format!("in {round}"))).collect();
                acknowledged += 20;
                same("the highest number after a write", &sample.store_all(vec![events]).await?.0, &acknowledged)?;
                if writes >= DISTURBED_WRITES_MIN && is_healed.load(Ordering::Relaxed) {
                    break;
                }
            }
            Ok::<_, Violation>(acknowledged)
        };
        // Poll the writer first, so that its first write is in flight when the disruption starts, and further along in each
        // round.
        let (acknowledged, ()) = join(writing, breaking).await;
        highest = acknowledged?;
        let numbers: Vec<_> = sample.replay(1, NO_BOUND, NO_BOUND).await?.iter().map(|s| s.event.sequence_number.0).collect();
        same(&format!("disturbance {round}: the events"), &numbers, &(1..=highest).collect())?;
    }
    Ok(())
}

pub(super) async fn canceled_atomic_write_stays_atomic(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let mut highest = 5;
    for round in 0..CANCELED_WRITES {
        let writer = sample.by(sample.store, &format!("atomic-{round}"));
        let claim = writer.claim().await?;
        let events = (highest + 1..=highest + 30).map(|number| event(number, "whole")).collect();
        drop(unless_canceled(round, writer.store.write(&claimed(&writer, &claim, events))).await);
        let next = sample.by(cx.subject.second_store(), &format!("next-{round}"));
        next.claim().await?;
        let numbers: Vec<_> =
            next.replay(highest + 1, NO_BOUND, NO_BOUND).await?.iter().map(|s| s.event.sequence_number.0).collect();
        let whole: Vec<_> = (highest + 1..=highest + 30).collect();
        holds(numbers.is_empty() || numbers == whole, || {
            format!("round {round}: the atomic write is partially stored: {numbers:?}")
        })?;
        highest += numbers.len() as u64;
        same("the highest number", &next.highest().await?, &highest)?;
    }
    Ok(())
}

pub(super) async fn subscription_returns_events_once_and_in_order_under_faults(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let total = 5 + 100 * u64::from(cx.effort().disturbances);
    let write = async {
        for number in 6..=total {
            sample.store_each([event(number, "seen")]).await?;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok::<_, Violation>(())
    };
    let (received, mut has_received) = watch::channel(0);
    let disturb = async {
        for round in 0..u64::from(cx.effort().disturbances) {
            // Wait for some events first: a stream without any cannot resume at the wrong position.
            if has_received.wait_for(|number| *number >= 100 * round + 10).await.is_ok() {
                cx.subject.disturb().await;
            }
        }
    };
    let mut events = cx.subject.second_store().follow(&sample.persistence_id, SequenceNumber(1));
    let follow = async move {
        for number in 1..=total {
            let stored = events.next().await.ok_or_else(|| Violation::new("the live event stream ended"))??;
            same("the next event", &stored.event.sequence_number.0, &number)?;
            received.send_replace(number);
        }
        Ok::<_, Violation>(())
    };
    let (written, (followed, ())) = join(write, join(follow, disturb)).await;
    written.and(followed)
}

pub(super) async fn dropped_replay_does_not_affect_others(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.journal("long");
    let events: Vec<_> = (1..=2000).map(|number| event(number, vec![7; 1024])).collect();
    for chunk in events.chunks(500) {
        sample.store_all(sample.together(chunk.to_vec())).await?;
    }
    cx.between().await;
    for _ in 0..100 {
        let taken: Vec<_> = sample.store.replay(&sample.persistence_id, 1..=NO_BOUND, NO_BOUND).take(10).collect().await;
        let taken = taken.into_iter().collect::<Result<Vec<_>, _>>()?;
        sample.are("the first ten", &taken, &events[..10])?;
    }
    sample.replays_events(1, NO_BOUND, NO_BOUND, &events, 2000).await
}

pub(super) async fn replay_has_back_pressure_and_ends_when_dropped(cx: &CaseContext<'_>) -> Verdict {
    let sent = || cx.subject.sent_bytes().ok_or_else(|| Violation::new("the subject does not count the bytes that it sends"));
    let sample = cx.journal("long");
    let events: Vec<_> = (1..=LONG_EVENTS).map(|number| event(number, vec![7; LONG_EVENT_BYTES])).collect();
    for chunk in events.chunks(256) {
        sample.store_all(sample.together(chunk.to_vec())).await?;
    }
    cx.between().await;
    let before = sent()?;
    let mut replay = sample.store.replay(&sample.persistence_id, 1..=NO_BOUND, NO_BOUND);
    for expected in &events[..10] {
        let stored = replay.next().await.ok_or_else(|| Violation::new("the replay ended early"))??;
        same("an event", &stored.event, expected)?;
    }
    tokio::time::sleep(READER_PAUSE).await;
    let ahead = sent()? - before;
    let ahead_max = cx.effort().read_ahead_bytes_max;
    holds(ahead <= ahead_max, || format!("{ahead} bytes were sent to a reader of ten events"))?;
    drop(replay);
    tokio::time::sleep(READER_PAUSE).await;
    let left = sent()?;
    holds(left - before <= ahead_max, || format!("{} bytes were sent although the reader was dropped", left - before))?;
    // Check that the byte counter really counts what is sent.
    let replayed = sample.replay(1, NO_BOUND, NO_BOUND).await?;
    sample.are("the whole journal", &replayed, &events)?;
    let whole = sent()? - left;
    let least = LONG_EVENTS * LONG_EVENT_BYTES as u64;
    holds(whole >= least, || format!("only {whole} bytes of a journal of {least} were counted"))
}

pub(super) async fn replay_limit_counts_events_not_numbers(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.journal("sparse");
    let events: Vec<_> = [10, 1_000, 100_000, 10_000_000, 1_000_000_000].map(|number| event(number, "sparse")).to_vec();
    sample.store_each(events.clone()).await?;
    cx.between().await;
    sample.replays_events(1, NO_BOUND, 3, &events[..3], 1_000_000_000).await?;
    sample.replays_events(11, NO_BOUND, 3, &events[1..4], 1_000_000_000).await
}

pub(super) async fn failed_save_keeps_the_previous_snapshot(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let payload = cx.unstorable()?;
    sample.save(snapshot_at(5)).await?;
    let before = sample.load(Criteria::LATEST).await?;
    // In both places: a store may take more in a snapshot than in an event, and may keep no metadata.
    let bad = NewSnapshot { payload: payload.clone(), metadata: Some(payload), ..snapshot_at(5) };
    let refused = retrying(|| sample.store.save(&sample.persistence_id, bad.clone(), None)).await;
    holds(refused.is_err(), || "the unstorable snapshot was saved".to_owned())?;
    same("the snapshot", &sample.load(Criteria::LATEST).await?, &before)
}

pub(super) async fn canceled_large_save_leaves_the_old_or_the_new_snapshot(cx: &CaseContext<'_>) -> Verdict {
    let sample = cx.five_events().await?;
    let (good, large) = (Bytes::from("good"), Bytes::from(vec![7; cx.effort().snapshot_bytes_max]));
    let save = |bytes: &Bytes| {
        let payload = text_payload(bytes.clone());
        sample.save(NewSnapshot { sequence_number: SequenceNumber(5), payload, ..NewSnapshot::default() })
    };
    let began = Instant::now();
    save(&large).await?;
    let whole_time = began.elapsed();
    for round in 0..CANCELED_SAVES {
        save(&good).await?;
        let response = tokio::time::timeout(whole_time * round / CANCELED_SAVES, save(&large)).await;
        let is_acknowledged = response.ok().transpose()?.is_some();
        let loaded = sample.load(Criteria::LATEST).await?.map(|snapshot| snapshot.bytes);
        let is_right = loaded.as_ref().is_some_and(|bytes| *bytes == large || (*bytes == good && !is_acknowledged));
        holds(is_right, || format!("round {round}: unexpected snapshot, with length {:?}", loaded.as_ref().map(Bytes::len)))?;
    }
    Ok(())
}
