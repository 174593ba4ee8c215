//! Snapshots under faults, against the in-memory cluster.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Cairn, Criteria, Error, Freshness, Journal, NewSnapshot, Payload, SaveNumber, SequenceNumber};
use cairn_machine::limits::UPLOADS_MAX;
use cairn_machine::{Command, Refusal, Slice, TooMany};

use crate::common::retry_after_other_command;

fn snapshot(sequence_number: u64, bytes: Vec<u8>) -> NewSnapshot {
    let payload = Payload { serializer_id: 5, manifest: "state".to_owned(), bytes: bytes.into() };
    NewSnapshot { sequence_number: SequenceNumber(sequence_number), payload, ..NewSnapshot::default() }
}

/// A byte pattern that reveals missing, duplicated or reordered chunks.
fn pattern(len: usize) -> Vec<u8> {
    (0..len).map(|index| u8::try_from((index / 7 + index % 251) % 256).unwrap()).collect()
}

/// Injects the faults of `choose`, and returns a flag that is set when an upload is aborted.
fn record_aborts(cluster: &MemoryCairn, choose: fn(&Command) -> Fault) -> Arc<AtomicBool> {
    let is_aborted = Arc::new(AtomicBool::new(false));
    let noted = is_aborted.clone();
    cluster.inject(move |command| {
        noted.fetch_or(matches!(command, Command::AbortUpload(_)), Ordering::Relaxed);
        choose(command)
    });
    is_aborted
}

/// The first `count` journals that map to `shard`.
async fn journals_in(cairn: &Cairn, shard: u16, count: usize) -> Vec<Journal> {
    let shards = cairn.shards().await.unwrap();
    let journals = (0..).map(|number| cairn.journal(format!("account-{number}")).unwrap());
    journals.filter(|journal| journal.slice().shard(shards).0 == shard).take(count).collect()
}

#[tokio::test(start_paused = true)]
async fn snapshots_of_every_size_round_trip() {
    const CHUNK: usize = 512 * 1024;
    let cairn = MemoryCairn::new().client();
    let journal = cairn.journal("account").unwrap();
    for len in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK, 3 * CHUNK + 17] {
        journal.save_snapshot(snapshot(3, pattern(len))).await.unwrap();
        let loaded = journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap();
        assert_eq!(loaded.info.bytes_total, len as u64);
        assert!(loaded.bytes == pattern(len), "{len} bytes");
        assert_eq!((loaded.info.serializer_id, loaded.info.manifest.as_str()), (5, "state"));
    }
    assert_eq!(journal.snapshots(Criteria::LATEST).await.unwrap().len(), 1, "saved at the same number: replaced");
}

#[tokio::test(start_paused = true)]
async fn invalid_snapshot_requests_are_rejected_before_sending() {
    let cluster = MemoryCairn::new();
    cluster.inject(|command| panic!("sent: {command:?}"));
    let journal = cluster.client().journal("account").unwrap();
    let above = SequenceNumber(SequenceNumber::MAX.0 + 1);
    let error = journal.save_snapshot(snapshot(above.0, pattern(3))).await.unwrap_err();
    assert!(matches!(&error, Error::Invalid { message } if message.contains("9223372036854775808")), "{error}");
    let error = journal.delete_snapshot(above, None).await.unwrap_err();
    assert!(matches!(error, Error::Invalid { .. }), "{error}");
    let error = journal.delete_snapshots(Criteria { sequence_number_min: above, ..Criteria::LATEST }).await.unwrap_err();
    assert!(matches!(error, Error::Invalid { .. }), "{error}");
    let metadata = Some(Payload { bytes: vec![0; 64 * 1024 + 1].into(), ..Payload::default() });
    let error = journal.save_snapshot(NewSnapshot { metadata, ..snapshot(1, pattern(600_000)) }).await.unwrap_err();
    assert!(matches!(&error, Error::Invalid { message } if message.contains("metadata")), "{error}");
    let too_large = vec![0; 256 * 1024 * 1024 + 1];
    let error = journal.save_snapshot(snapshot(1, too_large)).await.unwrap_err();
    assert!(matches!(&error, Error::Invalid { message } if message.contains("268435457")), "{error}");
}

