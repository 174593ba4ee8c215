//! An unset `cluster.shards`: a new cluster gets one shard, and every other node takes the count of its directory or cluster.

use cairn_node::Settings;
use cairn_testkit::joining_settings;

use super::initial_members::{begin_old_bootstrap, initial_members, remove_marks};
use super::machines::Machines;

/// Gives machines 1 and up these counts.
fn with_counts<const N: usize>(mut machines: Machines, counts: [Option<u16>; N]) -> Machines {
    (1..).zip(counts).for_each(|(n, shards)| machines.machine(n).settings.cluster.shards = shards);
    machines
}

/// Settings of a node that waits to be added, and has no count.
fn joining(n: u64) -> Settings {
    let mut settings = joining_settings(n, 1);
    settings.cluster.shards = None;
    settings
}

/// Waits until these machines are the voters, and checks that each has this many shards and all events.
async fn expect_shards(machines: &mut Machines, voters: &[u64], shards: usize) {
    machines.expect_voters(voters).await;
    for n in voters {
        assert_eq!(machines.node(*n).await.status().len(), shards, "machine {n}");
        machines.expect_all_events(*n).await;
    }
}

/// A cluster of two shards after a rolling upgrade from 0.2.0, which had that count by default and wrote no owner marks.
async fn upgraded(machines: Machines) -> Machines {
    let mut machines = machines.bootstrapped().await;
    for n in 1..=3 {
        machines.stop(n).await;
        remove_marks(&mut machines, n).await;
        machines.machine(n).settings.cluster.shards = None;
        machines.start(&[n]);
        expect_shards(&mut machines, &[1, 2, 3], 2).await;
        machines.write(n).await;
    }
    machines
}

#[tokio::test(start_paused = true)]
async fn new_cluster_has_one_shard_unless_an_initial_member_sets_a_count() {
    for (counts, shards) in [([None; 3], 1), ([Some(4), None, None], 4), ([None, None, Some(2)], 2), ([None, Some(1), None], 1)] {
        for machines in [Machines::new(3), initial_members(3)] {
            let mut machines = with_counts(machines, counts).bootstrapped().await;
            expect_shards(&mut machines, &[1, 2, 3], shards).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn first_peer_without_a_count_does_not_choose_between_two() {
    let mut machines = with_counts(Machines::new(3), [None, Some(2), Some(4)]);
    machines.start(&[1, 2, 3]);
    machines.expect_waiting(1, "node-3:2 is set to 4 shards").await;
}

#[tokio::test(start_paused = true)]
async fn interrupted_bootstrap_of_an_earlier_release_keeps_its_two_shards() {
    let mut machines = with_counts(initial_members(3), [None; 3]);
    begin_old_bootstrap(&mut machines, 2, 0).await;
    expect_shards(&mut machines.bootstrapped().await, &[1, 2, 3], 2).await;
}

#[tokio::test(start_paused = true)]
async fn upgraded_cluster_with_peers_keeps_two_shards_when_nodes_join_and_repair_themselves() {
    let mut machines = upgraded(Machines::new(3)).await;
    machines.machine(4).settings.cluster.shards = None;
    machines.start(&[4]);
    expect_shards(&mut machines, &[1, 2, 3, 4], 2).await;

    machines.wipe(1).await;
    machines.start(&[1]);
    expect_shards(&mut machines, &[1, 2, 3, 4], 2).await;

    // The count in the directory is lost with its identity.
    machines.stop(2).await;
    machines.overwrite(2, "identity", 20, b"?").await;
    machines.start(&[2]);
    expect_shards(&mut machines, &[1, 2, 3, 4], 2).await;
    assert_eq!(machines.expect_voters(&[1, 2, 3, 4]).await, [5, 6, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn upgraded_cluster_with_founders_keeps_two_shards_when_nodes_are_added_and_replaced() {
    let mut machines = upgraded(initial_members(3)).await;
    machines.machine(4).settings = joining(4);
    machines.start(&[4]);
    machines.node(4).await;
    machines.add(1, 4).await.expect("is added");
    expect_shards(&mut machines, &[1, 2, 3, 4], 2).await;

    machines.wipe(1).await;
    machines.start(&[1]);
    machines.expect_waiting(1, "run `cairn cluster replace OLD_ID PEER_ADDRESS`").await;
    machines.stop(1).await;
    machines.machine(1).settings = joining(1);
    machines.machine(1).settings.node.id = 5;
    machines.start(&[1]);
    machines.node(1).await;
    machines.replace(2, 1, 1).await;
    expect_shards(&mut machines, &[1, 2, 3, 4], 2).await;
}

#[tokio::test(start_paused = true)]
async fn added_node_takes_any_count_from_the_cluster_unless_it_sets_another() {
    for shards in [1, 4] {
        let mut machines = with_counts(initial_members(3), [Some(shards); 3]).bootstrapped().await;
        (machines.machine(4).settings, machines.machine(5).settings) = (joining(4), joining_settings(5, 2));
        machines.start(&[4, 5]);
        machines.node(4).await;
        machines.node(5).await;
        machines.add(1, 4).await.expect("is added");
        let refused = machines.add(1, 5).await.expect_err("has another count");
        assert!(refused.message().contains("is configured with 2 shards"), "{refused:?}");
        expect_shards(&mut machines, &[1, 2, 3, 4], shards.into()).await;
    }
}
