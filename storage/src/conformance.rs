//! Conformance suite that every [`Engine`] implementation must pass.

use std::sync::Arc;

use bytes::Bytes;

use crate::engine::{CompactionOutcome, Engine, EngineError, IoPriority, Keyspace, KeyspaceView, RunRow, Scan};

/// A location where an engine can be opened repeatedly, with its durable state preserved.
pub(crate) trait Reopen {
    /// Opens the engine. The previous instance has been dropped.
    fn open(&self) -> Arc<dyn Engine>;
}

/// Runs the suite. Each check gets a fresh location from `location`.
///
/// # Panics
/// If the engine fails.
pub(crate) fn run<R: Reopen>(location: &dyn Fn() -> R) {
    scans_respect_order_and_limits(&location());
    seek_finds_the_lowest_key_across_runs(&location());
    later_run_overwrites_and_deletes(&location());
    unsorted_run_is_rejected_atomically(&location());
    views_do_not_see_later_runs(&location());
    keyspaces_are_isolated_and_can_be_dropped(&location());
    data_survives_reopening(&location());
    keyspace_recreated_after_reopening_survives(&location());
    large_and_empty_values_round_trip(&location());
    low_priority_ingestion_is_durable(&location());
    compaction_does_not_change_reads(&location());
}

fn row(key: &str, value: &str) -> RunRow {
    (Bytes::copy_from_slice(key.as_bytes()), Some(Bytes::copy_from_slice(value.as_bytes())))
}

fn removal(key: &str) -> RunRow {
    (Bytes::copy_from_slice(key.as_bytes()), None)
}

fn ingest(keyspace: &dyn Keyspace, rows: Vec<RunRow>) {
    keyspace.ingest(&mut rows.into_iter()).expect("ingests");
}

fn keys(view: &dyn KeyspaceView, scan: Scan<'_>) -> Vec<String> {
    let text = |key: Bytes| String::from_utf8(key.to_vec()).expect("ASCII");
    let rows: Vec<String> = view.scan(scan).expect("scans").into_iter().map(|(key, _)| text(key)).collect();
    if scan.bytes_max == usize::MAX {
        let keys_only: Vec<String> = view.scan_keys(scan).expect("scans").into_iter().map(text).collect();
        assert_eq!(keys_only, rows, "scan_keys agrees with scan");
    }
    rows
}

fn get(view: &dyn KeyspaceView, key: &str) -> Option<String> {
    let value = view.get(key.as_bytes()).expect("reads")?;
    Some(String::from_utf8(value.to_vec()).expect("ASCII"))
}

fn scans_respect_order_and_limits(location: &impl Reopen) {
    let engine = location.open();
    let keyspace = engine.open("t").expect("opens");
    ingest(&*keyspace, vec![row("a", "1"), row("c", "3"), row("e", "5")]);
    ingest(&*keyspace, vec![row("b", "2"), row("d", "4")]);
    let up = |from: &'static str, to: &'static str, rows| Scan::ascending(from.as_bytes(), to.as_bytes(), rows, usize::MAX);
    let down = |from: &'static str, to: &'static str, rows| Scan::descending(from.as_bytes(), to.as_bytes(), rows, usize::MAX);
    assert_eq!(keys(&*keyspace, up("a", "z", 9)), ["a", "b", "c", "d", "e"]);
    assert_eq!(keys(&*keyspace, up("b", "d", 9)), ["b", "c"], "the end is exclusive");
    assert_eq!(keys(&*keyspace, up("a", "z", 2)), ["a", "b"]);
    assert_eq!(keys(&*keyspace, down("a", "z", 9)), ["e", "d", "c", "b", "a"]);
    assert_eq!(keys(&*keyspace, down("b", "d", 1)), ["c"]);
    assert_eq!(keys(&*keyspace, Scan::ascending(b"a", b"z", 9, 1)), ["a"], "at least one row");
    assert_eq!(keys(&*keyspace, Scan::ascending(b"a", b"z", 9, 3)), ["a", "b"]);
    assert!(keys(&*keyspace, up("z", "a", 9)).is_empty());
    assert!(keys(&*keyspace, up("a", "a", 9)).is_empty());
}

