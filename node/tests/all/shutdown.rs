//! Shutdown finishes on time even if something is stuck, and a failed start leaves nothing behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_node::internals::{EngineFactory, LogOpening, LogRunner};
use cairn_node::{Components, DuplexNetwork, EmbeddedError, Node, StartError};
use cairn_storage::FjallSettings;
use cairn_storage::blocking::{Blocking, Job};
use cairn_storage::fs::{Fs, MemoryFs};
use cairn_storage::log::LogWriter;
use cairn_storage::{Engine, EngineError, Keyspace, MemoryDisk, MemoryEngine};
use cairn_testkit::{Cluster, Disk, WAIT_MAX, client_of, eventually, member_settings, payloads, write_request};
use futures::FutureExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::operations::{FULL, set_free_space};

/// Enough shards that stopping stuck Raft cores one by one would be slow.
const SHARDS: u16 = 16;

/// Waits until no task is left on this runtime.
async fn wait_until_all_tasks_end() {
    let alive = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    eventually("all tasks have ended", async || (alive() == 0).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn node_with_a_stalled_disk_stops_on_time() {
    let mut cluster = Cluster::on_test_runtime(3, SHARDS, |settings| settings.shutdown_deadline_ms = 500);
    cluster.start_all().await;
    let fs = cluster.members[&3].memory_fs().clone();
    eventually("node 1 leads its share", async || (cluster.node(1).leads().len() > 4).then_some(())).await;
    fs.hold_syncs(true);
    cluster.stop(1).await;
    // Several elections fail. In the stopped node's shards, node 3 votes for itself or node 2 and waits for its disk.
    tokio::time::sleep(Duration::from_millis(4_500)).await;
    let start_time = Instant::now();
    tokio::time::timeout(WAIT_MAX, cluster.stop(3)).await.expect("it stops");
    // The deadline, 1 s each for the Raft cores, WAL and tasks, and a margin.
    assert!(start_time.elapsed() < Duration::from_secs(6), "{:?}", start_time.elapsed());
}

/// An engine that fails to open shard 1. It reports the error only when permitted, so that shard 0 can open first.
struct FailingShard {
    disk: MemoryDisk,
    refused: Arc<AtomicBool>,
    may_report: Semaphore,
}

impl FailingShard {
    fn new(disk: MemoryDisk) -> Arc<Self> {
        Arc::new(Self { disk, refused: Arc::default(), may_report: Semaphore::new(0) })
    }
}

impl EngineFactory for FailingShard {
    fn open(&self, _: &std::path::Path, _: FjallSettings) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(FailingShardEngine { engine: MemoryEngine::open(self.disk.clone()), refused: Arc::clone(&self.refused) }))
    }
}

struct FailingShardEngine {
    engine: MemoryEngine,
    refused: Arc<AtomicBool>,
}

impl Engine for FailingShardEngine {
    fn keyspaces(&self) -> Result<Vec<String>, EngineError> {
        self.engine.keyspaces()
    }

    fn open(&self, name: &str) -> Result<Arc<dyn Keyspace>, EngineError> {
        if name.starts_with("shard-1-") {
            self.refused.store(true, Ordering::Relaxed);
            return Err(EngineError::Failed { operation: "open", reason: "torn".to_owned() });
        }
        self.engine.open(name)
    }

    fn drop_keyspace(&self, name: &str) -> Result<(), EngineError> {
        self.engine.drop_keyspace(name)
    }

    fn free_bytes(&self) -> Result<u64, EngineError> {
        self.engine.free_bytes()
    }
}

#[async_trait::async_trait]
impl Blocking for FailingShard {
    async fn run_boxed(&self, job: Job) {
        job();
        if self.refused.swap(false, Ordering::Relaxed) {
            self.may_report.acquire().await.expect("semaphore is never closed").forget();
        }
    }
}