#[tokio::test(start_paused = true)]
async fn fenced_writer_uploads_nothing() {
    let cluster = MemoryCairn::new();
    let journal = cluster.client().journal("account").unwrap();
    let (old, _new) = (journal.claim().await.unwrap(), journal.claim().await.unwrap());
    cluster.inject(|command| panic!("sent: {command:?}"));
    let error = old.journal().save_snapshot(snapshot(1, pattern(600_000))).await.unwrap_err();
    assert!(matches!(error, Error::Fenced { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn upload_overload_leaves_no_abandoned_uploads() {
    // Models a circuit breaker with a call timeout of 20 s.
    const BREAKER_TIMEOUT: Duration = Duration::from_secs(20);
    let cluster = MemoryCairn::new();
    let uploading = Arc::new(Mutex::new(BTreeSet::new()));
    let (counted, mut delayed) = (uploading.clone(), BTreeSet::new());
    cluster.inject(move |command| {
        match command {
            Command::SnapshotChunk(chunk) if chunk.index == 0 => _ = counted.lock().unwrap().insert(chunk.save_id),
            Command::SnapshotChunk(chunk) if delayed.insert(chunk.save_id) => {
                return Fault::Refuse(Box::new(Failure::overloaded("a slow link", Duration::from_secs(1))));
            }
            Command::SaveSnapshot(save) => _ = counted.lock().unwrap().remove(&save.save_id),
            _ => {}
        }
        Fault::None
    });
    let large = snapshot(1, vec![1; 600_000]);
    let journals = journals_in(&cluster.client(), 0, 300).await;
    let saving = (0..).zip(&journals).map(async |(index, journal)| {
        tokio::time::sleep(index * Duration::from_millis(100)).await;
        tokio::time::timeout(BREAKER_TIMEOUT, journal.save_snapshot(large.clone()))
            .await
            .expect("the save ends before the breaker's timeout")
    });
    let outcomes = futures::future::join_all(saving).await;
    assert!(
        outcomes.iter().any(Result::is_ok) && outcomes.iter().any(Result::is_err),
        "under overload, some saves succeed and some fail"
    );
    assert_eq!(uploading.lock().unwrap().len(), 0, "abandoned uploads");
}

#[tokio::test(start_paused = true)]
async fn dropped_or_rejected_large_saves_release_their_upload_slots() {
    let cluster = MemoryCairn::new();
    let journal = cluster.client().journal("account").unwrap();
    let large = snapshot(1, vec![1; 600_000]);
    let too_many = Failure::from(Refusal::TooMany { what: TooMany::Snapshots });
    for fault in [Fault::Silence, Fault::Refuse(Box::new(too_many))] {
        cluster.inject(move |command| if matches!(command, Command::SaveSnapshot(_)) { fault.clone() } else { Fault::None });
        for _ in 0..UPLOADS_MAX {
            let outcome = tokio::time::timeout(Duration::from_millis(100), journal.save_snapshot(large.clone())).await;
            assert!(!matches!(outcome, Ok(Ok(_))));
        }
        cluster.inject(|_| Fault::None);
        journal.save_snapshot(large.clone()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn timed_out_large_save_is_aborted_and_reports_its_progress() {
    let cluster = MemoryCairn::new();
    let is_aborted = record_aborts(&cluster, |command| match command {
        Command::SnapshotChunk(chunk) if chunk.index == 1 => Fault::Silence,
        _ => Fault::None,
    });
    let error = cluster.client().journal("account").unwrap().save_snapshot(snapshot(1, vec![1; 600_000])).await.unwrap_err();
    assert!(error.to_string().contains("524288 of 600000 bytes"), "{error}");
    assert!(is_aborted.load(Ordering::Relaxed));
}

#[tokio::test(start_paused = true)]
async fn abort_after_a_lost_response_keeps_the_saved_snapshot() {
    let cluster = MemoryCairn::new();
    let journal = cluster.client().journal("account").unwrap();
    let is_aborted =
        record_aborts(
            &cluster,
            |command| {
                if matches!(command, Command::SaveSnapshot(_)) { Fault::LoseAnswer } else { Fault::None }
            },
        );
    let error = journal.save_snapshot(snapshot(1, pattern(600_000))).await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
    assert!(is_aborted.load(Ordering::Relaxed));
    assert!(journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap().bytes == pattern(600_000));
}

#[tokio::test(start_paused = true)]
async fn at_least_read_of_missing_events_times_out() {
    let journal = MemoryCairn::new().client().journal("view").unwrap();
    journal.save_snapshot(snapshot(100, pattern(3))).await.unwrap();
    let at_least = |number| journal.clone().with_freshness(Freshness::AtLeast(number));
    assert!(at_least(0).load_snapshot(Criteria::LATEST).await.unwrap().is_some());
    let error = at_least(100).load_snapshot(Criteria::LATEST).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn upload_survives_lost_requests_and_responses() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let mut count = 0;
    cluster.inject(move |command| match command {
        Command::SnapshotChunk(_) | Command::SaveSnapshot(_) => {
            count += 1;
            match count % 3 {
                0 => Fault::LoseRequest,
                1 => Fault::LoseAnswer,
                _ => Fault::None,
            }
        }
        _ => Fault::None,
    });
    let journal = cairn.journal("account").unwrap();
    let saved = journal.save_snapshot(snapshot(1, pattern(3_000_000))).await.unwrap();
    assert_eq!(saved.save_number.0, 1, "saved once despite the retries");
    let loaded = journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap();
    assert!(loaded.bytes == pattern(3_000_000));
}

#[tokio::test(start_paused = true)]
async fn upload_is_resumed_when_its_save_is_rejected_as_incomplete() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let mut refusals = 0;
    cluster.inject(move |command| match command {
        Command::SaveSnapshot(_) if refusals < 2 => {
            refusals += 1;
            let refusal = Refusal::UploadIncomplete { chunks: 1 };
            Fault::Refuse(Box::new(refusal.into()))
        }
        _ => Fault::None,
    });
    let journal = cairn.journal("account").unwrap();
    journal.save_snapshot(snapshot(1, pattern(2_000_000))).await.unwrap();
    assert!(journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap().bytes == pattern(2_000_000));
}

#[tokio::test(start_paused = true)]
async fn at_most_four_uploads_run_concurrently() {
    let cluster = MemoryCairn::new();
    let journals = journals_in(&cluster.client(), 0, 20).await;
    let most = Arc::new(AtomicUsize::new(0));
    let (counted, mut uploading) = (most.clone(), BTreeSet::new());
    cluster.inject(move |command| {
        match command {
            Command::SnapshotChunk(chunk) => _ = uploading.insert(chunk.save_id),
            Command::SaveSnapshot(save) => _ = uploading.remove(&save.save_id),
            _ => {}
        }
        counted.fetch_max(uploading.len(), Ordering::Relaxed);
        Fault::None
    });
    let saving = journals.iter().map(|journal| journal.save_snapshot(snapshot(1, pattern(600_000))));
    for saved in futures::future::join_all(saving).await {
        saved.unwrap();
    }
    assert!((1..=4).contains(&most.load(Ordering::Relaxed)), "{most:?} concurrent uploads");
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_do_not_block_another_shard() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let shards = cairn.shards().await.unwrap();
    let (stuck, healthy) = (journals_in(&cairn, 0, 10).await, journals_in(&cairn, 1, 1).await);
    let is_stuck = move |command: &Command| Slice::of(command.persistence_id()).shard(shards).0 == 0;
    cluster.inject(move |command| if is_stuck(command) { Fault::Silence } else { Fault::None });
    let waiting = futures::future::join_all(stuck.iter().map(|journal| journal.save_snapshot(snapshot(1, pattern(600_000)))));
    let saving = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        healthy[0].save_snapshot(snapshot(1, pattern(600_000))).await
    };
    tokio::select! {
        biased;
        saved = saving => assert_eq!(saved.unwrap().save_number.0, 1),
        _ = waiting => panic!("the stalled shard accepts no saves"),
    }
}

#[tokio::test(start_paused = true)]
async fn large_save_waits_while_the_shard_has_too_many_uploads() {
    let cluster = MemoryCairn::new();
    let mut refusals = 0;
    cluster.inject(move |command| match command {
        Command::SnapshotChunk(_) if refusals < 3 => {
            refusals += 1;
            let refusal = Refusal::TooMany { what: TooMany::Uploads };
            Fault::Refuse(Box::new(refusal.into()))
        }
        _ => Fault::None,
    });
    let journal = cluster.client().journal("account").unwrap();
    assert_eq!(journal.save_snapshot(snapshot(1, pattern(600_000))).await.unwrap().save_number.0, 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_saves_beyond_the_deduplication_window_all_succeed() {
    let cluster = MemoryCairn::new();
    // Use separate clients, because one client serializes its saves.
    let journals: Vec<_> = (1..=18).map(|_| cluster.client().journal("account").unwrap()).collect();
    let saving = journals.iter().zip(1..).map(|(journal, number)| journal.save_snapshot(snapshot(number, vec![1])));
    for saved in futures::future::join_all(saving).await {
        saved.unwrap();
    }
    assert_eq!(journals[0].snapshots(Criteria::LATEST).await.unwrap().len(), 18);
}

#[tokio::test(start_paused = true)]
async fn last_concurrent_save_at_one_number_wins() {
    let cluster = MemoryCairn::new();
    let journal = cluster.client().journal("account").unwrap();
    let mut is_first = true;
    cluster.inject(move |command| {
        let is_lost = matches!(command, Command::SaveSnapshot(_)) && std::mem::take(&mut is_first);
        if is_lost { Fault::LoseRequest } else { Fault::None }
    });
    let saving = [pattern(2_000_000), vec![2], vec![3]].map(|bytes| journal.save_snapshot(snapshot(1, bytes)));
    for saved in futures::future::join_all(saving).await {
        saved.unwrap();
    }
    assert_eq!(journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap().bytes[..], [3]);
}

#[tokio::test(start_paused = true)]
async fn unpolled_save_does_not_block_later_saves() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    let mut first = std::pin::pin!(journal.save_snapshot(snapshot(1, pattern(2_000_000))));
    assert!(futures::poll!(first.as_mut()).is_pending());
    journal.save_snapshot(snapshot(1, vec![2])).await.unwrap();
    first.await.unwrap();
    assert_eq!(journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap().bytes[..], [2]);
}

#[tokio::test(start_paused = true)]
async fn dropping_a_stalled_save_unblocks_later_saves() {
    let cluster = MemoryCairn::new();
    cluster.inject(|command| match command {
        Command::SaveSnapshot(save) if save.sequence_number == SequenceNumber(1) => Fault::Silence,
        _ => Fault::None,
    });
    let journal = cluster.client().journal("account").unwrap();
    let endless = journal.clone().with_deadline(Duration::MAX);
    let timed_out = tokio::time::timeout(Duration::from_secs(60), endless.save_snapshot(snapshot(1, vec![1]))).await;
    assert!(timed_out.is_err(), "{timed_out:?}");
    journal.save_snapshot(snapshot(2, vec![2])).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn interrupted_load_restarts_and_never_returns_a_partial_snapshot() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(5)).build().unwrap();
    let journal = cairn.journal("account").unwrap();
    journal.save_snapshot(snapshot(1, pattern(2_000_000))).await.unwrap();
    cluster.break_streams_after(Some(2));
    let loading = tokio::spawn(async move { journal.load_snapshot(Criteria::LATEST).await });
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(!loading.is_finished());
    cluster.break_streams_after(None);
    assert!(loading.await.unwrap().unwrap().unwrap().bytes == pattern(2_000_000));
}

#[tokio::test(start_paused = true)]
async fn criteria_apply_all_four_bounds_and_timestamps_are_preserved() {
    let cairn = MemoryCairn::new().client();
    let journal = cairn.journal("account").unwrap();
    for number in 1..=5 {
        let saved = NewSnapshot { timestamp: Some(100 * i64::try_from(number).unwrap()), ..snapshot(number, vec![1]) };
        assert_eq!(journal.save_snapshot(saved).await.unwrap().timestamp, 100 * i64::try_from(number).unwrap());
    }
    let load = |criteria| {
        let journal = journal.clone();
        async move { journal.load_snapshot(criteria).await.unwrap().map(|loaded| loaded.info.sequence_number.0) }
    };
    assert_eq!(load(Criteria::LATEST).await, Some(5));
    assert_eq!(load(Criteria { sequence_number_max: SequenceNumber(3), ..Criteria::LATEST }).await, Some(3));
    assert_eq!(load(Criteria { timestamp_max: 250, ..Criteria::LATEST }).await, Some(2));
    assert_eq!(load(Criteria { timestamp_max: 250, sequence_number_min: SequenceNumber(3), ..Criteria::LATEST }).await, None);
    assert_eq!(load(Criteria { timestamp_min: 501, ..Criteria::LATEST }).await, None);
    assert_eq!(journal.delete_snapshot(SequenceNumber(5), Some(499)).await.unwrap(), 0);
    assert_eq!(journal.delete_snapshot(SequenceNumber(5), None).await.unwrap(), 1);
    assert_eq!(journal.delete_snapshots(Criteria { timestamp_max: 200, ..Criteria::LATEST }).await.unwrap(), 2);
    let left: Vec<u64> = journal.snapshots(Criteria::LATEST).await.unwrap().iter().map(|info| info.sequence_number.0).collect();
    assert_eq!(left, [3, 4]);
    let without_timestamp = journal.save_snapshot(snapshot(9, Vec::new())).await.unwrap();
    assert!(without_timestamp.timestamp >= 1_700_000_000_000, "the leader's clock, in milliseconds");
}

#[tokio::test(start_paused = true)]
async fn timestamp_zero_is_not_a_wildcard() {
    let journal = MemoryCairn::new().client().journal("account").unwrap();
    for (number, timestamp) in [(1, 0), (2, 7)] {
        journal.save_snapshot(NewSnapshot { timestamp: Some(timestamp), ..snapshot(number, vec![1]) }).await.unwrap();
    }
    assert_eq!(journal.delete_snapshot(SequenceNumber(2), Some(0)).await.unwrap(), 0, "its timestamp is 7");
    assert_eq!(journal.delete_snapshot(SequenceNumber(1), Some(0)).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn handle_with_an_old_save_count_leaves_later_saves_alone() {
    let cluster = MemoryCairn::new();
    let journal = cluster.client().journal("account").unwrap();
    journal.save_snapshot(snapshot(1, vec![1])).await.unwrap();
    let late = cairn_client::internals::with_saves_read(&journal, journal.highest().await.unwrap().saves);
    journal.save_snapshot(snapshot(2, vec![2])).await.unwrap();
    assert!(matches!(late.save_snapshot(snapshot(2, vec![9])).await, Err(Error::Overtaken { .. })));
    assert_eq!(late.delete_snapshot(SequenceNumber(2), None).await.unwrap(), 0);
    assert_eq!(late.delete_snapshots(Criteria::LATEST).await.unwrap(), 1);
    assert_eq!(Payload::from(journal.load_snapshot(Criteria::LATEST).await.unwrap().unwrap()), snapshot(2, vec![2]).payload);
}

#[tokio::test(start_paused = true)]
async fn retried_deletion_spares_later_saves() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let journal = cairn.journal("account").unwrap();
    journal.save_snapshot(snapshot(1, vec![1])).await.unwrap();
    let is_saved = Arc::new(AtomicBool::new(false));
    cluster.inject(retry_after_other_command(is_saved.clone(), |command| matches!(command, Command::DeleteSnapshots(_))));
    let deleting = journal.clone();
    let deleting = tokio::spawn(async move { deleting.delete_snapshots(Criteria::LATEST).await });
    while !journal.snapshots(Criteria::LATEST).await.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    journal.save_snapshot(snapshot(2, vec![2])).await.unwrap();
    is_saved.store(true, Ordering::Relaxed);
    deleting.await.unwrap().unwrap();
    let left = journal.snapshots(Criteria::LATEST).await.unwrap();
    assert_eq!(left.iter().map(|info| info.sequence_number.0).collect::<Vec<_>>(), [2]);
}

#[tokio::test(start_paused = true)]
async fn memory_clients_generate_distinct_ids() {
    let cluster = MemoryCairn::new();
    let (first, second) = (cluster.client().journal("account").unwrap(), cluster.client().journal("account").unwrap());
    first.save_snapshot(snapshot(1, vec![1])).await.unwrap();
    second.save_snapshot(snapshot(2, vec![2])).await.unwrap();
    assert_eq!(first.snapshots(Criteria::LATEST).await.unwrap().len(), 2);
    let (old, new) = (first.claim().await.unwrap(), second.claim().await.unwrap());
    assert_ne!(old.writer_id(), new.writer_id());
}

#[tokio::test(start_paused = true)]
async fn oversized_snapshot_error_names_the_field() {
    let cairn = MemoryCairn::new().client();
    let journal = cairn.journal("account").unwrap();
    let long = Payload { manifest: "m".repeat(4097), ..Payload::default() };
    let error = journal.save_snapshot(NewSnapshot { payload: long, ..NewSnapshot::default() }).await.unwrap_err();
    assert!(matches!(&error, Error::Invalid { message } if message.contains("manifest") && message.contains("4096")), "{error}");
    let metadata = Some(Payload { bytes: vec![0; 64 * 1024 + 1].into(), ..Payload::default() });
    let error = journal.save_snapshot(NewSnapshot { metadata, ..NewSnapshot::default() }).await.unwrap_err();
    assert!(matches!(&error, Error::Invalid { message } if message.contains("metadata")), "{error}");
}

#[tokio::test(start_paused = true)]
async fn saves_of_many_clients_at_one_number_all_succeed_and_the_last_wins() {
    let cluster = MemoryCairn::new();
    let journals = Vec::from_iter((0..20).map(|_| cluster.client().journal("account").unwrap()));
    let saving = journals.iter().zip(0..).map(|(journal, client)| journal.save_snapshot(snapshot(1, vec![client])));
    let numbers = Vec::from_iter(futures::future::try_join_all(saving).await.unwrap().iter().map(|saved| saved.save_number.0));
    assert_eq!(BTreeSet::from_iter(numbers.iter().copied()), (1..=20).collect());
    let stays = journals[0].load_snapshot(Criteria::LATEST).await.unwrap().unwrap();
    assert_eq!(numbers[usize::from(stays.bytes[0])], 20);
}

#[tokio::test(start_paused = true)]
async fn save_overtaken_during_lost_attempts_is_stored_once_after_the_other() {
    let cluster = MemoryCairn::new();
    let (is_due, mut first) = (Arc::new(AtomicBool::new(false)), None);
    let may_arrive = is_due.clone();
    cluster.inject(move |command| match command {
        Command::SaveSnapshot(save)
            if *first.get_or_insert(save.save_id) == save.save_id && !may_arrive.load(Ordering::Relaxed) =>
        {
            Fault::LoseRequest
        }
        _ => Fault::None,
    });
    let [early, later] = [(); 2].map(|()| cluster.client().journal("account").unwrap());
    let overtaking = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        later.save_snapshot(snapshot(1, b"later".to_vec())).await.unwrap();
        is_due.store(true, Ordering::Relaxed);
    };
    let (outcome, ()) = tokio::join!(early.save_snapshot(snapshot(1, b"early".to_vec())), overtaking);
    assert_eq!(outcome.unwrap().save_number.0, 2);
    assert_eq!(later.load_snapshot(Criteria::LATEST).await.unwrap().unwrap().bytes, "early");
}

#[tokio::test(start_paused = true)]
async fn save_with_a_duplicate_id_is_rejected_immediately() {
    let cluster = MemoryCairn::new();
    // With the same seed, both clients generate the same ids.
    let [first, second] = [(); 2].map(|()| cluster.builder().seed(7).build().unwrap().journal("account").unwrap());
    first.save_snapshot(snapshot(1, vec![1])).await.unwrap();
    let refused = second.save_snapshot(snapshot(2, vec![2])).await;
    assert_eq!(refused, Err(Error::Invalid { message: "save_id: it names another save".to_owned() }));
}

#[tokio::test(start_paused = true)]
async fn save_with_the_id_of_an_old_snapshot_is_not_retried() {
    let cluster = MemoryCairn::new();
    let [first, second] = [(); 2].map(|()| cluster.builder().seed(7).build().unwrap().journal("account").unwrap());
    for number in 1..=20 {
        first.save_snapshot(snapshot(number, vec![1])).await.unwrap();
    }
    let mut faults = [Fault::None].into_iter();
    cluster.inject(move |_| faults.next().unwrap_or(Fault::Silence));
    assert_eq!(second.save_snapshot(snapshot(21, vec![2])).await, Err(Error::Forgotten));
}

#[tokio::test(start_paused = true)]
async fn wait_for_uploads_includes_the_abort_of_a_dropped_save() {
    let cluster = MemoryCairn::new();
    let is_aborted = record_aborts(&cluster, |command| match command {
        Command::SaveSnapshot(_) => Fault::Silence,
        _ => Fault::None,
    });
    let cairn = cluster.client();
    let journal = cairn.journal("account").unwrap();
    tokio::time::timeout(Duration::from_millis(100), journal.save_snapshot(snapshot(1, vec![1; 600_000]))).await.unwrap_err();
    assert!(!is_aborted.load(Ordering::Relaxed));
    cairn.wait_for_uploads().await;
    assert!(is_aborted.load(Ordering::Relaxed));
}

#[tokio::test(start_paused = true)]
async fn repeatedly_overtaken_save_fails_definitely_unless_an_attempt_was_lost() {
    let saves = SaveNumber(1);
    let saved_after = async |first: Option<Fault>| {
        let (cluster, mut first) = (MemoryCairn::new(), first);
        cluster.inject(move |_| first.take().unwrap_or(Fault::Refuse(Box::new(Refusal::Overtaken { saves }.into()))));
        cluster.client().journal("account").unwrap().save_snapshot(snapshot(1, vec![1])).await
    };
    assert_eq!(saved_after(None).await, Err(Error::Overtaken { saves }));
    let lost = saved_after(Some(Fault::LoseRequest)).await;
    assert!(matches!(lost, Err(Error::Unknown { .. })), "{lost:?}");
}

#[tokio::test(start_paused = true)]
async fn incomplete_upload_after_a_lost_response_is_unknown() {
    let (cluster, mut first) = (MemoryCairn::new(), Some(Fault::LoseAnswer));
    cluster.inject(move |command| match command {
        Command::SaveSnapshot(_) => {
            first.take().unwrap_or(Fault::Refuse(Box::new(Refusal::UploadIncomplete { chunks: 0 }.into())))
        }
        _ => Fault::None,
    });
    let saved = cluster.client().journal("account").unwrap().save_snapshot(snapshot(1, vec![1; 600_000])).await;
    assert!(matches!(saved, Err(Error::Unknown { .. })), "{saved:?}");
}

#[tokio::test(start_paused = true)]
async fn forgotten_save_after_a_lost_response_is_not_retried() {
    let cluster = MemoryCairn::new();
    let mut faults = [Fault::LoseAnswer, Fault::Refuse(Box::new(Refusal::Forgotten.into()))].into_iter();
    cluster.inject(move |_| faults.next().unwrap_or(Fault::None));
    let saved = cluster.client().journal("account").unwrap().save_snapshot(snapshot(1, vec![1])).await;
    assert_eq!(saved, Err(Error::Forgotten));
}
