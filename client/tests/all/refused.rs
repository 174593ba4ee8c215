//! What a refusal says of a write, of those behind it, and of their earlier tries.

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

/// What becomes of the events 3 and 4 where their first tries are lost, and the next ones find the journal at this number.
async fn in_conflict_behind_lost_tries(highest: u64) -> [Result<Appended, Error>; 2] {
    let cluster = MemoryCairn::new();
    let mut writer = cluster.client().journal("account").unwrap().claim().await.unwrap();
    writer.append_all(["1", "2"]).await.unwrap();
    let conflict = Refusal::Conflict { highest: SequenceNumber(highest), writer: WriterId::default(), epoch: WriterEpoch(1) };
    fault_writes(
        &cluster,
        move |place| if place == 0 { Fault::LoseRequest } else { Fault::Refuse(Box::new(conflict.clone().into())) },
    );
    let (first, second) = (writer.submit("3").await.unwrap(), writer.submit("4").await.unwrap());
    [first.await, second.await]
}

#[tokio::test(start_paused = true)]
async fn a_conflict_settles_the_first_write_and_not_a_lost_try_of_the_next() {
    let outcomes = in_conflict_behind_lost_tries(3).await;
    assert!(matches!(outcomes, [Err(Error::Conflict { .. }), Err(Error::Unknown { .. })]), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_conflict_with_a_journal_that_may_yet_come_to_the_number_settles_no_lost_try() {
    let outcomes = in_conflict_behind_lost_tries(1).await;
    assert!(matches!(outcomes, [Err(Error::Unknown { .. }), Err(Error::Unknown { .. })]), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn a_writer_that_was_fenced_sends_nothing_more() {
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
async fn a_write_that_was_only_turned_away_is_not_applied_when_its_writer_resumes() {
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
async fn a_recovery_under_an_empty_name_is_refused_and_is_not_one_without_a_claim() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    assert!(matches!(journal.recover().claim_as(WriterId::default()).start().await, Err(Error::Invalid { .. })));
}

#[tokio::test(start_paused = true)]
async fn chunks_that_a_shard_has_dropped_under_an_upload_are_sent_again_but_not_for_ever() {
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
async fn a_writer_has_every_number_up_to_the_last_one_and_none_beyond() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    let sequence_number = SequenceNumber(SequenceNumber::MAX.0 - 1);
    journal.save_snapshot(NewSnapshot { sequence_number, ..NewSnapshot::default() }).await.unwrap();
    let mut writer = journal.recover().start().await.unwrap().writer.unwrap();
    assert!(matches!(writer.append_all(["last", "beyond"]).await, Err(Error::Invalid { .. })));
    assert_eq!(writer.append("last").await.unwrap().last, SequenceNumber::MAX);
    assert!(matches!(writer.append("beyond").await, Err(Error::Invalid { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_fits_the_wire_and_not_the_log_is_refused_in_memory_as_by_a_node() {
    let of_bytes = |number, bytes: usize| vec![NewEvent::from(vec![7_u8; bytes]).numbered(SequenceNumber(number))];
    let mut write = first_write(0, Payload::default());
    // Each empty event takes a byte more in the log than on the wire.
    write.atomic_writes.extend((2..=998).map(|number| of_bytes(number, 0)));
    write.atomic_writes.push(of_bytes(999, ATOMIC_WRITE_BYTES_MAX - 100));
    let on_the_wire: usize = write.atomic_writes.iter().map(|events| length_delimited_len(atomic_write_len(events))).sum();
    write.atomic_writes.push(of_bytes(1_000, WRITE_BYTES_MAX - on_the_wire - 100));
    let error = MemoryCairn::new().client().write(&write).await.err();
    assert!(matches!(&error, Some(Error::Invalid { message }) if message.contains("bytes of a write")), "{error:?}");
}

/// What a claim comes to whose first tries meet these faults.
async fn claim_behind(faults: Vec<Fault>) -> Result<Option<WriterEpoch>, Error> {
    let (cluster, mut faults) = (MemoryCairn::new(), faults.into_iter());
    cluster.inject(move |_| faults.next().unwrap_or(Fault::None));
    Ok(cluster.client().journal("account")?.claim().await?.epoch())
}

#[tokio::test(start_paused = true)]
async fn a_claim_that_very_many_have_overtaken_is_made_anew_unless_a_try_of_it_was_lost() {
    let forgotten = || Fault::Refuse(Box::new(Refusal::Forgotten.into()));
    assert_eq!(claim_behind(vec![forgotten()]).await, Ok(Some(WriterEpoch(1))));
    assert_eq!(claim_behind(vec![Fault::LoseRequest, forgotten()]).await, Err(Error::Forgotten));
}

#[tokio::test(start_paused = true)]
async fn more_refusals_than_a_message_holds_come_without_a_second_try() {
    const ATOMIC_WRITES: usize = 1_000;
    let cluster = MemoryCairn::new();
    let (cairn, mut stale) = (cluster.client(), first_write(1, Payload::default()));
    // Each refusal names it.
    let owner = WriterId::new("o".repeat(WRITER_ID_BYTES_MAX)).unwrap();
    cairn.journal(stale.persistence_id.as_str()).unwrap().recover().claim_as(owner).start().await.unwrap();
    let event = |number| vec![Event { sequence_number: SequenceNumber(number), ..Event::default() }];
    stale.atomic_writes = (1..).take(ATOMIC_WRITES).map(event).collect();
    stale.epoch = Some(WriterEpoch(1));
    let writes = MESSAGE_BYTES_MAX / (ATOMIC_WRITES * WRITER_ID_BYTES_MAX) + 1;
    let tries = fault_writes(&cluster, |_| Fault::None);
    let replies = try_join_all((0..writes).map(|_| cairn.write(&stale))).await.unwrap();
    assert!(replies.into_iter().all(|reply| reply.all_stored().is_err()));
    assert_eq!(tries.load(Ordering::Relaxed), writes);
}
