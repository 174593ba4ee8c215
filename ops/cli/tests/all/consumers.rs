//! `cairn consumer`, and through it the client's members, against real nodes.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Cluster, Process, RunResult, run, send, wait_for};

/// A cluster with the group `g`, and a working directory for its commands.
pub struct Setup {
    pub cluster: Cluster,
    dir: TempDir,
}

impl Setup {
    pub fn new(settings: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self::on(Cluster::dev(&dir.path().join("cluster"), &["--nodes", "1"]), dir, settings)
    }

    fn on(cluster: Cluster, dir: TempDir, settings: &[&str]) -> Self {
        cluster.run(&[&["consumer", "create", "g"], settings].concat()).ok();
        Self { cluster, dir }
    }

    pub fn append(&self, id: &str, payloads: &[&str]) {
        self.cluster.run(&[&["journal", "append", id], payloads].concat()).ok();
    }

    pub fn consumer(&self, arguments: &[&str]) -> RunResult {
        self.cluster.command(&[&["consumer"], arguments].concat()).current_dir(self.dir.path()).output().unwrap().into()
    }

    /// Runs a script until the group is idle.
    pub fn drain(&self, flags: &[&str], script: &str) -> RunResult {
        self.consumer(&[&["run", "g", "--exit-when-idle"], flags, &["--", "sh", "-c", script]].concat())
    }

    /// Starts a member in its own process group, as a shell does. Its standard error goes to the file `errors`.
    pub fn spawn(&self, command: &[&str]) -> Process {
        self.spawn_as("worker", "errors", command)
    }

    pub fn spawn_as(&self, label: &str, errors: &str, command: &[&str]) -> Process {
        let mut member = self.cluster.command(&[&["consumer", "run", "g", "--member", label, "--"], command].concat());
        member.current_dir(self.dir.path()).process_group(0).stderr(std::fs::File::create(self.path(errors)).unwrap());
        Process(member.spawn().unwrap())
    }

    pub fn show(&self) -> Value {
        self.consumer(&["show", "g", "-o", "json"]).json()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    #[track_caller]
    pub fn wait_for_text(&self, name: &str, text: &str) {
        wait_for(&format!("{name} contains {text}"), || self.read(name).contains(text).then_some(()));
    }

    fn script(&self, name: &str, text: &str, mode: u32) {
        std::fs::write(self.path(name), text).unwrap();
        std::fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
    }
}

/// The payloads in the lines of events, as `id:first,second` in the order of the ids.
pub fn payloads(lines: &str) -> Vec<String> {
    let mut journals = BTreeMap::<_, Vec<_>>::new();
    for event in lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        journals.entry(text(&event["persistence_id"])).or_default().push(text(&event["payload"]["text"]));
    }
    journals.into_iter().map(|(id, texts)| format!("{id}:{}", texts.join(","))).collect()
}

#[track_caller]
pub fn assert_fails(ended: RunResult, code: i32, message: &str) {
    assert!(ended.code == code && ended.err.contains(message), "{ended:?}");
}

pub fn exit_code(mut process: Process) -> Option<i32> {
    wait_for("the process exits", || process.0.try_wait().unwrap()).code()
}

