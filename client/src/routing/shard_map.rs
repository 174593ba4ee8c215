//! Who leads which shard, as far as the client knows.
//!
//! Learnt from `Cluster.Status` of any node and from the hints of those who do not lead. What is known may be old: a wrong guess
//! costs one more try and never a wrong answer.

use std::collections::BTreeMap;

use cairn_api::v1::StatusResponse;
use cairn_machine::{SLICES, ShardId, Slice};
use tokio::time::Instant;

use crate::limits::{LEADER_SUSPECTED, REFRESH_ADDRESSES_MAX};
use crate::transport::connector::{KnownCluster, OfCluster};

/// The map.
#[derive(Debug)]
pub(crate) struct ShardMap {
    /// Where the user said that the cluster is.
    endpoints: Vec<String>,
    /// Client addresses, by node id.
    members: BTreeMap<u64, String>,
    /// How much was committed where the members were learnt: see [`StatusResponse::committed_in_all`].
    members_at: u64,
    /// That of the member that answered first.
    cluster: OfCluster,
    /// One place for each shard; none before a member has answered.
    leaders: Vec<Option<Leader>>,
    /// Which address is asked for what any node can answer.
    any: usize,
}

#[derive(Clone, Debug)]
struct Leader {
    address: String,
    /// Its node id, if it has named the address itself: an only member that has moved is elsewhere than the others know.
    named_by: Option<u64>,
    term: u64,
    suspected_until: Option<Instant>,
}

impl ShardMap {
    pub(crate) fn new(endpoints: Vec<String>) -> Self {
        Self { endpoints, members: BTreeMap::new(), members_at: 0, cluster: OfCluster::default(), leaders: Vec::new(), any: 0 }
    }

    /// The cluster, as calls to its nodes name it.
    pub(crate) fn cluster(&self) -> OfCluster {
        self.cluster.clone()
    }

    /// How many shards the cluster has; none before a member has answered.
    pub(crate) fn shards(&self) -> Option<u16> {
        self.cluster.0.get().map(|known| known.shards)
    }

    /// The shard of a slice; none before a member has answered.
    pub(crate) fn shard_of(&self, slice: Slice) -> Option<ShardId> {
        self.shards().map(|shards| slice.shard(shards))
    }

    /// The address of a shard's leader, unless it is unknown or under suspicion. The clock is read for a suspect alone.
    pub(crate) fn leader(&self, shard: ShardId, now: impl FnOnce() -> Instant) -> Option<&str> {
        let leader = self.leaders.get(usize::from(shard.0))?.as_ref()?;
        let is_suspected = leader.suspected_until.is_some_and(|until| now() < until);
        (!is_suspected).then_some(leader.address.as_str())
    }

    /// The same, also under suspicion.
    pub(crate) fn last_leader(&self, shard: ShardId) -> Option<&str> {
        Some(&self.leaders.get(usize::from(shard.0))?.as_ref()?.address)
    }

    /// Whether the leaders of all shards are other nodes than the one at this address.
    pub(crate) fn is_deposed(&self, address: &str) -> bool {
        self.shards().is_some_and(|shards| (0..shards).all(|shard| self.is_led_elsewhere(ShardId(shard), address)))
    }

    /// Whether the leader of a shard is another node than the one at this address.
    pub(crate) fn is_led_elsewhere(&self, shard: ShardId, address: &str) -> bool {
        self.last_leader(shard).is_some_and(|leader| leader != address)
    }

    /// Some address for what any node can answer.
    pub(crate) fn any(&self) -> Option<String> {
        let addresses = self.addresses();
        (!addresses.is_empty()).then(|| addresses[self.any % addresses.len()].clone())
    }

    /// Every address at which the cluster may be reached.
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

    /// Whether an address is known from the cluster alone.
    pub(crate) fn has_learnt(&self, address: &str) -> bool {
        self.addresses().iter().skip(self.endpoints.len()).any(|learnt| learnt == address)
    }

