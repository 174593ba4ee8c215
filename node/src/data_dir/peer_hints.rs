//! Peer hints: the other members' peer addresses, stored outside the state store so that a node that lost its store knows where
//! to fetch a checkpoint. `cluster.founders` is not enough: a node that joined later has none, and initial members get replaced.
//!
//! Invariants
//! - The file is only a hint. A listed address grants no trust, and a missing or corrupt file loses only the hint.
//! - It is replaced atomically, and never by an empty list.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::NodeId;
use cairn_raft::{Group, Leadership};
use cairn_storage::fs::{Fs, read_file, write_file_atomically};
use tokio::sync::watch;

use super::checksummed_file;

/// Retry interval for a failed write. The membership may not change again for months.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
const FILE: &str = "peers";
/// The first line, with the format version. Persisted.
const HEADING: &str = "cairn-peers 1";
const FILE_BYTES_MAX: usize = 64 * 1024;

/// Returns the addresses recorded by the previous run.
pub(crate) async fn read(fs: &dyn Fs, dir: &Path) -> BTreeSet<String> {
    let path = dir.join(FILE);
    let found = async {
        if !fs.exists(&path).await? {
            return Ok(BTreeSet::new());
        }
        let bytes = read_file(fs, &path, FILE_BYTES_MAX).await?;
        decode(&bytes).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt"))
    };
    found.await.unwrap_or_else(|error: io::Error| {
        tracing::warn!(path = %path.display(), %error, "cannot read the peer hints; a lost state store can be fetched only from initial members");
        BTreeSet::new()
    })
}

/// Keeps the file in sync with the membership.
pub(crate) async fn keep(fs: Arc<dyn Fs>, dir: PathBuf, own: NodeId, groups: Vec<Group>) {
    let mut known = read(&*fs, &dir).await;
    let mut watches: Vec<watch::Receiver<Leadership>> = groups.iter().map(Group::watch).collect();
    loop {
        let now = addresses(&mut watches, own);
        if !now.is_empty() && now != known {
            match write_file_atomically(&*fs, &dir.join(FILE), Bytes::from(encode(&now))).await {
                Ok(()) => known = now,
                Err(error) => tracing::warn!(%error, "cannot write the peer hints"),
            }
        }
        let changes = watches.iter_mut().map(|watch| Box::pin(watch.changed()));
        let changed = tokio::time::timeout(RETRY_INTERVAL, futures::future::select_all(changes)).await;
        if changed.is_ok_and(|(changed, _, _)| changed.is_err()) {
            return;
        }
    }
}

/// The peer addresses of all other members of any shard.
fn addresses(watches: &mut [watch::Receiver<Leadership>], own: NodeId) -> BTreeSet<String> {
    let mut addresses = BTreeSet::new();
    for watch in watches {
        let now = watch.borrow_and_update();
        let others = now.members.all().filter(|node| node.node_id != own);
        addresses.extend(others.map(|node| node.peer_address.clone()));
    }
    addresses
}

fn encode(addresses: &BTreeSet<String>) -> String {
    let lines: String = addresses.iter().flat_map(|address| ["peer ", address, "\n"]).collect();
    checksummed_file::seal(&format!("{HEADING}\n{lines}"))
}

fn decode(bytes: &[u8]) -> Option<BTreeSet<String>> {
    let mut lines = checksummed_file::open(bytes).ok()?.lines();
    if lines.next() != Some(HEADING) {
        return None;
    }
    lines.map(|line| line.strip_prefix("peer ").map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use cairn_storage::fs::MemoryFs;

    use super::*;

    fn some() -> BTreeSet<String> {
        ["node-1:7201".to_owned(), "node-2:7201".to_owned()].into()
    }

    #[tokio::test]
    async fn hints_round_trip_and_a_missing_file_yields_none() {
        let fs = MemoryFs::new();
        fs.create_dir_all(Path::new("data")).await.expect("is made");
        assert_eq!(read(&fs, Path::new("data")).await, BTreeSet::new());
        write_file_atomically(&fs, Path::new("data/peers"), encode(&some()).into()).await.expect("is written");
        assert_eq!(read(&fs, Path::new("data")).await, some());
    }

    #[test]
    fn version_one_format_is_stable_and_detects_bit_flips_and_truncation() {
        let good = b"cairn-peers 1\npeer node-1:7201\npeer node-2:7201\nchecksum 6785c75f\n";
        assert_eq!(encode(&some()).as_bytes(), good);
        assert_eq!(decode(good), Some(some()));
        for bit in 0..good.len() * 8 {
            let mut bad = good.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bad), None, "bit {bit}");
        }
        for len in 0..good.len() {
            assert_eq!(decode(&good[..len]), None, "cut at {len}");
        }
    }
}
