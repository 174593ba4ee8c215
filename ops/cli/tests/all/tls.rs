//! `cairn certs`, and the commands against a cluster that requires mutual TLS.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::support::{self, Cluster, RunResult, cairn};

/// Runs a command line of words in `dir`.
fn run_in(dir: &Path, variables: &[(&str, &str)], line: &str) -> RunResult {
    cairn().current_dir(dir).envs(variables.iter().copied()).args(line.split(' ')).output().expect("the binary runs").into()
}

#[track_caller]
fn assert_fails(ended: &RunResult, code: i32, expected: &str) {
    assert!(ended.code == code && ended.err.contains(expected), "{expected}: {ended:?}");
}

#[test]
fn certs_writes_private_keys_and_replaces_nothing_silently() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let run = |line| run_in(dir.path(), &[], line);
    let read = |name: &str| std::fs::read_to_string(dir.path().join("certs").join(name)).expect("the file exists");
    assert_fails(&run("certs client app"), 3, "`cairn certs ca` creates it");
    run("certs ca").ok();
    assert_eq!(run("-o json certs client App --uri spiffe://example.com/app").json()["key"], "certs/App.key");
    for name in ["ca.key", "App.key"] {
        assert!(read(name).starts_with("-----BEGIN PRIVATE KEY-----"));
        assert_eq!(dir.path().join("certs").join(name).metadata().expect("it exists").permissions().mode() & 0o777, 0o600);
    }
    let certificate = cairn_api::x509::certificates(read("App.crt").as_bytes()).expect("a certificate");
    assert_eq!(cairn_api::x509::names(&certificate[0]), ["app", "spiffe://example.com/app"]);

    let keys = [read("ca.key"), read("App.key")];
    assert_fails(&run("certs ca"), 3, "exists");
    assert_fails(&run("certs client App"), 3, "--force");
    assert_fails(&run("certs client ca --force"), 2, "reserved");
    assert_fails(&run("certs client ../app"), 2, "DNS name");
    assert_fails(&run("certs node n --host localhost:7101"), 2, "without a scheme or a port");
    assert_eq!([read("ca.key"), read("App.key")], keys);
    let renewed = run("certs client App --force --days 4000");
    assert!(renewed.code == 0 && renewed.err.contains("the CA expires first") && read("App.key") != keys[1], "{renewed:?}");

    run("certs ca --dir other").ok();
    std::fs::copy(dir.path().join("other/ca.crt"), dir.path().join("certs/ca.crt")).expect("copies");
    assert_fails(&run("certs client second"), 3, "is not the certificate");
}

#[test]
fn commands_use_mutual_tls_on_every_connection() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path();
    for line in ["certs ca", "certs node node --host localhost,127.0.0.1", "certs client app"] {
        run_in(dir, &[], line).ok();
    }
    let endpoints = Cluster::create(&dir.join("cluster"), &[]);
    let mut cluster = Cluster::not_started(&dir.join("cluster"), &endpoints, 3);
    let client = [("CAIRN_TLS_CA", "certs/ca.crt"), ("CAIRN_TLS_CERT", "certs/app.crt"), ("CAIRN_TLS_KEY", "certs/app.key")];
    for node in 1..=3 {
        let mut command = cairn();
        // A node ignores the variables of clients.
        command.current_dir(dir).envs(client).env("CAIRN_TLS__CLIENT_CA_FILE", "certs/ca.crt");
        command.env("CAIRN_TLS__CERT_FILE", "certs/node.crt").env("CAIRN_TLS__KEY_FILE", "certs/node.key");
        cluster.start_node_with(node, command);
    }
    let variables = [&client[..], &[("CAIRN_ENDPOINTS", &endpoints)]].concat();
    let run = |line: &str| run_in(dir, &variables, line);
    support::wait_for("every node is ready", || (run("cluster status --check").code == 0).then_some(()));

    let first = endpoints.split(',').next().expect("an endpoint");
    run(&format!("--endpoints https://{first}/ journal append a one")).ok();
    assert!(run(&format!("journal read a --from-node {first}")).ok().contains("one"));
    run("cluster purge").ok();
    run(&format!("backup create --to {}", dir.join("archive").display())).ok();

    // Each failure would take an hour if it were retried.
    for command in ["journal highest a", "cluster status"] {
        let run = |flags: &str| run_in(dir, &[("CAIRN_ENDPOINTS", &endpoints)], &format!("{command} --deadline 1h{flags}"));
        assert_fails(&run(""), 3, "requires TLS");
        assert_fails(&run(" --tls-ca certs/ca.crt"), 3, "requires a client certificate");
        assert_fails(&run(" --tls-ca certs/ca.crt --tls-cert certs/node.crt --tls-key certs/node.key"), 3, "issued for a client");
        assert_fails(&run(" --tls-ca certs/ca.crt --tls-server-name elsewhere"), 3, "wrong host name");
        assert_fails(&run(" --tls-ca certs/ca.crt --tls-cert certs/app.crt"), 3, "--tls-key");
        assert_fails(&run(" --tls-ca certs/none.crt"), 3, "none.crt cannot be read");
    }
    assert_fails(&run("config check --tls-ca certs/ca.crt"), 2, "--tls-ca does not apply");
}
