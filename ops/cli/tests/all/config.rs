//! `cairn config check`, help output and exit codes. These tests need no cluster.

use std::io::Write;
use std::path::Path;

use rustix::process::Signal;

use crate::support::{self, cairn, closed_address, run};

fn write(dir: &Path, text: &str) -> String {
    let path = dir.join("node.toml");
    std::fs::write(&path, text).expect("the directory is writable");
    path.to_str().expect("a temporary path is text").to_owned()
}

const GOOD: &str = "
[cluster]
id = '0193ab5c-7b8e-7c3d-9d5f-6a1b2c3d4e5f'
[[cluster.founders]]
node_id = 1
peer_address = '127.0.0.1:7201'
client_address = '127.0.0.1:7101'
";

#[test]
fn unknown_key_is_reported_with_its_line_and_exits_with_3() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), &format!("{GOOD}[listen]\nclinet = '127.0.0.1:1'\n"));
    let ended = run(&["config", "check", "--config", &file]);
    assert_eq!(ended.code, 3, "{ended:?}");
    let line = GOOD.lines().count() + 2;
    assert!(ended.err.contains(&format!("node.toml:{line}: listen.clinet: unknown key")), "{}", ended.err);
    assert!(ended.err.contains("client"), "the known keys are named: {}", ended.err);
}

#[test]
fn node_rejects_an_invalid_value_and_reports_its_line() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), &format!("{GOOD}[listen]\npeer = '0.0.0.0:7201'\n"));
    let ended = run(&["node", "--config", &file]);
    assert_eq!(ended.code, 3, "{ended:?}");
    let line = GOOD.lines().count() + 2;
    assert!(ended.err.contains(&format!("node.toml:{line}: listen.peer: ")), "{}", ended.err);
    assert!(ended.err.contains("insecure"), "{}", ended.err);
}

#[test]
fn all_invalid_values_are_reported_together() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), "[node]\nid = 0\n[raft]\nelection_timeout_ms_min = 1\n[telemetry]\nfilter = 'a=b=c'\n");
    let ended = run(&["config", "check", "--config", &file]);
    assert_eq!(ended.code, 3, "{ended:?}");
    for expected in [
        "node.toml:2: node.id: ",
        "node.toml:4: raft.election_timeout_ms_min: ",
        "data_dir: not set",
        "cluster.id: ",
        "node.toml:6: telemetry.filter: ",
    ] {
        assert!(ended.err.contains(expected), "{expected}: {}", ended.err);
    }
}

#[test]
fn unknown_log_level_and_reserve_below_two_segments_are_rejected() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), &format!("{GOOD}[storage]\nsegment_bytes = 1073741824\n[telemetry]\nfilter = 'warning'\n"));
    let ended = run(&["config", "check", "--in-memory", "--config", &file]);
    for expected in ["at least twice storage.segment_bytes", "\"warning\" is not a log level"] {
        assert!(ended.code == 3 && ended.err.contains(expected), "{expected}: {ended:?}");
    }
}

#[test]
fn invalid_variable_is_reported() {
    let ended: support::RunResult =
        cairn().args(["config", "check"]).env("CAIRN_LIMITS__REPLAYS_MAX", "many").output().expect("the binary runs").into();
    assert_eq!(ended.code, 3, "{ended:?}");
    assert!(ended.err.contains("CAIRN_LIMITS__REPLAYS_MAX: limits.replays_max: "), "{}", ended.err);
}

#[test]
fn invalid_variable_is_ignored_by_commands_that_do_not_use_it() {
    let code = |line: &[&str], variable| cairn().args(line).env(variable, "").output().expect("the binary runs").status.code();
    let dir = tempfile::tempdir().expect("a temporary directory");
    assert_eq!(code(&["config", "check", "--in-memory", "--config", &write(dir.path(), GOOD)], "CAIRN_DEADLINE"), Some(0));
    assert_eq!(code(&["node", "--config", "/no/such/file"], "CAIRN_OUTPUT"), Some(3), "it got as far as loading settings");
    assert_eq!(code(&["cluster", "status"], "CAIRN_DEADLINE"), Some(2));
}