#[test]
fn group_delivers_matching_events_once_and_can_be_moved_and_deleted() {
    let setup = Setup::new(&["--prefix", "order|", "--tag", "paid"]);
    setup.append("order|1", &["a", "b", "--tag", "paid"]);
    setup.append("order|2", &["untagged"]);
    setup.append("cart|1", &["other", "--tag", "paid"]);
    wait_for("the lag is counted", || (setup.consumer(&["ls", "-o", "json"]).json()[0]["lag_events"] == 2).then_some(()));
    let listed = setup.consumer(&["ls"]).ok();
    assert!(listed.contains("no members") && listed.contains(r#"tag "paid" and prefix "order|""#), "{listed}");

    let delivered = setup.drain(&[], "cat").ok();
    let stored = setup.cluster.run(&["-o", "json", "journal", "read", "order|1"]).ok();
    assert_eq!(delivered, stored.replace("}\n", ",\"generation\":0}\n"));
    assert_eq!(setup.drain(&[], "cat").ok(), "");

    let second: Value = serde_json::from_str(delivered.lines().nth(1).unwrap()).unwrap();
    setup.consumer(&["seek", "g", "--to", "beginning"]).ok();
    assert_eq!(setup.drain(&["--batch", "1"], "cat").ok(), delivered);
    setup.append("order|1", &["c", "--tag", "paid"]);
    let after_second = (second["stored_micros"].as_i64().unwrap() + 1).to_string();
    setup.consumer(&["seek", "g", "--to", &after_second]).ok();
    assert_eq!(payloads(&setup.drain(&[], "cat").ok()), ["order|1:c"]);

    let member = setup.spawn(&["cat"]);
    wait_for("the member is listed", || (setup.show()["members"][0]["name"] == "worker").then_some(()));
    setup.consumer(&["rm", "g"]).ok();
    assert_eq!(exit_code(member), Some(7));
    assert_eq!(setup.consumer(&["ls", "-o", "json"]).json(), json!([]));
}

#[test]
fn keyed_line_has_one_tab_and_the_command_gets_the_epoch_and_our_umask() {
    let setup = Setup::new(&[]);
    setup.append("a\tb\nc", &["x\ty"]);
    let out = setup.drain(&["--keyed"], "cat; echo $CAIRN_CONSUMER_EPOCH; umask").ok();
    let [line, epoch, umask] = Vec::from_iter(out.lines())[..] else { panic!("{out}") };
    let [key, event] = Vec::from_iter(line.split('\t'))[..] else { panic!("{line}") };
    assert_eq!((key, payloads(event)), (r"a\tb\nc", vec!["a\tb\nc:x\ty".to_owned()]));
    assert!(epoch.parse::<u64>().unwrap() > 0);
    assert_eq!(umask, RunResult::from(std::process::Command::new("sh").args(["-c", "umask"]).output().unwrap()).ok().trim());
}

#[test]
fn poison_event_is_parked_with_its_error_and_then_retried_or_skipped() {
    let setup = Setup::new(&["--attempts", "1"]);
    setup.append("bad|1", &["poison", "later"]);
    let picky = r#"b=$(cat); case $b in *poison*) printf '%0999d\033[2J no good\n' 0 >&2; exit 3;; esac; echo "$b" >> out"#;
    let member = setup.spawn(&["sh", "-c", picky]);
    // Only the success of other events shows that the destination works.
    let parked = wait_for("the id is parked", || {
        setup.append("good|1", &["fine"]);
        setup.show()["parked"].get(0).cloned()
    });
    send(&member.0, Signal::TERM);
    assert_eq!(exit_code(member), Some(0));
    let error = parked["error"].as_str().unwrap();
    assert!(error.starts_with("exit code 3: 000") && error.ends_with("no good") && parked["sequence_number"] == 1, "{parked}");
    assert!(setup.read("errors").contains(&"0".repeat(999)) && !setup.read("out").contains("bad|1"));
    let shown = setup.consumer(&["show", "g"]).ok();
    assert!(shown.contains("cairn consumer retry g") && shown.contains("cairn consumer skip --number 1 g 'bad|1'"), "{shown}");
    assert!(shown.contains("no good") && !shown.contains('\u{1b}'), "{shown}");
    assert_fails(setup.drain(&[], picky), 0, "1 parked id(s)");

    assert_eq!(setup.consumer(&["retry", "g", "bad|1", "-o", "json"]).json()["released"], 1);
    // A member that has handled nothing else parks nothing, so the id stays failing.
    assert_fails(setup.drain(&["--deadline", "2s"], picky), 1, "event 1 of bad|1 failed: exit code 3");
    assert_fails(setup.consumer(&["skip", "g", "bad|1", "--number", "2"]), 7, "not parked or failing at event 2");
    assert_eq!(setup.consumer(&["skip", "g", "bad|1", "-o", "json"]).json()["sequence_number"], 1);
    assert_eq!(payloads(&setup.drain(&[], "cat").ok()), ["bad|1:later"]);
    assert_fails(setup.consumer(&["skip", "g", "bad|1"]), 7, "not parked or failing");
}

#[test]
fn command_that_does_not_read_its_input_acknowledges_nothing() {
    let setup = Setup::new(&[]);
    // The first fits in a pipe, and the second does not.
    for (payload, script) in [("small".to_owned(), "true"), ("x".repeat(100_000), "head -c 1 > /dev/null")] {
        setup.append("a", &[&payload]);
        let ended = setup.drain(&["--deadline", "2s"], script);
        assert!(ended.err.contains("did not read its standard input"), "{ended:?}");
        assert_fails(ended, 1, "no batch has succeeded");
        assert_eq!(payloads(&setup.drain(&[], "cat").ok()), [format!("a:{payload}")]);
    }
}

#[test]
fn command_that_cannot_start_leaves_the_group_alone() {
    let setup = Setup::new(&[]);
    setup.append("a", &["one"]);
    setup.script("plain", "#!/bin/sh\ncat\n", 0o644);
    setup.script("bare", "cat\n", 0o755);
    setup.script("windows", "#!/bin/sh\r\ncat\r\n", 0o755);
    for (command, cause) in [
        ("no-such-program", "not in PATH"),
        ("cat -n", "no shell"),
        ("./plain", "chmod +x"),
        ("./bare", "#!/bin/sh"),
        ("windows", "write ./windows"),
        ("./windows", r#"interpreter "/bin/sh\r""#),
    ] {
        assert_fails(setup.consumer(&["run", "g", "--", command]), 3, cause);
    }
    let group = setup.show();
    assert!(group["failing"] == json!([]) && group["last_error"].is_null(), "{group}");

    setup.append("a", &["two"]);
    setup.script("once", "#!/bin/sh\ncat; rm once\n", 0o755);
    assert_fails(setup.consumer(&["run", "g", "--batch", "1", "--", "./once"]), 3, "cannot start");
    assert_eq!(setup.show()["parked"], json!([]));
    assert_eq!(payloads(&setup.drain(&[], "cat").ok()), ["a:two"]);
}

#[test]
fn closed_output_ends_the_member_instead_of_failing_every_batch() {
    let setup = Setup::new(&[]);
    setup.append("a", &["one"]);
    let (_, unread) = std::io::pipe().unwrap();
    let mut member = setup.cluster.command(&["consumer", "run", "g", "--exit-when-idle", "--", "cat"]);
    assert_fails(member.stdout(unread).output().unwrap().into(), 1, "standard output is closed");
    assert_eq!(payloads(&setup.drain(&[], "cat").ok()), ["a:one"]);
}

#[test]
fn command_that_outlives_the_ack_timeout_is_stopped_and_its_events_are_delivered_again() {
    let setup = Setup::new(&["--ack-timeout", "2s"]);
    setup.append("a", &["one"]);
    // The `sleep` holds standard output open, so this returns only if it is stopped too.
    let ended = setup.drain(&[], "if [ -e hung ]; then cat; else touch hung; sleep 600; echo late; fi");
    assert!(
        ["did not answer a batch", "ack timeout of 2s", "--ack-timeout"].iter().all(|part| ended.err.contains(part)),
        "{ended:?}"
    );
    assert_eq!(payloads(&ended.ok()), ["a:one"]);
}

#[test]
fn signal_lets_the_command_finish_and_a_second_one_does_not() {
    let setup = Setup::new(&[]);
    let gated = ["sh", "-c", "cat >> out; until rm go 2> /dev/null; do sleep 0.05; done"];
    for (payload, signal) in [("one", Signal::INT), ("two", Signal::TERM)] {
        setup.append("a", &[payload]);
        let member = setup.spawn(&gated);
        setup.wait_for_text("out", payload);
        // A terminal signals the whole foreground process group.
        kill_process_group(Pid::from_child(&member.0), signal).unwrap();
        setup.wait_for_text("errors", "finishing the current batch");
        std::fs::write(setup.path("go"), "").unwrap();
        assert_eq!(exit_code(member), Some(0));
        assert_eq!(setup.show()["lag_events"], 0);
    }
    setup.append("a", &["three"]);
    let member = setup.spawn(&gated);
    setup.wait_for_text("out", "three");
    send(&member.0, Signal::INT);
    setup.wait_for_text("errors", "finishing the current batch");
    send(&member.0, Signal::INT);
    assert_eq!(exit_code(member), Some(130));
    assert_eq!(payloads(&setup.drain(&[], "cat").ok()), ["a:three"]);
}

#[test]
fn member_continues_while_each_node_is_killed_in_turn() {
    let dir = tempfile::tempdir().unwrap();
    let endpoints = Cluster::create(&dir.path().join("cluster"), &[]);
    let mut setup = Setup::on(Cluster::nodes_of(&dir.path().join("cluster"), &endpoints, 3), dir, &["--from", "now"]);
    let member = setup.spawn(&["sh", "-c", "cat >> out"]);
    setup.wait_for_text("errors", "joined group g");
    for node in 1..=3 {
        setup.cluster.ready();
        setup.cluster.kill_node(node);
        setup.append("a", &[&format!("without-{node}")]);
        setup.wait_for_text("out", &format!("without-{node}"));
        setup.cluster.start_node(node);
    }
    send(&member.0, Signal::TERM);
    assert_eq!(exit_code(member), Some(0));
}

#[test]
fn mistakes_name_the_remedy() {
    let setup = Setup::new(&[]);
    assert_eq!(setup.consumer(&["create", "g", "--from", "now", "-o", "json"]).json()["created"], false);
    for (line, code, message) in [
        (&["create", "g", "--tag", "other"][..], 4, "exists with other settings"),
        (&["set", "g"], 2, "--ack-timeout"),
        (&["set", "typo", "--attempts", "2"], 7, "no consumer group typo"),
        (&["create", "two words"], 3, "1 to 128 ASCII letters"),
        (&["create", "h", "--tag", ""], 3, "tag: must not be empty"),
        (&["create", "h", "--prefix", "order*"], 0, "not a pattern"),
        (&["show", ""], 3, "must not be empty"),
        (&["show", "typo"], 7, "no consumer group typo"),
        (&["run", "typo", "--", "cat"], 7, "cairn consumer create"),
        (&["rm", "typo"], 7, "cairn consumer ls"),
        (&["retry", "g", "a"], 7, "cairn consumer show g"),
        (&["retry", "g", ""], 3, "blank"),
        (&["pause", "typo"], 7, "no consumer group typo"),
        (&["resume", "typo"], 7, "no consumer group typo"),
        (&["redeliver", "g", "a"], 7, "has no event from 1 on"),
    ] {
        assert_fails(setup.consumer(line), code, message);
    }
    setup.consumer(&["set", "g", "--ack-timeout", "2min"]).ok();
    wait_for("the limit has changed", || (setup.show()["ack_timeout_ms"] == 120_000).then_some(()));
    let shown = run(&["--endpoints", &setup.cluster.endpoints, "consumer", "show", "g"]).ok();
    assert!(shown.contains(&format!("cairn --endpoints {} consumer run g", setup.cluster.endpoints)), "{shown}");
    for (line, message) in [
        (&["create", "i", "--from", "earliest"][..], "`beginning`"),
        (&["create", "i", "--from", "2999-01-01"], "in the future"),
        (&["create", "i", "--ack-timeout", "30"], "with its unit"),
        (&["seek", "g"], "--to"),
        (&["run", "g", "cat"], "-- <COMMAND>"),
    ] {
        assert_fails(setup.consumer(line), 2, message);
    }
}

#[test]
fn error_text_goes_with_its_event_and_a_purge_names_what_remains() {
    let setup = Setup::new(&["--attempts", "1"]);
    let run = |line: &str| setup.cluster.run(&Vec::from_iter(line.split(' ')));
    let ids = ["erased", "redacted", "kept"];
    // The handler quotes the event that it rejects.
    let _member = setup.spawn(&["sh", "-c", "! grep -o 'secret-[a-z]*' >&2"]);
    for (parked, id) in (1..).zip(ids) {
        setup.append(id, &[&format!("secret-{id}")]);
        wait_for("the id is parked", || {
            setup.append("good", &["fine"]);
            (setup.show()["parked"].as_array()?.len() == parked).then_some(())
        });
    }
    let quoted = |text: String| ids.map(|id| text.contains(&format!("secret-{id}")));
    assert_eq!(quoted(setup.show().to_string()), [true; 3]);
    wait_for("the texts are stored", || (run("cluster purge --dry-run -o json").json()["error_texts"] == 3).then_some(()));

    for line in ["journal delete-to erased all --permanent", "journal replace redacted 1 --text x", "journal skip good 1"] {
        run(line).ok();
    }
    assert!(!quoted(setup.show().to_string())[0]);
    let planned = run("cluster purge --dry-run -o json").json();
    assert_eq!(["journals_with_removed_events", "replaced_events", "skipped_events"].map(|name| &planned[name]), [1; 3]);
    assert_eq!(run("journal show redacted 1 --original --file -").ok(), "secret-redacted", "a dry run erases nothing");

    let report = run("cluster purge").ok();
    assert!(
        report.contains("  good: event 1\n") && report.contains("1 error text(s)") && report.contains("  kept: group g"),
        "{report}"
    );
    assert_eq!(quoted(setup.show().to_string()), [false, false, true]);
    let in_files = std::process::Command::new("grep").args(["-rhoa", "secret-[a-z]*"]).arg(setup.cluster.data_dir(1)).output();
    assert_eq!(quoted(RunResult::from(in_files.unwrap()).ok()), [false, false, true]);
}
