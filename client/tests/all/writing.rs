//! Writes under faults, against the in-memory cluster. The clock is paused and advances only when all tasks are idle, so
//! deadlines take no real time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_client::memory::{Fault, MemoryCairn};
use cairn_client::{Cairn, Connector, Error, Event, NewEvent, Payload, Refusal, SequenceNumber, Write, WriteOutcome, WriterId};
use cairn_machine::Command;

use crate::common::{events, fault_writes, first_write, numbered, payloads, slow_connector};

#[tokio::test(start_paused = true)]
async fn events_round_trip() {
    let cairn = MemoryCairn::new().client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let payload = Payload { serializer_id: 17, manifest: "m".to_owned(), bytes: "bytes".into() };
    let metadata = Payload { serializer_id: -3, manifest: String::new(), bytes: "meta".into() };
    let event = NewEvent {
        payload: payload.clone(),
        adapter_manifest: "adapter".to_owned(),
        metadata: Some(metadata.clone()),
        tags: vec!["red".to_owned()],
    };
    let first = writer.append(event).await.unwrap();
    let second = writer.append_all(["a", "b", "c"]).await.unwrap();
    assert_eq!((first.first.0, first.last.0, first.previous.0), (1, 1, 0));
    assert_eq!((second.first.0, second.last.0, second.previous.0), (2, 4, 1));
    assert_eq!(second.position.0, first.position.0 + 1);
    let stored = events(&cairn, "account").await;
    assert_eq!(stored.len(), 4);
    assert_eq!(stored[0].event.payload, payload);
    assert_eq!(stored[0].event.metadata.as_ref(), Some(&metadata));
    assert_eq!(stored[0].event.adapter_manifest, "adapter");
    assert_eq!(stored[0].event.tags, ["red"]);
    assert_eq!(&stored[0].writer, writer.writer_id());
    assert!(stored[1..].iter().all(|stored| stored.write_first == SequenceNumber(2)));
}

#[tokio::test(start_paused = true)]
async fn atomic_writes_in_one_request_get_separate_results() {
    let cairn = MemoryCairn::new().client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let appended = writer.write(vec![vec!["a".into(), "b".into()], vec!["c".into()]]).await.unwrap();
    assert_eq!(appended.iter().map(|one| (one.first.0, one.last.0, one.previous.0)).collect::<Vec<_>>(), [(1, 2, 0), (3, 3, 2)]);
}

/// The most small events that one write can hold. Decoding them all at once would take a node 100 MB.
#[tokio::test(start_paused = true)]
async fn write_of_400_000_events_is_stored_alongside_others() {
    const ATOMIC_WRITES: u64 = 40;
    const EVENTS: u64 = 10_000;
    let cairn = MemoryCairn::new().client();
    let event = |number| NewEvent::default().numbered(SequenceNumber(number));
    let write = |persistence_id: &str, atomic_writes| Write {
        persistence_id: cairn_machine::PersistenceId::new(persistence_id).unwrap(),
        writer: WriterId::default(),
        epoch: None,
        after: None,
        atomic_writes,
    };
    let atomic_writes = (0..ATOMIC_WRITES).map(|index| (index * EVENTS + 1..=(index + 1) * EVENTS).map(event).collect());
    let (large, small) = (write("large", atomic_writes.collect()), write("small", vec![vec![event(1)]]));
    let (large, small) = tokio::join!(cairn.write(&large), cairn.write(&small));
    assert_eq!((large.unwrap().highest.0, small.unwrap().highest.0), (ATOMIC_WRITES * EVENTS, 1));
}

#[tokio::test(start_paused = true)]
async fn request_without_a_response_is_retried_after_the_attempt_timeout() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().attempt_timeout(Duration::from_secs(2)).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    fault_writes(&cluster, |index| if index == 0 { Fault::Silence } else { Fault::None });
    let before = tokio::time::Instant::now();
    writer.append("0").await.unwrap();
    assert!((Duration::from_secs(2)..Duration::from_secs(4)).contains(&before.elapsed()));
    assert_eq!(payloads(&cairn, "account").await, numbered(1));
}

