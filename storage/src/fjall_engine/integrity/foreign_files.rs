//! What others have left among the files of a database: a copy by hand, a folder of a backup program, a file that NFS has renamed.
//!
//! fjall reads each name as a number. It panics at a folder with another name, and at such a file it gives up as it does at damage, for which
//! sound tables would go aside. Neither says where.

use std::fs::{self, DirEntry};
use std::io;
use std::path::{Path, PathBuf};

use crate::fjall_engine::drop_keyspace::is_marked;
use crate::fjall_engine::{CURRENT_NAME, JOURNAL_SUFFIX, RUNS_DIR, TABLES_DIR, VALUES_DIR};

/// The first thing in a database that fjall would not get past.
pub(in crate::fjall_engine) fn find(dir: &Path) -> io::Result<Option<PathBuf>> {
    for entry in entries(dir)? {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_journal = name.strip_suffix(JOURNAL_SUFFIX).is_some_and(is_number) && entry.file_type()?.is_file();
        if entry.file_name().to_str().is_none() || name.to_ascii_lowercase().ends_with(JOURNAL_SUFFIX) && !is_journal {
            return Ok(Some(entry.path()));
        }
    }
    for table in entries(&dir.join(TABLES_DIR))? {
        if !table.file_type()?.is_file() && !is_number(&table.file_name().to_string_lossy()) {
            return Ok(Some(table.path()));
        }
        // fjall removes such a folder unseen.
        if is_marked(&table.path()) || !table.path().join(CURRENT_NAME).exists() {
            continue;
        }
        let files = [entries(&table.path().join(RUNS_DIR))?, entries(&table.path().join(VALUES_DIR))?];
        if let Some(stray) = files.iter().flatten().find(|file| is_stray_file(file)) {
            return Ok(Some(stray.path()));
        }
    }
    Ok(None)
}

/// fjall passes over what macOS leaves.
fn is_stray_file(file: &DirEntry) -> bool {
    let name = file.file_name().to_string_lossy().into_owned();
    name != ".DS_Store" && !name.starts_with("._") && (!is_number(&name) || file.path().is_dir())
}

fn is_number(name: &str) -> bool {
    name.parse::<u64>().is_ok()
}

/// What is in a folder; nothing where there is none.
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
    use crate::fjall_engine::tests::{has_its_row, with_a_row};
    use crate::fjall_engine::{FjallEngine, FjallSettings, LOCK_NAME};

    fn leave(dir: &Path, stray: &str) -> PathBuf {
        let path = dir.join(stray.trim_end_matches('/'));
        if stray.ends_with('/') { fs::create_dir(&path) } else { fs::write(&path, "left") }.expect("is made");
        path
    }

    #[test]
    fn a_stray_is_named_and_nothing_goes_aside_for_it() {
        let in_tables = ["keyspaces/1.bak/", "keyspaces/1/tables/7~", "keyspaces/1/blobs/.nfs01", "keyspaces/0/tables/77/"];
        for stray in ["._0.jnl", "0 copy.JNL", "5.jnl/"].into_iter().chain(in_tables) {
            let (_parent, dir) = with_a_row();
            let path = leave(&dir, stray);
            let refusal = FjallEngine::open_or_renew(&dir, FjallSettings::default()).err();
            let is_named = |reason: &str| reason.contains(&path.display().to_string());
            assert!(matches!(&refusal, Some(EngineError::Unopenable { reason, .. }) if is_named(reason)), "{stray}: {refusal:?}");
            fs::rename(&path, dir.with_file_name("elsewhere")).expect("is moved");
            assert!(has_its_row(&dir), "{stray}");
        }
    }

    #[test]
    fn what_does_no_harm_may_be_left_and_a_lock_that_was_removed_is_made_again() {
        let (_parent, dir) = with_a_row();
        for harmless in
            ["lost+found/", "keyspaces/notes", "keyspaces/1/notes", "keyspaces/1/tables/._1", "keyspaces/1/blobs/.DS_Store"]
        {
            leave(&dir, harmless);
        }
        for of_a_dropped_table in ["keyspaces/9/", "keyspaces/9/tables/", "keyspaces/9/tables/.nfs01"] {
            leave(&dir, of_a_dropped_table);
        }
        fs::remove_file(dir.join(LOCK_NAME)).expect("is there");
        assert!(has_its_row(&dir));
    }
}
