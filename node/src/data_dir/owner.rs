//! Owner marks: the files `log/OWNER` and `tables/OWNER`, and their copy `wal-owner` beside the identity. Each of the three
//! directories may be a disk of its own, which can be absent, return later, or be swapped with another node's.
//!
//! Invariants
//! - A new directory's marks are durable before its identity is. An older one gets them once it has opened all shards.
//! - The copy is written last. A directory with the copy runs only on the WAL with the same mark.
//! - A node neither runs on nor changes a directory whose mark names another instance.
//! - A repair discards only files that a mark proves to be the node's own.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairn_machine::NodeId;
use cairn_raft::Identity;
use cairn_storage::fs::{Fs, make_dir, read_file, write_file_atomically};
use cairn_storage::log::{LAST_NAME, LogError};
use uuid::Uuid;

use super::checksummed_file::{self, Corruption};
use super::{candidate, log_dir, old_files, store_dir};
use crate::error::{IdentityError, StartError, WAL_MISSING};

pub(super) const FILE: &str = "OWNER";
const COPY: &str = "wal-owner";
/// The first line, with the format version. Persisted.
const HEADING: &str = "cairn-wal-owner 1";
const FILE_BYTES_MAX: usize = 4096;

/// The contents of a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Owner {
    instance_id: Uuid,
    /// Random. A candidate keeps its instance id across a crash, and may then create a second WAL on another disk.
    wal_id: Uuid,
    /// The cluster id and the node id, for messages. These lines are optional, and readers ignore further ones.
    node: Option<(Uuid, NodeId)>,
}

/// A mark as it was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mark {
    Missing,
    Corrupt(Corruption),
    Of(Owner),
}

/// The marks of one data directory.
pub(crate) struct Marks<'a> {
    fs: &'a dyn Fs,
    dir: &'a Path,
    store: Mark,
    log: Mark,
    copy: Mark,
}

impl<'a> Marks<'a> {
    pub(crate) async fn read(fs: &'a dyn Fs, dir: &'a Path) -> Result<Self, StartError> {
        let [store, log, copy] = paths(dir);
        let all = async {
            Ok(Self { fs, dir, store: read(fs, &store).await?, log: read(fs, &log).await?, copy: read(fs, &copy).await? })
        };
        all.await.map_err(StartError::of_dir(dir))
    }

    /// Whether the directory has opened all its shards under a release that writes marks, or was created by one.
    pub(crate) fn exist(&self) -> bool {
        self.copy != Mark::Missing
    }

    /// Rejects a WAL or state store that is not that of `own`, and a missing WAL.
    pub(crate) async fn check(&self, own: Identity) -> Result<(), StartError> {
        self.check_not_foreign(&[own.instance_id], Some(own))?;
        check_wal_present(self.fs, self.dir).await?;
        let [_, log, copy] = paths(self.dir);
        match (self.log, self.copy) {
            (Mark::Corrupt(what), _) => Err(damaged(log, what)),
            (_, Mark::Corrupt(what)) => Err(damaged(copy, what)),
            (Mark::Missing, Mark::Of(_)) => Err(foreign(log_dir(self.dir), None, Some(own))),
            (Mark::Of(found), Mark::Of(expected)) if found.wal_id != expected.wal_id => {
                Err(damaged(log, "the WAL was not created for this identity; if `log` has its own disk, another one is mounted"))
            }
            _ => Ok(()),
        }
    }

    /// Whether the marks prove that all of the WAL and the state store is this directory's, so that a new identity may discard
    /// it. `former` is the directory's identity, if it can be read. Fails if a mark names another instance.
    pub(crate) async fn prove_ownership(&self, former: Option<Identity>) -> Result<bool, StartError> {
        let unusable = StartError::of_dir(self.dir);
        let former_instance = former.map(|former| former.instance_id).or(self.copy.owner().map(|owner| owner.instance_id));
        // An interrupted attempt may have written some marks of the next identity.
        let next_instance = candidate::read(self.fs, self.dir).await.map_err(&unusable)?.map(|candidate| candidate.instance_id);
        self.check_not_foreign(&Vec::from_iter(former_instance.into_iter().chain(next_instance)), former)?;
        let (has_segments, has_store) = old_files::in_use(self.fs, self.dir).await.map_err(unusable)?;
        Ok((!has_segments || self.log.owner().is_some()) && (!has_store || self.store.owner().is_some()))
    }

    /// Rejects marks that name none of the `instances`.
    pub(crate) fn check_not_foreign(&self, instances: &[Uuid], own: Option<Identity>) -> Result<(), StartError> {
        for (path, mark) in [(log_dir(self.dir), self.log), (store_dir(self.dir), self.store)] {
            if let Some(owner) = mark.owner().filter(|owner| !instances.contains(&owner.instance_id)) {
                return Err(foreign(path, Some(owner), own));
            }
        }
        Ok(())
    }

