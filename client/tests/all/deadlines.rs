//! Calls that reach their deadline unsent or with an unknown outcome. The clock is paused, and advances only when all tasks are
//! idle.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_api::v1::Failure;
use cairn_client::memory::{Command, Fault, MemoryCairn};
use cairn_client::{
    Cairn, Connector, Criteria, Deletion, Error, Event, Freshness, NewSnapshot, NodeId, Payload, Position, SequenceNumber,
    ShardId, Write, WriterId,
};
use tokio::io::AsyncWriteExt;

use crate::common::{events, fault_writes, payloads, slow_connector};

#[tokio::test(start_paused = true)]
async fn every_command_distinguishes_unknown_from_unavailable_at_its_deadline() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    writer.append("0").await.unwrap();
    let journal = cairn.journal("account").unwrap();
    let write = Write {
        persistence_id: journal.persistence_id().clone(),
        writer: WriterId::new("checker").unwrap(),
        epoch: None,
        after: Some(SequenceNumber(1)),
        atomic_writes: Vec::new(),
    };
    let large = Payload { bytes: vec![0; 100_000].into(), ..Payload::default() };
    let overloaded = Fault::Refuse(Box::new(Failure::overloaded("test", Duration::from_millis(3))));
    for (fault, is_applied) in [(Fault::LoseAnswer, true), (Fault::Silence, true), (overloaded, false)] {
        cluster.inject(move |_| fault.clone());
        let outcomes = [
            ("claim", journal.claim().await.map(drop)),
            ("write", cairn.write(&write).await.map(drop)),
            ("delete", journal.delete_to(SequenceNumber(1), Deletion::Logical).await.map(drop)),
            ("save", journal.save_snapshot(NewSnapshot::default()).await.map(drop)),
            (
                "save by a call",
                journal.save_snapshot(NewSnapshot { payload: large.clone(), ..NewSnapshot::default() }).await.map(drop),
            ),
            ("delete a snapshot", journal.delete_snapshot(SequenceNumber(1), None).await.map(drop)),
            ("delete snapshots", journal.delete_snapshots(Criteria::LATEST).await.map(drop)),
            ("recover", journal.recover().start().await.map(drop)),
        ];
        for (command, outcome) in outcomes {
            match outcome {
                Err(Error::Unknown { .. }) if is_applied => {}
                Err(Error::Unavailable { .. }) if !is_applied => {}
                other => panic!("{command}, may be applied: {is_applied}: {other:?}"),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn write_rejected_until_its_deadline_is_not_resent_at_the_deadline() {
    let (cluster, deadline) = (MemoryCairn::new(), Duration::from_millis(500));
    let mut writer = cluster.builder().deadline(deadline).build().unwrap().journal("account").unwrap().claim().await.unwrap();
    let overloaded = Fault::Refuse(Box::new(Failure::overloaded("test", deadline * 3 / 5)));
    let sent = fault_writes(&cluster, move |_| overloaded.clone());
    let submitted = writer.submit("refused").await.unwrap();
    tokio::time::sleep(deadline / 2).await;
    let behind = writer.submit("with a later deadline").await.unwrap();
    // Do not await the write yet, because that would race with its next attempt.
    tokio::time::sleep(2 * deadline).await;
    assert_eq!(sent.load(Ordering::Relaxed), 3, "the first write alone, then both after one backoff");
    cluster.inject(|_| Fault::None);
    assert!(matches!((submitted.await, behind.await), (Err(Error::Unavailable { .. }), Err(Error::Unavailable { .. }))));
    assert_eq!(writer.append("next").await.unwrap().first, SequenceNumber(1));
}

/// An anonymous writer sends its writes one at a time.
#[tokio::test(start_paused = true)]
async fn write_queued_past_its_deadline_is_not_sent() {
    let cluster = MemoryCairn::new();
    // Two writes a second.
    let builder = cluster.builder().connector(slow_connector(&cluster, 1_024, Arc::default()));
    let journal = builder.deadline(Duration::from_secs(2)).connect().await.unwrap().journal("account").unwrap();
    let mut writer = journal.writer(WriterId::default(), None, SequenceNumber(0));
    let mut submitted = Vec::new();
    for _ in 0..20 {
        submitted.push(writer.submit(vec![7; 64 * 1024]).await.unwrap());
    }
    tokio::time::sleep(Duration::from_secs(30)).await;
    let stored = journal.highest().await.unwrap().highest.0;
    assert!((1..=5).contains(&stored), "{stored} are stored");
    assert!(matches!(submitted.pop().unwrap().await, Err(Error::Unavailable { .. })));
}

#[tokio::test(start_paused = true)]
async fn queueing_counts_toward_the_deadline_of_a_large_save() {
    let (cluster, deadline) = (MemoryCairn::with_nodes(1), Duration::from_secs(10));
    cluster.stop(0);
    let journal = cluster.builder().deadline(deadline).build().unwrap().journal("account").unwrap();
    let payload = Payload { bytes: vec![0; 5_000_000].into(), ..Payload::default() };
    let save_after = async |pause| {
        tokio::time::sleep(pause).await;
        let began = tokio::time::Instant::now();
        let saved = journal.save_snapshot(NewSnapshot { payload: payload.clone(), ..NewSnapshot::default() }).await;
        assert!(matches!(saved, Err(Error::Unavailable { .. })) && began.elapsed() <= deadline, "{:?}", began.elapsed());
    };
    tokio::join!(save_after(Duration::ZERO), save_after(deadline / 2));
}

#[tokio::test(start_paused = true)]
async fn canceled_appends_do_not_accumulate_past_the_deadline() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    fault_writes(&cluster, |_| Fault::LoseRequest);
    for _ in 0..5 {
        if let Ok(outcome) = tokio::time::timeout(Duration::from_secs(1), writer.append("x")).await {
            return assert!(matches!(outcome, Err(Error::Unknown { .. })), "{outcome:?}");
        }
    }
    panic!("the writer still accepts writes");
}

#[tokio::test(start_paused = true)]
async fn partially_uploaded_snapshot_is_definitely_not_saved() {
    let cluster = MemoryCairn::new();
    let journal = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap().journal("account").unwrap();
    cluster.inject(|command| if matches!(command, Command::SnapshotChunk(_)) { Fault::Silence } else { Fault::None });
    let payload = Payload { bytes: vec![7; 2_000_000].into(), ..Payload::default() };
    let error = journal.save_snapshot(NewSnapshot { payload, ..NewSnapshot::default() }).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn unknown_deletion_reports_its_resolved_bound() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    writer.append_all(vec!["x"; 812]).await.unwrap();
    cluster.inject(|_| Fault::LoseAnswer);
    let error = writer.journal().delete_to(SequenceNumber::MAX, Deletion::Logical).await.unwrap_err();
    assert!(matches!(&error, Error::Unknown { message } if message.contains("up to 812")), "{error}");
}

#[tokio::test(start_paused = true)]
async fn lost_requests_until_the_deadline_yield_unknown() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(5)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    fault_writes(&cluster, |_| Fault::LoseRequest);
    let before = tokio::time::Instant::now();
    let error = writer.append("0").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
    assert!(!error.is_definite());
    assert!((Duration::from_secs(4)..=Duration::from_secs(6)).contains(&before.elapsed()));
    // The next write might or might not follow the first, so the writer must resume before writing again.
    assert!(matches!(writer.append("1").await, Err(Error::Unknown { .. })));
    cluster.inject(|_| Fault::None);
    assert_eq!(writer.resume().await.unwrap(), SequenceNumber(0));
    assert_eq!(writer.append("2").await.unwrap().first, SequenceNumber(1));
    assert_eq!(payloads(&cairn, "account").await, ["2"]);
}

#[tokio::test(start_paused = true)]
async fn lost_responses_until_the_deadline_yield_unknown() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(5)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    fault_writes(&cluster, |_| Fault::LoseAnswer);
    assert!(matches!(writer.append("0").await, Err(Error::Unknown { .. })));
    cluster.inject(|_| Fault::None);
    assert_eq!(writer.resume().await.unwrap(), SequenceNumber(1));
}

