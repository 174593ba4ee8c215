//! `cairn backup ls`.

use bytesize::ByteSize;
use cairn_backup::{Archive, Error, RestorePoint};
use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use crate::commands::backup::{Origin, PointView};
use crate::global_options::GlobalOptions;
use crate::output::{Format, Row};
use crate::progress;

/// Arguments of `cairn backup ls`.
#[derive(Debug, Args)]
pub struct ListArguments {
    #[command(flatten)]
    pub(super) origin: Origin,
    /// List the newest N restore points.
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: usize,
}

#[derive(Serialize)]
struct Listing {
    cluster_id: Uuid,
    shards: u16,
    bytes: u64,
    gaps: u64,
    oldest: Option<PointView>,
    /// The increment of the oldest point, if it is lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest_missing: Option<String>,
    /// Newest first.
    points: Vec<PointView>,
}

impl Row for PointView {
    const COLUMNS: &'static [&'static str] = &["point", "time", "log entries", "state"];

    fn cells(&self) -> Vec<String> {
        let state = self.missing.as_ref().map_or_else(|| "complete".to_owned(), |object| format!("lacks {object}"));
        vec![self.point.to_string(), self.time.clone(), self.indexes.iter().sum::<u64>().to_string(), state]
    }
}

pub(super) async fn run(arguments: &ListArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let spinner = progress::spinner("listing");
    let listing = list(arguments, options).await;
    spinner.finish_and_clear();
    let listing = listing?;
    let Listing { cluster_id, shards, bytes, gaps, oldest, oldest_missing, points } = &listing;
    let oldest = match (oldest, oldest_missing) {
        (Some(PointView { point, time, missing: None, .. }), _) => format!("The oldest restore point is {point} at {time}."),
        (Some(PointView { missing: Some(object), .. }), _) | (None, Some(object)) => {
            format!("The oldest restore point lacks {object} and cannot be restored.")
        }
        (None, None) => "There is no restore point yet.".to_owned(),
    };
    let summary = format!("Cluster {cluster_id}: {shards} shards, about {}, {gaps} gaps.", ByteSize(*bytes));
    options.output.record_or_lines(&listing, &[summary, oldest])?;
    if options.output == Format::Table && !points.is_empty() { options.output.rows(points) } else { Ok(()) }
}

async fn list(arguments: &ListArguments, options: &GlobalOptions) -> anyhow::Result<Listing> {
    let archive = arguments.origin.open(options.deadline).await?;
    let (oldest, oldest_missing) = match archive.oldest_point().await {
        Err(Error::NoRestorePoint) => (None, None),
        Err(Error::Missing { object }) => (None, Some(object)),
        oldest => (views(&archive, &[oldest?]).await?.pop(), None),
    };
    let points = views(&archive, &archive.points(arguments.limit).await?).await?;
    let (cluster_id, shards, gaps) = (archive.cluster_id(), archive.shards(), archive.gaps());
    Ok(Listing { cluster_id, shards, bytes: archive.bytes().await?, gaps, oldest, oldest_missing, points })
}

async fn views(archive: &Archive, points: &[RestorePoint]) -> Result<Vec<PointView>, Error> {
    let missing = archive.missing_objects(points).await?;
    Ok(points.iter().zip(missing).map(|(point, missing)| PointView { missing, ..point.into() }).collect())
}
