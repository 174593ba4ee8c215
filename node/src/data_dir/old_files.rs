//! The files of a node that replaces itself. They are renamed in place to `NAME.replaced-by-ID`, because the data directory and
//! `log` may be mount points, and are deleted once the new node is a voter.
//!
//! Invariants
//! - The identity goes first, so the old node never starts on part of its files.
//! - Every step can be repeated after a crash.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_machine::NodeId;
use cairn_storage::blocking::BlockingExt;
use cairn_storage::fs::Fs;

use crate::components::Components;
use crate::data_dir::{LOST_AND_FOUND, founders, identity, log_dir, quarantine, store_dir};
use crate::settings::StorageSettings;

const INFIX: &str = ".replaced-by-";

/// Whether a file or directory was set aside.
pub(crate) fn is_old(name: &str) -> bool {
    name.rsplit_once(INFIX).is_some_and(|(_, id)| id.parse::<u64>().is_ok())
}

/// The files and directories that were set aside.
pub(crate) async fn list(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for dir in [dir.to_owned(), log_dir(dir)] {
        paths.extend(names(fs, &dir).await?.iter().filter(|name| is_old(name)).map(|name| dir.join(name)));
    }
    Ok(paths)
}

/// Whether the WAL directory holds any file of its own.
pub(crate) async fn has_log(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
    Ok(names(fs, &log_dir(dir)).await?.iter().any(|name| !is_old(name)))
}

/// Whether a directory without an identity has been used by a member. A first start leaves only the WAL's `LAST`.
pub(crate) async fn has_remains(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
    Ok(names(fs, &log_dir(dir)).await?.iter().any(|name| !name.starts_with("LAST"))
        || !names(fs, &store_dir(dir)).await?.is_empty()
        || names(fs, dir).await?.iter().any(|name| name == quarantine::FILE || is_old(name)))
}

/// Makes room for the node `successor`.
pub(crate) async fn set_aside(
    components: &Components,
    settings: &StorageSettings,
    dir: &Path,
    successor: NodeId,
) -> io::Result<()> {
    let (fs, suffix) = (&*components.fs, format!("{INFIX}{successor}"));
    rename_all(fs, dir, &[identity::FILE], &suffix).await?;
    let log = names(fs, &log_dir(dir)).await?;
    let log: Vec<_> = log.iter().map(String::as_str).filter(|name| !is_old(name)).collect();
    if !log.is_empty() {
        rename_all(fs, &log_dir(dir), &log, &suffix).await?;
    }
    let (engine, store, settings, ending) = (Arc::clone(&components.engine), store_dir(dir), settings.clone(), suffix.clone());
    components.blocking.run_in_background(move || engine.set_aside(&store, &settings, &ending)).await?;
    rename_all(fs, dir, &[quarantine::FILE, founders::FILE], &suffix).await
}

/// Deletes everything that was set aside. Returns whether there was anything.
pub(crate) async fn remove(components: &Components, dir: &Path) -> io::Result<bool> {
    let fs = &*components.fs;
    let (engine, store) = (Arc::clone(&components.engine), store_dir(dir));
    components.blocking.run_in_background(move || engine.remove_set_aside(&store)).await?;
    let paths = list(fs, dir).await?;
    for path in &paths {
        fs.remove(path).await?;
    }
    fs.sync_dir(&log_dir(dir)).await?;
    fs.sync_dir(dir).await?;
    Ok(!paths.is_empty())
}

async fn rename_all(fs: &dyn Fs, dir: &Path, names: &[&str], suffix: &str) -> io::Result<()> {
    for name in names {
        let (from, to) = (dir.join(name), dir.join(format!("{name}{suffix}")));
        // If both exist, an interrupted attempt has already created the new file.
        if fs.exists(&from).await? {
            if fs.exists(&to).await? { fs.remove(&from).await? } else { fs.rename(&from, &to).await? }
        }
    }
    fs.sync_dir(dir).await
}

/// The entries of a directory that may be missing.
async fn names(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<String>> {
    let names = if fs.exists(dir).await? { fs.list(dir).await? } else { Vec::new() };
    Ok(names.into_iter().filter(|name| name != LOST_AND_FOUND).collect())
}

/// Sets a state store on real files aside. Blocks.
pub(crate) fn set_store_aside(dir: &Path, suffix: &str) -> io::Result<()> {
    if !dir.try_exists()? || dir.read_dir()?.all(|entry| entry.is_ok_and(|entry| entry.file_name() == LOST_AND_FOUND)) {
        return Ok(());
    }
    let failed = |reason: &dyn std::fmt::Display| {
        io::Error::other(format!("cannot rename {}: {reason}; move its contents elsewhere and restart", dir.display()))
    };
    // The new store would be on a different disk than the operator chose.
    if dir.is_symlink() {
        return Err(failed(&"it is a symlink"));
    }
    let mut aside = dir.as_os_str().to_owned();
    aside.push(suffix);
    std::fs::rename(dir, aside).map_err(|error| failed(&error))
}

/// Deletes the state stores that [`set_store_aside`] left beside `dir`. Blocks.
pub(crate) fn remove_old_stores(dir: &Path) -> io::Result<()> {
    let Some(parent) = dir.parent() else { return Ok(()) };
    for entry in parent.read_dir()? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_old) && entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}
