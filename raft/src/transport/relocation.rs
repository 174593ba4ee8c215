//! Reaching members that have moved: address overrides, and probes that tell a node from a copy of its data directory.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use tonic::Status;

use crate::identity::{NodeInfo, Party};
use crate::limits::FIRST_REQUEST_TIMEOUT;
use crate::proto;
use crate::transport::peers::Peers;
use crate::transport::wire::take_node;

/// A running node. A copy of its data directory has the same ids, but is another process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Process {
    /// Its ids, and the addresses that it advertises.
    pub node: NodeInfo,
    /// Random for each start.
    pub id: u64,
}

impl Process {
    /// Whether it runs as `member`, at whatever address.
    pub fn runs_as(&self, member: &NodeInfo) -> bool {
        Party::from(&self.node) == Party::from(member)
    }

    /// Whether the two are different processes that run as one node.
    pub fn is_copy_of(&self, other: &Self) -> bool {
        self.runs_as(&other.node) && self != other
    }
}

/// The peer addresses to dial in place of recorded ones. An entry names the address that it replaces, so it stops applying when
/// the membership records another.
#[derive(Default)]
pub(crate) struct Overrides(Mutex<BTreeMap<(Party, String), String>>);

impl Overrides {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(Party, String), String>> {
        self.0.lock().expect("lock is not poisoned")
    }

    fn key(member: &NodeInfo) -> (Party, String) {
        (Party::from(member), member.peer_address.clone())
    }

    pub fn get(&self, member: &NodeInfo) -> Option<String> {
        let overrides = self.lock();
        // Every heartbeat comes here, and nearly always finds none.
        if overrides.is_empty() { None } else { overrides.get(&Self::key(member)).cloned() }
    }

    pub fn insert(&self, member: &NodeInfo, address: String) {
        self.lock().insert(Self::key(member), address);
    }

    /// Drops the entries that apply to none of `members`, because a node may later move back. Returns whether any remain.
    pub fn retain(&self, members: &[NodeInfo]) -> bool {
        let mut overrides = self.lock();
        overrides.retain(|key, _| members.iter().any(|member| Self::key(member) == *key));
        !overrides.is_empty()
    }
}

impl Peers {
    /// The address at which to dial a member: the recorded one, unless it was [found elsewhere](crate::find_moved_members).
    #[must_use]
    pub fn address_of(&self, member: &NodeInfo) -> String {
        self.overrides.get(member).unwrap_or_else(|| member.peer_address.clone())
    }

    /// Asks which node of this cluster listens at `address` now. Two addresses are the same if they lead to the same node.
    ///
    /// # Errors
    /// The RPC's status: unreachable, timed out, or rejected.
    pub async fn node_at(&self, address: &str) -> Result<NodeInfo, Status> {
        Ok(self.process_at(address).await?.node)
    }

    /// Asks which process listens at `address` now. Uses a connection of its own: a cached one may be backed off, or lead to a
    /// machine that had the address before.
    pub(crate) async fn process_at(&self, address: &str) -> Result<Process, Status> {
        let (link, request) = (self.new_link(address)?, self.request(proto::HelloRequest::default(), None));
        let reply = link.unary(FIRST_REQUEST_TIMEOUT, |mut client| async move { client.hello(request).await }).await?;
        Ok(Process { node: take_node(reply.node)?, id: reply.process_id })
    }
}
