//! `cairn migrate` against a real PostgreSQL. The tests are skipped where none is installed.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::{Cluster, Process, RunResult, read_to_end, run, send, skip, wait_for};

pub const JDBC: &str = include_str!("../data/jdbc.sql");
pub const R2DBC: &str = include_str!("../data/r2dbc.sql");
pub const AKKA_NET_DEFAULT: &str = include_str!("../data/akka-net-default.sql");
pub const AKKA_NET_POSTGRESQL: &str = include_str!("../data/akka-net-postgresql.sql");

/// A database on a Unix socket, and an empty cluster.
pub struct Sides {
    pub cluster: Cluster,
    pub programs: PathBuf,
    pub url: String,
    pub dir: TempDir,
}

impl Sides {
    pub fn start(schema: &str, shards: &str) -> Option<Self> {
        let debian =
            std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten().map(|version| version.path().join("bin"));
        let path = std::env::var_os("PATH").unwrap_or_default();
        let Some(programs) = debian.chain(std::env::split_paths(&path)).find(|dir| dir.join("initdb").exists()) else {
            skip("PostgreSQL is not installed");
            return None;
        };
        let dir = tempfile::tempdir().expect("a temporary directory");
        let cluster = Cluster::dev(&dir.path().join("cluster"), &["--nodes", "1", "--shards", shards]);
        let sides =
            Self { cluster, programs, url: format!("postgres:///postgres?user=postgres&host={}", dir.path().display()), dir };
        if rustix::process::geteuid().is_root() {
            assert!(Command::new("chown").arg("postgres").arg(sides.dir.path()).status().expect("it runs").success());
        }
        sides.server("initdb", &["-U", "postgres", "-A", "trust", "-E", "UTF8", "--no-sync"]).ok();
        sides.server("pg_ctl", &["-l", "log", "-w", "-o", &format!("-F -h '' -k {}", sides.dir.path().display()), "start"]).ok();
        sides.sql(schema);
        Some(sides)
    }

    /// PostgreSQL refuses to run as root.
    pub fn server(&self, program: &str, arguments: &[&str]) -> RunResult {
        let mut command = Command::new(if rustix::process::geteuid().is_root() { "runuser" } else { "env" });
        if rustix::process::geteuid().is_root() {
            command.args(["-u", "postgres", "--"]);
        }
        command.arg(self.programs.join(program)).args(["-D", "data"]).args(arguments).current_dir(&self.dir);
        command.output().expect("it runs").into()
    }

    pub fn psql(&self) -> Command {
        let mut psql = Command::new(self.programs.join("psql"));
        psql.args(["-X", "-q", "-At", "-v", "ON_ERROR_STOP=1", &self.url]).env("PGCLIENTENCODING", "UTF8");
        psql
    }

    pub fn sql(&self, script: &str) -> String {
        let file = self.dir.path().join("script.sql");
        std::fs::write(&file, script).expect("is written");
        RunResult::from(self.psql().arg("-f").arg(file).output().expect("it runs")).ok().trim().to_owned()
    }

    pub fn replace_tables(&self, script: &str) {
        self.sql(&format!("SET client_min_messages = warning; DROP SCHEMA public CASCADE; CREATE SCHEMA public; {script}"));
    }

    /// Adds JDBC events, given as `id/number`.
    pub fn insert(&self, events: &str) {
        let rows = Vec::from_iter(events.split(' ').map(|event| format!("('{})", event.replace('/', "',"))));
        self.sql(&format!("INSERT INTO event_journal (persistence_id, sequence_number) VALUES {}", rows.join(",")));
    }

    pub fn migrate(&self, more: &[&str]) -> RunResult {
        self.cluster.run(&[&["-o", "json", "migrate", "postgres", &self.url], more].concat())
    }

    pub fn offsets(&self, more: &[&str]) -> RunResult {
        self.cluster.run(&[&["migrate", "offsets", &self.url], more].concat())
    }

    pub fn lines(&self, arguments: &[&str]) -> Vec<Value> {
        self.cluster.run(arguments).ok().lines().map(|line| serde_json::from_str(line).expect("a line is JSON")).collect()
    }

    /// The result of a query, as `id/number`.
    pub fn query(&self, more: &[&str]) -> String {
        let name = |event: &Value| format!("{}/{}", event["persistence_id"].as_str().expect("an id"), event["sequence_number"]);
        Vec::from_iter(self.lines(&[&["-o", "json", "journal", "query"], more].concat()).iter().map(name)).join(" ")
    }

