//! `cairn migrate postgres` accounts for every table and acts on no guess, and its dry run lists what a run would do.

use serde_json::{Value, json};

use crate::migrate::{AKKA_NET_DEFAULT, AKKA_NET_POSTGRESQL, JDBC, R2DBC, Sides, assert_fails, assert_has};
use crate::support::RunResult;

/// The result of a dry run, which it prints also if it fails.
fn printed(result: &RunResult) -> Value {
    serde_json::from_str(&result.out).unwrap_or_else(|_| panic!("{result:?}"))
}

#[test]
fn snapshots_of_the_other_mapping_are_copied() {
    let other_mapping =
        "ALTER TABLE snapshot_store RENAME TO snapshot; ALTER TABLE snapshot RENAME sequence_nr TO sequence_number;
        ALTER TABLE snapshot RENAME created_at TO created; ALTER TABLE snapshot RENAME payload TO snapshot;";
    let unused =
        "CREATE TABLE unused (persistence_id text, sequence_nr bigint, created_at bigint, payload bytea, serializer_id int,
        manifest text);";
    let Some(sides) = Sides::start(&[AKKA_NET_POSTGRESQL, other_mapping, unused].concat(), "1") else { return };
    let refused = sides.migrate(&[]);
    assert_fails(&refused, 3, "public.snapshot resembles persistence data and has rows");
    assert_fails(&refused, 3, "name it with --snapshot-table");
    assert_has(&sides.migrate(&["--snapshot-table", "snapshot", "--dry-run"]).json(), &json!({"snapshots": 2, "obstacles": 0}));
    sides.sql("DROP TABLE unused");
    let result = sides.migrate(&[]);
    assert!(
        result.err.contains("\"cart-3\": the source has deleted events 1 to 2, and no snapshot")
            && !result.err.contains("cart-2")
    );
    assert_has(&result.json(), &json!({"snapshots_stored": 2, "journals_without_snapshot": 1}));
}

#[test]
fn table_that_resembles_persistence_data_is_refused_until_a_flag_leaves_it_out() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    let resembling = [
        ("journal", "ordering bigint, persistence_id text, sequence_number bigint, deleted bool, tags text, message bytea"),
        ("legacy_snapshot", "persistence_id text, sequence_number bigint, created bigint, snapshot bytea"),
        ("renamed", "pid text, n bigint, event_ser_id int, body bytea"),
        ("camel", r#""PersistenceId" text, "SequenceNr" bigint, "Payload" text"#),
        ("tags", "ordering_id bigint, tag text, persistence_id text"),
        ("other.states", "persistence_id text, revision bigint, db_timestamp timestamptz, state_ser_id int, state_payload bytea"),
    ];
    let unrelated = [
        ("seen", "persistence_id text, sequence_nr bigint"),
        ("journal_entries", "account text, amount numeric"),
        ("documents", "id text, revision int, body jsonb"),
    ];
    let all = || resembling.iter().chain(&unrelated);
    sides.sql(
        &("CREATE SCHEMA other;".to_owned()
            + &String::from_iter(all().map(|(name, columns)| format!("CREATE TABLE {name} ({columns});")))),
    );
    assert_has(&sides.migrate(&[]).json(), &json!({"tables_left_out": null}));

    sides.sql(&String::from_iter(all().map(|(name, _)| format!("INSERT INTO {name} DEFAULT VALUES;"))));
    sides.insert("a/1");
    assert_fails(&sides.migrate(&[]), 3, "--leave-out other.states");
    let dry = sides.migrate(&["--dry-run"]);
    assert_eq!(printed(&dry)["obstacles"], resembling.len());
    resembling.iter().for_each(|(name, _)| assert_fails(&dry, 3, &format!("{name} resembles persistence data")));
    assert_fails(&sides.migrate(&["--leave-out", "jurnal"]), 3, "there is no table \"jurnal\"");
    assert_eq!(sides.query(&[]), "");

    let flags = Vec::from_iter(resembling.iter().flat_map(|(name, _)| ["--leave-out", name]));
    let left_out = "other.states, public.camel, public.journal, public.legacy_snapshot, public.renamed, public.tags";
    assert_has(&sides.migrate(&flags).json(), &json!({"events_stored": 1, "tables_left_out": left_out}));

    sides.sql(
        "TRUNCATE journal; CREATE USER reader; GRANT pg_read_all_data TO reader; ALTER TABLE journal ENABLE ROW LEVEL SECURITY",
    );
    let url = sides.url.replace("user=postgres", "user=reader");
    let hidden = sides.cluster.run(&[&["migrate", "postgres", &url], &flags[2..]].concat());
    assert_fails(&hidden, 3, "public.journal resembles persistence data and may have rows that this user cannot read");
}

