//! `cairn snapshot`: admin commands for actor snapshots.

mod import_export;
mod view;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use cairn_client::{Cairn, Journal, NewSnapshot, Snapshot};
use cairn_machine::limits::SNAPSHOT_BYTES_MAX;
use cairn_machine::{Criteria, Payload, SequenceNumber};
use clap::{Args, Subcommand};
use futures::FutureExt;
use serde::Serialize;

use crate::atomic_file;
use crate::client::cluster::{connect, connect_for_upload};
use crate::commands::audit;
use crate::commands::journal::FromNode;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::output::{eprint_line, line, to_standard_output};
use crate::payload;
use crate::process::signals;
use crate::progress;
use crate::text::times;
use view::SnapshotView;

/// Time for the read behind the warning of `save`. The snapshot is saved by then, so the result must not wait long.
const HIGHEST_DEADLINE: Duration = Duration::from_secs(5);

/// Subcommands of `cairn snapshot`.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save a snapshot, replacing any at the same sequence number.
    Save(SaveArguments),
    /// Write the newest matching snapshot to a file.
    Load {
        /// Persistence id.
        persistence_id: String,
        /// Output file, or `-` for standard output.
        #[arg(default_value = "-")]
        file: PathBuf,
        #[command(flatten)]
        bounds: Bounds,
    },
    /// Print the newest matching snapshot, decoded.
    Show {
        /// Persistence id.
        persistence_id: String,
        #[command(flatten)]
        bounds: Bounds,
    },
    /// List a journal's snapshots.
    Ls {
        /// Persistence id.
        persistence_id: String,
        #[command(flatten)]
        bounds: Bounds,
    },
    /// Delete one snapshot, or all matching snapshots.
    #[command(arg = audit::reason())]
    Delete {
        /// Persistence id.
        persistence_id: String,
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        bounds: Bounds,
        /// Only report how many it would delete.
        #[arg(long)]
        dry_run: bool,
    },
    /// Import snapshots from JSON Lines or a JSON array, plain or gzip.
    #[command(after_help = import_export::FORMAT)]
    Import {
        /// Input file, or `-` for standard input.
        file: PathBuf,
        /// Replace different snapshots with the same number.
        #[arg(long)]
        replace: bool,
        /// Only report what it would store and replace.
        #[arg(long)]
        dry_run: bool,
    },
    /// Export snapshots to a JSON Lines file.
    #[command(after_help = "Run it after `cairn journal export`. See `import --help` for the format.")]
    Export {
        /// Output file, or `-` for standard output.
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Only persistence ids with this prefix.
        #[arg(long, default_value = "", hide_default_value = true)]
        prefix: String,
        #[command(flatten)]
        from: FromNode,
    },
}

/// Arguments of `cairn snapshot save`.
#[derive(Debug, Args)]
pub struct SaveArguments {
    /// Persistence id.
    persistence_id: String,
    /// Last event that the snapshot covers.
    sequence_number: u64,
    /// Input file, or `-` for standard input.
    file: PathBuf,
    /// Unix ms or date [default: the cluster's time].
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = times::timestamp)]
    timestamp: Option<i64>,
    /// Serializer id.
    #[arg(long, value_name = "ID", default_value_t = 0, allow_hyphen_values = true)]
    serializer_id: i32,
    /// Serializer manifest.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    manifest: String,
}

/// Snapshot selection criteria. All bounds are inclusive.
#[derive(Clone, Debug, Args)]
pub struct Bounds {
    /// Lowest sequence number.
    #[arg(long, value_name = "N", default_value_t = 0)]
    from: u64,
    /// Highest sequence number.
    #[arg(long, value_name = "N")]
    to: Option<u64>,
    /// Earliest timestamp: a time, date or age.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = times::since)]
    since: Option<i64>,
    /// Latest timestamp: a time, date or age.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = times::until)]
    until: Option<i64>,
}

/// Scope of a deletion. One flag is required, so that omitting a flag never deletes everything.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Which {
    /// Delete the snapshot at this sequence number.
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "to", "since", "until"])]
    number: Option<u64>,
    /// Delete all snapshots within the bounds.
    #[arg(long)]
    all: bool,
}

