//! Crash-safe keyspace drop: the cleanup that fjall omits. fjall deletes the directory with the last handle, or at the next
//! start.
//!
//! Invariants
//! - Once the directory is deleted, none of its files is open. Open files would hold their space, possibly gigabytes, until the
//!   process exits.
//! - A partly deleted directory is never mistaken for a corrupt keyspace, however often the deletion is interrupted.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use fjall::AbstractTree;

/// The marker file in the directory of a dropped keyspace.
const MARKER: &str = "dropped";

/// Evicts a keyspace's files from fjall's descriptor cache. Call it when releasing a handle. A keyspace still in use reopens
/// them.
pub(super) fn close_files(keyspace: &fjall::Keyspace) {
    let Some(descriptors) = &keyspace.tree.tree_config().descriptor_table else { return };
    let (tree, version) = (keyspace.tree.id(), keyspace.tree.current_version());
    version.iter_tables().for_each(|run| descriptors.remove_for_table(&(tree, run.id()).into()));
    version.blob_files.list_ids().for_each(|file| descriptors.remove_for_blob_file(&(tree, *file).into()));
}

/// Marks a dropped keyspace's directory. Best effort, because a full disk may be the reason for the drop.
pub(super) fn mark(keyspace: &fjall::Keyspace) {
    if let Err(error) = File::create(keyspace.path().join(MARKER)).and_then(|_| File::open(keyspace.path())?.sync_all()) {
        tracing::debug!(%error, "failed to mark a keyspace as dropped");
    }
}

pub(super) fn is_marked(keyspace: &Path) -> bool {
    keyspace.join(MARKER).exists()
}

/// Deletes `current` from a marked directory, so that it no longer counts as a keyspace. fjall then deletes the other files in
/// arbitrary order.
pub(super) fn invalidate_if_marked(keyspace: &Path, current: &Path) -> io::Result<()> {
    if is_marked(keyspace) && current.exists() {
        fs::remove_file(current)?;
        File::open(keyspace)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::{Engine, Keyspace};
    use crate::fjall_engine::{BLOBS_DIR, CURRENT_NAME, FjallEngine, FjallSettings, KEYSPACES_DIR};

    fn fill(keyspace: &dyn Keyspace) {
        keyspace.ingest(&mut std::iter::once((Bytes::from("key"), Some(Bytes::from(vec![7; 4096]))))).expect("ingests");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn dropped_keyspace_leaves_no_open_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = FjallSettings { cache_bytes: 0, ..FjallSettings::default() };
        let engine = FjallEngine::open(dir.path(), settings).expect("opens");
        for last in ["none", "handle", "view"] {
            let keyspace = engine.open(last).expect("opens");
            fill(&*keyspace);
            let (view, keyspace) = ((last == "view").then(|| keyspace.view()), (last == "handle").then_some(keyspace));
            engine.drop_keyspace(last).expect("is dropped");
            assert!(keyspace.into_iter().all(|keyspace| keyspace.get(b"key").is_ok_and(|value| value.is_some())));
            assert!(view.into_iter().all(|view| view.get(b"key").is_ok_and(|value| value.is_some())));
        }
        // Keyspace 0 is fjall's internal list of keyspaces.
        let tables = dir.path().join(KEYSPACES_DIR);
        let is_ours = |file: &Path| file.starts_with(&tables) && !file.starts_with(tables.join("0"));
        let open = fs::read_dir("/proc/self/fd").expect("lists").filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        assert_eq!(open.filter(|file| is_ours(file)).collect::<Vec<_>>(), Vec::<std::path::PathBuf>::new());
    }

    #[test]
    fn dropping_view_of_live_keyspace_does_not_wait_for_compaction() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
        let (keyspace, raw) =
            (engine.open("t").expect("opens"), engine.database.keyspace("t", || engine.options()).expect("opens"));
        let (view, (dropped, ended)) = (keyspace.view(), std::sync::mpsc::channel());
        let ended = std::thread::scope(|scope| {
            let _held_by_compaction = raw.tree.get_version_history_lock();
            scope.spawn(move || {
                drop(view);
                dropped.send(())
            });
            ended.recv_timeout(std::time::Duration::from_secs(60))
        });
        assert_eq!(ended, Ok(()), "dropping the view does not block");
    }

    #[test]
    fn partly_deleted_keyspace_is_not_corruption() {
        for removed in [&[BLOBS_DIR][..], &[CURRENT_NAME, MARKER]] {
            reopen_without(removed);
        }
    }

    fn reopen_without(removed: &[&str]) {
        let (dir, copy) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
        let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
        let [dropped, kept] = ["dropped", "kept"].map(|name| engine.open(name).expect("opens"));
        fill(&*dropped);
        fill(&*kept);
        let folder = engine.database.keyspace("dropped", || engine.options()).expect("is there").path().to_owned();
        engine.drop_keyspace("dropped").expect("is dropped");
        // Simulate a kill while the keyspace is still held, and a second kill while its directory is being deleted.
        let copied = std::process::Command::new("cp").arg("-R").arg(dir.path().join(".")).arg(copy.path()).status();
        assert!(copied.expect("runs").success());
        let folder = copy.path().join(folder.strip_prefix(dir.path()).expect("is within"));
        for path in removed.iter().map(|name| folder.join(name)) {
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.expect("is there");
        }
        let reopened = FjallEngine::open(copy.path(), FjallSettings::default()).expect("opens");
        assert_eq!(reopened.keyspaces().expect("lists"), ["kept"]);
        assert!(reopened.open("kept").and_then(|kept| kept.get(b"key")).expect("reads").is_some());
    }
}
