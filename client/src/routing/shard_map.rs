//! The client's cache of cluster members and shard leaders.
//!
//! It is filled from `Cluster.Status` responses and from leader hints. Entries may be stale, which costs an extra attempt but
//! never causes a wrong result.

use std::collections::BTreeMap;

use cairn_api::v1::StatusResponse;
use cairn_machine::{NodeId, SLICES, ShardId, Slice};
use tokio::time::Instant;

use crate::limits::{LEADER_SUSPECTED, REFRESH_ADDRESSES_MAX};
use crate::transport::connector::{ClusterIdentity, KnownCluster};

/// The known members, and the leader of each shard.
#[derive(Debug)]
pub(crate) struct ShardMap {
    /// The addresses that the user configured.
    endpoints: Vec<String>,
    /// Client addresses, by node id.
    members: BTreeMap<u64, String>,
    /// Commit progress of the node that reported `members`. See [`StatusResponse::committed_index_sum`].
    members_at: u64,
    /// The cluster of the first member that responded.
    cluster: ClusterIdentity,
    /// Indexed by shard. Empty until a member has responded.
    leaders: Vec<Option<Leader>>,
    /// Index of the address used for `Target::Any`.
    any: usize,
    /// How each member last responded. Absent if it never has.
    routes: BTreeMap<NodeId, Route>,
}

/// How calls reach a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// At its advertised address.
    Direct,
    /// Through an endpoint.
    Relayed,
}

#[derive(Clone, Debug)]
struct Leader {
    id: NodeId,
    address: String,
    /// Whether the leader reported this address itself. A sole member that has moved is not at the address that other nodes have
    /// for it.
    is_self_reported: bool,
    term: u64,
    suspected_until: Option<Instant>,
}

impl ShardMap {
    pub(crate) fn new(endpoints: Vec<String>) -> Self {
        Self {
            endpoints,
            members: BTreeMap::new(),
            members_at: 0,
            cluster: ClusterIdentity::default(),
            leaders: Vec::new(),
            any: 0,
            routes: BTreeMap::new(),
        }
    }

    /// The cluster identity that is attached to requests.
    pub(crate) fn cluster(&self) -> ClusterIdentity {
        self.cluster.clone()
    }

