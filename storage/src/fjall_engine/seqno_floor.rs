//! Sequence number repair: keeps fjall's counter above every number that it has ever issued.
//!
//! fjall numbers the changes of all keyspaces with one counter, and the higher number wins between two rows with the same key. On
//! open it resumes above the rows of the user keyspaces, but ignores its internal keyspace list. Creating, filling and dropping a
//! keyspace leaves a tombstone in that list with a number far above all others. After a restart, the next keyspace reuses the
//! same list key with a lower number. The list's next compaction then hides it behind the old tombstone, and the following start
//! deletes its directory as garbage.

use std::io;
use std::path::Path;

use fjall::Database;

use super::integrity::file_trailer::Fields;
use super::{CURRENT_NAME, KEYSPACE_LIST_DIR};

/// More sequence numbers than a database uses in its lifetime, at a few per flush and compaction.
const SEQNOS_PER_VERSION: u64 = 1 << 36;

/// Raises the counter above every entry in the keyspace list. Call it before creating or dropping a keyspace.
///
/// Each change to the list increments its version. A row written with version `n` got its number under the previous version, so
/// that number is below `n` times [`SEQNOS_PER_VERSION`].
///
/// # Errors
/// The list's `current` file cannot be read.
pub(super) fn raise_seqno(database: &Database, keyspaces_dir: &Path) -> io::Result<()> {
    database.supervisor.seqno.fetch_max(version_on_disk(&keyspaces_dir.join(KEYSPACE_LIST_DIR))? * SEQNOS_PER_VERSION);
    Ok(())
}

/// The number of the current manifest in a keyspace's directory.
pub(super) fn version_on_disk(keyspace: &Path) -> io::Result<u64> {
    let current = std::fs::read(keyspace.join(CURRENT_NAME))?;
    Ok(Fields(&current).number().ok_or(io::ErrorKind::UnexpectedEof)?)
}
