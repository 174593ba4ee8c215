//! JSON output of the report.
//!
//! Invariant: a reader always finds exactly one document.

use std::cell::Cell;
use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};
use atomic_write_file::AtomicWriteFile;
use cairn_bench_peers::Report;

/// Destination of the JSON report.
pub enum Json<'a> {
    /// Written at the end, instead of the tables.
    StandardOutput,
    /// Written at the end, to a destination that cannot be replaced, such as a pipe.
    Appended(File),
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
        let identity = |found: Metadata| (found.dev(), found.ino());
        let found = fs::metadata(path).ok();
        let stdout = fs::metadata("/dev/stdout").ok().map(identity);
        if path == Path::new("-") || stdout.is_some() && found.clone().map(identity) == stdout {
            return Ok(Self::StandardOutput);
        }
        let is_descriptor =
            path == Path::new("/dev/stderr") || path.is_symlink() && path.parent().is_some_and(|dir| dir.ends_with("fd"));
        let opened = if is_descriptor || found.is_some_and(|found| !found.is_file()) {
            File::options().append(true).open(path).map(Self::Appended)
        } else {
            replacement(path).map(|_| Self::Replaced { path, is_saved: Cell::new(false) })
        };
        opened.with_context(|| format!("create {}", path.display()))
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
            Self::Appended(mut to) => write(&mut to, report),
            Self::Replaced { is_saved, .. } if is_saved.get() => Ok(()),
            Self::Replaced { path, .. } => replace(path, report),
        }
    }
}

fn replacement(path: &Path) -> io::Result<AtomicWriteFile> {
    AtomicWriteFile::open(if path.is_symlink() { fs::canonicalize(path)? } else { path.to_owned() })
}

fn replace(path: &Path, report: &Report) -> Result<()> {
    let mut to = replacement(path).with_context(|| format!("create {}", path.display()))?;
    write(&mut to, report)?;
    to.commit().with_context(|| format!("write {}", path.display()))
}

fn write(to: &mut impl Write, report: &Report) -> Result<()> {
    writeln!(to, "{}", serde_json::to_string_pretty(report)?).context("write the report as JSON")
}
