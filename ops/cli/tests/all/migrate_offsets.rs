//! `cairn migrate offsets` against a real PostgreSQL. The tests are skipped where none is installed.

mod model;

use std::ops::RangeInclusive;

use cairn_machine::{PersistenceId, Slice};

use crate::migrate::{JDBC, R2DBC, Sides, assert_fails};
use crate::support::RunResult;

const RESCALED: &str = include_str!("../data/r2dbc-rescaled.sql");
const TIMES: &str = "INSERT INTO projection_timestamp_offset_store (projection_name, projection_key, persistence_id, seq_nr, timestamp_offset) VALUES";
const NUMBERS: &str = "INSERT INTO pekko_projection_offset_store VALUES";
const EVENTS: &str = "INSERT INTO event_journal (persistence_id, seq_nr, db_timestamp) VALUES";

fn slice(id: &str) -> u16 {
    Slice::of(&PersistenceId::new(id).expect("a valid id")).number()
}

impl Sides {
    /// The events that a projection of `prefix` and `slices` gets from its stored offset, as sorted `id/number`.
    fn rest(&self, table: &str, name: &str, key: &str, prefix: &str, slices: RangeInclusive<u16>) -> String {
        let offset = self.sql(&format!(
            "SELECT current_offset FROM {table} WHERE projection_name = '{name}' AND projection_key = '{key}' AND manifest = '77:C'"
        ));
        assert_ne!(offset, "", "{name} has no offset with the key {key}");
        let all = self.query(&["--after", &offset, "--prefix", prefix]);
        let mut found = Vec::from_iter(all.split_whitespace());
        found.retain(|event| slices.contains(&slice(event.rsplit_once('/').expect("it has a number").0)));
        found.sort_unstable();
        found.join(" ")
    }

    fn rest_of_r2dbc(&self, name: &str, key: &str) -> String {
        self.rest("projection_offset_store", name, key, "t|", 0..=1023)
    }

    /// Without the database.
    fn convert(&self, more: &[&str]) -> RunResult {
        self.cluster.run(&[&["-o", "json", "migrate", "offsets"], more].concat())
    }

    fn after(&self, converted: RunResult) -> String {
        self.query(&["--after", converted.json()["offset"].as_str().expect("an offset")])
    }
}

#[test]
fn every_present_slice_range_continues_after_the_ranges_were_changed() {
    let Some(sides) = Sides::start(RESCALED, "2") else { return };
    sides.migrate(&[]).ok();
    sides.next_number("ShoppingCart|bob");
    sides.sql(&sides.offsets(&[]).ok().repeat(2));
    assert_eq!(sides.sql("SELECT count(*) FROM projection_timestamp_offset_store"), "0");
    assert_eq!(sides.sql("SELECT count(*) FROM projection_offset_store"), "10");
    for (name, size) in [("steady", 256), ("rescaled", 256), ("shrunk", 512)] {
        let rest = |first: u16| {
            let last = first + size - 1;
            sides.rest("projection_offset_store", name, &format!("k-{first}-{last}"), "ShoppingCart|", first..=last)
        };
        assert_eq!(String::from_iter((0..1024).step_by(size.into()).map(rest)), "ShoppingCart|bob/6", "{name}");
    }
}

#[test]
fn late_event_of_r2dbc_is_never_skipped_and_repeats_need_a_flag() {
    let Some(sides) = Sides::start(R2DBC, "1") else { return };
    sides.sql(&format!(
        "{EVENTS} ('t|old', 1, '2020-01-01Z'), ('t|a', 1, '2020-01-02 00:00:01Z'), ('t|late', 1, '2020-01-02 00:00:02Z'),
            ('t|a', 2, '2020-01-02 00:00:03Z'), ('t|b', 1, '2020-01-02 00:00:04Z');
         {TIMES} ('p', 'all', 't|a', 2, '2020-01-02 00:00:03Z'),
            ('reused', '0', 't|a', 1, '2020-01-02 00:00:01Z'), ('reused', '1', 't|a', 2, '2020-01-02 00:00:03Z'),
            ('reused', '1', 't|late', 1, '2020-01-02 00:00:02Z'), ('reused', '0', 't|old', 1, '2020-01-01Z');"
    ));
    sides.migrate(&[]).ok();
    assert_fails(&sides.offsets(&[]), 4, "has not handled event 1 of \"t|late\", but 1 later");
    sides.sql(&sides.offsets(&["--projection", "p", "--allow-repeats"]).ok());
    assert_eq!(sides.rest_of_r2dbc("p", "all"), "t|a/2 t|b/1 t|late/1");

    assert_fails(&sides.offsets(&[]), 2, "--key KEY=FIRST-LAST");
    let script = sides.offsets(&["--projection", "reused", "--key", "it's\\=0-1023"]).ok();
    // An offset that has moved since is not replaced.
    sides.sql(&format!("{TIMES} ('reused', '1', 't|b', 1, '2020-01-02 00:00:04Z'); {script}"));
    assert_eq!(sides.sql("SELECT count(*) FROM projection_offset_store WHERE projection_name = 'reused'"), "0");
    sides.sql(&format!("DELETE FROM projection_timestamp_offset_store WHERE persistence_id = 't|b'; {script}"));
    assert_eq!(sides.rest_of_r2dbc("reused", "it''s\\"), "t|b/1");
}

