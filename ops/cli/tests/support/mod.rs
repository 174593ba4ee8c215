//! Test helpers that run the binary, alone or as a cluster.

#![allow(dead_code, reason = "each test binary uses a part of this")]

pub mod import;

use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Mutex;

use cairn_bench::KeptPorts;
pub use cairn_testkit::{DEADLINE, now, pause, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Number of trailing log lines per node that a failed test prints, after the node's errors.
const LAST_LINES: usize = 6;

/// A command for the binary, without the user's `CAIRN_*` variables and contexts.
pub fn cairn() -> Command {
    without_settings(env!("CARGO_BIN_EXE_cairn"))
}

/// A command for `program`, without the user's `CAIRN_*` variables and contexts.
pub fn without_settings(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("CAIRN_") {
            command.env_remove(name);
        }
    }
    // Nothing can exist below this path. A test of contexts sets its own.
    command.env("XDG_CONFIG_HOME", "/dev/null").stdin(Stdio::null());
    command
}

/// Exit code and output of a run.
#[derive(Debug)]
pub struct RunResult {
    pub code: i32,
    pub out: String,
    pub err: String,
}

impl From<Output> for RunResult {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8(output.stdout).expect("output is text"),
            err: String::from_utf8(output.stderr).expect("output is text"),
        }
    }
}

impl RunResult {
    /// Asserts success and returns standard output.
    pub fn ok(self) -> String {
        assert_eq!(self.code, 0, "{self:?}");
        self.out
    }

    /// Asserts success and parses standard output as JSON.
    pub fn json(self) -> serde_json::Value {
        let out = self.ok();
        serde_json::from_str(&out).unwrap_or_else(|error| panic!("{error}: {out}"))
    }
}

/// Runs the binary to completion.
pub fn run(arguments: &[&str]) -> RunResult {
    cairn().args(arguments).output().expect("the binary runs").into()
}

/// Sends a signal to a child that has not been reaped.
pub fn send(child: &Child, signal: Signal) {
    let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).expect("a valid pid");
    kill_process(pid, signal).expect("wait for the child process");
}

