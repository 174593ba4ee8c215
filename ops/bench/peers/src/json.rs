//! Where everything that was measured goes as JSON.
//!
//! Invariant: whoever reads it finds one document.

use std::cell::Cell;
use std::io::{self, Write};
use std::path::Path;

use anyhow::{Context, Result};
use cairn_bench_peers::Report;
use cairn_destination::Destination;

/// See the module.
pub enum Json<'a> {
    /// At the end, in place of the tables.
    StandardOutput,
    /// At the end, to what cannot be replaced, as a pipe.
    Appended(Destination),
    /// After each round, in place of the rounds before: a run that is given up leaves its whole ones.
    Replaced {
        path: &'a Path,
        /// Whether the last round that has ended is there.
        is_kept: Cell<bool>,
    },
}

impl<'a> Json<'a> {
    /// Makes sure that it can be written, and leaves alone what an earlier run has left there.
    pub fn open(path: &'a Path) -> Result<Self> {
        Ok(match Destination::unless_standard_output(path)? {
            None => Self::StandardOutput,
            Some(to) if to.replaces() => Self::Replaced { path, is_kept: Cell::new(false) },
            Some(to) => Self::Appended(to),
        })
    }

    /// Keeps the rounds so far, and says where; none if they wait for the end.
    pub fn keep_rounds(&self, report: &Report) -> Result<Option<&'a Path>> {
        let Self::Replaced { path, is_kept } = self else { return Ok(None) };
        let written = replace(path, report);
        is_kept.set(written.is_ok());
        written.map(|()| Some(*path))
    }

    /// Writes the report of the whole run, unless that was kept with its last round.
    pub fn finish(self, report: &Report) -> Result<()> {
        match self {
            Self::StandardOutput => write(&mut io::stdout(), report),
            Self::Appended(to) => write_whole(to, report),
            Self::Replaced { is_kept, .. } if is_kept.get() => Ok(()),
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
