//! D1 and D2: the ids of nodes that discover their cluster. Such a node's id is not its machine's number, and changes when it
//! repairs itself.
//!
//! - D1: all identity files name the same cluster, so no two clusters take writes.
//! - D2: an id whose log was lost or corrupted never runs or writes again, because it may have voted or acknowledged.
//!
//! Once no machine holds a cluster's identity, another may form. The other checks then start afresh.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use super::{Checked, InvariantChecker, Observed, violation};

/// The ids that the machines hold.
#[derive(Debug, Default)]
pub(super) struct Identities {
    cluster: Option<Uuid>,
    /// The node id in each machine's identity file.
    current: BTreeMap<u64, u64>,
    /// The machine of every node id so far.
    machines: BTreeMap<u64, u64>,
    lost: BTreeSet<u64>,
}

impl InvariantChecker {
    /// A checker for nodes that discover their ids.
    pub(crate) fn with_discovery() -> Self {
        let checker = Self::default();
        checker.lock().identities = Some(Identities::default());
        checker
    }

    /// Records the text of a machine's identity file, or that it has none.
    pub(crate) fn identify(&self, machine: u64, file: Option<&[u8]>) {
        self.check(|observed| observed.identify(machine, file.and_then(parse)));
    }

    /// Records that a machine's log is permanently lost or corrupt. The voters are unknown until it is replaced.
    pub(crate) fn lose_identity(&self, machine: u64) {
        let mut observed = self.lock();
        observed.voters.clear();
        if let Some(identities) = &mut observed.identities {
            identities.lost.extend(identities.current.get(&machine));
        }
    }

    /// Whether a node's log is permanently lost or corrupt.
    pub(crate) fn is_lost(&self, node: u64) -> bool {
        self.lock().is_lost(node)
    }

    /// The node id on each machine that has one.
    pub(crate) fn node_ids(&self) -> BTreeMap<u64, u64> {
        self.lock().identities.as_ref().map(|identities| identities.current.clone()).unwrap_or_default()
    }
}

impl Observed {
    /// The id of the node on a machine, or 0 if it has none yet.
    pub(super) fn node_on(&self, machine: u64) -> u64 {
        self.identities.as_ref().map_or(machine, |identities| identities.current.get(&machine).copied().unwrap_or(0))
    }

    /// The machine of a node.
    pub(super) fn machine_of(&self, node: u64) -> u64 {
        self.identities.as_ref().and_then(|identities| identities.machines.get(&node).copied()).unwrap_or(node)
    }

    pub(super) fn is_lost(&self, node: u64) -> bool {
        self.identities.as_ref().is_some_and(|identities| identities.lost.contains(&node))
    }

    /// D2, for a node that runs or writes to its WAL.
    pub(super) fn check_not_lost(&self, node: u64) -> Checked {
        if self.is_lost(node) {
            return violation("D2", format!("node {node} is active again, although its log was lost or corrupted"));
        }
        Ok(())
    }

    fn identify(&mut self, machine: u64, ids: Option<(Uuid, u64)>) -> Checked {
        let Some(identities) = &mut self.identities else { return Ok(()) };
        identities.current.remove(&machine);
        let Some((cluster, node)) = ids else { return Ok(()) };
        if identities.cluster != Some(cluster) {
            if let Some(old) = identities.cluster.filter(|_| !identities.current.is_empty()) {
                let holders: Vec<_> = identities.current.keys().collect();
                return violation(
                    "D1",
                    format!("machine {machine} is in cluster {cluster}, but machines {holders:?} are in {old}"),
                );
            }
            let identities = Some(Identities { cluster: Some(cluster), ..Identities::default() });
            let Self { marks, thin_writes, .. } = std::mem::take(self);
            *self = Self { identities, marks, thin_writes, ..Self::default() };
            self.mark("cluster id chosen");
            return self.identify(machine, ids);
        }
        identities.current.insert(machine, node);
        match identities.machines.insert(node, machine) {
            Some(other) if other != machine => {
                violation("D2", format!("machines {other} and {machine} have both been node {node}"))
            }
            _ => Ok(()),
        }
    }
}

/// The cluster id and the node id in an identity file.
fn parse(file: &[u8]) -> Option<(Uuid, u64)> {
    let text = str::from_utf8(file).ok()?;
    let value = |key: &str| text.lines().find_map(|line| line.strip_prefix(key));
    Some((value("cluster ")?.parse().ok()?, value("node ")?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identify(checker: &InvariantChecker, machine: u64, cluster: u128, node: u64) -> Option<&'static str> {
        checker.identify(machine, Some(format!("cluster {}\nnode {node}\n", Uuid::from_u128(cluster)).as_bytes()));
        checker.take_violation().map(|(property, _)| property)
    }

    #[test]
    fn second_cluster_may_form_only_after_the_first_is_gone() {
        let checker = InvariantChecker::with_discovery();
        assert_eq!(identify(&checker, 1, 7, 1), None);
        assert_eq!(identify(&checker, 2, 8, 2), Some("D1"));
        checker.lose_identity(1);
        assert!(checker.lock().check_not_lost(1).is_err());
        checker.identify(1, None);
        assert_eq!(identify(&checker, 2, 8, 1), None);
        assert_eq!(checker.lock().check_not_lost(1), Ok(()), "the id belongs to the new cluster");
        assert_eq!(identify(&checker, 3, 8, 1), Some("D2"));
    }
}