#[tokio::test]
async fn failed_start_leaves_no_raft_core_or_wal_writer_running() {
    let settings = member_settings(1, 1, 2);
    let disk = MemoryDisk::new();
    let components = Components { engine: Arc::new(disk.clone()), ..Components::memory().expect("randomness") };
    let node = Node::start(settings.clone(), components.clone()).await.expect("starts");
    node.ready().await;
    let mut writer = client_of(&node).await.journal("account-1").expect("a name").claim().await.expect("is claimed");
    writer.append("opened").await.expect("is stored");
    drop(writer);
    node.shutdown().await;
    drop(node);
    wait_until_all_tasks_end().await;

    let failing = FailingShard::new(disk);
    let starting =
        Node::start(settings.clone(), Components { engine: failing.clone(), blocking: failing.clone(), ..components.clone() });
    let other_opens = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        failing.may_report.add_permits(1);
    };
    let (refused, ()) = tokio::join!(starting, other_opens);
    assert!(matches!(refused, Err(StartError::Store(_))), "{:?}", refused.err());
    // Includes the other shard's Raft core, the WAL writer and the peer port.
    wait_until_all_tasks_end().await;

    let node = Node::start(settings, components).await.expect("starts in the same process");
    assert_eq!(payloads(&client_of(&node).await, "account-1").await, [b"opened"]);
    node.shutdown().await;
}

/// Components of a cluster node whose second shard never finishes opening.
fn with_a_shard_that_never_opens(cluster: &Cluster, fs: MemoryFs, store: MemoryDisk) -> Components {
    let (failing, fs) = (FailingShard::new(store), Arc::new(fs));
    Components {
        network: Arc::new(cluster.network.clone()),
        fs: fs.clone(),
        log_fs: fs,
        engine: failing.clone(),
        blocking: failing,
        ..Components::memory().expect("randomness")
    }
}

#[tokio::test]
async fn disk_that_fills_during_startup_counts_as_full_in_open_shards() {
    let mut cluster = Cluster::bootstrap_stable(3, 2).await;
    let opening = cluster.follower(0).await;
    let Disk::Memory { fs, store } = cluster.members[&opening].disk.clone() else { unreachable!("the disk is in memory") };
    cluster.kill(opening);
    let fs = fs.duplicate();
    let components = with_a_shard_that_never_opens(&cluster, fs.clone(), store);
    let watching = async {
        // A journal of the shard that opens.
        cluster.write("a", 1, b"x").await;
        cluster.wait_until_replicated(opening, 0).await;
        set_free_space(&cluster, cluster.follower(0).await, FULL);
        fs.limit_growth(Some(100 << 20));
        eventually("the leader has no quorum with free space", async || {
            let refused = cluster.journal(cluster.leader(0).await).write(write_request("a", 1, b"x")).await.err()?;
            (Failure::from_status(&refused)?.reason() == Reason::ReadOnly).then_some(())
        })
        .await;
    };
    tokio::select! {
        biased;
        started = Node::start(cluster.members[&opening].settings.clone(), components) => panic!("{:?}", started.err()),
        () = watching => {}
    }
}

#[tokio::test]
async fn rollback_detected_during_startup_fails_the_start_and_quarantines() {
    // A journal of the shard that opens.
    const JOURNAL: &str = "a";
    let mut cluster = Cluster::bootstrap_stable(3, 2).await;
    cluster.write(JOURNAL, 1, b"one").await;
    let old = cluster.follower(0).await;
    eventually("it has the event", async || (cluster.payloads(old, JOURNAL).await.len() == 1).then_some(())).await;
    let Disk::Memory { fs, store } = cluster.members[&old].disk.clone() else { unreachable!("the disk is in memory") };
    let copy = fs.duplicate();
    for number in 2..=10 {
        cluster.write(JOURNAL, number, b"more").await;
    }
    cluster.wait_until_replicated(old, 0).await;
    cluster.kill(old);

    let (settings, components) = (cluster.members[&old].settings.clone(), with_a_shard_that_never_opens(&cluster, copy, store));
    let refused = tokio::time::timeout(WAIT_MAX, Node::start(settings.clone(), components.clone())).await.expect("it ends");
    assert!(matches!(&refused, Err(error @ StartError::Failed(_)) if error.is_corruption()), "{:?}", refused.err());
    let refused = Node::start(settings, components).await;
    assert!(matches!(refused, Err(StartError::Quarantined { .. })), "{:?}", refused.err());
}

/// Starts the writer and then fails to spawn a second thread.
struct OneThread;

impl LogRunner for OneThread {
    fn run(&self, writer: LogWriter) -> std::io::Result<()> {
        tokio::spawn(writer.run());
        Err(std::io::Error::other("no more threads"))
    }
}