#[tokio::test(start_paused = true)]
async fn stalled_request_does_not_block_other_journals() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let mut silent = cairn.journal("silent").unwrap().claim().await.unwrap();
    let mut other = cairn.journal("other").unwrap().claim().await.unwrap();
    cluster.inject(|command| match command {
        Command::Write(write) if write.persistence_id.as_str() == "silent" => Fault::Silence,
        _ => Fault::None,
    });
    let waiting = silent.submit("never").await.unwrap();
    let before = tokio::time::Instant::now();
    for text in numbered(100) {
        other.append(text).await.unwrap();
    }
    assert!(before.elapsed() < Duration::from_secs(1));
    assert!(matches!(waiting.await, Err(Error::Unknown { .. })));
}

#[tokio::test(start_paused = true)]
async fn order_is_preserved_across_leader_changes_with_hundreds_in_flight() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let names = ["a", "b", "c", "d", "e"];
    let mut writers = Vec::new();
    for name in names {
        writers.push(cairn.journal(name).unwrap().claim().await.unwrap());
    }
    let mut leader = 0;
    let mut waiting = Vec::new();
    for round in 0..300 {
        for writer in &mut writers {
            waiting.push(writer.submit(round.to_string()).await.unwrap());
        }
        match round % 60 {
            10 => {
                leader = (leader + 1) % 3;
                cluster.lead(leader);
            }
            25 => cluster.break_connections(),
            40 => cluster.stop(leader),
            _ => {}
        }
        if round % 60 == 45 {
            cluster.start(leader);
            cluster.lead((leader + 2) % 3);
            leader = (leader + 2) % 3;
        }
        // Let the paused clock advance. Otherwise writers in backoff would not retry before the next fault.
        if matches!(round % 60, 10 | 25 | 40 | 45) {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        tokio::task::yield_now().await;
    }
    for submitted in waiting {
        submitted.await.unwrap();
    }
    for name in names {
        assert_eq!(payloads(&cairn, name).await, numbered(300));
    }
}

#[tokio::test(start_paused = true)]
async fn order_is_preserved_across_losses_in_the_middle_of_the_window() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    fault_writes(&cluster, |index| match index % 7 {
        2 => Fault::LoseRequest,
        4 => Fault::LoseAnswer,
        5 => Fault::Refuse(Box::new(Failure::overloaded("test", Duration::from_millis(3)))),
        6 => Fault::Answer(Box::new(Failure::unknown("leadership was lost"))),
        _ => Fault::None,
    });
    let mut waiting = Vec::new();
    for text in numbered(200) {
        waiting.push(writer.submit(text).await.unwrap());
    }
    let mut positions = BTreeSet::new();
    for submitted in waiting {
        positions.insert(submitted.await.unwrap().position);
    }
    assert_eq!(positions.len(), 200);
    assert_eq!(payloads(&cairn, "account").await, numbered(200));
}

#[tokio::test(start_paused = true)]
async fn no_write_overtakes_one_rejected_for_overload() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    for rejected_index in [0, 3, 9] {
        let name = format!("account-{rejected_index}");
        let mut writer = cairn.journal(&name).unwrap().claim().await.unwrap();
        // The later writes reach the leader in the same message, so only the state machine can reject them.
        fault_writes(&cluster, move |index| {
            let overloaded = || Fault::Refuse(Box::new(Failure::overloaded("test", Duration::from_millis(3))));
            if index == rejected_index { overloaded() } else { Fault::None }
        });
        let mut waiting = Vec::new();
        for text in numbered(10) {
            waiting.push(writer.submit(text).await.unwrap());
        }
        for submitted in waiting {
            submitted.await.unwrap();
        }
        assert_eq!(payloads(&cairn, &name).await, numbered(10));
    }
}