#[tokio::test(start_paused = true)]
async fn unsent_write_is_unavailable_and_the_writer_stays_usable() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.builder().deadline(Duration::from_secs(5)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    for node in 0..3 {
        cluster.stop(node);
    }
    // Let the client notice the closed connection, so that it sends nothing on it.
    tokio::time::sleep(Duration::from_millis(10)).await;
    let first = writer.submit("lost").await.unwrap();
    let second = writer.submit("lost too").await.unwrap();
    for submitted in [first, second] {
        let error = submitted.await.unwrap_err();
        assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
        assert!(error.is_definite());
    }
    for node in 0..3 {
        cluster.start(node);
    }
    assert_eq!(writer.append("kept").await.unwrap().first, SequenceNumber(1));
    assert_eq!(payloads(&cairn, "account").await, ["kept"]);
}

#[tokio::test(start_paused = true)]
async fn writes_are_unavailable_without_a_leader_and_resume_with_one() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.builder().deadline(Duration::from_secs(5)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    cluster.depose();
    assert!(matches!(writer.append("0").await, Err(Error::Unavailable { .. })));
    let waiting = writer.submit("1").await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.lead(2);
    assert_eq!(waiting.await.unwrap().first, SequenceNumber(1));
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_linearizable_reads_fail_and_local_reads_succeed() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap();
    let journal = cairn.journal("account").unwrap();
    journal.claim().await.unwrap().append("0").await.unwrap();
    let mut following = journal.follow(1);
    following.next().await.unwrap();
    cluster.depose();
    let reads = [
        ("highest", journal.highest().await.map(drop)),
        ("replay", journal.replay(..).start().collect_all().await.map(drop)),
        ("recover", journal.recover().without_claim().start().await.map(drop)),
        ("load", journal.load_snapshot(Criteria::LATEST).await.map(drop)),
        ("snapshots", journal.snapshots(Criteria::LATEST).await.map(drop)),
        ("journals", cairn.journals("").collect_all().await.map(drop)),
        ("follow", journal.follow(1).next().await.map(drop)),
        ("follow of a shard", cairn.follow_shard(ShardId(0), Position(0)).current().start().next().await.map(drop)),
        ("follow that was open", following.next().await.map(drop)),
    ];
    for (read, outcome) in reads {
        assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{read}: {outcome:?}");
    }
    let local = journal.with_freshness(Freshness::Local).read_at(cluster.addresses()[0].clone());
    assert_eq!(local.highest().await.unwrap().highest, SequenceNumber(1));
}

