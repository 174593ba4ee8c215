//! Keyspace list check: stops fjall from deleting a corrupt keyspace when it opens the database.
//!
//! fjall deletes a keyspace directory that is unlisted or has no `current` file, assuming an interrupted drop or creation. The
//! list is itself a keyspace, and fjall starts an empty one if its `current` file is missing. One lost file could therefore
//! destroy all rows, possibly the only copy.

use std::io;
use std::path::{Path, PathBuf};

use lsm_tree::{AbstractTree, Config, SeqNo, SequenceNumberCounter};

use super::foreign_files::entries;
use crate::fjall_engine::drop_keyspace::is_marked;
use crate::fjall_engine::{CURRENT_NAME, KEYSPACE_LIST_DIR, SSTS_DIR, indicates_corruption};

/// Key prefix of a keyspace's name in the list. The keyspace id follows it.
const NAME_KEY: u8 = b'n';

/// Returns the missing file, if any, that would make fjall delete this keyspace although it has rows and was not dropped.
pub(in crate::fjall_engine) fn lost_file(keyspace: &Path) -> io::Result<Option<PathBuf>> {
    if is_marked(keyspace) || !has_ssts(keyspace)? {
        return Ok(None);
    }
    let list = keyspace.with_file_name(KEYSPACE_LIST_DIR);
    let (of_list, own) = (list.join(CURRENT_NAME), keyspace.join(CURRENT_NAME));
    if !of_list.try_exists()? {
        return Ok(Some(of_list));
    }
    // A dropped keyspace's marker may have been deleted before its other files.
    Ok((!own.try_exists()? && is_listed(&list, keyspace)?).then_some(own))
}

fn has_ssts(keyspace: &Path) -> io::Result<bool> {
    Ok(!entries(&keyspace.join(SSTS_DIR))?.is_empty())
}

fn is_listed(list: &Path, keyspace: &Path) -> io::Result<bool> {
    let Some(number) = keyspace.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok()) else { return Ok(false) };
    let key = [&[NAME_KEY][..], &number.to_be_bytes()].concat();
    let list = Config::new(list, SequenceNumberCounter::default(), SequenceNumberCounter::default()).open();
    match list.and_then(|list| list.contains_key(key, SeqNo::MAX)) {
        Err(lsm_tree::Error::Io(error)) if !indicates_corruption(&error) => Err(error),
        // A corrupt list is no evidence that the keyspace was dropped.
        listed => Ok(listed.unwrap_or(true)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::engine::EngineError;
    use crate::fjall_engine::tests::database_with_one_row;
    use crate::fjall_engine::{FjallEngine, FjallSettings, KEYSPACES_DIR};

    #[test]
    fn missing_current_file_quarantines_instead_of_deleting_rows() {
        type Loss = fn(&Path) -> io::Result<()>;
        let losses: [(&str, Loss); 4] = [
            ("1/current", |keyspaces| fs::remove_file(keyspaces.join("1/current"))),
            ("1/current", |keyspaces| {
                fs::remove_file(keyspaces.join("1/current")).and_then(|()| fs::remove_file(keyspaces.join("0/v1")))
            }),
            ("0/current", |keyspaces| fs::remove_file(keyspaces.join("0/current"))),
            ("0/current", |keyspaces| fs::remove_dir_all(keyspaces.join("0"))),
        ];
        for (named, lose) in losses {
            let (_parent, dir) = database_with_one_row();
            lose(&dir.join(KEYSPACES_DIR)).expect("is there");
            let (_engine, quarantined) = FjallEngine::open_or_quarantine(&dir, FjallSettings::default()).expect("is renewed");
            let quarantined = quarantined.unwrap_or_else(|| panic!("{named}: no corruption was reported"));
            assert!(
                matches!(&quarantined.corruption, EngineError::Corrupt { reason, .. } if reason.contains(named)),
                "{quarantined:?}"
            );
            assert!(has_ssts(&quarantined.path.join(KEYSPACES_DIR).join("1")).expect("lists"), "{named}");
        }
    }
}