impl Bounds {
    fn criteria(&self) -> Criteria {
        let number = |number: u64| SequenceNumber(number.min(SequenceNumber::MAX.0));
        Criteria {
            sequence_number_min: number(self.from),
            sequence_number_max: self.to.map_or(SequenceNumber::MAX, number),
            // A timestamp of 0 or less is unknown, which is not old.
            timestamp_min: self.since.unwrap_or(if self.until > Some(0) { 1 } else { i64::MIN }),
            timestamp_max: self.until.unwrap_or(i64::MAX),
        }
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
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
}

/// Runs `cairn snapshot`.
///
/// # Errors
/// If the request is rejected or the cluster is unavailable.
pub async fn run(command: &SnapshotCommand, options: &GlobalOptions) -> anyhow::Result<()> {
    match command {
        SnapshotCommand::Save(arguments) => {
            abort_uploads_on_error(async |connected| save(arguments, options, connected).await).await
        }
        SnapshotCommand::Load { persistence_id, file, bounds } => {
            signals::interruptible(load(persistence_id, file, bounds, options)).await
        }
        SnapshotCommand::Show { persistence_id, bounds } => {
            view::show(&newest(persistence_id, bounds, options).await?, options.output)
        }
        SnapshotCommand::Ls { persistence_id, bounds } => {
            view::list(&connect(options).await?.journal(persistence_id.as_str())?, bounds.criteria(), options.output).await
        }
        SnapshotCommand::Delete { persistence_id, which, bounds, dry_run } => {
            delete(persistence_id, which, bounds, *dry_run, options).await
        }
        SnapshotCommand::Import { file, replace, dry_run } => {
            abort_uploads_on_error(async |connected| {
                import_export::import_file(file, *replace, *dry_run, options, connected).await
            })
            .await
        }
        SnapshotCommand::Export { file, prefix, from } => {
            signals::interruptible(import_export::export_file(file, prefix, from, options)).await
        }
    }
}

/// Runs `saving`. If it fails or is interrupted, waits until its chunked uploads are aborted; a further signal cancels that wait.
/// `saving` stores its client in its argument for this purpose.
async fn abort_uploads_on_error(saving: impl AsyncFnOnce(&mut Option<Cairn>) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut connected = None;
    let saved = signals::interruptible(saving(&mut connected)).await;
    if let (Some(cairn), Err(_)) = (connected, &saved) {
        signals::interruptible(cairn.wait_for_uploads().map(Ok)).await?;
    }
    saved
}

async fn save(arguments: &SaveArguments, options: &GlobalOptions, connected: &mut Option<Cairn>) -> anyhow::Result<()> {
    let bytes = payload::read_file(&arguments.file, SNAPSHOT_BYTES_MAX, "snapshot")?;
    let bytes_total = bytes.len();
    let journal = connected.insert(connect_for_upload(options).await?).journal(arguments.persistence_id.as_str())?;
    let snapshot = NewSnapshot {
        sequence_number: SequenceNumber(arguments.sequence_number),
        payload: Payload { serializer_id: arguments.serializer_id, manifest: arguments.manifest.clone(), bytes: bytes.into() },
        metadata: None,
        timestamp: arguments.timestamp,
    };
    let saved = progress::of_snapshot("save", journal.clone(), async |journal| journal.save_snapshot(snapshot).await).await?;
    warn_if_above_highest(journal, arguments.sequence_number).await;
    options.output.record(&SavedView {
        persistence_id: arguments.persistence_id.clone(),
        sequence_number: arguments.sequence_number,
        timestamp: saved.timestamp,
        save_number: saved.save_number.0,
        bytes: bytes_total,
    })
}

/// The save has succeeded, so a failed read is no error.
async fn warn_if_above_highest(journal: Journal, number: u64) {
    let Ok(known) = journal.with_deadline(HIGHEST_DEADLINE).highest_acknowledged().await else { return };
    if number > known.highest.0 {
        eprint_line(format_args!(
            "cairn: warning: the snapshot is at {number}, above the journal's highest sequence number {}, so recovery will skip \
             any event up to {number}; if that is a mistake, run `cairn snapshot delete` with --number {number}",
            known.highest
        ));
    }
}

async fn load(persistence_id: &str, file: &Path, bounds: &Bounds, options: &GlobalOptions) -> anyhow::Result<()> {
    // Open the file before downloading the snapshot, which may be large.
    let to = atomic_file::open(file)?;
    let snapshot = newest(persistence_id, bounds, options).await?;
    let Some(mut to) = to else {
        if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
            return line(format_args!("{}", String::from_utf8_lossy(&snapshot.bytes)));
        }
        return to_standard_output(|out| out.write_all(&snapshot.bytes));
    };
    to.write_all(&snapshot.bytes).with_context(|| format!("write {}", file.display()))?;
    to.finish()?;
    options.output.record(&SnapshotView::of(&snapshot.info))
}

async fn newest(persistence_id: &str, bounds: &Bounds, options: &GlobalOptions) -> anyhow::Result<Snapshot> {
    let journal = connect(options).await?.journal(persistence_id)?;
    let criteria = bounds.criteria();
    let loaded = progress::of_snapshot("load", journal, async |journal| journal.load_snapshot(criteria).await).await?;
    loaded.ok_or_else(|| anyhow!(ExitError::new(Exit::NotFound, format!("no snapshot of {persistence_id:?} matches the bounds"))))
}

async fn delete(
    persistence_id: &str,
    which: &Which,
    bounds: &Bounds,
    dry_run: bool,
    options: &GlobalOptions,
) -> anyhow::Result<()> {
    let cairn = connect(options).await?;
    let criteria = match which.number {
        Some(number) => Bounds { from: number, to: Some(number), ..bounds.clone() }.criteria(),
        None => bounds.criteria(),
    };
    let deleted =
        cairn.maintenance().delete_snapshots(cairn.journal(persistence_id)?.persistence_id(), criteria, dry_run).await?;
    options.output.record(&DeletedView { persistence_id: persistence_id.to_owned(), deleted: deleted.snapshots, dry_run })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_rejected_as_too_large() {
        let refused = payload::read_file(Path::new("/dev/zero"), SNAPSHOT_BYTES_MAX, "snapshot")
            .map(drop)
            .expect_err("the input is endless");
        assert!(refused.to_string().contains("exceeds the snapshot size limit"), "{refused}");
    }
}
