//! Nodes with a list of initial members, and the directories that earlier releases made for them.

use std::path::Path;
use std::sync::Arc;

use cairn_machine::{NodeId, ShardId};
use cairn_node::Settings;
use cairn_node::internals::NodeInfo;
use cairn_raft::Identity;
use cairn_storage::fs::Fs;
use cairn_storage::log::{Log, LogSettings};
use cairn_testkit::{client_address, joining_settings, member_settings, peer_address};
use uuid::Uuid;

use super::machines::{Machines, until};
use crate::candidates::write_identity;

const MARKS: [&str; 3] = ["memory/wal-owner", "memory/log/OWNER", "memory/tables/OWNER"];

pub fn initial_members(count: u64) -> Machines {
    let mut machines = Machines::new(count);
    (1..=count).for_each(|n| machines.machine(n).settings = member_settings(n, count, 2));
    machines
}

fn name() -> Uuid {
    member_settings(1, 1, 1).cluster.id
}

/// Makes a directory look like one that an earlier release has used.
pub async fn remove_marks(machines: &mut Machines, n: u64) {
    for path in MARKS {
        machines.machine(n).memory_fs().remove(Path::new(path)).await.expect("is marked");
    }
}

/// What earlier releases wrote at the first start: an identity with `cluster.id`, and the first entry of some shards.
pub async fn begin_old_bootstrap(machines: &mut Machines, n: u64, initialized_shards: u16) {
    let (fs, log) = (machines.machine(n).memory_fs().clone(), Path::new("memory/log"));
    let member = |n: u64| {
        let (peer_address, client_address) = (peer_address(n), client_address(n));
        NodeInfo { node_id: NodeId(n), peer_address, client_address, instance_id: Uuid::from_u128(n.into()) }
    };
    let identity = Identity { cluster_id: name(), node_id: NodeId(n), instance_id: member(n).instance_id };
    write_identity(&fs, Path::new("memory"), identity, 2).await;
    let (log, writer, _) = Log::open(Arc::new(fs), log.to_owned(), LogSettings::default()).await.expect("opens");
    tokio::spawn(writer.run());
    for shard in (0..initialized_shards).map(ShardId) {
        cairn_raft::write_initial_members(&log.shard(shard), &[1, 2, 3].map(member), 1).await.expect("is written");
    }
    log.shutdown().await.expect("closes");
}

#[tokio::test(start_paused = true)]
async fn interrupted_bootstrap_of_an_earlier_release_is_finished() {
    // Per node: no directory yet, or the number of initialized shards.
    for progress in
        [[Some(0), None, None], [None, Some(0), Some(0)], [Some(0); 3], [Some(1), Some(0), Some(0)], [Some(2), Some(1), Some(0)]]
    {
        let mut machines = initial_members(3);
        for (n, shards) in (1..).zip(progress) {
            if let Some(shards) = shards {
                begin_old_bootstrap(&mut machines, n, shards).await;
            }
        }
        let mut machines = machines.bootstrapped().await;
        let keeps_id = progress[0] > Some(0);
        assert_eq!(machines.node(3).await.identity().cluster_id == name(), keeps_id, "{progress:?}");
        for n in 1..=3 {
            machines.stop(n).await;
        }
        machines.start(&[1, 2, 3]);
        assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 3]);
        machines.expect_all_events(3).await;
    }
}