/// Returns a client and its writer of "account". The first `writes` writes are rejected as read-only.
async fn with_full_disks_for(writes: usize) -> (Cairn, cairn_client::JournalWriter) {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let full = || Fault::Refuse(Box::new(Failure::new(Reason::ReadOnly, "the disks are full")));
    fault_writes(&cluster, move |index| if index < writes { full() } else { Fault::None });
    (cairn, writer)
}

#[tokio::test(start_paused = true)]
async fn full_disk_is_reported_immediately_and_the_writer_stays_usable() {
    let (_cairn, mut writer) = with_full_disks_for(3).await;
    assert!(matches!(writer.append("0").await, Err(Error::ReadOnly { .. })));
    let (first, second) = (writer.submit("1").await.unwrap(), writer.submit("2").await.unwrap());
    assert!(matches!(first.await, Err(Error::ReadOnly { .. })));
    assert!(matches!(second.await, Err(Error::ReadOnly { .. })));
    assert_eq!(writer.append("3").await.unwrap().first, SequenceNumber(1));
}

#[tokio::test(start_paused = true)]
async fn no_write_replaces_a_failed_one_before_the_failure_is_reported() {
    for fate in ["awaited", "dropped at once", "dropped later"] {
        let (cairn, mut writer) = with_full_disks_for(1).await;
        let deposit = writer.submit("deposited").await.unwrap();
        let deposit = (fate != "dropped at once").then_some(deposit);
        tokio::time::sleep(Duration::from_millis(10)).await;
        let mut is_refused = async || matches!(writer.append("withdrew").await, Err(Error::ReadOnly { .. }));
        assert!(is_refused().await, "{fate}");
        if let Some(deposit) = deposit {
            assert!(is_refused().await, "writes are rejected while the failure can still be awaited: {fate}");
            if fate == "awaited" {
                assert!(matches!(deposit.await, Err(Error::ReadOnly { .. })));
            } else {
                drop(deposit);
                assert!(is_refused().await);
            }
        }
        writer.append("0").await.unwrap();
        assert_eq!(payloads(&cairn, "account").await, numbered(1), "{fate}");
    }
}

#[tokio::test(start_paused = true)]
async fn newer_claim_fences_the_writer_and_the_error_names_the_new_one() {
    let cairn = MemoryCairn::new().client();
    let journal = cairn.journal("account").unwrap();
    let mut old = journal.claim().await.unwrap();
    old.append("0").await.unwrap();
    let mut new = journal.claim().await.unwrap();
    new.append("1").await.unwrap();
    let error = old.append("stale").await.unwrap_err();
    let Error::Fenced { epoch, writer, highest } = &error else { panic!("{error:?}") };
    assert_eq!((Some(*epoch), writer, *highest), (new.epoch(), new.writer_id(), SequenceNumber(2)));
    assert!(matches!(old.resume().await, Err(Error::Fenced { .. })));
    assert_eq!(payloads(&cairn, "account").await, numbered(2));
}

#[tokio::test(start_paused = true)]
async fn conflict_reports_the_highest_number_and_fails_later_writes() {
    let cairn = MemoryCairn::new().client();
    let journal = cairn.journal("account").unwrap();
    let name = WriterId::new("importer").unwrap();
    let mut ahead = journal.writer(name.clone(), None, SequenceNumber(0));
    ahead.append_all(["0", "1", "2"]).await.unwrap();
    let mut behind = journal.writer(name, None, SequenceNumber(0));
    let (first, second) = (behind.submit("x").await.unwrap(), behind.submit("y").await.unwrap());
    for submitted in [first, second] {
        let error = submitted.await.unwrap_err();
        assert!(matches!(error, Error::Conflict { highest: SequenceNumber(3), .. }), "{error:?}");
    }
    assert!(matches!(behind.append("z").await, Err(Error::Conflict { .. })));
    assert_eq!(behind.resume().await.unwrap(), SequenceNumber(3));
    assert_eq!(behind.append("3").await.unwrap().first, SequenceNumber(4));
    assert_eq!(payloads(&cairn, "account").await, numbered(4));
}