    pub fn next_number(&self, id: &str) -> Value {
        self.cluster.run(&["-o", "json", "journal", "append", id, "x"]).json()["last"].clone()
    }
}

impl Drop for Sides {
    fn drop(&mut self) {
        self.server("pg_ctl", &["-m", "immediate", "stop"]);
    }
}

#[track_caller]
pub fn assert_has(found: &Value, expected: &Value) {
    for (name, value) in expected.as_object().expect("an object") {
        assert_eq!(&found[name], value, "{name} in {found}");
    }
}

#[track_caller]
pub fn assert_fails(result: &RunResult, code: i32, text: &str) {
    assert!(result.code == code && result.err.contains(text), "expected {code} and {text:?}: {result:?}");
}

#[test]
fn both_layouts_of_akka_net_are_copied_whole() {
    let layouts = [
        (AKKA_NET_DEFAULT, "akka-net-default", "2027-01-05T14:03:55.418642Z", "bfd7ffdbd95a47f986f91dc81c3bb0d5"),
        (AKKA_NET_POSTGRESQL, "akka-net-postgresql", "2027-01-05T14:04:08.120521Z", ""),
    ];
    for (dump, layout, stored, writer) in layouts {
        let Some(sides) = Sides::start(dump, "1") else { return };
        assert_has(
            &sides.migrate(&[]).json(),
            &json!({"layout": layout, "events_stored": 8, "snapshots_stored": 2, "journals_compared": 4}),
        );
        assert_has(
            &sides.migrate(&[]).json(),
            &json!({"events_stored": 0, "snapshots_stored": 0, "journals_with_new_deletions": 0}),
        );
        assert_eq!(sides.query(&[]), "cart-1/1 cart-1/2 cart-1/3 cart-1/4 cart-2/3 cart-4/1");
        assert_eq!(sides.query(&["--tag", "carts"]), "cart-1/1 cart-1/3");
        assert_has(
            &sides.lines(&["journal", "export"])[0],
            &json!({"stored": stored, "writer": writer, "tags": ["carts", "größe"]}),
        );
        let snapshot = &sides.lines(&["snapshot", "export"])[0];
        assert!(
            snapshot["metadata"]["manifest"] == "cairn.ticks" && snapshot["timestamp"].as_i64().unwrap() / 100_000 == 17_991_578
        );
        for (number, rest) in [("0", 6), ("2", 5), ("4", 3), ("8", 2)] {
            let offset = sides.offsets(&["-o", "json", "--offset", number]).json();
            assert_eq!(
                sides.query(&["--after", offset["offset"].as_str().unwrap()]).split_whitespace().count(),
                rest,
                "{number}"
            );
        }
        assert_fails(&sides.offsets(&["--offset", "99"]), 4, "only up to");
        assert_eq!(sides.next_number("cart-3"), 3);
    }
}

