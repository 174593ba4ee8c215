//! Which tables fjall keeps when it opens a database.
//!
//! It removes the folder of a table that it does not list, or that has no file `current`, as one that was being dropped or made. Its list is a table
//! too, and where that has no such file it begins an empty one: one lost file would cost all rows, of which there may be no other copy.

use std::io;
use std::path::{Path, PathBuf};

use lsm_tree::{AbstractTree, Config, SeqNo, SequenceNumberCounter};

use super::foreign_files::entries;
use crate::fjall_engine::drop_keyspace::is_marked;
use crate::fjall_engine::{CURRENT_NAME, LIST_DIR, RUNS_DIR, tells_of_damage};

/// What the key begins with under which the list has a table's name; its number follows.
const NAME_KEY: u8 = b'n';

/// The file for lack of which fjall would remove a table that has rows, and was not dropped.
pub(in crate::fjall_engine) fn lost_file(table: &Path) -> io::Result<Option<PathBuf>> {
    if is_marked(table) || !has_runs(table)? {
        return Ok(None);
    }
    let list = table.with_file_name(LIST_DIR);
    let (of_list, own) = (list.join(CURRENT_NAME), table.join(CURRENT_NAME));
    if !of_list.try_exists()? {
        return Ok(Some(of_list));
    }
    // The mark may have gone before the rest of a dropped table.
    Ok((!own.try_exists()? && is_listed(&list, table)?).then_some(own))
}

fn has_runs(table: &Path) -> io::Result<bool> {
    Ok(!entries(&table.join(RUNS_DIR))?.is_empty())
}

fn is_listed(list: &Path, table: &Path) -> io::Result<bool> {
    let Some(number) = table.file_name().and_then(|name| name.to_str()?.parse::<u64>().ok()) else { return Ok(false) };
    let key = [&[NAME_KEY][..], &number.to_be_bytes()].concat();
    let list = Config::new(list, SequenceNumberCounter::default(), SequenceNumberCounter::default()).open();
    match list.and_then(|list| list.contains_key(key, SeqNo::MAX)) {
        Err(lsm_tree::Error::Io(error)) if !tells_of_damage(&error) => Err(error),
        // A list that is damaged too does not say that the table was dropped.
        listed => Ok(listed.unwrap_or(true)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::engine::EngineError;
    use crate::fjall_engine::tests::with_a_row;
    use crate::fjall_engine::{FjallEngine, FjallSettings, TABLES_DIR};

    #[test]
    fn rows_that_one_lost_file_would_cost_go_aside() {
        type Loss = fn(&Path) -> io::Result<()>;
        let losses: [(&str, Loss); 4] = [
            ("1/current", |tables| fs::remove_file(tables.join("1/current"))),
            ("1/current", |tables| fs::remove_file(tables.join("1/current")).and_then(|()| fs::remove_file(tables.join("0/v1")))),
            ("0/current", |tables| fs::remove_file(tables.join("0/current"))),
            ("0/current", |tables| fs::remove_dir_all(tables.join("0"))),
        ];
        for (named, lose) in losses {
            let (_parent, dir) = with_a_row();
            lose(&dir.join(TABLES_DIR)).expect("is there");
            let (_engine, renewed) = FjallEngine::open_or_renew(&dir, FjallSettings::default()).expect("is renewed");
            let renewed = renewed.unwrap_or_else(|| panic!("{named}: nothing is said"));
            assert!(matches!(&renewed.damage, EngineError::Damaged { reason, .. } if reason.contains(named)), "{renewed:?}");
            assert!(has_runs(&renewed.aside.join(TABLES_DIR).join("1")).expect("lists"), "{named}");
        }
    }
}
