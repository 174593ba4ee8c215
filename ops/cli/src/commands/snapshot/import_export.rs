//! `cairn snapshot export` and `import`: snapshots as JSON Lines. Actors that delete events covered by their snapshots need this
//! file in addition to the event export.
//!
//! Invariants
//! - If a journal has snapshots throughout the export, at least one is exported: the newest at the time the journal is read.
//! - Event lines and snapshot lines cannot be confused: `timestamp` is required here and rejected there.
//! - An import checks all lines, and compares them with the cluster, before it saves any.

use std::collections::HashSet;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use anyhow::Context;
use cairn_client::internals::{load_small_snapshot, with_audited_saves};
use cairn_client::{Cairn, Error, Journal, Listing, NewSnapshot, Snapshot};
use cairn_machine::limits::SNAPSHOT_BYTES_MAX;
use cairn_machine::{Criteria, Event, PersistenceId, SequenceNumber, check_event, check_size};
use futures::future::{join_all, ready};
use futures::stream::TryChunksError;
use futures::{Stream, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncBufRead;

use crate::atomic_file;
use crate::client::cluster::connect_for_upload;
use crate::client::source::Source;
use crate::commands::journal::FromNode;
use crate::commands::journal::import_export::check_complete;
use crate::global_options::GlobalOptions;
use crate::import::snapshots::{self, Found};
use crate::import::{self, ImportSettings, Input, InputDeletion, Observer, key_of};
use crate::jsonl::fields::{self, Integer, Kind};
use crate::jsonl::format::{LineError, PayloadText};
use crate::jsonl::input_file::{self, InputFile};
use crate::jsonl::input_lines::InputLines;
use crate::jsonl::output_file;
use crate::output::escape_json;

/// Footer of `cairn snapshot import --help`.
pub(super) const FORMAT: &str = r#"Each line is a snapshot, and `metadata` is optional:

{"persistence_id":"a|1","sequence_number":100,"timestamp":1388326658000,"payload":{"serializer_id":4202,"manifest":"state#1","base64":"eyJjZW50cyI6NX0="}}

The import is safe to repeat, but restores snapshots that were deleted since.
See ops/docs/import-export.md."#;

/// Journals whose small snapshots an export loads concurrently.
const JOURNALS_AHEAD: usize = 128;
/// The most such loads for one journal. Each returns up to 128 KiB.
const LOADS_AHEAD: usize = 4;
/// Maximum record length in bytes: the largest snapshot in base64, plus a margin for the other fields.
const LINE_BYTES_MAX: u64 = SNAPSHOT_BYTES_MAX / 2 * 3;

#[derive(Serialize)]
struct Text {
    persistence_id: String,
    sequence_number: u64,
    timestamp: i64,
    payload: PayloadText,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<PayloadText>,
}

/// The fields of a snapshot, and of the line that exports before version 0.3 have for a fully deleted journal. A table that holds both has `null` in the fields of the other kind.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct InputText {
    persistence_id: String,
    sequence_number: Option<Integer<u64>>,
    timestamp: Option<Integer<i64>>,
    payload: Option<PayloadText>,
    metadata: Option<PayloadText>,
    deleted_to: Option<Integer<u64>>,
}

/// The content of one line.
enum ParsedLine {
    Snapshot(NewSnapshot),
    EmptiedTo(SequenceNumber),
}

/// The totals of an import. The names are a stable interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
struct Counts {
    /// Stored or already present.
    snapshots: u64,
    stored: u64,
    already_present: u64,
    /// Those among `stored` that overwrote a different snapshot.
    replaced: u64,
    /// In a journal that has a different snapshot at one of their numbers.
    skipped_for_different_snapshot: u64,
    emptied_journals: u64,
    incomplete_journals: u64,
    dry_run: bool,
}

#[derive(Serialize)]
struct ExportedView {
    snapshots: u64,
    file: String,
}

/// Runs `cairn snapshot export`.
pub(super) async fn export_file(file: &Path, prefix: &str, from: &FromNode, options: &GlobalOptions) -> anyhow::Result<()> {
    // Open the file first, because connecting may take until the deadline.
    let to = atomic_file::open(file)?;
    let source = from.source(options).await?;
    let exported = output_file::write(to, file, "snapshots", async |out, parsed| export(&source, prefix, out, parsed).await);
    let Some(snapshots) = exported.await? else { return Ok(()) };
    options.output.record(&ExportedView { snapshots, file: file.display().to_string() })
}

