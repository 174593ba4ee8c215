//! The `Backup` service: bases, entries, log holds and restore points, through a client that reaches one node only.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use cairn_api::v1::backup_client::BackupClient;
use cairn_api::v1::{self, LogEntry, Reason, ShardPoint};
use cairn_client::internals::{Backup, Base};
use cairn_client::{Cairn, Error, JournalWriter, ShardId};
use cairn_machine::{Batch, PersistenceId, Slice};
use cairn_node::internals::EntryId;
use cairn_node::{Network, Settings};
use cairn_storage::blocking::InlineBlocking;
use cairn_storage::{MemoryDisk, MemoryEngine, ShardStore, StoreSettings};
use cairn_testkit::{Cluster, client_address, eventually, get, http, reason, timed, write_request};

const AGENT: u64 = 7;
const SHARD: ShardId = ShardId(0);
/// More entries than a purge waits for.
const MANY: u64 = 300;
const MIB: usize = 1024 * 1024;

/// A cluster that flushes and purges as early as it can.
async fn purging_cluster(nodes: u64, change: impl Fn(&mut Settings)) -> Cluster {
    let change = |settings: &mut Settings| {
        settings.storage.memtable_bytes = Some(64 * 1024);
        settings.raft.log_keep_entries = 1;
        settings.disk.check_interval_ms = 50;
        change(settings);
    };
    Cluster::with_settings(nodes, 1, change).await
}

/// A client for which every address but that of node `id` drops packets.
fn client_of(cluster: &Cluster, id: u64) -> Cairn {
    let network = cluster.network.clone();
    let connector = move |address: String| {
        let network = network.clone();
        async move {
            if address == client_address(id) {
                network.connect(&address).await
            } else {
                std::future::pending::<io::Result<_>>().await
            }
        }
    };
    Cairn::builder().endpoints([client_address(id)]).connector(connector).build().unwrap()
}

/// Claims a journal in a shard of two.
async fn writer_in(cairn: &Cairn, shard: u16) -> JournalWriter {
    let mut names = (0..).map(|number| format!("journal-{number}"));
    let name = names.find(|name| Slice::of(&PersistenceId::new(name).unwrap()).shard(2).0 == shard).unwrap();
    cairn.journal(name).unwrap().claim().await.unwrap()
}

/// Writes one entry after another.
async fn append(writer: &mut JournalWriter, entries: u64, bytes: usize) {
    for _ in 0..entries {
        writer.append(vec![7; bytes]).await.unwrap();
    }
}

/// The entries after `after`, up to the end of the log.
async fn entries_after(backup: &Backup, shard: ShardId, mut after: u64) -> Vec<LogEntry> {
    let (mut entries, acknowledged) = (Vec::new(), after);
    loop {
        let response = backup.entries(shard, after, acknowledged, Duration::ZERO).await.unwrap();
        assert!(!response.gap, "after {after}");
        let Some(last) = response.entries.last() else { return entries };
        after = last.index;
        entries.extend(response.entries);
    }
}

async fn install(shard: ShardId, mut base: Base) -> ShardStore {
    let (engine, blocking) = (Arc::new(MemoryEngine::open(MemoryDisk::new())), Arc::new(InlineBlocking));
    let store = ShardStore::open(engine, shard, blocking, None, StoreSettings::default()).await.unwrap();
    let mut install = store.begin_install(0).await.unwrap();
    while let Some(frame) = base.next_frame().await.unwrap() {
        install.write(frame).await.unwrap();
    }
    store.switch(install.finish().await.unwrap()).await.unwrap();
    assert_at(&store, base.point());
    store
}

/// Applies entries up to a point, and checks the state hash there.
async fn replay_to(store: &ShardStore, entries: &[LogEntry], point: &ShardPoint) {
    let applied = store.applied().unwrap().index;
    for LogEntry { index, term, leader, payload } in entries.iter().filter(|it| it.index > applied && it.index <= point.index) {
        let batch = payload.starts_with(&[1, 1]).then(|| Batch::decode(&payload.slice(2..)).unwrap());
        store.apply(EntryId { term: *term, leader: *leader, index: *index }, batch.as_ref(), None).await.unwrap();
    }
    assert_at(store, point);
}

