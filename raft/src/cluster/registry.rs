//! The shards that are open on this node, and what the node says of itself.

use std::collections::BTreeMap;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_machine::{NodeId, ShardId};
use cairn_storage::log::ShardLog;
use tokio::sync::SetOnce;
use uuid::Uuid;

use crate::group::{Group, is_initialized};
use crate::identity::Founders;
use crate::identity::{Identity, NodeInfo, Party};
use crate::log_throttle::LogThrottle;
use crate::transport::peers::Hello;

/// What a node says of itself to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeCard {
    /// The cluster to which it belongs.
    pub cluster_id: Uuid,
    /// Itself.
    pub node: NodeInfo,
    /// How many shards it is set up with.
    pub shards: u16,
    /// The founders in its settings.
    pub founders: Founders,
}

/// The shards of a node. A shard that is not here yet neither votes nor answers.
pub struct Groups {
    card: NodeCard,
    /// Whether any shard was part of a cluster when the node started, its group open or not.
    born: AtomicBool,
    serves: AtomicBool,
    disk_nearly_full: AtomicBool,
    /// Who knows this node from a life that it has forgotten.
    former_life_known_to: SetOnce<NodeId>,
    second_cluster: LogThrottle,
    open: RwLock<BTreeMap<ShardId, Group>>,
}

impl Groups {
    /// No shard is open yet; `logs` are those of all of them.
    #[must_use]
    pub fn new(card: NodeCard, logs: &[ShardLog]) -> Self {
        let born = logs.iter().any(is_initialized);
        Self {
            card,
            born: AtomicBool::new(born),
            serves: AtomicBool::default(),
            disk_nearly_full: AtomicBool::default(),
            former_life_known_to: SetOnce::new(),
            second_cluster: LogThrottle::default(),
            open: RwLock::default(),
        }
    }

    /// What the node says of itself.
    #[must_use]
    pub fn card(&self) -> &NodeCard {
        &self.card
    }

    /// The node's identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        Identity { cluster_id: self.card.cluster_id, node_id: self.card.node.node_id, birth_id: self.card.node.birth_id }
    }

    /// Opens a shard to its peers.
    pub fn insert(&self, group: Group) {
        self.open.write().expect("no one panics while holding it").insert(group.shard(), group);
    }

    /// Closes a shard to its peers.
    pub fn remove(&self, shard: ShardId) -> Option<Group> {
        self.open.write().expect("no one panics while holding it").remove(&shard)
    }

    /// A shard, if it is open.
    #[must_use]
    pub fn get(&self, shard: ShardId) -> Option<Group> {
        self.open.read().expect("no one panics while holding it").get(&shard).cloned()
    }

    /// Every open shard, in order.
    #[must_use]
    pub fn all(&self) -> Vec<Group> {
        self.open.read().expect("no one panics while holding it").values().cloned().collect()
    }

    /// Whether this node was ever part of a cluster.
    #[must_use]
    pub fn is_born(&self) -> bool {
        if !self.born.load(Ordering::Relaxed) && self.all().iter().any(Group::is_initialized) {
            self.born.store(true, Ordering::Relaxed);
        }
        self.born.load(Ordering::Relaxed)
    }

    /// Whether the node serves its clients. As long as it does not, as at first, its peers hand leadership to others where they can.
    pub fn set_serves(&self, serves: bool) {
        self.serves.store(serves, Ordering::Relaxed);
    }

    /// Whether the node's disk is nearly full: its peers take writes where enough others have room.
    pub fn set_disk_nearly_full(&self, nearly_full: bool) {
        self.disk_nearly_full.store(nearly_full, Ordering::Relaxed);
    }

    /// What this node says of itself to its peers.
    #[must_use]
    pub fn hello(&self) -> Hello {
        let all = self.all();
        Hello {
            cluster_id: self.card.cluster_id,
            node: self.card.node.clone(),
            born: self.is_born(),
            shards: self.card.shards,
            founders: self.card.founders.lines(),
            serves: self.serves.load(Ordering::Relaxed) && !all.iter().any(Group::is_disk_hung),
            applies_behind: all.iter().any(Group::applies_behind),
            unsound_shards: all.iter().filter(|group| group.check_sound().is_err()).map(Group::shard).collect(),
            disk_nearly_full: self.disk_nearly_full.load(Ordering::Relaxed),
            has_moved: false,
            heartbeat: all.first().map(|group| group.settings().timing.heartbeat),
        }
    }

    /// Takes note of whom a call means. Who founds a cluster alone knows nobody to ask whether it is there already. If it is, and has lost
    /// its founder's files, its members call the founder by the birth that they know. Heard in time, that keeps it from forming a second
    /// cluster. Later both may hold acknowledged writes, and only an operator can say which one is to stay.
    pub(crate) fn hear_call(&self, caller: Party, called: Party) {
        let me = self.identity().party();
        let is_former_life = called.node_id == me.node_id && called.birth_id != me.birth_id;
        if !is_former_life || self.card.founders.0.len() != 1 {
            return;
        }
        // The first one is enough.
        let _ = self.former_life_known_to.set(caller.node_id);
        if self.is_born() && self.second_cluster.is_due() {
            tracing::error!(
                this = %me, %caller, %called,
                "there are two clusters with this id: this node was wiped, and has formed a second one; the caller is of the first. Both \
                 may hold acknowledged writes: end one of them, and wipe nothing before its events are exported"
            );
        }
    }

    /// Waits until somebody calls this node by the birth of a life that it has forgotten.
    pub(crate) async fn former_life_known_to(&self) -> NodeId {
        *self.former_life_known_to.wait().await
    }

    /// Whether the members of any shard know this node id under another birth.
    pub(crate) fn knows_another_birth(&self, node_id: NodeId, birth_id: Uuid) -> bool {
        let open = self.open.read().expect("no one panics while holding it");
        open.values().filter_map(|group| group.known_birth(node_id)).any(|known| known != birth_id)
    }
}
