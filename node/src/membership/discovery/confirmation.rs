//! Confirms that a node's data directory belongs to the cluster of its listed peers, and keeps clients away until it does.
//!
//! Two clusters can have one name, so the name in the directory proves nothing. The sole voter of another cluster would acknowledge
//! writes by itself. The peer port stays open meanwhile, because the peers may have to join this node or to find it.
//!
//! Invariants
//! - A node whose voters are not a majority of the listed peers serves no client before it has asked those.
//! - A node whose voters are such a majority waits only if most listed peers belong to another cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_raft::{GroupMembers, NodeInfo, PeerConnector, is_majority};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use uuid::Uuid;

use super::client::{Peer, PeerState, Phase};
use crate::core::Core;
use crate::data_dir::cluster_id::is_named;
use crate::network::proto::DiscoverRequest;

/// The time between rounds while the node waits, and while it serves.
const WAITING_INTERVAL: Duration = Duration::from_millis(250);
const SERVING_INTERVAL: Duration = Duration::from_secs(2);

/// What the directory itself says about the listed peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Evidence {
    /// Most of them are its voters.
    Agrees,
    /// The list may be out of date, or the cluster may still have to grow.
    Plausible,
    Disagrees,
}

/// The check of one node.
struct Confirmation {
    listed: Vec<String>,
    cluster_id: Uuid,
    /// The cluster of each listed peer that has this node's cluster name. A peer that goes down keeps its entry.
    clusters: BTreeMap<String, Uuid>,
    /// Whether every listed peer has responded or failed once.
    has_asked: bool,
}

/// Starts the check. Call it before the client port is served, and run the returned task.
pub(crate) fn begin(core: &Arc<Core>, founders: Vec<NodeInfo>, connector: Arc<dyn PeerConnector>) -> BoxFuture<'static, ()> {
    let (settings, cluster_id) = (&core.settings, core.identity.cluster_id);
    let mut listed = settings.discovery.peer_addresses();
    listed.extend(settings.cluster.founders.iter().map(|founder| founder.peer_address.clone()));
    let is_sole_founder = settings.cluster.founders.len() == 1;
    // The exact id identifies the directory, as after a restore. With peers it may have been taken from there.
    let is_identified = !settings.discovery.is_enabled() && settings.cluster.id == cluster_id;
    // A node that is still joining has no vote.
    if listed.is_empty() || is_sole_founder || is_identified || core.wait_reason.is_set() {
        return Box::pin(std::future::ready(()));
    }
    let own = listed.iter().filter(|address| **address == core.own.peer_address);
    let clusters = own.map(|address| (address.clone(), cluster_id)).collect();
    let confirmation = Confirmation { listed, cluster_id, clusters, has_asked: false };
    core.doubt.current.send_replace(confirmation.doubt(confirmation.evidence_of(core, &founders)));
    Box::pin(confirmation.run(Arc::clone(core), founders, connector))
}

impl Confirmation {
    async fn run(mut self, core: Arc<Core>, founders: Vec<NodeInfo>, connector: Arc<dyn PeerConnector>) {
        while !self.is_confirmed() {
            if !core.doubt.is_set() {
                tokio::time::sleep(SERVING_INTERVAL).await;
                let lacks_leader = core.readiness.borrow().iter().any(|reason| matches!(reason, NotReady::NoLeader(_)));
                if !lacks_leader && self.evidence_of(&core, &founders) == Evidence::Agrees {
                    return;
                }
            } else if self.has_asked {
                tokio::time::sleep(WAITING_INTERVAL).await;
            }
            self.ask(&core, &connector).await;
            let doubt = self.doubt(self.evidence_of(&core, &founders));
            core.is_contested
                .store(doubt.is_some() && self.clusters.values().any(|id| *id != self.cluster_id), Ordering::Relaxed);
            match doubt {
                Some(doubt) => core.doubt.set(doubt),
                None => drop(core.doubt.current.send_replace(None)),
            }
        }
    }

    /// One round, which ends early if it confirms the directory.
    async fn ask(&mut self, core: &Core, connector: &Arc<dyn PeerConnector>) {
        let others = self.listed.iter().filter(|address| **address != core.own.peer_address).cloned();
        let ask =
            |address: String| async move { (Peer::at(connector, &address).discover(DiscoverRequest::default()).await, address) };
        let mut responses: FuturesUnordered<_> = others.map(ask).collect();
        while !self.is_confirmed()
            && let Some((response, address)) = responses.next().await
        {
            match response.map(|peer| self.cluster_of(core, &peer)) {
                Ok(Some(cluster_id)) => _ = self.clusters.insert(address, cluster_id),
                Ok(None) => _ = self.clusters.remove(&address),
                Err(_) => {}
            }
        }
        self.has_asked = true;
    }

    /// The peer's cluster, if this node's settings fit it. Any other shows that the list is wrong, and not the directory.
    fn cluster_of(&self, core: &Core, peer: &PeerState) -> Option<Uuid> {
        let Phase::Member { cluster_id, .. } = peer.phase else { return None };
        let (discovery, name) = (&core.settings.discovery, core.settings.cluster.id);
        let has_name =
            if discovery.is_enabled() { peer.cluster_name == discovery.cluster_name } else { is_named(cluster_id, name) };
        (has_name || cluster_id == self.cluster_id).then_some(cluster_id)
    }