#[tokio::test(start_paused = true)]
async fn out_of_range_sequence_number_is_rejected() {
    let cairn = MemoryCairn::new().client();
    let event = |number: u64| Event { sequence_number: SequenceNumber(number), ..Event::default() };
    let write = |number: u64| Write {
        persistence_id: cairn.journal("account").unwrap().persistence_id().clone(),
        writer: WriterId::new("importer").unwrap(),
        epoch: None,
        after: None,
        atomic_writes: vec![vec![event(number)]],
    };
    for number in [u64::MAX, SequenceNumber::MAX.0 + 1, 0] {
        assert!(matches!(cairn.write(&write(number)).await, Err(Error::Invalid { .. })), "{number}");
    }
    assert!(events(&cairn, "account").await.is_empty());
    let mut writer = cairn.journal("account").unwrap().writer(WriterId::default(), None, SequenceNumber(u64::MAX));
    assert!(matches!(writer.append("x").await, Err(Error::Invalid { .. })));
}

#[tokio::test(start_paused = true)]
async fn resending_the_same_events_returns_the_original_reply() {
    let cairn = MemoryCairn::new().client();
    let event = |number: u64| Event {
        sequence_number: SequenceNumber(number),
        payload: Payload { bytes: number.to_string().into(), ..Payload::default() },
        ..Event::default()
    };
    let write = Write {
        persistence_id: cairn.journal("imported").unwrap().persistence_id().clone(),
        writer: WriterId::new("importer").unwrap(),
        epoch: None,
        after: Some(SequenceNumber(0)),
        atomic_writes: vec![vec![event(1), event(2)], vec![event(5)]],
    };
    let first = cairn.write(&write).await.unwrap();
    assert_eq!(first.outcomes.len(), 2);
    assert!(first.outcomes.iter().all(|outcome| matches!(outcome, WriteOutcome::Stored { .. })));
    assert_eq!(cairn.write(&write).await.unwrap(), first);
    // An empty write only checks `after`.
    let check = |after| Write { after: Some(SequenceNumber(after)), atomic_writes: Vec::new(), ..write.clone() };
    assert_eq!(cairn.write(&check(5)).await.unwrap().highest, SequenceNumber(5));
    assert!(matches!(cairn.write(&check(4)).await, Err(Error::Conflict { highest: SequenceNumber(5), .. })));
}

