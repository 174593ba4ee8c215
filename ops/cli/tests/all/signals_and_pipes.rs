//! Process behavior with blocked or closed output, and with badly timed signals.

use std::io::{BufRead, BufReader, PipeWriter, Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::{Cluster, Process, cairn, send, wait_for};

/// A stopped single-node cluster.
fn not_started() -> (TempDir, Cluster) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&dir.path().join("cluster"), &["--nodes", "1"]);
    let not_started = Cluster::not_started(&cluster.dir, &cluster.endpoints, 1);
    assert_eq!(cluster.stop(), 0);
    (dir, not_started)
}

/// Replaces a file with a FIFO that has no writer, so that opening it blocks indefinitely.
fn replace_with_fifo(file: &Path) {
    std::fs::remove_file(file).expect("it existed");
    assert!(Command::new("mkfifo").arg(file).status().expect("it runs").success());
}

fn code_after_sigterm(mut process: Process) -> Option<i32> {
    send(&process.0, Signal::TERM);
    wait_for("the process exits", || process.0.try_wait().expect("wait for the child process")).code()
}

fn serves_and_stops_with_log_lines_to(pipe: PipeWriter) {
    let (_dir, cluster) = not_started();
    let node = cairn().args(["node", "--config"]).arg(cluster.settings_file(1)).stderr(pipe).spawn();
    let node = Process(node.expect("the binary runs"));
    cluster.run(&["journal", "append", "order-1", "one"]).ok();
    assert_eq!(code_after_sigterm(node), Some(0));
}

#[test]
fn node_serves_and_stops_with_stderr_closed() {
    let (_, unread) = std::io::pipe().expect("a pipe");
    serves_and_stops_with_log_lines_to(unread);
}

/// A pipe that stays full while the returned guard is alive.
fn full_pipe() -> (PipeWriter, impl Sized) {
    let (stalled, pipe) = std::io::pipe().expect("a pipe");
    let filling = Command::new("cat").arg("/dev/zero").stdout(pipe.try_clone().expect("one more descriptor")).spawn();
    (pipe, (stalled, Process(filling.expect("it runs"))))
}

#[test]
fn command_blocked_on_stderr_exits_on_a_signal() {
    let (pipe, _kept_full) = full_pipe();
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    unresponsive.set_nonblocking(true).expect("it is open");
    let endpoint = unresponsive.local_addr().expect("it has one").to_string();
    let export = cairn().args(["--endpoints", &endpoint, "--deadline", "1s", "journal", "export", "-"]).stderr(pipe).spawn();
    let mut export = Process(export.expect("the binary runs"));
    let (mut connection, _) = wait_for("the command connects", || unresponsive.accept().ok());
    connection.read_to_end(&mut Vec::new()).expect("it closes the connection after failing");
    let ended = wait_for("the process exits", || {
        send(&export.0, Signal::TERM);
        export.0.try_wait().expect("wait for the child process")
    });
    assert_eq!(ended.code(), Some(130));
}

#[test]
fn node_with_stderr_blocked_serves_stops_and_exits_on_failure() {
    let (pipe, _kept_full) = full_pipe();
    serves_and_stops_with_log_lines_to(pipe.try_clone().expect("one more descriptor"));
    let (_dir, cluster) = not_started();
    std::fs::write(cluster.dir.join("node-1/condemned"), "").expect("the directory is writable");
    let node = cairn().args(["node", "--config"]).arg(cluster.settings_file(1)).stderr(pipe).spawn();
    let mut node = Process(node.expect("the binary runs"));
    assert_eq!(wait_for("the process exits", || node.0.try_wait().expect("wait for the child process")).code(), Some(8));
}

#[test]
fn starting_node_stops_gracefully_on_a_signal() {
    let (_dir, mut cluster) = not_started();
    replace_with_fifo(&cluster.dir.join("node-1/tables/version"));
    std::fs::remove_file(cluster.log_file(1)).expect("it existed");
    cluster.start_node(1);
    wait_for("startup is in progress", || cluster.log(1).contains("opened the WAL").then_some(()));
    assert_eq!(cluster.stop_node(1), Some(0));
    assert!(!cluster.log(1).contains(" started"));
}

