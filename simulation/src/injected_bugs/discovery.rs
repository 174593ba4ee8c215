//! Injected bugs in bootstrap and self-repair.

use cairn_node::DiscoveryRules;
use cairn_raft::Identity;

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
}
