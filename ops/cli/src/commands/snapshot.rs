//! `cairn snapshot`: saved states of persistent actors, for operators.

mod import_export;

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use cairn_client::{Cairn, Journal, NewSnapshot, SnapshotInfo};
use cairn_machine::limits::SNAPSHOT_BYTES_MAX;
use cairn_machine::{Criteria, Payload, SequenceNumber};
use clap::{Args, Subcommand};
use futures::FutureExt;
use serde::Serialize;

use crate::atomic_file;
use crate::client::cluster::{connect, connect_to_send};
use crate::commands::journal::FromNode;
use crate::exit::{Exit, Stop};
use crate::global_options::Shared;
use crate::output::{Row, to_standard_output};
use crate::process::signals;
use crate::progress;

/// `cairn snapshot ..`
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save a snapshot, replacing one at the same number.
    Save(SaveArguments),
    /// Write the newest snapshot within bounds to a file.
    Load {
        /// The persistence id.
        persistence_id: String,
        /// Where to write it; `-` is standard output.
        #[arg(default_value = "-")]
        file: PathBuf,
        #[command(flatten)]
        bounds: Bounds,
    },
    /// List the snapshots within bounds.
    Ls {
        /// The persistence id.
        persistence_id: String,
        #[command(flatten)]
        bounds: Bounds,
    },
    /// Delete the snapshot at a number, or all within bounds.
    Delete {
        /// The persistence id.
        persistence_id: String,
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        bounds: Bounds,
    },
    /// Save snapshots from JSON lines, each in place of one at the same number. No actor or reader must run until it has ended well; running it again is safe, but brings back those that were deleted since.
    #[command(after_long_help = import_export::FORMAT)]
    Import {
        /// The file; `-` is standard input.
        file: PathBuf,
    },
    /// Write what `journal export` lacks, after it: all snapshots, and the numbers of journals whose events are all deleted. `import --help` explains the lines.
    Export {
        /// The file; `-` is standard output.
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Only of journals whose persistence id begins so.
        #[arg(long, default_value = "")]
        prefix: String,
        #[command(flatten)]
        from: FromNode,
    },
}

/// `cairn snapshot save ..`
#[derive(Debug, Args)]
pub struct SaveArguments {
    /// The persistence id.
    persistence_id: String,
    /// The number of the last event that the snapshot covers.
    sequence_number: u64,
    /// Its bytes; `-` is standard input.
    file: PathBuf,
    /// Kept as it is [default: the leader's clock, in milliseconds since 1970 UTC].
    #[arg(long, allow_hyphen_values = true)]
    timestamp: Option<i64>,
    /// The id of the serializer in your actor system.
    #[arg(long, default_value_t = 0, allow_hyphen_values = true)]
    serializer_id: i32,
    /// The serializer's manifest.
    #[arg(long, default_value = "")]
    manifest: String,
}

/// Which snapshots, all bounds inclusive.
#[derive(Clone, Debug, Args)]
pub struct Bounds {
    /// The lowest sequence number.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// The highest sequence number.
    #[arg(long)]
    to: Option<u64>,
    /// The lowest timestamp.
    #[arg(long, allow_hyphen_values = true)]
    since: Option<i64>,
    /// The highest timestamp.
    #[arg(long, allow_hyphen_values = true)]
    until: Option<i64>,
}

/// What a deletion means: said aloud, so that nothing is deleted by leaving something out.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Which {
    /// The snapshot at exactly this number.
    #[arg(long, conflicts_with_all = ["from", "to", "since", "until"])]
    number: Option<u64>,
    /// All within the bounds.
    #[arg(long)]
    all: bool,
}

impl Bounds {
    fn criteria(&self) -> Criteria {
        let number = |number: u64| SequenceNumber(number.min(SequenceNumber::MAX.0));
        Criteria {
            sequence_number_min: number(self.from),
            sequence_number_max: self.to.map_or(SequenceNumber::MAX, number),
            timestamp_min: self.since.unwrap_or(i64::MIN),
            timestamp_max: self.until.unwrap_or(i64::MAX),
        }
    }
}

