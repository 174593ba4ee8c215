//! The procedures of `ops/docs/security.md` on a running cluster, with no failed call and no lost write.

mod application;
mod credentials;

use std::io::Write;
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use application::Application;
use cairn_client::{Builder, Cairn};
use serde_json::Value;

use crate::support::{Cluster, DEADLINE, cairn, read_to_end, run, wait_for};
use crate::{ClusterDir, create_cluster};

const NODES: [usize; 3] = [1, 2, 3];
const OLD_SECRET: &str = "the secret until today";
const NEW_SECRET: &str = "the secret from today on";

/// Starts a node with further settings, as variables.
fn start_with(cluster: &mut Cluster, node: usize, variables: &[(&str, &Path)]) {
    let mut command = cairn();
    command.envs(variables.iter().copied());
    cluster.start_node_with(node, command);
}

/// A file of which each node has its own copy.
fn file_of(cluster: &Cluster, node: usize, name: &str) -> PathBuf {
    cluster.dir.join(format!("{name}-{node}"))
}

/// Replaces a file atomically.
fn replace(path: &Path, contents: impl AsRef<[u8]>) {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, contents).expect("the directory is writable");
    std::fs::rename(temporary, path).expect("the directory is writable");
}

fn builder(cluster: &Cluster) -> Builder {
    Cairn::builder().endpoints(cluster.endpoints.split(',')).deadline(DEADLINE)
}

fn connect_http(cluster: &Cluster, node: usize) -> TcpStream {
    TcpStream::connect(cluster.layout()["nodes"][node - 1]["http_address"].as_str().expect("text")).expect("the node listens")
}

/// A node's metrics, over plain text.
fn metrics(cluster: &Cluster, node: usize) -> String {
    let mut connection = connect_http(cluster, node);
    connection.write_all(b"GET /metrics HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n").expect("the node reads");
    read_to_end(connection)
}

#[track_caller]
fn wait_for_invalid(files: &str, is_invalid: bool, metrics: impl Fn() -> String) {
    let line = format!("cairn_config_file_invalid{{files=\"{files}\"}} {}\n", u8::from(is_invalid));
    wait_for(&line, || metrics().contains(&line).then_some(()));
}

fn fingerprints(cluster: &Cluster, node: usize) -> Vec<String> {
    wait_for("the node reports its secrets", || {
        let reported: Vec<_> = serde_json::from_value(cluster.status()?["nodes"][node - 1]["secret_fingerprints"].take()).ok()?;
        (!reported.is_empty()).then_some(reported)
    })
}

/// Writes the secret file of each of `nodes`, and waits until they all have loaded it.
fn set_secrets(cluster: &Cluster, nodes: &[usize], text: &str) {
    let before: Vec<_> = nodes.iter().map(|node| fingerprints(cluster, *node)).collect();
    nodes.iter().for_each(|node| replace(&file_of(cluster, *node, "secret"), text));
    for (node, before) in nodes.iter().zip(before) {
        wait_for("the node has reloaded its secrets", || (fingerprints(cluster, *node) != before).then_some(()));
    }
}

fn assert_not_logged(cluster: &Cluster, secrets: &[&str]) {
    for log in NODES.map(|node| cluster.log(node)) {
        assert!(!secrets.iter().any(|secret| log.contains(secret)), "{log}");
    }
}

#[test]
fn cluster_secret_moves_into_a_file_and_rotates_without_restarts() {
    let root = ClusterDir::new();
    let mut cluster = create_cluster(&root.cluster());
    NODES.into_iter().for_each(|node| start_with(&mut cluster, node, &[("CAIRN_CLUSTER__SECRET", OLD_SECRET.as_ref())]));
    cluster.ready();
    let application = Application::start(builder(&cluster), "order-");
    let old = fingerprints(&cluster, 1).remove(0);

    for node in NODES {
        let file = file_of(&cluster, node, "secret");
        replace(&file, format!("\u{feff}{OLD_SECRET}\r\n\r\n"));
        assert_eq!(cluster.stop_node(node), Some(0));
        start_with(&mut cluster, node, &[("CAIRN_AUTH__CLUSTER_SECRET_FILE", &file)]);
        cluster.ready();
        assert_eq!(fingerprints(&cluster, node), [old.as_str()]);
    }

    replace(&file_of(&cluster, 1, "secret"), "a short one");
    wait_for_invalid("cluster_secret", true, || metrics(&cluster, 1));
    assert_eq!(fingerprints(&cluster, 1), [old.as_str()]);
    application.wait_for_progress();

    set_secrets(&cluster, &NODES, &format!("{OLD_SECRET}\n{NEW_SECRET}\n"));
    wait_for_invalid("cluster_secret", false, || metrics(&cluster, 1));
    assert_eq!(cluster.log(1).matches("invalid configuration file").count(), 1);
    let new = fingerprints(&cluster, 1).remove(1);
    let agreed = format!("cluster secret of node 1,2,3: uses {old}, also accepts {new}\n");
    wait_for(&agreed, || cluster.run(&["cluster", "status"]).out.contains(&agreed).then_some(()));
    set_secrets(&cluster, &NODES, &format!("{NEW_SECRET}\n{OLD_SECRET}\n"));
    application.wait_for_progress();
    // This closes every peer connection.
    set_secrets(&cluster, &NODES, NEW_SECRET);
    cluster.ready();
    assert_eq!(NODES.map(|node| fingerprints(&cluster, node).concat()), [new.as_str(); 3]);
    application.finish();

    // A node that is left out of a rotation loses its open connections, although it accepts the other nodes.
    set_secrets(&cluster, &NODES, &format!("{NEW_SECRET}\n{OLD_SECRET}\n"));
    set_secrets(&cluster, &[1, 2], OLD_SECRET);
    let state = |status: Value| status["nodes"][2]["state"].as_str().map(str::to_owned);
    wait_for("node 3 is cut off", || state(cluster.status()?).filter(|state| state.contains("no_leader")));
    assert_not_logged(&cluster, &[OLD_SECRET, NEW_SECRET, "a short one"]);
}

#[test]
fn invalid_secret_file_fails_the_config_check_and_the_start() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("secret");
    let setting = format!("auth.cluster_secret_file={}", file.display());
    let id = format!("cluster.id={}", uuid::Uuid::new_v4());
    let with_file = |command: &[&str]| run(&[command, &["--in-memory", "--join", "--set", &id, "--set", &setting]].concat());
    for (contents, reason) in [(None, "cannot be read"), (Some("a short one"), "line 1: a secret must have at least 16")] {
        contents.inspect(|contents| replace(&file, contents));
        for refused in [with_file(&["config", "check"]), with_file(&["node"])] {
            assert!(refused.code == 3 && refused.err.contains(reason) && !refused.err.contains("a short one"), "{refused:?}");
            assert!(refused.err.contains(&format!("auth.cluster_secret_file: {}", file.display())), "{refused:?}");
        }
    }
    replace(&file, NEW_SECRET);
    assert!(!with_file(&["config", "check"]).ok().contains(NEW_SECRET));
}