#[tokio::test(start_paused = true)]
async fn older_directory_is_marked_at_its_next_start_unless_its_state_store_is_foreign() {
    let (mut machines, mut others) = (initial_members(3).bootstrapped().await, initial_members(3).bootstrapped().await);
    for machines in [&mut machines, &mut others] {
        machines.stop(1).await;
        remove_marks(machines, 1).await;
    }
    machines.swap_stores(&mut others, 1);
    machines.start(&[1]);
    let error = machines.try_node(1).await.err().expect("does not start").to_string();
    assert!(error.contains("tables belongs to the node whose identity file"), "{error}");

    machines.swap_stores(&mut others, 1);
    machines.start(&[1]);
    machines.expect_voters(&[1, 2, 3]).await;
    for path in MARKS {
        assert!(machines.machine(1).memory_fs().exists(Path::new(path)).await.expect("is checked"), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn wiped_initial_member_neither_bootstraps_nor_replaces_itself() {
    for n in [1, 3] {
        let mut machines = initial_members(3).bootstrapped().await;
        machines.wipe(n).await;
        machines.start(&[n]);
        machines.expect_waiting(n, "run `cairn cluster replace OLD_ID PEER_ADDRESS`").await;
        assert_eq!(machines.node(n).await.status(), []);
        machines.write(2).await;
    }
}

#[tokio::test]
async fn wiped_sole_member_never_serves_under_the_id_of_its_cluster() {
    let mut machines = initial_members(1);
    machines.start(&[1]);
    machines.expect_voters(&[1]).await;
    let first_id = machines.node(1).await.identity().cluster_id;
    for n in [2, 3] {
        machines.machine(n).settings = joining_settings(n, 2);
        machines.start(&[n]);
        machines.node(n).await;
        machines.add(1, n).await.expect("is added");
        assert_eq!(machines.node(n).await.identity().cluster_id, first_id);
    }
    // On files, it first listens for its members.
    let folder = tempfile::tempdir().expect("a folder");
    machines.wipe(1).await;
    machines.put_on_files(1, folder.path().to_owned());
    machines.start(&[1]);
    assert_eq!(machines.node(1).await.status(), []);
    let reason = machines.probe(1, "/readyz").await.expect("it responds");
    assert!(reason.contains("expects a member at this address"), "{reason}");

    for n in 1..=3 {
        machines.stop(n).await;
    }
    machines.start(&[1]);
    assert_ne!(machines.node(1).await.identity().cluster_id, first_id);
}

#[tokio::test(start_paused = true)]
async fn joining_node_must_have_the_name_or_the_id_of_the_cluster() {
    let mut machines = initial_members(3).bootstrapped().await;
    let id = machines.node(1).await.identity().cluster_id;
    for (configured, is_added) in [(Uuid::max(), false), (id, true)] {
        machines.stop(4).await;
        machines.machine(4).settings = joining_settings(4, 2);
        machines.machine(4).settings.cluster.id = configured;
        machines.start(&[4]);
        machines.node(4).await;
        let added = machines.add(1, 4).await;
        assert!(
            added.as_ref().map_or_else(|status| !is_added && status.message().contains("configured for"), |()| is_added),
            "{added:?}"
        );
    }
    assert_eq!(machines.expect_voters(&[1, 2, 3, 4]).await, [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn initial_members_that_disagree_wait_and_report_why() {
    type Mistake = (&'static str, fn(&mut Settings));
    let mistakes: [Mistake; 6] = [
        ("has the cluster.id", |settings| settings.cluster.id = Uuid::max()),
        ("is set to 4 shards", |settings| settings.cluster.shards = Some(4)),
        ("lists the peers", |settings| drop(settings.cluster.founders.pop())),
        ("two peers advertise", |settings| settings.advertise.client = Some(client_address(1))),
        ("another node responds", |settings| settings.advertise.peer = Some(peer_address(1))),
        ("advertises nowhere:1, but is not there", |settings| settings.advertise.peer = Some("nowhere:1".to_owned())),
    ];
    for (reason, mistake) in mistakes {
        let mut machines = initial_members(3);
        mistake(&mut machines.machine(2).settings);
        machines.start(&[1, 2, 3]);
        machines.expect_waiting(1, reason).await;

        machines.stop(2).await;
        machines.machine(2).settings = member_settings(2, 3, 2);
        machines.start(&[2]);
        assert_eq!(machines.expect_voters(&[1, 2, 3]).await, [1, 2, 3], "the corrected node needs no cleanup");
    }
}

#[tokio::test(start_paused = true)]
async fn handle_of_a_waiting_initial_member_reports_a_failed_start() {
    let mut machines = initial_members(3);
    machines.start(&[1, 2]);
    let node = machines.node(2).await;
    assert_eq!((node.not_ready(), node.identity().cluster_id), (vec!["waiting_for_cluster".to_owned()], Uuid::nil()));
    machines.machine(2).memory_fs().fail_sync_after(0);
    machines.start(&[3]);
    until("it fails", async || node.not_ready() == ["failed"]).await;
    assert!(matches!(node.failed().await, cairn_node::Failed::Start(_)));
}
