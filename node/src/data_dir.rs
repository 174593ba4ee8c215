//! The layout of a data directory, and its small text files: identity, peer hints, and the quarantine and restore markers.

pub(crate) mod checksummed_file;
pub(crate) mod identity;
pub(crate) mod peer_hints;
pub(crate) mod quarantine;
pub(crate) mod restore_marker;

use std::path::{Path, PathBuf};

/// The WAL directory.
pub(crate) fn log_dir(dir: &Path) -> PathBuf {
    dir.join("log")
}

/// The state store directory.
pub(crate) fn store_dir(dir: &Path) -> PathBuf {
    dir.join("tables")
}