#[tokio::test(start_paused = true)]
async fn oversized_atomic_write_fails_the_others_only_if_after_is_set() {
    use WriteOutcome::{Refused, Stored};

    let cairn = MemoryCairn::new().client();
    let alone = |number: u64, bytes: usize| {
        let payload = Payload { bytes: vec![7; bytes].into(), ..Payload::default() };
        vec![Event { sequence_number: SequenceNumber(number), payload, ..Event::default() }]
    };
    let write = Write {
        persistence_id: cairn.journal("imported").unwrap().persistence_id().clone(),
        writer: WriterId::new("importer").unwrap(),
        epoch: None,
        after: None,
        atomic_writes: vec![alone(1, 1), alone(2, 5 * 1024 * 1024), alone(3, 1)],
    };
    let chained = Write { after: Some(SequenceNumber(0)), ..write.clone() };
    assert!(matches!(cairn.write(&chained).await, Err(Error::Invalid { .. })));
    let hopeless = Write { atomic_writes: vec![write.atomic_writes[1].clone()], ..write.clone() };
    assert!(matches!(cairn.write(&hopeless).await, Err(Error::Invalid { .. })));
    assert!(events(&cairn, "imported").await.is_empty());
    let reply = cairn.write(&write).await.unwrap();
    assert!(matches!(reply.outcomes[..], [Stored { .. }, Refused(Refusal::Invalid(_)), Stored { .. }]), "{reply:?}");
    assert_eq!(cairn.write(&write).await.unwrap(), reply);
    let stored = events(&cairn, "imported").await;
    assert_eq!(stored.iter().map(|stored| stored.event.sequence_number.0).collect::<Vec<_>>(), [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn input_over_a_limit_is_rejected_before_it_is_numbered() {
    let cairn = MemoryCairn::new().client();
    assert!(matches!(cairn.journal(" "), Err(Error::Invalid { .. })));
    assert!(matches!(cairn.journal("x".repeat(1025)), Err(Error::Invalid { .. })));
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let refused = [
        NewEvent::from(vec![0; 4 * 1024 * 1024 + 1]),
        NewEvent::from("x").tagged(""),
        NewEvent::from("x").tagged("t".repeat(257)),
        NewEvent { adapter_manifest: "m".repeat(4097), ..NewEvent::default() },
    ];
    for event in refused {
        assert!(matches!(writer.append(event).await, Err(Error::Invalid { .. })));
    }
    assert!(matches!(writer.append_all(Vec::<NewEvent>::new()).await, Err(Error::Invalid { .. })));
    assert!(matches!(writer.append_all(vec!["x"; 10_001]).await, Err(Error::Invalid { .. })));
    assert_eq!(writer.append("0").await.unwrap().first, SequenceNumber(1));
}

#[tokio::test(start_paused = true)]
async fn server_accepts_every_write_that_passes_client_validation() {
    let cairn = MemoryCairn::new().client();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    let mut payload_bytes = 4 * 1024 * 1024;
    // Find the largest payload that the client accepts. The server must accept it too, whatever the framing overhead.
    while writer.append(vec![7; payload_bytes]).await.is_err_and(|error| matches!(error, Error::Invalid { .. })) {
        payload_bytes -= 1;
    }
    assert!(payload_bytes > 4 * 1024 * 1024 - 64);
    assert_eq!(writer.append_all(vec!["x"; 10_000]).await.unwrap().last, SequenceNumber(10_001));
}

#[tokio::test(start_paused = true)]
async fn bytes_in_flight_are_bounded() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().in_flight_bytes_max(8 * 1024 * 1024).build().unwrap();
    let mut writer = cairn.journal("account").unwrap().claim().await.unwrap();
    cluster.depose();
    let mut waiting = Vec::new();
    let submitting = async {
        loop {
            waiting.push(writer.submit(vec![0; 1024 * 1024]).await.unwrap());
        }
    };
    // The loop blocks once the limit is reached.
    assert!(tokio::time::timeout(Duration::from_secs(1), submitting).await.is_err());
    assert_eq!(waiting.len(), 7);
    cluster.lead(0);
    for submitted in waiting {
        submitted.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn claim_with_a_lost_response_is_applied_once() {
    let cluster = MemoryCairn::new();
    let cairn = cluster.client();
    let mut lost = 0;
    cluster.inject(move |command| match command {
        Command::Claim(_) if lost < 3 => {
            lost += 1;
            Fault::LoseAnswer
        }
        _ => Fault::None,
    });
    let writer = cairn.journal("account").unwrap().claim().await.unwrap();
    assert_eq!(writer.epoch().unwrap().0, 1);
}

#[tokio::test(start_paused = true)]
async fn concurrent_claims_get_distinct_epochs() {
    let cairn = MemoryCairn::new().client();
    let claims = (0..8).map(|_| {
        let journal = cairn.journal("account").unwrap();
        tokio::spawn(async move { journal.claim().await })
    });
    let mut epochs = BTreeSet::new();
    for claim in claims.collect::<Vec<_>>() {
        epochs.insert(claim.await.unwrap().unwrap().epoch());
    }
    assert_eq!(epochs.len(), 8);
}

#[tokio::test(start_paused = true)]
async fn any_endpoint_is_enough_to_discover_the_cluster() {
    let cluster = MemoryCairn::with_nodes(3);
    cluster.lead(2);
    cluster.stop(0);
    let endpoints = cluster.addresses();
    let cairn = cluster.builder().endpoints([endpoints[0].clone(), endpoints[1].clone()]).connect().await.unwrap();
    assert_eq!(cairn.shards().await.unwrap(), 4);
    cairn.journal("account").unwrap().claim().await.unwrap().append("0").await.unwrap();
    assert_eq!(cairn.cluster().status().await.unwrap().nodes.len(), 3);
}

#[tokio::test]
async fn address_without_a_listener_is_unavailable() {
    // A bound socket that does not listen keeps the port from other processes, and refuses connections.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let builder = Cairn::builder().endpoints([socket.local_addr().unwrap().to_string()]).deadline(Duration::from_millis(100));
    assert!(matches!(builder.connect().await, Err(Error::Unavailable { .. })));
    for endpoint in ["", "localhost", "http://127.0.0.1:7101", "127.0.0.1:7101/x"] {
        assert!(matches!(Cairn::builder().endpoints([endpoint]).build(), Err(Error::Invalid { .. })), "{endpoint:?}");
    }
    assert!(matches!(Cairn::builder().build(), Err(Error::Invalid { .. })));
}

#[tokio::test(start_paused = true)]
async fn closure_can_be_a_connector() {
    let cluster = MemoryCairn::new();
    let inner = cluster.clone();
    let connector = move |address: String| inner.connect(address);
    let cairn = cluster.builder().connector(connector).connect().await.unwrap();
    cairn.journal("account").unwrap().claim().await.unwrap().append("0").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn writes_queued_longer_than_the_attempt_timeout_are_sent_once_and_stored() {
    const WRITES: u32 = 32;
    let cluster = MemoryCairn::new();
    let cairn = cluster.builder().connector(slow_connector(&cluster, 16 * 1024, Arc::default())).connect().await.unwrap();
    let seen = fault_writes(&cluster, |_| Fault::None);
    let started = tokio::time::Instant::now();
    let write = |number: u32| {
        let write = first_write(number, Payload { bytes: vec![7; 1 << 20].into(), ..Payload::default() });
        let cairn = cairn.clone();
        async move { cairn.write(&write).await }
    };
    for written in futures::future::join_all((0..WRITES).map(write)).await {
        assert!(matches!(written.unwrap().outcomes[..], [WriteOutcome::Stored { .. }]));
    }
    assert!(started.elapsed() > Duration::from_secs(10), "the run must outlast the 5 s attempt timeout");
    assert_eq!(seen.load(Ordering::Relaxed), WRITES as usize);
}

/// Uses several threads and real time, to catch races that the other tests cannot.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn many_writers_on_many_threads_survive_connection_failures() {
    let cluster = MemoryCairn::with_nodes(3);
    let cairn = cluster.client();
    let writing = (0..48).map(|writer| {
        let cairn = cairn.clone();
        tokio::spawn(async move {
            let mut writer = cairn.journal(format!("journal-{writer}")).unwrap().claim().await.unwrap();
            for round in 0..20 {
                let mut waiting = Vec::new();
                for number in 0..10 {
                    waiting.push(writer.submit((round * 10 + number).to_string()).await.unwrap());
                }
                for submitted in waiting {
                    submitted.await.unwrap();
                }
            }
        })
    });
    let writing: Vec<_> = writing.collect();
    let mut round = 0;
    while !writing.iter().all(tokio::task::JoinHandle::is_finished) {
        round += 1;
        cluster.lead(round % 3);
        if round % 2 == 0 {
            cluster.break_connections();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for done in writing {
        done.await.unwrap();
    }
    for writer in 0..48 {
        assert_eq!(payloads(&cairn, &format!("journal-{writer}")).await, numbered(200));
    }
}