#[test]
fn flags_override_variables_and_variables_override_the_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), &format!("{GOOD}[limits]\nreplays_max = 1\nfollows_max = 1\nconnections_max = 1\n"));
    let ended: support::RunResult = cairn()
        .args(["-o", "json", "config", "check", "--in-memory", "--config", &file, "--set", "limits.replays_max=3", "--insecure"])
        .env("CAIRN_LIMITS__REPLAYS_MAX", "2")
        .env("CAIRN_LIMITS__FOLLOWS_MAX", "2")
        .output()
        .expect("the binary runs")
        .into();
    let values = ended.json();
    let check = |key: &str, value: serde_json::Value, source: &str| {
        let found = values.as_array().expect("a list").iter().find(|each| each["key"] == key).expect("every key is listed");
        assert_eq!(found["value"], value, "{key}");
        let text = found["source"].as_str().expect("a source is text");
        assert!(text.ends_with(source), "{key}: {text}");
    };
    check("limits.replays_max", 3.into(), "--set limits.replays_max");
    check("limits.follows_max", 2.into(), "CAIRN_LIMITS__FOLLOWS_MAX");
    check("limits.connections_max", 1.into(), &format!("node.toml:{}", GOOD.lines().count() + 4));
    check("insecure", true.into(), "--insecure");
    check("node.id", 1.into(), "default");
    check("cluster.founders.0.node_id", 1.into(), "node.toml:5");
}

#[test]
fn memory_budget_sizes_what_is_not_set() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), &format!("{GOOD}[storage]\ntable_cache_bytes = '16 MiB'\n"));
    let check = |budget| run(&["config", "check", "-o", "json", "--in-memory", "--config", &file, "--set", budget]);
    let values = check("memory.store_bytes=384MiB").json();
    let find =
        |key: &str| values.as_array().expect("a list").iter().find(|each| each["key"] == key).expect("every key is listed");
    let memtable = find("storage.memtable_bytes");
    assert_eq!((&memtable["value"], &memtable["source"]), (&(64 << 20).into(), &"memory.store_bytes".into()));
    assert!(find("cluster.shards")["value"].is_null(), "the sizes are those of one shard");
    assert_eq!(find("storage.table_cache_bytes")["value"], 16 << 20, "it is set, although to its default");
    let small = check("memory.store_bytes=1MiB");
    assert!(small.code == 3 && small.err.contains("memory.store_bytes: must be at least"), "{small:?}");
}

#[test]
fn secret_is_read_from_a_variable_and_never_printed() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), GOOD);
    let check = |secret: &str| -> support::RunResult {
        let mut command = cairn();
        command.args(["config", "check", "--in-memory", "--config", &file]).env("CAIRN_CLUSTER__SECRET", secret);
        command.output().expect("the binary runs").into()
    };
    let good = check("known to the nodes alone").ok();
    assert!(good.contains("(hidden)") && good.contains("CAIRN_CLUSTER__SECRET"), "{good}");
    assert!(!good.contains("known to"), "{good}");
    let short = check("guessed soon");
    assert_eq!(short.code, 3, "{short:?}");
    assert!(short.err.contains("CAIRN_CLUSTER__SECRET: cluster.secret: "), "{}", short.err);
    assert!(!short.err.contains("guessed soon"), "{}", short.err);
    // Without quotes, it parses as a number.
    let number = check("1234567890123456");
    assert_eq!(number.code, 3, "{number:?}");
    assert!(number.err.contains("CAIRN_CLUSTER__SECRET: cluster.secret: must be a quoted string"), "{}", number.err);
    assert!(!number.err.contains("1234567890"), "{}", number.err);
    // Too long for an integer, so the TOML parser itself rejects it.
    let file = write(dir.path(), &format!("{GOOD}[cluster.more]\nsecret = 12345678901234567890123456789012345678901234567890\n"));
    let long = run(&["config", "check", "--config", &file]);
    assert_eq!(long.code, 3, "{long:?}");
    assert!(long.err.contains("is a quote missing?") && !long.err.contains("1234567890"), "{}", long.err);
    let file = write(dir.path(), &format!("{GOOD}[cluster.more]\nsecret = \"\"\nsecret = \"known to the nodes alone\"\n"));
    let twice = run(&["config", "check", "--config", &file]);
    assert!(twice.err.contains("duplicate key") && !twice.err.contains("known to"), "{}", twice.err);
}

