//! `cairn snapshot export` and `import`: snapshots as JSON Lines. Actors that delete events covered by their snapshots need this
//! file in addition to the event export.
//!
//! A fully deleted journal has no line in the event export. It gets one here, so that its sequence numbers are not reused.
//!
//! Invariants
//! - If a journal has snapshots throughout the export, at least one is exported: the newest at the time the journal is read.
//! - Event lines and snapshot lines cannot be confused: `timestamp` is required here and rejected there.
//! - An import deletes only its own placeholder events.
//! - An invalid line is reported after all earlier lines are saved.

use std::io::{self, BufWriter, Write};
use std::path::Path;

use anyhow::Context;
use cairn_client::internals::load_small_snapshot;
use cairn_client::{Cairn, Deletion, Error, Journal, Listing, NewSnapshot, Snapshot};
use cairn_machine::limits::SNAPSHOT_BYTES_MAX;
use cairn_machine::{Criteria, Event, PersistenceId, SequenceNumber, WriteOutcome, WriterId};
use futures::future::join_all;
use futures::stream::TryChunksError;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncBufRead;
use tokio::sync::{Notify, Semaphore};

use crate::atomic_file;
use crate::client::cluster::connect_for_upload;
use crate::client::source::Source;
use crate::commands::journal::FromNode;
use crate::global_options::GlobalOptions;
use crate::jsonl::fields::{self, Integer, Kind};
use crate::jsonl::format::{LineError, PayloadText};
use crate::jsonl::import::InputLines;
use crate::jsonl::{input_file, output_file};
use crate::output::{eprint_line, escape_json};

/// Footer of `cairn snapshot import --help`.
pub(super) const FORMAT: &str = r#"Each line is a snapshot (`metadata` is optional) or a fully deleted journal:

{"persistence_id":"a|1","sequence_number":100,"timestamp":1388326658000,"payload":{"serializer_id":4202,"manifest":"state#1","base64":"eyJjZW50cyI6NX0="}}
{"persistence_id":"b|1","deleted_to":100}

Do not start actors or readers until the import succeeds. It is safe to repeat,
but restores snapshots that were deleted since.
See ops/docs/import-export.md."#;

/// Writer id of the placeholder event for a fully deleted journal. It is fixed, so that a second run repeats the same write.
const WRITER: &str = "cairn-import-emptied";

/// Journals whose small snapshots an export loads concurrently.
const JOURNALS_AHEAD: usize = 128;
/// The most such loads for one journal. Each returns up to 128 KiB.
const LOADS_AHEAD: usize = 4;
/// Maximum number of concurrent saves.
const SAVES_IN_FLIGHT_MAX: usize = 32;
/// Maximum total size of concurrent saves. A larger snapshot is saved alone.
const CONCURRENT_SAVE_BYTES_MAX: u32 = 32 * 1024 * 1024;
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

#[derive(Serialize)]
struct EmptiedText {
    persistence_id: String,
    deleted_to: u64,
}

/// The fields of both kinds of line. A table that holds both has `null` in the fields of the other kind.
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

/// Line counts by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
struct Counts {
    snapshots: u64,
    emptied_journals: u64,
}

#[derive(Serialize)]
struct ExportedView {
    #[serde(flatten)]
    counts: Counts,
    file: String,
}

/// Runs `cairn snapshot export`.
pub(super) async fn export_file(file: &Path, prefix: &str, from: &FromNode, options: &GlobalOptions) -> anyhow::Result<()> {
    // Open the file first, because connecting may take until the deadline.
    let to = atomic_file::open(file)?;
    let source = from.source(options).await?;
    let exported = output_file::write(to, file, "snapshots", async |out, parsed| export(&source, prefix, out, parsed).await);
    let Some(counts) = exported.await? else { return Ok(()) };
    options.output.record(&ExportedView { counts, file: file.display().to_string() })
}

