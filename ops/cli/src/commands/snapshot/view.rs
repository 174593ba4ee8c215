//! `cairn snapshot ls` and `show`: snapshots with their decoded state.

use cairn_client::{Error, Journal, Snapshot, SnapshotInfo};
use cairn_machine::Criteria;
use futures::future::join_all;
use serde::Serialize;

use crate::output::{Format, Row, eprint_line};
use crate::payload::Content;

/// A listing loads the state of this many of the newest snapshots, so that its cost is bounded.
const PREVIEWS_MAX: usize = 32;
/// A listing does not load a larger snapshot.
const PREVIEW_BYTES_MAX: u64 = 64 * 1024;
/// A table cuts the state after this many characters.
const PREVIEW_CHARACTERS_MAX: usize = 80;

/// One snapshot. The field names are a stable interface.
#[derive(Serialize)]
pub struct SnapshotView {
    persistence_id: String,
    sequence_number: u64,
    timestamp: i64,
    bytes: u64,
    serializer_id: i32,
    manifest: String,
    writer: String,
    save_number: u64,
    #[serde(flatten)]
    state: Option<Content>,
}

impl SnapshotView {
    /// A snapshot without its state.
    pub fn of(info: &SnapshotInfo) -> Self {
        Self {
            persistence_id: info.persistence_id.as_str().to_owned(),
            sequence_number: info.sequence_number.0,
            timestamp: info.timestamp,
            bytes: info.bytes_total,
            serializer_id: info.serializer_id,
            manifest: info.manifest.clone(),
            writer: info.writer.as_str().to_owned(),
            save_number: info.save_number.0,
            state: None,
        }
    }

    fn with_state(snapshot: &Snapshot) -> Self {
        Self { state: Some(Content::of(snapshot.info.serializer_id, &snapshot.bytes)), ..Self::of(&snapshot.info) }
    }
}

impl Row for SnapshotView {
    const COLUMNS: &'static [&'static str] = &["number", "timestamp", "bytes", "serializer", "manifest", "save", "state"];

    fn cells(&self) -> Vec<String> {
        let mut state = self.state.as_ref().map_or_else(|| "(see `snapshot show`)".to_owned(), Content::text);
        if let Some((end, _)) = state.char_indices().nth(PREVIEW_CHARACTERS_MAX) {
            state.replace_range(end.., "...");
        }
        vec![
            self.sequence_number.to_string(),
            self.timestamp.to_string(),
            self.bytes.to_string(),
            self.serializer_id.to_string(),
            self.manifest.clone(),
            self.save_number.to_string(),
            state,
        ]
    }
}

/// Prints the snapshots that match, with the state of the newest small ones.
///
/// # Errors
/// If they cannot be listed. A state that cannot be loaded is only a warning.
pub async fn list(journal: &Journal, criteria: Criteria, output: Format) -> anyhow::Result<()> {
    let snapshots = journal.snapshots(criteria).await?;
    let (older, newest) = snapshots.split_at(snapshots.len().saturating_sub(PREVIEWS_MAX));
    let mut views: Vec<_> = older.iter().map(SnapshotView::of).collect();
    for (info, loaded) in newest.iter().zip(join_all(newest.iter().map(|info| preview(journal, info))).await) {
        let loaded = loaded.unwrap_or_else(|error| {
            eprint_line(format_args!("cairn: warning: the snapshot at {} cannot be loaded: {error}", info.sequence_number));
            None
        });
        views.push(loaded.as_ref().map_or_else(|| SnapshotView::of(info), SnapshotView::with_state));
    }
    output.rows(&views)
}

/// Loads a listed snapshot, unless it is large or has been replaced or deleted since.
async fn preview(journal: &Journal, info: &SnapshotInfo) -> Result<Option<Snapshot>, Error> {
    if info.bytes_total > PREVIEW_BYTES_MAX {
        return Ok(None);
    }
    let number = info.sequence_number;
    let exactly = Criteria { sequence_number_min: number, sequence_number_max: number, ..Criteria::LATEST };
    Ok(journal.load_snapshot(exactly).await?.filter(|snapshot| snapshot.info.save_number == info.save_number))
}

/// Prints a snapshot with its whole state.
///
/// # Errors
/// If standard output fails.
pub fn show(snapshot: &Snapshot, output: Format) -> anyhow::Result<()> {
    let view = SnapshotView::with_state(snapshot);
    let SnapshotView { persistence_id, sequence_number, timestamp, bytes, manifest, .. } = &view;
    let heading = format!("{persistence_id}  {sequence_number}  timestamp {timestamp}  {bytes} bytes  {manifest}");
    let mut lines = vec![heading.trim_end().to_owned()];
    if output == Format::Table {
        lines.extend(view.state.iter().flat_map(Content::lines));
    }
    output.record_or_lines(&view, &lines)
}
