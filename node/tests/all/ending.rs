//! A node ends within its time, whatever hangs, and a start that fails leaves nothing behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_node::{
    Components, DuplexNetwork, EmbeddedError, EngineFactory, LogOpening, LogRunner, Node, StartError, StorageSettings,
};
use cairn_storage::blocking::{Blocking, Job};
use cairn_storage::fs::{Fs, MemoryFs};
use cairn_storage::log::LogWriter;
use cairn_storage::{Engine, EngineError, MemoryDisk, MemoryEngine, Table};
use futures::FutureExt;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::common::{self, Cluster, Disk, client_of, eventually, founder_settings, payloads, write_request};
use crate::operating::{FULL, set_room};

/// Enough that those whose cores hang would take long one after the other.
const SHARDS: u16 = 16;

/// Waits until no task is left on this runtime.
async fn everything_ends() {
    let alive = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    eventually("everything that was begun ends", async || (alive() == 0).then_some(())).await;
}

#[tokio::test]
async fn a_node_whose_disk_hangs_stops_within_its_time() {
    let mut cluster = Cluster::of_nobody();
    for id in 1..=3 {
        let mut settings = founder_settings(id, 3, SHARDS);
        settings.shutdown_deadline_ms = 500;
        // So many elections at once take a busy machine longer than the default allows for one.
        settings.raft.election_timeout_ms_min *= 3;
        settings.raft.election_timeout_ms_max *= 3;
        cluster.enlist(settings, Disk::memory());
        cluster.start(id).await;
    }
    cluster.all_ready().await;
    let Disk::Memory { fs, .. } = cluster.members[&3].disk.clone() else { unreachable!("as it was made") };
    eventually("node 1 leads its share", async || (cluster.node(1).leads().len() > 4).then_some(())).await;
    fs.hold_syncs(true);
    cluster.kill(1);
    // Several elections, of which none succeeds: in what the dead one led node 3 votes, for itself or for node 2, and waits for its disk.
    tokio::time::sleep(Duration::from_millis(4_500)).await;
    let begun = Instant::now();
    tokio::time::timeout(common::WAIT_MAX, cluster.stop(3)).await.expect("it stops");
    // The deadline, a second each for cores, log and tasks, and what the end of a runtime takes.
    assert!(begun.elapsed() < Duration::from_secs(6), "{:?}", begun.elapsed());
}

/// An engine that does not open one shard's tables, and says so when it may: the other shard is open by then.
struct Torn {
    disk: MemoryDisk,
    refused: Arc<AtomicBool>,
    may_say: Semaphore,
}

impl Torn {
    fn new(disk: MemoryDisk) -> Arc<Self> {
        Arc::new(Self { disk, refused: Arc::default(), may_say: Semaphore::new(0) })
    }
}

impl EngineFactory for Torn {
    fn open(&self, _: &std::path::Path, _: &StorageSettings) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(TornEngine { engine: MemoryEngine::open(self.disk.clone()), refused: Arc::clone(&self.refused) }))
    }
}

struct TornEngine {
    engine: MemoryEngine,
    refused: Arc<AtomicBool>,
}

impl Engine for TornEngine {
    fn tables(&self) -> Result<Vec<String>, EngineError> {
        self.engine.tables()
    }

    fn open(&self, name: &str) -> Result<Arc<dyn Table>, EngineError> {
        if name.starts_with("shard-1-") {
            self.refused.store(true, Ordering::Relaxed);
            return Err(EngineError::Failed { operation: "open", reason: "torn".to_owned() });
        }
        self.engine.open(name)
    }

    fn drop_table(&self, name: &str) -> Result<(), EngineError> {
        self.engine.drop_table(name)
    }

    fn room_bytes(&self) -> Result<u64, EngineError> {
        self.engine.room_bytes()
    }
}

#[async_trait::async_trait]
impl Blocking for Torn {
    async fn run_boxed(&self, job: Job) {
        job();
        if self.refused.swap(false, Ordering::Relaxed) {
            self.may_say.acquire().await.expect("it is never closed").forget();
        }
    }
}

