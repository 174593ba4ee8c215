//! What a rejection implies for a write, for later writes and for their earlier attempts.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_api::MESSAGE_BYTES_MAX;
use cairn_api::v1::Failure;
use cairn_api::wire::event::{atomic_write_len, length_delimited_len};
use cairn_client::memory::{Command, Fault, MemoryCairn};
use cairn_client::{Appended, Error, Event, NewEvent, NewSnapshot, Payload, Refusal, SequenceNumber, WriterEpoch, WriterId};
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, WRITE_BYTES_MAX, WRITER_ID_BYTES_MAX};
use futures::future::try_join_all;

use crate::common::{fault_writes, first_write};

/// Returns the outcomes of events 3 and 4 when their first attempts are lost and the retries conflict at `highest`.
async fn conflict_after_lost_attempts(highest: u64) -> [Result<Appended, Error>; 2] {
    let cluster = MemoryCairn::new();
    let mut writer = cluster.client().journal("account").unwrap().claim().await.unwrap();
    writer.append_all(["1", "2"]).await.unwrap();
    let conflict = Refusal::Conflict { highest: SequenceNumber(highest), writer: WriterId::default(), epoch: WriterEpoch(1) };
    fault_writes(
        &cluster,
        move |index| if index == 0 { Fault::LoseRequest } else { Fault::Refuse(Box::new(conflict.clone().into())) },
    );
    let (first, second) = (writer.submit("3").await.unwrap(), writer.submit("4").await.unwrap());
    [first.await, second.await]
}

