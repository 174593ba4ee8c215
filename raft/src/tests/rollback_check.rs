//! Rollback check: a node restored from an older copy of its files has lost acknowledged entries, and is stopped.

use std::time::Duration;

use tonic::Code;

use super::harness::{SHARD, TestCluster, write};
use crate::ProposeError;
use crate::replication::rollback_check::missing;
use crate::type_config::{Vote, log_id};

/// The followers of a cluster's leader.
async fn followers(cluster: &TestCluster) -> Vec<usize> {
    let leader = cluster.leader().await;
    (0..cluster.nodes.len()).filter(|index| *index != leader).collect()
}

#[tokio::test]
async fn rolled_back_follower_stops_and_the_others_continue() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let old = followers(&cluster).await[0];
    let copy = cluster.nodes[old].copy_log();
    for number in 2..=20 {
        cluster.write("a", number).await;
    }
    cluster.converge("a", &(1..=20).collect::<Vec<_>>()).await;
    cluster.nodes[old].kill();
    cluster.nodes[old].restore_log(copy);
    cluster.start(old).await;

    let mut failed = cluster.nodes[old].group().failed();
    let reported = tokio::time::timeout(Duration::from_secs(10), failed.wait_for(Option::is_some)).await;
    let fatal = reported.expect("in time").expect("a failure is reported").clone().expect("some");
    assert_eq!(fatal.shard, SHARD);
    assert!(fatal.reason.contains("older copy"), "{fatal}");
    let refused = cluster.nodes[old].group().check_consistent().expect_err("it no longer responds to peers");
    assert_eq!(refused.code(), Code::DataLoss);

    cluster.nodes[old].kill();
    for number in 21..=25 {
        cluster.write("a", number).await;
    }
    let others: Vec<usize> = (0..3).filter(|index| *index != old).collect();
    cluster.converge_on(&others, "a", &(1..=25).collect::<Vec<_>>()).await;
}

/// A program that embeds the node may not check for failures.
#[tokio::test]
async fn node_that_lost_entries_does_not_campaign() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    cluster.write("a", 1).await;
    cluster.converge("a", &[1]).await;
    let leader = cluster.leader().await;
    cluster.nodes[(leader + 1) % 3].group().note_lost("a test says so".to_owned());
    cluster.nodes[leader].kill();
    tokio::time::sleep(3 * cluster.nodes[leader].settings.timing.election_max).await;
    assert!(cluster.nodes.iter().filter(|node| node.is_running()).all(|node| !node.group().is_leader()));
}

/// Models an initial member restored to when it was alone: it elects itself, and the real leader's vote never reaches its core.
#[tokio::test]
async fn inconsistent_sole_voter_acknowledges_no_write() {
    for is_ahead in [false, true] {
        let cluster = TestCluster::bootstrapped(1).await;
        cluster.write("a", 1).await;
        let group = cluster.nodes[0].group();
        if is_ahead {
            group.divergence().note_beyond(1);
        } else {
            group.note_lost("a test says so".to_owned());
        }
        assert_eq!(group.propose(write("a", 2)).await, Err(ProposeError::NotLeader { leader: None }));
    }
}

/// Models the log and the state store on separate volumes, of which only one was rolled back.
#[tokio::test]
async fn single_node_continues_after_a_store_with_later_terms_than_its_log() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    let copy = cluster.nodes[0].copy_log();
    for number in 1..=4 {
        cluster.nodes[0].kill();
        cluster.start(0).await;
        cluster.write("a", number).await;
    }
    cluster.nodes[0].group().store().flush().await.expect("flushes");
    cluster.nodes[0].kill();
    cluster.nodes[0].restore_log(copy);
    cluster.start(0).await;
    tokio::time::timeout(Duration::from_secs(20), cluster.write("a", 5)).await.expect("it commits");
    cluster.nodes[0].kill();
    cluster.start(0).await;
    cluster.converge("a", &[1, 2, 3, 4, 5]).await;
}

#[tokio::test]
async fn restart_with_current_files_passes_the_check() {
    let mut cluster = TestCluster::bootstrapped_stable(3).await;
    for number in 1..=20 {
        cluster.write("a", number).await;
    }
    for index in followers(&cluster).await {
        cluster.nodes[index].kill();
        cluster.start(index).await;
    }
    cluster.write("a", 21).await;
    cluster.converge("a", &(1..=21).collect::<Vec<_>>()).await;
    assert!(cluster.nodes.iter().all(|node| node.group().failed().borrow().is_none()));
}

#[tokio::test]
async fn loss_is_distinguished_from_truncation_by_another_leader() {
    let cluster = TestCluster::bootstrapped_stable(1).await;
    cluster.write("a", 1).await;
    let group = cluster.nodes[0].group();
    let status = group.status();
    let (log, store) = (cluster.nodes[0].log().shard(SHARD), group.store());
    let (term, last) = (status.term, status.last.expect("something was written"));
    let own = Vote::new_committed(term, 1);
    let missing = |vote: &Vote, index: u64| missing(&log, store, vote, &log_id(term, 1, index));
    assert_eq!(missing(&own, last), None, "it is there");
    assert!(missing(&own, last + 1).is_some(), "it is not");
    assert_eq!(
        missing(&Vote::new_committed(term - 1, 2), last + 1),
        None,
        "a leader with an older vote is rejected for its vote instead"
    );
    let later = missing(&Vote::new_committed(term + 1, 2), last);
    assert!(later.is_some(), "a node that acknowledged under a later vote must have saved that vote");
}
