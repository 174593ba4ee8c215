//! Three nodes in one process serve writes, reads and failover.

use std::time::Duration;

use cairn_api::v1::{self, Reason};
use cairn_client::{Criteria, Deletion, Error, NewSnapshot, SequenceNumber, WriterId};
use cairn_machine::limits::UPLOADS_MAX;
use cairn_testkit::{
    Cluster, WAIT_MAX, at_least, client_address, client_of, eventually, is_transient, local, payload, reason, single_node,
    stored, stored_event, strong, timed, write_request,
};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

#[tokio::test]
async fn writes_at_the_leader_are_replayed_by_every_node() {
    let cluster = Cluster::bootstrap(3, 2).await;
    for number in 1..=5 {
        let response = cluster.write("account-1", number, format!("event {number}").as_bytes()).await;
        assert_eq!((response.highest, stored(&response).previous), (number, number - 1));
    }
    for id in [1, 2, 3] {
        let (events, end) = cluster.replay(id, "account-1", strong()).await;
        let payloads: Vec<_> = events.iter().map(payload).collect();
        let expected: Vec<_> = (1..=5).map(|number| format!("event {number}").into_bytes()).collect();
        assert_eq!(payloads, expected, "node {id}");
        assert_eq!((end.highest, end.deleted_to), (5, 0));
        let event = stored_event(&events[0]);
        assert_eq!((event.writer.as_str(), event.write_first.0, event.deleted), ("writer", 1, false));
        assert!(event.timestamp.0 > 1_600_000_000_000_000, "the leader's clock");
    }
}

#[tokio::test]
async fn retried_write_is_idempotent_and_a_different_one_conflicts() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    let first = cluster.write("account-1", 1, b"one").await;
    assert_eq!(cluster.write("account-1", 1, b"one").await, first);
    let leader = cluster.leader(0).await;
    let other = cluster.journal(leader).write(write_request("account-1", 1, b"another")).await.expect("a response").into_inner();
    let Some(v1::write_outcome::Kind::Refused(failure)) = &other.outcomes[0].kind else { panic!("{other:?}") };
    assert_eq!((failure.reason(), failure.highest), (Reason::Conflict, 1));
}

#[tokio::test]
async fn large_message_of_tagged_events_is_stored() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let leader = cluster.leader(0).await;
    let tagged = |number, bytes| v1::Event { tags: vec!["green".to_owned()], ..cairn_testkit::event(number, &vec![7; bytes]) };
    let request = |events: Vec<v1::Event>| v1::WriteRequest {
        atomic_writes: vec![v1::AtomicWrite { events }],
        after: None,
        ..write_request("account-1", 1, b"")
    };
    let large = request(vec![tagged(1, 64 * 1024)]);
    let many = request((2..=101).map(|number| tagged(number, 1024)).collect());
    for (write, highest) in [(large, 1), (many, 101)] {
        let stored = cluster.journal(leader).write(write).await.expect("is stored").into_inner();
        assert_eq!(stored.highest, highest);
    }
}

#[tokio::test]
async fn upload_over_the_limit_is_rejected_before_it_is_proposed() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let save_id = |id: usize| uuid::Uuid::from_u128(id as u128).as_bytes().to_vec().into();
    let upload = async |id: usize| {
        let save_id = save_id(id);
        let chunk = v1::UploadRequest { persistence_id: "account-1".into(), save_id, index: 0, data: b"chunk".to_vec().into() };
        cluster.snapshots(1).upload(chunk).await
    };
    for id in 1..=UPLOADS_MAX {
        upload(id).await.expect("is within the limit");
    }
    // The hash covers every decision, including refusals.
    let decided = || cluster.node(1).status()[0].state_hash;
    let before = decided();
    let refused = upload(UPLOADS_MAX + 1).await.expect_err("the limit is reached");
    let failure = v1::Failure::from_status(&refused).expect("a failure");
    assert_eq!((failure.too_many(), failure.retry_after_millis), (v1::TooMany::Uploads, 1_000));
    assert_eq!(decided(), before);
    upload(1).await.expect("this upload is already open");
    let withdraw = v1::WithdrawRequest { persistence_id: "account-1".into(), save_id: save_id(1) };
    cluster.snapshots(1).withdraw(withdraw).await.expect("is aborted");
    upload(UPLOADS_MAX + 1).await.expect("the aborted upload freed a slot");
}

