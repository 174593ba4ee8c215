//! What a candidate does about its peers' answers. This is a pure function.

use std::collections::{BTreeMap, BTreeSet};

use cairn_machine::NodeId;
use cairn_raft::NodeInfo;
use uuid::Uuid;

use super::candidate::QUORUM_REMEDY;
use super::client::{PeerState, Phase};
use crate::core::components::DiscoveryRules;
use crate::data_dir::cluster_id::is_named;
use crate::settings::{SHARDS_DEFAULT, is_loopback};

const OTHER_CLUSTER_REMEDY: &str = "if their cluster replaces this node's, as after a restore, stop this node, empty its data \
    directory and remove any cluster.id; otherwise start the other nodes, or correct --peers";

/// For an initial member without data, whose cluster exists.
pub(super) const REPLACE_REMEDY: &str = "if this node's disk is not mounted, mount it and restart. If its data is lost, start it \
    with --join, a new node.id and no cluster.founders, and run `cairn cluster replace OLD_ID PEER_ADDRESS`";

/// The answers of one round by address, or why there was none. It covers the listed peers, and members that have called.
pub(super) type PeerStates = BTreeMap<String, Result<PeerState, String>>;

/// The shard count of a new cluster: the candidate's `own`, or else that of the first empty peer that sets one.
pub(super) fn shards_of_new_cluster(own: Option<u16>, peer_states: &PeerStates) -> u16 {
    let empty = peer_states.values().flatten().filter(|peer_state| matches!(peer_state.phase, Phase::Empty { .. }));
    own.into_iter().chain(empty.filter_map(|peer_state| peer_state.shards)).next().unwrap_or(SHARDS_DEFAULT)
}

/// The candidate.
pub(super) struct Survey<'a> {
    pub cluster_name: &'a str,
    pub listed: &'a [String],
    /// The node ids of `listed` in a founder list. Empty with `discovery.peers`.
    pub node_ids: &'a [NodeId],
    /// See [`shards_of_new_cluster`].
    pub shards: u16,
    pub instance_id: Uuid,
    /// Whether it may become an initial member.
    pub is_empty: bool,
    /// The id or the `cluster.id` of the only cluster that it may join.
    pub cluster_id: Option<Uuid>,
    pub rules: &'a dyn DiscoveryRules,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Choose a cluster id for these initial members.
    Bootstrap(Vec<NodeInfo>),
    /// The first peer has done so, and this node is among the members.
    Adopt { cluster_id: Uuid, shards: u16, founders: Vec<NodeInfo> },
    /// Ask these members for a node id.
    Join { cluster_id: Uuid, shards: u16, members: Vec<String> },
    /// Why nothing can be done, with the remedy.
    Wait(String),
}

