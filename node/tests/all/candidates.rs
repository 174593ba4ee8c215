//! Helpers for nodes that have no identity yet.

use std::path::Path;

use cairn_machine::NodeId;
use cairn_raft::Identity;
use cairn_storage::fs::{Fs, write_file_atomically};
use cairn_storage::log::Log;
use cairn_testkit::{Cluster, eventually, get, http};

/// Starts a joining node as if `cairn cluster add` had already probed it, so that it opens its shards and its client port.
pub async fn start_probed(cluster: &mut Cluster, id: u64) {
    let cluster_id = cluster.node(cluster.running()[0]).identity().cluster_id;
    let member = &cluster.members[&id];
    let identity = Identity { cluster_id, node_id: NodeId(id), instance_id: uuid::Uuid::new_v4() };
    write_identity(&*member.disk.fs(), &member.data_dir(), identity, member.settings.cluster.shard_count()).await;
    cluster.start(id).await;
}

/// Gives an empty data directory a WAL and an identity, without owner marks.
pub async fn write_identity(fs: &dyn Fs, dir: &Path, Identity { cluster_id, node_id, instance_id }: Identity, shards: u16) {
    Log::create(fs, &dir.join("log")).await.expect("is created");
    let body = format!("cairn-identity 1\ncluster {cluster_id}\nnode {node_id}\nbirth {instance_id}\nshards {shards}\n");
    let text = format!("{body}checksum {:08x}\n", crc32fast::hash(body.as_bytes()));
    write_file_atomically(fs, &dir.join("identity"), text.into()).await.expect("is written");
}

/// Waits until a node without an identity gives this reason at `/readyz`.
pub async fn wait_for_reason(cluster: &Cluster, id: u64, reason: &str) {
    eventually(reason, async || http(cluster, id, &get("/readyz")).await.contains(reason).then_some(())).await;
}
