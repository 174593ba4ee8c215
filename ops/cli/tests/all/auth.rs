//! `cairn auth token`, and the commands against a cluster with TLS and access control.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::support::{Cluster, RunResult, cairn, wait_for};

/// Runs a command line of words in `dir`.
fn run_in(dir: &Path, variables: &[(&str, &str)], line: &str) -> RunResult {
    cairn().current_dir(dir).envs(variables.iter().copied()).args(line.split(' ')).output().expect("the binary runs").into()
}

#[track_caller]
fn assert_fails(ended: &RunResult, code: i32, expected: &str) {
    assert!(ended.code == code && ended.err.contains(expected), "{expected}: {ended:?}");
}

#[test]
fn token_goes_only_into_a_new_private_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let run = |line| run_in(dir.path(), &[("CAIRN_TOKEN_FILE", "unrelated")], line);
    let read = |name| fs::read_to_string(dir.path().join(name)).expect("the file exists").trim().to_owned();
    let made = run("auth token app --token-file app --write order| --read= --import old| --role admin,monitor");
    let (token, hash) = (read("app"), cairn_node::internals::token_hash(read("app")));
    assert!(token.len() == 70 && !format!("{made:?}").contains(&token), "{made:?}");
    let entry = format!(
        "\n[principals.app]\ntokens = [\"{hash}\"]\nread = [\"\"]\nwrite = [\"order|\"]\nimport = [\"old|\"]\nroles = [\"admin\", \"monitor\"]\n"
    );
    assert_eq!(made.ok(), entry);
    assert_eq!(dir.path().join("app").metadata().expect("it exists").permissions().mode() & 0o777, 0o600);

    assert_fails(&run("auth token app --token-file app"), 3, "exists");
    assert_eq!(
        run("-o json auth token app --token-file next").json()["tokens"][0],
        cairn_node::internals::token_hash(read("next"))
    );
    assert!(read("app") == token && read("next") != token);
    assert_fails(&run("auth token app"), 2, "--token-file");
    assert_fails(&run("auth token a.b --token-file other"), 2, "letters");
    assert_fails(&run("auth token app --token-file other --read *"), 2, "not a pattern");
    assert_fails(&run("auth token app --token-file missing/other"), 3, "cannot create");
}

