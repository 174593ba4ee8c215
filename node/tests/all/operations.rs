//! What operators see: readiness, metrics and full disks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_api::v1::{self, Reason};
use cairn_node::{DuplexNetwork, Network, Settings, StartError};
use cairn_testkit::{
    Cluster, Disk, WAIT_MAX, eventually, get, http, http_address, http_over, joining_settings, member_settings, peer_address,
    reason, slow_elections, write_request,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;

use crate::candidates::start_probed;
use crate::membership::{add, until_final};

/// Free bytes of a nearly full disk, and of one with plenty of space.
pub const FULL: u64 = 1024;
const PLENTY: u64 = 1 << 40;

async fn cluster_of_three() -> Cluster {
    cluster_of_three_with(|_| {}).await
}

async fn cluster_of_three_with(change: impl Fn(&mut Settings)) -> Cluster {
    let change = |settings: &mut Settings| {
        settings.disk.check_interval_ms = 20;
        change(settings);
    };
    Cluster::with_settings(3, 1, change).await
}

pub fn set_free_space(cluster: &Cluster, id: u64, bytes: u64) {
    cluster.members[&id].free_space.store(bytes, Ordering::Relaxed);
}

#[tokio::test]
async fn readyz_reports_ready_and_then_no_leader() {
    let mut cluster = cluster_of_three().await;
    assert!(http(&cluster, 1, &get("/livez")).await.starts_with("HTTP/1.1 200"));
    assert!(http(&cluster, 1, &get("/readyz")).await.starts_with("HTTP/1.1 200"));
    for id in [2, 3] {
        cluster.kill(id);
    }
    eventually("it is not ready", async || {
        let response = http(&cluster, 1, &get("/readyz")).await;
        (response.starts_with("HTTP/1.1 503") && response.contains("no_leader")).then_some(())
    })
    .await;
    assert!(http(&cluster, 1, &get("/livez")).await.starts_with("HTTP/1.1 200"), "it lives");
    assert!(http(&cluster, 1, &get("/nothing")).await.starts_with("HTTP/1.1 404"));
}

/// The rest of the `/readyz` line that starts with `reason`, if the node is listening and reports it.
async fn readyz_suffix(network: &DuplexNetwork, id: u64, reason: &str) -> Option<String> {
    let response = http_over(network.connect(&http_address(id)).await.ok()?, &get("/readyz")).await;
    let found = response.lines().find_map(|line| line.strip_prefix(reason)).map(str::to_owned)?;
    assert!(response.starts_with("HTTP/1.1 503"), "{response}");
    Some(found)
}

#[tokio::test]
async fn recovering_node_reports_its_progress() {
    const JOURNALS: i64 = 50;
    let mut cluster = Cluster::with_settings(1, 1, |settings| settings.storage.heads_cached_max = Some(1)).await;
    for journal in 1..=JOURNALS {
        cluster.write(&format!("journal-{journal}"), 1, b"x").await;
    }
    cluster.kill(1);
    // Applying an event looks its journal up in the state store, so the permits control how far recovery gets.
    let allowed = Arc::clone(&cluster.members[&1].jobs_allowed);
    allowed.forget_permits(Semaphore::MAX_PERMITS);
    set_free_space(&cluster, 1, PLENTY);
    let network = cluster.network.clone();
    let watching = async {
        eventually("recovery is under way", async || {
            // One permit at a time, because this polls many times while a busy machine opens the node.
            if allowed.available_permits() == 0 {
                allowed.add_permits(1);
            }
            let percent = readyz_suffix(&network, 1, "recovering ").await?;
            let percent: u8 = percent.strip_suffix('%').expect("a percentage").parse().expect("a number");
            (1..100).contains(&percent).then_some(())
        })
        .await;
        let metrics = http_over(network.connect(&http_address(1)).await.expect("it listens"), &get("/metrics")).await;
        assert!(metrics.contains(&format!("cairn_disk_free_bytes {PLENTY}\n")), "the disk is polled before recovery");
        allowed.add_permits(Semaphore::MAX_PERMITS / 2);
    };
    tokio::join!(cluster.start(1), watching);
    cluster.all_ready().await;
    assert!(http(&cluster, 1, &get("/readyz")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn events_from_before_a_restart_do_not_count_as_new_writes() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    cluster.write("account-1", 1, b"x").await;
    cluster.node(1).shutdown().await;
    let status = cluster.node(1).status().remove(0);
    assert_eq!(status.flushed, status.applied, "shutdown leaves nothing to replay");
    cluster.kill(1);
    cluster.start(1).await;
    cluster.all_ready().await;
    assert!(http(&cluster, 1, &get("/metrics")).await.contains("cairn_append_events_total{shard=\"0\"} 0\n"));
}

#[tokio::test]
async fn node_is_not_ready_while_its_disk_is_stalled() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let fs = cluster.members[&1].memory_fs().clone();
    fs.hold_syncs(true);
    let watching = async {
        eventually("it reports the stall", async || readyz_suffix(&cluster.network, 1, "disk_hangs").await).await;
        fs.hold_syncs(false);
    };
    tokio::join!(cluster.write("account-1", 1, b"x"), watching);
    cluster.all_ready().await;
}

/// Otherwise a rolling upgrade would stop the next node, and nothing could commit until this one caught up.
#[tokio::test]
async fn restarted_node_is_not_ready_until_it_has_caught_up_on_even_a_few_entries() {
    let mut cluster = cluster_of_three_with(|settings| {
        slow_elections(settings);
        settings.raft.log_keep_entries = 0;
        settings.storage.memtable_bytes = Some(64 * 1024);
    })
    .await;
    let (leader, away) = (cluster.leader(0).await, cluster.follower(0).await);
    cluster.stop(away).await;
    let last = cluster.node(leader).status()[0].last;
    let mut number = 0;
    while cluster.node(leader).status()[0].purged <= last {
        number += 1;
        cluster.write("account-1", number, &[7; 16 * 1024]).await;
    }
    // Blocks the checkpoint, which is read from the leader's state store.
    let held = cluster.members[&leader].jobs_allowed.forget_permits(Semaphore::MAX_PERMITS);
    cluster.start(away).await;
    let entries =
        eventually("it reports lagging", async || readyz_suffix(&cluster.network, away, "lagging (shard 0, ").await).await;
    assert!(u64::try_from(number).expect("is positive") < 4_000, "{entries}: must stay below the entry limit");
    cluster.members[&leader].jobs_allowed.add_permits(held);
    cluster.all_ready().await;
}

#[tokio::test]
async fn lagging_replica_reports_how_far_it_is_behind() {
    const LAG_MAX: u64 = 50;
    let cluster = cluster_of_three_with(|settings| {
        slow_elections(settings);
        (settings.raft.lag_entries_max, settings.storage.heads_cached_max) = (LAG_MAX, Some(1));
    })
    .await;
    let (leader, follower) = (cluster.leader(0).await, cluster.follower(0).await);
    let allowed = &cluster.members[&follower].jobs_allowed;
    let held = allowed.forget_permits(Semaphore::MAX_PERMITS);
    // Applying needs a state store lookup for each journal after the first, which is blocked on this replica.
    for number in 1..=2 * LAG_MAX {
        let write = write_request(&format!("journal-{number}"), 1, b"x");
        cluster.journal(leader).write(write).await.expect("two of three are enough");
    }
    let entries =
        eventually("it reports lagging", async || readyz_suffix(&cluster.network, follower, "lagging (shard 0, ").await).await;
    let entries: u64 = entries.strip_suffix(" entries)").expect("a number of entries").parse().expect("a number");
    assert!(entries > LAG_MAX, "{entries}");
    allowed.add_permits(held);
    cluster.all_ready().await;
    assert!(http(&cluster, follower, &get("/readyz")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn http_connection_with_unfinished_headers_times_out() {
    let mut cluster = Cluster::empty();
    let mut settings = member_settings(1, 1, 1);
    settings.limits.handshake_deadline_ms = 300;
    cluster.add(settings, Disk::memory());
    cluster.start(1).await;
    let mut io = cluster.network.connect(&http_address(1)).await.expect("connects");
    io.write_all(b"GET /livez HTTP/1.1\r\nHost: node\r\nX: ").await.expect("more than a first few bytes");
    let mut response = Vec::new();
    let closed = tokio::time::timeout(WAIT_MAX, io.read_to_end(&mut response)).await.expect("in time");
    assert!(closed.is_err() || !response.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&response));
    assert!(http(&cluster, 1, &get("/livez")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn grpc_health_follows_readiness() {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;
    let mut cluster = cluster_of_three().await;
    let check = async |cluster: &Cluster| {
        let request = tonic_health::pb::HealthCheckRequest { service: String::new() };
        HealthClient::new(cluster.channel(1)).check(request).await.expect("a response").into_inner().status()
    };
    eventually("it serves", async || (check(&cluster).await == ServingStatus::Serving).then_some(())).await;
    for id in [2, 3] {
        cluster.kill(id);
    }
    eventually("it does not", async || (check(&cluster).await == ServingStatus::NotServing).then_some(())).await;
}

#[tokio::test]
async fn metrics_have_the_names_that_dashboards_use() {
    let cluster = cluster_of_three_with(slow_elections).await;
    for number in 1..=3 {
        cluster.write("account-1", number, b"x").await;
    }
    cluster.payloads(1, "account-1").await;
    let leader = cluster.leader(0).await;
    let text = eventually("the events are counted", async || {
        let text = http(&cluster, leader, &get("/metrics")).await;
        text.contains("cairn_append_events_total{shard=\"0\"} 3").then_some(text)
    })
    .await;
    for name in [
        "cairn_append_duration_seconds_bucket",
        "cairn_append_events_total",
        "cairn_append_conflicts_total",
        "cairn_append_failed_total{shard=\"0\"} 0",
        "cairn_fenced_writes_total",
        "cairn_sync_duration_seconds_bucket",
        "cairn_raft_term",
        "cairn_raft_is_leader{shard=\"0\"} 1",
        "cairn_raft_committed_index",
        "cairn_raft_applied_index",
        "cairn_raft_leader_changes_total",
        "cairn_replication_lag_entries",
        "cairn_recovery_duration_seconds",
        "cairn_scrubs_total",
        "cairn_uptime_seconds",
        "cairn_disk_free_bytes",
        "cairn_journals_to_reclaim",
        "cairn_events_without_blocks",
        "cairn_read_only 0",
        "cairn_corruption_detected_total 0",
        "cairn_grpc_requests_total{code=\"Ok\",method=\"Journal/Write\"}",
    ] {
        assert!(text.contains(name), "{name} is missing in:\n{text}");
    }
    assert!(!text.contains("account-1"), "no persistence id is a label");
}

#[tokio::test]
async fn events_count_only_on_the_leader_and_is_leader_requires_a_quorum() {
    let mut cluster = cluster_of_three_with(slow_elections).await;
    let leader = cluster.leader(0).await;
    let reports = async |cluster: &Cluster, node, name, value: u64| {
        let line = format!("{name}{{shard=\"0\"}} {value}\n");
        http(cluster, node, &get("/metrics")).await.contains(&line).then_some(())
    };
    cluster.write("account-1", 1, b"x").await;
    let applied = cluster.node(leader).status()[0].applied.expect("it has applied the write");
    eventually("the leader counts it", async || reports(&cluster, leader, "cairn_append_events_total", 1).await).await;
    for follower in [leader % 3 + 1, (leader + 1) % 3 + 1] {
        eventually("its metrics were updated", async || reports(&cluster, follower, "cairn_raft_applied_index", applied).await)
            .await;
        assert!(reports(&cluster, follower, "cairn_append_events_total", 0).await.is_some());
        assert!(reports(&cluster, leader, "cairn_raft_is_leader", 1).await.is_some());
        cluster.kill(follower);
    }
    eventually("it has no quorum", async || reports(&cluster, leader, "cairn_raft_is_leader", 0).await).await;
}

#[tokio::test]
async fn former_leader_resets_its_lag_gauges() {
    let mut cluster = cluster_of_three().await;
    let old = cluster.leader(0).await;
    let (gone, new) = (old % 3 + 1, (old + 1) % 3 + 1);
    cluster.kill(gone);
    for number in 1..=20 {
        cluster.write("account-1", number, b"x").await;
    }
    let lag = format!("cairn_replication_lag_entries{{node=\"{gone}\",shard=\"0\"}} ");
    let reports = async |value: fn(&str) -> bool| {
        let text = http(&cluster, old, &get("/metrics")).await;
        text.lines().find_map(|line| line.strip_prefix(&lag)).is_some_and(value).then_some(())
    };
    eventually("the leader reports the lag", async || reports(|lag| lag != "0").await).await;
    let request = v1::TransferLeaderRequest { shard: Some(0), node_id: new };
    cluster.admin(old).transfer_leader(request).await.expect("transfers leadership");
    eventually("the gauge is reset", async || reports(|lag| lag == "0").await).await;
}

/// Scripts match the first word.
fn reports_read_only(not_ready: &[String]) -> bool {
    not_ready.iter().any(|reason| reason.starts_with("read_only "))
}

#[tokio::test]
async fn full_leader_transfers_leadership_and_writes_continue() {
    let cluster = cluster_of_three().await;
    let leader = cluster.leader(0).await;
    set_free_space(&cluster, leader, FULL);
    eventually("another node leads", async || {
        let now = cluster.leader(0).await;
        (now != leader).then_some(())
    })
    .await;
    assert_eq!(cluster.write("account-1", 1, b"x").await.highest, 1);
    eventually("it reports read_only", async || {
        let status = cluster.status(leader).await;
        (status.read_only && reports_read_only(&status.not_ready)).then_some(())
    })
    .await;
    set_free_space(&cluster, leader, PLENTY);
    eventually("it clears by itself", async || (!cluster.status(leader).await.read_only).then_some(())).await;
}

/// Writes events after `number` until the cluster is read-only, which takes a disk poll on every node. Returns the last number
/// written.
async fn write_until_read_only(cluster: &Cluster, mut number: i64) -> i64 {
    eventually("writes are rejected", async || {
        let leader = cluster.leader(0).await;
        match cluster.journal(leader).write(write_request("account-1", number + 1, b"x")).await {
            Ok(_) => {
                number += 1;
                None
            }
            Err(status) => {
                let failure = v1::Failure::from_status(&status).expect("a failure");
                (failure.reason() == Reason::ReadOnly).then_some(())
            }
        }
    })
    .await;
    number
}

#[tokio::test]
async fn without_a_quorum_with_space_writes_fail_but_deletions_and_reads_work() {
    let cluster = cluster_of_three().await;
    for number in 1..=5 {
        cluster.write("account-1", number, b"x").await;
    }
    for id in [1, 2, 3] {
        set_free_space(&cluster, id, FULL);
    }
    let number = write_until_read_only(&cluster, 5).await;
    assert_eq!(cluster.payloads(1, "account-1").await.len() as i64, number);
    let delete = v1::DeleteToRequest {
        persistence_id: "account-1".into(),
        to: 3,
        permanent: true,
        writer_id: "writer".into(),
        epoch: None,
        revisions: None,
    };
    eventually("deletions work", async || {
        let leader = cluster.leader(0).await;
        cluster.journal(leader).delete_to(delete.clone()).await.ok().map(|_| ())
    })
    .await;
    let withdraw = v1::WithdrawRequest { persistence_id: "account-1".into(), save_id: vec![1; 16].into() };
    eventually("upload aborts work", async || cluster.snapshots(cluster.leader(0).await).withdraw(withdraw.clone()).await.ok())
        .await;
    for id in [1, 2, 3] {
        set_free_space(&cluster, id, PLENTY);
    }
    eventually("writes work again", async || {
        let leader = cluster.leader(0).await;
        cluster.journal(leader).write(write_request("account-1", number + 1, b"x")).await.ok().map(|_| ())
    })
    .await;
}

#[tokio::test]
async fn deleting_events_on_a_nearly_full_disk_makes_it_writable_again() {
    const MIB: u64 = 1024 * 1024;
    static EVENT: [u8; 64 * 1024] = [7; 64 * 1024];
    let folder = tempfile::tempdir().expect("a folder");
    let mut cluster = Cluster::empty();
    let mut settings = member_settings(1, 1, 1);
    settings.storage.memtable_bytes = Some(2 << 20);
    (settings.disk.read_only_below_bytes, settings.disk.writable_above_bytes) = (100 * MIB, 106 * MIB);
    settings.disk.check_interval_ms = 20;
    cluster.add(settings, Disk::Files { dir: folder.path().to_owned() });
    set_free_space(&cluster, 1, 130 * MIB);
    cluster.start(1).await;
    cluster.all_ready().await;
    // Both journals are in every file, so the kept events must be rewritten before space is reclaimed.
    let mut number = 0;
    let refused = loop {
        number += 1;
        assert!(number < 1_000, "the disk is full by now");
        let mut journal = cluster.journal(1);
        let old = journal.write(write_request("old", number, &EVENT)).await;
        if let Err(refused) = old.and(journal.write(write_request("kept", number, &EVENT)).await) {
            break refused;
        }
    };
    assert_eq!(v1::Failure::from_status(&refused).expect("a failure").reason(), Reason::ReadOnly);
    let delete = v1::DeleteToRequest { persistence_id: "old".into(), to: i64::MAX, permanent: true, ..Default::default() };
    cluster.journal(1).delete_to(delete).await.expect("deletions work");
    eventually("writes work again", async || cluster.journal(1).write(write_request("new", 1, b"x")).await.ok().map(|_| ()))
        .await;
    assert!(cluster.payloads(1, "kept").await.len() as i64 >= number - 1);
}

#[tokio::test]
async fn full_node_that_becomes_leader_rejects_writes_before_its_next_poll() {
    let mut cluster = cluster_of_three_with(|settings| settings.disk.check_interval_ms = 2_000).await;
    for id in [1, 2, 3] {
        set_free_space(&cluster, id, FULL);
    }
    for id in [1, 2, 3] {
        eventually("it has polled its disk", async || cluster.status(id).await.read_only.then_some(())).await;
    }
    let old = cluster.leader(0).await;
    cluster.kill(old);
    assert_eq!(write_until_read_only(&cluster, 0).await, 0);
}

#[tokio::test]
async fn new_leader_with_two_full_followers_rejects_writes_before_its_next_poll() {
    let interval = Duration::from_millis(1_000);
    let cluster = cluster_of_three_with(|settings| settings.disk.check_interval_ms = interval.as_millis() as u64).await;
    for id in [1, 2, 3] {
        set_free_space(&cluster, id, FULL);
    }
    for id in [1, 2, 3] {
        eventually("it has polled its disk", async || cluster.status(id).await.read_only.then_some(())).await;
    }
    // Waits until each node has probed the others.
    tokio::time::sleep(interval * 2).await;
    let with_space = cluster.follower(0).await;
    set_free_space(&cluster, with_space, PLENTY);
    let transferred = async {
        eventually("it has polled again", async || (!cluster.status(with_space).await.read_only).then_some(())).await;
        let to_it = v1::TransferLeaderRequest { shard: Some(0), node_id: with_space };
        eventually("it becomes leader", async || cluster.admin(with_space).transfer_leader(to_it).await.ok()).await;
    };
    let refused_all_along = eventually("it leads", async || {
        assert_eq!(write_until_read_only(&cluster, 0).await, 0);
        (cluster.leader(0).await == with_space).then_some(())
    });
    tokio::join!(transferred, refused_all_along);
    assert_eq!(write_until_read_only(&cluster, 0).await, 0);
}

#[tokio::test]
async fn leader_with_two_full_followers_is_read_only_and_not_ready() {
    let cluster = cluster_of_three().await;
    let leader = cluster.leader(0).await;
    for id in [1, 2, 3] {
        if id != leader {
            set_free_space(&cluster, id, FULL);
        }
    }
    let number = write_until_read_only(&cluster, 0).await;
    eventually("the leader reports read_only", async || {
        let leader = cluster.leader(0).await;
        let is_reported = reports_read_only(&cluster.node(leader).not_ready());
        (cluster.members[&leader].free_space.load(Ordering::Relaxed) != FULL && is_reported).then_some(())
    })
    .await;
    for id in [1, 2, 3] {
        set_free_space(&cluster, id, PLENTY);
    }
    cluster.all_ready().await;
    // Ready implies writable.
    let leader = cluster.leader(0).await;
    cluster.journal(leader).write(write_request("account-1", number + 1, b"x")).await.expect("is taken");
}

#[tokio::test]
async fn failed_fsync_stops_the_node_and_the_others_continue() {
    let mut cluster = cluster_of_three().await;
    cluster.write("account-1", 1, b"x").await;
    let follower = cluster.follower(0).await;
    let fs = cluster.members[&follower].memory_fs();
    fs.fail_sync_after(0);
    for number in 2..=5 {
        cluster.write("account-1", number, b"x").await;
    }
    let failed = tokio::time::timeout(WAIT_MAX, cluster.node(follower).failed()).await.expect("it reports a fatal error");
    tracing::info!(%failed, "failed as expected");
    eventually("it is not ready", async || cluster.node(follower).not_ready().contains(&"failed".to_owned()).then_some(())).await;
    cluster.kill(follower);
    cluster.start(follower).await;
    cluster.all_ready().await;
    assert_eq!(cluster.payloads(follower, "account-1").await.len(), 5);
}

#[tokio::test]
async fn node_restored_from_an_older_copy_fails_and_is_quarantined() {
    // Only the leader that received its later acknowledgements can detect the rollback.
    let mut cluster = cluster_of_three_with(slow_elections).await;
    cluster.write("account-1", 1, b"one").await;
    let old = cluster.follower(0).await;
    eventually("it has the event", async || (cluster.payloads(old, "account-1").await.len() == 1).then_some(())).await;
    let fs = cluster.members[&old].memory_fs();
    let copy = fs.duplicate();
    for number in 2..=10 {
        cluster.write("account-1", number, b"more").await;
    }
    cluster.wait_until_replicated(old, 0).await;
    cluster.kill(old);
    let Disk::Memory { fs, .. } = &mut cluster.member(old).disk else { panic!("in memory") };
    *fs = copy;
    cluster.start(old).await;
    let failed = tokio::time::timeout(WAIT_MAX, cluster.node(old).failed()).await.expect("in time");
    assert!(failed.to_string().contains("older copy"), "{failed}");
    cluster.kill(old);
    let refused = cluster.try_start(old).await.expect_err("it is quarantined");
    assert!(matches!(refused, StartError::Quarantined { .. }) && refused.to_string().contains("older copy"), "{refused}");
    cluster.write("account-1", 11, b"the others go on").await;
}

#[tokio::test(start_paused = true)]
async fn read_only_clears_promptly_during_a_leadership_transfer() {
    let mut cluster = Cluster::on_test_runtime(3, 8, |settings| settings.disk.check_interval_ms = 20);
    cluster.start_all().await;
    eventually("node 1 leads its share", async || (cluster.node(1).leads().len() > 1).then_some(())).await;
    let led = cluster.node(1).leads().len();
    // No node can take over, because votes wait for the disk.
    for id in [2, 3] {
        let fs = cluster.members[&id].memory_fs();
        fs.hold_syncs(true);
    }
    set_free_space(&cluster, 1, FULL);
    eventually("it is read-only", async || cluster.status(1).await.read_only.then_some(())).await;
    set_free_space(&cluster, 1, PLENTY);
    let start_time = tokio::time::Instant::now();
    eventually("it is not any more", async || (!cluster.status(1).await.read_only).then_some(())).await;
    assert!(
        start_time.elapsed() < Duration::from_millis(1_500),
        "after {:?}, with {led} shards to transfer",
        start_time.elapsed()
    );
}

async fn fill_disk(cluster: &Cluster, id: u64) {
    set_free_space(cluster, id, FULL);
    eventually("it has polled its disk", async || cluster.status(id).await.read_only.then_some(())).await;
}

#[tokio::test]
async fn removal_is_rejected_if_too_few_remaining_nodes_have_space() {
    let cluster = cluster_of_three().await;
    fill_disk(&cluster, 2).await;
    let remove = async |node_id| until_final(async || cluster.admin(2).remove(v1::RemoveRequest { node_id }).await).await;
    let refused = remove(3).await.expect_err("only one of two would have free space");
    assert!(refused.message().contains("the disk of node 2 is nearly full"), "{refused}");
    remove(2).await.expect("the other two have free space");
}

#[tokio::test]
async fn full_node_is_not_added_if_writes_would_need_its_vote() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    cluster.add(joining_settings(2, 1), Disk::memory());
    start_probed(&mut cluster, 2).await;
    fill_disk(&cluster, 2).await;
    let replace = v1::ReplaceRequest { node_id: 1, peer_address: peer_address(2) };
    for refused in [cluster.admin(1).add(add(2)).await, cluster.admin(1).replace(replace).await] {
        assert!(
            refused.as_ref().is_err_and(|status| status.message().contains("the disk of node 2 is nearly full")),
            "{refused:?}"
        );
        assert_eq!(reason(refused), Reason::Unsafe);
    }
    cluster.write("account-1", 1, b"x").await;
}

#[tokio::test]
async fn node_that_fills_up_while_catching_up_is_not_promoted() {
    let mut cluster = Cluster::bootstrap(1, 1).await;
    cluster.add(joining_settings(2, 1), Disk::memory());
    start_probed(&mut cluster, 2).await;
    cluster.hold_syncs(&[2]);
    let mut admin = cluster.admin(1);
    let running_full = async {
        eventually("it is a learner", async || (cluster.status(1).await.nodes.len() == 2).then_some(())).await;
        fill_disk(&cluster, 2).await;
        cluster.hold_syncs(&[]);
    };
    let (added, ()) = tokio::join!(admin.add(add(2)), running_full);
    assert_eq!(reason(added), Reason::Unknown, "partially applied");
    assert_eq!(cluster.status(1).await.shard_states[0].voters, [1]);
}
