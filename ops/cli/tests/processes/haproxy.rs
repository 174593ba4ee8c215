//! Every command through HAProxy with the shipped configuration, while leaders are killed. These tests need the `haproxy` program:
//!
//! ```sh
//! cargo test --workspace --test processes -- --ignored haproxy::
//! ```

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{Builder, Scope, ScopedJoinHandle};

use crate::one_address::{Proxied, Tail, make_leader, texts, use_data_commands, wait_until_healthy};
use crate::support::import::{Import, without_origins};
use crate::support::{Cluster, Process, wait_for};

/// Starts HAProxy in front of the first three nodes, and makes the port that replaces `bind` the only endpoint.
fn start_haproxy(proxied: &mut Proxied, bind: &str) -> Process {
    let mut config = include_str!("../../../config/haproxy.cfg").to_owned();
    for (shipped, port) in ["127.0.0.1:7100", "127.0.0.1:7099"].into_iter().zip(cairn_bench::free_ports(2).expect("free ports")) {
        let address = format!("127.0.0.1:{port}");
        config = config.replace(shipped, &address);
        if shipped == bind {
            proxied.cluster.endpoints = address;
        }
    }
    let with_addresses = |line: &str| {
        let Some((id, node)) = (1..=3).zip(&proxied.nodes).find(|(id, _)| line.contains(&format!("server cairn-{id} "))) else {
            assert!(!line.trim_start().starts_with("server "), "{line}");
            return format!("{line}\n");
        };
        let http_port = node.http.rsplit_once(':').expect("host:port").1;
        line.replace("port 7301", &format!("port {http_port}")).replace(&format!("cairn-{id}.example:7101"), &node.client) + "\n"
    };
    let file = proxied.cluster.dir.join("haproxy.cfg");
    std::fs::write(&file, config.lines().map(with_addresses).collect::<String>()).expect("the directory is writable");
    let log = std::fs::File::create(file.with_extension("log")).expect("the directory is writable");
    // Debian installs it outside an ordinary user's PATH.
    let program = Some("/usr/sbin/haproxy").filter(|path| Path::new(path).exists()).unwrap_or("haproxy");
    let child = Command::new(program).args(["-db", "-f"]).arg(&file).stdin(Stdio::null()).stderr(log).spawn();
    let haproxy = Process(child.expect("haproxy is installed"));
    wait_until_healthy(&proxied.cluster);
    haproxy
}

/// Repeats a step in a thread until it is stopped or dropped.
struct Repeated<'scope> {
    state: &'scope (AtomicUsize, AtomicBool),
    thread: Option<ScopedJoinHandle<'scope, ()>>,
}

impl<'scope> Repeated<'scope> {
    fn start(
        scope: &'scope Scope<'scope, '_>,
        state: &'scope (AtomicUsize, AtomicBool),
        step: impl Fn(usize) + Send + 'scope,
    ) -> Self {
        let (done, is_stopped) = state;
        let repeat = move || {
            while !is_stopped.load(Ordering::Relaxed) {
                step(done.load(Ordering::Relaxed));
                done.fetch_add(1, Ordering::Relaxed);
            }
        };
        Self { state, thread: Some(Builder::new().spawn_scoped(scope, repeat).expect("a thread")) }
    }

    fn done(&self) -> usize {
        self.state.0.load(Ordering::Relaxed)
    }

    fn wait_for_steps(&self, more: usize) {
        let goal = self.done() + more;
        wait_for("the commands make progress", || {
            assert!(self.thread.as_ref().is_some_and(|thread| !thread.is_finished()), "a command failed");
            (self.done() >= goal).then_some(())
        });
    }

    /// Returns the number of steps.
    fn stop(mut self) -> usize {
        self.state.1.store(true, Ordering::Relaxed);
        self.thread.take().expect("it runs").join().expect("no command fails");
        self.done()
    }
}

impl Drop for Repeated<'_> {
    fn drop(&mut self) {
        self.state.1.store(true, Ordering::Relaxed);
    }
}

fn survives_killed_leaders(bind: &str) {
    const BATCH: usize = 50;
    let mut proxied = Proxied::start(3);
    let _haproxy = start_haproxy(&mut proxied, bind);
    let user = &Cluster::not_started(&proxied.cluster.dir, &proxied.cluster.endpoints, 0);
    let sample: Vec<_> = include_str!("../../data/sample.jsonl").lines().take(1_500).collect();
    // Each shard's first import with times needs all nodes.
    let dated =
        |n: u64| format!(r#"{{"persistence_id":"test/{}","sequence_number":1,"writer":"w","event":0}}"#, n * 7_919) + "\n";
    user.run_with_input(&["journal", "import", "-"], (0..20).map(dated).collect::<String>().as_bytes()).ok();
    let mut import = Import::start(user, &sample.join("\n"));
    import.run_until(user, 21);
    let mut tail = Tail::start(user, &["test/appended"]);

    let states: [_; 2] = Default::default();
    let batches = std::thread::scope(|scope| {
        let appends = Repeated::start(scope, &states[0], |batch| {
            let lines: String = (batch * BATCH..(batch + 1) * BATCH).map(|number| number.to_string() + "\n").collect();
            user.run_with_input(&["journal", "append", "test/appended"], lines.as_bytes()).ok();
        });
        let commands = Repeated::start(scope, &states[1], |round| use_data_commands(user, &format!("test/round-{round}")));
        for leader in 1..=3 {
            make_leader(user, leader);
            appends.wait_for_steps(1);
            import.resume();
            proxied.cluster.kill_node(leader);
            import.run_until(user, 500 * leader as u64);
            appends.wait_for_steps(2);
            commands.wait_for_steps(1);
            proxied.cluster.start_node(leader);
            wait_until_healthy(user);
        }
        commands.stop();
        appends.stop()
    });
    import.finish();

    let appended: Vec<_> = (0..batches * BATCH).map(|number| number.to_string()).collect();
    assert_eq!(texts(&user.run(&["-o", "json", "journal", "read", "test/appended"]).ok()), appended);
    let tailed = wait_for("the tail catches up", || Some(texts(&tail.printed())).filter(|all| all.last() == appended.last()));
    assert_eq!(tailed, appended);
    let exported = user.run(&["journal", "export"]).ok();
    let plain = without_origins(&exported);
    let (mut imported, mut sample): (Vec<_>, _) = (plain.lines().filter(|line| !line.contains("\"test/")).collect(), sample);
    imported.sort_unstable();
    sample.sort_unstable();
    assert!(imported == sample, "{} of {} imported events", imported.len(), sample.len());

    proxied.use_cluster_commands();
    assert!(user.run(&["journal", "export"]).ok() == exported, "the membership changes lost nothing");
}

#[test]
#[ignore = "needs haproxy"]
fn tcp_mode_loses_and_duplicates_nothing_when_leaders_are_killed() {
    survives_killed_leaders("127.0.0.1:7100");
}

#[test]
#[ignore = "needs haproxy"]
fn http_mode_loses_and_duplicates_nothing_when_leaders_are_killed() {
    survives_killed_leaders("127.0.0.1:7099");
}