#[test]
fn doubtful_tag_separator_stops_the_run() {
    let Some(sides) = Sides::start(AKKA_NET_POSTGRESQL, "1") else { return };
    for list in ["a,b", "a;b", ",a,b,", "||a||b||", ";;a;;b;;", ";|;a;|;b;|;", r"a\''b"] {
        sides.sql(&format!("UPDATE event_journal SET tags = CASE WHEN ordering = 1 THEN '{list}' END"));
        assert_fails(&sides.migrate(&[]), 3, "--tag-separator");
    }
    sides.sql("UPDATE event_journal SET tags = ';c;d;' WHERE ordering = 3");
    assert_fails(&sides.migrate(&["--tag-separator", r"\'"]), 3, "such as \";c;d;\"");
    assert_eq!(sides.query(&[]), "");
    sides.sql("UPDATE event_journal SET tags = 'c,d' WHERE ordering = 3");
    sides.migrate(&["--tag-separator", r"\'"]).ok();
    let events = sides.lines(&["-o", "json", "journal", "read", "cart-1"]);
    assert_eq!([&events[0]["tags"], &events[1]["tags"]], [&json!(["a", "b"]), &json!(["c,d"])]);
}

#[test]
fn data_partitions_of_r2dbc_are_one_journal() {
    let partition = |table| {
        format!(
            "CREATE TABLE {table}_0 (LIKE {table} INCLUDING ALL); CREATE TABLE {table}_1 (LIKE {table} INCLUDING ALL); DROP TABLE {table};"
        )
    };
    let schema = R2DBC.to_owned() + &["event_journal", "snapshot", "durable_state"].map(partition).concat();
    let Some(sides) = Sides::start(&schema, "1") else { return };
    for (part, first, second) in [(0, 1, 4), (1, 2, 3)] {
        sides.sql(&format!(
            "INSERT INTO event_journal_{part} (persistence_id, seq_nr, db_timestamp, deleted) VALUES
                ('j{part}', 1, '2020-01-0{first}Z', false), ('j{part}', 2, '2020-01-0{second}Z', false), ('emptied{part}', 7, now(), true);
             INSERT INTO snapshot_{part} (persistence_id, seq_nr, write_timestamp, snapshot) VALUES ('emptied{part}', 7, 5, 'x');
             INSERT INTO durable_state_{part} VALUES (0, '', 's{part}', 1, '2020-01-0{first}Z', 7, '', 'x');"
        ));
    }
    assert_fails(&sides.migrate(&["--leave-out", "event_journal_1"]), 3, "are the data partitions of one table");
    let all = json!({"events_stored": 4, "snapshots_stored": 2, "durable_states_stored": 2, "journals_compared": 6});
    assert_has(&sides.migrate(&["--journal-table", "event_journal_1"]).json(), &all);
    assert_has(&sides.migrate(&[]).json(), &json!({"events_stored": 0, "journals_compared": 6}));
    assert_eq!(sides.query(&[]), "j0/1 j1/1 j1/2 j0/2 s0/1 s1/1");
    assert_eq!(sides.next_number("emptied1"), 8);
    sides.sql("ALTER TABLE event_journal_0 RENAME TO event_journal_2");
    assert_fails(&sides.migrate(&[]), 3, "several tables fit: public.event_journal_1, public.event_journal_2");
}

#[test]
fn journals_of_the_application_and_of_sharding_move_in_a_run_each() {
    let sharding = "CREATE TABLE sharding_journal (LIKE journal); CREATE TABLE sharding_snapshot (LIKE snapshot);
        INSERT INTO sharding_journal VALUES (1, 639e15, false, '/sharding/cartCoordinator', 1, 'x', '', 13, '');
        INSERT INTO sharding_snapshot VALUES ('/sharding/cartCoordinator', 1, 639e15, 'x', '', 13);";
    let Some(sides) = Sides::start(&[AKKA_NET_DEFAULT, sharding].concat(), "1") else { return };
    let application = ["--journal-table", "journal", "--snapshot-table", "snapshot", "--tag-table", "tags"];
    assert_fails(&sides.migrate(&application), 3, "public.sharding_journal resembles persistence data and has rows");
    assert_fails(
        &sides.migrate(&["--leave-out", "journal", "--leave-out", "snapshot"]),
        3,
        "public.tags may belong to another journal",
    );
    for stored in [1, 0] {
        let first =
            sides.migrate(&["--leave-out", "sharding_journal", "--leave-out", "sharding_snapshot", "--tag-table", "tags"]).json();
        assert_has(&first, &json!({"events_stored": 8 * stored, "snapshots_stored": 2 * stored}));
        let second = sides.migrate(&["--leave-out", "journal", "--leave-out", "snapshot", "--leave-out", "tags"]).json();
        assert_has(&second, &json!({"events_stored": stored, "snapshots_stored": stored}));
    }
}

