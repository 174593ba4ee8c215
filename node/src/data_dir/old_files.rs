//! The files of a node that replaces itself. They are renamed in place to `NAME.replaced-by-ID`, because the data directory, `log`
//! and `tables` may be mount points, and are deleted once the new node is a voter.
//!
//! Invariants
//! - The identity goes first, so the old node never starts on part of its files.
//! - Every step can be repeated after a crash. The owner marks stay until the new identity overwrites them.
//! - Only names that Cairn writes are renamed, deleted, or taken as a sign of use.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairn_machine::NodeId;
use cairn_storage::FjallSettings;
use cairn_storage::blocking::{Blocking, BlockingExt};
use cairn_storage::fs::Fs;
use cairn_storage::log::{LAST_NAME, PREPARING_SUFFIX};

use super::engine::EngineFactory;
use super::{LOST_AND_FOUND, founders, identity, log_dir, owner, quarantine, store_dir};

const INFIX: &str = ".replaced-by-";

/// Whether a name in one of the directories is Cairn's.
type IsOwn = fn(&str) -> bool;

fn is_of_node(name: &str) -> bool {
    [identity::FILE, quarantine::FILE, founders::FILE].contains(&name)
}

fn is_of_log(name: &str) -> bool {
    is_segment(name) || [LAST_NAME, owner::FILE].contains(&name)
}

fn is_segment(name: &str) -> bool {
    let number = name.strip_suffix(".segment").or_else(|| name.strip_suffix(PREPARING_SUFFIX));
    number.is_some_and(|number| number.len() == 10 && number.parse::<u32>().is_ok())
}

/// The top level of a fjall database.
fn is_of_store(name: &str) -> bool {
    ["version", "lock", "keyspaces"].contains(&name) || name.strip_suffix(".jnl").is_some_and(|id| id.parse::<u64>().is_ok())
}

/// Whether a file or directory was set aside.
fn is_old(name: &str, is_own: IsOwn) -> bool {
    name.rsplit_once(INFIX).is_some_and(|(name, id)| is_own(name) && id.parse::<u64>().is_ok())
}

/// The files and directories that were set aside.
pub(crate) async fn list(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<PathBuf>> {
    let directories: [(_, IsOwn); 3] = [(dir.to_owned(), is_of_node), (log_dir(dir), is_of_log), (store_dir(dir), is_of_store)];
    let mut paths = Vec::new();
    for (dir, is_own) in directories {
        paths.extend(names(fs, &dir).await?.iter().filter(|name| is_old(name, is_own)).map(|name| dir.join(name)));
    }
    Ok(paths)
}

/// Whether `log` holds any file of a WAL. One that is set aside counts, so that an interrupted repair resumes.
pub(crate) async fn has_log(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
    Ok(names(fs, &log_dir(dir)).await?.iter().any(|name| is_of_log(name) || is_old(name, is_of_log)))
}

/// Whether a directory without an identity has been used by a member. A first start leaves a WAL without segments.
pub(crate) async fn has_remains(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
    Ok(in_use(fs, dir).await? != (false, false)
        || fs.exists(&dir.join(quarantine::FILE)).await?
        || !list(fs, dir).await?.is_empty())
}

/// Whether the WAL has segments, and whether the state store has files, that are not set aside.
pub(crate) async fn in_use(fs: &dyn Fs, dir: &Path) -> io::Result<(bool, bool)> {
    let has_segments = names(fs, &log_dir(dir)).await?.iter().any(|name| is_segment(name));
    Ok((has_segments, names(fs, &store_dir(dir)).await?.iter().any(|name| is_of_store(name))))
}

/// Rejects an unused directory whose `tables` belongs to something else.
pub(crate) async fn check_store_is_empty(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    let store = store_dir(dir);
    match names(fs, &store).await?.iter().find(|name| !name.starts_with('.') && !owner::is_file(name)) {
        Some(name) => Err(io::Error::other(format!(
            "{} is not a state store, but contains {name:?}: move that elsewhere, or use another data directory",
            store.display()
        ))),
        None => Ok(()),
    }
}

/// Rejects a `log` or `tables` that leads nowhere. The node would be admitted, and then fail to start.
pub(crate) async fn check_links(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    for path in names(fs, dir).await?.iter().map(|name| dir.join(name)) {
        if (path == log_dir(dir) || path == store_dir(dir)) && !fs.exists(&path).await? {
            return Err(io::Error::other(format!("{} is a dangling symlink: mount its disk", path.display())));
        }
    }
    Ok(())
}

/// Makes room for the node `successor`.
pub(crate) async fn set_aside(
    fs: &dyn Fs,
    blocking: &dyn Blocking,
    engine: Arc<dyn EngineFactory>,
    settings: FjallSettings,
    dir: &Path,
    successor: NodeId,
) -> io::Result<()> {
    let suffix = format!("{INFIX}{successor}");
    rename_all(fs, dir, &[identity::FILE], &suffix).await?;
    let log = names(fs, &log_dir(dir)).await?;
    // Also if all are renamed: a killed process may have left that unsynced.
    if !log.is_empty() {
        let own: Vec<_> = log.iter().map(String::as_str).filter(|name| is_of_log(name) && !owner::is_file(name)).collect();
        rename_all(fs, &log_dir(dir), &own, &suffix).await?;
    }
    let (store, ending) = (store_dir(dir), suffix.clone());
    blocking.run_in_background(move || engine.set_aside(&store, settings, &ending)).await?;
    rename_all(fs, dir, &[quarantine::FILE, founders::FILE], &suffix).await
}

/// Deletes everything that was set aside. Returns whether there was anything.
pub(crate) async fn remove(fs: &dyn Fs, blocking: &dyn Blocking, engine: Arc<dyn EngineFactory>, dir: &Path) -> io::Result<bool> {
    let store = store_dir(dir);
    blocking.run_in_background(move || engine.remove_set_aside(&store)).await?;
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

/// Sets a state store on real files aside, inside its directory. fjall ignores the new names. Blocks.
pub(crate) fn set_store_aside(dir: &Path, suffix: &str) -> io::Result<()> {
    change_store(dir, is_of_store, |path| {
        let mut aside = path.as_os_str().to_owned();
        aside.push(suffix);
        std::fs::rename(path, aside)
    })
}

/// Deletes what [`set_store_aside`] has kept. Blocks.
pub(crate) fn remove_old_stores(dir: &Path) -> io::Result<()> {
    let remove = |path: &Path| if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
    change_store(dir, |name| is_old(name, is_of_store), remove)
}

/// Durably applies `change` to the selected entries of a directory that may be missing.
fn change_store(dir: &Path, is_selected: IsOwn, change: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    if !dir.try_exists()? {
        return Ok(());
    }
    for entry in dir.read_dir()?.collect::<io::Result<Vec<_>>>()? {
        if entry.file_name().to_str().is_some_and(is_selected) {
            let path = entry.path();
            change(&path).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
        }
    }
    std::fs::File::open(dir)?.sync_all()
}