/// Writes the snapshots of all journals that match `prefix`, newest first within each journal.
async fn export(source: &Source, prefix: &str, out: impl Write, progress: impl Fn(u64)) -> anyhow::Result<Counts> {
    let (mut out, mut counts) = (BufWriter::new(out), Counts::default());
    let mut groups = source.journals(prefix).into_stream().try_chunks(JOURNALS_AHEAD);
    while let Some(listings) = groups.try_next().await.map_err(|TryChunksError(_, error)| error)? {
        // No load is in flight while lines are written, because it could time out on a slow output.
        let journals = Vec::from_iter(listings.into_iter().map(|listing| (source.journal(&listing.persistence_id), listing)));
        let loaded = join_all(journals.iter().map(|(journal, listing)| load_ahead(journal, listing))).await;
        for ((journal, listing), loaded) in journals.iter().zip(loaded) {
            export_journal(journal, listing, loaded?, &mut out, &mut counts, &progress).await?;
        }
    }
    out.flush()?;
    Ok(counts)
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
    counts: &mut Counts,
    progress: impl Fn(u64),
) -> anyhow::Result<()> {
    let mut loaded = loaded.into_iter();
    let mut load = async |number| match loaded.next() {
        Some(found) => Ok(found),
        None => journal.load_snapshot(up_to(number)).await,
    };
    let mut next = if listing.snapshots > 0 { load(SequenceNumber::MAX).await? } else { None };
    // The snapshots were deleted since the listing, and perhaps the events too. Without a `deleted_to` line, the events exported
    // earlier would be mistaken for the journal's full history.
    let known =
        if listing.snapshots > 0 && next.is_none() { journal.highest_acknowledged().await? } else { listing.known.clone() };
    if known.highest.0 > 0 && known.deleted_to >= known.highest {
        write_line(
            out,
            &EmptiedText { persistence_id: listing.persistence_id.as_str().to_owned(), deleted_to: known.highest.0 },
        )?;
        counts.emptied_journals += 1;
    }
    while let Some(snapshot) = next.take() {
        let below = below(&snapshot);
        write_line(out, &Text::from(snapshot))?;
        counts.snapshots += 1;
        progress(counts.snapshots);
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
pub(super) async fn import_file(file: &Path, options: &GlobalOptions, connected: &mut Option<Cairn>) -> anyhow::Result<()> {
    // Open the file first, because connecting may take until the deadline.
    let (input, bar) = input_file::open(file).await?;
    let cairn = connected.insert(connect_for_upload(options).await.inspect_err(|_| bar.finish_and_clear())?);
    let imported = import(input, cairn).await;
    bar.finish_and_clear();
    options.output.record(&imported.map_err(|error| input_file::stopped(file, error))?)
}

/// Imports every line of `input`.
async fn import(input: impl AsyncBufRead + Unpin, cairn: &Cairn) -> anyhow::Result<Counts> {
    let budget = &Semaphore::new(CONCURRENT_SAVE_BYTES_MAX as usize);
    let admitted = stream::try_unfold(InputLines::new(input, LINE_BYTES_MAX), |mut lines| async move {
        let Some((line, (persistence_id, parsed))) = lines.next(parse).await? else { return anyhow::Ok(None) };
        let bytes = if let ParsedLine::Snapshot(snapshot) = &parsed { snapshot.payload.bytes.len() } else { 0 };
        let permit = budget.acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX).min(CONCURRENT_SAVE_BYTES_MAX)).await;
        Ok(Some(((line, persistence_id, parsed, permit.expect("it is never closed")), lines)))
    });
    let failed = Notify::new();
    let stored = admitted.take_until(failed.notified()).map(|admitted| async move {
        let (line, persistence_id, parsed, _permit) = admitted?;
        let is_snapshot = matches!(parsed, ParsedLine::Snapshot(_));
        let stored = match parsed {
            ParsedLine::Snapshot(snapshot) => cairn.journal_of(persistence_id.clone()).save_snapshot(snapshot).await.map(drop),
            ParsedLine::EmptiedTo(number) => empty_to(cairn, persistence_id.clone(), number).await,
        };
        stored.map(|()| is_snapshot).with_context(|| format!("store line {line}, of {persistence_id:?}"))
    });
    let count = |mut counts: Counts, is_snapshot| {
        *if is_snapshot { &mut counts.snapshots } else { &mut counts.emptied_journals } += 1;
        std::future::ready(Ok(counts))
    };
    let mut stored = std::pin::pin!(stored.buffered(SAVES_IN_FLIGHT_MAX).fuse());
    let counts = stored.by_ref().try_fold(Counts::default(), count).await;
    // After a failure, finish the lines in flight. Canceling one could leave a placeholder event behind.
    failed.notify_one();
    stored.count().await;
    counts
}

