//! Where an export goes, of events or of snapshots.

use std::io::{self, IsTerminal, Write};
use std::path::Path;

use anyhow::{Context, Result};
use cairn_destination::Destination;
use indicatif::ProgressBar;

use crate::progress;

/// Runs an export to the destination of this file, or without one to standard output, and shows meanwhile how many of `what` it has told of.
/// Gives its outcome where that is to be printed: not behind its own lines.
///
/// # Errors
/// Those of the export, or why the file cannot be finished.
pub async fn write<T>(
    to: Option<Destination>,
    file: &Path,
    what: &str,
    export: impl AsyncFnOnce(&mut dyn Write, &dyn Fn(u64)) -> Result<T>,
) -> Result<Option<T>> {
    // Lines that come on a terminal show by themselves how it goes on.
    let bar = if to.is_none() && io::stdout().is_terminal() { ProgressBar::hidden() } else { progress::of_unknown("export") };
    let told = async |out: &mut dyn Write| {
        let outcome = export(out, &|count| bar.set_message(format!("{count} {what}"))).await;
        bar.finish_and_clear();
        outcome
    };
    let Some(mut out) = to else { return told(&mut io::stdout()).await.map(|_| None).context("export to standard output") };
    let outcome = told(&mut out).await.with_context(|| format!("export to {}", file.display()))?;
    out.finish()?;
    Ok(Some(outcome))
}
