//! The decisions of bootstrap and self-repair. A trait, so that the simulation can inject bugs.

use cairn_raft::Identity;
use uuid::Uuid;

use crate::data_dir::cluster_id;

/// The decisions on which the safety of discovery rests.
pub trait DiscoveryRules: Send + Sync + 'static {
    /// The peers that must all be empty for a bootstrap. They become the initial members.
    fn founders(&self, listed: &[String], _unreachable: &[String]) -> Vec<String> {
        listed.to_vec()
    }

    /// The identity of a directory that the cluster has admitted.
    fn successor(&self, _former: Option<Identity>, admitted: Identity) -> Identity {
        admitted
    }

    /// The id of a new cluster whose `cluster.id` is `name`.
    fn cluster_id(&self, random: Uuid, name: Uuid) -> Uuid {
        cluster_id::derive(random, name)
    }

    /// Whether a node checks that its WAL and state store are its own.
    fn checks_owners(&self) -> bool {
        true
    }
}

/// The rules of every real node.
pub struct CairnDiscovery;

impl DiscoveryRules for CairnDiscovery {}
