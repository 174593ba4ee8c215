//! Smoke tests: every installed system briefly runs every point. Performance is not checked.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use cairn_bench_peers::systems::{SystemName, baseline_with, cairn_with};
use cairn_bench_peers::{
    Contender, Content, Measure, Observer, Plan, Point, RealDisk, Report, Sample, Sizes, figures_markdown, pairs_text, run,
};
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process};

/// Small enough for a debug build on a busy machine.
const SIZES: Sizes = Sizes {
    long_events: 250,
    journals: 20,
    journal_events: 10,
    disk_events: 320,
    highest_clients: 8,
    restart_events: 320,
    backlog_events: 320,
    idle_seconds: 0.3,
    store_journals: 300,
    store_events_per_second: 1_000,
    steady_events_per_second: 200,
    steady_seconds: 0.5,
    grown_events: 320,
    replaced_events: 320,
};

/// Limits the tests to two clusters at a time. One mostly waits for timers; more would contend for CPU.
static CLUSTER_PERMITS: tokio::sync::Semaphore = tokio::sync::Semaphore::const_new(2);

/// Records the report at the end of each round.
#[derive(Default)]
struct TestObserver {
    rounds: Mutex<Vec<Report>>,
    /// If set, a server using this directory is killed after each point.
    kills_in: Option<PathBuf>,
}

impl Observer for TestObserver {
    fn skipped(&self, title: &str, reason: &str) {
        println!("{title}: skipped, {reason}");
    }

    fn trial_started(&self, _: &str, _: usize, _: usize) {}

    fn measured(&self, _: Point, _: &Sample) {
        if let Some(dir) = &self.kills_in {
            kill_process(Pid::from_raw(processes_of(dir)[0]).expect("a process"), Signal::KILL).expect("kill the server");
        }
    }

    fn failed(&self, _: Option<Point>, _: &anyhow::Error) {}

    fn round_ended(&self, report: &Report) {
        self.rounds.lock().expect("not poisoned").push(report.clone());
    }
}

fn dir() -> tempfile::TempDir {
    let disk = RealDisk::find(None).expect("a disk");
    let dir = tempfile::Builder::new().prefix("cairn-peers-test-").tempdir_in(disk.path()).expect("a folder");
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o711)).expect("set permissions");
    dir
}

async fn measure(name: SystemName, points: &[Point], dir: &Path) -> Report {
    measure_rounds(name, points, 1, dir, &TestObserver::default()).await
}

async fn measure_rounds(name: SystemName, points: &[Point], rounds: usize, dir: &Path, observer: &TestObserver) -> Report {
    let contenders: Vec<Box<dyn Contender>> = vec![name.contender(None)];
    let millis = Duration::from_millis;
    let plan = Plan {
        points: points.to_vec(),
        rounds,
        warm_up: millis(50),
        duration: millis(300),
        quiet_period: millis(200),
        sizes: SIZES,
    };
    run(&contenders, &plan, dir, observer).await.expect("create the data directories")
}

/// Processes whose command line mentions `dir`.
fn processes_of(dir: &Path) -> Vec<i32> {
    let name = dir.to_str().expect("a plain name");
    let all = procfs::process::all_processes().expect("/proc").filter_map(Result::ok);
    let selected = all.filter(|process| process.cmdline().is_ok_and(|line| line.iter().any(|argument| argument.contains(name))));
    selected.map(|process| process.pid).collect()
}

