//! Embedded nodes, on files and in memory, used through the real client without opening a port. Also covers lost and corrupt
//! files.

use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_client::Cairn;
use cairn_node::{Components, Node, Settings, StartError};
use cairn_storage::{FjallEngine, FjallSettings};
use cairn_testkit::{
    Cluster, Disk, client_address, client_of, eventually, get, http, joining_settings, local, member_settings, payload, payloads,
    peer_address, replay_request, strong, timed,
};

#[tokio::test]
async fn embedded_node_works_in_memory() {
    let node = Node::embedded(None).await.expect("starts");
    let cairn = client_of(&node).await;
    let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
    writer.append("opened").await.expect("is stored");
    writer.append_all(["deposited 100", "withdrew 30"]).await.expect("is stored");
    assert_eq!(payloads(&cairn, "account-1").await, [&b"opened"[..], b"deposited 100", b"withdrew 30"]);
    node.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn single_node_is_ready_without_delay() {
    let start_time = tokio::time::Instant::now();
    let _node = Node::embedded(None).await.expect("starts");
    assert!(start_time.elapsed().as_millis() < 100, "{:?}", start_time.elapsed());
}

#[tokio::test]
async fn embedded_nodes_in_one_process_are_isolated() {
    let (first, second) = (Node::embedded(None).await.expect("starts"), Node::embedded(None).await.expect("starts"));
    let (cairn_first, cairn_second) = (client_of(&first).await, client_of(&second).await);
    let mut writer = cairn_first.journal("account-1").expect("a name").claim().await.expect("is claimed");
    writer.append("opened").await.expect("is stored");
    assert_eq!(payloads(&cairn_second, "account-1").await, Vec::<Vec<u8>>::new());
}

#[tokio::test]
async fn embedded_node_keeps_its_data_and_locks_its_directory() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = Some(folder.path().join("data"));
    for start in 0..3u8 {
        let node = Node::embedded(dir.clone()).await.expect("starts");
        let second = Node::start(Settings::embedded(dir.clone()), Components::files().expect("components")).await;
        assert!(matches!(second, Err(StartError::Directory { .. })), "the directory is locked");
        let cairn = client_of(&node).await;
        assert_eq!(payloads(&cairn, "account-1").await, (0..start).map(|start| vec![start]).collect::<Vec<_>>());
        let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
        writer.append(vec![start]).await.expect("is stored");
        drop(cairn);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn embedded_node_keeps_its_files_private_in_directories_that_were_open() {
    /// Everything below `dir` that others can read or enter. `is_deep` also looks into directories that they cannot.
    fn open_below(dir: &Path, is_deep: bool) -> Vec<PathBuf> {
        let paths = std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("it is readable").path());
        let open = paths.flat_map(|path| match path.metadata() {
            Ok(found) if found.permissions().mode() & 0o077 != 0 => vec![path],
            _ if is_deep => open_below(&path, is_deep),
            _ => Vec::new(),
        });
        open.collect()
    }
    let folder = tempfile::tempdir().expect("a folder");
    for _ in 0..2 {
        for dir in ["", "log", "tables"].map(|name| folder.path().join(name)) {
            std::fs::create_dir_all(&dir).expect("the folder is writable");
            std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755)).expect("it is ours");
        }
        let node = Node::embedded(Some(folder.path().to_owned())).await.expect("starts");
        let mut writer = client_of(&node).await.journal("account-1").expect("a name").claim().await.expect("is claimed");
        writer.append(vec![7; 4096]).await.expect("is stored");
        drop(writer);
        node.shutdown().await;
        let has_acls = rustix::fs::getxattr(folder.path(), "system.posix_acl_default", &mut [0; 256][..]).err()
            == Some(rustix::io::Errno::NODATA);
        assert_eq!(open_below(folder.path(), has_acls), Vec::<PathBuf>::new());
    }
}

#[tokio::test]
async fn embedded_node_waits_for_its_predecessor_to_release_the_store() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = folder.path().join("data");
    Node::embedded(Some(dir.clone())).await.expect("starts").shutdown().await;
    let open = || FjallEngine::open(&dir.join("tables"), FjallSettings::default()).ok();
    let compacting = eventually("the state store is released", async || open()).await;
    let ends = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(compacting);
    };
    let (node, ()) = tokio::join!(Node::embedded(Some(dir.clone())), ends);
    node.expect("starts").shutdown().await;
}