#[derive(Serialize)]
struct SnapshotView {
    persistence_id: String,
    sequence_number: u64,
    timestamp: i64,
    bytes: u64,
    serializer_id: i32,
    manifest: String,
    writer: String,
    save_number: u64,
}

impl SnapshotView {
    fn of(info: &SnapshotInfo) -> Self {
        Self {
            persistence_id: info.persistence_id.as_str().to_owned(),
            sequence_number: info.sequence_number.0,
            timestamp: info.timestamp,
            bytes: info.bytes_total,
            serializer_id: info.serializer_id,
            manifest: info.manifest.clone(),
            writer: info.writer.as_str().to_owned(),
            save_number: info.save_number.0,
        }
    }
}

impl Row for SnapshotView {
    const COLUMNS: &'static [&'static str] = &["number", "timestamp", "bytes", "serializer", "manifest", "save"];

    fn cells(&self) -> Vec<String> {
        vec![
            self.sequence_number.to_string(),
            self.timestamp.to_string(),
            self.bytes.to_string(),
            self.serializer_id.to_string(),
            self.manifest.clone(),
            self.save_number.to_string(),
        ]
    }
}

#[derive(Serialize)]
struct SavedView {
    persistence_id: String,
    sequence_number: u64,
    timestamp: i64,
    save_number: u64,
    bytes: usize,
}

#[derive(Serialize)]
struct DeletedView {
    persistence_id: String,
    deleted: u64,
}

/// Runs `cairn snapshot ..`
///
/// # Errors
/// What the cluster refused, or why it could not answer.
pub async fn run(command: &SnapshotCommand, shared: &Shared) -> anyhow::Result<()> {
    match command {
        SnapshotCommand::Save(arguments) => or_withdraw(async |connected| save(arguments, shared, connected).await).await,
        SnapshotCommand::Load { persistence_id, file, bounds } => {
            signals::unless_stopped(load(persistence_id, file, bounds, shared)).await
        }
        SnapshotCommand::Ls { persistence_id, bounds } => list(persistence_id, bounds, shared).await,
        SnapshotCommand::Delete { persistence_id, which, bounds } => delete(persistence_id, which, bounds, shared).await,
        SnapshotCommand::Import { file } => {
            or_withdraw(async |connected| import_export::import_file(file, shared, connected).await).await
        }
        SnapshotCommand::Export { file, prefix, from } => {
            signals::unless_stopped(import_export::export_file(file, prefix, from, shared)).await
        }
    }
}