    /// Takes over what a node knows. A node of another cluster is not believed, nor at first one that may be a copy.
    pub(crate) fn learn(&mut self, status: &StatusResponse) -> Result<(), String> {
        if let Some(KnownCluster { id, .. }) = self.cluster.0.get().filter(|known| known.id != status.cluster_id) {
            return Err(format!("a node of another cluster answered: {} instead of {id}", status.cluster_id));
        }
        if status.nodes.is_empty() {
            // Its cluster and its number of shards are those of its settings, which no member has looked at yet.
            return self.shards().map(drop).ok_or_else(|| "the node is not part of a cluster yet".to_owned());
        }
        if self.shards().is_none() && status.may_be_a_copy {
            return Err(format!("the node may be a copy that names the original's cluster: {}", status.not_ready.join(", ")));
        }
        let possible = u16::try_from(status.shards).ok().filter(|shards| shards.is_power_of_two() && *shards <= SLICES);
        let Some(shards) = possible.filter(|shards| self.shards().is_none_or(|known| known == *shards)) else {
            return Err(format!("the node has a number of shards that the cluster cannot have: {}", status.shards));
        };
        self.cluster.0.get_or_init(|| KnownCluster { id: status.cluster_id.clone(), shards });
        self.leaders.resize(usize::from(shards), None);
        let members = status.nodes.iter().filter(|node| !node.client_address.is_empty());
        let members: BTreeMap<u64, String> = members.map(|node| (node.node_id, node.client_address.clone())).collect();
        let committed = status.committed_in_all();
        if !members.is_empty() && committed >= self.members_at {
            self.members_at = committed;
            self.members.clone_from(&members);
        }
        for shard in &status.shard_states {
            let address = members.get(&shard.leader).cloned();
            let (Some(place), Some(address)) = (self.leaders.get_mut(shard.shard as usize), address) else { continue };
            let named_by = Some(shard.leader).filter(|leader| *leader == status.node_id);
            let is_same = |known: &Leader| known.address == address || known.named_by == Some(shard.leader);
            match place {
                Some(known) if known.term > shard.term => {}
                // What others say of a leader that could not be reached is old; what it says itself shows that it is there.
                Some(known) if known.term == shard.term && named_by.is_none() && is_same(known) => {}
                _ => *place = Some(Leader { address, named_by, term: shard.term, suspected_until: None }),
            }
        }
        Ok(())
    }

    /// Follows a hint.
    pub(crate) fn hint(&mut self, shard: ShardId, address: &str) {
        let Some(place) = self.leaders.get_mut(usize::from(shard.0)) else { return };
        // A hint has no term: the next status from the same term on overrules it.
        let term = place.as_ref().map_or(0, |known| known.term);
        *place = Some(Leader { address: address.to_owned(), named_by: None, term, suspected_until: None });
    }

    /// A node could not serve a shard as its leader: others are asked first for a while.
    pub(crate) fn suspect(&mut self, shard: ShardId, address: &str, now: Instant) {
        match self.leaders.get_mut(usize::from(shard.0)) {
            Some(Some(leader)) if leader.address == address => leader.suspected_until = Some(now + LEADER_SUSPECTED),
            _ => {}
        }
    }

    /// An address could not answer what any node can: the next one is asked.
    pub(crate) fn pass_over(&mut self, address: &str) {
        if self.any().as_deref() == Some(address) {
            self.any = self.any.wrapping_add(1);
        }
    }

    /// What any node can answer is asked of one of these, which have just answered; of the same one as before, if it is among them.
    pub(crate) fn stay_among(&mut self, heard: &[String]) {
        let addresses = self.addresses();
        let is_heard = |turn: &usize| heard.contains(&addresses[turn % addresses.len()]);
        self.any = (self.any..).take(addresses.len()).find(is_heard).unwrap_or(self.any);
    }