#[test]
fn default_file_is_valid_except_for_required_settings() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), &run(&["config", "default"]).ok());
    let ended = run(&["config", "check", "--config", &file]);
    assert_eq!(ended.code, 3, "{ended:?}");
    assert_eq!(ended.err.lines().count(), 3, "only these are missing: {}", ended.err);
    for missing in ["data_dir: ", "cluster.id: ", "cluster.founders: "] {
        assert!(ended.err.contains(missing), "{missing}: {}", ended.err);
    }
}

/// Ephemeral ports, for a node that no client connects to.
const PORTS: &str = "[listen]\nclient = '127.0.0.1:0'\npeer = '127.0.0.1:0'\nhttp = '127.0.0.1:0'\n";

/// Log lines of a node that stops immediately after starting.
fn log_lines(arguments: &[&str], variables: &[(&str, &str)]) -> Vec<String> {
    let mut node = cairn();
    node.args(["node", "--stop-with-parent"]).args(arguments).envs(variables.iter().copied());
    let ended = support::RunResult::from(node.output().expect("the binary runs"));
    assert_eq!(ended.code, 0, "{ended:?}");
    ended.err.lines().map(str::to_owned).collect()
}

#[test]
fn json_log_format_is_enabled_by_setting_or_variable() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let in_memory = |file: &str, variables: &[(&str, &str)]| log_lines(&["--in-memory", "--config", file], variables);
    let by_variable = in_memory(&write(dir.path(), &format!("{GOOD}{PORTS}")), &[("CAIRN_TELEMETRY__FORMAT", "JSON")]);
    let file = write(dir.path(), &format!("{GOOD}{PORTS}[telemetry]\nformat = 'json'\n"));
    for lines in [by_variable, in_memory(&file, &[])] {
        let mut started = None;
        for line in &lines {
            let line: serde_json::Value = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
            let text = |value: &serde_json::Value| value.as_str().is_some_and(|text| !text.is_empty());
            assert!(text(&line["timestamp"]) && text(&line["level"]) && text(&line["target"]), "{line}");
            assert!(text(&line["fields"]["message"]), "{line}");
            if line["fields"]["message"] == "started" {
                started = Some(line);
            }
        }
        let started = started.unwrap_or_else(|| panic!("no start message in: {lines:?}"));
        assert_eq!((&started["level"], &started["target"]), (&"INFO".into(), &"cairn_node::node".into()));
        assert_eq!(started["fields"]["node"], "1");
    }
    let as_text = in_memory(&file, &[("CAIRN_TELEMETRY__FORMAT", "text")]);
    assert!(as_text.iter().any(|line| line.contains("started") && !line.starts_with('{')), "{as_text:?}");
}

#[test]
fn startup_logs_quarantined_state_stores_and_when_to_delete_them() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), &format!("{GOOD}{PORTS}"));
    let data_dir = dir.path().join("data");
    std::fs::create_dir_all(data_dir.join("tables.damaged-2")).expect("the directory is writable");
    let lines = log_lines(&["--config", &file, "--data-dir", data_dir.to_str().expect("a temporary path is text")], &[]);
    let matching: Vec<_> = lines.iter().filter(|line| line.contains("tables.damaged-")).collect();
    assert!(
        matches!(matching[..], [line] if line.contains("damaged-2") && line.contains("once this node is ready")),
        "{lines:?}"
    );
}