    /// The number of shards, or `None` until a member has responded.
    pub(crate) fn shards(&self) -> Option<u16> {
        self.cluster.0.get().map(|known| known.shards)
    }

    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.cluster.0.get().map(|known| known.id.clone())
    }

    /// The shard of a slice, or `None` until a member has responded.
    pub(crate) fn shard_of(&self, slice: Slice) -> Option<ShardId> {
        self.shards().map(|shards| slice.shard(shards))
    }

    /// The address of a shard's leader, unless it is unknown or suspected. `now` is called only if it was suspected.
    pub(crate) fn leader(&self, shard: ShardId, now: impl FnOnce() -> Instant) -> Option<&str> {
        let leader = self.leaders.get(usize::from(shard.0))?.as_ref()?;
        let is_suspected = leader.suspected_until.is_some_and(|until| now() < until);
        (!is_suspected).then_some(leader.address.as_str())
    }

    /// The address of a shard's last known leader, even if it is suspected.
    pub(crate) fn last_leader(&self, shard: ShardId) -> Option<&str> {
        Some(&self.leaders.get(usize::from(shard.0))?.as_ref()?.address)
    }

    /// The node id of a shard's last known leader.
    pub(crate) fn last_leader_id(&self, shard: ShardId) -> Option<NodeId> {
        Some(self.leaders.get(usize::from(shard.0))?.as_ref()?.id)
    }

    /// The route to a shard's last known leader.
    pub(crate) fn route(&self, shard: ShardId) -> Option<Route> {
        self.route_to(self.last_leader_id(shard)?)
    }

    pub(crate) fn route_to(&self, member: NodeId) -> Option<Route> {
        self.routes.get(&member).copied()
    }

    pub(crate) fn set_route(&mut self, member: NodeId, route: Route) {
        if self.routes.insert(member, route).unwrap_or(Route::Direct) != route {
            tracing::info!(node_id = member.0, ?route, "the route to a node changed");
        }
    }

    /// Whether any member is reached through an endpoint.
    pub(crate) fn is_relaying(&self) -> bool {
        self.routes.values().any(|route| *route == Route::Relayed)
    }

    /// Whether `address` is an endpoint, or its member has responded there.
    pub(crate) fn is_trusted(&self, address: &str) -> bool {
        let mut there = self.members.iter().filter(|(_, advertised)| *advertised == address);
        self.is_endpoint(address) || there.any(|(id, _)| self.route_to(NodeId(*id)) == Some(Route::Direct))
    }

    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    pub(crate) fn is_endpoint(&self, address: &str) -> bool {
        self.endpoints.iter().any(|endpoint| endpoint == address)
    }

    /// Whether `address` is an endpoint that no member advertises. Its next connection may lead to another node.
    pub(crate) fn may_be_load_balancer(&self, address: &str) -> bool {
        self.is_endpoint(address) && !self.members.values().any(|advertised| advertised == address)
    }

    /// Whether every shard is led by a node other than the one at `address`.
    pub(crate) fn is_deposed(&self, address: &str) -> bool {
        self.shards().is_some_and(|shards| (0..shards).all(|shard| self.is_led_elsewhere(ShardId(shard), address)))
    }

    /// Whether `shard` is led by a node other than the one at `address`.
    pub(crate) fn is_led_elsewhere(&self, shard: ShardId, address: &str) -> bool {
        self.last_leader(shard).is_some_and(|leader| leader != address)
    }

    /// The address to use for requests that any node can serve.
    pub(crate) fn any(&self) -> Option<String> {
        let addresses = self.addresses();
        (!addresses.is_empty()).then(|| addresses[self.any % addresses.len()].clone())
    }

    /// All known addresses of the cluster.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let mut addresses: Vec<String> = self.endpoints.clone();
        // A hint may name a member that is newer than the last status.
        for address in self.members.values().chain(self.leaders.iter().flatten().map(|leader| &leader.address)) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses.truncate(REFRESH_ADDRESSES_MAX);
        addresses
    }

    /// Whether `address` was advertised by the cluster and not configured by the user.
    pub(crate) fn is_advertised(&self, address: &str) -> bool {
        self.addresses().iter().skip(self.endpoints.len()).any(|advertised| advertised == address)
    }

    /// Merges a node's status into the map. Rejects a node of another cluster and, on first contact, a node that may be running
    /// on a copied data directory.
    pub(crate) fn learn(&mut self, status: &StatusResponse) -> Result<(), String> {
        if let Some(KnownCluster { id, .. }) = self.cluster.0.get().filter(|known| known.id != status.cluster_id) {
            return Err(format!("the node belongs to another cluster: its cluster id is {}, expected {id}", status.cluster_id));
        }
        if status.nodes.is_empty() {
            // Its cluster id and shard count come from its own configuration, which no member has verified yet.
            return self.shards().map(drop).ok_or_else(|| "the node is not part of a cluster yet".to_owned());
        }
        if self.shards().is_none() && status.may_be_a_copy {
            return Err(format!(
                "the node may be running on a copied data directory that refers to the original cluster: {}",
                status.not_ready.join(", ")
            ));
        }
        let possible = u16::try_from(status.shards).ok().filter(|shards| shards.is_power_of_two() && *shards <= SLICES);
        let Some(shards) = possible.filter(|shards| self.shards().is_none_or(|known| known == *shards)) else {
            return Err(format!("the node reports an invalid shard count for this cluster: {}", status.shards));
        };
        self.cluster.0.get_or_init(|| KnownCluster { id: status.cluster_id.clone(), shards });
        self.leaders.resize(usize::from(shards), None);
        let members = status.nodes.iter().filter(|node| !node.client_address.is_empty());
        let members: BTreeMap<u64, String> = members.map(|node| (node.node_id, node.client_address.clone())).collect();
        let committed = status.committed_index_sum();
        if !members.is_empty() && committed >= self.members_at {
            self.members_at = committed;
            self.members.clone_from(&members);
            self.routes.retain(|id, _| members.contains_key(&id.0));
        }
        for shard in &status.shard_states {
            let address = members.get(&shard.leader).cloned();
            let (Some(slot), Some(address)) = (self.leaders.get_mut(shard.shard as usize), address) else { continue };
            let (id, is_self_reported) = (NodeId(shard.leader), shard.leader == status.node_id);
            let is_same = |known: &Leader| known.id == id && (known.address == address || known.is_self_reported);
            match slot {
                Some(known) if known.term > shard.term => {}
                // Other nodes' reports may be stale, so they do not clear a suspicion. Only the leader's own status does.
                Some(known) if known.term == shard.term && !is_self_reported && is_same(known) => {}
                _ => *slot = Some(Leader { id, address, is_self_reported, term: shard.term, suspected_until: None }),
            }
        }
        Ok(())
    }

    /// Like [`Self::learn`], for a status that came from `address`.
    pub(crate) fn learn_from(&mut self, address: &str, status: &StatusResponse) -> Result<(), String> {
        self.learn(status)?;
        if status.nodes.iter().any(|node| node.node_id == status.node_id && node.client_address == address) {
            self.set_route(NodeId(status.node_id), Route::Direct);
        }
        Ok(())
    }

    /// Applies a leader hint.
    pub(crate) fn hint(&mut self, shard: ShardId, id: NodeId, address: &str) {
        let Some(slot) = self.leaders.get_mut(usize::from(shard.0)) else { return };
        // A hint has no term, so the next status with the same or a later term overrides it.
        let term = slot.as_ref().map_or(0, |known| known.term);
        *slot = Some(Leader { id, address: address.to_owned(), is_self_reported: false, term, suspected_until: None });
    }

    /// Marks the leader as suspected for [`LEADER_SUSPECTED`] after it failed to serve the shard.
    pub(crate) fn suspect(&mut self, shard: ShardId, address: &str, now: Instant) {
        match self.leaders.get_mut(usize::from(shard.0)) {
            Some(Some(leader)) if leader.address == address => leader.suspected_until = Some(now + LEADER_SUSPECTED),
            _ => {}
        }
    }

    /// Moves `Target::Any` to the next address after `address` failed.
    pub(crate) fn skip_address(&mut self, address: &str) {
        if self.any().as_deref() == Some(address) {
            self.any = self.any.wrapping_add(1);
        }
    }

    /// Points `Target::Any` at one of the addresses that just responded, keeping the current one if possible.
    pub(crate) fn prefer_responders(&mut self, responders: &[String]) {
        let addresses = self.addresses();
        let has_responded = |index: &usize| responders.contains(&addresses[index % addresses.len()]);
        self.any = (self.any..).take(addresses.len()).find(has_responded).unwrap_or(self.any);
    }

    /// Whether every shard has a known leader that is not suspected.
    pub(crate) fn is_complete(&self, now: Instant) -> bool {
        self.shards().is_some_and(|shards| (0..shards).all(|shard| self.leader(ShardId(shard), || now).is_some()))
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::{Node, Shard};

    use super::*;

    fn status(node_id: u64, leader: u64, term: u64) -> StatusResponse {
        let nodes = (1..=3).map(|node_id| Node { node_id, client_address: format!("node-{node_id}:1"), ..Node::default() });
        StatusResponse {
            cluster_id: "cluster".to_owned(),
            node_id,
            shards: 1,
            nodes: nodes.collect(),
            shard_states: vec![Shard { shard: 0, leader, term, ..Shard::default() }],
            ..StatusResponse::default()
        }
    }

    fn leader(map: &ShardMap) -> Option<&str> {
        map.leader(ShardId(0), Instant::now)
    }

    #[tokio::test(start_paused = true)]
    async fn leader_with_the_highest_term_wins() {
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        map.learn(&status(1, 1, 7)).unwrap();
        map.learn(&status(2, 2, 9)).unwrap();
        map.learn(&status(3, 3, 8)).unwrap();
        assert_eq!(leader(&map), Some("node-2:1"));
    }

    #[tokio::test(start_paused = true)]
    async fn suspected_leader_is_avoided_until_it_responds_or_the_suspicion_expires() {
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        map.learn(&status(1, 1, 7)).unwrap();
        map.suspect(ShardId(0), "node-1:1", Instant::now());
        assert_eq!(leader(&map), None);
        map.learn(&status(2, 1, 7)).unwrap();
        assert_eq!(leader(&map), None, "another node's report may be stale");
        map.learn(&status(1, 1, 7)).unwrap();
        assert_eq!(leader(&map), Some("node-1:1"), "the leader itself responded");
        map.suspect(ShardId(0), "node-1:1", Instant::now());
        tokio::time::advance(LEADER_SUSPECTED).await;
        assert_eq!(leader(&map), Some("node-1:1"), "the suspicion expired");
        map.suspect(ShardId(0), "node-1:1", Instant::now());
        map.learn(&status(2, 2, 8)).unwrap();
        assert_eq!(leader(&map), Some("node-2:1"), "there is a new leader");
    }

    #[tokio::test(start_paused = true)]
    async fn address_reported_by_the_leader_takes_precedence() {
        let (mut map, mut moved) = (ShardMap::new(Vec::new()), status(1, 1, 7));
        moved.nodes[0].client_address = "elsewhere:1".to_owned();
        map.learn(&moved).unwrap();
        map.learn(&status(2, 1, 7)).unwrap();
        assert_eq!(leader(&map), Some("elsewhere:1"));
        map.learn(&status(2, 3, 7)).unwrap();
        assert_eq!(leader(&map), Some("node-3:1"), "a term may have a second leader");
    }

    #[tokio::test(start_paused = true)]
    async fn hint_applies_immediately_and_a_later_term_overrides_it() {
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        map.learn(&status(1, 1, 7)).unwrap();
        map.hint(ShardId(0), NodeId(3), "node-3:1");
        assert_eq!(leader(&map), Some("node-3:1"));
        map.learn(&status(2, 2, 9)).unwrap();
        assert_eq!(leader(&map), Some("node-2:1"));
    }

    #[test]
    fn node_is_deposed_once_others_lead_every_shard() {
        let of_two = |node_id, leaders: [u64; 2], term| {
            let state = |shard, leader| Shard { shard, leader, term, ..Shard::default() };
            let shard_states = vec![state(0, leaders[0]), state(1, leaders[1])];
            StatusResponse { shards: 2, shard_states, ..status(node_id, 0, 0) }
        };
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        assert!(!map.is_deposed("node-1:1"), "nothing is known");
        map.learn(&of_two(1, [1, 1], 7)).unwrap();
        assert!(!map.is_deposed("node-1:1"));
        map.learn(&of_two(2, [2, 1], 8)).unwrap();
        assert!(!map.is_deposed("node-1:1"), "it leads the other shard");
        assert!(map.is_led_elsewhere(ShardId(0), "node-1:1") && !map.is_led_elsewhere(ShardId(1), "node-1:1"));
        map.learn(&of_two(3, [2, 3], 9)).unwrap();
        assert!(map.is_deposed("node-1:1") && !map.is_deposed("node-3:1"));
    }

    #[test]
    fn status_of_a_foreign_or_unjoined_node_is_rejected() {
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        map.learn(&StatusResponse { cluster_id: "cluster".to_owned(), ..StatusResponse::default() }).unwrap_err();
        map.learn(&status(1, 1, 7)).unwrap();
        map.learn(&StatusResponse { cluster_id: "foreign".to_owned(), ..status(2, 2, 9) }).unwrap_err();
        assert_eq!(leader(&map), Some("node-1:1"));
    }

    #[test]
    fn cluster_id_and_shard_count_are_fixed_by_the_first_member() {
        let mut map = ShardMap::new(Vec::new());
        let waiting = StatusResponse { shards: 2, nodes: Vec::new(), ..status(4, 0, 0) };
        map.learn(&StatusResponse { cluster_id: "mistyped".to_owned(), ..waiting.clone() }).unwrap_err();
        assert_eq!(map.shards(), None);
        map.learn(&StatusResponse { shards: 64, ..status(1, 1, 7) }).unwrap();
        map.learn(&waiting).unwrap();
        map.learn(&StatusResponse { shards: 2, ..status(2, 2, 9) }).unwrap_err();
        assert_eq!((map.shards(), leader(&map)), (Some(64), Some("node-1:1")));
    }

    #[test]
    fn member_list_comes_from_the_most_up_to_date_node() {
        let of = |node_ids: [u64; 3], committed_index, term| {
            let known = status(node_ids[0], node_ids[0], term);
            let address = |node_id| format!("node-{node_id}:1");
            let nodes = node_ids.map(|node_id| Node { node_id, client_address: address(node_id), ..Node::default() });
            let shard_states = known.shard_states.into_iter().map(|shard| Shard { committed_index, ..shard });
            StatusResponse { nodes: nodes.to_vec(), shard_states: shard_states.collect(), ..known }
        };
        let mut map = ShardMap::new(Vec::new());
        map.learn(&of([3, 1, 2], 10, 7)).unwrap();
        map.learn(&of([4, 1, 2], 12, 8)).unwrap();
        map.learn(&of([3, 1, 2], 11, 7)).unwrap();
        assert_eq!(map.addresses(), ["node-1:1", "node-2:1", "node-4:1"], "node 3 was replaced, and does not know it");
        // The leader is chosen by term, regardless of its commit index.
        map.learn(&of([5, 1, 2], 9, 9)).unwrap();
        assert_eq!(leader(&map), Some("node-5:1"));
    }

    #[test]
    fn members_are_discovered_and_a_failed_address_is_skipped() {
        let mut map = ShardMap::new(vec!["balancer:1".to_owned()]);
        map.learn(&status(1, 1, 7)).unwrap();
        assert_eq!(map.addresses(), ["balancer:1", "node-1:1", "node-2:1", "node-3:1"]);
        let first = map.any().unwrap();
        map.skip_address(&first);
        assert_ne!(map.any().unwrap(), first);
    }

    #[test]
    fn hinted_leader_is_included_in_discovery() {
        let mut map = ShardMap::new(Vec::new());
        map.learn(&status(1, 1, 1)).unwrap();
        map.hint(ShardId(0), NodeId(4), "node-4:1");
        assert_eq!(map.addresses(), ["node-1:1", "node-2:1", "node-3:1", "node-4:1"]);
    }
}