async fn check(name: SystemName) {
    let _permit = CLUSTER_PERMITS.acquire().await;
    let dir = dir();
    let points: Vec<_> = Point::value_variants().iter().copied().filter(|point| *point != Point::Append1024).collect();
    let report = measure(name, &points, dir.path()).await;
    if let Some(reason) = &report.contenders[0].skipped {
        let is_foreign = name != SystemName::Cairn;
        assert!(is_foreign || std::env::var_os("CI").is_none(), "only third-party servers may be missing: {reason}");
        return;
    }
    // On a busy machine a slow system may complete nothing in one point, but not in all of them.
    let mut done_at_all = 0;
    for point in &report.points {
        let done = &point.contenders[0];
        assert_eq!(done.failed, None, "{}", point.point);
        let sample = &done.rounds[0];
        assert_eq!(sample.is_some(), done.lacks.is_none(), "{}", point.point);
        let Some(sample) = sample else { continue };
        done_at_all += [&sample.writes, &sample.reads].into_iter().flatten().map(|flow| flow.events).sum::<u64>();
        if let Some(failover) = &sample.failover {
            assert!(failover.longest_wait_millis > 0.0 && failover.silence_millis > 0.0, "writes resumed: {failover:?}");
            let plotted_millis = (failover.acknowledged.len() as u64 * failover.bin_millis) as f64;
            assert!(plotted_millis > failover.back_at_millis + 250.0, "the timeline continues after the failover: {failover:?}");
        }
        assert!(sample.others_processors.is_some(), "{}", point.point);
        if let (Some(seconds), Some(writes)) = (sample.storm_seconds, &sample.writes) {
            assert_eq!(writes.events_per_second, writes.events as f64 / seconds, "only what is written during the storm counts");
        }
        if matches!(point.point, Point::DiskSingles | Point::StoreDisk) {
            let bytes = sample.disk_bytes_per_event.expect("measured");
            assert!((0.0..1_000_000.0).contains(&bytes), "{bytes} B an event");
        }
        if point.point == Point::Idle {
            let percent = sample.idle_percent.expect("measured");
            assert!((0.0..1_000.0).contains(&percent), "{percent} % of a processor");
        }
        if point.point == Point::StoreRecovery {
            for reads in [&sample.cold_reads, &sample.reads] {
                assert_eq!(reads.as_ref().map(|reads| (reads.operations, reads.events)), Some((300, 1_200)));
            }
        }
        if point.point == Point::Restart {
            assert!(sample.restart_seconds.is_some_and(|seconds| seconds > 0.0), "{sample:?}");
        }
        if point.point == Point::Steady {
            let events = sample.writes.as_ref().expect("measured").events;
            assert!((99..=101).contains(&events), "{events} writes: 100 are scheduled, and late ones count too");
        }
        if point.point == Point::CatchUp {
            assert_eq!(sample.reads.as_ref().map(|reads| reads.events), Some(320));
        }
        let has_baseline = matches!(point.point, Point::Growth | Point::Replace | Point::Consumed | Point::Watched)
            || matches!(point.point, Point::StoreGroup | Point::DeletedGroup | Point::StoreGroupBusy | Point::Append10m);
        assert_eq!(sample.baseline.is_some(), has_baseline, "{}", point.point);
        if point.point == Point::Replace {
            assert!(sample.filled_bytes_per_second.is_some_and(|bytes| bytes > 0.0), "{sample:?}");
        }
        if let Some(usage) = sample.usage {
            assert!(usage.servers_memory_bytes > 1_000_000, "{usage:?}");
        }
    }
    assert!(done_at_all > 0, "no request completed");
    assert_eq!(processes_of(dir.path()), [0; 0], "every server has exited");
    assert_eq!(std::fs::read_dir(dir.path()).expect("the folder").count(), 0, "the data was removed");
    assert!(figures_markdown(&report, "cairn").contains("append, 16 writers"));
}

macro_rules! check {
    ($($test:ident: $name:ident,)*) => {
        $(#[tokio::test]
        async fn $test() {
            check(SystemName::$name).await;
        })*
    };
}

check! {
    cairn_runs_every_point: Cairn,
    etcd_runs_every_point: Etcd,
    jetstream_runs_every_point: Jetstream,
    synced_jetstream_runs_every_point: JetstreamSynced,
    postgresql_runs_every_point: Postgresql,
    batched_postgresql_runs_every_point: PostgresqlGathered,
}

#[tokio::test]
async fn two_configurations_are_compared_in_pairs() {
    let _permit = CLUSTER_PERMITS.acquire().await;
    let contenders = [cairn_with(None, vec!["storage.memtable_bytes=1048576".to_owned()]), baseline_with(None, Vec::new())];
    if let Err(reason) = contenders[0].version() {
        assert!(std::env::var_os("CI").is_none(), "{reason}");
        return println!("Cairn: skipped, {reason}");
    }
    let (warm_up, duration) = (Duration::from_millis(50), Duration::from_secs(2));
    let plan = Plan { points: vec![Point::StoreAppend], rounds: 1, warm_up, duration, quiet_period: warm_up, sizes: SIZES };
    let report = run(&contenders, &plan, dir().path(), &TestObserver::default()).await.expect("create the data directories");
    for samples in &report.points[0].contenders {
        assert_eq!(samples.failed, None);
        let written = samples.rounds[0].as_ref().and_then(|sample| Measure::WRITTEN.of(sample));
        assert!(written.is_some_and(|bytes| bytes > 250.0), "{written:?} B written for an event of 250 B");
    }
    let text = pairs_text(&report).expect("there is a baseline");
    assert!(text.contains("B written per event") && text.contains("median ratio"), "{text}");

    // The settings reach the nodes.
    let contenders = [cairn_with(None, vec!["storage.no_such_key=1".to_owned()])];
    let report = run(&contenders, &plan, dir().path(), &TestObserver::default()).await.expect("create the data directories");
    let failed = &report.points[0].contenders[0].failed;
    assert!(failed.as_ref().is_some_and(|reason| reason.contains("no_such_key")), "{failed:?}");
}