#[tokio::test]
async fn a_start_that_fails_leaves_no_voter_and_no_writer_behind() {
    let settings = founder_settings(1, 1, 2);
    let disk = MemoryDisk::new();
    let parts = Components { engine: Arc::new(disk.clone()), ..Components::memory().expect("randomness") };
    let node = Node::start(settings.clone(), parts.clone()).await.expect("starts");
    node.ready().await;
    let mut writer = client_of(&node).await.journal("account-1").expect("a name").claim().await.expect("is claimed");
    writer.append("opened").await.expect("is stored");
    drop(writer);
    node.shutdown().await;
    drop(node);
    everything_ends().await;

    let torn = Torn::new(disk);
    let starting = Node::start(settings.clone(), Components { engine: torn.clone(), blocking: torn.clone(), ..parts.clone() });
    let other_opens = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        torn.may_say.add_permits(1);
    };
    let (refused, ()) = tokio::join!(starting, other_opens);
    assert!(matches!(refused, Err(StartError::Tables(_))), "{:?}", refused.err());
    // The core of the other shard, the log's writer, the peer port.
    everything_ends().await;

    let node = Node::start(settings, parts).await.expect("starts in the same process");
    assert_eq!(payloads(&client_of(&node).await, "account-1").await, [b"opened"]);
    node.shutdown().await;
}

/// Parts of a node of a cluster, whose second shard never says that it cannot be opened.
fn with_a_shard_that_never_opens(cluster: &Cluster, fs: MemoryFs, tables: MemoryDisk) -> Components {
    let (torn, fs) = (Torn::new(tables), Arc::new(fs));
    Components {
        network: Arc::new(cluster.network.clone()),
        fs: fs.clone(),
        log_fs: fs,
        engine: torn.clone(),
        blocking: torn,
        ..Components::memory().expect("randomness")
    }
}

#[tokio::test]
async fn a_disk_that_fills_while_one_shard_opens_does_not_count_as_roomy_in_another() {
    let mut cluster = Cluster::of_calm_founders(3, 2).await;
    let opening = cluster.follower(0).await;
    let Disk::Memory { fs, tables } = cluster.members[&opening].disk.clone() else { unreachable!("as it was made") };
    cluster.kill(opening);
    let fs = fs.duplicate();
    let parts = with_a_shard_that_never_opens(&cluster, fs.clone(), tables);
    let watching = async {
        // A journal of the shard that opens.
        cluster.write("a", 1, b"x").await;
        cluster.until_known_to_have_all(opening, 0).await;
        set_room(&cluster, cluster.follower(0).await, FULL);
        fs.limit_growth(Some(100 << 20));
        eventually("the leader has no quorum with room", async || {
            let refused = cluster.journal(cluster.leader(0).await).write(write_request("a", 1, b"x")).await.err()?;
            (Failure::from_status(&refused)?.reason() == Reason::ReadOnly).then_some(())
        })
        .await;
    };
    tokio::select! {
        biased;
        started = Node::start(cluster.members[&opening].settings.clone(), parts) => panic!("{:?}", started.err()),
        () = watching => {}
    }
}

#[tokio::test]
async fn an_older_copy_that_is_found_while_another_shard_opens_ends_the_start_and_is_condemned() {
    // A journal of the shard that opens.
    const JOURNAL: &str = "a";
    let mut cluster = Cluster::of_calm_founders(3, 2).await;
    cluster.write(JOURNAL, 1, b"one").await;
    let old = cluster.follower(0).await;
    eventually("it has the event", async || (cluster.payloads(old, JOURNAL).await.len() == 1).then_some(())).await;
    let Disk::Memory { fs, tables } = cluster.members[&old].disk.clone() else { unreachable!("as it was made") };
    let copy = fs.duplicate();
    for number in 2..=10 {
        cluster.write(JOURNAL, number, b"more").await;
    }
    cluster.until_known_to_have_all(old, 0).await;
    cluster.kill(old);

    let (settings, parts) = (cluster.members[&old].settings.clone(), with_a_shard_that_never_opens(&cluster, copy, tables));
    let refused = tokio::time::timeout(common::WAIT_MAX, Node::start(settings.clone(), parts.clone())).await.expect("it ends");
    assert!(matches!(&refused, Err(error @ StartError::Failed(_)) if error.is_damage()), "{:?}", refused.err());
    let refused = Node::start(settings, parts).await;
    assert!(matches!(refused, Err(StartError::Condemned { .. })), "{:?}", refused.err());
}

