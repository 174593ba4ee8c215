//! Nodes with `discovery.peers`: bootstrap, joining and self-repair.

mod disks;
mod initial_members;
mod machines;
mod shard_count;

use std::time::Duration;

use cairn_node::internals::{restore::Restore, restore::Salvage};
use cairn_node::{Components, Settings};
use cairn_testkit::{Disk, SECRET, member_settings};

use machines::{Machines, settings, until};

fn has_old_files(files: &[String]) -> bool {
    files.iter().any(|name| name.contains("replaced-by"))
}

#[tokio::test(start_paused = true)]
async fn bootstrap_needs_all_listed_peers_and_a_fourth_node_joins() {
    let mut machines = Machines::new(3);
    machines.machine(2).settings.discovery.peers.reverse();
    // A later node takes the shard count from the cluster.
    machines.machine(4).settings.cluster.shards = Some(8);
    machines.start(&[1, 2, 4]);
    machines.expect_waiting(1, "node-3:2 does not respond").await;
    machines.start(&[3]);
    assert_eq!(machines.expect_voters(&[1, 2, 3, 4]).await, [1, 2, 3, 4]);
    assert_eq!(machines.node(4).await.status().len(), 2);
    machines.write(4).await;

    for n in 1..=4 {
        machines.stop(n).await;
    }
    machines.start(&[1, 2, 3, 4]);
    assert_eq!(machines.expect_voters(&[1, 2, 3, 4]).await, [1, 2, 3, 4]);
    machines.expect_all_events(4).await;
}

#[tokio::test(start_paused = true)]
async fn bootstrap_finishes_if_the_first_peer_is_wiped_in_the_middle() {
    let mut machines = Machines::new(3);
    machines.start(&[1, 2, 3]);
    // Node 3 has answered, but cannot store the list of members. It gets it from node 2 after a power cut.
    tokio::time::sleep(Duration::from_millis(100)).await;
    machines.machine(3).memory_fs().fail_sync_after(0);
    let cluster_id = machines.node(2).await.identity().cluster_id;
    assert!(machines.try_node(3).await.is_err(), "its disk fails");
    machines.machine(3).memory_fs().crash(|| false);
    machines.wipe(1).await;
    machines.start(&[1, 3]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [4, 2, 3]);
    assert_eq!(machines.node(1).await.identity().cluster_id, cluster_id);
}

#[tokio::test(start_paused = true)]
async fn first_peer_must_be_wiped_if_the_others_are_wiped_during_bootstrap() {
    let mut machines = Machines::new(3);
    machines.start(&[1, 2, 3]);
    tokio::time::sleep(Duration::from_millis(100)).await;
    for n in [2, 3] {
        machines.machine(n).memory_fs().fail_sync_after(0);
    }
    machines.node(1).await;
    machines.wipe(2).await;
    machines.wipe(3).await;
    machines.start(&[2, 3]);
    machines.expect_waiting(2, "empty its data directory too").await;
    machines.wipe(1).await;
    machines.start(&[1]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn each_wiped_node_replaces_itself_under_a_new_id() {
    let mut machines = Machines::three().await;
    for (n, ids) in [(1, [4, 2, 3]), (2, [4, 5, 3]), (3, [4, 5, 6])] {
        machines.wipe(n).await;
        machines.start(&[n]);
        assert_eq!(machines.expect_voters(&[1, 2, 3]).await, ids);
        machines.write(n).await;
    }
    machines.expect_all_events(1).await;
}

#[tokio::test(start_paused = true)]
async fn node_that_is_wiped_while_it_joins_leaves_no_member_behind() {
    let mut machines = Machines::three().await;
    for joining_ms in [0, 300, 800, 1_300] {
        machines.wipe(3).await;
        machines.start(&[3]);
        machines.node(3).await;
        tokio::time::sleep(Duration::from_millis(joining_ms)).await;
    }
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 7]);
    machines.expect_all_events(3).await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_identity_and_quarantine_are_repaired() {
    let mut machines = Machines::three().await;
    // The audit entry of the first repair is a new command, so the second candidate must show its version.
    for (file, id) in [("identity", 4), ("condemned", 5)] {
        machines.stop(3).await;
        machines.overwrite(3, file, 20, b"?").await;
        machines.start(&[3]);
        assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, id]);
        let files = machines.files(3).await;
        assert!(!has_old_files(&files), "{files:?}");
    }
    machines.expect_all_events(3).await;
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_nodes_wait_and_keep_their_files() {
    let mut machines = Machines::three().await;
    machines.stop(2).await;
    machines.stop(3).await;
    machines.corrupt_log(3).await;
    let before = machines.files(3).await;
    machines.start(&[3, 4]);
    machines.expect_waiting(3, "no quorum in shard 0").await;
    let mut after = machines.files(3).await;
    after.retain(|name| name != "candidate");
    assert_eq!(after, before);
    machines.stop(4).await;

    machines.start(&[2]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 4]);
    machines.expect_all_events(3).await;
}

