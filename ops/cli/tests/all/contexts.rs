//! Named contexts. `auth.rs` uses them with TLS and client certificates.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Cluster, RunResult, cairn, wait_for};

/// A user with a home directory, in which the commands run.
struct User(TempDir);

impl User {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn file(&self) -> PathBuf {
        self.path(".config/cairn/contexts.toml")
    }

    fn save(&self, bytes: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(".config/cairn")).expect("the directory is writable");
        fs::write(self.file(), bytes).expect("the directory is writable");
    }

    fn command(&self) -> Command {
        let mut command = cairn();
        command.current_dir(self.0.path()).env("HOME", self.0.path()).env_remove("XDG_CONFIG_HOME");
        command
    }

    fn run(&self, line: &str) -> RunResult {
        self.run_with(&[], line)
    }

    fn run_with(&self, variables: &[(&str, &str)], line: &str) -> RunResult {
        self.command().envs(variables.iter().copied()).args(line.split(' ')).output().expect("the binary runs").into()
    }

    fn listed(&self, field: &str) -> Value {
        let list = self.run("-o json context ls").json();
        list.as_array().expect("a list").iter().map(|context| context[field].clone()).collect()
    }
}

#[track_caller]
fn assert_fails(ended: &RunResult, code: i32, expected: &str) {
    assert!(ended.code == code && ended.err.contains(expected), "{expected}: {ended:?}");
}

#[test]
fn context_selects_the_cluster_unless_a_flag_or_variable_does() {
    let user = User::new();
    let clusters = ["one", "two"].map(|name| {
        let cluster = Cluster::dev(&user.path(name), &["--nodes", "1"]);
        cluster.run(&["journal", "append", "name", name]).ok();
        user.run(&format!("context add {name} --endpoints {}", cluster.endpoints)).ok();
        cluster
    });
    assert_eq!(user.listed("current"), json!([false, false]), "adding a context selects none");
    user.run("context use one").ok();
    let two = clusters[1].endpoints.as_str();
    for (variables, flags, expected, warns) in [
        (&[][..], "", "one", false),
        (&[], " --context two", "two", false),
        (&[("CAIRN_CONTEXT", "two")], "", "two", false),
        (&[("CAIRN_CONTEXT", "")], "", "one", false),
        (&[("CAIRN_CONTEXT", "two")], " --context one", "one", false),
        (&[], &format!(" --endpoints {two}"), "two", false),
        (&[("CAIRN_ENDPOINTS", two)], "", "two", false),
        (&[("CAIRN_ENDPOINTS", two)], " --context one", "one", false),
        (&[("CAIRN_ENDPOINTS", two), ("CAIRN_CONTEXT", "two")], " --context one", "one", false),
        (&[("CAIRN_ENDPOINTS", &format!("https://{two}")), ("CAIRN_TLS_CA", "missing")], " --context one", "one", false),
        (&[("CAIRN_CONTEXT", "one")], &format!(" --endpoints {two}"), "two", true),
    ] {
        let read = user.run_with(variables, &format!("journal read name{flags}"));
        assert!(read.out.trim_end().ends_with(expected), "{variables:?}{flags}: {read:?}");
        assert_eq!(read.err.contains("are not used"), warns, "{variables:?}{flags}: {read:?}");
    }
    assert!(user.run_with(&[("CAIRN_ENDPOINTS", two)], "context use one").err.contains("until you unset it"));
    assert!(user.run("context ls").ok().lines().any(|line| line.trim_start().starts_with('*') && line.contains("one")));

    for line in ["journal ls --context three", "context use three", "context rm three"] {
        assert_fails(&user.run(line), 3, "the contexts are one, two");
    }
    for (variables, flags, code, expected) in [
        (&[][..], &*format!(" --context one --endpoints {two}"), 2, "pass only one"),
        (&[("CAIRN_CONTEXT", "one"), ("CAIRN_ENDPOINTS", two)], "", 2, "unset one"),
        (&[("CAIRN_ENDPOINTS", two)], " --context three", 3, "the contexts are one, two"),
        (&[("CAIRN_ENDPOINTS", two)], " --context=", 3, "the contexts are one, two"),
        (&[("CAIRN_CONTEXT", "three")], &format!(" --endpoints {two}"), 3, "the contexts are one, two"),
    ] {
        assert_fails(&user.run_with(variables, &format!("journal ls{flags}")), code, expected);
    }
    assert_fails(&user.run(&format!("context add one --endpoints {two}")), 3, "--force");
    user.run(&format!("context add one --endpoints {two} --force")).ok();
    assert!(user.run("journal read name").ok().ends_with("two\n"));
    assert_eq!(user.run("-o json context rm one").json(), json!({"removed": "one", "was_current": true}));
    assert_eq!((user.listed("name"), user.listed("current")), (json!(["two"]), json!([false])));
    user.run("context use two").ok();
    user.run("context use --none").ok();
    assert_eq!(user.listed("current"), json!([false]));
}