#[tokio::test]
async fn strong_reads_on_a_follower_see_every_acknowledged_write() {
    let cluster = Cluster::bootstrap(3, 1).await;
    let follower = cluster.follower(0).await;
    for number in 1..=50 {
        cluster.write("account-1", number, b"x").await;
        let request =
            v1::HighestRequest { persistence_id: "account-1".into(), freshness: Some(strong()), acknowledged_only: false };
        let read = cluster.journal(follower).highest(request).await.expect("is read").into_inner();
        assert_eq!(read.highest, number);
    }
}

#[tokio::test]
async fn at_least_read_waits_for_the_sequence_number() {
    let cluster = Cluster::bootstrap(3, 1).await;
    cluster.write("account-1", 1, b"x").await;
    for id in [1, 2, 3] {
        let request =
            v1::HighestRequest { persistence_id: "account-1".into(), freshness: Some(at_least(1)), acknowledged_only: false };
        assert_eq!(cluster.journal(id).highest(request).await.expect("is read").into_inner().highest, 1);
    }
}

/// Uses a paused clock: the node responds 5% before the caller's deadline, and a busy machine could miss that margin.
#[tokio::test(start_paused = true)]
async fn at_least_read_fails_before_the_callers_deadline() {
    let (_node, mut journal) = single_node().await;
    let request =
        v1::HighestRequest { persistence_id: "account-1".into(), freshness: Some(at_least(1)), acknowledged_only: false };
    assert_eq!(reason(journal.highest(timed(request)).await), Reason::Behind);
}

#[tokio::test]
async fn unwritten_journal_is_empty_with_highest_zero() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let (events, end) = cluster.replay(1, "nobody", strong()).await;
    assert_eq!((events.len(), end.highest), (0, 0));
    let request = v1::HighestRequest { persistence_id: "nobody".into(), freshness: None, acknowledged_only: false };
    let known = cluster.journal(1).highest(request).await.expect("is read").into_inner();
    assert_eq!(known, v1::HighestResponse::default());
}

#[tokio::test]
async fn failover_keeps_acknowledged_writes() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    for number in 1..=20 {
        cluster.write("account-1", number, &number.to_be_bytes()).await;
    }
    let leader = cluster.leader(0).await;
    cluster.kill(leader);
    cluster.write("account-1", 21, &21i64.to_be_bytes()).await;
    let expected: Vec<_> = (1..=21i64).map(|number| number.to_be_bytes().to_vec()).collect();
    for id in cluster.running() {
        assert_eq!(cluster.payloads(id, "account-1").await, expected);
    }
    cluster.start(leader).await;
    cluster.all_ready().await;
    assert_eq!(cluster.payloads(leader, "account-1").await, expected, "the restarted node");
}

#[tokio::test]
async fn data_survives_killing_all_nodes() {
    let mut cluster = Cluster::bootstrap(3, 2).await;
    for number in 1..=20 {
        cluster.write("account-1", number, &number.to_be_bytes()).await;
        cluster.write("account-2", number, &number.to_be_bytes()).await;
    }
    for id in [1, 2, 3] {
        cluster.kill(id);
    }
    for id in [1, 2, 3] {
        cluster.start(id).await;
    }
    cluster.all_ready().await;
    let expected: Vec<_> = (1..=20i64).map(|number| number.to_be_bytes().to_vec()).collect();
    for id in [1, 2, 3] {
        assert_eq!(cluster.payloads(id, "account-1").await, expected);
        assert_eq!(cluster.payloads(id, "account-2").await, expected);
    }
    let response = cluster.write("account-1", 21, b"on it goes").await;
    assert_eq!(stored(&response).previous, 20);
}

