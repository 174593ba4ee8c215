//! The stored order within each shard, and the totals that describe it.

use cairn_api::v1::{Failure, Reason};
use cairn_client::memory::{Fault, MemoryCairn};

use super::*;
use crate::jsonl::format::Line;

/// Asserts that a node would apply this batch in order.
pub(super) fn assert_order_is_kept(batch: &[Write]) {
    let cost = |write: &Write| {
        let events = |write: &AtomicWrite| AtomicWrite::decode_events(write.first(), write.count(), write.body()).expect("valid");
        let of_events = write.atomic_writes.iter().flat_map(events).map(|event| 16 + 192 * event.tags.len()).sum::<usize>();
        Command::Write(write.clone()).encoded_len() + 240 * write.atomic_writes.len() + of_events
    };
    let costs: Vec<_> = batch.iter().map(cost).collect();
    let is_cheap = costs.iter().all(|cost| *cost <= cost::REQUEST_MAX) && costs.iter().sum::<usize>() <= cost::BATCH_MAX;
    assert!(batch.len() == 1 || is_cheap, "{costs:?}");
}

/// One line that is an atomic write of its own.
fn line(journal: &str, number: u64, bytes: usize, tags: usize) -> String {
    let (event, tags) = ("x".repeat(bytes), (0..tags).map(|tag| format!("t{tag}")).collect::<Vec<_>>());
    format!(r#"{{"persistence_id":"{journal}","sequence_number":{number},"timestamp_ms":1,"event":"{event}","tags":{tags:?}}}"#)
        + "\n"
}

/// Takes turns between 50 journals. Some writes are large, and some have many tags.
fn interleaved(numbers: std::ops::RangeInclusive<u64>) -> String {
    let write = |number: u64, journal: u64| {
        let (bytes, tags) = match (number * 50 + journal) % 97 {
            0 => (300_000, 0),
            1 | 50 => (20_000, 0),
            2..10 => (5_000, 64),
            10..40 => (12_000, 0),
            _ => (10, 1),
        };
        line(&format!("journal-{journal}"), number, bytes, tags)
    };
    numbers.flat_map(|number| (0..50).map(move |journal| write(number, journal))).collect()
}

/// Asserts that within each shard, the positions increase in the order of `text`.
fn assert_in_order(target: &MemoryTarget, text: &str) {
    let (store, mut positions) = (target.store.borrow(), [0; SHARDS as usize]);
    for (text, line) in text.lines().zip(1..) {
        let Line { persistence_id, event, .. } = Line::parse(text).expect("a valid line");
        let stored = store.replay(&persistence_id, event.sequence_number, event.sequence_number, 1).expect("the replay succeeds");
        let before = std::mem::replace(&mut positions[usize::from(shard_of(&persistence_id).0)], stored[0].position.0);
        assert!(before < stored[0].position.0, "line {line} was stored too early");
    }
}

/// The ids of two journals in one shard.
fn neighbors() -> [PersistenceId; 2] {
    let ids = (0..).map(|number| PersistenceId::new(format!("journal-{number:06}")).expect("a valid id"));
    let mut ids = ids.filter(|id| shard_of(id) == ShardId(0));
    [(); 2].map(|()| ids.next().expect("there is no last id"))
}

fn alternating(ids: &[PersistenceId; 2]) -> String {
    (1..=10).flat_map(|number| ids.iter().map(move |id| line(id.as_str(), number, 1, 0))).collect()
}

#[tokio::test]
async fn small_and_large_writes_keep_their_order() {
    let limits = |requests_in_flight_max| ImportLimits { requests_in_flight_max, ..LIMITS };
    for (text, limits) in [(SAMPLE, limits(1_024)), (&interleaved(1..=10), limits(1_024)), (&interleaved(1..=3), limits(1))] {
        let target = MemoryTarget::new(usize::MAX);
        let imported = import(InputWrites::new(text.as_bytes()), &target, SHARDS, &ForeignEvents::default(), limits).await;
        assert_eq!(imported.expect("the journals are empty").out_of_order, 0);
        assert_in_order(&target, text);
    }
}

#[tokio::test]
async fn interrupted_runs_keep_the_order() {
    let (target, text) = (MemoryTarget::new(usize::MAX), interleaved(1..=10));
    for responses in [0, 5, 9, 20] {
        target.responses_left.set(responses);
        run(&target, &text).await.expect_err("a response is lost");
    }
    target.responses_left.set(usize::MAX);
    assert_eq!(run(&target, &text).await.expect("the same writes again").out_of_order, 0);
    assert_in_order(&target, &text);
}

#[tokio::test]
async fn order_is_kept_in_journals_that_have_events_or_were_claimed() {
    let target = MemoryTarget::new(usize::MAX);
    // The second file continues the first, and the third repeats both.
    for (numbers, step) in [(1..=2, 2), (3..=4, 3), (1..=6, 5)] {
        let imported = run(&target, &interleaved(numbers)).await.expect("there is no conflict");
        assert_eq!(imported.out_of_order, 0);
        for journal in (0..50).step_by(step) {
            target.claim(&PersistenceId::new(format!("journal-{journal}")).expect("a valid id"), &format!("actor-{step}"));
        }
    }
    assert_in_order(&target, &interleaved(1..=6));
}

#[tokio::test]
async fn write_that_a_claim_delays_is_reported_as_out_of_order() {
    let (target, ids) = (MemoryTarget::new(usize::MAX), neighbors());
    let text = alternating(&ids);
    run(&target, &text.split_inclusive('\n').take(2).collect::<String>()).await.expect("the journals are empty");
    let rest: String = text.split_inclusive('\n').skip(2).collect();
    // The second batch has the first write and the other journal's check. The third has all other writes.
    let claimed =
        RacingTarget { target: &target, batches_before: Cell::new(2), first: |_: Write| target.claim(&ids[0], "actor") };
    let limits = ImportLimits { requests_in_flight_max: 1_024, ..LIMITS };
    let imported = import(InputWrites::new(rest.as_bytes()), &claimed, SHARDS, &ForeignEvents::default(), limits).await;
    let imported = imported.expect("a claim alone does not stop the import");
    assert_eq!(imported.events, 18);
    assert!(imported.out_of_order > 0 && imported.out_of_order_line == Some(3), "{imported:?}");
}

#[tokio::test]
async fn events_that_were_stored_in_another_order_are_reported() {
    let (target, text) = (MemoryTarget::new(usize::MAX), alternating(&neighbors()));
    run(&target, &sorted(&text)).await.expect("the journals are empty");
    let imported = run(&target, &text).await.expect("the same writes");
    assert_eq!((imported.events, imported.out_of_order, imported.out_of_order_line), (20, 9, Some(3)));
}

#[tokio::test]
async fn batch_does_not_continue_after_a_conflicting_actor_event() {
    let target = MemoryTarget::new(usize::MAX);
    let first = |write: Write| {
        let event = Event { sequence_number: SequenceNumber(1), ..Event::default() };
        target.apply(foreign_write(&write.persistence_id, event)).all_stored().expect("is stored");
    };
    let racing = RacingTarget { target: &target, batches_before: Cell::new(1), first };
    let (text, limits) = (lines(1..=5), ImportLimits { writes_per_request_max: 1, ..LIMITS });
    let error = import(InputWrites::new(text.as_bytes()), &racing, SHARDS, &ForeignEvents::default(), limits).await;
    assert!(matches!(&error, Err(ImportError::Refused { line: 1, .. })), "{error:?}");
    assert_eq!(target.exported().lines().count(), 1, "only the actor's event is there");
}

#[tokio::test]
async fn journals_with_gaps_are_counted_once_each() {
    let journal = |id, numbers: &[u64]| numbers.iter().map(|number| line(id, *number, 1, 0)).collect::<String>();
    let within_a_write = lines(1..=1) + &lines(3..=3).replace(r#""write":3"#, r#""write":1"#);
    let text = journal("whole", &[1, 2]) + &journal("trimmed", &[7, 8]) + &journal("gaps", &[1, 3, 4, 9]) + &within_a_write;
    let target = MemoryTarget::new(usize::MAX);
    for _ in 0..2 {
        assert_eq!(run(&target, &text).await.expect("gaps are allowed").journals_with_gaps, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn client_keeps_the_order_when_requests_and_responses_are_lost() {
    let (cluster, mut commands) = (MemoryCairn::new(), 0);
    cluster.inject(move |_| {
        commands += 1;
        match commands % 1_000 {
            300 => Fault::LoseAnswer,
            600 => Fault::LoseRequest,
            900 => Fault::Answer(Box::new(Failure::new(Reason::Unknown, "leadership was lost"))),
            _ => Fault::None,
        }
    });
    let cairn = cluster.client();
    let shards = cairn.shards().await.expect("the cluster is up");
    let imported = import(InputWrites::new(SAMPLE.as_bytes()), &cairn, shards, &ForeignEvents::default(), LIMITS).await;
    let imported = imported.expect("every batch is retried");
    assert_eq!((imported.events, imported.out_of_order), (SAMPLE.lines().count() as u64, 0));
}