#[test]
fn dry_run_lists_every_obstacle_and_copies_nothing() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("good/1 large/1 large/2 future/1 hole/1 hole/2 both/1 unordered/1");
    sides.sql(
        "UPDATE event_journal SET event_payload = repeat('x', 5000000)::bytea WHERE persistence_id = 'large';
         UPDATE event_journal SET write_timestamp = 9e13 WHERE persistence_id = 'future';
         UPDATE event_journal SET deleted = true WHERE (persistence_id, sequence_number) = ('hole', 2);
         ALTER TABLE event_journal ALTER ordering DROP NOT NULL;
         UPDATE event_journal SET ordering = NULL WHERE persistence_id = 'unordered';
         INSERT INTO durable_state (persistence_id, revision, state_payload, tag) VALUES ('both', 1, '', ''), ('state', 1, '', repeat('t', 300));
         INSERT INTO snapshot VALUES ('good', 1, 5, 7, '', 'x', 3, '', repeat('x', 70000)::bytea);",
    );
    let dry = sides.migrate(&["--dry-run"]);
    let obstacles = [
        "event 1 of \"large\"",
        "event 2 of \"large\"",
        "event 1 of \"future\"",
        "\"hole\": an event is deleted",
        "\"both\": it has both",
        "\"unordered\": a row has",
        "event 1 of \"state\"",
        "snapshot 1 of \"good\"",
    ];
    obstacles.iter().for_each(|obstacle| assert_fails(&dry, 3, obstacle));
    assert_has(&printed(&dry), &json!({"obstacles": obstacles.len(), "journals": 7, "durable_states": 2, "snapshots": 1}));
    assert_fails(&sides.migrate(&[]), 3, "--dry-run lists every obstacle");
    assert_eq!(sides.cluster.run(&["journal", "export"]).ok(), "");
}

#[test]
fn dry_run_counts_what_a_run_deletes() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("gone/1 gone/5 kept/1 kept/2 kept/3");
    sides.sql(
        "INSERT INTO snapshot (persistence_id, sequence_number, snapshot_payload) VALUES ('gone', 1, ''), ('gone', 5, ''), ('kept', 2, '');
         INSERT INTO durable_state (persistence_id, revision, state_payload) VALUES ('state', 3, 'x');",
    );
    sides.migrate(&[]).ok();
    sides.sql(
        "DELETE FROM event_journal WHERE persistence_id = 'gone' OR sequence_number = 1; DELETE FROM durable_state;
         DELETE FROM snapshot WHERE persistence_id = 'gone'; UPDATE event_journal SET deleted = true WHERE sequence_number = 2;",
    );
    let refused = sides.migrate(&["--dry-run"]);
    ["no row of \"gone\"", "no row of \"state\""].iter().for_each(|obstacle| assert_fails(&refused, 4, obstacle));
    let deletions =
        json!({"missing_journals_deleted": 2, "events_deleted": 5, "events_deleted_permanently": 4, "snapshots_deleted": 2});
    let dry = sides.migrate(&["--dry-run", "--delete-missing"]);
    assert!(dry.err.contains("\"gone\": --delete-missing would delete 2 event(s) and 2 snapshot(s)"), "{dry:?}");
    assert_has(&dry.json(), &deletions);
    assert_eq!(sides.query(&[]), "gone/1 gone/5 kept/1 kept/2 kept/3 state/3");
    let audited = |id| sides.lines(&["-o", "json", "audit", "ls", id]);
    assert!(audited("gone").is_empty());
    assert_has(&sides.migrate(&["--delete-missing", "--reason", "erased"]).json(), &deletions);
    assert_eq!(["gone", "state", "kept"].map(|id| audited(id).len()), [2, 1, 0]);
    assert_eq!(audited("state")[0]["reason"], "erased");
    assert_eq!(sides.query(&[]), "kept/3 state/4");
    let nothing =
        json!({"missing_journals_deleted": 0, "events_deleted": 0, "events_deleted_permanently": 0, "snapshots_deleted": 0});
    assert_has(&sides.migrate(&["--dry-run"]).json(), &nothing);
}

#[test]
fn dry_run_finds_what_the_cluster_has_deleted_since_the_last_run() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("hidden/1 hidden/2 removed/1 removed/2 whole/1");
    sides.migrate(&[]).ok();
    sides.cluster.run(&["journal", "delete-to", "hidden", "1"]).ok();
    sides.cluster.run(&["journal", "delete-to", "removed", "1", "--permanent"]).ok();
    let dry = sides.migrate(&["--dry-run"]);
    ["\"hidden\" up to 1", "\"removed\" up to 1", "2 obstacle(s)"].iter().for_each(|text| assert_fails(&dry, 4, text));
    assert_fails(&sides.migrate(&[]), 4, "2 journal(s)");
}

#[test]
fn many_snapshots_of_one_journal_are_copied() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.sql("INSERT INTO snapshot (persistence_id, sequence_number, snapshot_payload) SELECT 'a', n, 'x' FROM generate_series(1, 100) n");
    assert_has(&sides.migrate(&[]).json(), &json!({"snapshots_stored": 100, "different_journals": 0}));
}