fn seek_finds_the_lowest_key_across_runs(location: &impl Reopen) {
    let engine = location.open();
    let keyspace = engine.open("t").expect("opens");
    ingest(&*keyspace, vec![row("b", "1"), row("g", "3")]);
    ingest(&*keyspace, vec![row("d", "2"), row("i", "4")]);
    let seek = |from: &str, to: &str| keyspace.seek(from.as_bytes(), to.as_bytes()).expect("seeks");
    for (from, lowest) in [("a", "b"), ("b", "b"), ("c", "d"), ("e", "g"), ("h", "i")] {
        assert_eq!(seek(from, "z"), Some(Bytes::from_static(lowest.as_bytes())));
    }
    for (from, to) in [("e", "g"), ("j", "z"), ("b", "b"), ("z", "a")] {
        assert_eq!(seek(from, to), None, "from {from} to {to}");
    }
}

fn later_run_overwrites_and_deletes(location: &impl Reopen) {
    let engine = location.open();
    let keyspace = engine.open("t").expect("opens");
    ingest(&*keyspace, vec![row("a", "1"), row("b", "1"), row("c", "1")]);
    ingest(&*keyspace, vec![row("a", "2"), removal("b"), removal("never")]);
    assert_eq!(get(&*keyspace, "a").as_deref(), Some("2"));
    assert_eq!(get(&*keyspace, "b"), None);
    assert_eq!(get(&*keyspace, "c").as_deref(), Some("1"));
    assert_eq!(keys(&*keyspace, Scan::ascending(b"a", b"z", 9, usize::MAX)), ["a", "c"]);
    ingest(&*keyspace, vec![row("b", "3")]);
    assert_eq!(get(&*keyspace, "b").as_deref(), Some("3"));
    ingest(&*keyspace, Vec::new());
    assert_eq!(get(&*keyspace, "b").as_deref(), Some("3"));
}

fn unsorted_run_is_rejected_atomically(location: &impl Reopen) {
    let engine = location.open();
    let keyspace = engine.open("t").expect("opens");
    ingest(&*keyspace, vec![row("a", "1")]);
    for rows in [vec![row("c", "2"), row("b", "2")], vec![row("c", "2"), row("c", "3")]] {
        let refused = keyspace.ingest(&mut rows.into_iter());
        assert!(matches!(refused, Err(EngineError::Unsorted { row: 1 })), "{refused:?}");
        assert_eq!(keys(&*keyspace, Scan::ascending(b"a", b"z", 9, usize::MAX)), ["a"]);
    }
    ingest(&*keyspace, vec![row("b", "4")]);
    assert_eq!(get(&*keyspace, "b").as_deref(), Some("4"));
}

/// The run spans many write-back chunks, so that some have left the page cache when it ends.
fn low_priority_ingestion_is_durable(location: &impl Reopen) {
    let rows: Vec<(Bytes, Bytes)> = (0..200).map(|number| (vec![b'k', number].into(), vec![number; 10_000].into())).collect();
    let mut run = rows.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
    location.open().open("t").expect("opens").ingest_with(IoPriority::Low, &mut run).expect("ingests");
    let engine = location.open();
    let found = engine.open("t").expect("opens").scan(Scan::ascending(b"k", b"l", usize::MAX, usize::MAX));
    assert!(found.expect("scans") == rows);
}

fn views_do_not_see_later_runs(location: &impl Reopen) {
    let engine = location.open();
    let keyspace = engine.open("t").expect("opens");
    ingest(&*keyspace, vec![row("a", "1"), row("b", "1")]);
    let view = keyspace.view();
    ingest(&*keyspace, vec![removal("a"), row("b", "2"), row("c", "2")]);
    assert!(matches!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done | CompactionOutcome::Busy)));
    assert_eq!(get(&*view, "a").as_deref(), Some("1"));
    assert_eq!(get(&*view, "b").as_deref(), Some("1"));
    assert_eq!(keys(&*view, Scan::ascending(b"a", b"z", 9, usize::MAX)), ["a", "b"]);
    assert_eq!(keys(&*keyspace, Scan::ascending(b"a", b"z", 9, usize::MAX)), ["b", "c"]);
}

