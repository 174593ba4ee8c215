//! The divergence check finds replicas that differ, without false positives.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::{Command, Decision, NodeId, Timestamp};
use cairn_storage::store::{ApplyView, CairnStateMachine, StateMachine};
use cairn_storage::{EntryId, StoreError};

use super::harness::{Node, TIMEOUT, TestCluster, until, write};
use crate::entry::encode_vote;
use crate::proto::AppliedState;
use crate::replication::divergence_check::Divergence;
use crate::type_config::{Vote, log_id};

/// A state machine that adds 1 to every timestamp.
struct Late;

impl StateMachine for Late {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Result<Decision, StoreError> {
        CairnStateMachine.decide(view, command, Timestamp(moment.0 + 1))
    }
}

#[tokio::test]
async fn leader_detects_a_divergent_follower_but_not_a_lagging_one() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    let leader = cluster.leader().await;
    let (differs, behind) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[differs].kill();
    cluster.nodes[differs].state_machine = Arc::new(Late);
    cluster.start(differs).await;
    cluster.nodes[behind].store_gate.hold(true);
    cluster.write_bytes("a", 1, "event".into()).await;
    let found = || cluster.nodes[leader].group().divergent_replicas();
    until("the divergence is detected", || (!found().is_empty()).then_some(())).await;
    tokio::time::sleep(3 * cluster.nodes[leader].settings.timing.heartbeat).await;
    assert_eq!(found(), [cluster.nodes[differs].peers().identity().node_id]);
    cluster.nodes[behind].store_gate.hold(false);
}

/// Simulates restoring three backups taken at different times. The two older copies are running and have written since. The
/// newest has twenty events and is not started yet.
async fn with_two_older_copies() -> TestCluster {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let copies = [0, 1].map(|older| cluster.nodes[older].copy_log());
    for number in 2..=20 {
        cluster.write("a", number).await;
    }
    cluster.converge("a", &Vec::from_iter(1..=20)).await;
    cluster.nodes[2].group().store().flush().await.expect("flushes");
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (older, copy) in copies.into_iter().enumerate() {
        cluster.nodes[older].restore_log(copy);
        cluster.nodes[older].lose_store();
        cluster.start(older).await;
    }
    cluster.write("b", 1).await;
    cluster
}

#[tokio::test]
async fn replica_ahead_of_its_leader_reports_it_and_acknowledges_nothing() {
    let mut cluster = with_two_older_copies().await;
    cluster.start(2).await;
    let ahead = &cluster.nodes[2];
    until("the divergence is detected", || (ahead.group().divergent_replicas() == [ahead.info.node_id]).then_some(())).await;
    let refused = ahead.group().check_consistent().expect_err("it responds to no peer");
    assert!(refused.message().contains("replicas differ"), "{refused}");
    assert_eq!(ahead.events("a").await.len(), 20, "its own events can still be read");

    let leader = cluster.leader().await;
    cluster.nodes[1 - leader].kill();
    let proposed = tokio::time::timeout(Duration::from_secs(1), cluster.nodes[leader].group().propose(write("b", 2))).await;
    assert!(!matches!(proposed, Ok(Ok(_))), "the entry is on only one disk");
    assert!(cluster.nodes[2].group().failed().borrow().is_none());
}