#[tokio::test]
async fn lock_error_mentions_a_stopped_node_that_was_not_dropped() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = Some(folder.path().join("data"));
    let stopped = Node::embedded(dir.clone()).await.expect("starts");
    stopped.shutdown().await;
    let refused = Node::embedded(dir).await.err().expect("the directory is locked");
    assert!(refused.to_string().contains("a node in this process that has not been dropped"), "{refused}");
    drop(stopped);
}

#[tokio::test]
async fn directory_without_its_wal_or_identity_is_not_treated_as_new() {
    type Loss = fn(&Path) -> std::io::Result<()>;
    let losses: [(&str, Loss); 3] = [
        ("the log", |dir| std::fs::remove_dir_all(dir.join("log"))),
        ("all files of the log", |dir| {
            std::fs::remove_dir_all(dir.join("log"))?;
            std::fs::create_dir(dir.join("log"))
        }),
        ("the identity", |dir| std::fs::remove_file(dir.join("identity"))),
    ];
    for (what, lose) in losses {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path().join("data");
        let node = Node::embedded(Some(dir.clone())).await.expect("starts");
        let mut writer = client_of(&node).await.journal("account-1").expect("a name").claim().await.expect("is claimed");
        writer.append("opened").await.expect("is stored");
        node.shutdown().await;
        drop(node);
        lose(&dir).unwrap_or_else(|error| panic!("{what}: {error}"));
        let refused = Node::start(Settings::embedded(Some(dir)), Components::files().expect("components")).await;
        let Err(refusal) = refused else { panic!("it starts without {what}") };
        assert!(refusal.is_corruption(), "{what}: {refusal}");
        assert_eq!(matches!(refusal, StartError::Identity(_)), what == "the identity", "{what}: {refusal}");
    }
}

#[tokio::test]
async fn no_data_is_lost_when_all_nodes_are_killed_twice() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut cluster = Cluster::bootstrap_on(3, 2, |id| Disk::Files { dir: folder.path().join(format!("node-{id}")) }).await;
    for round in 0..2 {
        for number in 1 + round * 20..=20 + round * 20 {
            cluster.write("account-1", number, &number.to_be_bytes()).await;
        }
        for id in [1, 2, 3] {
            cluster.kill(id);
        }
        for id in [1, 2, 3] {
            cluster.start(id).await;
        }
        cluster.all_ready().await;
        let expected: Vec<_> = (1..=20 + round * 20).map(|number: i64| number.to_be_bytes().to_vec()).collect();
        for id in [1, 2, 3] {
            assert_eq!(cluster.payloads(id, "account-1").await, expected, "round {round}, node {id}");
        }
    }
}

/// More events than the memtable and the log retain.
const EVENTS: i64 = 700;

/// Registers a node with a small memtable and short log retention.
fn add_with_small_buffers(cluster: &mut Cluster, mut settings: Settings, dir: PathBuf) {
    settings.raft.log_keep_entries = 10;
    settings.storage.memtable_bytes = Some(64 * 1024);
    cluster.add(settings, Disk::Files { dir });
}

/// Initial members on files, whose logs have been partly purged.
async fn with_purged_logs(initial_members: u64, dir: impl Fn(u64) -> PathBuf) -> Cluster {
    let mut cluster = Cluster::empty();
    for id in 1..=initial_members {
        add_with_small_buffers(&mut cluster, member_settings(id, initial_members, 1), dir(id));
        cluster.start(id).await;
    }
    cluster.all_ready().await;
    write_until_purged(&cluster).await;
    cluster
}

/// The payloads of those events.
fn written() -> Vec<Vec<u8>> {
    (1..=EVENTS).map(|number| number.to_be_bytes().repeat(100)).collect()
}

async fn write_until_purged(cluster: &Cluster) {
    let cairn = client_of_all(cluster).await;
    let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
    // Two events per entry, because a purge happens only after several hundred entries.
    for two in written().chunks(2) {
        writer.append_all(two.to_vec()).await.expect("is stored");
    }
    for id in cluster.running() {
        eventually("its log was purged", async || {
            let status = cluster.status(id).await;
            (status.shard_states[0].purged_index > 0).then_some(())
        })
        .await;
    }
}