#[tokio::test(start_paused = true)]
async fn zero_and_maximum_deadlines_are_supported() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().attempt_timeout(Duration::from_hours(1)).build().unwrap();
    let endless = cairn.with_deadline(Duration::MAX);
    let mut patient = endless.journal("patient").unwrap().claim().await.unwrap();
    patient.append("0").await.unwrap();
    patient.journal().follow(1).next().await.unwrap().unwrap();
    patient.journal().save_snapshot(NewSnapshot::default()).await.unwrap();
    patient.journal().load_snapshot(Criteria::LATEST).await.unwrap().unwrap();
    let recovered = patient.journal().recover().without_claim().start().await.unwrap();
    assert_eq!(recovered.events.collect_all().await.unwrap().len(), 1);
    patient.journal().delete_to(SequenceNumber(1), Deletion::Logical).await.unwrap();
    let change = endless.cluster().with_change_deadline(Duration::MAX).remove(NodeId(1)).await;
    assert!(matches!(change, Err(Error::Unsafe { .. })), "{change:?}");
    let hasty = cairn.with_deadline(Duration::ZERO).journal("hasty").unwrap().claim().await;
    assert!(matches!(hasty, Err(Error::Unavailable { .. })));
}

#[tokio::test]
async fn settings_out_of_range_are_rejected() {
    let cluster = MemoryCairn::new();
    for (builder, setting) in [
        (cluster.builder().deadline(Duration::ZERO), "deadline"),
        (cluster.builder().attempt_timeout(Duration::ZERO), "attempt_timeout"),
        (cluster.builder().attempt_timeout(Duration::from_hours(2)), "attempt_timeout"),
        (cluster.builder().in_flight_bytes_max(64), "in_flight_bytes_max"),
    ] {
        let error = builder.build().unwrap_err();
        assert!(matches!(&error, Error::Invalid { message } if message.starts_with(setting)), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_outcome_stops_the_writer_before_the_attempt_times_out() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().deadline(Duration::from_secs(1)).attempt_timeout(Duration::from_secs(5)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    fault_writes(&cluster, |index| if index == 0 { Fault::Silence } else { Fault::None });
    assert!(matches!(writer.append("0").await, Err(Error::Unknown { .. })));
    let error = writer.append("0").await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "the writer must resume first: {error:?}");
    let highest = writer.resume().await.unwrap();
    assert_eq!(events(&cairn, "account").await.len() as u64, highest.0);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_admission_ends_at_the_deadline() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().in_flight_bytes_max(8 << 20).build().unwrap();
    let mut stuck = cairn.journal("stuck").unwrap().claim().await.unwrap();
    let mut other = cairn.with_deadline(Duration::from_secs(1)).journal("other").unwrap().claim().await.unwrap();
    fault_writes(&cluster, |_| Fault::LoseRequest);
    // Fill the in-flight limit, leaving less than the minimum cost of a write.
    let half = vec![0; (4 << 20) - 1024 - 512];
    let _large = [stuck.submit(half.clone()).await.unwrap(), stuck.submit(half).await.unwrap()];
    let started = tokio::time::Instant::now();
    let error = other.append("x").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "the write was never sent: {error:?}");
    assert_eq!(started.elapsed(), Duration::from_secs(1));
}

/// A client of an address that speaks another protocol.
fn client_of_a_foreign_server() -> Cairn {
    let connector = |_: String| async {
        let (ours, mut theirs) = tokio::io::duplex(64 * 1024);
        theirs.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await?;
        // Keep reading, like a server that waits for a valid request.
        tokio::spawn(async move { tokio::io::copy(&mut theirs, &mut tokio::io::sink()).await });
        Ok::<_, io::Error>(ours)
    };
    Cairn::builder().endpoints(["node-1:7301"]).connector(connector).deadline(Duration::from_secs(3)).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn error_names_an_address_that_is_not_a_cairn_node() {
    let cairn = client_of_a_foreign_server();
    let journal = cairn.journal("account").unwrap();
    for error in [journal.claim().await.map(drop).unwrap_err(), cairn.cluster().status().await.map(drop).unwrap_err()] {
        assert!(matches!(error, Error::Unavailable { .. }), "nothing was applied: {error:?}");
        assert!(error.to_string().contains("node-1:7301 did not respond like a Cairn node"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn connection_error_names_the_address_and_the_cause() {
    let cluster = MemoryCairn::with_nodes(2);
    cluster.stop(0);
    let cairn = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap();
    let journal = cairn.journal("account").unwrap().read_at(cluster.addresses()[0].clone());
    let error = journal.replay(..).start().collect_all().await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error:?}");
    let expected = format!("cannot connect to {}: there is no node at this address", cluster.addresses()[0]);
    assert!(error.to_string().ends_with(&expected), "{error}");
}

#[tokio::test(start_paused = true)]
async fn connection_error_says_that_the_cluster_advertised_the_address() {
    // The endpoint leads to a follower that cannot relay.
    let cluster = MemoryCairn::with_nodes(2);
    let (nodes, advertised, follower) = (cluster.clone(), cluster.addresses()[0].clone(), cluster.addresses()[1].clone());
    let expected = format!("cannot connect to {advertised}, which the cluster advertises: ");
    let connector =
        move |address: String| nodes.connect(if address == "forwarded:1" { follower.clone() } else { "lost:1".into() });
    let cairn = cluster.builder().endpoints(["forwarded:1"]).connector(connector).connect().await.unwrap();
    let error = cairn.journal("account").unwrap().highest().await.unwrap_err();
    assert!(error.to_string().contains(&expected) && error.to_string().contains("no endpoint can relay"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn error_names_a_firewalled_leader_for_any_deadline() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.lead(0);
    let leader = cluster.addresses()[0].clone();
    for deadline_ms in (1_000..8_000).step_by(250) {
        let (nodes, silent) = (cluster.clone(), leader.clone());
        let connector =
            move |address: String| if address == silent { Box::pin(std::future::pending()) } else { nodes.connect(address) };
        let cairn = cluster.builder().connector(connector).deadline(Duration::from_millis(deadline_ms)).connect().await.unwrap();
        let error = cairn.journal("account").unwrap().highest().await.unwrap_err();
        assert!(error.to_string().contains(&leader), "after {deadline_ms} ms: {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn unpolled_listing_survives_an_outage_shorter_than_its_deadline() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.client().journal("account").unwrap().claim().await.unwrap().append("x").await.unwrap();
    let mut journals = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap().journals("");
    let mut next = std::pin::pin!(journals.next());
    (0..3).for_each(|node| cluster.stop(node));
    assert!(tokio::time::timeout(Duration::from_millis(100), next.as_mut()).await.is_err());
    tokio::time::sleep(Duration::from_secs(2)).await;
    (0..3).for_each(|node| cluster.start(node));
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(next.await.unwrap().unwrap().persistence_id.as_str(), "account");
}

#[tokio::test(start_paused = true)]
async fn repeatedly_canceled_listing_fails_at_its_deadline_and_can_continue() {
    let cluster = MemoryCairn::new();
    cluster.client().journal("account").unwrap().claim().await.unwrap().append("x").await.unwrap();
    let mut journals = cluster.builder().deadline(Duration::from_secs(3)).build().unwrap().journals("");
    cluster.stop(0);
    let started = tokio::time::Instant::now();
    let outcome = loop {
        assert!(started.elapsed() < Duration::from_secs(4), "canceling a call must not restart the deadline");
        if let Ok(outcome) = tokio::time::timeout(Duration::from_millis(100), journals.next()).await {
            break outcome;
        }
    };
    assert!(matches!(outcome, Err(Error::Unavailable { .. })), "{outcome:?}");
    cluster.start(0);
    assert_eq!(journals.next().await.unwrap().unwrap().persistence_id.as_str(), "account");
}

#[tokio::test(start_paused = true)]
async fn write_ahead_of_its_journal_is_unknown_while_an_earlier_attempt_may_arrive() {
    for is_first_try_lost in [false, true] {
        let cluster = MemoryCairn::new();
        let lose_next = || {
            let mut is_lost = is_first_try_lost;
            cluster.inject(move |_| if std::mem::take(&mut is_lost) { Fault::LoseRequest } else { Fault::None });
        };
        let (cairn, writer, after) = (cluster.client(), WriterId::new("writer").unwrap(), SequenceNumber(7));
        let journal = cairn.journal("account").unwrap();
        lose_next();
        let appended = journal.writer(writer.clone(), None, after).append("eighth").await;
        assert_eq!(appended.unwrap_err().is_definite(), !is_first_try_lost);
        let atomic_writes = vec![vec![Event { sequence_number: SequenceNumber(8), ..Event::default() }]];
        let write =
            Write { persistence_id: journal.persistence_id().clone(), writer, epoch: None, after: Some(after), atomic_writes };
        lose_next();
        let written = cairn.write(&write).await;
        assert_eq!(matches!(written, Err(Error::Unknown { .. })), is_first_try_lost, "{written:?}");
    }
}
