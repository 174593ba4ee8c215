//! Keeps fjall's count of changes above all that was ever counted.
//!
//! fjall numbers the changes of all tables with one counter, and of two rows with one key the greater number wins. When it opens a database
//! it goes on above the rows of the tables, but not above those of its list of tables. Who makes a table, fills it and drops it leaves a
//! removal there that is far above all other tables. After a restart the next table gets the same place in the list, with a lower number:
//! the list's next merge hides it behind the old removal, and the start after that takes its folder for garbage.

use std::io;
use std::path::Path;

use fjall::Database;

use super::integrity::file_trailer::Fields;
use super::{CURRENT_NAME, LIST_DIR};

/// More than is counted in the life of a database: some for each flush and each merge.
const COUNTED_MAX: u64 = 1 << 36;

/// Goes on above everything in the list of tables. To be called before a table is made or dropped.
///
/// Each change of the list makes the next version of it. A row that came with version `n` was counted under the one before, and so below
/// `n` times [`COUNTED_MAX`].
///
/// # Errors
/// The file that names the list's version cannot be read.
pub(super) fn go_on_above_all(database: &Database, tables_dir: &Path) -> io::Result<()> {
    database.supervisor.seqno.fetch_max(version_on_disk(&tables_dir.join(LIST_DIR))? * COUNTED_MAX);
    Ok(())
}

/// The number of the manifest that is in force in the folder of a table.
pub(super) fn version_on_disk(table: &Path) -> io::Result<u64> {
    let current = std::fs::read(table.join(CURRENT_NAME))?;
    Ok(Fields(&current).number().ok_or(io::ErrorKind::UnexpectedEof)?)
}