fn assert_at(store: &ShardStore, point: &ShardPoint) {
    let (applied, hash) = store.state_hash();
    assert_eq!((applied.unwrap().index, &hash.to_be_bytes()[..]), (point.index, &point.state_hash[..]));
}

/// Waits until a node has purged the entry at `index`, and returns the last one that it has purged.
async fn purged_past(cluster: &Cluster, id: u64, index: u64) -> u64 {
    eventually("the log is purged", async || cluster.node(id).status()[0].purged.filter(|purged| *purged >= index)).await
}

async fn is_gap(backup: &Backup, after: u64) -> bool {
    backup.entries(SHARD, after, after, Duration::ZERO).await.unwrap().gap
}

#[tokio::test]
async fn restore_points_under_load_keep_dependent_writes_in_order_and_replay_to_their_hashes() {
    let cluster = Cluster::bootstrap(3, 2).await;
    let (cairn, backup) = (client_of(&cluster, 1), client_of(&cluster, 3).backup(AGENT));
    // The first journal is always written first, so its length is that of the second, or one more.
    let mut writers = [writer_in(&cairn, 0).await, writer_in(&cairn, 1).await];
    let (rounds, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let writing = async {
        while !is_over.load(Ordering::Relaxed) {
            for writer in &mut writers {
                append(writer, 1, 10).await;
            }
            rounds.fetch_add(1, Ordering::Relaxed);
        }
    };
    let marking = async {
        let mut stores = Vec::new();
        for shard in [ShardId(0), ShardId(1)] {
            stores.push(install(shard, backup.base(shard).await.unwrap()).await);
        }
        let mut marks = Vec::new();
        for mark in 1..=10 {
            let acknowledged =
                eventually("writes go on", async || Some(rounds.load(Ordering::Relaxed)).filter(|now| *now >= 5 * mark)).await;
            marks.push((acknowledged, backup.mark().await.unwrap()));
        }
        is_over.store(true, Ordering::Relaxed);
        (stores, marks)
    };
    let ((), (stores, marks)) = tokio::join!(writing, marking);

    let mut logs = Vec::new();
    for store in &stores {
        logs.push(entries_after(&backup, store.shard(), store.applied().unwrap().index).await);
    }
    for (acknowledged, mark) in marks {
        let mut events = [0; 2];
        for (shard, store) in stores.iter().enumerate() {
            replay_to(store, &logs[shard], &mark.shards[shard]).await;
            events[shard] = store.newest_position().borrow().0;
        }
        assert!(events[1] >= acknowledged && (events[1]..=events[1] + 1).contains(&events[0]), "{events:?}, {acknowledged}");
    }
}

#[tokio::test]
async fn restore_point_needs_a_quorum_but_no_pause_when_idle() {
    let mut cluster = Cluster::bootstrap_stable(3, 2).await;
    let applied = |id| cluster.node(id).status().iter().map(|shard| shard.applied).collect::<Vec<_>>();
    eventually("the cluster is idle", async || {
        let is_spread = cluster.leader(0).await != cluster.leader(1).await;
        let is_applied = |id| cluster.node(id).status().iter().all(|shard| shard.applied == shard.last);
        (is_spread && (1..=3).all(|id| is_applied(id) && applied(id) == applied(1))).then_some(())
    })
    .await;
    let backup = client_of(&cluster, 1).backup(AGENT);
    let pauses = async || {
        let mut counts = Vec::new();
        for id in 1..=3 {
            let metrics = http(&cluster, id, &get("/metrics")).await;
            let is_count = |line: &&str| line.starts_with("cairn_backup_pause_duration_seconds_count");
            counts.extend(metrics.lines().filter(is_count).map(str::to_owned));
        }
        assert_eq!(counts.len(), 6);
        counts
    };
    // Retried, because a leader change adds an entry.
    eventually("a restore point needs no pause", async || {
        let (before, mark) = (pauses().await, backup.mark().await.unwrap());
        let indexes: Vec<_> = mark.shards.iter().map(|point| Some(point.index)).collect();
        (indexes == applied(1) && pauses().await == before).then_some(())
    })
    .await;

    cluster.kill(2);
    cluster.kill(3);
    let mark = BackupClient::new(cluster.channel(1)).mark(v1::MarkRequest {}).await;
    assert_eq!(reason(mark), Reason::NoLeader);
}

#[tokio::test]
async fn uncommitted_entry_is_not_returned() {
    let cluster = Cluster::bootstrap_stable(3, 1).await;
    cluster.write("a", 1, b"committed").await;
    let leader = cluster.leader(0).await;
    let (backup, status) = (client_of(&cluster, leader).backup(AGENT), || cluster.node(leader).status().remove(0));
    let committed = backup.mark().await.unwrap().shards[0].index;
    cluster.hold_syncs(&[1, 2, 3]);
    let mut journal = cluster.journal(leader);
    let writing = tokio::spawn(async move { journal.write(timed(write_request("a", 2, b"uncommitted"))).await });
    eventually("the leader has the entry", async || (status().last > Some(committed)).then_some(())).await;
    let response = backup.entries(SHARD, committed - 1, 0, Duration::ZERO).await.unwrap();
    assert_eq!(response.entries.iter().map(|entry| entry.index).collect::<Vec<_>>(), [committed]);
    cluster.hold_syncs(&[]);
    drop(writing.await);
}

#[tokio::test]
async fn every_replica_holds_the_unacknowledged_entries_and_one_that_lacks_them_asks_the_others() {
    let mut cluster = purging_cluster(3, |_| {}).await;
    let mut writer = writer_in(&client_of(&cluster, 1), 0).await;
    let backup = client_of(&cluster, 2).backup(AGENT);
    let acknowledged = backup.base(SHARD).await.unwrap().point().index + MANY;
    append(&mut writer, 3 * MANY, 1_000).await;
    assert!(!is_gap(&backup, acknowledged).await);
    for id in 1..=3 {
        assert_eq!(purged_past(&cluster, id, acknowledged).await, acknowledged, "node {id}");
    }

    // The restart loses the node's hold.
    cluster.stop(3).await;
    cluster.start(3).await;
    purged_past(&cluster, 3, acknowledged + 1).await;
    cluster.all_ready().await;
    let entries = entries_after(&client_of(&cluster, 3).backup(0), SHARD, acknowledged).await;
    assert!(entries.len() as u64 >= 2 * MANY, "{}", entries.len());
    assert!(is_gap(&client_of(&cluster, 3).backup(0), acknowledged - 1).await);
}

/// Starts a hold, writes, and checks that the log is purged all the same.
async fn hold_ends(cluster: &Cluster, entries: u64, bytes: usize) {
    let cairn = client_of(cluster, 1);
    let (mut writer, backup) = (writer_in(&cairn, 0).await, cairn.backup(AGENT));
    let held_after = backup.base(SHARD).await.unwrap().point().index;
    append(&mut writer, entries, bytes).await;
    purged_past(cluster, 1, held_after + 1).await;
    assert!(is_gap(&backup, held_after).await);
}

#[tokio::test]
async fn hold_of_a_dead_agent_ends() {
    hold_ends(&purging_cluster(1, |settings| settings.backup.agent_timeout_ms = 500).await, 2 * MANY, 1_000).await;
}

#[tokio::test]
async fn hold_ends_at_its_size_limit() {
    hold_ends(&purging_cluster(1, |settings| settings.backup.log_hold_bytes = MIB as u64).await, 2 * MANY, 10_000).await;
}

#[tokio::test]
async fn hold_ends_before_the_disk_becomes_read_only() {
    let cluster = purging_cluster(1, |_| {}).await;
    let member = &cluster.members[&1];
    member.free_space.store(member.settings.disk.writable_above_bytes - 1, Ordering::Relaxed);
    hold_ends(&cluster, 2 * MANY, 1_000).await;
}

/// A base that is larger than all buffers between the node and its reader.
async fn large_base(cluster: &Cluster) -> Base {
    let cairn = client_of(cluster, 1);
    append(&mut writer_in(&cairn, 0).await, 8, 3 * MIB).await;
    cairn.backup(AGENT).base(SHARD).await.unwrap()
}

/// Reads a base to its end. `None` if it is complete.
async fn failure_of(mut base: Base) -> Option<String> {
    loop {
        match base.next_frame().await {
            Ok(Some(_)) => {}
            Ok(None) => return None,
            Err(Error::Unavailable { message }) => return Some(message),
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn unread_base_counts_against_the_memory_budget_and_outlasts_other_streams() {
    let cluster = purging_cluster(1, |settings| settings.limits.stalled_reader_ms = 10).await;
    let base = large_base(&cluster).await;
    eventually("the unread frames are charged", async || {
        let metrics = http(&cluster, 1, &get("/metrics")).await;
        let bytes = metrics.lines().find_map(|line| line.strip_prefix("cairn_response_buffer_bytes ")?.parse::<usize>().ok());
        bytes.filter(|bytes| *bytes >= 6 * MIB)
    })
    .await;
    // Writes go on meanwhile, and are not in the base.
    cluster.write("later", 1, b"event").await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(install(SHARD, base).await.newest_position().borrow().0, 8);
}

#[tokio::test]
async fn base_of_a_dead_agent_ends() {
    let cluster = purging_cluster(1, |settings| settings.backup.agent_timeout_ms = 20).await;
    drop(large_base(&cluster).await);
    // The node gives no sign of the end until the frames before it are read, so the reader waits ever longer.
    let (backup, mut unread_for) = (client_of(&cluster, 1).backup(AGENT), Duration::from_millis(100));
    let failure = eventually("an unread base ends early", async || {
        let base = backup.base(SHARD).await.unwrap();
        tokio::time::sleep(unread_for).await;
        unread_for *= 2;
        failure_of(base).await
    })
    .await;
    assert!(failure.contains("unread responses"), "{failure}");
}

#[tokio::test]
async fn base_ends_when_space_runs_low_and_only_a_necessary_one_is_served() {
    let cluster = purging_cluster(1, |_| {}).await;
    let base = large_base(&cluster).await;
    cluster.members[&1].free_space.store(1, Ordering::Relaxed);
    eventually("the node is read-only", async || cluster.status(1).await.read_only.then_some(())).await;
    assert!(failure_of(base).await.expect("the base ends early").contains("low on disk space"));
    let cairn = client_of(&cluster, 1);
    let base = cairn.backup(AGENT).base(SHARD).await.unwrap();
    assert_eq!(install(SHARD, base).await.newest_position().borrow().0, 8);

    let impatient = cairn.with_deadline(Duration::from_secs(1)).backup(AGENT);
    eventually("a deferrable base is refused", async || {
        impatient.deferrable_base(SHARD).await.unwrap_err().to_string().contains("low on disk space").then_some(())
    })
    .await;
    cluster.members[&1].free_space.store(1 << 40, Ordering::Relaxed);
    cairn.backup(AGENT).deferrable_base(SHARD).await.unwrap();
}

#[tokio::test]
async fn invalid_requests_are_rejected_with_their_cause() {
    let cluster = Cluster::bootstrap(1, 1).await;
    let backup = client_of(&cluster, 1).backup(AGENT);
    assert!(matches!(backup.base(ShardId(1)).await, Err(Error::NotFound { .. })));
    assert!(matches!(backup.entries(ShardId(1), 0, 0, Duration::ZERO).await, Err(Error::NotFound { .. })));
    for (after, acknowledged, cause) in [(1, 2, "must not exceed"), (u64::MAX, u64::MAX, "start a new archive")] {
        let error = backup.entries(SHARD, after, acknowledged, Duration::ZERO).await.unwrap_err();
        assert!(matches!(&error, Error::Invalid { message } if message.contains(cause)), "{error}");
    }
}
