//! The file `founders`: the initial members of a cluster, on each of them. Any one of them can hand
//! the list to the others, and each writes it to its own logs.
//!
//! Invariant: the list counts only for a directory whose node id and instance id are in it.

use std::io;
use std::path::Path;

use bytes::Bytes;
use cairn_machine::NodeId;
use cairn_raft::{Identity, NodeInfo};
use cairn_storage::fs::{Fs, read_file, write_file_atomically};
use uuid::Uuid;

use super::checksummed_file;

pub(super) const FILE: &str = "founders";
/// The first line, with the format version. Persisted.
const HEADING: &str = "cairn-founders 1";
const FILE_BYTES_MAX: usize = 64 * 1024;

/// The initial members, if this node is one of them. A corrupt file counts as missing: the others then replicate the list.
pub(crate) async fn read(fs: &dyn Fs, dir: &Path, own: Identity) -> io::Result<Vec<NodeInfo>> {
    let path = dir.join(FILE);
    if !fs.exists(&path).await? {
        return Ok(Vec::new());
    }
    let Some((cluster_id, founders)) = decode(&read_file(fs, &path, FILE_BYTES_MAX).await?) else {
        tracing::warn!(path = %path.display(), "ignoring the corrupt list of initial members; the file can be deleted");
        return Ok(Vec::new());
    };
    let is_listed = founders.iter().any(|node| (node.node_id, node.instance_id) == (own.node_id, own.instance_id));
    Ok(if is_listed && cluster_id == own.cluster_id { founders } else { Vec::new() })
}

pub(crate) async fn write(fs: &dyn Fs, dir: &Path, cluster_id: Uuid, founders: &[NodeInfo]) -> io::Result<()> {
    write_file_atomically(fs, &dir.join(FILE), Bytes::from(encode(cluster_id, founders))).await
}

fn encode(cluster_id: Uuid, founders: &[NodeInfo]) -> String {
    let line =
        |node: &NodeInfo| format!("node {} {} {} {}\n", node.node_id, node.instance_id, node.peer_address, node.client_address);
    checksummed_file::seal(&format!("{HEADING}\ncluster {cluster_id}\n{}", founders.iter().map(line).collect::<String>()))
}

fn decode(bytes: &[u8]) -> Option<(Uuid, Vec<NodeInfo>)> {
    let mut lines = checksummed_file::open(bytes).ok()?.lines();
    lines.next().filter(|heading| *heading == HEADING)?;
    let cluster_id = lines.next()?.strip_prefix("cluster ")?.parse().ok()?;
    let node = |line: &str| {
        let ["node", id, instance_id, peer, client] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        let (node_id, instance_id) = (NodeId(id.parse().ok()?), instance_id.parse().ok()?);
        Some(NodeInfo { node_id, instance_id, peer_address: peer.to_owned(), client_address: client.to_owned() })
    };
    Some((cluster_id, lines.map(node).collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use cairn_storage::fs::MemoryFs;

    use super::*;

    #[tokio::test]
    async fn version_one_format_is_stable_and_counts_only_for_a_listed_directory() {
        let own = Identity { cluster_id: Uuid::from_u128(7), node_id: NodeId(1), instance_id: Uuid::from_u128(3) };
        let (peer_address, client_address) = ("a:7201".to_owned(), "a:7101".to_owned());
        let founders = [NodeInfo { node_id: own.node_id, instance_id: own.instance_id, peer_address, client_address }];
        let body = "cairn-founders 1\ncluster 00000000-0000-0000-0000-000000000007\n\
            node 1 00000000-0000-0000-0000-000000000003 a:7201 a:7101\n";
        assert_eq!(encode(own.cluster_id, &founders), checksummed_file::seal(body));

        let (fs, dir) = (MemoryFs::new(), Path::new("data"));
        write(&fs, dir, own.cluster_id, &founders).await.expect("is written");
        assert_eq!(read(&fs, dir, own).await.expect("is read"), founders);
        for other in [Identity { instance_id: Uuid::from_u128(4), ..own }, Identity { cluster_id: Uuid::from_u128(8), ..own }] {
            assert_eq!(read(&fs, dir, other).await.expect("is read"), []);
        }
    }
}
