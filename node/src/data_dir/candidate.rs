//! The file `candidate`: the instance id under which a node without a usable identity asks its peers for one. It lets the node
//! resume after a crash. Once the identity is written, it is renamed to `joining`, which stays until the node is a voter.
//!
//! Invariant: the instance id in `candidate` has never voted, because the file is gone before the WAL opens.

use std::io;
use std::path::Path;

use bytes::Bytes;
use cairn_storage::fs::{Fs, read_file, write_file_atomically};
use uuid::Uuid;

use super::checksummed_file;

const FILE: &str = "candidate";
const JOINING_FILE: &str = "joining";
/// The first line, with the format version. Persisted.
const HEADING: &str = "cairn-candidate 1";
const FILE_BYTES_MAX: usize = 4096;

/// A node that has no identity yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub instance_id: Uuid,
    pub past: Past,
}

/// What the directory held before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Past {
    Empty,
    /// The files of a member. Its cluster is unknown if its identity file was corrupt.
    Member {
        cluster_id: Option<Uuid>,
    },
}

/// Returns `None` if the file is missing or corrupt. A new instance id is always safe.
pub(crate) async fn read(fs: &dyn Fs, dir: &Path) -> io::Result<Option<Candidate>> {
    let path = dir.join(FILE);
    if !fs.exists(&path).await? {
        return Ok(None);
    }
    Ok(decode(&read_file(fs, &path, FILE_BYTES_MAX).await?))
}

pub(crate) async fn write(fs: &dyn Fs, dir: &Path, candidate: &Candidate) -> io::Result<()> {
    write_file_atomically(fs, &dir.join(FILE), Bytes::from(encode(candidate))).await
}

/// Ends the candidacy of a directory that has an identity. `requests_join` is false for an initial member, and for a
/// node that an operator adds.
pub(crate) async fn end(fs: &dyn Fs, dir: &Path, requests_join: bool) -> io::Result<()> {
    let path = dir.join(FILE);
    if !fs.exists(&path).await? {
        return Ok(());
    }
    // A killed process may have left the identity unsynced.
    fs.sync_dir(dir).await?;
    if requests_join {
        fs.rename(&path, &dir.join(JOINING_FILE)).await?
    } else {
        fs.remove(&path).await?
    }
    fs.sync_dir(dir).await
}

/// Whether this is the file, or what an interrupted write of it left.
pub(crate) fn is_file(name: &str) -> bool {
    name.strip_suffix(".tmp").unwrap_or(name) == FILE
}

pub(crate) async fn is_joining(fs: &dyn Fs, dir: &Path) -> io::Result<bool> {
    fs.exists(&dir.join(JOINING_FILE)).await
}

pub(crate) async fn end_joining(fs: &dyn Fs, dir: &Path) -> io::Result<()> {
    fs.remove(&dir.join(JOINING_FILE)).await?;
    fs.sync_dir(dir).await
}

fn encode(candidate: &Candidate) -> String {
    let past = match candidate.past {
        Past::Empty => "empty".to_owned(),
        Past::Member { cluster_id: None } => "unknown".to_owned(),
        Past::Member { cluster_id: Some(id) } => id.to_string(),
    };
    checksummed_file::seal(&format!("{HEADING}\nbirth {}\npast {past}\n", candidate.instance_id))
}

fn decode(bytes: &[u8]) -> Option<Candidate> {
    let mut lines = checksummed_file::open(bytes).ok()?.lines();
    lines.next().filter(|heading| *heading == HEADING)?;
    let instance_id = lines.next()?.strip_prefix("birth ")?.parse().ok()?;
    let past = match lines.next()?.strip_prefix("past ")? {
        "empty" => Past::Empty,
        "unknown" => Past::Member { cluster_id: None },
        id => Past::Member { cluster_id: Some(id.parse().ok()?) },
    };
    Some(Candidate { instance_id, past })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_one_format_is_stable() {
        let member = |cluster_id| Past::Member { cluster_id };
        for (past, text) in [
            (Past::Empty, "empty"),
            (member(None), "unknown"),
            (member(Some(Uuid::from_u128(7))), "00000000-0000-0000-0000-000000000007"),
        ] {
            let candidate = Candidate { instance_id: Uuid::from_u128(3), past };
            let file =
                checksummed_file::seal(&format!("cairn-candidate 1\nbirth 00000000-0000-0000-0000-000000000003\npast {text}\n"));
            assert_eq!(encode(&candidate), file);
            assert_eq!(decode(file.as_bytes()), Some(candidate));
            assert_eq!(decode(file.replace('3', "4").as_bytes()), None);
        }
    }
}
