//! Each run of `cairn migrate` on a generated source is exact, or fails. `CAIRN_MIGRATE_SEEDS` sets the number of sources.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::migrate::Sides;
use crate::migrate_generator::{Generator, Row, Step};
use crate::support::Cluster;

#[test]
fn every_run_on_a_generated_source_is_exact_or_fails() {
    let seeds = std::env::var("CAIRN_MIGRATE_SEEDS").map_or(12, |count| count.parse().expect("a number"));
    let Some(mut sides) = Sides::start("SELECT 1", "1") else { return };
    let (mut exact, mut refused) = (0, 0);
    for seed in 0..seeds {
        let (mut source, shards) = (Generator::new(seed), [1, 2, 4][seed as usize % 3]);
        println!("seed {seed}: {:?}, {} partition(s), {shards} shard(s), {:?}", source.layout, source.partitions, source.flags);
        let dir = sides.dir.path().join(format!("cluster-{seed}"));
        sides.cluster = Cluster::dev(&dir, &["--nodes", "1", "--shards", &shards.to_string()]);
        sides.replace_tables(&source.schema);
        let mut had_late_commit = false;
        for turn in 0..3 {
            let step = source.step();
            sides.sql(&step.sql);
            had_late_commit |= step.has_late_commit;
            let dry = (turn == 0).then(|| sides.migrate(&[&source.flags[..], &["--dry-run"]].concat()));
            let result = sides.migrate(&source.flags);
            assert!(dry.as_ref().is_none_or(|dry| dry.code == result.code), "{dry:?} does not predict {result:?}");
            if result.code != 0 {
                assert!((result.code == 3 && source.is_doubtful) || (result.code == 4 && had_late_commit), "{result:?}");
                refused += 1;
                break;
            }
            let has_old_rows = source.schema.contains("INSERT INTO old");
            assert_eq!(result.json()["tables_left_out"].as_str(), has_old_rows.then_some("public.old"));
            assert_is_exact(&sides, &step, shards);
            exact += 1;
        }
    }
    assert!(exact >= seeds && refused > 0, "{exact} runs were exact and {refused} refused, which tests too little");
}

/// Compares what readers get with the generator's own record.
fn assert_is_exact(sides: &Sides, step: &Step, shards: u16) {
    let name = |line: &Value| {
        (line["persistence_id"].as_str().expect("an id").to_owned(), line["sequence_number"].as_u64().expect("a number"))
    };
    let mut expected = BTreeMap::from_iter(step.events.iter().map(|row| ((row.id.clone(), row.number), row)));
    let mut last_keys = BTreeMap::new();
    for event in sides.lines(&["-o", "json", "journal", "query"]) {
        let row: &Row = expected.remove(&name(&event)).unwrap_or_else(|| panic!("the source does not have {event}"));
        let tags: Option<Vec<String>> = serde_json::from_value(event["tags"].clone()).expect("a list of tags");
        assert!(tags.unwrap_or_default() == row.tags && event["payload"]["bytes"] == row.payload_bytes, "{event} is not {row:?}");
        let before = last_keys.insert(row.slice().shard(shards).0, row.key);
        assert!(before <= Some(row.key), "{row:?} comes after key {before:?} in its shard");
    }
    assert!(expected.is_empty(), "the cluster lacks {expected:?}");
    let snapshots = sides.lines(&["snapshot", "export"]);
    assert_eq!(BTreeSet::from_iter(snapshots.iter().filter(|line| line.get("payload").is_some()).map(name)), step.snapshots);
}
