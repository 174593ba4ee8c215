//! Helpers for nodes that have no identity yet.

use std::path::Path;
use std::sync::Arc;

use cairn_machine::NodeId;
use cairn_raft::Identity;
use cairn_storage::fs::{Fs, write_file_atomically};
use cairn_storage::log::Log;

use crate::common::{Cluster, eventually, get, http};

impl Cluster {
    /// Starts a joining node as if `cairn cluster add` had already probed it, so that it opens its shards and its client port.
    pub async fn start_probed(&mut self, id: u64) {
        let cluster_id = self.node(self.running()[0]).identity().cluster_id;
        let member = &self.members[&id];
        let fs = member.disk.components(Arc::clone(&member.network), id, &member.free_space).fs;
        let identity = Identity { cluster_id, node_id: NodeId(id), birth_id: uuid::Uuid::new_v4() };
        write_identity(
            &*fs,
            &member.settings.data_dir.clone().unwrap_or_else(|| "memory".into()),
            identity,
            member.settings.cluster.shards,
        )
        .await;
        self.start(id).await;
    }
}

/// Gives an empty data directory a WAL and an identity, without owner marks.
pub async fn write_identity(fs: &dyn Fs, dir: &Path, Identity { cluster_id, node_id, birth_id }: Identity, shards: u16) {
    Log::create(fs, &dir.join("log")).await.expect("is created");
    let body = format!("cairn-identity 1\ncluster {cluster_id}\nnode {node_id}\nbirth {birth_id}\nshards {shards}\n");
    let text = format!("{body}checksum {:08x}\n", crc32fast::hash(body.as_bytes()));
    write_file_atomically(fs, &dir.join("identity"), text.into()).await.expect("is written");
}

/// Waits until a node without an identity gives this reason at `/readyz`.
pub async fn wait_for_reason(cluster: &Cluster, id: u64, reason: &str) {
    eventually(reason, async || http(cluster, id, &get("/readyz")).await.contains(reason).then_some(())).await;
}