#[tokio::test(start_paused = true)]
async fn conflict_resolves_the_first_write_but_not_a_lost_attempt_of_the_next() {
    let outcomes = conflict_after_lost_attempts(3).await;
    assert!(matches!(outcomes, [Err(Error::Conflict { .. }), Err(Error::Unknown { .. })]), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn conflict_below_the_expected_number_resolves_no_lost_attempt() {
    let outcomes = conflict_after_lost_attempts(1).await;
    assert!(matches!(outcomes, [Err(Error::Unknown { .. }), Err(Error::Unknown { .. })]), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn fenced_writer_sends_nothing_more() {
    let cluster = MemoryCairn::new();
    let journal = cluster.client().journal("account").unwrap();
    let mut old = journal.claim().await.unwrap();
    journal.claim().await.unwrap();
    let sent = fault_writes(&cluster, |_| Fault::None);
    for _ in 0..2 {
        assert!(matches!(old.append("stale").await, Err(Error::Fenced { .. })));
    }
    assert_eq!(sent.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn write_rejected_for_overload_is_definitely_unapplied_after_resume() {
    let cluster = MemoryCairn::new();
    let mut writer = cluster.client().journal("account").unwrap().claim().await.unwrap();
    fault_writes(&cluster, |_| Fault::Refuse(Box::new(Failure::overloaded("test", Duration::from_secs(2)))));
    let submitted = writer.submit("0").await.unwrap();
    tokio::time::sleep(Duration::from_millis(1)).await;
    writer.resume().await.unwrap();
    let outcome = submitted.await;
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn recovery_with_an_empty_writer_id_is_rejected() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    assert!(matches!(journal.recover().claim_as(WriterId::default()).start().await, Err(Error::Invalid { .. })));
}

#[tokio::test(start_paused = true)]
async fn evicted_chunks_are_resent_a_bounded_number_of_times() {
    for (drops, is_saved) in [(1, true), (usize::MAX, false)] {
        let (cluster, mut left) = (MemoryCairn::new(), drops);
        cluster.inject(move |command| match command {
            Command::SnapshotChunk(chunk) if chunk.index == 2 && left > 0 => {
                left -= 1;
                Fault::Refuse(Box::new(Refusal::UploadIncomplete { chunks: 0 }.into()))
            }
            _ => Fault::None,
        });
        let payload = Payload { bytes: vec![7; 1_200_000].into(), ..Payload::default() };
        let journal = cluster.client().journal("account").unwrap();
        let saved = journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await;
        assert!(if is_saved { saved.is_ok() } else { matches!(saved, Err(Error::UploadIncomplete { .. })) }, "{saved:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn writer_can_use_the_maximum_sequence_number_but_none_beyond() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    let sequence_number = SequenceNumber(SequenceNumber::MAX.0 - 1);
    journal.save_snapshot(NewSnapshot { sequence_number, ..NewSnapshot::default() }).await.unwrap();
    let mut writer = journal.recover().start().await.unwrap().writer.unwrap();
    assert!(matches!(writer.append_all(["last", "beyond"]).await, Err(Error::Invalid { .. })));
    assert_eq!(writer.append("last").await.unwrap().last, SequenceNumber::MAX);
    assert!(matches!(writer.append("beyond").await, Err(Error::Invalid { .. })));
}

#[tokio::test(start_paused = true)]
async fn memory_cluster_rejects_a_write_that_fits_the_wire_but_not_the_log() {
    let of_bytes = |number, bytes: usize| vec![NewEvent::from(vec![7_u8; bytes]).numbered(SequenceNumber(number))];
    let mut write = first_write(0, Payload::default());
    // Each empty event takes one byte more in the log than on the wire.
    write.atomic_writes.extend((2..=998).map(|number| of_bytes(number, 0)));
    write.atomic_writes.push(of_bytes(999, ATOMIC_WRITE_BYTES_MAX - 100));
    let on_the_wire: usize = write.atomic_writes.iter().map(|events| length_delimited_len(atomic_write_len(events))).sum();
    write.atomic_writes.push(of_bytes(1_000, WRITE_BYTES_MAX - on_the_wire - 100));
    let error = MemoryCairn::new().client().write(&write).await.err();
    assert!(matches!(&error, Some(Error::Invalid { message }) if message.contains("bytes of a write")), "{error:?}");
}

/// Returns the result of a claim whose first attempts hit `faults`.
async fn claim_with_faults(faults: Vec<Fault>) -> Result<Option<WriterEpoch>, Error> {
    let (cluster, mut faults) = (MemoryCairn::new(), faults.into_iter());
    cluster.inject(move |_| faults.next().unwrap_or(Fault::None));
    Ok(cluster.client().journal("account")?.claim().await?.epoch())
}

#[tokio::test(start_paused = true)]
async fn forgotten_claim_is_retried_unless_an_attempt_was_lost() {
    let forgotten = || Fault::Refuse(Box::new(Refusal::Forgotten.into()));
    assert_eq!(claim_with_faults(vec![forgotten()]).await, Ok(Some(WriterEpoch(1))));
    assert_eq!(claim_with_faults(vec![Fault::LoseRequest, forgotten()]).await, Err(Error::Forgotten));
}

#[tokio::test(start_paused = true)]
async fn rejections_exceeding_one_message_arrive_without_a_retry() {
    const ATOMIC_WRITES: usize = 1_000;
    let cluster = MemoryCairn::new();
    let (cairn, mut stale) = (cluster.client(), first_write(1, Payload::default()));
    // Each rejection includes this writer id.
    let owner = WriterId::new("o".repeat(WRITER_ID_BYTES_MAX)).unwrap();
    cairn.journal(stale.persistence_id.as_str()).unwrap().recover().claim_as(owner).start().await.unwrap();
    let event = |number| vec![Event { sequence_number: SequenceNumber(number), ..Event::default() }];
    stale.atomic_writes = (1..).take(ATOMIC_WRITES).map(event).collect();
    stale.epoch = Some(WriterEpoch(1));
    let writes = MESSAGE_BYTES_MAX / (ATOMIC_WRITES * WRITER_ID_BYTES_MAX) + 1;
    let attempts = fault_writes(&cluster, |_| Fault::None);
    let replies = try_join_all((0..writes).map(|_| cairn.write(&stale))).await.unwrap();
    assert!(replies.into_iter().all(|reply| reply.all_stored().is_err()));
    assert_eq!(attempts.load(Ordering::Relaxed), writes);
}
