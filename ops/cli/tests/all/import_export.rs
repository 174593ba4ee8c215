//! What `cairn journal export` and the imports do with skipped events, deletions and the largest writes, against real nodes.

use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX, PERSISTENCE_ID_BYTES_MAX, WRITER_ID_BYTES_MAX};
use serde_json::{Value, json};

use crate::revisions::{records, run, start, texts};
use crate::support::{Cluster, RunResult};

fn import(cluster: &Cluster, flags: &str, text: &str) -> RunResult {
    cluster
        .run_with_input(&Vec::from_iter("-o json journal import -".split(' ').chain(flags.split_whitespace())), text.as_bytes())
}

#[test]
fn skipped_events_can_be_shown_again_after_an_export_and_import() {
    let (_dir, source) = start();
    for line in [
        "append a one two three four --atomic",
        "append b one two",
        "replace a 1 --text new",
        "skip a 2",
        "skip a 4",
        "skip b 1",
        "delete-to b 1",
    ] {
        run(&source, &format!("journal {line}")).ok();
    }
    // What a script selects that knows only events and deletion marks.
    let lines = records(&source, "journal export --prefix a");
    let (marks, events): (Vec<_>, Vec<_>) = lines.iter().partition(|line| line.get("deleted_to").is_some());
    assert_eq!(Vec::from_iter(events.iter().map(|line| line["sequence_number"].clone())), [1, 3]);
    assert_eq!(events[0]["replaced"], true);
    for line in marks {
        assert!(line["deleted_to"] == 0 && ["sequence_number", "payload", "event"].iter().all(|field| line.get(field).is_none()));
    }

    let expected = run(&source, "journal export").ok().replace(r#""replaced":true,"#, "");
    for order in ["id", "position"] {
        let ((_dir, target), exported) = (start(), run(&source, &format!("journal export --order {order}")).ok());
        for count in ["stored", "already_present"] {
            assert_eq!(import(&target, "", &exported).json()[count], 6);
            assert_eq!(run(&target, "journal export").ok(), expected);
        }
        assert_eq!((texts(&target, "a"), records(&target, "audit ls")), (vec![json!("new"), json!("three")], Vec::new()));
        for line in ["skip a 2 --undo", "skip a 4 --undo", "undelete b", "skip b 1 --undo"] {
            run(&target, &format!("journal {line}")).ok();
        }
        assert_eq!([texts(&target, "a"), texts(&target, "b")].concat(), ["new", "two", "three", "four", "one", "two"]);
    }
}

#[test]
fn export_without_skipped_events_keeps_the_highest_number_but_makes_up_no_event() {
    let ((_source_dir, source), (_target_dir, target)) = (start(), start());
    for line in ["append a one two three --atomic", "skip a 1", "skip a 3"] {
        run(&source, &format!("journal {line}")).ok();
    }
    for order in ["id", "position"] {
        let exported = run(&source, &format!("journal export --without-skipped --order {order}")).ok();
        assert!(exported.ends_with("{\"persistence_id\":\"a\",\"deleted_to\":0,\"removed_to\":0,\"highest\":3}\n"), "{exported}");
        import(&target, "", &exported).ok();
    }
    let refused = run(&target, "journal skip a 3 --undo");
    assert!(refused.code == 4 && refused.err.contains("journal replace"), "{refused:?}");
    assert_eq!(texts(&target, "a"), ["two"]);
    run(&target, "journal replace a 3 --text three").ok();
    run(&target, "journal skip a 3 --undo").ok();
    assert_eq!(texts(&target, "a"), ["two", "three"]);
}

#[test]
fn deletions_of_an_import_are_counted_audited_and_have_a_dry_run() {
    let (_dir, cluster) = start();
    let cases = [
        (json!({"deleted_to": 3, "removed_to": 2}), [1, 2], 2),
        (json!({"deleted_to": 9, "removed_to": 9}), [0, 4], 0),
        (json!({"deleted_to": 9}), [4, 0], 4),
        (json!({"deleted_to": 1, "removed_to": 1, "highest": 9}), [0, 1], 3),
        (json!({"sequence_number": 5, "deleted": true, "event": 1}), [4, 0], 5),
    ];
    for (index, (mut line, counts, _)) in cases.clone().into_iter().enumerate() {
        let id = format!("journal-{index}");
        line["persistence_id"] = json!(id);
        // The marks of a write may not delete undeleted events.
        for command in [format!("append {id} 1 2 3 4"), format!("delete-to {id} 4"), format!("undelete {id}")] {
            run(&cluster, &format!("journal {command}")).ok();
        }
        let counted = |flags| {
            let summary = import(&cluster, flags, &line.to_string()).json();
            [summary["deleted"].clone(), summary["permanently_deleted"].clone()]
        };
        assert_eq!(counted("--append --dry-run"), counts, "{line}");
        assert_eq!(texts(&cluster, &id).len(), 4, "{line}");
        assert_eq!(counted("--append --reason imported"), counts, "{line}");
        assert_eq!(counted("--append"), [0, 0], "{line}");
        let entries = records(&cluster, &format!("audit ls {id}")).into_iter().filter(|entry| entry["reason"] == "imported");
        assert_eq!(entries.count(), counts.iter().filter(|count| **count > 0).count(), "{line}");
        assert_eq!(records(&cluster, &format!("journal read {id} --deleted")).len(), cases[index].2, "{line}");
    }
}

#[test]
fn snapshot_import_counts_what_it_would_replace_and_audits_what_it_does() {
    let (_dir, cluster) = start();
    cluster.run_with_input(&["snapshot", "save", "a", "1", "-"], b"own").ok();
    let snapshot =
        |id| json!({"persistence_id": id, "sequence_number": 1, "timestamp": 1, "payload": {"serializer_id": 0, "base64": ""}});
    let text = json!([snapshot("a"), snapshot("b"), {"persistence_id": "c", "deleted_to": 3}]).to_string();
    let summary =
        cluster.run_with_input(&["-o", "json", "snapshot", "import", "-", "--replace", "--dry-run"], text.as_bytes()).json();
    assert_eq!([&summary["stored"], &summary["replaced"]], [2, 1]);
    assert_eq!((run(&cluster, "snapshot load a").ok(), records(&cluster, "journal ls").len()), ("own".to_owned(), 1));
    for _ in 0..2 {
        cluster.run_with_input(&["snapshot", "import", "-", "--replace"], text.as_bytes()).ok();
    }
    let trail = records(&cluster, "audit ls");
    let [entry] = &trail[..] else { panic!("{trail:?}") };
    assert_eq!([&entry["persistence_id"], &entry["detail"]], ["a", "replaced snapshot 1"]);
}

#[test]
fn write_at_every_limit_is_imported_and_exported_again() {
    let (_dir, cluster) = start();
    let (id, writer) = ("i".repeat(PERSISTENCE_ID_BYTES_MAX), "w".repeat(WRITER_ID_BYTES_MAX));
    let first = i64::MAX - ATOMIC_WRITE_EVENTS_MAX as i64 + 1;
    // On the wire, each of these events takes 19 bytes besides its payload.
    let base64 = "AAAA".repeat((ATOMIC_WRITE_BYTES_MAX / ATOMIC_WRITE_EVENTS_MAX - 19) / 3);
    let line = |number: i64| {
        let event = json!({
            "persistence_id": id, "sequence_number": number, "write": first, "write_events": ATOMIC_WRITE_EVENTS_MAX,
            "stored": "2026-01-31T12:00:00.123456Z", "writer": writer, "payload": {"serializer_id": 0, "manifest": "", "base64": base64}
        });
        json!({"persistence_id": id, "deleted_to": 0, "removed_to": 0, "skipped": event})
    };
    let lines = Vec::from_iter((first..=i64::MAX).map(line));
    assert_eq!(import(&cluster, "", &serde_json::to_string(&lines).unwrap()).json()["stored"], ATOMIC_WRITE_EVENTS_MAX);
    let exported: Vec<Value> = records(&cluster, "journal export");
    assert!(exported == lines, "the export differs");
}