#[test]
fn second_run_copies_what_is_new_and_applies_deletions_and_changes() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("b/1 a/1 é/1 a/2 Z/1 gone/1 a/3");
    sides.sql(
        "UPDATE event_journal SET adapter_manifest = 'v2', meta_ser_id = 3, meta_ser_manifest = 'mm', meta_payload = 'y' WHERE ordering = 1;
         INSERT INTO event_tag VALUES (1, NULL, NULL, 'by-id'), (NULL, 'b', 1, 'by-number'), (1, 'b', 1, 'both'), (NULL, 'a', 2, 'both');
         INSERT INTO snapshot (persistence_id, sequence_number, snapshot_payload) VALUES ('a', 1, 'x'), ('a', 2, 'x'), ('only', 0, 'x');
         INSERT INTO durable_state (persistence_id, revision, state_payload, tag)
            VALUES ('updated', 3, 'x', ''), ('removed', 1, 'x', 't'), ('recreated', 4, 'x', NULL), ('same', 2, 'x', NULL);",
    );
    assert_has(
        &sides.migrate(&[]).json(),
        &json!({"layout": "jdbc", "events_stored": 7, "durable_states_stored": 4, "snapshots_stored": 3}),
    );
    let first = json!({
        "persistence_id": "b", "stored": "1970-01-01T00:00:01Z", "writer": "w", "adapter_manifest": "v2", "tags": ["both", "by-id", "by-number"],
        "payload": {"serializer_id": 7, "manifest": "m", "base64": "eA=="}, "metadata": {"serializer_id": 3, "manifest": "mm", "base64": "eQ=="},
    });
    assert_has(&sides.lines(&["journal", "export"])[0], &first);

    sides.insert("c/1 a/4 b/5 b/6");
    sides.sql(
        "DELETE FROM event_journal WHERE (persistence_id, sequence_number) IN (('a', 1), ('gone', 1), ('b', 1));
         UPDATE event_journal SET deleted = true WHERE (persistence_id, sequence_number) IN (('a', 2), ('b', 5), ('Z', 1));
         DELETE FROM snapshot WHERE sequence_number = 1;
         UPDATE snapshot SET snapshot_payload = 'y' WHERE sequence_number = 2;
         UPDATE durable_state SET revision = 7, global_offset = DEFAULT WHERE persistence_id = 'updated';
         UPDATE durable_state SET revision = 1, state_payload = 'y', global_offset = DEFAULT WHERE persistence_id = 'recreated';
         DELETE FROM durable_state WHERE persistence_id = 'removed';",
    );
    let second = json!({"events_stored": 4, "durable_states_stored": 2, "snapshots_stored": 1, "snapshots_deleted": 1, "different_journals": 0});
    assert_fails(&sides.migrate(&[]), 4, "no row of \"gone\"");
    assert_has(&sides.migrate(&["--delete-missing"]).json(), &second);
    assert_eq!(sides.query(&[]), "é/1 a/3 same/2 c/1 a/4 b/6 updated/7 recreated/5 removed/2");
    assert_eq!(sides.lines(&["-o", "json", "journal", "query", "--tag", "t"])[0]["adapter_manifest"], "cairn.state.deleted");
    let snapshots = sides.lines(&["snapshot", "export"]);
    assert_eq!(Vec::from_iter(snapshots.iter().map(|snapshot| &snapshot["payload"]["base64"])), ["eQ==", "eA=="]);
    let before = sides.cluster.run(&["journal", "export"]).ok();
    assert_has(&sides.migrate(&[]).json(), &json!({"durable_states_stored": 0, "journals_with_new_deletions": 0}));
    assert_eq!(sides.cluster.run(&["journal", "export"]).ok(), before);
}

