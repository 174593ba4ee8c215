//! Elections, replication and node failures in a whole cluster.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::harness::{SHARD, TestCluster, until};
use super::log_compaction::throttle;
use super::network::Network;
use crate::{ProposeError, ReadError, Timing};

#[tokio::test]
async fn three_initial_members_bootstrap_and_replicate() {
    let cluster = TestCluster::bootstrapped(3).await;
    for number in 1..=20 {
        cluster.write("a", number).await;
    }
    cluster.converge("a", &(1..=20).collect::<Vec<_>>()).await;
    let terms: Vec<u64> = cluster.nodes.iter().map(|node| node.group().status().term).collect();
    assert!(terms.iter().all(|term| *term == terms[0]), "{terms:?}");
}

#[tokio::test]
async fn killed_leader_is_replaced_without_data_loss() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    for number in 1..=5 {
        cluster.write("a", number).await;
    }
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    cluster.write("a", 6).await;
    cluster.start(leader).await;
    cluster.write("a", 7).await;
    cluster.converge("a", &(1..=7).collect::<Vec<_>>()).await;
}

#[tokio::test(start_paused = true)]
async fn lost_leader_is_replaced_within_1500_ms() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    cluster.network.disconnect(&cluster.nodes[leader].info.peer_address);
    let lost = Instant::now();
    cluster.write_among(&[(leader + 1) % 3, (leader + 2) % 3], "a", 2, Bytes::new()).await;
    assert!(lost.elapsed() < Duration::from_millis(1_500), "writes resumed only after {:?}", lost.elapsed());
}

#[tokio::test]
async fn killing_all_nodes_loses_no_acknowledged_write() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    for number in 1..=30 {
        cluster.write("a", number).await;
    }
    for node in &mut cluster.nodes {
        node.kill();
    }
    cluster.start_all().await;
    cluster.write("a", 31).await;
    cluster.converge("a", &(1..=31).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn follower_read_sees_every_acknowledged_write() {
    let cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    for number in 1..=50 {
        cluster.write("a", number).await;
        cluster.nodes[follower].group().read_barrier(Duration::from_secs(5)).await.expect("a barrier is reached");
        let seen = cluster.nodes[follower].events("a").await.len() as u64;
        assert_eq!(seen, number);
    }
}

/// The leader's machine is lost: no connection closes and nothing responds.
#[tokio::test]
async fn read_waiting_for_a_lost_leader_continues_with_the_next() {
    let mut cluster = TestCluster::new(3);
    cluster.set_initial_members();
    for node in &mut cluster.nodes {
        // Make the election finish long before the ReadIndex request times out.
        let [heartbeat, election_min, election_max] = [70, 90, 120].map(Duration::from_millis);
        node.settings.timing = Timing { heartbeat, election_min, election_max };
    }
    cluster.start_all().await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    cluster.network.hold(&cluster.nodes[leader].info.peer_address);
    let (started, others) = (Instant::now(), [(leader + 1) % 3, (leader + 2) % 3].map(|index| cluster.nodes[index].group()));
    let read = async {
        others[0].read_barrier(Duration::from_secs(5)).await.expect("the next leader responds");
        started.elapsed()
    };
    let elected = async {
        until("another node leads", || others.iter().find(|group| group.is_leader())).await;
        started.elapsed()
    };
    let (read, elected) = tokio::join!(read, elected);
    assert!(read < crate::limits::REQUEST_TIMEOUT.max(elected * 2), "the read took {read:?}, the election {elected:?}");
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_serves_no_linearizable_read_and_its_writes_are_discarded() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let group = cluster.nodes[leader].group();
    let before = group.status().last;
    cluster.network.isolate(&cluster.nodes[leader].info.peer_address);
    let stale = group.propose(super::harness::write("stale", 1));
    let refused = group.read_barrier(Duration::from_millis(500)).await;
    assert!(matches!(refused, Err(ReadError::NoLeader { .. } | ReadError::Deadline)), "{refused:?}");
    assert!(group.status().last > before, "the entry is in its log");
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    cluster.write_among(&others, "a", 2, "a/2".into()).await;
    cluster.network.heal();
    cluster.converge("a", &[1, 2]).await;
    cluster.converge("stale", &[]).await;
    assert!(stale.await.is_err());
}

/// The follower that still hears the old leader is in every quorum of the others, and votes for no other node while it does.
#[tokio::test(start_paused = true)]
async fn leader_reaching_one_of_three_followers_steps_down() {
    let cluster = TestCluster::in_virtual_time(4, 1).await;
    cluster.write("a", 1).await;
    let old = cluster.leader().await;
    let address = |index: usize| &cluster.nodes[index].info.peer_address;
    for offline in [(old + 2) % 4, (old + 3) % 4] {
        cluster.network.partition(address(old), address(offline));
    }
    let others: Vec<usize> = (0..4).filter(|index| *index != old).collect();
    cluster.write_among(&others, "a", 2, Bytes::new()).await;
    cluster.converge_on(&others, "a", &[1, 2]).await;
    cluster.network.heal();
    cluster.write("a", 3).await;
    cluster.converge("a", &[1, 2, 3]).await;
}

#[tokio::test]
async fn single_node_serves_linearizable_reads_and_restarts_without_an_election_timeout() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    cluster.write("a", 1).await;
    cluster.nodes[0].group().read_barrier(Duration::from_secs(5)).await.expect("a barrier is reached");
    cluster.nodes[0].kill();
    cluster.nodes[0].settings.timing = cluster.nodes[0].settings.timing.slower(100);
    cluster.start(0).await;
    cluster.nodes[0].group().read_barrier(Duration::from_secs(5)).await.expect("it leads again");
    assert_eq!(cluster.nodes[0].events("a").await.len(), 1, "a read after a restart sees what was acknowledged before it");
}

