//! What fjall leaves undone when a table is dropped. Its folder goes when the last handle does, or at the next start.
//!
//! Invariants
//! - When the folder has gone, none of its files is open: they would keep their room, gigabytes of it, until the process ends.
//! - However often the removal of the folder is cut short, what is left of it is not taken for a damaged table.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use fjall::{AbstractTree, Keyspace};

/// A file in the folder of a table that fjall does not list any more.
const MARK: &str = "dropped";

/// Takes a table's files out of fjall's cache of descriptors. For whoever lets go of it: a table that lives on opens them again.
pub(super) fn close_files(table: &Keyspace) {
    let Some(descriptors) = &table.tree.tree_config().descriptor_table else { return };
    let (tree, version) = (table.tree.id(), table.tree.current_version());
    version.iter_tables().for_each(|run| descriptors.remove_for_table(&(tree, run.id()).into()));
    version.blob_files.list_ids().for_each(|file| descriptors.remove_for_blob_file(&(tree, *file).into()));
}

/// Marks the folder of a table that was dropped, as far as the disk allows: a full one is a reason to drop it.
pub(super) fn mark(table: &Keyspace) {
    if let Err(error) = File::create(table.path().join(MARK)).and_then(|_| File::open(table.path())?.sync_all()) {
        tracing::debug!(%error, "mark a table as dropped");
    }
}

/// Whether a folder has the mark of a table that was dropped.
pub(super) fn is_marked(table: &Path) -> bool {
    table.join(MARK).exists()
}

/// Removes the file that makes a marked folder a table, before fjall removes all of them, in any order.
pub(super) fn unmake_if_marked(table: &Path, current: &Path) -> io::Result<()> {
    if is_marked(table) && current.exists() {
        fs::remove_file(current)?;
        File::open(table)?.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::{Engine, Table};
    use crate::fjall_engine::{CURRENT_NAME, FjallEngine, FjallSettings, TABLES_DIR, VALUES_DIR};

    fn fill(table: &dyn Table) {
        table.ingest(&mut std::iter::once((Bytes::from("key"), Some(Bytes::from(vec![7; 4096]))))).expect("ingests");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn no_file_of_a_dropped_table_stays_open_whoever_has_read_it_last() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = FjallSettings { cache_bytes: 0, ..FjallSettings::default() };
        let engine = FjallEngine::open(dir.path(), settings).expect("opens");
        for last in ["nobody", "table", "view"] {
            let table = engine.open(last).expect("opens");
            fill(&*table);
            let (view, table) = ((last == "view").then(|| table.view()), Some(table).filter(|_| last == "table"));
            engine.drop_table(last).expect("is dropped");
            assert!(table.into_iter().all(|table| table.get(b"key").is_ok_and(|value| value.is_some())));
            assert!(view.into_iter().all(|view| view.get(b"key").is_ok_and(|value| value.is_some())));
        }
        // fjall's own list of tables is number 0.
        let tables = dir.path().join(TABLES_DIR);
        let is_of_ours = |file: &Path| file.starts_with(&tables) && !file.starts_with(tables.join("0"));
        let open = fs::read_dir("/proc/self/fd").expect("lists").filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        assert_eq!(open.filter(|file| is_of_ours(file)).collect::<Vec<_>>(), Vec::<std::path::PathBuf>::new());
    }

    #[test]
    fn the_view_of_a_table_that_lives_on_ends_without_waiting_for_a_merge() {
        let dir = tempfile::tempdir().expect("a directory");
        let engine = FjallEngine::open(dir.path(), FjallSettings::default()).expect("opens");
        let (table, keyspace) =
            (engine.open("t").expect("opens"), engine.database.keyspace("t", || engine.options()).expect("opens"));
        let (view, (dropped, ended)) = (table.view(), std::sync::mpsc::channel());
        let ended = std::thread::scope(|scope| {
            let _as_a_merge_that_ends = keyspace.tree.get_version_history_lock();
            scope.spawn(move || {
                drop(view);
                dropped.send(())
            });
            ended.recv_timeout(std::time::Duration::from_secs(60))
        });
        assert_eq!(ended, Ok(()), "it does not wait");
    }

    #[test]
    fn a_dropped_table_that_was_removed_in_part_is_no_damage() {
        for removed in [&[VALUES_DIR][..], &[CURRENT_NAME, MARK]] {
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
        engine.drop_table("dropped").expect("is dropped");
        // The process is killed while the table is held, and the next one while it removes the folder.
        let copied = std::process::Command::new("cp").arg("-R").arg(dir.path().join(".")).arg(copy.path()).status();
        assert!(copied.expect("runs").success());
        let folder = copy.path().join(folder.strip_prefix(dir.path()).expect("is within"));
        for path in removed.iter().map(|name| folder.join(name)) {
            if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.expect("is there");
        }
        let reopened = FjallEngine::open(copy.path(), FjallSettings::default()).expect("opens");
        assert_eq!(reopened.tables().expect("lists"), ["kept"]);
        assert!(reopened.open("kept").and_then(|kept| kept.get(b"key")).expect("reads").is_some());
    }
}
