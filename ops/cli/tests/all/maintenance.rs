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