/// Asserts that the node has all events locally.
async fn assert_complete(cluster: &Cluster, id: u64) {
    let (events, end) = cluster.replay(id, "account-1", strong()).await;
    let payloads: Vec<_> = events.iter().map(payload).collect();
    assert_eq!((payloads, end.highest), (written(), EVENTS), "node {id}");
}

/// Truncates a keyspace's manifest pointer.
fn truncate_manifest_pointer(store: &Path) {
    std::fs::File::create(store.join("keyspaces/0/current")).expect("is cut");
}

/// Truncates every SST to half its size.
fn truncate_ssts(store: &Path) {
    let folders = std::fs::read_dir(store.join("keyspaces")).expect("a folder").map(|entry| entry.expect("an entry").path());
    let runs = folders.flat_map(|folder| std::fs::read_dir(folder.join("tables")).into_iter().flatten());
    let runs: Vec<_> = runs.map(|entry| entry.expect("an entry").path()).collect();
    assert!(!runs.is_empty(), "there are SSTs");
    for run in runs {
        let file = std::fs::OpenOptions::new().write(true).open(&run).expect("opens");
        file.set_len(file.metadata().expect("is measured").len() / 2).expect("is cut");
    }
}

#[tokio::test]
async fn lost_or_corrupt_store_is_fetched_from_a_peer() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = |id: u64| folder.path().join(format!("node-{id}"));
    let mut cluster = with_purged_logs(3, dir).await;
    let victim = cluster.follower(0).await;
    type Loss = fn(&Path);
    let losses: [(Loss, usize); 3] =
        [(|store| std::fs::remove_dir_all(store).expect("are lost"), 0), (truncate_manifest_pointer, 1), (truncate_ssts, 2)];
    for (lose, quarantined) in losses {
        cluster.kill(victim);
        lose(&dir(victim).join("tables"));
        cluster.start(victim).await;
        cluster.all_ready().await;
        assert_complete(&cluster, victim).await;
        let exists = |number: usize| dir(victim).join(format!("tables.damaged-{number}")).exists();
        assert!((1..=quarantined).all(exists) && !exists(quarantined + 1), "{quarantined} are quarantined");
        let counted = format!("cairn_corruption_detected_total {}", usize::from(quarantined > 0));
        let metrics = http(&cluster, victim, &get("/metrics")).await;
        assert!(metrics.lines().any(|line| line == counted), "{counted} is missing in:\n{metrics}");
    }
}

/// Three nodes with purged logs, and the id of a follower that was killed.
async fn with_a_follower_killed(dir: impl Fn(u64) -> PathBuf) -> (Cluster, u64) {
    let mut cluster = with_purged_logs(3, dir).await;
    let victim = cluster.follower(0).await;
    cluster.kill(victim);
    (cluster, victim)
}

#[tokio::test]
async fn scrub_counts_unread_corruption_and_the_running_node_repairs_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = |id: u64| folder.path().join(format!("node-{id}"));
    let (mut cluster, victim) = with_a_follower_killed(dir).await;
    let keyspaces = std::fs::read_dir(dir(victim).join("tables/keyspaces")).expect("a folder");
    let blobs = keyspaces.flat_map(|dir| std::fs::read_dir(dir.expect("an entry").path().join("blobs")).into_iter().flatten());
    for file in blobs.map(|file| file.expect("an entry").path()) {
        let file = std::fs::File::options().write(true).open(file).expect("opens");
        file.write_all_at(b"damage", 100).expect("is written");
    }
    cluster.member(victim).settings.storage.scrub_interval_ms = 100;
    cluster.start(victim).await;
    let is_counted = async || {
        let metrics = http(&cluster, victim, &get("/metrics")).await;
        !metrics.contains("cairn_corruption_detected_total 0\n") && !metrics.contains("cairn_scrubs_total 0\n")
    };
    eventually("it is counted", async || is_counted().await.then_some(())).await;
    let is_repaired =
        async || http(&cluster, victim, &get("/metrics")).await.contains("cairn_store_repairs_total{shard=\"0\"} 1");
    eventually("it is repaired", async || is_repaired().await.then_some(())).await;
    cluster.all_ready().await;
    assert!(!dir(victim).join("tables.damaged-1").exists());
    assert_complete(&cluster, victim).await;
}