#[test]
fn node_warns_about_a_nested_data_directory() {
    let (_dir, mut cluster) = not_started();
    let (own, copy) = (cluster.dir.join("node-1"), cluster.dir.join("node-1/copy"));
    std::fs::create_dir(&copy).expect("the directory is writable");
    std::fs::copy(own.join("identity"), copy.join("identity")).expect("there is free space");
    cluster.start_node(1);
    cluster.ready();
    let has_warning =
        |lines: &String| lines.lines().any(|line| line.contains("which is ignored") && line.contains("node-1/copy"));
    wait_for("the warning is logged", || Some(cluster.log(1)).filter(has_warning));
}

#[test]
fn command_blocked_on_stdout_exits_on_a_signal() {
    let (_dir, mut cluster) = not_started();
    cluster.start_node(1);
    cluster.run_with_input(&["journal", "append", "order-1"], &vec![b'x'; 500_000]).ok();
    let export = cluster.command(&["journal", "export", "-"]).stdout(Stdio::piped()).spawn();
    let mut export = Process(export.expect("the binary runs"));
    export.0.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("it writes");
    assert_eq!(code_after_sigterm(export), Some(130));
}

#[cfg(target_os = "linux")]
#[test]
fn idle_node_releases_the_memory_used_for_wal_recovery() {
    const SEGMENT_KILOBYTES: u64 = 16 * 1024;
    let (_dir, cluster) = not_started();
    let node = cairn().args(["node", "--config"]).arg(cluster.settings_file(1)).stderr(Stdio::null()).spawn();
    let node = Process(node.expect("the binary runs"));
    cluster.ready();
    wait_for("RSS is below one segment", || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.0.id())).expect("it runs");
        let kilobytes = status.split("RssAnon:").nth(1).and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        (kilobytes.expect("the status has RssAnon") < SEGMENT_KILOBYTES).then_some(())
    });
}

/// The only child process of `parent`.
#[cfg(target_os = "linux")]
fn child_of(parent: &std::process::Child) -> Pid {
    let line = format!("\nPPid:\t{}\n", parent.id());
    let mut processes = std::fs::read_dir("/proc").expect("it exists").flatten();
    let child = processes.find(|entry| std::fs::read_to_string(entry.path().join("status")).is_ok_and(|all| all.contains(&line)));
    child.and_then(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)).expect("it has a child")
}

#[cfg(target_os = "linux")]
#[test]
fn command_exits_on_a_signal_as_pid_1() {
    let contained = |program: &str| {
        let mut unshare = Command::new("unshare");
        if !rustix::process::geteuid().is_root() {
            unshare.args(["--user", "--map-root-user"]);
        }
        unshare.args(["--pid", "--kill-child", program]).stderr(Stdio::null());
        unshare
    };
    if !contained("true").status().is_ok_and(|status| status.success()) {
        return crate::support::skip("PID namespaces are not available");
    }
    for command in [["cluster", "remove", "2"], ["journal", "highest", "a"], ["snapshot", "ls", "a"]] {
        let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        unresponsive.set_nonblocking(true).expect("it is open");
        let endpoint = unresponsive.local_addr().expect("it has one").to_string();
        let process =
            contained(env!("CARGO_BIN_EXE_cairn")).args(["--endpoints", &endpoint, "--deadline", "1h"]).args(command).spawn();
        let mut process = Process(process.expect("it runs"));
        let _connection = wait_for("the command connects", || unresponsive.accept().ok());
        kill_process(child_of(&process.0), Signal::TERM).expect("it runs");
        assert_eq!(
            wait_for("the process exits", || process.0.try_wait().expect("wait for the child process")).code(),
            Some(130),
            "{command:?}"
        );
    }
}