    /// Whether every shard's leader is known and trusted.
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
    async fn the_leader_of_the_highest_term_is_believed() {
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        map.learn(&status(1, 1, 7)).unwrap();
        map.learn(&status(2, 2, 9)).unwrap();
        map.learn(&status(3, 3, 8)).unwrap();
        assert_eq!(leader(&map), Some("node-2:1"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_cannot_be_reached_is_left_alone_until_it_speaks_or_time_passes() {
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        map.learn(&status(1, 1, 7)).unwrap();
        map.suspect(ShardId(0), "node-1:1", Instant::now());
        assert_eq!(leader(&map), None);
        map.learn(&status(2, 1, 7)).unwrap();
        assert_eq!(leader(&map), None, "what another one says of it may be old");
        map.learn(&status(1, 1, 7)).unwrap();
        assert_eq!(leader(&map), Some("node-1:1"), "it speaks itself");
        map.suspect(ShardId(0), "node-1:1", Instant::now());
        tokio::time::advance(LEADER_SUSPECTED).await;
        assert_eq!(leader(&map), Some("node-1:1"), "time has passed");
        map.suspect(ShardId(0), "node-1:1", Instant::now());
        map.learn(&status(2, 2, 8)).unwrap();
        assert_eq!(leader(&map), Some("node-2:1"), "another one leads by now");
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_knows_better_than_the_others_where_it_is() {
        let (mut map, mut moved) = (ShardMap::new(Vec::new()), status(1, 1, 7));
        moved.nodes[0].client_address = "elsewhere:1".to_owned();
        map.learn(&moved).unwrap();
        map.learn(&status(2, 1, 7)).unwrap();
        assert_eq!(leader(&map), Some("elsewhere:1"));
        map.learn(&status(2, 3, 7)).unwrap();
        assert_eq!(leader(&map), Some("node-3:1"), "a term may have a second leader");
    }

    #[tokio::test(start_paused = true)]
    async fn a_hint_is_followed_at_once_and_a_later_term_overrules_it() {
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        map.learn(&status(1, 1, 7)).unwrap();
        map.hint(ShardId(0), "node-3:1");
        assert_eq!(leader(&map), Some("node-3:1"));
        map.learn(&status(2, 2, 9)).unwrap();
        assert_eq!(leader(&map), Some("node-2:1"));
    }

    #[test]
    fn a_node_is_deposed_once_others_lead_all_that_is_led() {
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
    fn a_node_of_another_cluster_or_of_none_is_not_believed() {
        let mut map = ShardMap::new(vec!["node-1:1".to_owned()]);
        map.learn(&StatusResponse { cluster_id: "cluster".to_owned(), ..StatusResponse::default() }).unwrap_err();
        map.learn(&status(1, 1, 7)).unwrap();
        map.learn(&StatusResponse { cluster_id: "foreign".to_owned(), ..status(2, 2, 9) }).unwrap_err();
        assert_eq!(leader(&map), Some("node-1:1"));
    }

    #[test]
    fn the_cluster_and_its_number_of_shards_are_those_of_the_members_and_stay() {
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
    fn the_members_of_who_knows_the_most_are_believed() {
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
        // Whoever leads is known by its term, however little it has heard of what is committed.
        map.learn(&of([5, 1, 2], 9, 9)).unwrap();
        assert_eq!(leader(&map), Some("node-5:1"));
    }

    #[test]
    fn members_are_learnt_and_an_address_that_does_not_answer_is_passed_over() {
        let mut map = ShardMap::new(vec!["balancer:1".to_owned()]);
        map.learn(&status(1, 1, 7)).unwrap();
        assert_eq!(map.addresses(), ["balancer:1", "node-1:1", "node-2:1", "node-3:1"]);
        let first = map.any().unwrap();
        map.pass_over(&first);
        assert_ne!(map.any().unwrap(), first);
    }

    #[test]
    fn a_leader_that_is_known_by_a_hint_alone_is_asked_like_any_member() {
        let mut map = ShardMap::new(Vec::new());
        map.learn(&status(1, 1, 1)).unwrap();
        map.hint(ShardId(0), "node-4:1");
        assert_eq!(map.addresses(), ["node-1:1", "node-2:1", "node-3:1", "node-4:1"]);
    }
}