fn keyspaces_are_isolated_and_can_be_dropped(location: &impl Reopen) {
    let engine = location.open();
    let (one, other) = (engine.open("shard-1").expect("opens"), engine.open("shard-10").expect("opens"));
    ingest(&*one, vec![row("a", "1")]);
    ingest(&*other, vec![row("a", "2")]);
    assert_eq!(get(&*one, "a").as_deref(), Some("1"));
    assert_eq!(engine.keyspaces().expect("lists"), ["shard-1", "shard-10"]);
    engine.drop_keyspace("shard-1").expect("drops");
    engine.drop_keyspace("never").expect("a missing keyspace is not an error");
    assert_eq!(get(&*one, "a").as_deref(), Some("1"), "an open handle keeps working");
    assert_eq!(engine.keyspaces().expect("lists"), ["shard-10"]);
    drop(one);
    let again = engine.open("shard-1").expect("opens");
    assert_eq!(get(&*again, "a"), None, "a recreated keyspace is empty");
    assert_eq!(get(&*other, "a").as_deref(), Some("2"));
}

fn data_survives_reopening(location: &impl Reopen) {
    for round in 0..4u32 {
        let engine = location.open();
        assert_eq!(engine.keyspaces().expect("lists").len(), usize::from(round > 0));
        let keyspace = engine.open("t").expect("opens");
        for before in 0..round {
            assert_eq!(get(&*keyspace, &format!("k{before}")).as_deref(), Some("1"));
        }
        assert_eq!(get(&*keyspace, "last"), round.checked_sub(1).map(|before| before.to_string()), "the newest wins");
        ingest(&*keyspace, vec![row(&format!("k{round}"), "1"), row("last", &round.to_string())]);
    }
}

fn keyspace_recreated_after_reopening_survives(location: &impl Reopen) {
    {
        let engine = location.open();
        ingest(&*engine.open("kept").expect("opens"), vec![row("a", "1")]);
        let dropped = engine.open("again").expect("opens");
        for round in 0..40 {
            ingest(&*dropped, vec![row("a", &round.to_string())]);
        }
        engine.drop_keyspace("again").expect("drops");
    }
    {
        let engine = location.open();
        ingest(&*engine.open("again").expect("opens"), vec![row("a", "new")]);
        // An engine may compact its keyspace list here.
        engine.open("later").expect("opens");
    }
    let engine = location.open();
    assert_eq!(engine.keyspaces().expect("lists"), ["again", "kept", "later"]);
    assert_eq!(get(&*engine.open("again").expect("opens"), "a").as_deref(), Some("new"));
}

fn large_and_empty_values_round_trip(location: &impl Reopen) {
    let values = [0, 1, 511, 512, 100_000, 4 << 20].map(|length| Bytes::from(vec![b'v'; length]));
    {
        let engine = location.open();
        let keyspace = engine.open("t").expect("opens");
        let rows = values.iter().enumerate().map(|(index, value)| (Bytes::from(format!("k{index}")), Some(value.clone())));
        ingest(&*keyspace, rows.collect());
    }
    let engine = location.open();
    let keyspace = engine.open("t").expect("opens");
    for (index, value) in values.iter().enumerate() {
        assert_eq!(keyspace.get(format!("k{index}").as_bytes()).expect("reads").as_ref(), Some(value));
        assert_eq!(keyspace.value_bytes(format!("k{index}").as_bytes()), Ok(Some(value.len() as u64)));
    }
    assert_eq!(keyspace.value_bytes(b"k"), Ok(None));
    let rows = keyspace.scan(Scan::ascending(b"k", b"l", 99, usize::MAX)).expect("scans");
    assert_eq!(rows.into_iter().map(|(_, value)| value).collect::<Vec<_>>(), values);
}

fn compaction_does_not_change_reads(location: &impl Reopen) {
    let engine = location.open();
    let keyspace = engine.open("t").expect("opens");
    let key = |number: u32| format!("k{number:04}");
    for round in 0..6 {
        let rows = (0..200).filter(|number| number % (round + 1) == 0);
        let change =
            |number| if (number + round) % 3 == 0 { removal(&key(number)) } else { row(&key(number), &format!("{round}")) };
        ingest(&*keyspace, rows.map(change).collect());
    }
    let all = || keyspace.scan(Scan::ascending(b"k", b"l", 999, usize::MAX)).expect("scans");
    let before = all();
    assert_eq!(keyspace.compact(&|| true), Ok(CompactionOutcome::Done));
    assert_eq!(all(), before);
    assert_eq!(keyspace.gc_blobs(&|| true), Ok(CompactionOutcome::Done));
    assert_eq!(all(), before);
    assert!(!before.is_empty());
}