/// Where saving is stopped, or fails, its chunks are withdrawn first, unless a signal gives that up, too. It leaves its client for that.
async fn or_withdraw(saving: impl AsyncFnOnce(&mut Option<Cairn>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut connected = None;
    let saved = signals::unless_stopped(saving(&mut connected)).await;
    if let (Some(cairn), Err(_)) = (connected, &saved) {
        signals::unless_stopped(cairn.uploads_ended().map(Ok)).await?;
    }
    saved
}

async fn save(arguments: &SaveArguments, shared: &Shared, connected: &mut Option<Cairn>) -> anyhow::Result<()> {
    let bytes = read(&arguments.file)?;
    let bytes_total = bytes.len();
    let journal = connected.insert(connect_to_send(shared).await?).journal(arguments.persistence_id.as_str())?;
    let snapshot = NewSnapshot {
        sequence_number: SequenceNumber(arguments.sequence_number),
        payload: Payload { serializer_id: arguments.serializer_id, manifest: arguments.manifest.clone(), bytes: bytes.into() },
        metadata: None,
        timestamp: arguments.timestamp,
    };
    let saved = progress::of_snapshot("save", journal, async |journal| journal.save_snapshot(snapshot).await).await?;
    shared.output.record(&SavedView {
        persistence_id: arguments.persistence_id.clone(),
        sequence_number: arguments.sequence_number,
        timestamp: saved.timestamp,
        save_number: saved.save_number.0,
        bytes: bytes_total,
    })
}

async fn load(persistence_id: &str, file: &Path, bounds: &Bounds, shared: &Shared) -> anyhow::Result<()> {
    // Before the snapshot travels: it may be large.
    let to = atomic_file::open(file)?;
    let journal = connect(shared).await?.journal(persistence_id)?;
    let criteria = bounds.criteria();
    let loaded = progress::of_snapshot("load", journal, async |journal| journal.load_snapshot(criteria).await).await?;
    let Some(snapshot) = loaded else {
        return Err(anyhow!(Stop::new(Exit::NotFound, format!("no snapshot of {persistence_id:?} is within the bounds"))));
    };
    let Some(mut to) = to else {
        return to_standard_output(|out| out.write_all(&snapshot.bytes));
    };
    to.write_all(&snapshot.bytes).with_context(|| format!("write {}", file.display()))?;
    to.finish()?;
    shared.output.record(&SnapshotView::of(&snapshot.info))
}

async fn list(persistence_id: &str, bounds: &Bounds, shared: &Shared) -> anyhow::Result<()> {
    let journal = connect(shared).await?.journal(persistence_id)?;
    let snapshots = journal.snapshots(bounds.criteria()).await?;
    let views: Vec<_> = snapshots.iter().map(SnapshotView::of).collect();
    shared.output.rows(&views)
}

async fn delete(persistence_id: &str, which: &Which, bounds: &Bounds, shared: &Shared) -> anyhow::Result<()> {
    let journal = connect(shared).await?.journal(persistence_id)?;
    let deleted = match which.number {
        Some(number) => journal.delete_snapshot(SequenceNumber(number), None).await?,
        None => delete_existing(&journal, bounds.criteria()).await?,
    };
    shared.output.record(&DeletedView { persistence_id: persistence_id.to_owned(), deleted })
}

/// Deletes the snapshots that are there now. An error names the last one's number: who tries again with that as a bound deletes no
/// newer one.
async fn delete_existing(journal: &Journal, criteria: Criteria) -> anyhow::Result<u64> {
    // A listing does not wait for a save that the leader has taken in; this does.
    journal.highest().await?;
    let Some(last) = journal.snapshots(criteria).await?.pop() else { return Ok(0) };
    let to = last.sequence_number;
    let deleted = journal.delete_snapshots(Criteria { sequence_number_max: to, ..criteria }).await;
    deleted.with_context(|| format!("delete up to {to}"))
}

/// Stops behind what a snapshot may have: the input may be endless.
fn read(file: &Path) -> Result<Vec<u8>, Stop> {
    let failed = |error| Stop::input(format!("read {}: {error}", file.display()));
    let input: Box<dyn Read> =
        if file == Path::new("-") { Box::new(std::io::stdin()) } else { Box::new(File::open(file).map_err(failed)?) };
    let mut bytes = Vec::new();
    if input.take(SNAPSHOT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)? as u64 > SNAPSHOT_BYTES_MAX {
        return Err(Stop::input(format!(
            "{} has more than the {SNAPSHOT_BYTES_MAX} bytes that a snapshot may have",
            file.display()
        )));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::{Fault, MemoryCairn};
    use cairn_machine::Command;

    use super::*;
    use crate::error;

    #[test]
    fn an_endless_input_is_refused_as_too_large() {
        let refused = read(Path::new("/dev/zero")).map(drop).expect_err("it has no end");
        assert!(refused.to_string().contains("that a snapshot may have"), "{refused}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_deletion_of_all_whose_outcome_is_unknown_names_the_last_number() {
        let cluster = MemoryCairn::new();
        let journal = cluster.client().journal("old").expect("a good id");
        for number in [7, 9] {
            let snapshot = NewSnapshot { sequence_number: SequenceNumber(number), ..NewSnapshot::default() };
            journal.save_snapshot(snapshot).await.expect("it is saved");
        }
        cluster.inject(|command| if matches!(command, Command::DeleteSnapshots(_)) { Fault::LoseAnswer } else { Fault::None });
        let error = delete_existing(&journal, Criteria::LATEST).await.expect_err("no answer comes");
        assert_eq!(error::exit_of(&error), Exit::Unknown);
        assert!(error::text(&error).starts_with("delete up to 9: "), "{error:#}");
    }
}