#[tokio::test]
async fn reopened_shard_immediately_reports_its_vote_and_members() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let before = cluster.nodes[0].group().status();
    cluster.nodes[0].kill();
    let group = cluster.nodes[0].start_here(&Network::default()).await;
    assert!(group.status().vote.term >= before.vote.term, "{:?} after {:?}", group.status().vote, before.vote);
    assert_eq!(group.status().members, before.members);
    assert_eq!(group.watch().borrow().members, before.members);
}

#[tokio::test]
async fn failed_sync_is_fatal_and_the_others_continue() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let mut failed = cluster.nodes[leader].group().failed();
    cluster.nodes[leader].fail_next_sync();
    let batch = super::harness::write("a", 2);
    let outcome = cluster.nodes[leader].group().propose(batch).await;
    assert!(
        matches!(outcome, Err(ProposeError::Unknown) | Ok(_)),
        "a write that others may have is unknown, not failed: {outcome:?}"
    );
    let reported = tokio::time::timeout(Duration::from_secs(10), failed.wait_for(Option::is_some)).await;
    assert_eq!(reported.expect("in time").expect("a failure is reported").as_ref().map(|fatal| fatal.shard), Some(SHARD));
    cluster.nodes[leader].kill();
    cluster.write("a", 2).await;
    cluster.write("a", 3).await;
    cluster.start(leader).await;
    cluster.converge("a", &[1, 2, 3]).await;
}

