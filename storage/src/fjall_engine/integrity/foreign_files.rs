//! Foreign file detection: finds entries that other programs left in the database, such as manual copies, backup directories, or
//! files renamed by NFS.
//!
//! fjall parses each name as a number. It panics on a directory with any other name. On such a file it fails as if the database
//! were corrupt, which would quarantine a healthy state store. In neither case does it report the path.

use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};

use crate::fjall_engine::drop_keyspace::is_marked;
use crate::fjall_engine::{BLOBS_DIR, CURRENT_NAME, JOURNAL_SUFFIX, KEYSPACES_DIR, SSTS_DIR};

/// Returns the first entry that would stop fjall from opening the database.
pub(in crate::fjall_engine) fn find(dir: &Path) -> io::Result<Option<PathBuf>> {
    for entry in entries(dir)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_journal = name.strip_suffix(JOURNAL_SUFFIX).is_some_and(is_number) && entry.file_type()?.is_file();
        if entry.file_name().to_str().is_none() || name.to_ascii_lowercase().ends_with(JOURNAL_SUFFIX) && !is_journal {
            return Ok(Some(entry.path()));
        }
    }
    for keyspace in entries(&dir.join(KEYSPACES_DIR))? {
        if !keyspace.file_type()?.is_file() && !is_number(&keyspace.file_name().to_string_lossy()) {
            return Ok(Some(keyspace.path()));
        }
        // fjall deletes such a directory without reading it.
        if is_marked(&keyspace.path()) || !keyspace.path().join(CURRENT_NAME).exists() {
            continue;
        }
        let files = [entries(&keyspace.path().join(SSTS_DIR))?, entries(&keyspace.path().join(BLOBS_DIR))?];
        if let Some(foreign) = files.iter().flatten().find(|file| is_foreign_file(file)) {
            return Ok(Some(foreign.path()));
        }
    }
    Ok(None)
}

/// fjall ignores macOS metadata files.
fn is_foreign_file(file: &DirEntry) -> bool {
    let name = file.file_name().to_string_lossy().into_owned();
    name != ".DS_Store" && !name.starts_with("._") && (!is_number(&name) || file.path().is_dir())
}

fn is_number(name: &str) -> bool {
    name.parse::<u64>().is_ok()
}

/// Lists a directory. A missing directory counts as empty.
pub(in crate::fjall_engine) fn entries(dir: &Path) -> io::Result<Vec<DirEntry>> {
    match fs::read_dir(dir) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(Vec::new()),
        entries => entries?.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::EngineError;
    use crate::fjall_engine::tests::{database_with_one_row, has_row};
    use crate::fjall_engine::{FjallEngine, FjallSettings, LOCK_NAME};

    fn leave(dir: &Path, foreign: &str) -> PathBuf {
        let path = dir.join(foreign.trim_end_matches('/'));
        if foreign.ends_with('/') { fs::create_dir(&path) } else { fs::write(&path, "left") }.expect("is made");
        path
    }

    #[test]
    fn foreign_file_is_reported_without_quarantine() {
        let in_keyspaces = ["keyspaces/1.bak/", "keyspaces/1/tables/7~", "keyspaces/1/blobs/.nfs01", "keyspaces/0/tables/77/"];
        for foreign in ["._0.jnl", "0 copy.JNL", "5.jnl/"].into_iter().chain(in_keyspaces) {
            let (_parent, dir) = database_with_one_row();
            let path = leave(&dir, foreign);
            let refusal = FjallEngine::open_or_quarantine(&dir, FjallSettings::default()).err();
            let is_named = |reason: &str| reason.contains(&path.display().to_string());
            assert!(
                matches!(&refusal, Some(EngineError::Unopenable { reason, .. }) if is_named(reason)),
                "{foreign}: {refusal:?}"
            );
            fs::rename(&path, dir.with_file_name("elsewhere")).expect("is moved");
            assert!(has_row(&dir), "{foreign}");
        }
    }

    #[test]
    fn harmless_files_are_ignored_and_missing_lock_file_is_recreated() {
        let (_parent, dir) = database_with_one_row();
        for harmless in
            ["lost+found/", "keyspaces/notes", "keyspaces/1/notes", "keyspaces/1/tables/._1", "keyspaces/1/blobs/.DS_Store"]
        {
            leave(&dir, harmless);
        }
        for in_dropped_keyspace in ["keyspaces/9/", "keyspaces/9/tables/", "keyspaces/9/tables/.nfs01"] {
            leave(&dir, in_dropped_keyspace);
        }
        fs::remove_file(dir.join(LOCK_NAME)).expect("is there");
        assert!(has_row(&dir));
    }
}
