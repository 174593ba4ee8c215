//! Single-call recovery under faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Criteria, Error, NewSnapshot, Payload, SequenceNumber, Transfer, WriterId};
use cairn_machine::Command;

use crate::common::retry_after_other_command;
use crate::read_faults::{numbers, written};

#[tokio::test(start_paused = true)]
async fn recovery_survives_stream_failures() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let old = written(&cairn, "account", 2_000).await;
    let state = Payload { serializer_id: 4, manifest: "state".to_owned(), bytes: vec![9; 700_000].into() };
    let snapshot = NewSnapshot { sequence_number: SequenceNumber(100), payload: state, ..NewSnapshot::default() };
    old.journal().save_snapshot(snapshot).await.unwrap();
    // Each claim sets the next fault: first inside the snapshot, then just after it, and inside the events.
    let (nodes, mut ends) = (cluster.clone(), [3].into_iter());
    cluster.inject(move |_| {
        nodes.break_streams_after(ends.next().or(Some(6)));
        Fault::None
    });
    let mut recovered = cairn.journal("account").unwrap().recover().start().await.unwrap();
    let snapshot = recovered.snapshot.take().unwrap();
    assert_eq!((snapshot.info.sequence_number.0, snapshot.info.manifest.as_str()), (100, "state"));
    assert_eq!(snapshot.bytes, vec![9; 700_000]);
    let mut events = Vec::new();
    while let Some(stored) = recovered.events.next().await.unwrap() {
        events.push(stored);
    }
    assert_eq!(numbers(&events), (101..=2_000).collect::<Vec<_>>());
    assert_eq!(recovered.events.end().unwrap().highest, SequenceNumber(2_000));
    let mut writer = recovered.writer.unwrap();
    assert_eq!(writer.append("2001").await.unwrap().first, SequenceNumber(2_001));
    let epoch = old.epoch().unwrap().0;
    assert_eq!(writer.epoch().unwrap().0, epoch + 1, "the journal is claimed once despite the retries");
}

#[tokio::test(start_paused = true)]
async fn writes_after_a_snapshot_above_the_journal_are_recovered() {
    for resumes in [false, true] {
        let journal = written(&MemoryCairn::new().client(), "account", 1).await.journal().clone();
        journal.save_snapshot(NewSnapshot { sequence_number: SequenceNumber(7), ..NewSnapshot::default() }).await.unwrap();
        let mut writer = journal.recover().start().await.unwrap().writer.unwrap();
        assert_eq!(if resumes { writer.resume().await.unwrap() } else { writer.submitted() }, SequenceNumber(1));
        assert_eq!(writer.next_sequence_number(), SequenceNumber(8));
        let (first, second) = (writer.submit("8").await.unwrap(), writer.submit("9").await.unwrap());
        assert_eq!((first.await.unwrap().previous.0, second.await.unwrap().previous.0), (1, 8));
        assert_eq!(writer.resume().await.unwrap(), SequenceNumber(9));
        writer.append("10").await.unwrap();
        assert_eq!(numbers(&journal.recover().start().await.unwrap().events.collect_all().await.unwrap()), [8, 9, 10]);
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_with_an_applied_claim_is_never_reported_as_unapplied() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap();
    let old = written(&cairn, "account", 3).await;
    // The first attempt claims and then fails before its events. All later attempts are rejected.
    cluster.break_streams_after(Some(1));
    let mut claims = 0;
    cluster.inject(move |_| {
        claims += 1;
        if claims == 1 { Fault::None } else { Fault::Refuse(Box::new(Failure::overloaded("test", Duration::from_millis(3)))) }
    });
    let error = cairn.journal("account").unwrap().recover().start().await.map(drop).unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
    let known = cairn.journal("account").unwrap().highest().await.unwrap();
    assert_ne!(&known.writer, old.writer_id(), "the claim was applied");
}

#[tokio::test(start_paused = true)]
async fn retried_recovery_never_fences_a_later_claimant() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let journal = written(&cairn, "account", 3).await.journal().clone();
    let (early, late) = (WriterId::new("early").unwrap(), WriterId::new("late").unwrap());
    let is_claimed = Arc::new(AtomicBool::new(false));
    let retried = early.clone();
    let is_target = move |command: &Command| matches!(command, Command::Claim(claim) if claim.writer == retried);
    cluster.inject(retry_after_other_command(is_claimed.clone(), is_target));
    let recovery = journal.recover().claim_as(early.clone());
    let recovering = tokio::spawn(async move { recovery.start().await.map(drop) });
    while journal.highest().await.unwrap().writer != early {
        tokio::task::yield_now().await;
    }
    let mut writer = journal.claim_as(late.clone()).await.unwrap();
    is_claimed.store(true, Ordering::Relaxed);
    let error = recovering.await.unwrap().unwrap_err();
    assert!(matches!(&error, Error::Fenced { writer, .. } if *writer == late), "{error}");
    assert_eq!(writer.append("4").await.unwrap().first, SequenceNumber(4), "it is still the writer");
}

