//! `cairn journal stats`, `prune` and `delete-to`, and what a purge leaves, against a real node.

use serde_json::json;

use crate::support::{Cluster, run};

#[test]
fn events_are_counted_pruned_and_named_if_a_purge_keeps_them() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::dev(dir.path(), &["--nodes", "1"]);
    let run = |line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    for id in ["order|1", "order|2", "cart-1"] {
        run(&format!("journal append {id} one two three")).ok();
    }
    let stats = run("journal stats -o json").json();
    assert_eq!(
        [&stats["total"]["events"], &stats["groups"][0]["name"], &stats["groups"][1]["name"]],
        [&json!(9), &json!("order"), &json!(null)]
    );
    assert!(run("journal stats --prefix cart").ok().contains("--separator"));
    assert_eq!(run("journal stats --prefix cart --separator - -o json").json()["groups"][0]["name"], "cart");
    assert_eq!(run("journal stats --limit 1 -o json").json()["has_more_groups"], true);

    assert!(run("journal prune --prefix order* --older-than 0s").ok().contains("No journal matches"));
    assert!(
        run("journal prune --prefix order| --older-than 0s")
            .ok()
            .contains("2 journal(s) keep old events that no snapshot covers")
    );
    let prune = "journal prune --prefix order| --older-than 0s --ignore-snapshots";
    assert!(run(&format!("{prune} --dry-run")).ok().contains("Would delete 6 event(s)"));
    assert_eq!(run(&format!("{prune} -o json")).json()["deleted"]["events"], 6);

    assert!(run("journal delete-to cart-1 all --dry-run").ok().contains("Would delete events 1 to 3"));
    assert!(run("journal delete-to cart-1 2").ok().contains("--permanent"));
    assert_eq!(run("journal stats -o json").json()["total"]["deleted_events"], 2);
    assert!(run("cluster purge").ok().contains("cart-1: events 1 to 2"));
}

#[test]
fn prune_refuses_an_empty_prefix_and_an_ambiguous_age() {
    for (flags, remedy) in [
        (&["--older-than", "90d"][..], "--prefix"),
        (&["--prefix", "", "--older-than", "90d"], "--all"),
        (&["--prefix", "a", "--all", "--older-than", "90d"], "cannot be used with"),
        (&["--all"], "--older-than"),
        (&["--all", "--older-than", "90"], "with its unit"),
        (&["--all", "--older-than", "0"], "with its unit"),
        (&["--all", "--older-than", "6m"], "ambiguous"),
        (&["--all", "--older-than", "6 M"], "ambiguous"),
    ] {
        let refused = run(&[&["journal", "prune"], flags].concat());
        assert!(refused.code == 2 && refused.err.contains(remedy), "{flags:?}: {}", refused.err);
    }
}

#[test]
fn unknown_time_is_not_old() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::dev(dir.path(), &["--nodes", "1"]);
    let run = |line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    let event = |(number, year)| json!({"persistence_id": "a", "sequence_number": number, "stored": format!("{year}-01-01T00:00:00Z"), "event": 1});
    let events = json!([(1, 2001), (2, 1970), (3, 2002)].map(event)).to_string();
    cluster.run_with_input(&["journal", "import", "-"], events.as_bytes()).ok();
    cluster.run_with_input(&["snapshot", "save", "a", "3", "-", "--timestamp", "0"], b"state").ok();

    let total = &run("journal stats -o json").json()["total"];
    assert_eq!([&total["oldest"], &total["undated_events"]], [&json!("2001-01-01T00:00:00Z"), &json!(1)]);
    assert!(run("journal read a").ok().contains("(unknown time)"));
    for command in ["journal read a", "journal query", "journal export", "journal export --order id"] {
        let old = run(&format!("{command} --until 10y"));
        assert!(old.err.contains("no known time") && old.out.lines().count() == 2, "{command}: {old:?}");
        assert_eq!(run(&format!("{command} --since 1970-01-01 --until 10y")).ok().lines().count(), 3, "{command}");
    }
    assert_eq!(run("snapshot delete a --all --until 10y -o json").json()["deleted"], 0);

    let pruned = run("journal prune --all --older-than 10y").ok();
    assert!(pruned.contains("Deleted 1 event(s)") && pruned.contains("--include-undated"), "{pruned}");
    assert_eq!(run("journal prune --all --older-than 10y --include-undated -o json").json()["deleted"]["events"], 2);
}

#[test]
fn prune_keeps_the_present_revision_of_a_durable_state() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::dev(dir.path(), &["--nodes", "1"]);
    let run = |line: &str| cluster.run(&Vec::from_iter(line.split(' ')));
    run("journal append a old present --adapter-manifest cairn.state").ok();
    let pruned =
        run("journal prune --all --older-than 0s --ignore-snapshots --ignore-consumers --include-undated -o json").json();
    assert_eq!([&pruned["deleted"]["events"], &pruned["journals_kept_for_states"]], [1, 1]);
    assert_eq!(run("journal read a -o json").json()["payload"]["text"], "present");
}

#[test]
fn flag_that_deletes_refuses_a_time_with_two_readings() {
    for command in ["snapshot delete a --all --since", "snapshot delete a --all --until", "restore --from x --at"] {
        for (time, remedy) in
            [("20261210", "2026-12-10"), ("90", "unit"), ("6m", "months"), ("30s", "ago"), ("2026-01-31T12:00", "offset")]
        {
            let refused = run(&Vec::from_iter(command.split(' ').chain([time])));
            assert!(refused.code == 2 && refused.err.contains(remedy), "{command} {time}: {}", refused.err);
        }
    }
}