/// Writes the snapshots of all journals that match `prefix`, newest first within each journal.
async fn export(source: &Source, prefix: &str, out: impl Write, progress: impl Fn(u64)) -> anyhow::Result<u64> {
    let (mut out, mut count) = (BufWriter::new(out), 0);
    let mut groups = source.journals(prefix).into_stream().try_chunks(JOURNALS_AHEAD);
    while let Some(listings) = groups.try_next().await.map_err(|TryChunksError(_, error)| error)? {
        // No load is in flight while lines are written, because it could time out on a slow output.
        let journals = Vec::from_iter(listings.into_iter().map(|listing| (source.journal(&listing.persistence_id), listing)));
        let loaded = join_all(journals.iter().map(|(journal, listing)| load_ahead(journal, listing))).await;
        for ((journal, listing), loaded) in journals.iter().zip(loaded) {
            export_journal(journal, listing, loaded?, &mut out, &mut count, &progress).await?;
        }
    }
    out.flush()?;
    Ok(count)
}

/// The results of a journal's first loads, newest first, as far as the snapshots are small. `None` is the end.
async fn load_ahead(journal: &Journal, listing: &Listing) -> Result<Vec<Option<Snapshot>>, Error> {
    let (mut loaded, mut next) = (Vec::new(), (listing.snapshots > 0).then_some(SequenceNumber::MAX));
    while let Some(number) = next.filter(|_| loaded.len() < LOADS_AHEAD)
        && let Some(found) = load_small_snapshot(journal, up_to(number)).await?
    {
        next = found.as_ref().and_then(below);
        loaded.push(found);
    }
    Ok(loaded)
}

fn up_to(sequence_number_max: SequenceNumber) -> Criteria {
    Criteria { sequence_number_max, ..Criteria::LATEST }
}

fn below(snapshot: &Snapshot) -> Option<SequenceNumber> {
    snapshot.info.sequence_number.0.checked_sub(1).map(SequenceNumber)
}

/// Writes the lines of one journal, which may have changed since it was listed. `loaded` comes from [`load_ahead`].
async fn export_journal(
    journal: &Journal,
    listing: &Listing,
    loaded: Vec<Option<Snapshot>>,
    out: &mut impl Write,
    count: &mut u64,
    progress: impl Fn(u64),
) -> anyhow::Result<()> {
    let mut loaded = loaded.into_iter();
    let mut load = async |number| match loaded.next() {
        Some(found) => Ok(found),
        None => journal.load_snapshot(up_to(number)).await,
    };
    let mut next = if listing.snapshots > 0 { load(SequenceNumber::MAX).await? } else { None };
    while let Some(snapshot) = next.take() {
        let below = below(&snapshot);
        write_line(out, &Text::from(snapshot))?;
        *count += 1;
        progress(*count);
        if let Some(below) = below {
            next = load(below).await?;
        }
    }
    Ok(())
}

fn write_line(out: &mut impl Write, text: &impl Serialize) -> io::Result<()> {
    writeln!(out, "{}", escape_json(&serde_json::to_string(text)?))
}

impl From<Snapshot> for Text {
    fn from(snapshot: Snapshot) -> Self {
        let info = &snapshot.info;
        Self {
            persistence_id: info.persistence_id.as_str().to_owned(),
            sequence_number: info.sequence_number.0,
            timestamp: info.timestamp,
            metadata: info.metadata.as_ref().map(PayloadText::encode),
            payload: PayloadText::encode(&snapshot.into()),
        }
    }
}

/// Runs `cairn snapshot import`. Stores the client in `connected`, so that the caller can wait for aborted uploads.
pub(super) async fn import_file(
    path: &Path,
    replaces: bool,
    is_dry_run: bool,
    options: &GlobalOptions,
    connected: &mut Option<Cairn>,
) -> anyhow::Result<()> {
    // Open the file first, because connecting may take until the deadline.
    let mut file = InputFile::open(path).await?;
    let cairn = connected.insert(connect_for_upload(options).await?);
    let counts = import(&mut file, cairn, replaces, is_dry_run).await.map_err(|error| input_file::stopped(path, error))?;
    let printed = options.output.record(&counts);
    check_complete(counts.incomplete_journals, is_dry_run)?;
    printed
}

fn lines(text: impl AsyncBufRead + Unpin) -> impl Stream<Item = anyhow::Result<(u64, (PersistenceId, ParsedLine))>> {
    stream::try_unfold(InputLines::new(text, LINE_BYTES_MAX), |mut lines| async {
        Ok(lines.next(parse).await?.map(|line| (line, lines)))
    })
}

