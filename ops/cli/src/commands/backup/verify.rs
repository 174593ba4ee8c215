//! `cairn backup verify`.

use std::path::PathBuf;

use anyhow::Context;
use bytesize::ByteSize;
use cairn_backup::{Archive, RestorePoint};
use cairn_node::internals::{restore::Restore, restore::Source};
use cairn_node::{Components, Settings};
use clap::Args;
use serde::Serialize;

use crate::commands::backup::{Origin, PointView, feed, point_at};
use crate::exit::ExitError;
use crate::global_options::GlobalOptions;
use crate::process::{memory_limit, rlimit};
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
    let scratch = arguments.deep.then(|| scratch_dir(arguments.scratch_dir.clone())).transpose()?;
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

fn scratch_dir(parent: Option<PathBuf>) -> anyhow::Result<tempfile::TempDir> {
    let parent = parent.unwrap_or_else(std::env::temp_dir);
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let created = builder.prefix("cairn-verify-").tempdir_in(&parent);
    Ok(created.map_err(|error| ExitError::input(format!("create a scratch directory: {error}; set --scratch-dir")))?)
}

async fn restore_into(dir: PathBuf, archive: &Archive, point: &RestorePoint) -> anyhow::Result<()> {
    rlimit::raise_limit();
    let mut settings = Settings { data_dir: Some(dir), ..Settings::default() };
    settings.memory.available_bytes = memory_limit::available_bytes();
    let components = Components::files().context("initialize the components")?;
    let mut restore = Restore::begin(&settings, &components, Source::new(archive.cluster_id(), archive.shards())).await?;
    let fed = feed::feed(archive, point, &mut restore).await;
    restore.abandon().await;
    fed
}