#[tokio::test(start_paused = true)]
async fn each_start_of_a_cloned_recovery_is_a_new_incarnation() {
    let request = MemoryCairn::new().client().journal("account").unwrap().recover();
    let mut old = request.clone().start().await.unwrap().writer.unwrap();
    let mut new = request.start().await.unwrap().writer.unwrap();
    assert_ne!(old.writer_id(), new.writer_id());
    assert_eq!(new.append("new").await.unwrap().first, SequenceNumber(1));
    let error = old.append("old").await.unwrap_err();
    assert!(matches!(error, Error::Fenced { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn recovery_without_claim_or_snapshot_reads_events_and_fences_no_writer() {
    let cairn = MemoryCairn::new().client();
    let mut writer = written(&cairn, "account", 10).await;
    let recover = cairn.journal("account").unwrap().recover().without_claim().without_snapshot();
    let recovered = recover.to(SequenceNumber(7)).max(3).start().await.unwrap();
    assert!(recovered.writer.is_none() && recovered.snapshot.is_none());
    assert_eq!(numbers(&recovered.events.collect_all().await.unwrap()), [1, 2, 3]);
    writer.append("11").await.unwrap();
    let fresh = cairn.journal("fresh").unwrap().recover().start().await.unwrap();
    assert_eq!(fresh.writer.unwrap().append("1").await.unwrap().first, SequenceNumber(1));
    assert_eq!(fresh.events.collect_all().await.unwrap(), []);
    assert!(cairn.journal("fresh").unwrap().load_snapshot(Criteria::LATEST).await.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn bounded_recovery_ignores_snapshots_above_the_bound() {
    let cairn = MemoryCairn::new().client();
    let journal = written(&cairn, "account", 10).await.journal().clone();
    for number in [4, 8] {
        let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), ..NewSnapshot::default() };
        journal.save_snapshot(snapshot).await.unwrap();
    }
    let recovered = journal.recover().to(SequenceNumber(6)).start().await.unwrap();
    assert_eq!(recovered.snapshot.unwrap().info.sequence_number, SequenceNumber(4));
    assert_eq!(numbers(&recovered.events.collect_all().await.unwrap()), [5, 6]);
}

#[tokio::test(start_paused = true)]
async fn recovery_is_retried_after_losing_a_claim_race() {
    let cluster = MemoryCairn::new();
    let moved = cairn_machine::Refusal::EpochMoved { epoch: cairn_machine::WriterEpoch(1), writer: Default::default() };
    let mut lost = vec![Fault::Refuse(Box::new(moved.into())); 2];
    cluster.inject(move |_| lost.pop().unwrap_or(Fault::None));
    assert!(cluster.client().journal("a").unwrap().recover().start().await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn recovery_reports_snapshot_download_progress() {
    const BYTES: u64 = 3_000_000;
    let journal = MemoryCairn::new().client().journal("large").unwrap();
    let payload = Payload { bytes: vec![7; BYTES as usize].into(), ..Payload::default() };
    journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await.unwrap();
    let (progress_tx, progress_rx) = tokio::sync::watch::channel(Transfer::default());
    assert!(journal.with_transfer_progress(progress_tx).recover().start().await.unwrap().snapshot.is_some());
    assert_eq!(*progress_rx.borrow(), Transfer { bytes: BYTES, bytes_total: BYTES });
}