#[tokio::test(start_paused = true)]
async fn failed_start_waits_for_a_partly_started_wal_writer() {
    let components = Components { log_runner: Arc::new(OneThread), ..Components::memory().expect("randomness") };
    let refused = Node::start(member_settings(1, 1, 1), components).await;
    assert!(matches!(refused, Err(StartError::LogThread(_))), "{:?}", refused.err());
    wait_until_all_tasks_end().await;
}

/// Fails to spawn any thread.
struct NoThread;

impl LogRunner for NoThread {
    fn open(&self, _: LogOpening) -> std::io::Result<LogOpening> {
        Err(std::io::Error::other("no more threads"))
    }

    fn run(&self, _: LogWriter) -> std::io::Result<()> {
        unreachable!("no log is open")
    }
}

/// On a stalled disk, such calls would keep the runtime from handling signals.
#[tokio::test(start_paused = true)]
async fn first_start_makes_blocking_calls_only_on_the_log_runner() {
    let may_block = Arc::new(MemoryFs::new());
    let components =
        Components { log_fs: may_block.clone(), log_runner: Arc::new(NoThread), ..Components::memory().expect("randomness") };
    let refused = Node::start(member_settings(1, 1, 1), components.clone()).await;
    assert!(matches!(refused, Err(StartError::LogThread(_))), "{:?}", refused.err());
    let log = std::path::Path::new("memory/log");
    assert!(!may_block.exists(log).await.expect("looks"));
    assert!(components.fs.exists(log).await.expect("looks"));
}

/// Each node has connections and endless streams to the others.
#[tokio::test(start_paused = true)]
async fn stopped_cluster_leaves_no_tasks() {
    let (network, mut nodes) = (DuplexNetwork::new(), Vec::new());
    for id in 1..=3 {
        let components =
            Components { network: Arc::new(network.clone()), seed: [id as u8; 32], ..Components::memory().expect("randomness") };
        nodes.push(Node::start(member_settings(id, 3, 2), components).await.expect("starts"));
    }
    for node in &nodes {
        node.ready().await;
    }
    futures::future::join_all(nodes.iter().map(Node::shutdown)).await;
    drop(nodes);
    wait_until_all_tasks_end().await;
}

/// Cancels a start after 1, 2, ... polls until one completes, and returns its result.
async fn start_after_cancellations<T>(start: impl AsyncFn() -> T) -> T {
    for steps in 1.. {
        let mut starting = Box::pin(start());
        let mut left = steps;
        let started = std::future::poll_fn(|context| {
            if left == 0 {
                return Poll::Ready(None);
            }
            left -= 1;
            starting.as_mut().poll(context).map(Some)
        });
        if let Some(started) = started.await {
            return started;
        }
        drop(starting);
        wait_until_all_tasks_end().await;
    }
    unreachable!("a start eventually completes")
}