#[test]
fn node_requires_either_a_data_dir_or_in_memory() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), GOOD);
    let neither = run(&["node", "--config", &file]);
    assert_eq!(neither.code, 3, "{neither:?}");
    assert!(neither.err.contains("data_dir: ") && neither.err.contains("--data-dir"), "{}", neither.err);
    let file = write(dir.path(), &format!("data_dir = '/nowhere'{GOOD}"));
    let both = run(&["node", "--in-memory", "--config", &file]);
    assert_eq!(both.code, 3, "{both:?}");
    assert!(both.err.contains("node.toml:1: data_dir: ") && both.err.contains("--in-memory"), "{}", both.err);
}

#[test]
fn invalid_command_line_exits_with_2() {
    assert_eq!(run(&["journal", "frobnicate"]).code, 2);
    assert_eq!(run(&["journal", "read"]).code, 2);
    assert_eq!(run(&["--deadline", "soon", "journal", "ls"]).code, 2);
    assert_eq!(run(&["bench", "--writers", "0"]).code, 2);
    for (flag, value) in [("--batch", "0"), ("--batch", "4294967295"), ("--payload-bytes", "18446744073709551615")] {
        assert_eq!(run(&["bench", "--writers", "1", flag, value]).code, 2, "{flag} {value}");
    }
    // Only the leader can determine where a shard ends.
    assert_eq!(run(&["journal", "export", "--from-node", closed_address(), "--local", "--order", "position"]).code, 2);
}

#[test]
fn demo_that_fails_before_creating_nodes_names_no_files() {
    let ended = run(&["demo", "--shards", "3"]);
    assert_eq!(ended.code, 1, "{ended:?}");
    assert!(ended.err.contains("demo: failed: ") && ended.err.contains("power of two"), "{}", ended.err);
}

/// Every command that writes an output file, pointed at `address`.
fn writing(file: &str, address: &str) -> [Vec<String>; 3] {
    let export = ["journal", "export", file, "--from-node", address];
    let (report, load) = (["bench", "--json", file], ["snapshot", "load", "a", file]);
    [&export[..], &report, &load].map(|command| ["--endpoints", address].iter().chain(command).map(ToString::to_string).collect())
}

#[test]
fn failed_or_interrupted_command_leaves_the_output_file_unchanged() {
    // A listener that never responds.
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let unresponsive = (unresponsive.local_addr().expect("it is bound").to_string(), unresponsive);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), "an earlier one");
    let files = || std::fs::read_dir(dir.path()).expect("it exists").count();
    let assert_unchanged = |command: &[String]| {
        assert_eq!(std::fs::read_to_string(&file).expect("it exists"), "an earlier one", "{command:?}");
        assert_eq!(files(), 1, "{command:?}: nothing else is left behind");
    };
    for command in writing(&file, closed_address()) {
        let ended: support::RunResult =
            cairn().args(&command).args(["--deadline", "300ms"]).output().expect("the binary runs").into();
        assert_eq!(ended.code, 5, "{command:?}: {ended:?}");
        assert_unchanged(&command);
    }
    for command in writing(&file, &unresponsive.0) {
        let mut running = support::Process(cairn().args(&command).spawn().expect("the binary runs"));
        support::wait_for("the temporary file is created", || (files() == 2).then_some(()));
        support::send(&running.0, Signal::TERM);
        assert_eq!(running.0.wait().expect("wait for the child process").code(), Some(130), "{command:?}");
        assert_unchanged(&command);
    }
}

#[test]
fn unwritable_file_is_reported_before_connecting() {
    let export = ["--endpoints", closed_address(), "journal", "export", "/nowhere/file"].map(str::to_owned).to_vec();
    for command in writing("/nowhere/file", closed_address()).into_iter().chain([export]) {
        let ended: support::RunResult = cairn().args(&command).output().expect("the binary runs").into();
        assert_eq!(ended.code, 3, "{command:?}: {ended:?}");
        assert!(ended.err.contains("/nowhere/file"), "{}", ended.err);
    }
}