#[test]
fn data_partitions_are_converted_as_one_journal() {
    let partitions =
        "ALTER TABLE event_journal RENAME TO event_journal_0; CREATE TABLE event_journal_1 (LIKE event_journal_0 INCLUDING ALL);";
    let Some(sides) = Sides::start(&format!("{R2DBC} {partitions}"), "1") else { return };
    let events = |partition: &str| EVENTS.replace("event_journal", partition);
    sides.sql(&format!(
        "{} ('t|a', 1, '2020-01-01Z'), ('t|a', 2, '2020-01-03Z'); {} ('t|b', 1, '2020-01-02Z'), ('t|b', 2, '2020-01-04Z');
         {TIMES} ('p', 'all', 't|a', 1, '2020-01-01Z'), ('p', 'all', 't|b', 1, '2020-01-02Z');",
        events("event_journal_0"),
        events("event_journal_1")
    ));
    sides.migrate(&[]).ok();
    sides.sql(&sides.offsets(&["--journal-table", "event_journal_1"]).ok());
    assert_eq!(sides.rest_of_r2dbc("p", "all"), "t|a/2 t|b/2");
}

#[test]
fn read_side_database_is_converted_and_other_services_are_left_alone() {
    let Some(sides) = Sides::start(R2DBC, "1") else { return };
    sides.sql(&format!(
        "{EVENTS} ('t|a', 1, '2020-01-01Z'), ('t|a', 2, '2020-01-02Z');
         INSERT INTO durable_state VALUES (0, 's', 's|x', 3, '2020-01-01Z', 7, '', ''), (0, 's', 's|y', 1, '2020-01-02Z', 7, '', '');
         {TIMES} ('own', 'k', 't|a', 1, '2020-01-01Z'), ('states', 'k', 's|x', 3, '2020-01-01Z'),
            ('other', 'k', 'u|a', 1, '2020-01-01Z'), ('twin', 'k', 't|a', 1, '2020-01-01 00:00:01Z');"
    ));
    sides.migrate(&[]).ok();
    sides.sql("DROP TABLE event_journal, snapshot, durable_state, projection_offset_store");
    assert_fails(&sides.offsets(&["--projection", "twin"]), 4, "reads another journal");
    assert_fails(&sides.offsets(&["--projection", "own", "--projection", "onw"]), 7, "\"onw\"");
    let converted = sides.offsets(&[]);
    for remark in ["\"other\" is left alone", "\"twin\" is left alone", "creates public.projection_offset_store"] {
        assert!(converted.err.contains(remark), "{converted:?}");
    }
    sides.sql(&converted.ok());
    assert_eq!(sides.rest_of_r2dbc("own", "k"), "t|a/2");
    assert_eq!(sides.rest("projection_offset_store", "states", "k", "s|", 0..=1023), "s|y/1");
    assert_eq!(sides.sql("SELECT projection_name FROM projection_timestamp_offset_store ORDER BY 1"), "other\ntwin");
}