/// A leader that has purged its log sends a checkpoint before any entry.
#[tokio::test]
async fn replica_found_ahead_by_a_checkpoint_rejects_it_and_keeps_running() {
    let mut cluster = with_two_older_copies().await;
    let leader = cluster.nodes[cluster.leader().await].group().clone();
    // Remove the node, so that no heartbeat reaches it first.
    let end = tokio::time::Instant::now() + TIMEOUT;
    while let Err(error) = leader.remove(cluster.nodes[2].info.node_id).await {
        assert!(tokio::time::Instant::now() < end, "{error}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    cluster.start(2).await;
    let ahead = &cluster.nodes[2];
    // Retry, as openraft does: the first attempt may not reach a node that has just started.
    while ahead.group().divergent_replicas() != [ahead.info.node_id] {
        let refused = super::checkpoint_backoff::send(&cluster, ahead, std::future::pending())
            .await
            .expect_err("the checkpoint is rejected");
        assert!(tokio::time::Instant::now() < end, "{refused}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((ahead.events("a").await.len(), ahead.group().failed().borrow().clone()), (20, None));
}

/// Simulates the same vote being elected twice, where log ids reveal nothing.
#[tokio::test]
async fn replica_applied_beyond_the_leaders_log_neither_reads_nor_leads() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let (ahead, id) = (cluster.nodes[(leader + 1) % 3].group().clone(), cluster.nodes[(leader + 1) % 3].info.node_id);
    ahead.lag(Duration::from_secs(10)).await.expect("it reads");
    let applied = ahead.store().applied().expect("something was written");
    ahead.store().apply(EntryId { index: applied.index + 1, ..applied }, None, None).await.expect("applies");
    for group in [cluster.nodes[leader].group(), &ahead] {
        until("the divergence is detected", || (group.divergent_replicas() == [id]).then_some(())).await;
    }
    let refused = ahead.lag(Duration::from_secs(60)).await;
    assert!(matches!(refused, Err(crate::ReadError::Inconsistent { .. })), "its state differs from the leader's: {refused:?}");
    cluster.nodes[leader].kill();
    tokio::time::sleep(3 * cluster.nodes[leader].settings.timing.election_max).await;
    assert!(cluster.nodes.iter().filter(|node| node.is_running()).all(|node| !node.group().is_leader()));
}

#[tokio::test(start_paused = true)]
async fn waiting_read_fails_when_its_replica_is_found_ahead() {
    let cluster = TestCluster::in_virtual_time(3, 4).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let (proposal, follower) = (cluster.nodes[leader].group().register_proposal(), cluster.nodes[(leader + 1) % 3].group());
    let mut read = std::pin::pin!(follower.resolving_barrier(TIMEOUT));
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut read).await.is_err(), "it waits");
    follower.divergence().note_beyond(1);
    drop(proposal);
    let refused = read.await;
    assert!(matches!(refused, Err(crate::ReadError::Inconsistent { .. })), "{refused:?}");
}

/// Each rejected attempt would count as a failed transfer, and the backoff would grow to minutes and outlast the follower's
/// restart.
#[tokio::test]
async fn no_checkpoint_is_started_for_an_inconsistent_follower() {
    let cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    let (store, inconsistent) = (cluster.nodes[leader].group().store(), &cluster.nodes[(leader + 1) % 3]);
    inconsistent.group().divergence().note_beyond(1);
    let flushed = store.flushed();
    assert_ne!(flushed, store.applied(), "a checkpoint would flush");
    super::checkpoint_backoff::send(&cluster, inconsistent, std::future::pending()).await.expect_err("no checkpoint is sent");
    assert_eq!(store.flushed(), flushed);
}

#[tokio::test]
async fn out_of_order_log_id_is_divergence_unless_the_leader_is_deposed() {
    let cluster = TestCluster::bootstrapped_stable(1).await;
    cluster.write("a", 1).await;
    let group = cluster.nodes[0].group();
    let EntryId { term, leader, index } = group.store().applied().expect("something was written");
    group.log().save_vote(encode_vote(&Vote::new_committed(term + 2, 3))).await.expect("is saved");
    let differs = |elected_in, sent| {
        let (vote, divergence) =
            (Vote::new_committed(elected_in, 2), Divergence::new(group.log().clone(), group.store().clone()));
        divergence.compare_with_leader(&vote, [sent]);
        divergence.check_not_ahead().is_err()
    };
    for fitting in [log_id(term - 1, 2, index - 1), log_id(term, leader, index), log_id(term + 1, 2, index + 1)] {
        assert!(!differs(term + 3, fitting), "{fitting}");
    }
    for (other_term, at) in [(term + 1, index - 1), (term + 1, index), (term - 1, index), (term - 1, index + 1)] {
        assert_eq!([term + 1, term + 3].map(|elected_in| differs(elected_in, log_id(other_term, 2, at))), [false, true]);
    }
}

#[tokio::test]
async fn index_beyond_the_log_counts_under_the_current_vote_even_after_progress() {
    let cluster = TestCluster::bootstrapped_stable(1).await;
    cluster.write("a", 1).await;
    let (group, follower) = (cluster.nodes[0].group(), NodeId(2));
    let EntryId { term, leader, index } = group.store().applied().expect("something was written");
    let divergence = Divergence::new(group.log().clone(), group.store().clone());
    let (deposed, leading) = (Vote::new_committed(term - 1, leader), Vote::new_committed(term, leader));
    let respond = |vote, index| divergence.compare(follower, vote, AppliedState { index, ..AppliedState::default() });
    respond(&deposed, index + 5);
    assert_eq!((divergence.beyond(follower, &deposed), divergence.found()), (None, Vec::new()));
    respond(&leading, index + 5);
    respond(&leading, index - 1);
    assert_eq!([&deposed, &leading].map(|vote| divergence.beyond(follower, vote)), [None, Some(index + 5)]);

    divergence.note_beyond(index + 1);
    divergence.check_not_ahead().expect("another copy reported that index");
    divergence.note_beyond(index - 1);
    divergence.check_not_ahead().expect_err("it has applied past that index");
}
