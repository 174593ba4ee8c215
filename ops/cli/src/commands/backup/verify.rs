//! `cairn backup verify`.

use std::path::PathBuf;

use bytesize::ByteSize;
use cairn_backup::{Archive, RestorePoint};
use cairn_node::internals::restore::Source;
use clap::Args;
use serde::Serialize;

use crate::commands::backup::{Origin, PointView, feed, point_at, scratch};
use crate::global_options::GlobalOptions;
use crate::progress;
use crate::text::values;

/// Arguments of `cairn backup verify`.
#[derive(Debug, Args)]
pub struct VerifyArguments {
    #[command(flatten)]
    pub(super) origin: Origin,
    /// Also restore the newest point, and discard it.
    #[arg(long)]
    deep: bool,
    /// Where --deep restores [default: TMPDIR].
    #[arg(long, requires = "deep", value_name = "DIR", value_parser = values::path_parser())]
    scratch_dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct Report {
    points: u64,
    objects: u64,
    bytes: u64,
    /// The point that `--deep` restored.
    restored: Option<PointView>,
}

pub(super) async fn run(arguments: &VerifyArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    // Before the long part, so that an unusable directory is reported at once.
    let scratch = arguments.deep.then(|| scratch::create(arguments.scratch_dir.clone())).transpose()?;
    let archive = arguments.origin.open(options.deadline).await?;
    let bar = progress::of_file("verify", archive.bytes().await?);
    let verified = archive.verify(|verified| bar.set_position(verified.bytes)).await;
    bar.finish_and_clear();
    let verified = verified?;
    let (points, objects, bytes) = (verified.points, verified.objects, verified.bytes);
    let mut lines = vec![format!("{points} restore points in {objects} objects ({}) are intact.", ByteSize(bytes))];
    let mut restored = None;
    if let Some(scratch) = scratch {
        let point = point_at(&archive, None).await?;
        restore_into(scratch.path().join("data"), &archive, &point).await?;
        let point = restored.insert(PointView::from(&point));
        lines.push(format!("Restore point {} at {} restores to the recorded state.", point.point, point.time));
    }
    options.output.record_or_lines(&Report { points, objects, bytes, restored }, &lines)
}

async fn restore_into(dir: PathBuf, archive: &Archive, point: &RestorePoint) -> anyhow::Result<()> {
    let mut restore = scratch::begin_restore(dir, Source::new(archive.cluster_id(), archive.shards())).await?;
    let fed = feed::feed(archive, point, &mut restore).await;
    restore.abandon().await;
    fed
}