#[test]
fn live_subscriber_sees_no_deleted_event_or_placeholder_of_any_import() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    let mut command = sides.cluster.command(&["-o", "json", "journal", "query", "--follow"]);
    let mut follower = Process(command.stdout(Stdio::piped()).spawn().expect("it runs"));
    let mut printed = BufReader::new(follower.0.stdout.take().unwrap()).lines();
    let mut assert_next_is = |id: &str, number: u64| {
        let event: Value = serde_json::from_str(&printed.next().expect("a line").unwrap()).expect("JSON");
        assert_has(&event, &json!({"persistence_id": id, "sequence_number": number}));
    };
    // The subscriber is at the tail once it has the event of a first run.
    sides.insert("first/1");
    sides.migrate(&[]).ok();
    assert_next_is("first", 1);
    // Each import takes several windows, so a deletion in a later command would come far too late.
    sides.sql(
        "INSERT INTO event_journal (persistence_id, sequence_number, deleted) SELECT 'j' || n % 50, 1 + n / 50, true
            FROM generate_series(0, 9999) n ORDER BY n;",
    );
    sides.insert("j0/201");
    assert_has(&sides.migrate(&[]).json(), &json!({"events_stored": 10_001, "journals_with_new_deletions": 50}));
    assert_next_is("j0", 201);

    let emptied =
        |prefix: &str| String::from_iter((0..5_000).map(|n| format!(r#"{{"persistence_id":"{prefix}{n}","deleted_to":3}}"#)));
    sides.cluster.run_with_input(&["snapshot", "import", "-"], emptied("s").as_bytes()).ok();
    let event =
        |id: &str, number: u64, more: &str| format!(r#"{{"persistence_id":"{id}","sequence_number":{number},"event":0{more}}}"#);
    let events = (1..=5_000).map(|number| event("flagged", number, r#","deleted":true"#) + &event("marked", number, ""));
    let file = String::from_iter(events) + &emptied("e") + r#"{"persistence_id":"marked","deleted_to":4999}"#;
    sides.cluster.run_with_input(&["journal", "import", "-"], file.as_bytes()).ok();
    assert_next_is("marked", 5_000);
    sides.next_number("last");
    assert_next_is("last", 1);
}

#[test]
fn open_transaction_holds_a_run_back_so_that_the_order_is_kept() {
    let early = [
        (JDBC, "INSERT INTO event_journal (persistence_id, sequence_number) VALUES ('early', 1);", ""),
        (R2DBC, "", "INSERT INTO event_journal (persistence_id, seq_nr, db_timestamp) VALUES ('early', 1, now());"),
    ];
    for (schema, before, after) in early {
        let Some(sides) = Sides::start(schema, "1") else { return };
        let mut open = Process(sides.psql().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it runs"));
        writeln!(open.0.stdin.as_ref().unwrap(), "BEGIN; {before} SELECT 1;").unwrap();
        BufReader::new(open.0.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        sides.sql(&[before, after].concat().replace("early", "late"));
        assert_fails(&sides.migrate(&["--deadline", "2s"]), 5, "is still open");
        assert_eq!(sides.query(&[]), "");
        writeln!(open.0.stdin.as_ref().unwrap(), "{after} COMMIT;").unwrap();
        sides.migrate(&[]).ok();
        assert_eq!(sides.query(&[]), "early/1 late/1");
    }
}

#[test]
fn stalled_run_locks_others_out_and_changes_nothing_once_its_session_is_ended() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/1 a/2 a/3 a/4");
    sides.sql(
        "INSERT INTO snapshot (persistence_id, sequence_number, snapshot_payload) VALUES ('a', 2, 'old');
         INSERT INTO durable_state (persistence_id, revision, state_payload) VALUES ('acc', 1, 'old');",
    );
    sides.migrate(&[]).ok();
    let mut holder = Process(sides.psql().stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it runs"));
    writeln!(holder.0.stdin.as_ref().unwrap(), "BEGIN; LOCK snapshot; SELECT 1;").unwrap();
    BufReader::new(holder.0.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    let mut command = sides.cluster.command(&["migrate", "postgres", &sides.url]);
    let mut stalled = Process(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it runs"));
    wait_for("the run has its snapshot", || (sides.sql("SELECT count(*) FROM pg_locks WHERE NOT granted") == "1").then_some(()));
    send(&stalled.0, Signal::STOP);
    writeln!(holder.0.stdin.as_ref().unwrap(), "COMMIT;").unwrap();
    sides.sql(
        "UPDATE snapshot SET sequence_number = 4, snapshot_payload = 'new';
         UPDATE durable_state SET revision = 2, state_payload = 'new', global_offset = DEFAULT;",
    );

    let refused = sides.migrate(&["--deadline", "2s"]);
    assert_fails(&refused, 5, "another run is copying this source");
    sides.migrate(&["--dry-run"]).ok();
    sides.sql(refused.err.split('`').nth(1).expect("a remedy"));
    sides.migrate(&[]).ok();
    send(&stalled.0, Signal::CONT);
    let message = read_to_end(stalled.0.stderr.take().unwrap());
    assert!(stalled.0.wait().unwrap().code() == Some(5) && message.contains("lost its connection"), "{message}");
    assert_eq!(sides.query(&["--prefix", "acc"]), "acc/2");
    assert_eq!(sides.cluster.run(&["snapshot", "load", "a"]).ok(), "new");
}

#[test]
fn event_that_appears_below_copied_ones_fails_the_run() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/1");
    sides.migrate(&[]).ok();
    sides.sql("INSERT INTO event_journal (ordering, persistence_id, sequence_number) VALUES (0, 'late', 1)");
    assert_fails(&sides.migrate(&[]), 4, "gained events before");
    assert_fails(&sides.migrate(&["--dry-run"]), 4, "gained events before");
}

#[test]
fn stored_offsets_continue_in_every_shard_with_no_event_missed_or_repeated() {
    let Some(sides) = Sides::start(JDBC, "4") else { return };
    let insert =
        "INSERT INTO event_journal (persistence_id, sequence_number) SELECT n % 20 * 7919, n / 20 + 1 FROM generate_series";
    sides.sql(&format!(
        "{insert}(0, 299) n; INSERT INTO durable_state (persistence_id, revision, state_payload) VALUES ('state', 1, 'x')"
    ));
    sides.migrate(&[]).ok();
    sides.sql(&format!("{insert}(300, 699) n"));
    sides.sql("INSERT INTO pekko_projection_offset_store VALUES ('it''s', 'a', '5', 'SEQ'), ('it''s', 'b', '450', 'SEQ'), ('kafka', 'c', '1', 'LNG')");
    assert_fails(&sides.offsets(&[]), 2, "--of events");
    assert_fails(&sides.offsets(&["--of", "events"]), 4, "after the last run");
    sides.migrate(&[]).ok();
    sides.sql(&sides.offsets(&["--of", "events", "--projection", "it's"]).ok().repeat(2));
    for (key, number) in [("a", 5), ("b", 450)] {
        let offset = sides.sql(&format!(
            "SELECT current_offset FROM pekko_projection_offset_store WHERE projection_key = '{key}' AND manifest = '77:C'"
        ));
        let expected =
            sides.sql(&format!("SELECT persistence_id || '/' || sequence_number FROM event_journal WHERE ordering > {number}"));
        let found = sides.query(&["--after", &offset]);
        let [mut found, mut expected] =
            [&found, &expected].map(|text| Vec::from_iter(text.split_whitespace().filter(|name| *name != "state/1")));
        found.sort_unstable();
        expected.sort_unstable();
        assert_eq!(found, expected);
    }
    assert_fails(&sides.offsets(&["--of", "events"]), 7, "no such offset");
}

#[test]
fn r2dbc_is_copied_with_markers_json_and_a_clock_that_went_back() {
    let json = R2DBC.replace("payload bytea NOT NULL", "payload jsonb NOT NULL").replace("snapshot bytea", "snapshot jsonb");
    for schema in [R2DBC, &json] {
        let Some(sides) = Sides::start(schema, "1") else { return };
        sides.sql(
            "INSERT INTO event_journal (persistence_id, seq_nr, db_timestamp, deleted, tags) VALUES
                ('a', 1, '2020-01-03Z', false, '{x,y}'), ('a', 2, '2020-01-01Z', false, NULL), ('b', 3, '2020-01-02 00:00:00.000001Z', false, '{x}'),
                ('b', 2, '2020-01-09Z', true, NULL), ('emptied', 8, '2020-01-09Z', true, NULL),
                ('c', 1, '2020-01-05Z', false, NULL), ('c', 2, '2020-01-05Z', false, NULL), ('b', 4, '2020-01-06Z', false, NULL);
             INSERT INTO snapshot (persistence_id, seq_nr, write_timestamp, snapshot) VALUES ('b', 2, 5, '[1]');
             INSERT INTO durable_state (persistence_id, revision, db_timestamp, state_ser_id, state_payload)
                VALUES ('live', 2, '2020-01-01Z', 7, '{}'), ('dead', 3, '2020-01-02Z', 0, '{}');
             INSERT INTO projection_timestamp_offset_store (projection_name, projection_key, persistence_id, seq_nr, timestamp_offset)
                VALUES ('whole', 'whole', 'c', 2, '2020-01-05Z'), ('part', 'part', 'c', 1, '2020-01-05Z'), ('start', 'start', 'b', 3, '2020-01-02 00:00:00.000001Z');",
        );
        assert_has(
            &sides.migrate(&[]).json(),
            &json!({"layout": "r2dbc", "events_stored": 6, "durable_states_stored": 2, "out_of_order": 0}),
        );
        assert_eq!(sides.query(&[]), "b/3 a/1 a/2 c/1 c/2 b/4 live/2 dead/3");
        assert_eq!(sides.query(&["--tag", "x", "--since", "2020-01-02T00:00:00.000002Z"]), "a/1");
        assert_eq!(sides.lines(&["-o", "json", "journal", "read", "dead"])[0]["adapter_manifest"], "cairn.state.deleted");
        assert_eq!(sides.cluster.run(&["snapshot", "load", "b"]).ok(), "[1]");
        sides.sql(&sides.offsets(&["--of", "events"]).ok());
        assert_eq!(sides.sql("SELECT count(*) FROM projection_timestamp_offset_store"), "0");
        for (key, rest) in [("whole", "b/4"), ("part", "c/2 b/4"), ("start", "a/1 a/2 c/1 c/2 b/4")] {
            let offset = sides.sql(&format!("SELECT current_offset FROM projection_offset_store WHERE projection_key = '{key}'"));
            assert_eq!(sides.query(&["--after", &offset]), format!("{rest} live/2 dead/3"));
        }
        let offset = sides.cluster.run(&["-o", "json", "migrate", "offsets", "--time", "2020-01-06"]).json();
        assert_eq!(offset["position"], 5);
        assert_eq!(sides.next_number("emptied"), 9);
    }
}

#[test]
fn changed_rows_other_sources_and_used_clusters_are_refused() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/1 b/1 b/2 c/1");
    sides.migrate(&[]).ok();
    let before = sides.cluster.run(&["journal", "export"]).ok();
    let changes = [
        (
            "UPDATE event_journal SET event_payload = 'y' WHERE ordering = 1",
            "UPDATE event_journal SET event_payload = 'x'",
            "\"a\": events 1 to 1 differ",
        ),
        ("INSERT INTO event_tag VALUES (2, NULL, NULL, 't')", "DELETE FROM event_tag", "\"b\": events 1 to 2 differ"),
        (
            "DELETE FROM event_journal WHERE ordering = 3",
            "INSERT INTO event_journal (ordering, persistence_id, sequence_number) VALUES (3, 'b', 2)",
            "\"b\": the highest sequence number is 1 in the source, and 2",
        ),
    ];
    for (change, undo, message) in changes {
        sides.sql(change);
        assert_fails(&sides.migrate(&[]), 4, message);
        sides.sql(undo);
    }
    sides.sql(&format!("CREATE SCHEMA other; SET search_path = other; {JDBC}"));
    assert_fails(&sides.migrate(&[]), 3, "several tables fit: other.event_journal, public.event_journal");
    // An empty source must not look like one whose journals were deleted.
    sides.migrate(&["--leave-out", "public.*"]).ok();
    sides.sql("INSERT INTO other.event_journal (persistence_id, sequence_number) VALUES ('c', 2)");
    assert_fails(&sides.migrate(&["--leave-out", "public.*"]), 4, "from another database");
    assert_eq!(sides.cluster.run(&["journal", "export"]).ok(), before);
    sides.insert("a/2");
    sides.next_number("z");
    assert_fails(
        &sides.migrate(&["--leave-out", "other.*"]),
        4,
        "\"z\" was used by an application or an import, or restored from a backup",
    );
    assert_eq!(sides.query(&["--prefix", "a"]), "a/1");
}

#[test]
fn what_cannot_be_copied_is_refused_with_its_cause() {
    let Some(sides) = Sides::start("SELECT 1", "1") else { return };
    let event = "INSERT INTO event_journal (persistence_id, sequence_number, deleted, write_timestamp) VALUES";
    let cases = [
        (
            "CREATE TABLE journal (ordering bigint, persistence_id text, sequence_number bigint, deleted bool, message bytea)"
                .to_owned(),
            "legacy",
        ),
        (format!("{JDBC} {event} ('a', 0, false, 1)"), "a sequence number below 1"),
        (
            format!(
                "{JDBC} ALTER TABLE event_journal DROP CONSTRAINT event_journal_pkey; {event} ('a', 1, false, 1), ('a', 1, false, 1)"
            ),
            "several rows have sequence number 1",
        ),
        (format!("{JDBC} {event} ('a', 1, false, 1), ('a', 2, true, 1)"), "deleted after one that is not"),
        (format!("{JDBC} {event} ('a', 1, false, 9e13)"), "event 1 of \"a\": original time: it is in the future"),
        (
            format!("{JDBC} {event} ('a', 1, false, 1); INSERT INTO durable_state VALUES (1, 'a', 1, '')"),
            "both events and a durable state",
        ),
        (format!("{AKKA_NET_DEFAULT} UPDATE journal SET identifier = NULL"), "event 1 of \"cart-1\": it has no serializer id"),
        (format!("{AKKA_NET_POSTGRESQL} ALTER TABLE event_journal ALTER payload TYPE jsonb USING '1'"), "payload has type jsonb"),
    ];
    for (script, message) in cases {
        sides.replace_tables(&script);
        assert_fails(&sides.migrate(&[]), 3, message);
    }
    assert_eq!(sides.cluster.run(&["journal", "export"]).ok(), "");
}

#[test]
fn bad_url_is_refused_without_its_password() {
    for url in [
        "jdbc:postgresql://h/d?password=hunter2",
        "postgres://u:hunter2@h/d?sslmod=require",
        "postgres://u:hunter2@h:x/d",
        "password=hunter2",
    ] {
        let result = run(&["migrate", "postgres", url]);
        assert!(result.code == 3 && result.err.contains("the URL") && !result.err.contains("hunter2"), "{result:?}");
    }
    let result = run(&["migrate", "postgres://u:hunter2@h/d"]);
    assert!(result.code == 2 && !result.err.contains("hunter2"), "{result:?}");
}
