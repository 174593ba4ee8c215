//! Data-driven golden tests: scripts of commands and queries with their expected output, in `testdata/*.txt`.
//!
//! A file consists of paragraphs. Each has input lines, whose commands form one batch, then `----`, then the replies and every
//! journal head that changed. Set `CAIRN_REWRITE=1` to regenerate the output, and review the diff before committing it.

use std::fmt::Write as _;
use std::path::Path;

use cairn_machine::{Batch, Command, MemoryStore, PersistenceId, SequenceNumber, Timestamp, View};

use crate::describe;
use crate::script::{Line, Query, parse};

const SEPARATOR: &str = "----";

#[test]
fn golden_scripts_produce_their_recorded_output() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let is_rewriting = std::env::var_os("CAIRN_REWRITE").is_some();
    let mut files: Vec<_> =
        std::fs::read_dir(dir).expect("testdata is there").map(|entry| entry.expect("readable").path()).collect();
    files.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
    files.sort();
    assert!(files.len() >= 10, "golden files are missing: {files:?}");
    for path in files {
        let expected = std::fs::read_to_string(&path).expect("readable");
        let actual = run_script(&expected);
        if is_rewriting {
            std::fs::write(&path, actual).expect("writable");
        } else {
            assert!(actual == expected, "{} differs from the actual output:\n{}", path.display(), difference(&expected, &actual));
        }
    }
}

/// Runs a script and returns it with the current output.
fn run_script(expected: &str) -> String {
    let mut replicas = Replicas::default();
    let mut actual = String::new();
    for paragraph in expected.trim_end().split("\n\n") {
        let input = paragraph.split(&format!("\n{SEPARATOR}")).next().expect("a split has a first part");
        let lines: Vec<&str> = input.lines().filter(|line| !line.starts_with('#')).collect();
        if !actual.is_empty() {
            actual.push('\n');
        }
        writeln!(actual, "{input}").expect("writing to a String cannot fail");
        if !lines.is_empty() {
            writeln!(actual, "{SEPARATOR}\n{}", replicas.execute(&lines).join("\n")).expect("writing to a String cannot fail");
        }
    }
    actual
}

/// Two replicas of one shard. The second applies each batch after an encoding round trip.
struct Replicas {
    store: MemoryStore,
    replica: MemoryStore,
    moment: Timestamp,
}

impl Default for Replicas {
    fn default() -> Self {
        Self { store: MemoryStore::new(), replica: MemoryStore::new(), moment: Timestamp(1_000_000) }
    }
}

impl Replicas {
    fn execute(&mut self, lines: &[&str]) -> Vec<String> {
        let mut commands = Vec::new();
        let mut output = Vec::new();
        for line in lines {
            match parse(line) {
                Line::Time(moment) => {
                    self.moment = Timestamp(moment);
                    output.push(format!("time is {moment}"));
                }
                Line::Command(command) => {
                    command.check().unwrap_or_else(|invalid| panic!("{line}: {invalid}"));
                    commands.push(*command);
                }
                Line::Query(query) => output.extend(self.run_query(&query)),
            }
        }
        if !commands.is_empty() {
            output.extend(self.apply(commands));
        }
        output
    }

    fn apply(&mut self, commands: Vec<Command>) -> Vec<String> {
        let mut names: Vec<PersistenceId> = commands.iter().map(|command| command.persistence_id().clone()).collect();
        names.sort();
        names.dedup();
        let before = self.store.clone();
        let batch = Batch { moment: self.moment, commands };
        let replies = self.store.apply(&batch);
        let decoded = Batch::decode(&batch.encode()).expect("what was encoded decodes");
        assert_eq!(self.replica.apply(&decoded), replies, "both replicas reply the same");
        assert_eq!(self.replica, self.store, "both replicas have the same state");
        let mut output: Vec<String> = replies.iter().map(describe::reply).collect();
        for name in &names {
            match self.store.journal(name) {
                Some(head) if before.journal(name) != Some(head) => output.push(describe::head(name.as_str(), head)),
                _ => {}
            }
        }
        output
    }

    fn run_query(&self, query: &Query) -> Vec<String> {
        let store = &self.store;
        let output: Vec<String> = match query {
            Query::Replay { journal, from, to, limit, with_deleted } => {
                let events = if *with_deleted {
                    store.replay_with_deleted(journal, *from, *to, *limit)
                } else {
                    store.replay(journal, *from, *to, *limit)
                };
                events.expect("stored bodies decode").iter().map(describe::event).collect()
            }
            Query::Positions(from) => {
                let events = store.events_from_position(*from, usize::MAX).expect("stored bodies decode");
                events.iter().map(|(name, event)| format!("{name} {}", describe::event(event))).collect()
            }
            Query::Snapshots(journal) => store.snapshots_of(journal).map(|record| self.snapshot(record)).collect(),
            Query::Load(journal, criteria) => {
                store.latest_snapshot(journal, criteria).map(|record| self.snapshot(record)).into_iter().collect()
            }
            Query::Journals(prefix) => store
                .journals(prefix, None, usize::MAX)
                .iter()
                .map(|journal| describe::head(journal.persistence_id.as_str(), &journal.head))
                .collect(),
            // Replicas on different builds compare this hash, so it may only change with `STATE_MACHINE_VERSION`.
            Query::Chain => vec![format!("{:032x}", store.shard().chain)],
            Query::Uploads => {
                let uploads = store.shard().uploads.iter();
                uploads.map(|(save_id, upload)| describe::upload(save_id.0.as_u128(), upload)).collect()
            }
        };
        if output.is_empty() { vec!["nothing".to_owned()] } else { output }
    }

    fn snapshot(&self, record: &cairn_machine::SnapshotRecord) -> String {
        let bytes = self.store.snapshot_bytes(record).expect("a visible snapshot has all its chunks");
        assert_eq!(bytes.len() as u64, record.bytes_total);
        assert!(record.sequence_number <= SequenceNumber::MAX);
        describe::snapshot(record, &bytes)
    }
}

/// Formats the first line that differs.
fn difference(expected: &str, actual: &str) -> String {
    let mut actual_lines = actual.lines();
    for (index, line) in expected.lines().enumerate() {
        let now = actual_lines.next().unwrap_or("(nothing)");
        if line != now {
            return format!("line {}\n  expected: {line}\n  actual:   {now}", index + 1);
        }
    }
    format!("after the last line\n  actual:   {}", actual_lines.next().unwrap_or("(nothing)"))
}
