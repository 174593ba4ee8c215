//! Repair lease: the leader of shard 0 lets one node at a time repair its state store, because a repair loads two nodes.
//!
//! The lease is kept in the leader's memory. It only limits load: concurrent repairs would be safe.
//!
//! Invariants
//! - Only a leader with a quorum grants or renews it.
//! - A new leader only renews for one [`TERM`], after which any lease of its predecessor has expired.
//! - The holder counts the term from before its request, so it stops before the leader considers the lease expired.

use std::sync::Mutex;
use std::time::Duration;

use cairn_machine::NodeId;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use crate::group::Group;
use crate::limits::FIRST_REQUEST_TIMEOUT;
use crate::proto;
use crate::proto::peer_client::PeerClient;
use crate::transport::peers::{RETRY_LATER, ReadKind};

/// How long a lease lasts without a renewal. It outlasts an election.
pub(super) const TERM: Duration = Duration::from_secs(10);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// The leader's record.
#[derive(Default)]
pub(in crate::group) struct Leases(Mutex<Option<Granted>>);

#[derive(Clone, Copy)]
struct Granted {
    raft_term: u64,
    /// `None` if an earlier leader may have granted it.
    holder: Option<NodeId>,
    until: Instant,
}

impl Leases {
    fn grant(&self, raft_term: u64, node: NodeId, renews: bool) -> Result<(), String> {
        let (mut granted, now) = (self.0.lock().expect("lock is not poisoned"), Instant::now());
        let inherited = Granted { raft_term, holder: None, until: now + TERM };
        let current = granted.filter(|granted| granted.raft_term == raft_term).unwrap_or(inherited);
        let outcome = match current.holder {
            _ if current.until <= now => Ok(()),
            Some(holder) if holder != node => Err(format!("node {holder} is repairing its state store")),
            None if !renews => Err("the leader of shard 0 is checking that no other node repairs its state store".to_owned()),
            _ => Ok(()),
        };
        *granted = Some(if outcome.is_ok() { Granted { holder: Some(node), ..inherited } } else { current });
        outcome
    }
}

impl Group {
    /// Grants or renews the lease, as the leader.
    pub(crate) async fn grant_repair_lease(&self, node: NodeId, renews: bool) -> Result<(), Status> {
        self.leader_read_index(ReadKind::Acknowledged).await.map_err(|error| Status::new(RETRY_LATER, error.to_string()))?;
        self.inner.repair_leases.grant(self.term(), node, renews).map_err(|reason| Status::new(RETRY_LATER, reason))
    }
}

/// The lease, on the node that holds it. It ends by expiring.
pub(super) struct Lease<'a> {
    /// Shard 0.
    group: &'a Group,
    until: Instant,
}

impl<'a> Lease<'a> {
    /// Asks once. The error says why it was not granted.
    pub(super) async fn acquire(group: &'a Group) -> Result<Self, String> {
        Ok(Self { group, until: request(group, false).await? })
    }

    /// Renews the lease, and resolves with the reason once it has expired.
    pub(super) async fn keep(mut self) -> String {
        let mut reason = "the leader of shard 0 does not respond".to_owned();
        loop {
            let renewal = async {
                sleep(RENEW_INTERVAL).await;
                request(self.group, true).await
            };
            match timeout_at(self.until, renewal).await {
                Ok(Ok(until)) => self.until = until,
                Ok(Err(refusal)) => reason = refusal,
                Err(_) => return reason,
            }
        }
    }
}

/// Returns the end of the lease.
async fn request(group: &Group, renews: bool) -> Result<Instant, String> {
    let until = Instant::now() + TERM;
    let outcome = if group.is_leader() {
        group.grant_repair_lease(group.node_id(), renews).await
    } else {
        let leader = group.leader_elsewhere().ok_or("shard 0 has no leader")?;
        let rpc = |mut client: PeerClient<_>, request| async move { client.repair_lease(request).await };
        group.peers().call_member(&leader, FIRST_REQUEST_TIMEOUT, proto::RepairLeaseRequest { renews }, rpc).await.map(drop)
    };
    outcome.map(|()| until).map_err(|status| status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_node_holds_the_lease_at_a_time_also_across_leaders() {
        let leases = Leases::default();
        let is_granted = |raft_term, node, renews| leases.grant(raft_term, NodeId(node), renews).is_ok();
        assert!(!is_granted(1, 1, false), "an earlier leader may have granted it");
        advance(TERM).await;
        assert!(is_granted(1, 1, false) && !is_granted(1, 2, false));
        for _ in 0..3 {
            advance(TERM / 2).await;
            assert!(!is_granted(1, 2, false) && is_granted(1, 1, true));
        }
        assert!(!is_granted(2, 2, false) && is_granted(2, 1, true), "the holder keeps it under a new leader");
        advance(TERM).await;
        assert!(is_granted(2, 2, false) && !is_granted(2, 1, true));
    }
}