/// Gets no second thread when the first one runs already.
struct OneThread;

impl LogRunner for OneThread {
    fn run(&self, writer: LogWriter) -> std::io::Result<()> {
        tokio::spawn(writer.run());
        Err(std::io::Error::other("no more threads"))
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_that_fails_when_some_of_the_logs_writer_runs_waits_for_that_to_end() {
    let parts = Components { log_runner: Arc::new(OneThread), ..Components::memory().expect("randomness") };
    let refused = Node::start(founder_settings(1, 1, 1), parts).await;
    assert!(matches!(refused, Err(StartError::LogThread(_))), "{:?}", refused.err());
    everything_ends().await;
}

/// Gets no thread at all.
struct NoThread;

impl LogRunner for NoThread {
    fn open(&self, _: LogOpening) -> std::io::Result<LogOpening> {
        Err(std::io::Error::other("no more threads"))
    }

    fn run(&self, _: LogWriter) -> std::io::Result<()> {
        unreachable!("no log is open")
    }
}

/// On a disk that hangs they would keep the runtime from hearing a signal.
#[tokio::test(start_paused = true)]
async fn a_first_start_leaves_calls_that_may_block_to_the_logs_runner() {
    let may_block = Arc::new(MemoryFs::new());
    let parts =
        Components { log_fs: may_block.clone(), log_runner: Arc::new(NoThread), ..Components::memory().expect("randomness") };
    let refused = Node::start(founder_settings(1, 1, 1), parts.clone()).await;
    assert!(matches!(refused, Err(StartError::LogThread(_))), "{:?}", refused.err());
    let log = std::path::Path::new("memory/log");
    assert!(!may_block.exists(log).await.expect("looks"));
    assert!(parts.fs.exists(log).await.expect("looks"));
}

/// Each has connections to the others, and streams that are never through.
#[tokio::test(start_paused = true)]
async fn a_cluster_that_was_stopped_leaves_nothing_in_its_process() {
    let (network, mut nodes) = (DuplexNetwork::new(), Vec::new());
    for id in 1..=3 {
        let parts =
            Components { network: Arc::new(network.clone()), seed: [id as u8; 32], ..Components::memory().expect("randomness") };
        nodes.push(Node::start(founder_settings(id, 3, 2), parts).await.expect("starts"));
    }
    for node in &nodes {
        node.ready().await;
    }
    futures::future::join_all(nodes.iter().map(Node::shutdown)).await;
    drop(nodes);
    everything_ends().await;
}

/// Gives up a start after each number of steps until one is through, and gives what that gave.
async fn started_after_giving_up<T>(start: impl AsyncFn() -> T) -> T {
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
        everything_ends().await;
    }
    unreachable!("a start has an end")
}

#[tokio::test(start_paused = true)]
async fn a_start_that_is_given_up_leaves_nothing_behind_wherever_it_was() {
    let settings = founder_settings(1, 1, 2);
    let parts = Components::memory().expect("randomness");
    // The same directory each time, and the same ports.
    let node = started_after_giving_up(async || Node::start(settings.clone(), parts.clone()).await).await.expect("starts");
    node.ready().await;
    node.shutdown().await;
    drop(node);
    let embedded = started_after_giving_up(async || Node::embedded(None).await).await.expect("starts");
    embedded.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_stop_that_nobody_waits_for_any_more_goes_on_to_its_end() {
    let parts = Components::memory().expect("randomness");
    let node = Node::start(founder_settings(1, 1, 1), parts).await.expect("starts");
    node.ready().await;
    assert!(node.shutdown().now_or_never().is_none(), "it takes a while");
    drop(node);
    everything_ends().await;
}

#[tokio::test(start_paused = true)]
async fn a_merge_that_fails_ends_a_node_to_which_nobody_writes() {
    let tables = MemoryDisk::new();
    let parts = Components { engine: Arc::new(tables.clone()), ..Components::memory().expect("randomness") };
    let node = Node::start(founder_settings(1, 1, 1), parts).await.expect("starts");
    node.ready().await;
    tables.fail_a_merge();
    let failed = tokio::time::timeout(Duration::from_secs(10), node.failed()).await.expect("it ends soon");
    assert!(failed.to_string().contains("merge in the background"), "{failed}");
}

#[tokio::test]
async fn a_flush_that_fails_while_a_node_stops_is_known_when_it_has_stopped() {
    for fails in [false, true] {
        let tables = MemoryDisk::new();
        let parts = Components { engine: Arc::new(tables.clone()), ..Components::memory().expect("randomness") };
        let node = Node::start(founder_settings(1, 1, 1), parts).await.expect("starts");
        node.ready().await;
        client_of(&node).await.journal("account-1").expect("a name").claim().await.expect("is claimed");
        if fails {
            tables.crash_after(0);
        }
        node.shutdown().await;
        let failed = node.failed().now_or_never().map(|failed| failed.to_string());
        assert_eq!(failed.as_ref().map(|failed| failed.contains("the power is off")), fails.then_some(true), "{failed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_stopped_at_any_step_of_its_birth_has_not_failed() {
    for steps in 0..32 {
        let node = Node::start(founder_settings(1, 1, 2), Components::memory().expect("randomness")).await.expect("starts");
        for _ in 0..steps {
            tokio::task::yield_now().await;
        }
        node.shutdown().await;
        assert_eq!(node.failed().now_or_never().map(|failed| failed.to_string()), None, "after {steps} steps");
    }
}

#[tokio::test]
async fn no_node_begins_in_the_folder_around_a_data_directory() {
    let folder = tempfile::tempdir().expect("a folder");
    Node::embedded(Some(folder.path().join("data"))).await.expect("starts").shutdown().await;
    let refused = Node::embedded(Some(folder.path().to_owned())).await.err().expect("it would be empty");
    assert!(refused.to_string().contains("data within it is one"), "{refused}");
    assert!(matches!(refused, EmbeddedError::Start(refused) if refused.is_of_settings()));
    assert_eq!(
        std::fs::read_dir(folder.path()).expect("lists").filter(|found| found.as_ref().unwrap().path().is_dir()).count(),
        1
    );
}

#[tokio::test]
async fn a_node_that_is_dropped_and_not_shut_down_keeps_its_folder_and_what_is_written_to_it() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = Some(folder.path().join("data"));
    let node = Node::embedded(dir.clone()).await.expect("starts");
    let cairn = client_of(&node).await;
    let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
    drop(node);
    for number in 0..3u8 {
        writer.append(vec![number]).await.expect("is stored");
        let second = Node::embedded(dir.clone()).await.err().expect("the folder is held");
        assert!(matches!(second, EmbeddedError::Start(StartError::Directory { .. })), "{second}");
    }
    assert_eq!(payloads(&cairn, "account-1").await, [[0], [1], [2]]);
}

/// The log has threads of its own, which end a moment later.
#[test]
fn a_folder_is_free_again_when_the_runtime_of_its_node_has_ended_without_a_word() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = Some(folder.path().join("data"));
    for life in 0..3u8 {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        runtime.block_on(async {
            let node = eventually("the folder is free", async || Node::embedded(dir.clone()).await.ok()).await;
            let cairn = client_of(&node).await;
            assert_eq!(payloads(&cairn, "account-1").await, (0..life).map(|life| vec![life]).collect::<Vec<_>>());
            let mut writer = cairn.journal("account-1").expect("a name").claim().await.expect("is claimed");
            writer.append(vec![life]).await.expect("is stored");
        });
    }
}

#[tokio::test]
async fn a_node_whose_proposer_panics_says_that_it_cannot_go_on() {
    struct Panics;
    impl cairn_node::Clock for Panics {
        fn now(&self) -> cairn_machine::Timestamp {
            panic!("on purpose")
        }
    }
    let parts = Components { clock: Arc::new(Panics), ..Components::memory().expect("randomness") };
    let node = Node::start(founder_settings(1, 1, 1), parts).await.expect("starts");
    node.ready().await;
    let journal = client_of(&node).await.journal("account-1").expect("a name");
    tokio::spawn(async move { journal.claim().await });
    let failed = tokio::time::timeout(common::WAIT_MAX, node.failed()).await.expect("it is noticed");
    assert!(matches!(failed, cairn_node::Failed::Panicked), "{failed}");
}
