//! Address overrides: finds members that have moved among a list of peer addresses, so that a cluster whose majority moved has a
//! quorum with which to record the new addresses. Every node names its ids in a probe, so the list needs none.
//!
//! Invariants
//! - The membership does not change, and nothing is stored.
//! - A member is dialed elsewhere only if it advertises another address, and does not respond at the recorded one.
//! - Nothing is overridden while two processes respond as one node. Copies of a running cluster would otherwise elect a leader,
//!   which could overwrite the log of an original.
//! - An override lasts until the membership records another address, so replication never alternates between two processes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;

use crate::cluster::registry::Groups;
use crate::identity::NodeInfo;
use crate::log_throttle::LogThrottle;
use crate::transport::peers::Peers;
use crate::transport::relocation::Process;

/// Interval between searches while a member is missing.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);

/// Looks for missing members at the `overrides`, for as long as the node runs.
///
/// `listed` are addresses that stay in the configuration and may be stale, such as those used for discovery. They count only
/// while this node has itself moved, and only if they lead to it, which shows that they were updated for the move. Returns once
/// neither list can matter.
pub async fn find_moved_members(groups: &Groups, peers: &Peers, overrides: &[String], listed: &[String]) {
    let (own, copies) = (groups.process(), LogThrottle::default());
    loop {
        let members = recorded_members(groups);
        let has_moved = members.iter().any(|member| own.runs_as(member) && member.peer_address != own.node.peer_address);
        let listed = if has_moved { listed } else { &[] };
        let has_overrides = peers.overrides.retain(&members);
        if overrides.is_empty() && listed.is_empty() {
            if !has_overrides {
                return;
            }
        } else if is_any_missing(peers, &members, &own).await {
            let recorded = members.iter().map(|member| &member.peer_address);
            let found = probe(peers, recorded.chain(overrides).chain(listed).collect()).await;
            match choose(&members, &own, overrides, listed, &found) {
                Ok(moved) => moved.into_iter().for_each(|(member, address)| apply(peers, member, address)),
                Err(copy) if copies.is_due() => tracing::warn!(
                    node_id = %copy.node_id,
                    "two processes respond as one node, so one runs on a copied data directory: no address is overridden \
                     until one of them stops"
                ),
                Err(_) => {}
            }
        }
        tokio::time::sleep(SEARCH_INTERVAL).await;
    }
}

/// The members of all shards. One appears twice if only some shards have recorded its new addresses.
fn recorded_members(groups: &Groups) -> Vec<NodeInfo> {
    let mut members = Vec::new();
    for group in groups.all() {
        for member in group.watch().borrow().members.all() {
            if !members.contains(member) {
                members.push(member.clone());
            }
        }
    }
    members
}

async fn is_any_missing(peers: &Peers, members: &[NodeInfo], own: &Process) -> bool {
    let others = members.iter().filter(|member| !own.runs_as(member) && peers.overrides.get(member).is_none());
    join_all(others.map(|member| peers.probe_all(vec![member.clone()]))).await.iter().any(BTreeMap::is_empty)
}

/// The process at each address that responds.
async fn probe(peers: &Peers, addresses: BTreeSet<&String>) -> BTreeMap<String, Process> {
    let probes =
        addresses.into_iter().map(|address| async move { Some((address.clone(), peers.process_at(address).await.ok()?)) });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Returns the members that were `found` at another address, or a node that runs twice.
fn choose<'a>(
    members: &'a [NodeInfo],
    own: &'a Process,
    overrides: &'a [String],
    listed: &'a [String],
    found: &'a BTreeMap<String, Process>,
) -> Result<Vec<(&'a NodeInfo, &'a String)>, &'a NodeInfo> {
    let running = || found.values().chain([own]);
    if let Some(copy) = running().find(|process| running().any(|other| process.is_copy_of(other))) {
        return Err(&copy.node);
    }
    let listed = if listed.iter().any(|address| found.get(address) == Some(own)) { listed } else { &[] };
    let process_of = |member: &NodeInfo, address: &String| found.get(address).filter(|process| process.runs_as(member));
    let missing = members.iter().filter(|member| !own.runs_as(member) && process_of(member, &member.peer_address).is_none());
    let moved = missing.filter_map(|member| {
        let is_there =
            |address: &&String| process_of(member, address).is_some_and(|it| it.node.peer_address != member.peer_address);
        Some((member, overrides.iter().chain(listed).find(is_there)?))
    });
    Ok(moved.collect())
}