#[cfg(target_os = "linux")]
#[test]
fn dev_restarts_a_node_after_a_rebuild_and_cleans_up_on_sighup() {
    let [programs, data] = [(); 2].map(|()| tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory"));
    let binary = programs.path().join("cairn");
    let build = || std::fs::hard_link(env!("CARGO_BIN_EXE_cairn"), &binary).expect("both are in the target directory");
    build();
    // The test runner may be ignoring SIGHUP.
    let mut dev = Command::new("env");
    let to_default = Some("--default-signal=HUP");
    // BusyBox and older versions of `env` lack this option.
    let is_known = |option: &&str| Command::new("env").args([option, "true"]).output().is_ok_and(|done| done.status.success());
    dev.args(to_default.filter(is_known)).arg(&binary).args(["dev", "--free-ports", "--nodes", "1"]).env("TMPDIR", data.path());
    let mut dev = Process(dev.stdout(Stdio::piped()).spawn().expect("the binary runs"));
    let mut lines = BufReader::new(dev.0.stdout.take().expect("a pipe")).lines().map(|line| line.expect("output is text"));
    assert!(lines.any(|line| line.contains("Ctrl-C")));
    std::fs::remove_file(&binary).expect("it existed");
    build();
    kill_process(child_of(&dev.0), Signal::TERM).expect("the node runs");
    assert_eq!(lines.next().as_deref(), Some("node 1 was killed; restarted it"));
    send(&dev.0, Signal::HUP);
    assert_eq!(dev.0.wait().expect("wait for the child process").code(), Some(0));
    assert_eq!(std::fs::read_dir(data.path()).expect("it exists").count(), 0);
}

#[cfg(target_os = "linux")]
#[test]
fn dev_restarts_a_killed_node_with_stdout_closed() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = Cluster::dev(&dir.path().join("cluster"), &["--nodes", "1"]);
    kill_process(child_of(cluster.dev_process()), Signal::KILL).expect("the node runs");
    cluster.run(&["journal", "append", "order-1", "one"]).ok();
}

#[cfg(target_os = "linux")]
#[test]
fn dev_blocked_on_stdout_exits_on_a_signal_and_stops_its_node() {
    let (_dir, cluster) = not_started();
    // A socket lets the test detect when the buffer is full.
    let (reader, mut output) = std::os::unix::net::UnixStream::pair().expect("two sockets");
    reader.set_read_timeout(Some(crate::support::DEADLINE)).expect("it is open");
    let given = std::os::fd::OwnedFd::from(output.try_clone().expect("one more descriptor"));
    let dev = Process(cairn().args(["dev", "--dir"]).arg(&cluster.dir).stdout(given).spawn().expect("the binary runs"));
    assert!(BufReader::new(&reader).lines().any(|line| line.expect("dev prints its banner").contains("Ctrl-C")));
    output.set_nonblocking(true).expect("it is open");
    while output.write_all(&[0]).is_ok() {}
    output.set_nonblocking(false).expect("it is open");
    // After restarting the node, `dev` prints a line and blocks.
    kill_process(child_of(&dev.0), Signal::KILL).expect("the node runs");
    cluster.run(&["journal", "append", "order-1", "one"]).ok();
    assert_eq!(code_after_sigterm(dev), Some(130));
    let has_stopped =
        |lines: &String| lines.split_once("parent process exited").is_some_and(|(_, rest)| rest.contains("stopped"));
    wait_for("its node stops", || Some(cluster.log(1)).filter(has_stopped));
}

#[test]
fn node_stalled_on_opening_the_wal_serves_probes_and_exits_on_a_signal() {
    let (_dir, mut cluster) = not_started();
    replace_with_fifo(&cluster.dir.join("node-1/log/0000000001.segment"));
    let settings = std::fs::read_to_string(cluster.settings_file(1)).expect("it exists");
    let address = settings.lines().find_map(|line| line.strip_prefix("http = ")).expect("it has one").trim_matches('"');
    cluster.start_node(1);
    let mut probe = wait_for("it listens", || std::net::TcpStream::connect(address).ok());
    probe.set_read_timeout(Some(std::time::Duration::from_secs(30))).expect("it is open");
    probe.write_all(b"GET /livez HTTP/1.1\r\nhost: cairn\r\nconnection: close\r\n\r\n").expect("it is open");
    let mut response = String::new();
    probe.read_to_string(&mut response).expect("it responds");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert_eq!(cluster.stop_node(1), Some(0));
}