    /// Writes the marks that a directory of `own` lacks. `wal_id` is used if the WAL has none yet.
    pub(crate) async fn complete(&self, own: Identity, wal_id: Uuid) -> io::Result<()> {
        let owner = Owner::new(own, self.log.owner().map_or(wal_id, |owner| owner.wal_id));
        for (path, mark) in paths(self.dir).iter().zip([self.store, self.log, self.copy]) {
            if mark != Mark::Of(owner) {
                write_mark(self.fs, path, owner).await?;
            }
        }
        Ok(())
    }
}

/// Marks a directory with a new WAL. Call it before writing the identity.
pub(crate) async fn write(fs: &dyn Fs, dir: &Path, own: Identity, wal_id: Uuid) -> io::Result<()> {
    for path in paths(dir) {
        write_mark(fs, &path, Owner::new(own, wal_id)).await?;
    }
    Ok(())
}

/// Rejects a used data directory that has no WAL at all.
pub(crate) async fn check_wal_present(fs: &dyn Fs, dir: &Path) -> Result<(), StartError> {
    let has_log = old_files::has_log(fs, dir).await.map_err(StartError::of_dir(dir))?;
    if has_log { Ok(()) } else { Err(damaged(log_dir(dir).join(LAST_NAME), WAL_MISSING)) }
}

/// The error for a state store whose membership has the instance id `found` for the node id of `own`.
pub(crate) fn foreign_store(dir: &Path, found: Uuid, own: Identity) -> StartError {
    foreign(store_dir(dir), Some(Owner { instance_id: found, wal_id: Uuid::nil(), node: None }), Some(own))
}

/// Whether this is a mark, or what an interrupted write of one left.
pub(super) fn is_file(name: &str) -> bool {
    name.strip_suffix(".tmp").unwrap_or(name) == FILE
}

impl Owner {
    fn new(identity: Identity, wal_id: Uuid) -> Self {
        Self { instance_id: identity.instance_id, wal_id, node: Some((identity.cluster_id, identity.node_id)) }
    }
}

impl Mark {
    fn owner(self) -> Option<Owner> {
        if let Self::Of(owner) = self { Some(owner) } else { None }
    }
}

/// In the order in which they are written.
fn paths(dir: &Path) -> [PathBuf; 3] {
    [store_dir(dir).join(FILE), log_dir(dir).join(FILE), dir.join(COPY)]
}

async fn write_mark(fs: &dyn Fs, path: &Path, owner: Owner) -> io::Result<()> {
    make_dir(fs, path.parent().expect("a mark is in a directory")).await?;
    write_file_atomically(fs, path, Bytes::from(encode(owner))).await
}

async fn read(fs: &dyn Fs, path: &Path) -> io::Result<Mark> {
    if !fs.exists(path).await? {
        return Ok(Mark::Missing);
    }
    let bytes = read_file(fs, path, FILE_BYTES_MAX).await?;
    // The checksum is right, so this is no corruption that a repair may delete.
    let newer = || io::Error::other(format!("{} has an unknown format: run the newer version", path.display()));
    checksummed_file::open(&bytes)
        .map_or_else(|what| Ok(Mark::Corrupt(what)), |body| decode(body).map(Mark::Of).ok_or_else(newer))
}

fn foreign(path: PathBuf, owner: Option<Owner>, own: Option<Identity>) -> StartError {
    let owner = match owner {
        Some(Owner { node: Some((cluster_id, node_id)), .. }) => format!("node {node_id} of cluster {cluster_id}"),
        Some(Owner { instance_id, .. }) => format!("the node whose identity file has the line \"birth {instance_id}\""),
        None => "another node".to_owned(),
    };
    let own = own.map_or_else(
        || "the data directory has no identity".to_owned(),
        |own| format!("this is node {} of cluster {}", own.node_id, own.cluster_id),
    );
    IdentityError::Foreign { path: path.display().to_string(), owner, own }.into()
}

fn damaged(file: PathBuf, what: &str) -> StartError {
    LogError::Corrupt { file, offset: 0, expected_batch: None, found_batch: None, what: what.to_owned() }.into()
}

fn encode(Owner { instance_id, wal_id, node }: Owner) -> String {
    let node = node.map(|(cluster_id, node_id)| format!("cluster {cluster_id}\nnode {node_id}\n")).unwrap_or_default();
    checksummed_file::seal(&format!("{HEADING}\nbirth {instance_id}\nwal {wal_id}\n{node}"))
}

