//! What operators see: health, metrics, and disks that fill up.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_api::v1::{self, Reason};
use cairn_node::{DiskSettings, DuplexNetwork, Network, Settings, StartError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;

use crate::common::{self, Cluster, Disk, eventually, founder_settings, get, http, http_address, http_over, write_request};
use crate::membership::{add, at_last};

/// Free bytes of a disk that is nearly full, and of one that is not.
pub const FULL: u64 = 1024;
const ROOMY: u64 = 1 << 40;

async fn cluster_of_three() -> Cluster {
    cluster_of_three_with(|_| {}).await
}

async fn cluster_of_three_with(change: impl Fn(&mut Settings)) -> Cluster {
    let change = |settings: &mut Settings| {
        settings.disk.check_interval_ms = 20;
        change(settings);
    };
    Cluster::of_founders_with(3, 1, |_| Disk::memory(), change).await
}

pub fn set_room(cluster: &Cluster, id: u64, bytes: u64) {
    cluster.members[&id].room.store(bytes, Ordering::Relaxed);
}

#[tokio::test]
async fn a_ready_node_says_so_and_one_without_a_leader_says_why_not() {
    let mut cluster = cluster_of_three().await;
    assert!(http(&cluster, 1, &get("/livez")).await.starts_with("HTTP/1.1 200"));
    assert!(http(&cluster, 1, &get("/readyz")).await.starts_with("HTTP/1.1 200"));
    for id in [2, 3] {
        cluster.kill(id);
    }
    eventually("it is not ready", async || {
        let answer = http(&cluster, 1, &get("/readyz")).await;
        (answer.starts_with("HTTP/1.1 503") && answer.contains("no_leader")).then_some(())
    })
    .await;
    assert!(http(&cluster, 1, &get("/livez")).await.starts_with("HTTP/1.1 200"), "it lives");
    assert!(http(&cluster, 1, &get("/nothing")).await.starts_with("HTTP/1.1 404"));
}

/// What stands behind a reason in `/readyz`, if the node listens and gives that reason.
async fn reason_behind(network: &DuplexNetwork, id: u64, reason: &str) -> Option<String> {
    let answer = http_over(network.connect(&http_address(id)).await.ok()?, &get("/readyz")).await;
    let found = answer.lines().find_map(|line| line.strip_prefix(reason)).map(str::to_owned)?;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    Some(found)
}

#[tokio::test]
async fn a_node_that_applies_its_log_again_says_how_far_it_is() {
    const JOURNALS: i64 = 50;
    let mut cluster = Cluster::of_founders(1, 1).await;
    for journal in 1..=JOURNALS {
        cluster.write(&format!("journal-{journal}"), 1, b"x").await;
    }
    cluster.kill(1);
    // Each journal is looked up in the tables as its event is applied: the node goes on by as many as the test lets pass.
    let allowed = Arc::clone(&cluster.members[&1].jobs_allowed);
    allowed.forget_permits(Semaphore::MAX_PERMITS);
    set_room(&cluster, 1, ROOMY);
    let network = cluster.network.clone();
    let watching = async {
        eventually("it is in the middle", async || {
            // One at a time: while a busy machine still opens the node, this asks often.
            if allowed.available_permits() == 0 {
                allowed.add_permits(1);
            }
            let percent = reason_behind(&network, 1, "recovering ").await?;
            let percent: u8 = percent.strip_suffix('%').expect("a part of a hundred").parse().expect("a number");
            (1..100).contains(&percent).then_some(())
        })
        .await;
        let metrics = http_over(network.connect(&http_address(1)).await.expect("it listens"), &get("/metrics")).await;
        assert!(metrics.contains(&format!("cairn_disk_free_bytes {ROOMY}\n")), "the disk is looked at first");
        allowed.add_permits(Semaphore::MAX_PERMITS / 2);
    };
    tokio::join!(cluster.start(1), watching);
    cluster.all_ready().await;
    assert!(http(&cluster, 1, &get("/readyz")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn events_from_before_a_restart_do_not_count_as_new_writes() {
    let mut cluster = Cluster::of_founders(1, 1).await;
    cluster.write("account-1", 1, b"x").await;
    cluster.node(1).shutdown().await;
    let status = cluster.node(1).status().remove(0);
    assert_eq!(status.flushed, status.applied, "a stop leaves the next start nothing to apply");
    cluster.kill(1);
    cluster.start(1).await;
    cluster.all_ready().await;
    assert!(http(&cluster, 1, &get("/metrics")).await.contains("cairn_append_events_total{shard=\"0\"} 0\n"));
}

#[tokio::test]
async fn a_node_whose_disk_hangs_is_not_ready_until_it_goes_on() {
    let cluster = Cluster::of_founders(1, 1).await;
    let Disk::Memory { fs, .. } = cluster.members[&1].disk.clone() else { unreachable!("as it was made") };
    fs.hold_syncs(true);
    let watching = async {
        eventually("it says so", async || reason_behind(&cluster.network, 1, "disk_hangs").await).await;
        fs.hold_syncs(false);
    };
    tokio::join!(cluster.write("account-1", 1, b"x"), watching);
    cluster.all_ready().await;
}

/// Whoever upgrades would stop the next one, and nothing would be committed until this one has them.
#[tokio::test]
async fn a_node_that_comes_back_is_not_ready_before_it_has_what_was_written_meanwhile_however_little_that_is() {
    let mut cluster = cluster_of_three_with(|settings| {
        common::calm(settings);
        settings.raft.log_keep_entries = 0;
        settings.storage.memtable_bytes = 64 * 1024;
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
    // The checkpoint has to be read from the leader's tables.
    let held = cluster.members[&leader].jobs_allowed.forget_permits(Semaphore::MAX_PERMITS);
    cluster.start(away).await;
    let entries = eventually("it says so", async || reason_behind(&cluster.network, away, "lagging (shard 0, ").await).await;
    assert!(u64::try_from(number).expect("is positive") < 4_000, "{entries}: too few to count");
    cluster.members[&leader].jobs_allowed.add_permits(held);
    cluster.all_ready().await;
}

#[tokio::test]
async fn a_replica_that_is_far_behind_says_by_how_much() {
    const LAG_MAX: u64 = 50;
    let cluster = cluster_of_three_with(|settings| {
        common::calm(settings);
        settings.raft.lag_entries_max = LAG_MAX;
    })
    .await;
    let (leader, follower) = (cluster.leader(0).await, cluster.follower(0).await);
    let allowed = &cluster.members[&follower].jobs_allowed;
    let held = allowed.forget_permits(Semaphore::MAX_PERMITS);
    // Each journal is looked up in the tables first, which this replica cannot do now.
    for number in 1..=2 * LAG_MAX {
        let write = write_request(&format!("journal-{number}"), 1, b"x");
        cluster.journal(leader).write(write).await.expect("two of three are enough");
    }
    let entries = eventually("it says so", async || reason_behind(&cluster.network, follower, "lagging (shard 0, ").await).await;
    let entries: u64 = entries.strip_suffix(" entries)").expect("a number of entries").parse().expect("a number");
    assert!(entries > LAG_MAX, "{entries}");
    allowed.add_permits(held);
    cluster.all_ready().await;
    assert!(http(&cluster, follower, &get("/readyz")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_connection_that_never_ends_its_headers_is_closed_after_its_time() {
    let mut cluster = Cluster::of_nobody();
    let mut settings = founder_settings(1, 1, 1);
    settings.limits.handshake_deadline_ms = 300;
    cluster.enlist(settings, Disk::memory());
    cluster.start(1).await;
    let mut io = cluster.network.connect(&http_address(1)).await.expect("connects");
    io.write_all(b"GET /livez HTTP/1.1\r\nHost: node\r\nX: ").await.expect("more than a first few bytes");
    let mut answer = Vec::new();
    let closed = tokio::time::timeout(common::WAIT_MAX, io.read_to_end(&mut answer)).await.expect("in time");
    assert!(closed.is_err() || !answer.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&answer));
    assert!(http(&cluster, 1, &get("/livez")).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn grpc_health_follows_readiness() {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;
    let mut cluster = cluster_of_three().await;
    let check = async |cluster: &Cluster| {
        let request = tonic_health::pb::HealthCheckRequest { service: String::new() };
        HealthClient::new(cluster.channel(1)).check(request).await.expect("an answer").into_inner().status()
    };
    eventually("it serves", async || (check(&cluster).await == ServingStatus::Serving).then_some(())).await;
    for id in [2, 3] {
        cluster.kill(id);
    }
    eventually("it does not", async || (check(&cluster).await == ServingStatus::NotServing).then_some(())).await;
}

#[tokio::test]
async fn metrics_carry_the_names_that_dashboards_use() {
    let cluster = cluster_of_three_with(common::calm).await;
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
        "cairn_read_only 0",
        "cairn_corruption_detected_total 0",
        "cairn_grpc_requests_total{code=\"Ok\",method=\"Journal/Write\"}",
    ] {
        assert!(text.contains(name), "{name} is missing in:\n{text}");
    }
    assert!(!text.contains("account-1"), "no persistence id is a label");
}

#[tokio::test]
async fn over_all_nodes_each_event_counts_once_and_a_leader_only_while_it_has_a_quorum() {
    let mut cluster = cluster_of_three_with(common::calm).await;
    let leader = cluster.leader(0).await;
    let says = async |cluster: &Cluster, node, name, value: u64| {
        let line = format!("{name}{{shard=\"0\"}} {value}\n");
        http(cluster, node, &get("/metrics")).await.contains(&line).then_some(())
    };
    cluster.write("account-1", 1, b"x").await;
    let applied = cluster.node(leader).status()[0].applied.expect("it has applied the write");
    eventually("the leader counts it", async || says(&cluster, leader, "cairn_append_events_total", 1).await).await;
    for follower in [leader % 3 + 1, (leader + 1) % 3 + 1] {
        eventually("it has looked since", async || says(&cluster, follower, "cairn_raft_applied_index", applied).await).await;
        assert!(says(&cluster, follower, "cairn_append_events_total", 0).await.is_some());
        assert!(says(&cluster, leader, "cairn_raft_is_leader", 1).await.is_some());
        cluster.kill(follower);
    }
    eventually("it leads nobody", async || says(&cluster, leader, "cairn_raft_is_leader", 0).await).await;
}

#[tokio::test]
async fn who_leads_no_more_says_of_nobody_that_it_is_behind() {
    let mut cluster = cluster_of_three().await;
    let old = cluster.leader(0).await;
    let (gone, new) = (old % 3 + 1, (old + 1) % 3 + 1);
    cluster.kill(gone);
    for number in 1..=20 {
        cluster.write("account-1", number, b"x").await;
    }
    let lag = format!("cairn_replication_lag_entries{{node=\"{gone}\",shard=\"0\"}} ");
    let says = async |value: fn(&str) -> bool| {
        let text = http(&cluster, old, &get("/metrics")).await;
        text.lines().find_map(|line| line.strip_prefix(&lag)).is_some_and(value).then_some(())
    };
    eventually("the leader says so", async || says(|lag| lag != "0").await).await;
    let request = v1::TransferLeaderRequest { shard: Some(0), node_id: new };
    cluster.admin(old).transfer_leader(request).await.expect("hands over");
    eventually("it says so no more", async || says(|lag| lag == "0").await).await;
}

/// Scripts look for the first word.
fn says_read_only(not_ready: &[String]) -> bool {
    not_ready.iter().any(|reason| reason.starts_with("read_only "))
}

#[tokio::test]
async fn a_leader_whose_disk_fills_hands_over_and_writes_go_on() {
    let cluster = cluster_of_three().await;
    let leader = cluster.leader(0).await;
    set_room(&cluster, leader, FULL);
    eventually("another node leads", async || {
        let now = cluster.leader(0).await;
        (now != leader).then_some(())
    })
    .await;
    assert_eq!(cluster.write("account-1", 1, b"x").await.highest, 1);
    eventually("it says so", async || {
        let status = cluster.status(leader).await;
        (status.read_only && says_read_only(&status.not_ready)).then_some(())
    })
    .await;
    set_room(&cluster, leader, ROOMY);
    eventually("it clears by itself", async || (!cluster.status(leader).await.read_only).then_some(())).await;
}

/// Writes behind event `number` until the cluster is read-only: writes pass until every node has looked. Gives the last number.
async fn write_until_read_only(cluster: &Cluster, mut number: i64) -> i64 {
    eventually("writes are refused", async || {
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
async fn without_a_quorum_of_roomy_nodes_writes_are_refused_and_deletions_and_reads_go_on() {
    let cluster = cluster_of_three().await;
    for number in 1..=5 {
        cluster.write("account-1", number, b"x").await;
    }
    for id in [1, 2, 3] {
        set_room(&cluster, id, FULL);
    }
    let number = write_until_read_only(&cluster, 5).await;
    assert_eq!(cluster.payloads(1, "account-1").await.len() as i64, number);
    let delete = v1::DeleteToRequest {
        persistence_id: "account-1".into(),
        to: 3,
        permanent: true,
        writer_id: "writer".into(),
        epoch: None,
    };
    eventually("deletions work", async || {
        let leader = cluster.leader(0).await;
        cluster.journal(leader).delete_to(delete.clone()).await.ok().map(|_| ())
    })
    .await;
    let withdraw = v1::WithdrawRequest { persistence_id: "account-1".into(), save_id: vec![1; 16].into() };
    eventually("withdrawals work", async || cluster.snapshots(cluster.leader(0).await).withdraw(withdraw.clone()).await.ok())
        .await;
    for id in [1, 2, 3] {
        set_room(&cluster, id, ROOMY);
    }
    eventually("writes work again", async || {
        let leader = cluster.leader(0).await;
        cluster.journal(leader).write(write_request("account-1", number + 1, b"x")).await.ok().map(|_| ())
    })
    .await;
}

#[tokio::test]
async fn who_deletes_events_on_a_nearly_full_disk_gets_room_to_write_again() {
    const MIB: u64 = 1024 * 1024;
    static EVENT: [u8; 64 * 1024] = [7; 64 * 1024];
    let folder = tempfile::tempdir().expect("a folder");
    let mut cluster = Cluster::of_nobody();
    let mut settings = founder_settings(1, 1, 1);
    settings.storage.memtable_bytes = 2 << 20;
    settings.disk = DiskSettings { read_only_below_bytes: 100 * MIB, writable_above_bytes: 106 * MIB, check_interval_ms: 20 };
    cluster.enlist(settings, Disk::Files { dir: folder.path().to_owned() });
    set_room(&cluster, 1, 130 * MIB);
    cluster.start(1).await;
    cluster.all_ready().await;
    // Both journals are in each of the tables' files: what stays has to be written anew before what goes is given back.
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
async fn a_nearly_full_node_that_comes_to_lead_takes_no_write_before_its_next_look() {
    let mut cluster = cluster_of_three_with(|settings| settings.disk.check_interval_ms = 2_000).await;
    for id in [1, 2, 3] {
        set_room(&cluster, id, FULL);
    }
    for id in [1, 2, 3] {
        eventually("it has looked", async || cluster.status(id).await.read_only.then_some(())).await;
    }
    let old = cluster.leader(0).await;
    cluster.kill(old);
    assert_eq!(write_until_read_only(&cluster, 0).await, 0);
}

#[tokio::test]
async fn a_roomy_node_that_comes_to_lead_beside_two_full_ones_takes_no_write_before_its_next_look() {
    let interval = Duration::from_millis(1_000);
    let cluster = cluster_of_three_with(|settings| settings.disk.check_interval_ms = interval.as_millis() as u64).await;
    for id in [1, 2, 3] {
        set_room(&cluster, id, FULL);
    }
    for id in [1, 2, 3] {
        eventually("it has looked", async || cluster.status(id).await.read_only.then_some(())).await;
    }
    // Until each has heard of the others.
    tokio::time::sleep(interval * 2).await;
    let roomy = cluster.follower(0).await;
    set_room(&cluster, roomy, ROOMY);
    let handed_over = async {
        eventually("it has looked again", async || (!cluster.status(roomy).await.read_only).then_some(())).await;
        let to_it = v1::TransferLeaderRequest { shard: Some(0), node_id: roomy };
        eventually("it is handed the shard", async || cluster.admin(roomy).transfer_leader(to_it).await.ok()).await;
    };
    let refused_all_along = eventually("it leads", async || {
        assert_eq!(write_until_read_only(&cluster, 0).await, 0);
        (cluster.leader(0).await == roomy).then_some(())
    });
    tokio::join!(handed_over, refused_all_along);
    assert_eq!(write_until_read_only(&cluster, 0).await, 0);
}

#[tokio::test]
async fn a_roomy_leader_with_two_full_followers_takes_no_writes_and_is_not_ready_until_it_does() {
    let cluster = cluster_of_three().await;
    let leader = cluster.leader(0).await;
    for id in [1, 2, 3] {
        if id != leader {
            set_room(&cluster, id, FULL);
        }
    }
    let number = write_until_read_only(&cluster, 0).await;
    eventually("the leader says so", async || {
        let leader = cluster.leader(0).await;
        let is_told = says_read_only(&cluster.node(leader).not_ready());
        (cluster.members[&leader].room.load(Ordering::Relaxed) != FULL && is_told).then_some(())
    })
    .await;
    for id in [1, 2, 3] {
        set_room(&cluster, id, ROOMY);
    }
    cluster.all_ready().await;
    // Ready means that it takes writes.
    let leader = cluster.leader(0).await;
    cluster.journal(leader).write(write_request("account-1", number + 1, b"x")).await.expect("is taken");
}

#[tokio::test]
async fn a_failed_sync_ends_the_node_and_the_others_go_on() {
    let mut cluster = cluster_of_three().await;
    cluster.write("account-1", 1, b"x").await;
    let follower = cluster.follower(0).await;
    let Disk::Memory { fs, .. } = &cluster.members[&follower].disk else { panic!("in memory") };
    fs.fail_sync_after(0);
    for number in 2..=5 {
        cluster.write("account-1", number, b"x").await;
    }
    let failed = tokio::time::timeout(common::WAIT_MAX, cluster.node(follower).failed()).await.expect("it says so");
    tracing::info!(%failed, "as it should");
    eventually("it is not ready", async || cluster.node(follower).not_ready().contains(&"failed".to_owned()).then_some(())).await;
    cluster.kill(follower);
    cluster.start(follower).await;
    cluster.all_ready().await;
    assert_eq!(cluster.payloads(follower, "account-1").await.len(), 5);
}

#[tokio::test]
async fn a_node_on_an_older_copy_of_its_files_fails_and_its_directory_is_refused_from_then_on() {
    // Only the leader that heard it acknowledge more knows better.
    let mut cluster = cluster_of_three_with(common::calm).await;
    cluster.write("account-1", 1, b"one").await;
    let old = cluster.follower(0).await;
    eventually("it has the event", async || (cluster.payloads(old, "account-1").await.len() == 1).then_some(())).await;
    let Disk::Memory { fs, .. } = &cluster.members[&old].disk else { panic!("a disk in memory") };
    let copy = fs.duplicate();
    for number in 2..=10 {
        cluster.write("account-1", number, b"more").await;
    }
    cluster.until_known_to_have_all(old, 0).await;
    cluster.kill(old);
    let Disk::Memory { fs, .. } = &mut cluster.members.get_mut(&old).expect("is enlisted").disk else { panic!("in memory") };
    *fs = copy;
    cluster.start(old).await;
    let failed = tokio::time::timeout(common::WAIT_MAX, cluster.node(old).failed()).await.expect("in time");
    assert!(failed.to_string().contains("older copy"), "{failed}");
    cluster.kill(old);
    let refused = cluster.try_start(old).await.expect_err("it is condemned");
    assert!(matches!(refused, StartError::Condemned { .. }) && refused.to_string().contains("older copy"), "{refused}");
    cluster.write("account-1", 11, b"the others go on").await;
}

#[tokio::test]
async fn a_disk_that_has_room_again_takes_writes_at_once_also_while_leadership_is_handed_over() {
    let mut cluster = Cluster::of_nobody();
    for id in 1..=3 {
        let mut settings = founder_settings(id, 3, 8);
        settings.disk.check_interval_ms = 20;
        cluster.enlist(settings, Disk::memory());
        cluster.start(id).await;
    }
    cluster.all_ready().await;
    eventually("node 1 leads its share", async || (cluster.node(1).leads().len() > 1).then_some(())).await;
    let led = cluster.node(1).leads().len();
    // Nobody takes over: a vote waits for the disk.
    for id in [2, 3] {
        let Disk::Memory { fs, .. } = &cluster.members[&id].disk else { unreachable!("as it was made") };
        fs.hold_syncs(true);
    }
    set_room(&cluster, 1, FULL);
    eventually("it is read-only", async || cluster.status(1).await.read_only.then_some(())).await;
    set_room(&cluster, 1, ROOMY);
    let begun = tokio::time::Instant::now();
    eventually("it is not any more", async || (!cluster.status(1).await.read_only).then_some(())).await;
    assert!(begun.elapsed() < Duration::from_millis(1_500), "after {:?}, with {led} shards to hand over", begun.elapsed());
}

async fn fill_disk(cluster: &Cluster, id: u64) {
    set_room(cluster, id, FULL);
    eventually("it has looked", async || cluster.status(id).await.read_only.then_some(())).await;
}

#[tokio::test]
async fn a_node_is_not_removed_where_too_few_of_the_rest_have_room() {
    let cluster = cluster_of_three().await;
    fill_disk(&cluster, 2).await;
    let remove = async |node_id| at_last(async || cluster.admin(2).remove(v1::RemoveRequest { node_id }).await).await;
    let refused = remove(3).await.expect_err("one of two would have room");
    assert!(refused.message().contains("the disk of node 2 is nearly full"), "{refused}");
    remove(2).await.expect("the other two have room");
}

#[tokio::test]
async fn a_new_node_without_room_gets_no_vote_that_writes_would_need() {
    let mut cluster = Cluster::of_founders(1, 1).await;
    cluster.enlist(common::joining_settings(2, 1), Disk::memory());
    cluster.start(2).await;
    fill_disk(&cluster, 2).await;
    let replace = v1::ReplaceRequest { node_id: 1, peer_address: common::peer_address(2) };
    for refused in [cluster.admin(1).add(add(2)).await, cluster.admin(1).replace(replace).await] {
        assert!(
            refused.as_ref().is_err_and(|status| status.message().contains("the disk of node 2 is nearly full")),
            "{refused:?}"
        );
        assert_eq!(common::reason(refused), Reason::Unsafe);
    }
    cluster.write("account-1", 1, b"x").await;
}

#[tokio::test]
async fn a_new_node_whose_disk_runs_full_while_it_catches_up_stays_without_a_vote() {
    let mut cluster = Cluster::of_founders(1, 1).await;
    cluster.enlist(common::joining_settings(2, 1), Disk::memory());
    cluster.start(2).await;
    cluster.hold_syncs(&[2]);
    let mut admin = cluster.admin(1);
    let running_full = async {
        eventually("it follows", async || (cluster.status(1).await.nodes.len() == 2).then_some(())).await;
        fill_disk(&cluster, 2).await;
        cluster.hold_syncs(&[]);
    };
    let (added, ()) = tokio::join!(admin.add(add(2)), running_full);
    assert_eq!(common::reason(added), Reason::Unknown, "half done");
    assert_eq!(cluster.status(1).await.shard_states[0].voters, [1]);
}
