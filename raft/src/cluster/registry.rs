//! Registry of the Raft groups that are open on this node, and the node's response to probes.

use std::collections::BTreeMap;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_machine::{NodeId, ShardId};
use cairn_storage::log::ShardLog;
use uuid::Uuid;

use crate::group::{Group, is_initialized};
use crate::identity::{Identity, NodeInfo};
use crate::transport::peers::ProbeResponse;
use crate::transport::relocation::Process;

/// A node's static description, as reported to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeDescriptor {
    /// The cluster's id.
    pub cluster_id: Uuid,
    /// The node's ids and addresses.
    pub node: NodeInfo,
    /// The configured number of shards.
    pub shards: u16,
    /// The newest state machine version that it applies.
    pub state_machine_version: u16,
}

/// The registry of a node's open shards. A shard that is not registered neither votes nor responds.
pub struct Groups {
    descriptor: NodeDescriptor,
    process_id: u64,
    /// Whether any shard is initialized, including shards whose group is not open yet.
    initialized: AtomicBool,
    serves: AtomicBool,
    disk_nearly_full: AtomicBool,
    open: RwLock<BTreeMap<ShardId, Group>>,
}

impl Groups {
    /// Creates an empty registry. `logs` are the logs of all shards. `process_id` is random for each start, so that peers can
    /// tell this node from a copy of its data directory.
    #[must_use]
    pub fn new(descriptor: NodeDescriptor, process_id: u64, logs: &[ShardLog]) -> Self {
        let initialized = logs.iter().any(is_initialized);
        Self {
            descriptor,
            process_id,
            initialized: AtomicBool::new(initialized),
            serves: AtomicBool::default(),
            disk_nearly_full: AtomicBool::default(),
            open: RwLock::default(),
        }
    }

    pub(crate) fn process(&self) -> Process {
        Process { node: self.descriptor.node.clone(), id: self.process_id }
    }

    /// The node's static description.
    #[must_use]
    pub fn descriptor(&self) -> &NodeDescriptor {
        &self.descriptor
    }

    /// The node's identity.
    pub(crate) fn identity(&self) -> Identity {
        Identity {
            cluster_id: self.descriptor.cluster_id,
            node_id: self.descriptor.node.node_id,
            instance_id: self.descriptor.node.instance_id,
        }
    }

    /// Registers a shard, so that peers can reach it.
    pub fn insert(&self, group: Group) {
        self.open.write().expect("lock is not poisoned").insert(group.shard(), group);
    }

    /// Unregisters a shard.
    pub fn remove(&self, shard: ShardId) -> Option<Group> {
        self.open.write().expect("lock is not poisoned").remove(&shard)
    }

    /// A shard, if it is open.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<Group> {
        self.open.read().expect("lock is not poisoned").get(&shard).cloned()
    }

    /// Every open shard, in order.
    #[must_use]
    pub fn all(&self) -> Vec<Group> {
        self.open.read().expect("lock is not poisoned").values().cloned().collect()
    }

    /// Whether this node has been initialized as part of a cluster.
    fn is_initialized(&self) -> bool {
        if !self.initialized.load(Ordering::Relaxed) && self.all().iter().any(Group::is_initialized) {
            self.initialized.store(true, Ordering::Relaxed);
        }
        self.initialized.load(Ordering::Relaxed)
    }

    /// Sets whether the node is serving clients (initially false). While it is not, peers prefer other targets for a leadership
    /// transfer.
    pub fn set_serves(&self, serves: bool) {
        self.serves.store(serves, Ordering::Relaxed);
    }

    /// Sets whether the node's disk is nearly full. Peers accept writes as long as enough other nodes have free space.
    pub fn set_disk_nearly_full(&self, nearly_full: bool) {
        self.disk_nearly_full.store(nearly_full, Ordering::Relaxed);
    }

    /// Returns this node's response to a probe.
    #[must_use]
    pub fn probe_response(&self) -> ProbeResponse {
        let all = self.all();
        ProbeResponse {
            cluster_id: self.descriptor.cluster_id,
            node: self.descriptor.node.clone(),
            initialized: self.is_initialized(),
            shards: self.descriptor.shards,
            serves: self.serves.load(Ordering::Relaxed) && !all.iter().any(Group::is_disk_stalled),
            applies_behind: all.iter().any(Group::applies_behind),
            inconsistent_shards: all.iter().filter(|group| group.check_consistent().is_err()).map(Group::shard).collect(),
            corrupt_shards: all.iter().filter(|group| group.is_corrupt()).map(Group::shard).collect(),
            disk_nearly_full: self.disk_nearly_full.load(Ordering::Relaxed),
            has_moved: false,
            state_machine_version: self.descriptor.state_machine_version,
            heartbeat: all.first().map(|group| group.settings().timing.heartbeat),
        }
    }

    /// Whether any shard's membership records another instance id for this node id.
    pub(crate) fn knows_another_instance(&self, node_id: NodeId, instance_id: Uuid) -> bool {
        let open = self.open.read().expect("lock is not poisoned");
        open.values().filter_map(|group| group.known_instance(node_id)).any(|known| known != instance_id)
    }
}