/// Sets an empty journal's highest sequence number by writing a placeholder event and deleting it. A journal that has ever had
/// other events rejects the write and is left unchanged.
async fn empty_to(cairn: &Cairn, persistence_id: PersistenceId, sequence_number: SequenceNumber) -> Result<(), Error> {
    let atomic_writes = vec![vec![Event { sequence_number, ..Event::default() }]];
    let (writer, after) = (WriterId::new(WRITER)?, Some(SequenceNumber(0)));
    let write = cairn_client::Write { persistence_id, writer, epoch: None, after, atomic_writes };
    let reply = cairn.write(&write).await?;
    if let [WriteOutcome::Stored { .. }] = reply.outcomes[..] {
        cairn.journal_of(write.persistence_id).delete_to(sequence_number, Deletion::Permanent).await?;
    } else if reply.highest <= sequence_number {
        eprint_line(format_args!(
            "cairn: {:?} already has a history in this cluster (highest sequence number {}) and is left unchanged; in the \
             source, all events up to {sequence_number} are deleted",
            write.persistence_id, reply.highest
        ));
    }
    Ok(())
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
        Ok((PersistenceId::new(&*self.persistence_id)?, content))
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::{Fault, MemoryCairn};
    use cairn_client::v1::{Failure, Reason};
    use cairn_machine::Payload;

    use super::*;
    use crate::error::exit_of;
    use crate::exit::Exit;
    use crate::jsonl::format::Line;

    fn example() -> &'static str {
        FORMAT.lines().find(|line| line.starts_with('{')).expect("the help has an example")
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
        for _ in 0..2 {
            assert_eq!(import(&lines[..], &to).await.expect("is imported"), Counts { snapshots: 4, emptied_journals: 0 });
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
    async fn emptied_journal_keeps_its_number_and_existing_events_are_kept() {
        let (from, to) = (MemoryCairn::new().client(), MemoryCairn::new().client());
        let append = async |cairn: &Cairn, name: &str, count| {
            let mut writer = cairn.journal(name).expect("a valid id").claim().await.expect("the claim succeeds");
            writer.append_all(vec!["an event"; count]).await.expect("they are stored");
            writer.journal().clone()
        };
        for name in ["emptied", "shared"] {
            append(&from, name, 3).await.delete_to(SequenceNumber::MAX, Deletion::Logical).await.expect("they are deleted");
        }
        append(&from, "trimmed", 3).await.delete_to(SequenceNumber(2), Deletion::Logical).await.expect("they are deleted");
        append(&to, "shared", 1).await;
        let lines = exported(&from, "").await;
        for _ in 0..2 {
            assert_eq!(import(&lines[..], &to).await.expect("is imported"), Counts { snapshots: 0, emptied_journals: 2 });
            for (name, expected) in [("emptied", (3, 3)), ("shared", (1, 0))] {
                let known = to.journal(name).expect("a valid id").highest().await.expect("is read");
                assert_eq!((known.highest.0, known.removed_to.0), expected, "{name}");
            }
        }
    }

    #[tokio::test]
    async fn journal_erased_after_listing_is_exported_as_emptied() {
        let cairn = MemoryCairn::new().client();
        import(example().as_bytes(), &cairn).await.expect("is saved");
        let listed = Source::cluster(cairn.clone()).journals("").next().await;
        let listing = listed.expect("is read").expect("it has a snapshot");
        let journal = cairn.journal_of(listing.persistence_id.clone());
        journal.claim().await.expect("the claim succeeds").append("an event").await.expect("is stored");
        journal.delete_to(SequenceNumber::MAX, Deletion::Permanent).await.expect("is deleted");
        journal.delete_snapshots(Criteria::LATEST).await.expect("is deleted");
        let mut counts = Counts::default();
        let loaded = load_ahead(&journal, &listing).await.expect("is read");
        export_journal(&journal, &listing, loaded, &mut io::sink(), &mut counts, drop).await.expect("is exported");
        assert_eq!(counts, Counts { snapshots: 0, emptied_journals: 1 });
    }

    #[tokio::test]
    async fn event_line_is_reported_after_earlier_snapshots_are_saved() {
        let cairn = MemoryCairn::new().client();
        let event = r#"{"persistence_id":"b","sequence_number":1,"payload":{"serializer_id":1,"base64":""}}"#;
        Line::parse(event).expect("it is an event");
        let error = import(format!("{}\n\n{event}\n", example()).as_bytes(), &cairn).await.expect_err("it is not a snapshot");
        assert_eq!(exit_of(&error), Exit::Input);
        assert!(error.to_string().starts_with("line 3: missing field `timestamp`"), "{error}");
        assert_eq!(exported(&cairn, "").await, format!("{}\n", example()).as_bytes());
    }

    #[tokio::test]
    async fn failed_import_leaves_no_placeholder_events() {
        let cluster = MemoryCairn::new();
        // The cluster rejects the line, so the placeholders of later lines are already stored.
        let refusal = Fault::Refuse(Box::new(Failure::new(Reason::ReadOnly, "test")));
        cluster.inject(move |command| if command.persistence_id().as_str() == "200" { refusal.clone() } else { Fault::None });
        let line = |number| format!("{{\"persistence_id\":\"{number}\",\"deleted_to\":{number}}}\n");
        let (cairn, lines) = (cluster.client(), [200].into_iter().chain(1..200).map(line).collect::<String>());
        let error = import(lines.as_bytes(), &cairn).await.expect_err("the first line is rejected");
        assert!(error.to_string().starts_with("store line 1,"), "{error}");
        let mut highest = Vec::new();
        for number in 1..200 {
            let known = cairn.journal(number.to_string()).expect("a valid id").highest().await.expect("is read");
            assert_eq!(known.removed_to, known.highest);
            highest.push(known.highest.0);
        }
        assert_eq!((highest[0], highest[198]), (1, 0), "lines in flight complete and no more are started");
    }

    #[tokio::test]
    async fn array_with_nulls_and_numbers_as_text_is_imported() {
        let cairn = MemoryCairn::new().client();
        let text = r#"[
            {"persistence_id": "a|1", "sequence_number": "100", "timestamp": 1388326658000.0, "metadata": null, "deleted_to": null,
             "payload": {"serializer_id": "4202", "manifest": "state#1", "base64": "eyJjZW50cyI6NX0"}},
            {"persistence_id": "b|1", "sequence_number": null, "timestamp": null, "payload": null, "deleted_to": "100"}
        ]"#;
        import(text.as_bytes(), &cairn).await.expect("is imported");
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
