//! JSON output of the report.
//!
//! Invariant: a reader always finds exactly one document.

use std::cell::Cell;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result};
use cairn_bench_peers::Report;
use cairn_destination::Destination;

/// Destination of the JSON report.
pub enum Json<'a> {
    /// Written at the end, instead of the tables.
    StandardOutput,
    /// Written at the end, to a destination that cannot be replaced, such as a pipe.
    Appended(Destination),
    /// Replaced after each round, so that an interrupted run keeps its completed rounds.
    Replaced {
        path: &'a Path,
        /// Whether the file contains the last completed round.
        is_saved: Cell<bool>,
    },
}

impl<'a> Json<'a> {
    /// Checks that `path` is writable, without changing its contents.
    pub fn open(path: &'a Path) -> Result<Self> {
        Ok(match Destination::unless_standard_output(path)? {
            None => Self::StandardOutput,
            Some(to) if to.replaces() => Self::Replaced { path, is_saved: Cell::new(false) },
            Some(to) => Self::Appended(to),
        })
    }

    /// Saves the completed rounds and returns the path. Returns `None` if the destination is only written at the end.
    pub fn save_rounds(&self, report: &Report) -> Result<Option<&'a Path>> {
        let Self::Replaced { path, is_saved } = self else { return Ok(None) };
        let written = replace(path, report);
        is_saved.set(written.is_ok());
        written.map(|()| Some(*path))
    }

    /// Writes the final report, unless the last round already saved it.
    pub fn finish(self, report: &Report) -> Result<()> {
        match self {
            Self::StandardOutput => write(&mut io::stdout(), report),
            Self::Appended(to) => write_whole(to, report),
            Self::Replaced { is_saved, .. } if is_saved.get() => Ok(()),
            Self::Replaced { path, .. } => replace(path, report),
        }
    }
}

fn replace(path: &Path, report: &Report) -> Result<()> {
    let to = Destination::unless_standard_output(path)?;
    write_whole(to.with_context(|| format!("{} has become standard output", path.display()))?, report)
}

fn write_whole(mut to: Destination, report: &Report) -> Result<()> {
    write(&mut to, report)?;
    to.finish()
}

fn write(to: &mut impl Write, report: &Report) -> Result<()> {
    writeln!(to, "{}", serde_json::to_string_pretty(report)?).context("write the report as JSON")
}