#[test]
fn bench_uses_a_context_only_if_the_flag_names_it() {
    const BENCH: &str = "bench --writers 1 --seconds 0.1 --warm-up-seconds 0.1";
    let user = User::new();
    let cluster = Cluster::dev(&user.path("cluster"), &["--nodes", "1"]);
    user.run(&format!("context add prod --use --endpoints {}", cluster.endpoints)).ok();
    for variables in [&[][..], &[("CAIRN_CONTEXT", "prod")]] {
        assert_fails(&user.run_with(variables, BENCH), 2, "pass --context prod");
    }
    assert!(!user.run("journal ls").ok().contains("bench-"));
    user.run(&format!("{BENCH} --context prod")).ok();
    assert!(user.run("journal ls").ok().contains("bench-"));
}

#[test]
fn credentials_go_only_to_the_cluster_of_their_context_and_are_never_printed() {
    let user = User::new();
    let policy = ["app --token-file app --write=", "viewer --token-file viewer --read="]
        .map(|line| user.run(&format!("auth token {line}")).ok());
    fs::write(user.path("auth.toml"), policy.concat()).expect("the directory is writable");
    let token = fs::read_to_string(user.path("app")).expect("it exists").trim().to_owned();
    let endpoint = Cluster::create(&user.path("cluster"), &["--nodes", "1"]);
    let mut cluster = Cluster::not_started(&user.path("cluster"), &endpoint, 1);
    let mut node = user.command();
    node.env("CAIRN_AUTH__FILE", "auth.toml").env("CAIRN_AUTH__ALLOW_PLAINTEXT_TOKENS", "true");
    node.env("CAIRN_CLUSTER__SECRET", "known to the node of this test");
    cluster.start_node_with(1, node);

    let add = format!("context add app --use --endpoints {}", endpoint.replace("127.0.0.1", "localhost"));
    let with_token = [("CAIRN_TOKEN", token.as_str())];
    assert_fails(&user.run_with(&with_token, &add), 3, "without TLS");
    let added = user.run_with(&with_token, &format!("{add} --allow-plaintext-token"));
    assert!(added.out.contains("saved token"), "{added:?}");
    wait_for("the node is ready", || (user.run("cluster status --check").code == 0).then_some(()));
    user.run("journal append a one").ok();

    // The context's permission for plain text covers only its own token.
    assert_fails(&user.run("journal ls --token-file viewer"), 3, "without TLS");
    let as_viewer = user.run("--context app journal append a two --token-file viewer --allow-plaintext-token");
    assert_fails(&as_viewer, 3, "principal \"viewer\"");
    assert!(!as_viewer.err.contains("warning"), "{as_viewer:?}");
    for variable in [("CAIRN_TOKEN", "wrong"), ("CAIRN_TOKEN_FILE", "viewer")] {
        let replaced = user.run_with(&[variable], "journal ls");
        assert_fails(&replaced, 3, "without TLS");
        assert_fails(&replaced, 3, &format!("{} replaces the token of context \"app\"", variable.0));
        let named = user.run_with(&[variable, ("CAIRN_ALLOW_PLAINTEXT_TOKEN", "false")], "--context app journal append b one");
        assert!(named.code == 0 && !named.err.contains("warning"), "{named:?}");
    }
    assert_fails(&user.run_with(&[("CAIRN_TOKEN", "wrong")], "journal ls --allow-plaintext-token"), 3, "(context \"app\"");
    assert_fails(&user.run_with(&[("CAIRN_ALLOW_PLAINTEXT_TOKEN", "false")], "journal ls"), 3, "without TLS");
    assert_fails(&user.run(&format!("journal ls --endpoints {endpoint}")), 3, "requires a token");
    assert_fails(&user.run_with(&[("CAIRN_ENDPOINTS", &endpoint)], "journal ls"), 3, "requires a token");

    // The member's address is not an endpoint of the context.
    assert!(user.run(&format!("journal read a --from-node {endpoint}")).ok().ends_with("one\n"));
    let unrelated = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = unrelated.local_addr().expect("is bound");
    assert_fails(&user.run(&format!("journal read a --from-node {address}")), 3, "not a node of context");
    unrelated.set_nonblocking(true).expect("is a socket");
    assert!(unrelated.accept().is_err(), "nothing connected");

    fs::set_permissions(user.file(), fs::Permissions::from_mode(0o644)).expect("the file is ours");
    let misplaced = format!("context add other --endpoints {endpoint} --token-file {token}");
    let printed = ["context ls", "-o json context ls", "context use app", &misplaced].map(|line| user.run(line));
    assert!(printed[0].err.contains("open to others") && printed[3].code == 3, "{printed:?}");
    assert!(!format!("{added:?} {printed:?}").contains(&token));
    assert_eq!(user.file().metadata().expect("it exists").permissions().mode() & 0o777, 0o600);
}

