//! Resuming a writer, especially one without an epoch, which is identified only by its id.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_client::memory::{Command, Fault, MemoryCairn};
use cairn_client::{Error, Journal, NewEvent, Refusal, SequenceNumber, Write, WriteOutcome, WriterEpoch, WriterId};
use tokio::sync::Notify;

fn importer() -> WriterId {
    WriterId::new("importer").unwrap()
}

/// The importer's first write.
fn first_write(journal: &Journal) -> Write {
    Write {
        persistence_id: journal.persistence_id().clone(),
        writer: importer(),
        epoch: None,
        after: Some(SequenceNumber(0)),
        atomic_writes: vec![vec![NewEvent::from("0").numbered(SequenceNumber(1))]],
    }
}

#[tokio::test(start_paused = true)]
async fn resume_fences_writes_sent_earlier() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(5)).build().unwrap();
    let journal = cairn.journal("account").unwrap();
    let mut writer = journal.writer(importer(), None, SequenceNumber(0));
    cluster.inject(|_| Fault::LoseRequest);
    assert!(matches!(writer.append("0").await, Err(Error::Unknown { .. })));
    cluster.inject(|_| Fault::None);
    assert_eq!(writer.resume().await.unwrap(), SequenceNumber(0));
    let late = cairn.write(&first_write(&journal)).await.unwrap();
    assert!(matches!(late.outcomes[..], [WriteOutcome::Refused(Refusal::Fenced { .. })]), "{late:?}");
    assert_eq!(writer.append("1").await.unwrap().first, SequenceNumber(1));
}

/// Drops the importer's claims until the returned flag is set, and notifies on each dropped claim.
fn lose_its_claims(cluster: &MemoryCairn) -> (Arc<Notify>, Arc<AtomicBool>) {
    let (is_claiming, may_claim) = (Arc::new(Notify::new()), Arc::new(AtomicBool::new(false)));
    let (claiming, may) = (is_claiming.clone(), may_claim.clone());
    cluster.inject(move |command| match command {
        Command::Claim(claim) if claim.writer == importer() && !may.load(Ordering::Relaxed) => {
            claiming.notify_one();
            Fault::LoseRequest
        }
        _ => Fault::None,
    });
    (is_claiming, may_claim)
}

#[tokio::test(start_paused = true)]
async fn earlier_write_may_be_stored_during_resume() {
    let cluster = MemoryCairn::new();
    let journal = cluster.client().journal("account").unwrap();
    let mut writer = journal.writer(importer(), None, SequenceNumber(0));
    let (is_claiming, may_claim) = lose_its_claims(&cluster);
    let resuming = tokio::spawn(async move { writer.resume().await });
    is_claiming.notified().await;
    cluster.client().write(&first_write(&journal)).await.unwrap().all_stored().unwrap();
    may_claim.store(true, Ordering::Relaxed);
    assert_eq!(resuming.await.unwrap().unwrap(), SequenceNumber(1));
}

#[tokio::test(start_paused = true)]
async fn writer_that_claims_during_resume_keeps_the_journal() {
    let cluster = MemoryCairn::new();
    let mut stale = cluster.client().journal("account").unwrap().writer(importer(), None, SequenceNumber(0));
    let (is_claiming, may_claim) = lose_its_claims(&cluster);
    let resuming = tokio::spawn(async move { stale.resume().await });
    is_claiming.notified().await;
    let mut live = cluster.client().journal("account").unwrap().claim().await.unwrap();
    live.append("0").await.unwrap();
    may_claim.store(true, Ordering::Relaxed);
    assert!(matches!(resuming.await.unwrap(), Err(Error::Fenced { .. })));
    assert_eq!(live.append("1").await.unwrap().first, SequenceNumber(2));
}

#[tokio::test(start_paused = true)]
async fn resume_conflicts_if_another_writer_has_written() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    let mut stale = journal.writer(importer(), None, SequenceNumber(0));
    let mut live = journal.claim().await.unwrap();
    live.append("0").await.unwrap();
    assert!(matches!(stale.resume().await, Err(Error::Conflict { highest: SequenceNumber(1), .. })));
    assert_eq!(live.append("1").await.unwrap().first, SequenceNumber(2));
}

#[tokio::test(start_paused = true)]
async fn canceled_resume_leaves_the_writer_unknown_instead_of_fenced() {
    let cluster = MemoryCairn::new();
    let mut writer = cluster.client().journal("account").unwrap().claim().await.unwrap();
    cluster.inject(|_| Fault::LoseAnswer);
    assert!(tokio::time::timeout(Duration::from_secs(1), writer.resume()).await.is_err());
    cluster.inject(|_| Fault::None);
    assert!(matches!(writer.append("0").await, Err(Error::Unknown { .. })));
    assert_eq!(writer.resume().await.unwrap(), SequenceNumber(0));
    assert_eq!(writer.append("0").await.unwrap().first, SequenceNumber(1));
}

#[tokio::test(start_paused = true)]
async fn resume_supersedes_a_predecessor_but_not_a_successor() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    journal.claim().await.unwrap().append("0").await.unwrap();
    let mut writer = journal.writer(importer(), None, SequenceNumber(1));
    assert_eq!(writer.resume().await.unwrap(), SequenceNumber(1));
    assert_eq!(writer.append("1").await.unwrap().first, SequenceNumber(2));
    // Another incarnation with the same id counts as the superseded writer.
    let mut former = journal.writer(importer(), None, SequenceNumber(2));
    let error = former.resume().await.unwrap_err();
    assert!(matches!(&error, Error::Fenced { writer: holder, .. } if holder == writer.writer_id()), "{error}");
}

#[tokio::test(start_paused = true)]
async fn writer_without_epoch_or_id_cannot_resume() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    let mut writer = journal.writer(WriterId::default(), None, SequenceNumber(0));
    assert!(matches!(writer.resume().await, Err(Error::Invalid { .. })));
    writer.append("it continues as before").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn each_resume_uses_a_new_id_and_fences_the_previous_one() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    let mut writer = journal.claim().await.unwrap();
    for _ in 0..2 {
        let mut before = journal.writer(writer.writer_id().clone(), writer.epoch(), SequenceNumber(0));
        writer.resume().await.unwrap();
        assert_ne!(writer.writer_id(), before.writer_id());
        assert!(matches!(before.append("late").await, Err(Error::Fenced { .. })));
    }
}

#[tokio::test(start_paused = true)]
async fn resume_succeeds_on_retry_after_a_lost_claim_response() {
    let cluster = MemoryCairn::new();
    let journal = cluster.builder().deadline(Duration::from_secs(5)).build().unwrap().journal("account").unwrap();
    let mut writer = journal.writer(importer(), None, SequenceNumber(0));
    cluster.inject(|command| match command {
        Command::Claim(claim) if claim.writer != importer() => Fault::LoseAnswer,
        _ => Fault::None,
    });
    assert!(matches!(writer.resume().await, Err(Error::Unknown { .. })));
    cluster.inject(|_| Fault::None);
    assert_eq!(writer.resume().await.unwrap(), SequenceNumber(0));
    writer.append("0").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn resume_requires_both_the_writer_id_and_the_epoch() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    journal.claim().await.unwrap();
    let owner = journal.claim_as(importer()).await.unwrap();
    for (name, epoch) in [(importer(), Some(WriterEpoch(1))), (WriterId::new("another").unwrap(), owner.epoch())] {
        let resumed = journal.writer(name, epoch, SequenceNumber(0)).resume().await;
        assert!(matches!(resumed, Err(Error::Fenced { .. })), "{resumed:?}");
    }
}