fn decode(body: &str) -> Option<Owner> {
    let mut lines = body.lines();
    lines.next().filter(|heading| *heading == HEADING)?;
    let mut value = |name: &str| lines.next()?.strip_prefix(name);
    let (instance_id, wal_id) = (value("birth ")?.parse().ok()?, value("wal ")?.parse().ok()?);
    let mut node = || Some((value("cluster ")?.parse().ok()?, NodeId(value("node ")?.parse().ok()?)));
    Some(Owner { instance_id, wal_id, node: node() })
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
    const NODE_LINES: &str = "cluster 00000000-0000-0000-0000-000000000007\nnode 2\n";
    const OWN: Identity = Identity { cluster_id: Uuid::from_u128(7), node_id: NodeId(2), instance_id: Uuid::from_u128(3) };
    const WAL: Uuid = Uuid::from_u128(5);
    const DIR: &str = "data";

    /// A directory with the marks of the state store and the WAL, and the copy.
    async fn directory(marks: [Option<&str>; 3]) -> MemoryFs {
        let (fs, dir) = (MemoryFs::new(), Path::new(DIR));
        Log::create(&fs, &log_dir(dir)).await.expect("is created");
        make_dir(&fs, &store_dir(dir)).await.expect("is made");
        let used = [log_dir(dir).join("0000000001.segment"), store_dir(dir).join("version")].map(|path| (path, Some("")));
        for (path, text) in paths(dir).into_iter().zip(marks).chain(used) {
            if let Some(text) = text {
                write_file_atomically(&fs, &path, Bytes::from(text.to_owned())).await.expect("is written");
            }
        }
        fs
    }

    async fn checked(marks: [Option<&str>; 3]) -> Result<(), StartError> {
        Marks::read(&directory(marks).await, Path::new(DIR)).await?.check(OWN).await
    }

    async fn proven(marks: [Option<&str>; 3], former: Option<Identity>) -> Result<bool, StartError> {
        Marks::read(&directory(marks).await, Path::new(DIR)).await?.prove_ownership(former).await
    }

    #[tokio::test]
    async fn version_one_format_is_stable_and_older_marks_are_completed() {
        let body = checksummed_file::open(VERSION_ONE.as_bytes()).expect("is intact");
        let complete = checksummed_file::seal(&format!("{body}{NODE_LINES}"));
        for old in [None, Some(VERSION_ONE)] {
            let (fs, dir) = (directory([None, old, old]).await, Path::new(DIR));
            let wal_id = if old.is_some() { Uuid::max() } else { WAL };
            Marks::read(&fs, dir).await.expect("are read").complete(OWN, wal_id).await.expect("are written");
            for path in paths(dir) {
                assert_eq!(read_file(&fs, &path, FILE_BYTES_MAX).await.expect("is read"), complete, "{path:?}");
            }
        }
    }

    #[tokio::test]
    async fn node_runs_only_on_its_own_wal_and_state_store() {
        let (own, corrupt) = (Some(VERSION_ONE), VERSION_ONE.replace("05", "06"));
        for marks in [[own, own, own], [None, own, own], [Some(&corrupt), own, own], [own, own, None], [None; 3]] {
            checked(marks).await.expect("is accepted");
        }
        let other = encode(Owner::new(Identity { instance_id: Uuid::max(), node_id: NodeId(9), ..OWN }, WAL));
        for (marks, owner) in [
            ([own, None, own], "another node"),
            ([own, Some(&other), own], "node 9 of cluster"),
            ([None, Some(&other), None], "node 9 of cluster"),
            ([Some(&other), own, own], "node 9 of cluster"),
        ] {
            let error = checked(marks).await.expect_err("is refused");
            assert!(!error.is_corruption() && error.to_string().contains(owner), "{error}");
        }
        let other_wal = encode(Owner::new(OWN, Uuid::max()));
        for marks in [[own, Some(&other_wal), own], [own, Some(&corrupt), own], [own, own, Some(&corrupt)]] {
            assert!(checked(marks).await.expect_err("is refused").is_corruption(), "{marks:?}");
        }
        let newer = checksummed_file::seal("cairn-wal-owner 2\n");
        assert!(!checked([Some(&newer); 3]).await.expect_err("is refused").is_corruption());
    }

    #[tokio::test]
    async fn only_marked_files_are_provably_own() {
        let (own, corrupt) = (Some(VERSION_ONE), VERSION_ONE.replace("05", "06"));
        for former in [Some(OWN), None] {
            assert!(proven([own; 3], former).await.expect("is not foreign"));
            for marks in [[None, own, own], [own, None, own], [own, Some(&corrupt), own], [None; 3]] {
                assert!(!proven(marks, former).await.expect("is not foreign"), "{marks:?}");
            }
        }
        let error = proven([own, own, None], None).await.expect_err("nothing says who this node is");
        assert!(error.to_string().contains("birth 00000000-0000-0000-0000-000000000003"), "{error}");
    }
}
