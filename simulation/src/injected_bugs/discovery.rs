//! Injected bugs in bootstrap and self-repair.

use cairn_node::internals::DiscoveryRules;
use cairn_raft::Identity;
use uuid::Uuid;

use super::Bug;

/// Other kinds of bugs get the real rules.
pub(super) struct BrokenDiscovery(pub Bug);

struct RealDiscovery;

impl DiscoveryRules for RealDiscovery {}

impl DiscoveryRules for BrokenDiscovery {
    fn founders(&self, listed: &[String], unreachable: &[String]) -> Vec<String> {
        match (self.0, unreachable) {
            (Bug::BootstrapIgnoresSilent, [unreachable]) => listed.iter().filter(|peer| *peer != unreachable).cloned().collect(),
            _ => RealDiscovery.founders(listed, unreachable),
        }
    }

    fn successor(&self, former: Option<Identity>, admitted: Identity) -> Identity {
        match (self.0, former) {
            (Bug::RepairKeepsId, Some(former)) => former,
            _ => RealDiscovery.successor(former, admitted),
        }
    }

    fn cluster_id(&self, random: Uuid, name: Uuid) -> Uuid {
        if self.0 == Bug::KeepsConfiguredId { name } else { RealDiscovery.cluster_id(random, name) }
    }

    fn checks_owners(&self) -> bool {
        self.0 != Bug::IgnoresOwners
    }
}