#[test]
fn add_checks_its_input_and_saves_absolute_paths_in_a_private_file() {
    let user = User::new();
    for line in ["certs ca", "certs client app", "auth token app --token-file token"] {
        user.run(line).ok();
    }
    for (flags, code, expected) in [
        ("a", 2, "needs --endpoints"),
        ("a/b --endpoints localhost:1", 2, "a name starts with"),
        ("a --endpoints localhost", 3, "not host:port"),
        ("a --endpoints localhost:1 --tls-ca missing", 3, "missing cannot be saved"),
        ("a --endpoints localhost:1 --tls-ca token", 3, "token"),
        ("a --endpoints localhost:1 --tls-cert certs/app.crt", 3, "--tls-key"),
        ("a --endpoints https://localhost:1 --token-file /dev/stdin", 3, "not a regular file"),
    ] {
        assert_fails(&user.run(&format!("context add {flags}")), code, expected);
    }
    assert!(!user.file().exists() && user.listed("name") == json!([]));

    let flags = "--tls-ca certs/ca.crt --tls-cert certs/app.crt --tls-key certs/app.key --token-file token";
    user.run(&format!("context add eu.prod --endpoints https://localhost:1,localhost:2 {flags}")).ok();
    assert_eq!(user.listed("endpoints"), json!([["https://localhost:1", "https://localhost:2"]]));
    let key = user.path("certs/app.key").canonicalize().expect("it exists");
    assert!(fs::read_to_string(user.file()).expect("it exists").contains(key.to_str().expect("a temporary path is text")));
    let mode = |path: PathBuf| path.metadata().expect("it exists").permissions().mode() & 0o777;
    assert_eq!((mode(user.file()), mode(user.path(".config/cairn"))), (0o600, 0o700));

    let elsewhere = user.path("elsewhere");
    user.run_with(&[("XDG_CONFIG_HOME", elsewhere.to_str().expect("text"))], "context add b --endpoints localhost:1").ok();
    assert!(elsewhere.join("cairn/contexts.toml").exists() && user.listed("name") == json!(["eu.prod"]));
}

#[test]
fn concurrent_changes_are_all_kept_and_a_symlink_stays() {
    let user = User::new();
    user.save("");
    fs::rename(user.file(), user.path("dotfile")).expect("the directory is writable");
    std::os::unix::fs::symlink(user.path("dotfile"), user.file()).expect("the directory is writable");
    let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let add = |name| user.command().args(["context", "add", name, "--endpoints", "localhost:1"]).stdout(Stdio::null()).spawn();
    for child in names.map(add) {
        assert!(child.expect("the binary runs").wait().expect("wait for the child process").success());
    }
    assert!(user.listed("name") == json!(names) && user.file().is_symlink());
}