/// The snapshots with their lines. Counts the other lines in `emptied`.
fn snapshots_in(
    text: impl AsyncBufRead + Unpin,
    emptied: &mut u64,
) -> impl Stream<Item = anyhow::Result<((u64, PersistenceId), NewSnapshot)>> {
    lines(text).try_filter_map(|(line, (persistence_id, parsed))| {
        *emptied += u64::from(matches!(parsed, ParsedLine::EmptiedTo(_)));
        ready(Ok(if let ParsedLine::Snapshot(snapshot) = parsed { Some(((line, persistence_id), snapshot)) } else { None }))
    })
}

/// Imports every line of `file`. Unless it `replaces`, a journal with a different snapshot gets none.
async fn import(file: &mut InputFile, cairn: &Cairn, replaces: bool, is_dry_run: bool) -> anyhow::Result<Counts> {
    let (mut counts, mut is_present, mut left_alone) = (Counts::default(), Vec::new(), HashSet::new());
    let checked = file.read("check", async |text, bar| {
        let compare = async |(_, id): (u64, PersistenceId), snapshot: NewSnapshot| {
            Ok((snapshots::compare(&cairn.journal_of(id.clone()), &snapshot).await?, id, snapshot.sequence_number))
        };
        let record = |(found, id, number): (Found, PersistenceId, SequenceNumber)| {
            is_present.push(found == Found::Same);
            counts.replaced += u64::from(found == Found::Different && replaces);
            if found == Found::Different && !replaces && left_alone.insert(key_of(&id)) {
                let why = format!(
                    "the cluster has a different snapshot at {number}, so the journal is left alone; --replace overwrites it"
                );
                bar.incomplete(&id, &why);
            }
        };
        snapshots::for_each(snapshots_in(text, &mut counts.emptied_journals), compare, record).await
    });
    checked.await.context("nothing was stored")?;
    counts.incomplete_journals = left_alone.len() as u64;
    if counts.emptied_journals > 0 {
        let emptied = file.read("delete", async |text, bar| {
            let deletions = lines(text).try_filter_map(|(_, (persistence_id, parsed))| {
                ready(Ok(match parsed {
                    ParsedLine::EmptiedTo(to) if !left_alone.contains(&key_of(&persistence_id)) => {
                        Some(Input::Deletion(InputDeletion::new(persistence_id, to, SequenceNumber(0))))
                    }
                    _ => None,
                }))
            });
            let settings = ImportSettings { audits_deletions: true, is_dry_run, ..ImportSettings::new() };
            import::import(deletions, cairn, &settings, bar).await
        });
        counts.incomplete_journals += emptied.await?.incomplete_journals;
    }
    let saved = file.read("import", async |text, _| {
        let (mut is_present, mut emptied) = (is_present.into_iter(), 0);
        let new = snapshots_in(text, &mut emptied).try_filter(|((_, id), _)| {
            let (is_present, is_left_alone) = (is_present.next() == Some(true), left_alone.contains(&key_of(id)));
            counts.already_present += u64::from(is_present);
            counts.skipped_for_different_snapshot += u64::from(!is_present && is_left_alone);
            ready(!is_present && !is_left_alone)
        });
        let save = async |(line, id): (u64, PersistenceId), snapshot| {
            if !is_dry_run {
                let journal = cairn.journal_of(id.clone());
                let saved = if replaces { with_audited_saves(journal) } else { journal }.save_snapshot(snapshot).await;
                saved.with_context(|| format!("store line {line}, of {id:?}"))?;
            }
            Ok(())
        };
        snapshots::for_each(new, save, |()| counts.stored += 1).await
    });
    saved.await?;
    Ok(Counts { snapshots: counts.stored + counts.already_present, dry_run: is_dry_run, ..counts })
}

fn parse(line: &str) -> Result<(PersistenceId, ParsedLine), LineError> {
    fields::parse(line).and_then(InputText::content).map_err(|error| fields::explain(line, Kind::Snapshot, error))
}

