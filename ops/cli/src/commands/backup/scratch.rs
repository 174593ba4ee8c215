//! Restores that are only examined, in a directory that is removed afterward.

use std::path::PathBuf;

use anyhow::Context;
use cairn_node::internals::{restore::Restore, restore::Source};
use cairn_node::{Components, Settings};

use crate::exit::ExitError;
use crate::process::{memory_limit, rlimit};

/// Creates a private directory in `parent`, or else in `TMPDIR`.
pub(super) fn create(parent: Option<PathBuf>) -> anyhow::Result<tempfile::TempDir> {
    let parent = parent.unwrap_or_else(std::env::temp_dir);
    let mut builder = tempfile::Builder::new();
    #[cfg(unix)]
    builder.permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let created = builder.prefix("cairn-verify-").tempdir_in(&parent);
    Ok(created.map_err(|error| ExitError::input(format!("create a scratch directory: {error}; set --scratch-dir")))?)
}

pub(super) async fn begin_restore(dir: PathBuf, source: Source) -> anyhow::Result<Restore> {
    rlimit::raise_limit();
    let mut settings = Settings { data_dir: Some(dir), ..Settings::default() };
    settings.memory.available_bytes = memory_limit::available_bytes();
    Ok(Restore::begin(&settings, &components()?, source).await?)
}

pub(super) fn components() -> anyhow::Result<Components> {
    Components::files().context("initialize the components")
}
