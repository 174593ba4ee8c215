//! The identity file: binds a data directory to one node of one cluster. It is written at the first start and checked at every
//! later one.
//!
//! The instance id is recorded in the Raft membership. A wiped directory gets a new one, so it is rejected under its
//! old node id.
//!
//! Invariants
//! - A directory is used by one node of one cluster, with the shard count fixed at bootstrap.
//! - A corrupt file is reported, and never replaced with a new identity for the same files.

use std::path::Path;

use bytes::Bytes;
use cairn_machine::NodeId;
use cairn_raft::Identity;
use cairn_storage::fs::{Fs, read_file, write_file_atomically};

use super::{checksummed_file, cluster_id};
use crate::error::IdentityError;
use crate::settings::Settings;

pub(super) const FILE: &str = "identity";
/// The first line, with the format version. Persisted.
const HEADING: &str = "cairn-identity 1";
const FILE_BYTES_MAX: usize = 4096;

/// The contents of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub identity: Identity,
    pub shards: u16,
}

/// The error for a used directory that has no identity file.
pub(crate) fn lost(dir: &Path) -> IdentityError {
    IdentityError::Corrupt {
        path: dir.join(FILE).display().to_string(),
        reason: "it is missing, but the directory has been used",
    }
}

/// Reads the identity. Returns `None` if the directory has none yet.
///
/// # Errors
/// See [`IdentityError`].
pub(crate) async fn read_record(fs: &dyn Fs, dir: &Path) -> Result<Option<Record>, IdentityError> {
    let path = dir.join(FILE);
    if !fs.exists(&path).await? {
        return Ok(None);
    }
    let bytes = read_file(fs, &path, FILE_BYTES_MAX).await?;
    decode(&bytes, &path).map(Some)
}

/// Rejects a nested data directory. A backup restored one level too deep would look like a first start, and the initial members
/// would bootstrap an empty cluster.
///
/// # Errors
/// See [`IdentityError`].
pub(crate) async fn check_not_nested(fs: &dyn Fs, dir: &Path) -> Result<(), IdentityError> {
    for name in fs.list(dir).await? {
        // Ignores unreadable entries such as `lost+found`.
        let inner = read_file(fs, &dir.join(&name).join(FILE), FILE_BYTES_MAX).await;
        if inner.is_ok_and(|bytes| bytes.starts_with(HEADING.as_bytes())) {
            return Err(IdentityError::Nested { path: dir.join(name).display().to_string() });
        }
    }
    Ok(())
}

/// Writes the identity file. Everything an initialized directory needs must exist first: from now on, a missing file means data
/// loss.
///
/// # Errors
/// See [`IdentityError`].
pub(crate) async fn write(fs: &dyn Fs, dir: &Path, record: &Record) -> Result<(), IdentityError> {
    Ok(write_file_atomically(fs, &dir.join(FILE), Bytes::from(encode(record))).await?)
}

pub(crate) fn check(record: &Record, settings: &Settings) -> Result<(), IdentityError> {
    let same = |what, found: String, expected: String| {
        if found == expected { Ok(()) } else { Err(IdentityError::Mismatch { what, found, expected }) }
    };
    if !cluster_id::is_named(record.identity.cluster_id, settings.cluster.id) {
        same("cluster", record.identity.cluster_id.to_string(), settings.cluster.id.to_string())?;
    }
    same("node", record.identity.node_id.to_string(), settings.node.id.to_string())?;
    same("a cluster with shard count", record.shards.to_string(), settings.cluster.shard_count().to_string())
}

fn encode(record: &Record) -> String {
    let Identity { cluster_id, node_id, instance_id } = record.identity;
    let body = format!("{HEADING}\ncluster {cluster_id}\nnode {node_id}\nbirth {instance_id}\nshards {}\n", record.shards);
    checksummed_file::seal(&body)
}

fn decode(bytes: &[u8], path: &Path) -> Result<Record, IdentityError> {
    let damaged = |reason| IdentityError::Corrupt { path: path.display().to_string(), reason };
    let mut lines = checksummed_file::open(bytes).map_err(damaged)?.lines();
    let heading = lines.next().unwrap_or_default();
    if heading != HEADING {
        return Err(IdentityError::UnknownVersion { path: path.display().to_string(), found: heading.to_owned() });
    }
    let mut value = |name: &str| lines.next().and_then(|line| line.strip_prefix(name)?.strip_prefix(' '));
    let identity = Identity {
        cluster_id: value("cluster").and_then(|text| text.parse().ok()).ok_or_else(|| damaged("no cluster id"))?,
        node_id: value("node").and_then(|text| text.parse().ok()).map(NodeId).ok_or_else(|| damaged("no node id"))?,
        instance_id: value("birth").and_then(|text| text.parse().ok()).ok_or_else(|| damaged("no instance id"))?,
    };
    let shards = value("shards").and_then(|text| text.parse().ok()).ok_or_else(|| damaged("no shard count"))?;
    Ok(Record { identity, shards })
}