#[tokio::test(start_paused = true)]
async fn no_second_cluster_bootstraps_while_any_member_has_its_files() {
    let mut machines = Machines::three().await;
    machines.start(&[4]);
    machines.expect_voters(&[1, 2, 3, 4]).await;
    machines.stop(4).await;
    machines.wipe(1).await;
    machines.wipe(2).await;
    machines.stop(3).await;
    machines.corrupt_log(3).await;
    machines.start(&[1, 2, 3]);
    machines.expect_waiting(1, "node-3:2 has the files of a former member").await;

    // Only the member that is not listed is left.
    machines.start(&[4]);
    machines.wipe(3).await;
    machines.start(&[3]);
    machines.expect_waiting(1, "node-4:2 does not admit it").await;
}

#[tokio::test(start_paused = true)]
async fn repair_resumes_after_a_power_cut_at_any_sync() {
    let mut machines = Machines::three().await;
    let mut cuts = 0;
    for syncs in 0.. {
        machines.stop(3).await;
        machines.overwrite(3, "condemned", 0, b"?").await;
        machines.machine(3).memory_fs().fail_sync_after(syncs);
        machines.start(&[3]);
        if machines.try_node(3).await.is_ok() {
            break;
        }
        cuts += 1;
        machines.machine(3).memory_fs().crash(|| false);
        machines.start(&[3]);
        assert!(machines.expect_voters(&[1, 2, 3]).await[2] > 3 + syncs);
        let files = machines.files(3).await;
        assert!(!has_old_files(&files), "{syncs}: {files:?}");
    }
    assert!(cuts >= 10, "{cuts}");
    machines.expect_all_events(1).await;
}

#[tokio::test(start_paused = true)]
async fn removed_node_rejoins_only_once_it_is_emptied() {
    let mut machines = Machines::three().await;
    machines.remove(1, 3).await;
    machines.stop(3).await;
    machines.start(&[3]);
    machines.expect_waiting(3, "removed").await;
    machines.stop(3).await;
    machines.corrupt_log(3).await;
    machines.start(&[3]);
    machines.expect_waiting(3, "empty its data directory").await;
    machines.expect_voters(&[1, 2]).await;

    machines.wipe(3).await;
    machines.start(&[3]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 4]);
}

#[tokio::test(start_paused = true)]
async fn node_with_another_name_or_the_address_of_a_live_member_is_not_admitted() {
    let mut machines = Machines::three().await;
    machines.machine(4).settings.discovery.cluster_name = "staging".to_owned();
    machines.machine(5).settings.discovery.advertise_host = Some("node-3".to_owned());
    machines.start(&[4, 5]);
    machines.expect_waiting(4, "has the cluster name \"orders\"").await;
    machines.expect_waiting(5, "check its --advertise-host").await;
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 3]);
}

#[tokio::test(start_paused = true)]
async fn cluster_with_a_member_list_switches_to_peers() {
    let mut machines = Machines::new(3);
    for n in 1..=3 {
        machines.machine(n).settings = member_settings(n, 3, 4);
    }
    let mut machines = machines.bootstrapped().await;

    // Without peers, corruption stops the node, which names the remedy.
    machines.stop(3).await;
    machines.corrupt_log(3).await;
    machines.start(&[3]);
    let error = machines.try_node(3).await.err().expect("does not start").to_string();
    assert!(error.contains("is corrupt at byte") && error.contains("cairn cluster replace"), "{error}");

    for n in 1..=3 {
        machines.stop(n).await;
        machines.machine(n).settings = settings(n, 3);
        machines.machine(n).settings.cluster.secret = SECRET.into();
        machines.start(&[n]);
    }
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 4]);
    machines.expect_all_events(3).await;
}

#[tokio::test]
async fn empty_peers_join_a_restored_node_and_real_files_are_repaired() {
    let folder = tempfile::tempdir().expect("a folder");
    let (old, new) = (folder.path().join("old"), folder.path().join("new"));
    let mut machines = Machines::new(3);
    machines.machine(1).settings = settings(1, 1);
    machines.put_on_files(1, old.clone());
    machines.start(&[1]);
    machines.expect_voters(&[1]).await;
    machines.write(1).await;
    machines.stop(1).await;

    let (components, target) =
        (Components::files().expect("threads"), Settings { data_dir: Some(new.clone()), ..settings(1, 3) });
    let salvage = Salvage::open(&[old], &components).await.expect("opens");
    // A node has waited in the new directory.
    (machines.machine(1).settings, machines.machine(1).disk) = (target.clone(), Disk::Files { dir: new.clone() });
    machines.start(&[1]);
    until("the node waits", async || new.join("candidate").exists()).await;
    assert!(Restore::begin(&target, &components, salvage.source()).await.is_err(), "the node is running");
    assert!(new.join("candidate").exists());
    machines.stop(1).await;
    let mut restore = Restore::begin(&target, &components, salvage.source()).await.expect("begins");
    salvage.run(&mut restore, |_| {}).await.expect("runs");
    restore.finish().await.expect("finishes");
    assert!(!new.join("candidate").exists());
    machines.start(&[1, 2, 3]);
    machines.expect_voters(&[1, 2, 3]).await;

    machines.write(2).await;
    machines.write(2).await;
    machines.stop(1).await;
    machines.corrupt_log(1).await;
    machines.start(&[1]);
    assert_eq!(machines.expect_voters(&[1, 2, 3]).await[0], 4);
    let files = machines.files(1).await;
    assert!(!has_old_files(&files), "{files:?}");
    machines.expect_all_events(1).await;
}