#[tokio::test]
async fn lost_store_is_fetched_onto_a_nearly_full_disk() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = |id: u64| folder.path().join(format!("node-{id}"));
    let (mut cluster, victim) = with_a_follower_killed(dir).await;
    std::fs::remove_dir_all(dir(victim).join("tables")).expect("are lost");
    let threshold = cluster.members[&victim].settings.disk.read_only_below_bytes;
    cluster.members[&victim].free_space.store(threshold * 3 / 4, Ordering::Relaxed);
    cluster.start(victim).await;
    eventually("it is read-only", async || cluster.status(victim).await.read_only.then_some(())).await;
    assert_complete(&cluster, victim).await;
}

/// Flips a bit in the middle of every blob file.
fn flip_in_the_middle(store: &Path) {
    let folders = std::fs::read_dir(store.join("keyspaces")).expect("a folder").map(|entry| entry.expect("an entry").path());
    let files = folders.flat_map(|folder| std::fs::read_dir(folder.join("blobs")).into_iter().flatten());
    let files: Vec<_> = files.map(|entry| entry.expect("an entry").path()).collect();
    assert!(!files.is_empty(), "there are files");
    for file in files {
        let mut bytes = std::fs::read(&file).expect("is read");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        std::fs::write(&file, bytes).expect("is written");
    }
}

/// Startup does not verify every byte, so a read finds the corruption. The node then stops, and the next start verifies all
/// files.
#[tokio::test]
async fn corruption_found_by_a_read_stops_the_node_and_is_repaired_from_a_peer() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = |id: u64| folder.path().join(format!("node-{id}"));
    let (mut cluster, victim) = with_a_follower_killed(dir).await;
    flip_in_the_middle(&dir(victim).join("tables"));
    cluster.start(victim).await;
    let request = timed(replay_request("account-1", local()));
    let mut replay = cluster.journal(victim).replay(request).await.expect("begins").into_inner();
    let refused = loop {
        match replay.message().await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the replay ended without an error"),
            Err(refused) => break refused,
        }
    };
    let failed = tokio::time::timeout(Duration::from_secs(10), cluster.node(victim).failed()).await;
    failed.unwrap_or_else(|_| panic!("the node kept running after: {refused}"));
    cluster.kill(victim);
    cluster.start(victim).await;
    cluster.all_ready().await;
    assert_complete(&cluster, victim).await;
    assert!(dir(victim).join("tables.damaged-1").exists(), "nothing is removed");
}

#[tokio::test]
async fn initial_member_advertises_its_entry_in_the_member_list() {
    let cluster = Cluster::with_settings(1, 1, |settings| {
        settings.cluster.founders[0].client_address = "outside:1".to_owned();
        settings.cluster.founders[0].peer_address = "outside:2".to_owned();
    })
    .await;
    let nodes = cluster.status(1).await.nodes;
    let addresses: Vec<_> = nodes.iter().map(|node| (node.client_address.as_str(), node.peer_address.as_str())).collect();
    assert_eq!(addresses, [("outside:1", "outside:2")]);
}

#[tokio::test]
async fn single_node_with_a_corrupt_store_reports_the_loss_and_keeps_the_files() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = folder.path().join("node-1");
    let mut cluster = with_purged_logs(1, |_| dir.clone()).await;
    cluster.kill(1);
    let runs = |store: &str| std::fs::read_dir(dir.join(store).join("keyspaces/1/tables")).expect("a folder").count();
    let before = runs("tables");
    truncate_manifest_pointer(&dir.join("tables"));
    // Repeated starts neither treat the shard as empty nor quarantine anything more.
    for _ in 0..2 {
        let refused = cluster.try_start(1).await.expect_err("does not start");
        let StartError::Shard(cairn_raft::StartError::StoreLost { applied: None, purged, .. }) = &refused else {
            panic!("{refused}");
        };
        assert!(*purged > 0 && refused.to_string().contains("lost"), "{refused}");
        assert_eq!(runs("tables.damaged-1"), before);
        assert!(!dir.join("tables.damaged-2").exists());
    }
}

#[tokio::test]
async fn embedded_settings_are_validated() {
    let mut settings = Settings::embedded(None);
    settings.cluster.shards = Some(3);
    let started = Node::start(settings, Components::memory().expect("randomness")).await;
    assert!(matches!(started, Err(StartError::Settings { .. })), "{:?}", started.err());
}