/// A child process that is killed on drop.
pub struct Process(pub Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A cluster that runs under `cairn dev`, or as individual node processes.
pub struct Cluster {
    pub dir: PathBuf,
    pub endpoints: String,
    dev: Option<Child>,
    nodes: Vec<Option<Child>>,
    _temporary: Option<TempDir>,
}

impl Cluster {
    /// Starts three nodes in a temporary directory.
    pub fn start() -> Self {
        let temporary = tempfile::tempdir().expect("a temporary directory");
        let dir = temporary.path().join("cluster");
        let mut cluster = Self::dev(&dir, &[]);
        cluster._temporary = Some(temporary);
        cluster
    }

    /// Starts `cairn dev` in `dir`. A new cluster has two shards unless `more` has `--shards`, so that the tests cover several.
    pub fn dev(dir: &Path, more: &[&str]) -> Self {
        Self::dev_with(cairn(), dir, more)
    }

    /// Like [`Self::dev`], with another build of the binary.
    pub fn dev_with(mut binary: Command, dir: &Path, more: &[&str]) -> Self {
        let has_count = more.contains(&"--shards") || dir.join("cluster.json").exists();
        let mut dev = binary
            .args(["dev", "--free-ports", "--dir"])
            .arg(dir)
            .args(more)
            .args(if has_count { &[][..] } else { &["--shards", "2"] })
            .stdout(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        let mut lines = BufReader::new(dev.stdout.take().expect("a pipe")).lines();
        let mut endpoints = String::new();
        let mut printed = Vec::new();
        for line in lines.by_ref() {
            let line = line.expect("output is text");
            if let Some((_, list)) = line.split_once("CAIRN_ENDPOINTS=") {
                endpoints = list.to_owned();
            }
            let last = line.contains("Ctrl-C");
            printed.push(line);
            if last {
                break;
            }
        }
        assert!(!endpoints.is_empty(), "dev names its endpoints: {printed:?}");
        let cluster = Self { dir: dir.to_owned(), endpoints, dev: Some(dev), nodes: Vec::new(), _temporary: None };
        cluster.keep_ports();
        cluster
    }

    /// Reserves the cluster's ports until all tests end, because its nodes may restart long after `cairn dev` has released them.
    fn keep_ports(&self) {
        static KEPT: Mutex<Vec<KeptPorts>> = Mutex::new(Vec::new());
        let layout = self.layout();
        let nodes = layout["nodes"].as_array().expect("nodes is a list");
        let addresses = nodes.iter().flat_map(|node| ["client_address", "peer_address", "http_address"].map(|name| &node[name]));
        let address = |text: &serde_json::Value| text.as_str()?.parse::<std::net::SocketAddr>().ok();
        let kept = KeptPorts::keep(addresses.map(|text| address(text).expect("an address").port())).expect("sockets");
        KEPT.lock().expect("no one panics while holding it").push(kept);
    }

    /// The content of `cluster.json`.
    pub fn layout(&self) -> serde_json::Value {
        let layout = std::fs::read(self.dir.join("cluster.json")).expect("dev has created a cluster");
        serde_json::from_slice(&layout).expect("the layout is JSON")
    }

    /// Path of a node's settings file.
    pub fn settings_file(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node-{node}.toml"))
    }

    /// Path of a node's data directory.
    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    /// Path of a node's log file.
    pub fn log_file(&self, node: usize) -> PathBuf {
        self.dir.join(format!("node-{node}.log"))
    }

    /// A node's log so far, across restarts.
    pub fn log(&self, node: usize) -> String {
        // The file may end in the middle of a UTF-8 sequence.
        String::from_utf8_lossy(&std::fs::read(self.log_file(node)).expect("it has a log")).into_owned()
    }

    /// The process of `cairn dev`.
    pub fn dev_process(&self) -> &Child {
        self.dev.as_ref().expect("it runs")
    }

    /// Creates a cluster with `cairn dev`, stops it and returns its endpoints.
    pub fn create(dir: &Path, more: &[&str]) -> String {
        let dev = Self::dev(dir, more);
        let endpoints = dev.endpoints.clone();
        assert_eq!(dev.stop(), 0);
        endpoints
    }

    /// Starts the nodes of an existing cluster as individual processes.
    pub fn nodes_of(dir: &Path, endpoints: &str, count: usize) -> Self {
        let mut cluster = Self::not_started(dir, endpoints, count);
        (1..=count).for_each(|node| cluster.start_node(node));
        cluster
    }

    /// Like [`Self::nodes_of`], but starts no node.
    pub fn not_started(dir: &Path, endpoints: &str, count: usize) -> Self {
        Self {
            dir: dir.to_owned(),
            endpoints: endpoints.to_owned(),
            dev: None,
            nodes: (0..count).map(|_| None).collect(),
            _temporary: None,
        }
    }

    pub fn start_node(&mut self, node: usize) {
        self.start_node_under(node, &[]);
    }

    /// Starts a node as the child of another program.
    pub fn start_node_under(&mut self, node: usize, program: &[&str]) {
        let mut command = cairn();
        if let [program, arguments @ ..] = program {
            let binary = command.get_program().to_owned();
            command = without_settings(program);
            command.args(arguments).arg(binary);
        }
        self.start_node_with(node, command);
    }

    /// Starts a node by appending the `node` subcommand to `command`.
    pub fn start_node_with(&mut self, node: usize, mut command: Command) {
        self.spawn_node(node, command.args(["node", "--config"]).arg(self.settings_file(node)));
    }

    /// Runs a complete command as a node.
    pub fn spawn_node(&mut self, node: usize, command: &mut Command) {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(self.log_file(node));
        self.nodes[node - 1] = Some(command.stderr(log.expect("the directory is writable")).spawn().expect("the binary runs"));
    }

    pub fn is_started(&self, node: usize) -> bool {
        self.nodes[node - 1].is_some()
    }

    pub fn signal(&self, node: usize, signal: Signal) {
        send(self.nodes[node - 1].as_ref().expect("the node runs"), signal);
    }

    /// Sends SIGTERM and returns the node's exit code.
    pub fn stop_node(&mut self, node: usize) -> Option<i32> {
        self.signal(node, Signal::TERM);
        let mut child = self.nodes[node - 1].take().expect("the node runs");
        child.wait().expect("wait for the child process").code()
    }

    /// The exit code of a node that has exited, or `None` while it is running.
    pub fn ended(&mut self, node: usize) -> Option<Option<i32>> {
        let ended = self.nodes[node - 1].as_mut()?.try_wait().expect("wait for the child process")?;
        self.nodes[node - 1] = None;
        Some(ended.code())
    }

    /// Kills a node with SIGKILL.
    pub fn kill_node(&mut self, node: usize) {
        let mut child = self.nodes[node - 1].take().expect("the node runs");
        child.kill().expect("wait for the child process");
        child.wait().expect("wait for the child process");
    }

    /// Sends SIGKILL to all nodes before waiting for any of them.
    pub fn kill_all(&mut self) {
        let mut killed: Vec<Child> = self.nodes.iter_mut().filter_map(Option::take).collect();
        killed.iter_mut().for_each(|child| child.kill().expect("wait for the child process"));
        for child in &mut killed {
            child.wait().expect("wait for the child process");
        }
    }

    /// Sends SIGTERM to `cairn dev` and returns its exit code.
    pub fn stop(mut self) -> i32 {
        let mut dev = self.dev.take().expect("a cluster of `cairn dev`");
        send(&dev, Signal::TERM);
        dev.wait().expect("wait for the child process").code().unwrap_or(-1)
    }

    /// A command against this cluster.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = cairn();
        command.args(arguments).env("CAIRN_ENDPOINTS", &self.endpoints);
        command
    }

    /// Runs a command against this cluster.
    pub fn run(&self, arguments: &[&str]) -> RunResult {
        self.command(arguments).output().expect("the binary runs").into()
    }

    /// Runs a command on a pseudo-terminal. Returns `None` if `script` is not installed.
    pub fn run_on_terminal(&self, arguments: &[&str]) -> Option<RunResult> {
        let command = self.command(arguments);
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let line: Vec<_> = words.map(|word| format!("'{}'", word.to_str().expect("text"))).collect();
        let mut script = without_settings("script");
        script.args(["-qec", &line.join(" "), "/dev/null"]).env("TERM", "xterm").env("CAIRN_ENDPOINTS", &self.endpoints);
        match script.stdin(Stdio::null()).output() {
            Ok(output) => Some(output.into()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => panic!("{error}"),
        }
    }

    /// Runs a command with this standard input.
    pub fn run_with_input(&self, arguments: &[&str], input: &[u8]) -> RunResult {
        let mut child = self
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        let mut pipe = child.stdin.take().expect("a pipe");
        let input = input.to_vec();
        let feeding = std::thread::Builder::new().spawn(move || {
            // A command that fails early does not read to the end.
            let _ = pipe.write_all(&input);
        });
        let output = child.wait_with_output().expect("wait for the child process");
        feeding.expect("a thread").join().expect("it only writes");
        output.into()
    }

    /// The cluster status as JSON, or `None` if the command fails.
    pub fn status(&self) -> Option<serde_json::Value> {
        let ended = self.run(&["-o", "json", "cluster", "status"]);
        (ended.code == 0).then(|| serde_json::from_str(&ended.out).expect("the status is JSON"))
    }

    /// Waits until every node is ready.
    #[track_caller]
    pub fn ready(&self) -> serde_json::Value {
        wait_for("every node is ready", || {
            let status = self.status()?;
            let nodes = status["nodes"].as_array().expect("nodes is a list");
            nodes.iter().all(|node| node["state"] == "ready").then_some(status)
        })
    }

    /// Prints the nodes' state and logs for a failed test, before their directory is deleted.
    fn dump_nodes(&mut self) {
        for node in 1.. {
            let Ok(log) = std::fs::read_to_string(self.log_file(node)) else { break };
            let ended = self.nodes.get_mut(node - 1).and_then(Option::as_mut).and_then(|child| child.try_wait().ok()?);
            eprintln!("node {node}{}:", ended.map(|status| format!(", exited with {status}")).unwrap_or_default());
            let lines: Vec<_> = log.lines().collect();
            let (earlier, last) = lines.split_at(lines.len().saturating_sub(LAST_LINES));
            // A panic's message is on the line after its location.
            let is_error =
                |at: &usize| earlier[*at].contains("ERROR") || earlier[at.saturating_sub(1)..=*at].concat().contains("panicked");
            let errors = (0..earlier.len()).filter(is_error).map(|at| &earlier[at]);
            errors.chain(last).for_each(|line| eprintln!("    {line}"));
        }
        if let Ok(status) = self.command(&["cluster", "status"]).output() {
            eprint!("{}{}", String::from_utf8_lossy(&status.stdout), String::from_utf8_lossy(&status.stderr));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.dump_nodes();
        }
        // The nodes of `cairn dev` must exit with it even after SIGKILL.
        for child in self.dev.iter_mut().chain(self.nodes.iter_mut().flatten()) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Reports a skipped test on standard error, and in the file named by `SKIPPED_TESTS_FILE` if that is set.
pub fn skip(why: &str) {
    let line = format!("{}: {why}\n", std::thread::current().name().unwrap_or("a test"));
    // Write directly, because the harness captures `eprintln!` output of passing tests.
    std::io::stderr().write_all(format!("skipped: {line}").as_bytes()).expect("standard error can be written");
    let Some(file) = std::env::var_os("SKIPPED_TESTS_FILE") else { return };
    let mut file = std::fs::OpenOptions::new().create(true).append(true).open(file).expect("the file can be written");
    file.write_all(line.as_bytes()).expect("the file can be written");
}

/// Reads a child's output until EOF.
pub fn read_to_end(mut pipe: impl Read) -> String {
    let mut text = String::new();
    pipe.read_to_string(&mut text).expect("output is text");
    text
}

/// Whether strace works here. If not, reports the test as [skipped](skip).
pub fn traces_or_skips() -> bool {
    let traced = Command::new("strace").args(["-e", "trace=none", "true"]).stderr(Stdio::null()).status();
    let traces = traced.is_ok_and(|status| status.success());
    if !traces {
        skip("strace is missing or not permitted to trace");
    }
    traces
}

/// An address that refuses connections: its port is bound, but nothing listens on it.
pub fn closed_address() -> &'static str {
    static RESERVED: std::sync::LazyLock<(tokio::net::TcpSocket, String)> = std::sync::LazyLock::new(|| {
        let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = socket.local_addr().expect("is bound").to_string();
        (socket, address)
    });
    &RESERVED.1
}