#[test]
fn commands_authenticate_by_token_or_certificate_and_nothing_prints_a_token() {
    let temporary = tempfile::tempdir().expect("a temporary directory");
    let dir = temporary.path();
    let mut policy = "[principals.viewer]\ncertificates = ['viewer']\nread = ['order|']\n".to_owned();
    for line in ["ca", "node node --host localhost,127.0.0.1", "client viewer", "client unlisted"] {
        run_in(dir, &[], &format!("certs {line}")).ok();
    }
    for line in ["app --token-file app --write order|", "ops --token-file ops --role admin,backup"] {
        policy += &run_in(dir, &[], &format!("auth token {line}")).ok();
    }
    let tokens = ["app", "ops"].map(|name| fs::read_to_string(dir.join(name)).expect("it exists").trim().to_owned());
    let endpoints = Cluster::create(&dir.join("cluster"), &[]);
    let mut cluster = Cluster::not_started(&dir.join("cluster"), &endpoints, 3);
    let settings = [
        ("CAIRN_TLS__CERT_FILE", "certs/node.crt"),
        ("CAIRN_TLS__KEY_FILE", "certs/node.key"),
        ("CAIRN_TLS__CLIENT_CA_FILE", "certs/ca.crt"),
        ("CAIRN_CLUSTER__SECRET", "known to the nodes of this test"),
        // A node ignores the variables of clients.
        ("CAIRN_TOKEN", &tokens[0]),
    ];
    for node in 1..=3 {
        fs::write(dir.join(format!("auth-{node}.toml")), &policy).expect("writes");
        let mut command = cairn();
        command.current_dir(dir).envs(settings).env("CAIRN_AUTH__FILE", format!("auth-{node}.toml"));
        cluster.start_node_with(node, command);
    }
    let client = [("CAIRN_ENDPOINTS", endpoints.as_str()), ("CAIRN_TLS_CA", "certs/ca.crt")];
    let run = |line: &str| run_in(dir, &client, line);
    wait_for("every node is ready", || (run("cluster status --check --token-file ops").code == 0).then_some(()));

    run_in(dir, &[&client[..], &[("CAIRN_TOKEN", &tokens[0])]].concat(), "journal append order|1 one").ok();
    let as_viewer = "--tls-cert certs/viewer.crt --tls-key certs/viewer.key";
    assert!(run(&format!("journal read order|1 {as_viewer}")).ok().contains("one"));
    run(&format!("journal append order|1 two {as_viewer} --token-file app")).ok();
    run("backup create --to archive --token-file ops").ok();
    run("cluster transfer-leader --shard 0 --token-file ops").ok();

    // A context holds all of it, and works in any directory.
    let config = [("XDG_CONFIG_HOME", dir.to_str().expect("a temporary path is text"))];
    run_in(dir, &[&client[..], &config].concat(), &format!("context add viewer {as_viewer}")).ok();
    run_in(dir, &[&client[..], &config].concat(), "context add app --token-file app --use").ok();
    let elsewhere = |line: &str| run_in(&dir.join("cluster"), &config, line);
    assert_eq!(elsewhere("--context viewer journal query --prefix order|").ok().lines().count(), 2);
    assert_fails(&elsewhere("--context viewer journal append order|2 one"), 3, "principal \"viewer\"");
    elsewhere("journal append order|2 one").ok();
    assert_fails(&elsewhere("journal ls --tls-ca ../certs/none.crt"), 3, "none.crt cannot be read");
    assert_fails(&elsewhere(&format!("journal ls --endpoints {endpoints}")), 3, "requires TLS");

    // Each failure would take an hour if it were retried.
    let fails = |line: &str, expected| assert_fails(&run(&format!("{line} --deadline 1h")), 3, expected);
    fs::write(dir.join("wrong"), "cairn_wrong").expect("writes");
    for command in ["journal highest order|1", "cluster status", "cluster purge"] {
        fails(command, "requires a token");
        fails(&format!("{command} --token-file wrong"), "unknown or was revoked");
        fails(&format!("{command} --token-file missing"), "missing cannot be read");
        fails(&format!("{command} --tls-cert certs/unlisted.crt --tls-key certs/unlisted.key"), "[\"unlisted\"]");
    }
    fails(&format!("journal append order|1 three {as_viewer}"), "principal \"viewer\" has no `write` grant");
    fails("journal delete-to order|1 all --token-file app", "no `delete` grant");
    fails("cluster remove 3 --token-file app", "the role `admin`");
    fails("cluster purge --token-file app", "the role `admin`");
    fails("backup create --to denied --token-file app", "the role `backup`");
    fails("backup run --to denied-run --token-file app", "the role `backup`");
    assert_fails(&run_in(dir, &client[..1], "journal ls --token-file app"), 3, "--allow-plaintext-token");

    let status = run("cluster status --token-file app");
    assert!(status.out.contains("access file of node 1,2,3: ") && status.err.is_empty(), "{status:?}");
    fs::write(dir.join("auth-2.toml"), format!("{policy}[principals.new]\n")).expect("writes");
    wait_for("the difference shows", || run("cluster status --token-file app").err.contains("access files differ").then_some(()));

    fs::write(dir.join("pasted.toml"), format!("[principals.app]\ntokens = '{}'", tokens[0])).expect("writes");
    let check = |file| run_in(dir, &settings, &format!("config check --config cluster/node-1.toml --set auth.file={file}"));
    let (valid, pasted) = (check("auth-1.toml"), check("pasted.toml"));
    assert_eq!(valid.code, 0, "{valid:?}");
    assert_fails(&pasted, 3, "pasted.toml: line 2");
    let has_logged =
        |words: [&str; 2]| (1..=3).any(|node| cluster.log(node).lines().any(|line| words.iter().all(|word| line.contains(word))));
    wait_for("the calls are logged", || {
        (has_logged(["admin call", "\"ops\""]) && has_logged(["denied a call", "\"viewer\""])).then_some(())
    });
    let printed = format!("{valid:?} {pasted:?} {}", (1..=3).map(|node| cluster.log(node)).collect::<String>());
    assert!(tokens.iter().all(|token| !printed.contains(token)) && !printed.contains("cairn_wrong"));
}