    fn evidence_of(&self, core: &Core, founders: &[NodeInfo]) -> Evidence {
        let shard = &core.shards[0];
        let is_restored = cairn_raft::restore::ancestors(shard.store()).is_ok_and(|ancestors| !ancestors.is_empty());
        self.evidence(&shard.group.status().members, &core.own, founders, is_restored)
    }

    fn evidence(&self, members: &GroupMembers, own: &NodeInfo, founders: &[NodeInfo], is_restored: bool) -> Evidence {
        let are_most = |nodes: &[NodeInfo]| {
            let is_among = |address: &&String| nodes.iter().any(|node| node.peer_address == **address);
            is_majority(self.listed.iter().filter(is_among).count(), self.listed.len())
        };
        // A write then needs other voters, and those expect this node at this address.
        let is_expected =
            members.voters.len() > 1 && members.get(own.node_id).is_some_and(|it| it.peer_address == own.peer_address);
        if are_most(&members.voters) {
            Evidence::Agrees
        } else if is_expected || are_most(founders) || is_restored {
            // A restored cluster refuses writes until most listed peers vote.
            Evidence::Plausible
        } else {
            Evidence::Disagrees
        }
    }

    fn is_confirmed(&self) -> bool {
        is_majority(self.clusters.values().filter(|id| **id == self.cluster_id).count(), self.listed.len())
    }

    /// Why the node must not serve, with the remedy.
    fn doubt(&self, evidence: Evidence) -> Option<String> {
        if self.is_confirmed() {
            return None;
        }
        let own = self.cluster_id;
        let others = self.clusters.iter().filter(|(_, id)| **id != own);
        let others: Vec<_> = others.map(|(address, id)| format!("{address} belongs to cluster {id}")).collect();
        match evidence {
            Evidence::Agrees if !is_majority(others.len(), self.listed.len()) => None,
            _ if !others.is_empty() => Some(format!(
                "the data directory belongs to cluster {own}, but the listed peer {}: restart this node on its own directory. If \
                 this directory is the right one, stop those peers or correct the list, and restart this node",
                others.join(", and ")
            )),
            Evidence::Plausible if self.has_asked => None,
            _ => Some(format!(
                "the voters in the data directory of cluster {own} are not the listed peers, and most of those have not confirmed \
                 it: start them, restart this node on its own directory, or correct the list. If most nodes have moved, give each \
                 the new peer addresses in `addresses.overrides`"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::NodeId;

    use super::*;

    const OWN: Uuid = Uuid::from_u128(1);
    const OTHER: Uuid = Uuid::from_u128(2);

    fn node(id: u64, address: &str) -> NodeInfo {
        NodeInfo { node_id: NodeId(id), peer_address: address.to_owned(), ..NodeInfo::default() }
    }

    /// The check of node `a`, which lists `a`, `b` and `c`.
    fn check(heard: &[(&str, Uuid)], has_asked: bool) -> Confirmation {
        let clusters = [("a", OWN)].iter().chain(heard).map(|(address, id)| ((*address).to_owned(), *id)).collect();
        Confirmation { listed: ["a", "b", "c"].map(str::to_owned).into(), cluster_id: OWN, clusters, has_asked }
    }

    #[test]
    fn directory_is_compared_with_the_list() {
        let nodes = |addresses: &str| (1..).zip(addresses.split_whitespace()).map(|(id, at)| node(id, at)).collect::<Vec<_>>();
        for (voters, founders, is_restored, expected) in [
            ("a b c", "", false, Evidence::Agrees),
            ("moved b c", "", false, Evidence::Agrees),
            ("a d e", "", false, Evidence::Plausible),
            ("a", "a b c", false, Evidence::Plausible),
            ("a", "", true, Evidence::Plausible),
            ("a", "a", false, Evidence::Disagrees),
            ("x y z", "x y z", false, Evidence::Disagrees),
        ] {
            let members = GroupMembers { voters: nodes(voters), ..GroupMembers::default() };
            assert_eq!(check(&[], false).evidence(&members, &node(1, "a"), &nodes(founders), is_restored), expected, "{voters}");
        }
    }

    #[test]
    fn less_evidence_needs_more_from_the_peers() {
        let serves = |heard: &[(&str, Uuid)], has_asked| {
            [Evidence::Agrees, Evidence::Plausible, Evidence::Disagrees].map(|it| check(heard, has_asked).doubt(it).is_none())
        };
        assert_eq!(serves(&[], false), [true, false, false]);
        assert_eq!(serves(&[], true), [true, true, false]);
        assert_eq!(serves(&[("b", OTHER)], true), [true, false, false]);
        assert_eq!(serves(&[("b", OTHER), ("c", OTHER)], true), [false; 3]);
        assert_eq!(serves(&[("b", OTHER), ("c", OWN)], true), [true; 3]);
    }
}