#[cfg(test)]
mod tests {
    use cairn_storage::fs::{MemoryFs, OpenMode};
    use uuid::Uuid;

    use super::*;

    const VERSION_ONE: &str = "cairn-identity 1\n\
        cluster 00000000-0000-0000-0000-000000000007\n\
        node 1\n\
        birth 00000000-0000-0000-0000-000000000003\n\
        shards 4\n\
        checksum 7d12b100\n";

    fn settings() -> Settings {
        let mut settings = Settings::default();
        settings.cluster.id = Uuid::from_u128(7);
        settings
    }

    async fn directory() -> MemoryFs {
        let fs = MemoryFs::default();
        fs.create_dir_all(Path::new("data")).await.expect("is made");
        fs
    }

    async fn create(fs: &dyn Fs, dir: &Path, settings: &Settings, instance_id: Uuid) -> Result<Identity, IdentityError> {
        let identity = Identity { cluster_id: settings.cluster.id, node_id: NodeId(settings.node.id), instance_id };
        write(fs, dir, &Record { identity, shards: settings.cluster.shard_count() }).await.map(|()| identity)
    }

    async fn read(fs: &dyn Fs, dir: &Path, settings: &Settings) -> Result<Option<Identity>, IdentityError> {
        read_record(fs, dir).await?.map(|record| check(&record, settings).map(|()| record.identity)).transpose()
    }

    #[tokio::test]
    async fn first_start_creates_the_identity_and_later_starts_read_it() {
        let fs = directory().await;
        assert_eq!(read(&fs, Path::new("data"), &settings()).await.expect("is read"), None);
        let first = create(&fs, Path::new("data"), &settings(), Uuid::from_u128(1)).await.expect("is written");
        let second = read(&fs, Path::new("data"), &settings()).await.expect("is read");
        assert_eq!(Some(first), second);
        assert_eq!(first.instance_id, Uuid::from_u128(1));
    }

    #[tokio::test]
    async fn directory_of_another_cluster_or_node_is_rejected() {
        let fs = directory().await;
        create(&fs, Path::new("data"), &settings(), Uuid::from_u128(1)).await.expect("is written");
        type Change = (&'static str, fn(&mut Settings));
        let changes: [Change; 3] = [
            ("cluster", |settings| settings.cluster.id = Uuid::from_u128(8)),
            ("node", |settings| settings.node.id = 2),
            ("a cluster with shard count", |settings| settings.cluster.shards = Some(8)),
        ];
        for (expected, change) in changes {
            let mut settings = settings();
            change(&mut settings);
            let error = read(&fs, Path::new("data"), &settings).await.expect_err("is refused");
            assert!(matches!(error, IdentityError::Mismatch { what, .. } if what == expected), "{error}");
        }
    }

    #[tokio::test]
    async fn version_one_format_is_stable_and_detects_bit_flips_and_truncation() {
        let record = Record {
            identity: Identity { cluster_id: Uuid::from_u128(7), node_id: NodeId(1), instance_id: Uuid::from_u128(3) },
            shards: 4,
        };
        assert_eq!(encode(&record), VERSION_ONE);
        let good = VERSION_ONE.as_bytes().to_vec();
        assert_eq!(decode(&good, Path::new("identity")).expect("is good"), record);
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            decode(&bad, Path::new("identity")).expect_err("is found");
        }
        for len in 0..good.len() {
            decode(&good[..len], Path::new("identity")).expect_err("is found");
        }
    }

    #[tokio::test]
    async fn corrupt_identity_is_not_treated_as_a_new_directory() {
        let fs = directory().await;
        create(&fs, Path::new("data"), &settings(), Uuid::from_u128(1)).await.expect("is written");
        let file = fs.open(Path::new("data/identity"), OpenMode::ReadWrite).await.expect("opens");
        file.set_len(20).await.expect("is cut");
        let error = read(&fs, Path::new("data"), &settings()).await.expect_err("is refused");
        assert!(matches!(error, IdentityError::Corrupt { .. }), "{error}");
    }
}