#[test]
fn number_is_converted_only_if_it_counts_the_migrated_journal() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/1 b/1 a/2");
    sides.migrate(&[]).ok();
    assert_fails(&sides.offsets(&["--offset", "400"]), 4, "only up to 3");
    sides.sql(&format!("{NUMBERS} ('own', 'red', '2', 'SEQ'), ('far', 'k', '1', 'SEQ'), ('far', 'l', '400', 'SEQ')"));
    sides.sql("INSERT INTO event_tag (event_id, tag) VALUES (2, 'red')");
    let converted = sides.offsets(&[]);
    assert!(converted.err.contains("\"far\" is left alone") && !converted.out.contains("far"), "{converted:?}");
    assert_fails(&sides.offsets(&["--projection", "far"]), 4, "only up to 3");

    sides.sql(&format!("{NUMBERS} ('near', 'blue', '1', 'SEQ')"));
    assert_fails(
        &sides.offsets(&[]),
        2,
        "pass --projection NAME for each of these that reads the migrated one: \"near\", \"own\"",
    );
    // A key that is a tag of the row at its offset shows the journal, unless there is a second one.
    sides.sql("INSERT INTO event_tag (event_id, tag) VALUES (1, 'blue')");
    assert_eq!(sides.offsets(&[]).ok().matches("UPDATE").count(), 2);
    sides.sql("CREATE TABLE journal (ordering bigint, persistence_id text)");
    assert_fails(&sides.offsets(&[]), 2, "pass --projection NAME");

    sides.next_number("a");
    sides.sql("DROP TABLE journal, event_journal, event_tag, snapshot, durable_state");
    sides.sql(&sides.offsets(&["--projection", "own"]).ok());
    assert_eq!(sides.rest("pekko_projection_offset_store", "own", "red", "", 0..=1023), "a/2 a/3");
    assert_eq!(sides.sql("SELECT count(*) FROM pekko_projection_offset_store WHERE manifest = 'SEQ'"), "3");
    assert_eq!(sides.after(sides.convert(&["--offset", "1"])), "b/1 a/2 a/3");
}

#[test]
fn disorder_stays_recorded_and_refuses_the_offsets_from_it_on() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    let insert = "INSERT INTO event_journal (ordering, persistence_id, sequence_number) VALUES";
    sides.sql(&format!("{insert} (1, 'a', 1), (3, 'a', 2), (4, 'a', 3)"));
    sides.migrate(&[]).ok();
    sides.sql(&format!("{insert} (2, 'late', 1)"));
    for _ in 0..2 {
        assert_fails(&sides.migrate(&[]), 4, "gained events before");
    }
    assert_eq!(sides.after(sides.offsets(&["-o", "json", "--offset", "1"])), "a/2 a/3 late/1");
    assert_fails(&sides.offsets(&["--offset", "2"]), 4, "came after later ones");

    let Some(sides) = Sides::start(R2DBC, "1") else { return };
    sides.sql(&format!("{EVENTS} ('t|a', 1, '2020-01-02Z'); {TIMES} ('p', 'k', 't|a', 1, '2020-01-02Z')"));
    sides.migrate(&[]).ok();
    sides.sql(&format!("{EVENTS} ('t|late', 1, '2020-01-01Z')"));
    for _ in 0..2 {
        assert_fails(&sides.migrate(&[]), 4, "gained events before");
    }
    assert_fails(&sides.offsets(&[]), 4, "gained rows before");
    assert_fails(&sides.convert(&["--time", "2020-01-02T00:00:00Z"]), 4, "gained rows before");
}

#[test]
fn events_without_source_offsets_convert_with_their_database_or_by_a_record() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/1 b/1 a/2 late/1 c/1");
    sides.sql("UPDATE event_journal SET ordering = 6 WHERE persistence_id = 'a' AND sequence_number = 2");
    // Like version 0.3, an import stores the times and no offsets. The cluster's order is that of the keys 1, 2, 6, 4 and 5.
    let event = |(id, number)| {
        format!(r#"{{"persistence_id":"{id}","sequence_number":{number},"stored":"1970-01-01T00:00:01Z","event":0}}"#)
    };
    let file = String::from_iter([("a", 1), ("b", 1), ("a", 2), ("late", 1), ("c", 1)].map(event));
    sides.cluster.run_with_input(&["journal", "import", "-"], file.as_bytes()).ok();
    sides.next_number("b");
    assert_fails(&sides.offsets(&["--offset", "4"]), 4, "would skip event 2 of \"a\"");
    assert_fails(&sides.offsets(&["--offset", "7"]), 4, "past the source's last row, 6");
    assert_fails(&sides.convert(&["--offset", "2"]), 4, "with --record");

    sides.offsets(&["--offset", "2", "--record"]).ok();
    sides.convert(&["--offset", "6", "--record-position", "4"]).ok();
    assert_fails(&sides.convert(&["--offset", "6", "--record-position", "5"]), 4, "already converts");
    sides.convert(&["--offset", "6", "--record-position", "5", "--replace"]).ok();
    assert_eq!(sides.after(sides.convert(&["--offset", "2"])), "a/2 late/1 c/1 b/2");
    assert_eq!(sides.after(sides.convert(&["--offset", "6"])), "b/2");
    assert_fails(&sides.convert(&["--offset", "1"]), 4, "without their offsets");
}

