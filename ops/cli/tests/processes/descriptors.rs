//! Nodes under a low limit on open files.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use cairn_client::Cairn;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::support::{Cluster, DEADLINE, cairn, skip, wait_for};
use crate::{ClusterDir, create_cluster, one_thread};

/// Idle connections per port.
const FLOOD: usize = 1_100;
/// The HTTP/2 connection preface and an empty SETTINGS frame. After them a connection can no longer be evicted.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

fn start_under(cluster: &mut Cluster, node: usize, limit: usize) {
    cluster.start_node_under(node, &["sh", "-c", &format!("ulimit -n {limit} && exec \"$0\" \"$@\"")]);
}

/// Opens idle connections to a port of node 1. Every second one sends `greeting`.
fn flood(cluster: &Cluster, port: &str, preamble: &[u8]) -> Vec<TcpStream> {
    let address = cluster.layout()["nodes"][0][port].as_str().expect("an address").to_owned();
    let connect = |number| {
        let mut stream = TcpStream::connect(&address).expect("connects");
        // The node may have closed it already.
        let _ = stream.write_all(if number % 2 == 0 { preamble } else { b"" });
        stream
    };
    (0..FLOOD).map(connect).collect()
}

#[test]
fn flood_of_idle_connections_stops_neither_storage_nor_other_ports() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    if maximum.is_some_and(|limit| limit < 4 * FLOOD as u64)
        || setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_err()
    {
        return skip("the hard limit on open files is too low for the test's own connections");
    }
    let dir = ClusterDir::new();
    let mut cluster = create_cluster(&dir.cluster());
    for node in 1..=3 {
        let file = cluster.settings_file(node);
        let text = std::fs::read_to_string(&file).expect("dev wrote it");
        std::fs::write(&file, format!("{text}\n[storage]\nmemtable_bytes = '8 MiB'\n")).expect("the directory is writable");
        start_under(&mut cluster, node, 1_024);
    }
    cluster.ready();
    let (runtime, endpoints) = (one_thread(), cluster.endpoints.clone());
    let first = endpoints.split(',').next().expect("an endpoint");
    let connect = || runtime.block_on(Cairn::connect(endpoints.split(','))).expect("connects").with_deadline(DEADLINE);
    // Writes through the leader, and reads the result at node 1.
    let write = |cairn: &Cairn, events, bytes| {
        runtime.block_on(async {
            let journal = cairn.journal("flooded").expect("a name");
            let mut writer = journal.claim().await.expect("is claimed");
            for _ in 0..events {
                writer.append(vec![7; bytes]).await.expect("is stored");
            }
            assert_eq!(journal.read_at(first).highest().await.expect("node 1 responds").highest, writer.submitted());
        });
    };
    let existing = connect();
    write(&existing, 1, 10);

    let mut idle = flood(&cluster, "peer_address", PREFACE);
    idle.extend(flood(&cluster, "http_address", b"GET /livez HTTP/1.1\r\nhost: node\r\n\r\n"));
    write(&connect(), 1, 10);
    idle.extend(flood(&cluster, "client_address", PREFACE));
    // Enough for several flushes and new WAL segments. Apply stops after three memtables without a flush.
    write(&existing, 48, 1 << 20);
    assert_eq!(cluster.ended(1), None);

    drop(idle);
    cluster.ready();
    write(&connect().with_deadline(Duration::from_secs(30)), 1, 10);
    let log = cluster.log(1);
    assert_eq!(log.matches("the open file limit caps connections").count(), 1, "{log}");
    assert!(log.contains("connection limit reached") && !log.contains("Too many open files"), "{log}");
}

#[test]
fn client_over_the_connection_limit_is_told_the_cause() {
    let dir = ClusterDir::new();
    let endpoints = Cluster::create(&dir.cluster(), &["--nodes", "1"]);
    let mut cluster = Cluster::not_started(&dir.cluster(), &endpoints, 1);
    let mut node = cairn();
    node.env("CAIRN_LIMITS__CONNECTIONS_MAX", "8");
    cluster.start_node_with(1, node);
    cluster.ready();
    let mut idle = Vec::new();
    wait_for("a new client is refused", || {
        for _ in 0..8 {
            let mut stream = TcpStream::connect(&endpoints).expect("connects");
            // The node may have closed it already.
            let _ = stream.write_all(PREFACE);
            idle.push(stream);
        }
        let refused = cluster.run(&["--deadline", "1s", "journal", "highest", "a"]);
        (refused.code == 5 && refused.err.contains("at its limit of 8 client connections")).then_some(())
    });
    drop(idle);
    cluster.run(&["journal", "append", "a", "event"]).ok();
}

#[test]
fn node_runs_under_a_very_low_limit_and_names_a_safe_one() {
    let dir = ClusterDir::new();
    let mut cluster = create_cluster(&dir.cluster());
    (1..=3).for_each(|node| start_under(&mut cluster, node, 256));
    cluster.ready();
    wait_for("the node warns", || cluster.log(1).contains("raise it to at least 509").then_some(()));
}
