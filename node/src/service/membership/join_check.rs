//! The node that is to be taken in.
//!
//! Invariant: it is taken in only if it waits for that: of this cluster, never part of any, set up with as many shards and the same
//! heartbeat, and under a node id that was never used; and only if it is reached where it says, and can reach the members, as addresses never change.

use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::NodeId;
use cairn_raft::{Hello, NodeInfo};
use tokio::time::Instant;
use tonic::Status;

use super::steps::RETRY_INTERVAL;
use super::{see_members, unsafe_change};
use crate::settings::is_loopback;
use crate::shards::{Core, Shard};

/// So often a waiting node is asked for an answer.
const HELLO_TRIES: u32 = 3;
/// Between two questions whether a node that catches up is still there.
const HELLO_INTERVAL: Duration = Duration::from_secs(2);
/// It is waited for no longer once it has not answered for so long.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// Takes a node in, unless that is gone meanwhile: what waits for it to catch up would wait in vain. It may be a member of some shard by then.
pub(super) async fn unless_gone(
    core: &Core,
    node: &NodeInfo,
    taking_in: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    tokio::select! {
        biased;
        taken_in = taking_in => taken_in,
        why = gone(core, node) => {
            tracing::warn!(why, "a change of the cluster breaks off");
            Err(Failure::unknown(format!("half done: {why}")))
        }
    }
}

/// Ends when a node has long been silent, or is not at its address any more.
async fn gone(core: &Core, node: &NodeInfo) -> String {
    let mut heard_at = Instant::now();
    loop {
        tokio::time::sleep(HELLO_INTERVAL).await;
        // Not anew: the stream of its heartbeats would end with the link that is left.
        match answer(|| core.peers.hello(&node.peer_address, &[])).await {
            Ok(hello) if hello.node.birth_id == node.birth_id => heard_at = Instant::now(),
            Ok(_) => return format!("another node than {node} answers there, or one that has lost its data"),
            Err(status) if heard_at.elapsed() >= SILENT_MAX => return no_hello(&node.peer_address, &status).message,
            Err(_) => {}
        }
    }
}

/// What the node at an address says of itself.
pub(super) async fn hello_at(core: &Core, peer_address: &str) -> Result<Hello, Failure> {
    if !cairn_api::is_address(peer_address) {
        return Err(Failure::new(Reason::Invalid, format!("peer_address: {peer_address:?} is not host:port")));
    }
    answer(|| core.peers.hello_anew(peer_address)).await.map_err(|status| no_hello(peer_address, &status))
}

/// Why the node at an address has said nothing of itself.
fn no_hello(peer_address: &str, status: &Status) -> Failure {
    match status.code() {
        tonic::Code::PermissionDenied => unsafe_change(format!("the node at {peer_address}: {}", status.message())),
        tonic::Code::Unimplemented => {
            let message = format!("peer_address: {peer_address} does not speak to peers; is it a node's client port?");
            Failure::new(Reason::Invalid, message)
        }
        tonic::Code::InvalidArgument => Failure::new(Reason::Invalid, format!("peer_address: {}", status.message())),
        _ => Failure::new(Reason::Unavailable, format!("the node at {peer_address} does not answer: {}", status.message())),
    }
}

/// The node at an address, if it may be taken into these shards, or is being taken in already; perhaps in the place of another.
pub(super) async fn waiting_node(
    core: &Core,
    shards: &[Shard],
    peer_address: &str,
    hello: Hello,
    replaced: Option<NodeId>,
) -> Result<NodeInfo, Failure> {
    see_members(core, shards).await?;
    check_waiting(core, peer_address, &hello)?;
    let staying = staying_members(core, replaced);
    check_reaches_members(&core.own, &hello.node, &staying)?;
    check_is_reached(&hello.node, &staying)?;
    check_client_address(&hello.node, &staying)?;
    let advertised = answer(|| core.peers.check_advertised(&hello.node, peer_address)).await;
    advertised.map_err(|status| unsafe_change(format!("the node at {peer_address}: {}", status.message())))?;
    Ok(hello.node)
}