impl InputText {
    fn content(self) -> Result<(PersistenceId, ParsedLine), LineError> {
        let content = match self {
            Self {
                deleted_to: Some(Integer(number)),
                sequence_number: None,
                timestamp: None,
                payload: None,
                metadata: None,
                ..
            } => ParsedLine::EmptiedTo(SequenceNumber(number)),
            Self { deleted_to: Some(_), .. } => return Err(LineError::SnapshotAndDeletion),
            Self { sequence_number, timestamp, payload, metadata, .. } => ParsedLine::Snapshot(NewSnapshot {
                sequence_number: SequenceNumber(sequence_number.ok_or(LineError::Missing("sequence_number"))?.0),
                timestamp: Some(timestamp.ok_or(LineError::Missing("timestamp"))?.0),
                payload: payload.ok_or(LineError::Missing("payload"))?.decode("payload")?,
                metadata: metadata.map(|metadata| metadata.decode("metadata")).transpose()?,
            }),
        };
        if let ParsedLine::Snapshot(NewSnapshot { payload, metadata, .. }) = &content {
            // The limits of manifests and metadata are those of an event.
            check_event(&Event { payload: payload.clone(), metadata: metadata.clone(), ..Event::default() })?;
            check_size("bytes of a snapshot", payload.bytes.len(), SNAPSHOT_BYTES_MAX as usize)?;
        }
        Ok((PersistenceId::new(&*self.persistence_id)?, content))
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::{Fault, MemoryCairn};
    use cairn_machine::Payload;

    use super::*;
    use crate::error::exit_of;
    use crate::exit::Exit;
    use crate::jsonl::format::Line;

    fn example() -> &'static str {
        FORMAT.lines().find(|line| line.starts_with('{')).expect("the help has an example")
    }