#[tokio::test]
async fn each_round_reports_all_rounds_so_far() {
    let _permit = CLUSTER_PERMITS.acquire().await;
    if let Err(reason) = SystemName::Cairn.contender(None).version() {
        assert!(std::env::var_os("CI").is_none(), "{reason}");
        return println!("Cairn: skipped, {reason}");
    }
    let observer = TestObserver::default();
    measure_rounds(SystemName::Cairn, &[Point::Append1], 2, dir().path(), &observer).await;
    let measured = |report: &Report| (report.rounds, report.points[0].contenders[0].rounds.iter().map(Option::is_some).collect());
    let reported: Vec<(usize, Vec<bool>)> = observer.rounds.into_inner().expect("not poisoned").iter().map(measured).collect();
    assert_eq!(reported, [(1, vec![true]), (2, vec![true, true])]);
}

/// The remaining two servers would continue, and could be faster.
#[tokio::test]
async fn point_fails_if_a_server_exits() {
    let _permit = CLUSTER_PERMITS.acquire().await;
    if let Err(reason) = SystemName::Cairn.contender(None).version() {
        assert!(std::env::var_os("CI").is_none(), "{reason}");
        return println!("Cairn: skipped, {reason}");
    }
    let dir = dir();
    let observer = TestObserver { kills_in: Some(dir.path().to_owned()), ..TestObserver::default() };
    let report = measure_rounds(SystemName::Cairn, &[Point::Append1, Point::Append16], 1, dir.path(), &observer).await;
    let [whole, short] = [0, 1].map(|place| report.points[place].contenders[0].failed.as_deref());
    assert_eq!(whole, None);
    assert!(short.is_some_and(|reason| reason.contains("exited (signal: 9")), "{short:?}");
}

#[tokio::test]
async fn canceled_run_leaves_no_server_running() {
    let _permit = CLUSTER_PERMITS.acquire().await;
    let dir = dir();
    let path: PathBuf = dir.path().to_owned();
    let name = [SystemName::Etcd, SystemName::Cairn].into_iter().find(|name| name.contender(None).version().is_ok());
    let Some(name) = name else {
        println!("neither etcd nor Cairn is installed: skipped");
        return;
    };
    let appearing = async {
        while processes_of(&path).is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        biased;
        () = appearing => {}
        _ = measure(name, &[Point::Append128], dir.path()) => panic!("no server was seen"),
    }
    assert_eq!(processes_of(&path), [0; 0]);
}

#[tokio::test]
async fn every_system_rejects_a_stale_writer() {
    let _permit = CLUSTER_PERMITS.acquire().await;
    for name in
        [SystemName::Cairn, SystemName::Etcd, SystemName::Jetstream, SystemName::Postgresql, SystemName::PostgresqlGathered]
    {
        let (contender, dir) = (name.contender(None), dir());
        if let Err(reason) = contender.version() {
            println!("{}: skipped, {reason}", contender.title());
            continue;
        }
        let data = tempfile::tempdir_in(dir.path()).expect("a folder");
        let system = contender.start(data.path()).await.expect("start the cluster");
        let (payloads, attempt_timeout) =
            ([1, 2].map(|number| Content::Json.payload("account", number)), Duration::from_secs(30));
        let mut stale = system.writer("account", attempt_timeout).await.expect("a writer");
        stale.append(&payloads).await.expect("the only writer appends");
        let mut fresh = system.writer("account", attempt_timeout).await.expect("another writer");
        assert_eq!(fresh.resume().await.expect("resume"), 2, "{name:?}");
        fresh.append(&payloads[..1]).await.expect("the new writer appends");
        assert!(stale.append(&payloads[..1]).await.is_err(), "{name:?}: the stale writer is rejected");
        assert_eq!(system.highest("account").await.expect("read the highest number"), 3, "{name:?}");
        assert_eq!(system.replay("account").await.expect("replay"), 3, "{name:?}");
        assert_eq!(system.recover("account").await.expect("recover"), 3, "{name:?}");
        if matches!(name, SystemName::Cairn) {
            assert!(fresh.append(&payloads[..1]).await.is_err(), "recovery claims the journal");
        }
        system.stop().await;
    }
}