/// It has no initial members in its settings, so it relies on its peer hints.
#[tokio::test]
async fn joined_node_fetches_a_lost_store_from_a_peer() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = |id: u64| folder.path().join(format!("node-{id}"));
    let mut cluster = Cluster::empty();
    for (id, settings) in [(1, member_settings(1, 1, 1)), (2, joining_settings(2, 1))] {
        add_with_small_buffers(&mut cluster, settings, dir(id));
        cluster.start(id).await;
    }
    let add = cairn_api::v1::AddRequest { peer_address: peer_address(2) };
    eventually("it is added", async || cluster.admin(1).add(add.clone()).await.ok().map(|_| ())).await;
    write_until_purged(&cluster).await;
    cluster.kill(2);
    std::fs::remove_dir_all(dir(2).join("tables")).expect("are lost");
    cluster.start(2).await;
    cluster.all_ready().await;
    assert_complete(&cluster, 2).await;
}

#[tokio::test]
async fn corrupt_wal_is_reported_and_prevents_startup() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut cluster = Cluster::bootstrap_on(1, 1, |_| Disk::Files { dir: folder.path().join("node-1") }).await;
    for number in 1..=20 {
        cluster.write("account-1", number, b"some payload that is easy to find").await;
    }
    cluster.stop(1).await;
    let log = folder.path().join("node-1/log");
    let segment = std::fs::read_dir(&log).expect("a folder").filter_map(Result::ok).map(|entry| entry.path());
    let segment = segment.filter(|path| path.extension().is_some_and(|end| end == "segment")).min().expect("a segment");
    let mut bytes = std::fs::read(&segment).expect("is read");
    let at = bytes.windows(12).position(|window| window == b"some payload").expect("the first event");
    bytes[at] ^= 1;
    std::fs::write(&segment, bytes).expect("is written");
    let error = cluster.try_start(1).await.expect_err("does not start");
    assert!(error.to_string().contains("is corrupt at byte"), "{error}");
}

/// A client that knows all running nodes.
async fn client_of_all(cluster: &Cluster) -> Cairn {
    let builder = Cairn::builder().endpoints(cluster.running().into_iter().map(client_address));
    builder.connector(cluster.node(1).connector()).connect().await.expect("connects")
}

#[tokio::test]
async fn client_continues_after_the_leader_is_killed() {
    let mut cluster = Cluster::bootstrap(3, 1).await;
    let cairn = client_of_all(&cluster).await;
    let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
    let leader = cluster.leader(0).await;
    for number in 0..100u8 {
        if number == 50 {
            cluster.kill(leader);
        }
        writer.append(vec![number]).await.expect("is stored");
    }
    assert_eq!(payloads(&cairn, "account-1").await, (0..100u8).map(|number| vec![number]).collect::<Vec<_>>());
}

/// Each leader transfers leadership first, so writers see no errors and no long waits.
#[tokio::test(start_paused = true)]
async fn rolling_restart_causes_no_client_errors() {
    let mut cluster = Cluster::on_test_runtime(3, 2, |_| {});
    cluster.start_all().await;
    let cairn = client_of_all(&cluster).await;
    let restarted = std::cell::Cell::new(false);
    let writes = async {
        let mut writers = Vec::new();
        for journal in 0..8 {
            writers.push(cairn.journal(format!("account-{journal}")).expect("a name").claim().await.expect("is claimed"));
        }
        let (mut number, mut longest) = (0u64, Duration::ZERO);
        while !restarted.get() {
            for writer in &mut writers {
                let start_time = tokio::time::Instant::now();
                writer.append(number.to_be_bytes().to_vec()).await.expect("is stored");
                longest = longest.max(start_time.elapsed());
            }
            number += 1;
            // A paused clock advances only while the runtime is idle.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        (number, longest)
    };
    let restarts = async {
        for id in 1..=3 {
            cluster.stop(id).await;
            cluster.start(id).await;
            cluster.all_ready().await;
        }
        restarted.set(true);
    };
    let ((number, longest), ()) = tokio::join!(writes, restarts);
    assert!(longest < Duration::from_secs(2), "an append took {longest:?}");
    for journal in 0..8 {
        let expected: Vec<_> = (0..number).map(|number| number.to_be_bytes().to_vec()).collect();
        assert_eq!(payloads(&cairn, &format!("account-{journal}")).await, expected);
    }
}
