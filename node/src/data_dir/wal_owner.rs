//! The file `log/OWNER` and its copy `wal-owner` beside the identity: they bind a WAL to the identity that discovery created it
//! for. `log` may be on a disk of its own, so it can be absent while a node replaces itself, and return later.
//!
//! Invariants
//! - Both are durable before the identity is, and never change while it exists.
//! - A directory with the copy runs only on the WAL with the same file. One with neither file runs on any WAL without it.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_storage::fs::{Fs, read_file, write_file_atomically};
use cairn_storage::log::{LAST_NAME, LogError};
use uuid::Uuid;

use crate::data_dir::{checksummed_file, log_dir, old_files};
use crate::error::StartError;

pub(super) const FILE: &str = "OWNER";
const COPY: &str = "wal-owner";
/// The first line, with the format version. Persisted.
const HEADING: &str = "cairn-wal-owner 1";
const FILE_BYTES_MAX: usize = 4096;
/// How the error for a WAL without any files describes it.
pub(crate) const MISSING: &str = "the file is missing, like the rest of the WAL";

/// The contents of both files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    pub birth_id: Uuid,
    /// Random. A candidate keeps its instance id across a crash, and may then create a second WAL on another disk.
    pub wal_id: Uuid,
}

/// Binds a new, empty WAL. Call it before writing the identity.
pub(crate) async fn write(fs: &dyn Fs, dir: &Path, owner: Owner) -> io::Result<()> {
    for path in paths(dir) {
        write_file_atomically(fs, &path, Bytes::from(encode(owner))).await?;
    }
    Ok(())
}

/// Deletes what a candidate left that never got its identity.
pub(crate) async fn remove(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    for (dir, name) in [(log_dir(dir), FILE), (dir.to_owned(), COPY)] {
        if fs.exists(&dir.join(name)).await? {
            fs.remove(&dir.join(name)).await?;
            fs.sync_dir(&dir).await?;
        }
    }
    Ok(())
}

/// Rejects a used data directory that has no WAL at all.
pub(crate) async fn check_present(fs: &dyn Fs, dir: &Path) -> Result<(), StartError> {
    let has_log = old_files::has_log(fs, dir).await.map_err(|error| StartError::Directory { dir: dir.to_owned(), error })?;
    if has_log { Ok(()) } else { Err(damaged(log_dir(dir).join(LAST_NAME), MISSING)) }
}

/// Rejects a WAL that is missing, or is not the one of the instance `birth_id`.
pub(crate) async fn check(fs: &dyn Fs, dir: &Path, birth_id: Uuid) -> Result<(), StartError> {
    check_present(fs, dir).await?;
    let [file, copy] = paths(dir);
    let (found, expected) = (read(fs, dir, &file).await?, read(fs, dir, &copy).await?);
    if found.is_some_and(|owner| owner.birth_id != birth_id) || expected.is_some() && found != expected {
        return Err(damaged(
            file,
            "the WAL was not created for this identity; if `log` has its own disk, another one is mounted",
        ));
    }
    Ok(())
}

fn paths(dir: &Path) -> [PathBuf; 2] {
    [log_dir(dir).join(FILE), dir.join(COPY)]
}

async fn read(fs: &dyn Fs, dir: &Path, path: &Path) -> Result<Option<Owner>, StartError> {
    let unusable = |error| StartError::Directory { dir: dir.to_owned(), error };
    if !fs.exists(path).await.map_err(unusable)? {
        return Ok(None);
    }
    let bytes = read_file(fs, path, FILE_BYTES_MAX).await.map_err(unusable)?;
    let body = checksummed_file::open(&bytes).map_err(|what| damaged(path.to_owned(), what))?;
    // The checksum is right, so this is no damage that a repair may delete.
    let newer = || unusable(io::Error::other(format!("{} has an unknown format: run the newer version", path.display())));
    decode(body).map(Some).ok_or_else(newer)
}

fn damaged(file: PathBuf, what: &str) -> StartError {
    LogError::Damaged { file, offset: 0, expected_batch: None, found_batch: None, what: what.to_owned() }.into()
}

fn encode(Owner { birth_id, wal_id }: Owner) -> String {
    checksummed_file::seal(&format!("{HEADING}\nbirth {birth_id}\nwal {wal_id}\n"))
}

fn decode(body: &str) -> Option<Owner> {
    let mut lines = body.lines();
    lines.next().filter(|heading| *heading == HEADING)?;
    let mut id = |name: &str| lines.next()?.strip_prefix(name)?.parse::<Uuid>().ok();
    Some(Owner { birth_id: id("birth ")?, wal_id: id("wal ")? })
}

#[cfg(test)]
mod tests {
    use cairn_storage::fs::MemoryFs;
    use cairn_storage::log::Log;

    use super::*;

    const VERSION_ONE: &str = "cairn-wal-owner 1\n\
        birth 00000000-0000-0000-0000-000000000003\n\
        wal 00000000-0000-0000-0000-000000000005\n\
        checksum 782327c7\n";
    const OWNER: Owner = Owner { birth_id: Uuid::from_u128(3), wal_id: Uuid::from_u128(5) };

    async fn checked(file: Option<&str>, copy: Option<&str>) -> Result<(), StartError> {
        let (fs, dir) = (MemoryFs::new(), Path::new("data"));
        Log::create(&fs, &log_dir(dir)).await.expect("is created");
        for (path, text) in paths(dir).iter().zip([file, copy]) {
            if let Some(text) = text {
                write_file_atomically(&fs, path, Bytes::from(text.to_owned())).await.expect("is written");
            }
        }
        check(&fs, dir, OWNER.birth_id).await
    }

    #[tokio::test]
    async fn version_one_format_is_stable_and_admits_only_its_own_wal() {
        assert_eq!(encode(OWNER), VERSION_ONE);
        let own = Some(VERSION_ONE);
        for (file, copy) in [(own, own), (own, None), (None, None)] {
            checked(file, copy).await.expect("is accepted");
        }
        let other_node = encode(Owner { birth_id: Uuid::max(), ..OWNER });
        let (other_wal, corrupt) = (encode(Owner { wal_id: Uuid::max(), ..OWNER }), VERSION_ONE.replace("05", "06"));
        let (other_node, other_wal, corrupt) = (Some(&*other_node), Some(&*other_wal), Some(&*corrupt));
        for (file, copy) in [(None, own), (other_node, own), (other_node, None), (other_wal, own), (corrupt, own), (own, corrupt)]
        {
            assert!(checked(file, copy).await.expect_err("is refused").is_damage(), "{file:?} {copy:?}");
        }
        let newer = checksummed_file::seal("cairn-wal-owner 2\n");
        assert!(!checked(Some(&newer), Some(&newer)).await.expect_err("is refused").is_damage());
    }
}
