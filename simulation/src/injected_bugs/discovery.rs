//! Injected bugs in bootstrap and self-repair.

use cairn_node::DiscoveryRules;
use cairn_raft::Identity;
use uuid::Uuid;

use super::Bug;

/// Other kinds of bugs get the real rules.
pub(super) struct BrokenRules(pub Bug);

struct RealRules;

impl DiscoveryRules for RealRules {}

impl DiscoveryRules for BrokenRules {
    fn founders(&self, listed: &[String], silent: &[String]) -> Vec<String> {
        match (self.0, silent) {
            (Bug::BootstrapIgnoresSilent, [silent]) => listed.iter().filter(|peer| *peer != silent).cloned().collect(),
            _ => RealRules.founders(listed, silent),
        }
    }

    fn successor(&self, former: Option<Identity>, admitted: Identity) -> Identity {
        match (self.0, former) {
            (Bug::RepairKeepsId, Some(former)) => former,
            _ => RealRules.successor(former, admitted),
        }
    }

    fn cluster_id(&self, random: Uuid, name: Uuid) -> Uuid {
        if self.0 == Bug::KeepsConfiguredId { name } else { RealRules.cluster_id(random, name) }
    }

    fn checks_owners(&self) -> bool {
        self.0 != Bug::IgnoresOwners
    }
}
