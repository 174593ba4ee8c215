//! Output of an event or snapshot export.

use std::io::{self, IsTerminal, Write};
use std::path::Path;

use anyhow::{Context, Result};
use indicatif::ProgressBar;

use crate::atomic_file::OutputFile;
use crate::progress;

/// Runs `export` into `to`, or into standard output if that is `None`, and shows a running count of `what`. Returns the result
/// only for a file, so that no summary is mixed into the exported lines.
///
/// # Errors
/// If the export fails or the file cannot be finalized.
pub async fn write<T>(
    to: Option<OutputFile>,
    file: &Path,
    what: &str,
    export: impl AsyncFnOnce(&mut dyn Write, &dyn Fn(u64)) -> Result<T>,
) -> Result<Option<T>> {
    // Lines printed to a terminal already show progress.
    let bar = if to.is_none() && io::stdout().is_terminal() { ProgressBar::hidden() } else { progress::spinner("export") };
    let run = async |out: &mut dyn Write| {
        let outcome = export(out, &|count| bar.set_message(format!("{count} {what}"))).await;
        bar.finish_and_clear();
        outcome
    };
    let Some(mut out) = to else { return run(&mut io::stdout()).await.map(|_| None).context("export to standard output") };
    let outcome = run(&mut out).await.with_context(|| format!("export to {}", file.display()))?;
    out.finish()?;
    Ok(Some(outcome))
}