#[test]
fn from_node_address_that_is_not_a_node_is_reported() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = other.local_addr().expect("it is bound").to_string();
    let greeting = std::thread::Builder::new().spawn(move || {
        let greet = |caller: std::io::Result<std::net::TcpStream>| {
            let mut caller = caller?;
            caller.write_all(b"220 ready for mail\r\n").map(|()| caller)
        };
        // Collecting the connections keeps them open.
        other.incoming().map(greet).collect::<Vec<_>>()
    });
    greeting.expect("a thread");
    for command in [&["journal", "read", "a"][..], &["journal", "export"]] {
        let ended = run(&[command, &["--from-node", address.as_str(), "--deadline", "300ms"]].concat());
        assert_eq!(ended.code, 5, "{command:?}: {ended:?}");
        assert!(ended.err.contains(&address), "{command:?}: {ended:?}");
    }
}

#[test]
fn unreadable_file_is_reported_before_connecting() {
    for command in [&["journal", "import", "/nowhere/file"][..], &["snapshot", "save", "a", "1", "/nowhere/file"]] {
        let ended = run(&[&["--endpoints", closed_address()][..], command].concat());
        assert_eq!(ended.code, 3, "{command:?}: {ended:?}");
        assert!(ended.err.contains("/nowhere/file"), "{}", ended.err);
    }
}

#[test]
fn invalid_input_exits_with_3_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = dir.path().join("cluster").to_str().expect("a temporary path is text").to_owned();
    for wrong in [["--nodes", "0"], ["--nodes", "10"], ["--shards", "3"]] {
        let ended = run(&[&["dev", "--free-ports", "--dir", &cluster][..], &wrong].concat());
        assert_eq!(ended.code, 3, "{wrong:?}: {ended:?}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).expect("it exists").count(), 0);
    let bytes = dir.path().join("bytes");
    std::fs::write(&bytes, b"\xff\n").expect("the directory is writable");
    let input = std::fs::File::open(&bytes).expect("it exists");
    let ended: support::RunResult =
        cairn().args(["journal", "append", "a"]).stdin(input).output().expect("the binary runs").into();
    assert_eq!(ended.code, 3, "{ended:?}");
    assert!(ended.err.contains("--base64"), "{}", ended.err);
}

/// Terminal rows that `text` takes at 80 columns.
fn rows(text: &str) -> usize {
    text.lines().map(|line| line.chars().count().div_ceil(80).max(1)).sum()
}

#[test]
fn help_of_every_command_fits_one_screen() {
    let mut pending: Vec<Vec<String>> = vec![Vec::new()];
    let mut checked = 0;
    while let Some(command) = pending.pop() {
        let [short, long] = ["-h", "--help"].map(|flag| {
            support::RunResult::from(cairn().args(&command).arg(flag).env("COLUMNS", "80").output().expect("the binary runs"))
                .ok()
        });
        assert!(rows(&short) <= 24 && rows(&long) <= 24, "{command:?}:\n{short}\n{long}");
        let listed =
            long.lines().skip_while(|line| !line.ends_with("Commands:")).skip(1).take_while(|line| line.starts_with(' '));
        for line in listed {
            assert!(!line.starts_with("   "), "{command:?}: a subcommand's summary wraps:\n{long}");
            let name = line.split_whitespace().next().expect("the line names a subcommand");
            if name != "help" {
                pending.push(command.iter().cloned().chain([name.to_owned()]).collect());
            }
        }
        checked += 1;
    }
    assert!(checked >= 30, "only {checked} commands were found");
}

#[test]
fn help_lists_the_exit_codes() {
    let help = run(&["--help"]).ok();
    let codes =
        "0 ok, 1 failed, 2 usage, 3 bad input, 4 rejected, 5 unavailable, 6 unknown, 7 not found, 8 corrupt, 130 interrupted";
    for code in codes.split(", ") {
        assert!(help.contains(code), "{code}: {help}");
    }
}

#[test]
fn help_warns_that_an_export_is_not_a_backup_and_that_leaders_are_rebalanced() {
    assert!(run(&["journal", "export", "--help"]).ok().contains("not a backup"));
    assert!(run(&["cluster", "transfer-leader", "--help"]).ok().contains("raft.spread_leaders"));
}

#[test]
fn unreachable_cluster_exits_with_5_and_writes_only_to_stderr() {
    for command in [&["cluster", "status"][..], &["journal", "highest", "a"], &["journal", "append", "a", "b"]] {
        let mut arguments = vec!["--endpoints", closed_address(), "--deadline", "300ms"];
        arguments.extend(command);
        let ended = run(&arguments);
        assert_eq!(ended.code, 5, "{command:?}: {ended:?}");
        assert_eq!(ended.out, "", "{command:?}");
        assert!(ended.err.contains(closed_address()) && ended.err.contains("--endpoints"), "{command:?}: {ended:?}");
    }
}

#[test]
fn import_that_never_connected_does_not_suggest_resuming() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = write(dir.path(), "");
    for family in ["journal", "snapshot"] {
        let ended = run(&["--endpoints", closed_address(), "--deadline", "300ms", family, "import", &file]);
        assert!(ended.code == 5 && !ended.err.contains("to resume"), "{family}: {ended:?}");
    }
}