#[test]
fn only_remaining_projection_is_not_taken_for_one_of_the_migrated_journal() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/1 b/1 a/2");
    sides.sql(&format!(
        "INSERT INTO event_tag (event_id, tag) SELECT ordering, 'carts' FROM event_journal;
         {NUMBERS} ('carts', 'carts', '3', 'SEQ'), ('billing', 'invoices', '2', 'SEQ')"
    ));
    sides.migrate(&[]).ok();
    sides.sql(&sides.offsets(&["--projection", "carts"]).ok());
    assert_fails(&sides.offsets(&[]), 2, "reads the migrated one: \"billing\"");
    sides.sql("DROP TABLE event_journal, event_tag, snapshot, durable_state");
    assert_fails(&sides.offsets(&[]), 2, "reads the migrated one: \"billing\"");
}

#[test]
fn keys_must_cover_every_slice() {
    let Some(sides) = Sides::start(RESCALED, "1") else { return };
    sides.migrate(&[]).ok();
    let convert = |keys: &[&str]| {
        sides.offsets(&Vec::from_iter(["--projection", "steady"].into_iter().chain(keys.iter().flat_map(|key| ["--key", *key]))))
    };
    assert_fails(&convert(&["k-0-255=0-255"]), 2, "slices 256-1023");
    assert_fails(&convert(&["k-0-255", "k-512-767", "k-768-1023"]), 2, "slices 256-511");
    assert_fails(&convert(&["k=0-511", "k=512-1023"]), 2, "several ranges");
    assert_eq!(convert(&["k-0-255", "k-256-511", "k-512-767", "k-768-1023"]).ok().matches("INSERT").count(), 4);
}

#[test]
fn number_between_swapped_events_of_a_journal_is_refused() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/1 b/2 a/2 b/1 c/1");
    sides.migrate(&[]).ok();
    for number in ["2", "3"] {
        assert_fails(&sides.offsets(&["--offset", number]), 4, "event 2 would come again; let the projection catch up to 4");
        assert_fails(&sides.cluster.run(&["migrate", "offsets", "--offset", number]), 4, "let the projection get past 3");
    }
    assert_eq!(sides.after(sides.offsets(&["-o", "json", "--offset", "1"])), "a/2 b/1 b/2 c/1");
    assert_eq!(sides.after(sides.offsets(&["-o", "json", "--offset", "4"])), "c/1");
}

#[test]
fn number_between_two_swaps_needs_the_database_once() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/2 a/1 c/1 b/2 b/1");
    sides.migrate(&[]).ok();
    let without_database = || sides.cluster.run(&["-o", "json", "migrate", "offsets", "--offset", "3"]);
    assert_fails(&without_database(), 4, "DATABASE_URL --offset 3 --record");
    assert_eq!(sides.after(sides.offsets(&["-o", "json", "--offset", "3", "--record"])), "b/1 b/2");
    assert_eq!(sides.after(without_database()), "b/1 b/2");
}

#[test]
fn number_of_a_deleted_last_row_is_converted() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.sql(&format!(
        "INSERT INTO durable_state (persistence_id, revision, state_payload) SELECT 's' || n, 1, 'x' FROM generate_series(1, 5) n;
         DELETE FROM durable_state WHERE global_offset = 5; {NUMBERS} ('accs', 'k', '5', 'SEQ')"
    ));
    sides.migrate(&[]).ok();
    assert_fails(&sides.offsets(&["--of", "states", "--offset", "6"]), 4, "use 4 instead");
    sides.sql(&sides.offsets(&["--of", "states", "--projection", "accs"]).ok());
    sides.next_number("new");
    assert_eq!(sides.rest("pekko_projection_offset_store", "accs", "k", "", 0..=1023), "new/1");
}

#[test]
fn database_that_has_lost_a_table_is_told_its_source() {
    let Some(sides) = Sides::start(JDBC, "1") else { return };
    sides.insert("a/1 b/1 a/2");
    let migrated = sides.migrate(&[]).json();
    let source = migrated["source"].as_str().expect("a name");
    sides.sql(&format!("DROP TABLE durable_state; {NUMBERS} ('p', 'k', '2', 'SEQ')"));
    assert_fails(&sides.offsets(&["--projection", "p"]), 4, &format!("pass --source {source}"));
    sides.sql(&sides.offsets(&["--projection", "p", "--source", source]).ok());
    assert_eq!(sides.rest("pekko_projection_offset_store", "p", "k", "", 0..=1023), "a/2");
}