fn apply(peers: &Peers, member: &NodeInfo, address: &str) {
    if peers.overrides.get(member).is_none() {
        let (id, recorded) = (member.node_id, &member.peer_address);
        tracing::warn!("node {id} has moved from {recorded} to {address}: run `cairn cluster set-address {id} {address}`");
        peers.overrides.insert(member, address.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::NodeId;
    use uuid::Uuid;

    use super::*;

    fn node(id: u64, address: &str) -> NodeInfo {
        let (node_id, instance_id) = (NodeId(id), Uuid::from_u128(id.into()));
        NodeInfo { node_id, instance_id, peer_address: address.to_owned(), client_address: String::new() }
    }

    fn at(id: u64, address: &str) -> (String, Process) {
        (address.to_owned(), Process { node: node(id, address), id: 7 })
    }

    /// What node 1 overrides after it moved from `old-1` to `new-1`. An error is the id of a copied node.
    fn chosen(overrides: &[&str], listed: &[&str], found: &[(String, Process)]) -> Result<Vec<String>, u64> {
        let (members, own) = ([node(1, "old-1"), node(2, "old-2"), node(3, "old-3")], at(1, "new-1"));
        let found = found.iter().chain([&own]).cloned().collect();
        let [overrides, listed] = [overrides, listed].map(|list| Vec::from_iter(list.iter().map(ToString::to_string)));
        let moved = choose(&members, &own.1, &overrides, &listed, &found).map_err(|copy| copy.node_id.0)?;
        Ok(moved.iter().map(|(member, address)| format!("{} {address}", member.node_id)).collect())
    }

    #[test]
    fn member_is_found_by_its_ids_also_at_the_address_of_another() {
        assert_eq!(chosen(&["new-2"], &[], &[at(2, "new-2"), at(3, "old-3")]).unwrap(), ["2 new-2"]);
        assert_eq!(chosen(&["old-2", "old-3"], &[], &[at(2, "old-3"), at(3, "old-2")]).unwrap(), ["2 old-3", "3 old-2"]);
    }

    #[test]
    fn wiped_node_and_alias_of_a_member_that_did_not_move_are_ignored() {
        let mut wiped = at(2, "new-2");
        wiped.1.node.instance_id = Uuid::from_u128(99);
        let alias = ("alias-3".to_owned(), at(3, "old-3").1);
        assert_eq!(chosen(&["new-2", "alias-3"], &[], &[wiped, alias]), Ok(vec![]));
    }

    #[test]
    fn nothing_is_overridden_while_any_node_runs_twice() {
        let overrides = ["new-2", "new-3"];
        assert_eq!(chosen(&overrides, &[], &[at(2, "new-2"), at(3, "new-3"), at(3, "old-3")]), Err(3));
        assert_eq!(chosen(&overrides, &[], &[at(2, "new-2"), at(1, "old-1")]), Err(1));
        let same_settings = ("old-2".to_owned(), Process { node: node(2, "new-2"), id: 8 });
        assert_eq!(chosen(&overrides, &[], &[at(2, "new-2"), same_settings]), Err(2));
    }

    #[test]
    fn discovery_list_counts_only_if_it_leads_to_this_node() {
        assert_eq!(chosen(&[], &["old-1", "new-2"], &[at(2, "new-2")]), Ok(vec![]));
        assert_eq!(chosen(&[], &["new-1", "new-2"], &[at(2, "new-2")]).unwrap(), ["2 new-2"]);
    }
}