#[test]
fn file_is_read_in_any_encoding_and_spelling() {
    let user = User::new();
    let text = "# Zoë's\r\ncurrent = 'a'\r\n\r\n[contexts.a]\r\nendpoints = \"http://localhost:1/, localhost:2\"\r\n\
                tls_ca = '~/ca.crt'\r\ntoken_file = 'token'\r\nallow_plaintext_token = TRUE";
    let marked = format!("\u{feff}{text}");
    for bytes in [text.into(), marked.encode_utf16().flat_map(u16::to_le_bytes).collect(), marked.clone().into_bytes()] {
        user.save(bytes);
        let before = user.run("-o json context ls").json();
        assert_eq!((&before[0]["current"], &before[0]["endpoints"]), (&json!(true), &json!(["localhost:1", "localhost:2"])));
        let paths = json!([user.path("ca.crt"), user.path(".config/cairn/token")]);
        assert_eq!(json!([before[0]["tls_ca"], before[0]["token_file"]]), paths);
        user.run("context use a").ok();
        assert_eq!(user.run("-o json context ls").json(), before);
    }
    user.save("current = 'gone'");
    assert_fails(&user.run("journal ls"), 3, "cairn context use");
    user.run("context use --none").ok();
}

#[test]
fn bad_file_is_explained_and_kept_and_stops_only_commands_that_need_it() {
    let user = User::new();
    let secret = format!("cairn_{}", "5ec7e7ab".repeat(8));
    for (rest, expected) in [
        (format!("token = {secret}"), "contexts.toml:3: invalid TOML"),
        (format!("token = ['{secret}']"), "contexts.toml:3: contexts.a.token: must be a quoted string"),
        (format!("token_file = '{secret}'"), "is a token and not a path"),
        (format!("allow_plaintext_token = '{secret}'"), "true or false"),
        (format!("[contexts.b]\nendpoints = ['me:{secret}@localhost:1']"), "contexts.toml:4: contexts.b.endpoints"),
        ("tls-ca = 'ca.crt'".to_owned(), "unknown key; expected endpoints, tls_ca"),
        ("tls_key = 'key'".to_owned(), "both tls_cert and tls_key"),
        ("current = 'a'".to_owned(), "above the first section"),
        ("[contexts.b]".to_owned(), "has no endpoints"),
        ("[context.b]".to_owned(), "[contexts.NAME]"),
    ] {
        let text = format!("[contexts.a]\nendpoints = ['localhost:1']\n{rest}");
        user.save(&text);
        for line in ["journal ls --context a", "context add c --endpoints localhost:1", "context rm a"] {
            let ended = user.run(line);
            assert_fails(&ended, 3, expected);
            assert!(!ended.err.contains(&secret), "{ended:?}");
        }
        assert_eq!(fs::read_to_string(user.file()).expect("it exists"), text);
    }

    let command = || {
        let mut command = user.command();
        command.env("CAIRN_CONTEXT", "missing");
        command
    };
    let dev = Cluster::dev_with(command(), &user.path("cluster"), &["--nodes", "1"]);
    let endpoint = dev.endpoints.clone();
    assert_eq!(dev.stop(), 0);
    let mut cluster = Cluster::not_started(&user.path("cluster"), &endpoint, 1);
    cluster.start_node_with(1, command());
    user.run(&format!("journal append a one --endpoints {endpoint}")).ok();
    assert!(!cluster.log(1).contains("CAIRN_CONTEXT"));
    // The directory holds a cluster, so the demo stops at its own check.
    let demo = user.run_with(&[("CAIRN_CONTEXT", "missing")], "demo --dir cluster");
    assert!(demo.code != 0 && !demo.err.contains("context"), "{demo:?}");
    for command in ["demo", "dev", "node", "context ls"] {
        assert_fails(&user.run(&format!("{command} --context a")), 2, "--context does not apply");
    }
}