/// The writer retries each write until it is acknowledged, as clients do.
#[tokio::test]
async fn writes_are_stored_once_during_rolling_kills() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let mut number = 0;
    for round in 0..6 {
        let down = round % 3;
        cluster.nodes[down].kill();
        for _ in 0..20 {
            number += 1;
            cluster.write("a", number).await;
        }
        cluster.start(down).await;
        for _ in 0..20 {
            number += 1;
            cluster.write("a", number).await;
        }
    }
    cluster.converge("a", &(1..=number).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn proposals_are_applied_in_submission_order() {
    let cluster = TestCluster::bootstrapped_stable(3).await;
    // A leader accepts no proposal before a quorum has responded to it.
    cluster.write("b", 1).await;
    let group = cluster.nodes[cluster.leader().await].group().clone();
    let proposals: Vec<_> = (1..=200).map(|number| group.propose(super::harness::write("a", number))).collect();
    for (proposal, number) in proposals.into_iter().zip(1..) {
        let replies = proposal.await.unwrap_or_else(|error| panic!("event {number}: {error}"));
        super::harness::assert_stored(&replies);
    }
    cluster.converge("a", &(1..=200).collect::<Vec<_>>()).await;
}

/// The core durability guarantee.
#[tokio::test]
async fn nothing_is_acknowledged_before_a_quorum_has_synced_it() {
    let cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    // Neither the leader nor one follower alone is a quorum.
    for (number, held) in [(2, [first, second]), (3, [leader, second])] {
        // Converge first: a node could otherwise learn of the previous commit only with the entry that is held now.
        cluster.converge("a", &(1..number).collect::<Vec<_>>()).await;
        held.iter().for_each(|index| cluster.nodes[*index].hold_syncs(true));
        let mut proposal = Box::pin(cluster.nodes[leader].group().propose(super::harness::write("a", number)));
        let early = tokio::time::timeout(Duration::from_millis(500), &mut proposal).await;
        assert!(early.is_err(), "acknowledged while {held:?} have not synced: {early:?}");
        for node in &cluster.nodes {
            assert_eq!(node.events("a").await.len() as u64, number - 1, "applied while {held:?} have not synced");
        }
        // One more is enough.
        cluster.nodes[held[0]].hold_syncs(false);
        super::harness::assert_stored(&proposal.await.expect("a quorum has it"));
        cluster.nodes[held[1]].hold_syncs(false);
    }
    cluster.converge("a", &[1, 2, 3]).await;
}

#[tokio::test]
async fn frozen_leader_is_replaced_and_rejoins_as_a_follower() {
    let cluster = TestCluster::bootstrapped(3).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    cluster.network.hold(&cluster.nodes[leader].info.peer_address);
    let others: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    cluster.write_among(&others, "a", 2, "2".into()).await;
    cluster.network.release();
    cluster.write("a", 3).await;
    cluster.converge("a", &[1, 2, 3]).await;
}

/// Both followers acknowledge an entry, then elect another leader and write under it. The old leader gets a read, and only then
/// the delayed acknowledgements. The first commits its entry. The resulting commit notification is newer than the read, and
/// openraft counts the second acknowledgement as covering it.
#[tokio::test]
async fn ack_from_before_a_read_does_not_confirm_it() {
    let cluster = TestCluster::bootstrapped_slower(3, 2).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let old = cluster.leader().await;
    let others = [(old + 1) % 3, (old + 2) % 3];
    let (group, address) = (cluster.nodes[old].group(), |index: usize| cluster.nodes[index].info.peer_address.as_str());
    let before = group.status().last;
    others.iter().for_each(|index| cluster.nodes[*index].hold_syncs(true));
    let _uncertain = group.propose(super::harness::write("a", 2));
    let has_entry = |index: &usize| cluster.nodes[*index].group().status().last > before;
    until("the followers have the entry but have not acknowledged it", || others.iter().all(has_entry).then_some(())).await;
    for other in others {
        cluster.network.hold_calls(address(old), address(other));
        cluster.network.hold_calls(address(other), address(old));
        cluster.nodes[other].hold_syncs(false);
    }
    cluster.write_among(&others, "a", 3, "3".into()).await;
    let written =
        until("it is committed", || others.iter().filter_map(|index| cluster.nodes[*index].group().status().committed).max())
            .await;
    let mut read = Box::pin(group.read_barrier(super::harness::TIMEOUT));
    for other in others {
        let early = tokio::time::timeout(Duration::from_millis(50), &mut read).await;
        assert!(early.is_err(), "no follower has responded since the read started: {early:?}");
        cluster.network.release_responses(address(old), address(other));
    }
    until("the acknowledgements are processed", || (group.status().committed > before).then_some(())).await;
    let early = tokio::time::timeout(Duration::from_millis(50), &mut read).await;
    assert!(early.is_err(), "earlier acknowledgements must not confirm the read: {early:?}");
    assert!(group.is_leader(), "it knows of no other leader");
    cluster.network.release();
    let read = read.await;
    assert!(read.as_ref().is_ok_and(|index| *index >= written), "{read:?} is below {written}");
    cluster.converge("a", &[1, 2, 3]).await;
}

/// Its append stream times out although no connection closes, and a new stream delivers everything.
#[tokio::test(start_paused = true)]
async fn frozen_follower_blocks_no_write_and_catches_up() {
    let cluster = TestCluster::in_virtual_time(3, 1).await;
    cluster.write("a", 1).await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.network.hold(&cluster.nodes[follower].info.peer_address);
    let held = Instant::now();
    let mut number = 1;
    while held.elapsed() < 3 * crate::limits::STREAM_STALL_MAX {
        number += 1;
        cluster.write("a", number).await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.network.release();
    cluster.converge("a", &(1..=number).collect::<Vec<_>>()).await;
}

#[tokio::test]
async fn five_nodes_tolerate_two_failures_but_not_three() {
    let mut cluster = TestCluster::bootstrapped(5).await;
    cluster.write("a", 1).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    cluster.nodes[(leader + 1) % 5].kill();
    cluster.write("a", 2).await;
    cluster.nodes[(leader + 2) % 5].kill();
    for index in [(leader + 3) % 5, (leader + 4) % 5] {
        let group = cluster.nodes[index].group();
        let outcome = tokio::time::timeout(Duration::from_millis(500), group.propose(super::harness::write("a", 3))).await;
        assert!(!matches!(outcome, Ok(Ok(_))), "two of five are no quorum: {outcome:?}");
    }
    for index in [leader, (leader + 1) % 5, (leader + 2) % 5] {
        cluster.start(index).await;
    }
    cluster.write("a", 3).await;
    cluster.converge("a", &[1, 2, 3]).await;
}

/// No append request exceeds the peer message limit, even with a backlog of large entries.
#[tokio::test]
async fn largest_writes_reach_a_lagging_follower() {
    let mut cluster = TestCluster::new(3);
    cluster.set_initial_members();
    for node in &mut cluster.nodes {
        node.settings.timing = node.settings.timing.slower(4);
        node.log_settings.segment_bytes = 8 << 20;
    }
    cluster.start_all().await;
    let large = Bytes::from(vec![b'x'; 4 * 1024 * 1024 - 1024]);
    let follower = (cluster.leader().await + 1) % 3;
    cluster.nodes[follower].kill();
    for number in 1..=4 {
        cluster.write_bytes("a", number, large.clone()).await;
    }
    cluster.start(follower).await;
    cluster.write_bytes("a", 5, large.clone()).await;
    cluster.converge("a", &[1, 2, 3, 4, 5]).await;
}

#[tokio::test]
async fn follower_reports_its_lag() {
    let cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let follower = &cluster.nodes[(leader + 1) % 3];
    let group = follower.group();
    assert_eq!(group.lag(Duration::from_secs(5)).await, Ok(0));
    cluster.network.hold_calls(&cluster.nodes[leader].info.peer_address, &follower.info.peer_address);
    for number in 2..=20 {
        cluster.write("a", number).await;
    }
    let lacks = group.lag(Duration::from_secs(5)).await.expect("the leader responds");
    assert!((19..=20).contains(&lacks), "{lacks}");
    cluster.network.release();
    cluster.converge("a", &(1..=20).collect::<Vec<_>>()).await;
}

/// Admission rejects such an entry, but a stopped core must never leave a node that looks healthy.
#[tokio::test]
async fn unappliable_entry_is_fatal_and_never_acknowledged() {
    let cluster = TestCluster::bootstrapped(1).await;
    cluster.write("a", 1).await;
    let garbage = Bytes::from_static(&[1, 1, 0xff, 0xff, 0xff]);
    let Ok(openraft::EntryPayload::Normal(record)) = crate::entry::decode_payload(&garbage) else {
        panic!("the header marks a batch")
    };
    let group = cluster.nodes[0].group();
    let outcome = group.raft().client_write(record).await;
    assert!(outcome.is_err(), "it has no reply");
    let mut failed = group.failed();
    let reported = tokio::time::timeout(super::harness::TIMEOUT, failed.wait_for(Option::is_some)).await;
    assert_eq!(reported.expect("in time").expect("a failure is reported").as_ref().map(|fatal| fatal.shard), Some(SHARD));
    let refused = group.propose(super::harness::write("a", 2)).await;
    assert!(matches!(refused, Err(ProposeError::Stopped | ProposeError::Unknown)), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn entry_that_takes_seconds_to_transmit_is_stored() {
    let mut cluster = TestCluster::with_initial_members(3, 8);
    for node in &mut cluster.nodes {
        node.log_settings.segment_bytes = 8 << 20;
    }
    cluster.start_all_here().await;
    let leader = cluster.leader().await;
    for follower in [(leader + 1) % 3, (leader + 2) % 3] {
        throttle(&cluster, leader, follower, Some(1_200_000));
    }
    cluster.write_bytes("a", 1, vec![b'x'; 3_500_000].into()).await;
    cluster.write("a", 2).await;
}

#[tokio::test(start_paused = true)]
async fn follower_catches_up_on_its_share_of_a_slow_link() {
    const SHARDS: u16 = 8;
    let mut cluster = TestCluster::with_initial_members(3, 8);
    for node in &mut cluster.nodes {
        (node.log_settings.segment_bytes, node.settings.shards) = (8 << 20, SHARDS);
    }
    cluster.start_all_here().await;
    let leader = cluster.leader().await;
    throttle(&cluster, leader, (leader + 1) % 3, Some(1_200_000 / u32::from(SHARDS)));
    cluster.write_bytes("a", 1, vec![b'x'; 600_000].into()).await;
    cluster.converge("a", &[1]).await;
}