/// The effective settings by key, as value and source.
fn effective(flags: &[&str], variables: &[(&str, &str)]) -> impl Fn(&str) -> (String, String) + use<> {
    let mut command = cairn();
    command.args(["-o", "json", "config", "check", "--in-memory", "--insecure"]).args(flags).envs(variables.iter().copied());
    let values = support::RunResult::from(command.output().expect("the binary runs")).json();
    move |key| {
        let found = values.as_array().expect("a list").iter().find(|each| each["key"] == key).expect("every key is listed");
        (found["value"].to_string().replace('"', ""), found["source"].as_str().expect("a source is text").to_owned())
    }
}

#[test]
fn peers_come_from_flags_or_variables_and_open_the_listeners() {
    let variables = [
        ("CAIRN_CLUSTER_NAME", "2027"),
        ("CAIRN_PEERS", "db-1, db-2:7202"),
        ("CAIRN_ADVERTISE_HOST", "db-1"),
        ("CAIRN_ALLOW_ANONYMOUS", "true"),
        ("CAIRN_LISTEN__HTTP", "127.0.0.1:7301"),
    ];
    let setting = effective(&[], &variables);
    assert_eq!(setting("discovery.cluster_name"), ("2027".into(), "CAIRN_CLUSTER_NAME".into()));
    assert_eq!(setting("discovery.peers"), ("[db-1,db-2:7202]".into(), "CAIRN_PEERS".into()));
    let addresses = ["listen.client", "listen.peer", "listen.http", "advertise.client", "advertise.peer"];
    assert_eq!(addresses.map(|key| setting(key).0), ["0.0.0.0:7101", "0.0.0.0:7201", "127.0.0.1:7301", "db-1:7101", "db-1:7201"]);

    let setting = effective(&["--peers", "fd00::1,fd00::2", "--peers", "fd00::3", "--advertise-host", "fd00::1"], &variables);
    assert_eq!(setting("discovery.peers"), ("[fd00::1,fd00::2,fd00::3]".into(), "--peers".into()));
    assert_eq!(["listen.peer", "advertise.peer"].map(|key| setting(key).0), ["[::]:7201", "[fd00::1]:7201"]);
}

#[test]
fn peers_need_a_name_a_host_a_secret_and_a_decision_about_access() {
    let ended = run(&["config", "check", "--in-memory", "--peers", "db-1,db-2,db-3"]);
    assert_eq!((ended.code, ended.err.lines().count()), (3, 4), "{ended:?}");
    for remedy in ["--cluster-name", "--advertise-host", "cluster.secret", "--allow-anonymous"] {
        assert!(ended.err.contains(remedy), "{remedy}: {}", ended.err);
    }
}
