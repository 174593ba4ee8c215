//! The web console of real nodes.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use rustix::process::Signal;

use crate::support::{self, Cluster, DEADLINE, Process};

/// Sends a request as a proxy on the node's machine would, with a loopback `Host` and no header of its own.
fn get(address: &str, path: &str, cookie: &str) -> String {
    let mut stream = TcpStream::connect(address).expect("the node listens");
    stream.set_read_timeout(Some(DEADLINE)).expect("is not zero");
    write!(stream, "GET {path} HTTP/1.0\r\nhost: {address}\r\ncookie: {cookie}\r\n\r\n").expect("the node reads");
    support::read_to_end(stream)
}

fn read_with_key(address: &str, key: &str) -> String {
    let response = get(address, &format!("/?key={key}"), "");
    let cookie = response.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
    get(address, "/journal?id=a", cookie.unwrap_or_default())
}

#[test]
fn journals_need_the_private_console_key() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let endpoints = Cluster::create(dir.path(), &["--nodes", "1"]);
    let file = dir.path().join("node-1/console-key");
    // As in a directory of an earlier release.
    std::fs::remove_file(&file).expect("the first start has written it");

    let mut dev = support::cairn();
    let mut dev = Process(dev.args(["dev", "--dir"]).arg(dir.path()).stdout(Stdio::piped()).spawn().expect("the binary runs"));
    let mut lines = BufReader::new(dev.0.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
    let printed = lines.find_map(|line| Some(line.strip_prefix("console: http://")?.to_owned())).expect("dev names the console");
    let (address, key) = printed.split_once("/?key=").expect("the address has the key");
    let mut cluster = Cluster::not_started(dir.path(), &endpoints, 1);
    cluster.run(&["journal", "append", "a", "confidential"]).ok();

    let refusal = get(address, "/journal?id=a", "");
    assert!(refusal.contains(" 401 ") && refusal.contains(file.to_str().expect("text")), "{refusal}");
    assert!(!refusal.contains("confidential") && !refusal.contains(key), "{refusal}");
    assert!(read_with_key(address, key).contains("confidential"));
    assert_eq!(std::fs::metadata(&file).expect("exists").permissions().mode() & 0o777, 0o600);
    support::send(&dev.0, Signal::TERM);
    dev.0.wait().expect("wait for the child process");

    for is_deleted in [false, true] {
        if is_deleted {
            std::fs::remove_file(&file).expect("exists");
        }
        cluster.start_node(1);
        cluster.ready();
        assert_eq!(read_with_key(address, key).contains("confidential"), !is_deleted);
        let current = std::fs::read_to_string(&file).expect("exists");
        assert!(read_with_key(address, current.trim()).contains("confidential"));
        cluster.stop_node(1);
        assert!(!cluster.log(1).contains(current.trim()));
    }
}