impl Survey<'_> {
    pub(super) fn decide(&self, peer_states: &PeerStates) -> Step {
        let mut clusters = BTreeMap::<_, Vec<_>>::new();
        for (address, peer_state) in peer_states {
            let Ok(PeerState { cluster_name, shards: Some(shards), phase: Phase::Member { cluster_id, founders }, .. }) =
                peer_state
            else {
                continue;
            };
            let has_other_name = !self.has_founder_list() && cluster_name != self.cluster_name;
            if has_other_name || self.cluster_id.is_some_and(|only| !is_named(*cluster_id, only)) {
                continue;
            }
            if self.is_empty && founders.iter().any(|node| node.instance_id == self.instance_id) {
                return Step::Adopt { cluster_id: *cluster_id, shards: *shards, founders: founders.clone() };
            }
            clusters.entry((*cluster_id, *shards)).or_default().push(address.clone());
        }
        if clusters.len() > 1 {
            let each = clusters.iter().map(|((id, _), members)| format!("{} in cluster {id}", members.join(", ")));
            return Step::Wait(format!(
                "the peers belong to different clusters ({}): stop the nodes of the obsolete one, and empty their data directories",
                each.collect::<Vec<_>>().join("; ")
            ));
        }
        match clusters.pop_first() {
            Some(((cluster_id, _), members)) if self.has_founder_list() => {
                Step::Wait(format!("{} already belongs to cluster {cluster_id}: {REPLACE_REMEDY}", members[0]))
            }
            Some(((cluster_id, shards), members)) => Step::Join { cluster_id, shards, members },
            None if self.is_empty => self.founders(peer_states).map_or_else(Step::Wait, Step::Bootstrap),
            None => {
                let others = peer_states
                    .iter()
                    .filter(|(_, peer_state)| !peer_state.as_ref().is_ok_and(|it| it.node.instance_id == self.instance_id));
                let each: String =
                    others.map(|(address, peer_state)| format!("; {address} {}", self.describe(peer_state))).collect();
                let cluster = self.cluster_id.map_or_else(|| "its cluster".to_owned(), |id| format!("cluster {id}"));
                let is_namesake =
                    |it: &PeerState| it.cluster_name == self.cluster_name && matches!(it.phase, Phase::Member { .. });
                let remedy = if peer_states.values().flatten().any(is_namesake) { OTHER_CLUSTER_REMEDY } else { QUORUM_REMEDY };
                Step::Wait(format!("no member of {cluster} responds{each}: {remedy}"))
            }
        }
    }

    /// The initial members, if this node is to bootstrap the cluster now.
    fn founders(&self, peer_states: &PeerStates) -> Result<Vec<NodeInfo>, String> {
        let unreachable: Vec<_> = self.listed.iter().filter(|address| peer_states[*address].is_err()).cloned().collect();
        let required = self.rules.founders(self.listed, &unreachable);
        let unlisted = peer_states.keys().filter(|address| !self.listed.contains(address));
        let (mut founders, mut obstacles) = (Vec::new(), Vec::new());
        for (address, id) in required.iter().chain(unlisted).zip(1..) {
            let configured = self.listed.iter().zip(self.node_ids).find(|(listed, _)| *listed == address).map(|(_, id)| *id);
            match &peer_states[address] {
                Ok(peer_state) if required.contains(address) && self.agrees_with(peer_state) => match configured {
                    Some(id) if id != peer_state.node.node_id => {
                        obstacles
                            .push(format!("{address} has the node.id {}, but is listed as node {id}", peer_state.node.node_id));
                    }
                    _ => founders.push(NodeInfo { node_id: configured.unwrap_or(NodeId(id)), ..peer_state.node.clone() }),
                },
                other => obstacles.push(format!("{address} {}", self.describe(other))),
            }
        }
        if !obstacles.is_empty() {
            return Err(format!(
                "a new cluster forms once every listed peer runs with an empty data directory and the same settings: {}",
                obstacles.join("; ")
            ));
        }
        let (mut instances, mut client_addresses) = (BTreeSet::new(), BTreeSet::new());
        for (address, node) in required.iter().zip(&founders) {
            if !instances.insert(node.instance_id) {
                return Err(format!("{address} leads to the same node as another listed peer: list each node once"));
            }
            if !client_addresses.insert(&node.client_address) {
                return Err(format!("two peers advertise {}: give each its own advertised address", node.client_address));
            }
        }
        // The first peer reaches itself on loopback, so calling the advertised addresses does not find this.
        let (local, remote): (Vec<_>, Vec<_>) = founders.iter().map(|node| &node.peer_address).partition(|it| is_loopback(it));
        if let (Some(local), Some(remote)) = (local.first(), remote.first()) {
            return Err(format!("a listed peer advertises {local}, which {remote} cannot reach: check its advertised address"));
        }
        match (required.first(), founders.first()) {
            (_, Some(first)) if first.instance_id == self.instance_id => Ok(founders),
            (Some(first), _) => Err(format!("{first} is about to bootstrap the cluster; if this lasts, see its log")),
            (None, _) => Err("no peer responds".to_owned()),
        }
    }

    fn has_founder_list(&self) -> bool {
        !self.node_ids.is_empty()
    }

    fn agrees_with(&self, peer_state: &PeerState) -> bool {
        let is_empty = matches!(&peer_state.phase, Phase::Empty { peers } if peers == self.listed);
        is_empty && peer_state.cluster_name == self.cluster_name && peer_state.shards.is_none_or(|shards| shards == self.shards)
    }

    fn describe(&self, peer_state: &Result<PeerState, String>) -> String {
        let peer_state = match peer_state {
            Ok(peer_state) => peer_state,
            Err(reason) => return format!("does not respond ({reason})"),
        };
        // Without peers, a member has no name, and a candidate has its node id already.
        let has_peers = match peer_state.phase {
            Phase::Member { .. } => !peer_state.cluster_name.is_empty(),
            Phase::Empty { .. } | Phase::Joining => peer_state.node.node_id == NodeId(0),
        };
        match &peer_state.phase {
            Phase::Member { cluster_id, .. } if self.has_founder_list() => format!("belongs to cluster {cluster_id}"),
            _ if !self.has_founder_list() && !has_peers => "was not started with --peers".to_owned(),
            _ if self.has_founder_list() && has_peers => "was started with --peers".to_owned(),
            _ if self.has_founder_list() && peer_state.cluster_name != self.cluster_name => {
                format!("has the cluster.id {}", peer_state.cluster_name)
            }
            _ if peer_state.cluster_name != self.cluster_name => format!("has the cluster name {:?}", peer_state.cluster_name),
            Phase::Member { cluster_id, .. } => format!("belongs to cluster {cluster_id}"),
            Phase::Joining => "has the files of a former member, or is set to only join".to_owned(),
            Phase::Empty { peers } if peers != self.listed => format!("lists the peers {}", peers.join(",")),
            Phase::Empty { .. } => match peer_state.shards {
                Some(shards) if shards != self.shards => format!("is set to {shards} shards"),
                _ => "is empty".to_owned(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::components::CairnDiscovery;

    const CLUSTER: Uuid = Uuid::from_u128(77);

    fn listed() -> Vec<String> {
        (1..=3).map(|n| format!("n{n}:2")).collect()
    }

    fn node(n: u64) -> NodeInfo {
        let (peer_address, client_address) = (format!("n{n}:2"), format!("n{n}:1"));
        NodeInfo { node_id: NodeId(n), instance_id: Uuid::from_u128(n.into()), peer_address, client_address }
    }

    fn empty(n: u64) -> PeerState {
        let node = NodeInfo { node_id: NodeId(0), ..node(n) };
        PeerState { cluster_name: "orders".to_owned(), node, shards: Some(2), phase: Phase::Empty { peers: listed() } }
    }

    fn member(n: u64, cluster_id: Uuid, founders: &[u64]) -> PeerState {
        PeerState { phase: Phase::Member { cluster_id, founders: founders.iter().copied().map(node).collect() }, ..empty(n) }
    }

    /// The step of node `own` if all listed peers are empty, except for `others`.
    fn step(own: u64, is_empty: bool, others: Vec<(u64, Result<PeerState, String>)>) -> Step {
        let all = (1..=3).map(|n| (n, Ok(empty(n)))).chain(others);
        let (listed, instance_id) = (&listed(), node(own).instance_id);
        let survey = Survey {
            cluster_name: "orders",
            listed,
            node_ids: &[],
            shards: 2,
            instance_id,
            is_empty,
            cluster_id: None,
            rules: &CairnDiscovery,
        };
        survey.decide(&all.map(|(n, peer_state)| (format!("n{n}:2"), peer_state)).collect())
    }

    #[test]
    fn only_the_first_empty_peer_bootstraps() {
        assert_eq!(step(1, true, vec![]), Step::Bootstrap((1..=3).map(node).collect()));
        for (own, is_empty) in [(2, true), (4, true), (1, false)] {
            assert!(matches!(step(own, is_empty, vec![]), Step::Wait(_)), "{own}");
        }
    }

    #[test]
    fn each_obstacle_to_a_bootstrap_is_named() {
        let staging = || "staging".to_owned();
        for (peer, peer_state, reason) in [
            (3, Err("refused".to_owned()), "n3:2 does not respond (refused)"),
            (3, Ok(PeerState { cluster_name: staging(), ..empty(3) }), "n3:2 has the cluster name \"staging\""),
            (3, Ok(PeerState { cluster_name: staging(), ..member(3, CLUSTER, &[]) }), "n3:2 has the cluster name"),
            (3, Ok(PeerState { shards: Some(4), ..empty(3) }), "n3:2 is set to 4 shards"),
            (3, Ok(PeerState { phase: Phase::Joining, ..empty(3) }), "n3:2 has the files of a former member"),
            (3, Ok(PeerState { phase: Phase::Empty { peers: vec!["x:1".into()] }, ..empty(3) }), "lists the peers x:1"),
            (3, Ok(empty(2)), "list each node once"),
            (3, Ok(PeerState { node: NodeInfo { instance_id: Uuid::max(), ..node(2) }, ..empty(3) }), "two peers advertise n2:1"),
            (4, Err("timed out".to_owned()), "n4:2 does not respond"),
        ] {
            let step = step(1, true, vec![(peer, peer_state)]);
            assert!(matches!(&step, Step::Wait(why) if why.contains(reason)), "{reason}: {step:?}");
        }
    }

    #[test]
    fn initial_member_adopts_the_list_from_any_other_and_everyone_else_joins() {
        let peer_states = || vec![(1, Err("refused".to_owned())), (2, Ok(member(2, CLUSTER, &[1, 2, 3])))];
        assert_eq!(
            step(3, true, peer_states()),
            Step::Adopt { cluster_id: CLUSTER, shards: 2, founders: (1..=3).map(node).collect() }
        );
        let join = Step::Join { cluster_id: CLUSTER, shards: 2, members: vec!["n2:2".to_owned()] };
        assert_eq!(step(4, true, peer_states()), join);
        assert_eq!(step(3, false, peer_states()), join);
    }

    #[test]
    fn first_peer_does_not_bootstrap_on_loopback_unless_all_are() {
        let local = |n| (n, Ok(PeerState { node: NodeInfo { peer_address: format!("localhost:{n}"), ..node(n) }, ..empty(n) }));
        let mixed = step(1, true, vec![local(1)]);
        assert!(matches!(&mixed, Step::Wait(why) if why.contains("localhost:1, which n2:2 cannot reach")), "{mixed:?}");
        assert!(matches!(step(1, true, (1..=3).map(local).collect()), Step::Bootstrap(_)));
    }

    #[test]
    fn corrupt_node_of_a_replaced_cluster_must_empty_its_directory() {
        let (listed, instance_id, cluster_id) = (&listed(), node(3).instance_id, Some(CLUSTER));
        let survey = Survey {
            cluster_name: "orders",
            listed,
            node_ids: &[],
            shards: 2,
            instance_id,
            is_empty: false,
            cluster_id,
            rules: &CairnDiscovery,
        };
        for (peer_state, remedy) in [(member(1, Uuid::max(), &[]), OTHER_CLUSTER_REMEDY), (empty(1), QUORUM_REMEDY)] {
            let step = survey.decide(&[("n1:2".to_owned(), Ok(peer_state))].into());
            assert!(matches!(&step, Step::Wait(why) if why.ends_with(remedy)), "{step:?}");
        }
    }

    #[test]
    fn founder_keeps_its_node_id_and_never_joins() {
        let (listed, node_ids) = (&listed(), &[1, 5, 9].map(NodeId));
        let founder = |n: u64, node_id| PeerState { node: NodeInfo { node_id: NodeId(node_id), ..node(n) }, ..empty(n) };
        let (instance_id, cluster_id) = (node(1).instance_id, Some(CLUSTER));
        let survey = Survey {
            cluster_name: "orders",
            listed,
            node_ids,
            shards: 2,
            instance_id,
            is_empty: true,
            cluster_id,
            rules: &CairnDiscovery,
        };
        let step = |third| survey.decide(&listed.iter().cloned().zip([founder(1, 1), founder(2, 5), third].map(Ok)).collect());
        assert_eq!(step(founder(3, 9)), Step::Bootstrap([(1, 1), (2, 5), (3, 9)].map(|(n, id)| founder(n, id).node).into()));
        let drawn = crate::data_dir::cluster_id::derive(Uuid::max(), CLUSTER);
        let nameless = |cluster_id, founders| PeerState { cluster_name: String::new(), ..member(3, cluster_id, founders) };
        assert!(matches!(step(nameless(drawn, &[1, 2, 3])), Step::Adopt { cluster_id, .. } if cluster_id == drawn));
        for (third, reason) in [
            (founder(3, 3), "has the node.id 3, but is listed as node 9"),
            (PeerState { cluster_name: "other".to_owned(), ..founder(3, 9) }, "has the cluster.id other"),
            (empty(3), "has the node.id 0"),
            (nameless(drawn, &[2, 3]), REPLACE_REMEDY),
            (nameless(Uuid::max(), &[1, 2, 3]), "n3:2 belongs to cluster"),
        ] {
            let step = step(third);
            assert!(matches!(&step, Step::Wait(why) if why.contains(reason)), "{reason}: {step:?}");
        }
    }

    #[test]
    fn candidate_does_not_choose_between_two_clusters() {
        let step = step(1, true, vec![(2, Ok(member(2, CLUSTER, &[]))), (3, Ok(member(3, Uuid::max(), &[])))]);
        assert!(matches!(&step, Step::Wait(why) if why.contains("different clusters")), "{step:?}");
    }
}
