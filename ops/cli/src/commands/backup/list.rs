//! `cairn backup ls`.

use bytesize::ByteSize;
use cairn_backup::Error;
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
    /// Newest first.
    points: Vec<PointView>,
}

impl Row for PointView {
    const COLUMNS: &'static [&'static str] = &["point", "time", "log entries"];

    fn cells(&self) -> Vec<String> {
        vec![self.point.to_string(), self.time.clone(), self.indexes.iter().sum::<u64>().to_string()]
    }
}

pub(super) async fn run(arguments: &ListArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let spinner = progress::spinner("listing");
    let listing = list(arguments, options).await;
    spinner.finish_and_clear();
    let listing = listing?;
    let Listing { cluster_id, shards, bytes, gaps, oldest, points } = &listing;
    let oldest = match oldest {
        Some(oldest) => format!("The oldest restore point is {} at {}.", oldest.point, oldest.time),
        None => "There is no restore point yet.".to_owned(),
    };
    let summary = format!("Cluster {cluster_id}: {shards} shards, {}, {gaps} gaps.", ByteSize(*bytes));
    options.output.record_or_lines(&listing, &[summary, oldest])?;
    if options.output == Format::Table && !points.is_empty() { options.output.rows(points) } else { Ok(()) }
}

async fn list(arguments: &ListArguments, options: &GlobalOptions) -> anyhow::Result<Listing> {
    let archive = arguments.origin.open(options.deadline).await?;
    let oldest = match archive.oldest_point().await {
        Err(Error::NoRestorePoint) => None,
        oldest => Some(PointView::from(&oldest?)),
    };
    let points = archive.points(arguments.limit).await?.iter().map(PointView::from).collect();
    let (cluster_id, shards, gaps) = (archive.cluster_id(), archive.shards(), archive.gaps());
    Ok(Listing { cluster_id, shards, bytes: archive.bytes().await?, gaps, oldest, points })
}