#[tokio::test(start_paused = true)]
async fn start_cancelled_at_any_point_leaves_nothing_behind() {
    let settings = member_settings(1, 1, 2);
    let components = Components::memory().expect("randomness");
    // The same directory each time, and the same ports.
    let node = start_after_cancellations(async || Node::start(settings.clone(), components.clone()).await).await.expect("starts");
    node.ready().await;
    node.shutdown().await;
    drop(node);
    let embedded = start_after_cancellations(async || Node::embedded(None).await).await.expect("starts");
    embedded.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn shutdown_continues_after_its_future_is_dropped() {
    let components = Components::memory().expect("randomness");
    let node = Node::start(member_settings(1, 1, 1), components).await.expect("starts");
    node.ready().await;
    assert!(node.shutdown().now_or_never().is_none(), "it takes a while");
    drop(node);
    wait_until_all_tasks_end().await;
}

#[tokio::test(start_paused = true)]
async fn failed_compaction_stops_an_idle_node() {
    let store = MemoryDisk::new();
    let components = Components { engine: Arc::new(store.clone()), ..Components::memory().expect("randomness") };
    let node = Node::start(member_settings(1, 1, 1), components).await.expect("starts");
    node.ready().await;
    store.fail_compaction();
    let failed = tokio::time::timeout(Duration::from_secs(10), node.failed()).await.expect("it ends soon");
    assert!(failed.to_string().contains("background compaction"), "{failed}");
}

#[tokio::test]
async fn flush_failure_during_shutdown_is_reported() {
    for fails in [false, true] {
        let store = MemoryDisk::new();
        let components = Components { engine: Arc::new(store.clone()), ..Components::memory().expect("randomness") };
        let node = Node::start(member_settings(1, 1, 1), components).await.expect("starts");
        node.ready().await;
        client_of(&node).await.journal("account-1").expect("a name").claim().await.expect("is claimed");
        if fails {
            store.crash_after(0);
        }
        node.shutdown().await;
        let failed = node.failed().now_or_never().map(|failed| failed.to_string());
        assert_eq!(failed.as_ref().map(|failed| failed.contains("simulated power loss")), fails.then_some(true), "{failed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_during_bootstrap_is_not_a_failure() {
    for steps in 0..32 {
        let node = Node::start(member_settings(1, 1, 2), Components::memory().expect("randomness")).await.expect("starts");
        for _ in 0..steps {
            tokio::task::yield_now().await;
        }
        node.shutdown().await;
        assert_eq!(node.failed().now_or_never().map(|failed| failed.to_string()), None, "after {steps} steps");
    }
}

#[tokio::test]
async fn node_does_not_start_in_the_parent_of_a_data_directory() {
    let folder = tempfile::tempdir().expect("a folder");
    Node::embedded(Some(folder.path().join("data"))).await.expect("starts").shutdown().await;
    let refused = Node::embedded(Some(folder.path().to_owned())).await.err().expect("it would be empty");
    let names_nested = format!("contains another at {}", folder.path().join("data").display());
    assert!(refused.to_string().contains(&names_nested), "{refused}");
    assert!(matches!(refused, EmbeddedError::Start(refused) if refused.is_of_settings()));
    assert_eq!(
        std::fs::read_dir(folder.path()).expect("lists").filter(|found| found.as_ref().unwrap().path().is_dir()).count(),
        1
    );
}

#[tokio::test]
async fn dropped_node_keeps_its_directory_and_keeps_serving() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = Some(folder.path().join("data"));
    let node = Node::embedded(dir.clone()).await.expect("starts");
    let cairn = client_of(&node).await;
    let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
    drop(node);
    for number in 0..3u8 {
        writer.append(vec![number]).await.expect("is stored");
        let second = Node::embedded(dir.clone()).await.err().expect("the directory is locked");
        assert!(matches!(second, EmbeddedError::Start(StartError::Directory { .. })), "{second}");
    }
    assert_eq!(payloads(&cairn, "account-1").await, [[0], [1], [2]]);
}

/// The WAL's own threads exit slightly later.
#[test]
fn directory_is_released_when_the_runtime_is_dropped() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = Some(folder.path().join("data"));
    for run in 0..3u8 {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.block_on(async {
            let node = eventually("the directory is unlocked", async || Node::embedded(dir.clone()).await.ok()).await;
            let cairn = client_of(&node).await;
            assert_eq!(payloads(&cairn, "account-1").await, (0..run).map(|run| vec![run]).collect::<Vec<_>>());
            let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
            writer.append(vec![run]).await.expect("is stored");
        });
    }
}

#[tokio::test]
async fn proposer_panic_is_fatal_to_the_node() {
    #[derive(Default)]
    struct Panics(std::sync::OnceLock<()>);
    impl cairn_node::internals::Clock for Panics {
        fn now(&self) -> cairn_machine::Timestamp {
            assert!(self.0.get().is_none(), "on purpose");
            cairn_node::internals::SystemClock.now()
        }
    }
    let clock = Arc::<Panics>::default();
    let components = Components { clock: clock.clone(), ..Components::memory().expect("randomness") };
    let node = Node::start(member_settings(1, 1, 1), components).await.expect("starts");
    node.ready().await;
    let journal = client_of(&node).await.journal("account-1").expect("a name");
    clock.0.get_or_init(|| ());
    tokio::spawn(async move { journal.claim().await });
    let failed = tokio::time::timeout(WAIT_MAX, node.failed()).await.expect("it is noticed");
    assert!(matches!(failed, cairn_node::Failed::Panicked), "{failed}");
}