#[tokio::test(start_paused = true)]
async fn stopping_leader_transfers_leadership_and_all_writes_succeed() {
    let mut cluster = Cluster::on_test_runtime(3, 1, cairn_testkit::slow_elections);
    cluster.start_all().await;
    cluster.write("account-1", 1, b"x").await;
    let leader = cluster.leader(0).await;
    let (channel_of_others, others): (Vec<_>, Vec<_>) = cluster.running().into_iter().map(|id| (cluster.channel(id), id)).unzip();
    assert!(others.contains(&leader));
    let (written, last) = (std::cell::Cell::new(1), std::cell::Cell::new(i64::MAX));
    let writer = async {
        let mut longest = Duration::ZERO;
        while written.get() < last.get() {
            let number = written.get() + 1;
            let start_time = tokio::time::Instant::now();
            eventually("is acknowledged", async || {
                for channel in &channel_of_others {
                    let mut client = v1::journal_client::JournalClient::new(channel.clone());
                    match client.write(timed(write_request("account-1", number, b"x"))).await {
                        Ok(_) => return Some(()),
                        Err(status) if is_transient(&status) => {}
                        Err(status) => panic!("{status}"),
                    }
                }
                None
            })
            .await;
            longest = longest.max(start_time.elapsed());
            written.set(number);
            // A paused clock advances only while the runtime is idle.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        longest
    };
    let stop = async {
        eventually("writes are in progress", async || (written.get() >= 50).then_some(())).await;
        cluster.stop(leader).await;
        assert!(cluster.running().iter().any(|id| !cluster.node(*id).leads().is_empty()), "it has transferred leadership");
        // Keeps writing after the shutdown, however long that took.
        last.set(written.get() + 50);
    };
    let (longest, ()) = tokio::join!(writer, stop);
    assert!(longest < Duration::from_secs(2), "a write took {longest:?}");
    let follower = cluster.running()[0];
    let (events, end) = cluster.replay(follower, "account-1", strong()).await;
    assert_eq!((events.len(), end.highest), (last.get() as usize, last.get()));
}

#[tokio::test]
async fn minority_serves_no_strong_reads_or_writes() {
    // Uses the node's deadline, so that its response does not race a client timer.
    let short_deadline = |settings: &mut cairn_node::Settings| settings.limits.request_deadline_ms = 5_000;
    let mut cluster = Cluster::with_settings(3, 1, short_deadline).await;
    cluster.write("account-1", 1, b"x").await;
    let follower = cluster.follower(0).await;
    // Makes sure the follower has applied the write. It learns of a commit slightly after the writer.
    assert_eq!(cluster.replay(follower, "account-1", strong()).await.0.len(), 1);
    for id in cluster.running() {
        if id != follower {
            cluster.kill(id);
        }
    }
    let read = v1::HighestRequest { persistence_id: "account-1".into(), freshness: Some(strong()), acknowledged_only: false };
    let (mut reader, mut writer) = (cluster.journal(follower), cluster.journal(follower));
    let both = async { tokio::join!(reader.highest(read), writer.write(write_request("account-1", 2, b"x"))) };
    let (read, write) = tokio::time::timeout(WAIT_MAX, both).await.expect("both get a response");
    let (read, write) = (reason(read), reason(write));
    // `Unavailable` if the read waits behind the forwarded write.
    assert!(matches!(read, Reason::NoLeader | Reason::NotLeader | Reason::Behind | Reason::Unavailable), "{read:?}");
    assert!(matches!(write, Reason::NoLeader | Reason::NotLeader | Reason::Unknown), "{write:?}");
    let (events, _) = cluster.replay(follower, "account-1", local()).await;
    assert_eq!(events.len(), 1, "local reads still work");
}

#[tokio::test]
async fn minority_rejects_snapshot_loads_and_subscriptions() {
    let short_deadline = |settings: &mut cairn_node::Settings| settings.limits.request_deadline_ms = 1_000;
    let mut cluster = Cluster::with_settings(3, 1, short_deadline).await;
    let alone = cluster.follower(0).await;
    (1..=3).filter(|id| *id != alone).for_each(|id| cluster.kill(id));
    let persistence_id = || "account-1".to_owned();
    let load = v1::LoadRequest { persistence_id: persistence_id(), criteria: Some(Criteria::LATEST.into()), freshness: None };
    let follow = v1::FollowRequest { persistence_id: persistence_id(), from: 1 };
    let (mut snapshots, mut of_journal, mut of_shard) =
        (cluster.snapshots(alone), cluster.journal(alone), cluster.journal(alone));
    let responses =
        tokio::join!(snapshots.load(load), of_journal.follow(follow), of_shard.follow_shard(v1::FollowShardRequest::default()));
    for refused in [reason(responses.0), reason(responses.1), reason(responses.2)] {
        assert!(matches!(refused, Reason::NoLeader | Reason::NotLeader | Reason::Behind), "{refused:?}");
    }
}

#[tokio::test]
async fn command_in_the_log_at_its_deadline_has_an_unknown_outcome() {
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    cluster.write("account-1", 1, b"first").await;
    let leader = cluster.leader(0).await;
    // Without the transfer target, nothing commits while the leader's disk is stalled.
    cluster.kill(if leader == 1 { 2 } else { 1 });
    let fs = cluster.members[&leader].memory_fs();
    fs.hold_syncs(true);
    assert_eq!(reason(cluster.journal(leader).write(timed(write_request("account-1", 2, b"late"))).await), Reason::Unknown);
    fs.hold_syncs(false);
    eventually("it is stored anyway", async || (cluster.payloads(leader, "account-1").await.len() == 2).then_some(())).await;
}

#[tokio::test]
async fn highest_waits_for_a_cancelled_write_in_the_log_unless_acknowledged_only() {
    const BRIEF_WAIT: Duration = Duration::from_millis(200);
    let mut cluster = Cluster::bootstrap_stable(3, 1).await;
    cluster.write("account-1", 1, b"first").await;
    let leader = cluster.leader(0).await;
    // Without the transfer target, the other two can confirm reads but commit nothing while the leader's disk is stalled.
    let mut others = (1..=3).filter(|id| *id != leader);
    let (gone, follower) = (others.next().expect("three nodes"), others.next().expect("three nodes"));
    cluster.kill(gone);
    let fs = cluster.members[&leader].memory_fs();
    let last = || cluster.node(leader).status()[0].last;
    let journal = client_of(cluster.node(leader)).await.journal("account-1").expect("a name");
    fs.hold_syncs(true);
    let mut at_leader = cluster.journal(leader);
    let write = at_leader.write(write_request("account-1", 2, b"given up")).map(drop).boxed();
    for cancelled in [write, journal.save_snapshot(NewSnapshot::default()).map(drop).boxed()] {
        let before = last();
        tokio::select! {
            () = cancelled => panic!("it got a response"),
            () = eventually("it is in the log", async || (last() > before).then_some(())) => {}
        }
    }
    let mut reads = FuturesUnordered::new();
    for id in [leader, follower] {
        let (journal, mut by_call) = (journal.clone().read_at(client_address(id)), cluster.journal(id));
        assert_eq!(journal.highest_acknowledged().await.expect("is read").highest.0, 1);
        let request = v1::HighestRequest { persistence_id: "account-1".into(), ..Default::default() };
        reads.push(async move { journal.highest().await.expect("is read").highest.0 == 2 }.boxed());
        reads.push(async move { by_call.highest(request).await.expect("is read").get_ref().highest == 2 }.boxed());
    }
    for to in [SequenceNumber(2), SequenceNumber::MAX] {
        let journal = journal.clone();
        reads.push(async move { journal.delete_to(to, Deletion::Logical).await.expect("is done").deleted_to.0 == 2 }.boxed());
    }
    reads.push(async { journal.delete_snapshots(Criteria::LATEST).await == Ok(1) }.boxed());
    let mut other_writer = journal.writer(WriterId::new("other").expect("a name"), None, SequenceNumber(1));
    reads.push(async move { matches!(other_writer.resume().await, Err(Error::Conflict { .. })) }.boxed());
    assert!(tokio::time::timeout(BRIEF_WAIT, reads.next()).await.is_err(), "they wait");
    fs.hold_syncs(false);
    assert_eq!(reads.collect::<Vec<_>>().await, [true; 8], "every read, deletion and takeover sees the write");
}