/// What a waiting node answers. One that has just been started may not listen yet.
async fn answer<T, Fut>(ask: impl Fn() -> Fut) -> Result<T, Status>
where
    Fut: Future<Output = Result<T, Status>>,
{
    use tonic::Code::{InvalidArgument, PermissionDenied, Unimplemented};
    let is_final = |status: &Status| matches!(status.code(), InvalidArgument | PermissionDenied | Unimplemented);
    let mut answered = ask().await;
    for _ in 1..HELLO_TRIES {
        if answered.as_ref().err().is_none_or(is_final) {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        answered = ask().await;
    }
    answered
}

fn check_waiting(core: &Core, peer_address: &str, hello: &Hello) -> Result<(), Failure> {
    let node = &hello.node;
    if hello.cluster_id != core.identity.cluster_id {
        return Err(unsafe_change(format!("the node at {peer_address} is set up for cluster {}", hello.cluster_id)));
    }
    if hello.shards != core.settings.cluster.shards {
        let shards = core.settings.cluster.shards;
        return Err(unsafe_change(format!("{node} is set up with {} shards, the cluster has {shards}", hello.shards)));
    }
    if let (Some(theirs), Some(ours)) = (hello.heartbeat, core.groups.hello().heartbeat)
        && theirs != ours
    {
        let message =
            format!("{node} is set up with a heartbeat every {theirs:?}, this node with {ours:?}: give it the same [raft]");
        return Err(unsafe_change(message));
    }
    let known: Vec<_> = core.shards.iter().filter_map(|shard| shard.group.status().members.get(node.node_id).cloned()).collect();
    if let Some(other) = known.iter().find(|known| *known != node) {
        return Err(unsafe_change(format!("node id {} is taken by another node, {other}", node.node_id)));
    }
    // It is being taken in: this goes on with it.
    if !known.is_empty() {
        return Ok(());
    }
    if hello.born {
        let message = format!(
            "{node} was part of a cluster already, or of a change that failed; a node comes empty: clear its data_dir, and give it a new node.id"
        );
        return Err(unsafe_change(message));
    }
    if !hello.founders.is_empty() {
        return Err(unsafe_change(format!("{node} is set up to found a cluster: set cluster.join")));
    }
    Ok(())
}

/// The members of all shards, without the one whose place is to be taken.
fn staying_members(core: &Core, replaced: Option<NodeId>) -> Vec<NodeInfo> {
    let statuses = core.statuses();
    statuses.iter().flat_map(|status| status.members.all()).filter(|member| Some(member.node_id) != replaced).cloned().collect()
}

/// Who founded a cluster of one had to be reached by nobody: on loopback a node elsewhere would look for it on its own machine, and since it
/// has moved, where it was.
fn check_reaches_members(own: &NodeInfo, node: &NodeInfo, staying: &[NodeInfo]) -> Result<(), Failure> {
    let is_elsewhere = |member: &NodeInfo| {
        let has_moved = member.node_id == own.node_id && member.peer_address != own.peer_address;
        has_moved || is_loopback(&member.peer_address) && !is_loopback(&node.peer_address)
    };
    match staying.iter().find(|member| is_elsewhere(member)) {
        Some(member) => Err(unsafe_change(format!(
            "{node} does not reach {member}, whose address there is for good: replace that one first, by a node that others reach"
        ))),
        None => Ok(()),
    }
}

/// Members elsewhere would look for a node on loopback on their own machines, for good, though the one that is asked reaches it.
fn check_is_reached(node: &NodeInfo, staying: &[NodeInfo]) -> Result<(), Failure> {
    match staying.iter().find(|member| !is_loopback(&member.peer_address)) {
        Some(member) if is_loopback(&node.peer_address) => {
            Err(unsafe_change(format!("{node} is on loopback, and {member} is not: let it listen where other machines reach it")))
        }
        _ => Ok(()),
    }
}

/// An address is for good, and clients that are sent to one of two nodes there never reach the other. One that takes over all addresses of a
/// lost node has them alone.
fn check_client_address(node: &NodeInfo, staying: &[NodeInfo]) -> Result<(), Failure> {
    let is_there = |member: &&NodeInfo| member.client_address == node.client_address && member.peer_address != node.peer_address;
    match staying.iter().find(is_there) {
        Some(member) => {
            Err(unsafe_change(format!("{node} tells clients {}, which is the address of {member}", node.client_address)))
        }
        None => Ok(()),
    }
}