    async fn imported(text: impl AsRef<[u8]>, cairn: &Cairn, replaces: bool) -> anyhow::Result<Counts> {
        let saved = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&saved, text).expect("is written");
        import(&mut InputFile::open(saved.path()).await.expect("opens"), cairn, replaces, false).await
    }

    async fn exported(cairn: &Cairn, prefix: &str) -> Vec<u8> {
        let mut lines = Vec::new();
        export(&Source::cluster(cairn.clone()), prefix, &mut lines, |_| {}).await.expect("is exported");
        lines
    }

    #[tokio::test]
    async fn snapshots_survive_export_and_repeated_import() {
        let (from, to) = (MemoryCairn::new().client(), MemoryCairn::new().client());
        let payload = |bytes| Payload { serializer_id: 7, manifest: "state#1".to_owned(), bytes: vec![1; bytes].into() };
        let saved = [("a", 0, 0), ("a", 5, 3), ("a", 9, 600_000), ("b", 1, 10)].map(|(name, number, bytes)| {
            let metadata = (number == 5).then(|| payload(2));
            (
                name,
                NewSnapshot { sequence_number: SequenceNumber(number), payload: payload(bytes), metadata, timestamp: Some(-4) },
            )
        });
        for (name, snapshot) in &saved {
            from.journal(*name).expect("a valid id").save_snapshot(snapshot.clone()).await.expect("is saved");
        }
        let lines = exported(&from, "").await;
        for expected in [(4, 0), (0, 4)] {
            let counts = imported(&lines, &to, false).await.expect("is imported");
            assert_eq!((counts.stored, counts.already_present), expected);
        }
        for (name, snapshot) in saved {
            let criteria = Criteria { sequence_number_max: snapshot.sequence_number, ..Criteria::LATEST };
            let there = to.journal(name).expect("a valid id").load_snapshot(criteria).await;
            let there = there.expect("is read").expect("exists");
            let info = there.info.clone();
            assert_eq!((info.sequence_number, info.timestamp, info.metadata), (snapshot.sequence_number, -4, snapshot.metadata));
            assert_eq!(Payload::from(there), snapshot.payload);
        }
        assert!(exported(&to, "").await == lines);
        assert_eq!(exported(&to, "b").await.split_inclusive(|byte| *byte == b'\n').count(), 1);
    }

    #[tokio::test]
    async fn only_a_few_small_snapshots_are_loaded_ahead_and_all_are_exported() {
        let cairn = MemoryCairn::new().client();
        for (name, sizes, ahead) in [("few", &[1, 1][..], 3), ("large", &[1, 200_000, 1], 1), ("many", &[1; 9], LOADS_AHEAD)] {
            let journal = cairn.journal(name).expect("a valid id");
            for (number, bytes) in (1..).zip(sizes) {
                let payload = Payload { bytes: vec![1; *bytes].into(), ..Payload::default() };
                let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), payload, ..NewSnapshot::default() };
                journal.save_snapshot(snapshot).await.expect("is saved");
            }
            let listing = cairn.journals(name).next().await.expect("is read").expect("it has snapshots");
            assert_eq!(load_ahead(&journal, &listing).await.expect("is read").len(), ahead, "{name}");
            let local = journal.with_freshness(cairn_client::Freshness::Local);
            assert!(load_ahead(&local, &listing).await.expect("is read").is_empty(), "an inline load would need the leader");
            assert_eq!(exported(&cairn, name).await.split_inclusive(|byte| *byte == b'\n').count(), sizes.len(), "{name}");
        }
    }

    #[tokio::test]
    async fn emptied_journal_of_an_old_export_keeps_its_number_and_existing_events_are_kept() {
        let cairn = MemoryCairn::new().client();
        cairn.journal("shared").expect("a valid id").claim().await.expect("is claimed").append("own").await.expect("is stored");
        let lines = r#"{"persistence_id":"emptied","deleted_to":3} {"persistence_id":"shared","deleted_to":3}"#;
        for _ in 0..2 {
            assert_eq!(imported(lines, &cairn, false).await.expect("is imported").incomplete_journals, 1);
            for (name, expected) in [("emptied", (3, 3)), ("shared", (1, 0))] {
                let known = cairn.journal(name).expect("a valid id").highest().await.expect("is read");
                assert_eq!((known.highest.0, known.removed_to.0), expected, "{name}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn emptied_journal_shows_no_event_even_if_the_import_stops_after_one_command() {
        let (cluster, mut faults) = (MemoryCairn::new(), [Fault::LoseAnswer].into_iter());
        cluster.inject(move |_| faults.next().unwrap_or(Fault::LoseRequest));
        let cairn = cluster.client();
        imported(r#"{"persistence_id":"a","deleted_to":3}"#, &cairn, false).await.expect_err("the cluster stops responding");
        let known = cairn.journal("a").expect("a valid id").highest().await.expect("is read");
        assert_eq!((known.highest.0, known.removed_to.0), (3, 3));
    }

    #[tokio::test]
    async fn journal_with_a_different_snapshot_gets_none_unless_replacing() {
        let (cairn, own) = (MemoryCairn::new().client(), format!("{}\n", example()));
        imported(&own, &cairn, false).await.expect("is imported");
        let (newer, different) = (own.replace(":100,", ":200,"), own.replace("state#1", "state#2"));
        let other = [&*newer, &different, &own.replace("a|1", "b|1")].concat();
        let counts = imported(&other, &cairn, false).await.expect("the other journal is imported");
        assert_eq!((counts.stored, counts.skipped_for_different_snapshot, counts.incomplete_journals), (1, 2, 1));
        assert_eq!(exported(&cairn, "a").await, own.as_bytes());
        assert_eq!(imported(&other, &cairn, true).await.expect("is imported").stored, 2);
        assert_eq!(exported(&cairn, "").await, other.as_bytes());
    }

    #[tokio::test]
    async fn event_line_is_reported_before_any_snapshot_is_saved() {
        let cairn = MemoryCairn::new().client();
        let event = r#"{"persistence_id":"b","sequence_number":1,"payload":{"serializer_id":1,"base64":""}}"#;
        Line::parse(event).expect("it is an event");
        let error = imported(format!("{}\n\n{event}\n", example()), &cairn, false).await.expect_err("it is not a snapshot");
        assert_eq!(exit_of(&error), Exit::Input);
        assert!(format!("{error:#}").contains("line 3: missing field `timestamp`"), "{error}");
        assert_eq!(exported(&cairn, "").await, b"");
    }

    #[tokio::test]
    async fn array_with_nulls_and_numbers_as_text_is_imported() {
        let cairn = MemoryCairn::new().client();
        let text = r#"[
            {"persistence_id": "a|1", "sequence_number": "100", "timestamp": 1388326658000.0, "metadata": null, "deleted_to": null,
             "payload": {"serializer_id": "4202", "manifest": "state#1", "base64": "eyJjZW50cyI6NX0"}},
            {"persistence_id": "b|1", "sequence_number": null, "timestamp": null, "payload": null, "deleted_to": "100"}
        ]"#;
        imported(text, &cairn, false).await.expect("is imported");
        let expected: String = FORMAT.split_inclusive('\n').filter(|line| line.starts_with('{')).collect();
        assert_eq!(exported(&cairn, "").await, expected.as_bytes());
        let both = parse(r#"{"persistence_id":"a","sequence_number":1,"deleted_to":1}"#);
        assert!(matches!(both, Err(LineError::SnapshotAndDeletion)));
    }

    #[test]
    fn snapshot_line_does_not_parse_as_an_event() {
        Line::parse(example()).expect_err("it has a timestamp");
    }
}
