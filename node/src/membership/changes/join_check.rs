//! Preflight checks of a joining node.
//!
//! Invariant: a node is added only if it is waiting to join this cluster, has never been a member of any, has the same shard
//! count and heartbeat interval, and uses a new node id. It must also be reachable at its advertised address and able to reach
//! the members.

use std::time::Duration;

use cairn_api::v1::{Failure, Reason};
use cairn_machine::NodeId;
use cairn_raft::{NodeInfo, ProbeResponse};
use futures::future::join_all;
use tokio::time::Instant;
use tonic::Status;

use super::steps::RETRY_INTERVAL;
use super::{refresh_members, unsafe_change};
use crate::core::{Core, Shard};
use crate::settings::is_loopback;

/// Attempts per probe of a joining node.
const PROBE_ATTEMPTS: u32 = 3;
/// Interval between liveness probes while the node catches up.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The change is aborted once the node has not responded for this long.
const UNRESPONSIVE_MAX: Duration = Duration::from_secs(10);

/// Runs `joining`, and aborts it if the node disappears and so would never catch up. The node may be a member of some shards by
/// then.
pub(super) async fn unless_gone(
    core: &Core,
    node: &NodeInfo,
    joining: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    tokio::select! {
        biased;
        joined = joining => joined,
        why = gone(core, node) => {
            tracing::warn!(why, "aborting the membership change");
            Err(Failure::unknown(format!("partially applied: {why}")))
        }
    }
}

/// Resolves when the node has stopped responding, or another node responds at its address.
async fn gone(core: &Core, node: &NodeInfo) -> String {
    let mut responded_at = Instant::now();
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        // Reuses the connection. Reconnecting would end the node's heartbeat stream.
        match with_retries(|| core.peers.probe(&node.peer_address)).await {
            Ok(hello) if hello.node.instance_id == node.instance_id => responded_at = Instant::now(),
            Ok(_) => return format!("{node} has lost its data, or a different node responds at its address"),
            Err(status) if responded_at.elapsed() >= UNRESPONSIVE_MAX => {
                return probe_failure(&node.peer_address, &status).message;
            }
            Err(_) => {}
        }
    }
}

/// Probes the node at an address over a new connection.
pub(super) async fn probe_at(core: &Core, peer_address: &str) -> Result<ProbeResponse, Failure> {
    if !cairn_api::is_address(peer_address) {
        return Err(Failure::new(Reason::Invalid, format!("peer_address: {peer_address:?} is not host:port")));
    }
    with_retries(|| probe_started(core, peer_address)).await.map_err(|status| probe_failure(peer_address, &status))
}

/// The first probe gives a joining node the cluster's id. It aborts that probe, and only then opens its shards.
async fn probe_started(core: &Core, peer_address: &str) -> Result<ProbeResponse, Status> {
    let mut probed = core.peers.probe_uncached(peer_address).await;
    if probed.as_ref().is_err_and(|status| status.code() == tonic::Code::Aborted) {
        let end = Instant::now() + UNRESPONSIVE_MAX;
        while !probed.as_ref().is_ok_and(|hello| hello.serves) && Instant::now() < end {
            tokio::time::sleep(RETRY_INTERVAL).await;
            probed = core.peers.probe_uncached(peer_address).await;
        }
    }
    probed
}

/// Maps a failed probe.
fn probe_failure(peer_address: &str, status: &Status) -> Failure {
    match status.code() {
        tonic::Code::PermissionDenied => unsafe_change(format!("the node at {peer_address}: {}", status.message())),
        tonic::Code::Unimplemented => {
            let message = format!("peer_address: {peer_address} does not serve the peer protocol; is it a node's client port?");
            Failure::new(Reason::Invalid, message)
        }
        tonic::Code::InvalidArgument => Failure::new(Reason::Invalid, format!("peer_address: {}", status.message())),
        _ => Failure::new(Reason::Unavailable, format!("the node at {peer_address} does not respond: {}", status.message())),
    }
}

/// Returns the probed node if it may join these shards or is already joining, optionally as a replacement.
pub(super) async fn check_joining_node(
    core: &Core,
    shards: &[Shard],
    peer_address: &str,
    hello: ProbeResponse,
    replaced: Option<NodeId>,
) -> Result<NodeInfo, Failure> {
    refresh_members(core, shards).await?;
    check_waiting(core, peer_address, &hello)?;
    let mut staying = staying_members(core, replaced);
    // It may reuse both addresses of a lost node.
    let clashing = staying.iter().filter(|member| member.client_address == hello.node.client_address).cloned().collect();
    let lost = displaced_by(&hello.node, clashing, |address| node_at(core, address)).await;
    check_reachability(core, &hello.node, &staying).await?;
    staying.retain(|member| !lost.contains(member));
    check_client_address(&hello.node, &staying)?;
    let advertised = with_retries(|| core.peers.check_advertised(&hello.node, peer_address)).await;
    advertised.map_err(|status| unsafe_change(format!("the node at {peer_address}: {}", status.message())))?;
    Ok(hello.node)
}

/// The members whose peer address leads to `node`, which has responded at its own, and those with its instance id.
///
/// One socket has many spellings, so each other address is asked who responds there.
pub(super) async fn displaced_by<Fut>(node: &NodeInfo, members: Vec<NodeInfo>, ask: impl Fn(String) -> Fut) -> Vec<NodeInfo>
where
    Fut: Future<Output = Result<NodeInfo, Status>>,
{
    let (ask, mut checks) = (&ask, Vec::new());
    for member in members {
        checks.push(async move {
            let is_displaced = member.instance_id == node.instance_id
                || member.peer_address == node.peer_address
                || with_retries(|| ask(member.peer_address.clone()))
                    .await
                    .is_ok_and(|found| found.instance_id == node.instance_id);
            is_displaced.then_some(member)
        });
    }
    join_all(checks).await.into_iter().flatten().collect()
}

/// The node of this cluster that responds at an address.
pub(super) async fn node_at(core: &Core, address: String) -> Result<NodeInfo, Status> {
    core.peers.node_at(&address).await
}

/// Checks that a joining node and the members that stay can reach each other.
pub(super) async fn check_reachability(core: &Core, node: &NodeInfo, staying: &[NodeInfo]) -> Result<(), Failure> {
    check_reaches_members(core, node, staying).await?;
    check_is_reached(node, staying)
}

pub(super) fn check_heartbeat(core: &Core, node: &NodeInfo, heartbeat: Option<Duration>) -> Result<(), Failure> {
    if let (Some(theirs), Some(ours)) = (heartbeat, core.groups.probe_response().heartbeat)
        && theirs != ours
    {
        let message = format!(
            "{node} has a heartbeat interval of {theirs:?}, but this node has {ours:?}: give it the same [raft] settings"
        );
        return Err(unsafe_change(message));
    }
    Ok(())
}

/// Retries a request to a joining node, which may have just started and not be listening yet.
async fn with_retries<T, Fut>(request: impl Fn() -> Fut) -> Result<T, Status>
where
    Fut: Future<Output = Result<T, Status>>,
{
    use tonic::Code::{InvalidArgument, PermissionDenied, Unimplemented};
    let is_final = |status: &Status| matches!(status.code(), InvalidArgument | PermissionDenied | Unimplemented);
    let mut result = request().await;
    for _ in 1..PROBE_ATTEMPTS {
        if result.as_ref().err().is_none_or(is_final) {
            break;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        result = request().await;
    }
    result
}

fn check_waiting(core: &Core, peer_address: &str, hello: &ProbeResponse) -> Result<(), Failure> {
    let node = &hello.node;
    if hello.cluster_id != core.identity.cluster_id {
        return Err(unsafe_change(format!("the node at {peer_address} is configured for cluster {}", hello.cluster_id)));
    }
    if hello.shards != core.settings.cluster.shard_count() {
        let shards = core.settings.cluster.shard_count();
        return Err(unsafe_change(format!("{node} is configured with {} shards, but the cluster has {shards}", hello.shards)));
    }
    check_heartbeat(core, node, hello.heartbeat)?;
    let known: Vec<_> = core.shards.iter().filter_map(|shard| shard.group.status().members.get(node.node_id).cloned()).collect();
    if let Some(other) = known.iter().find(|known| known.instance_id != node.instance_id) {
        let id = node.node_id;
        return Err(unsafe_change(format!(
            "node id {id} is taken by another node, {other}: clear the new node's data_dir, remove cluster.founders, and start it \
             with --join and a new node.id. If it takes the place of node {id}, run `cairn cluster replace {id} {peer_address}`"
        )));
    }
    if known.iter().any(|known| known != node) {
        let NodeInfo { node_id, peer_address, .. } = node;
        let remedy = format!("first run `cairn cluster set-address {node_id} {peer_address}`");
        return Err(unsafe_change(format!("{node} is a member with other addresses: {remedy}")));
    }
    // An earlier attempt to add it is being resumed.
    if !known.is_empty() {
        return Ok(());
    }
    if hello.initialized {
        let message = format!(
            "{node} has already been part of a cluster or of a failed change; a joining node must be empty: clear its \
             data_dir and give it a new node.id"
        );
        return Err(unsafe_change(message));
    }
    Ok(())
}

/// The members of all shards, except the one being replaced.
fn staying_members(core: &Core, replaced: Option<NodeId>) -> Vec<NodeInfo> {
    let statuses = core.statuses();
    statuses.iter().flat_map(|status| status.members.all()).filter(|member| Some(member.node_id) != replaced).cloned().collect()
}

/// A single-node cluster may have been bootstrapped with an address that peers cannot use: loopback, or one that it has since
/// moved from.
async fn check_reaches_members(core: &Core, node: &NodeInfo, staying: &[NodeInfo]) -> Result<(), Failure> {
    let own = &core.own;
    let mut moved = Vec::new();
    for member in staying {
        if member.node_id == own.node_id
            && member.peer_address != own.peer_address
            && !core.peers.node_at(&member.peer_address).await.is_ok_and(|found| found == *own)
        {
            moved.push(member);
        }
    }
    let is_elsewhere =
        |member: &NodeInfo| moved.contains(&member) || is_loopback(&member.peer_address) && !is_loopback(&node.peer_address);
    match staying.iter().find(|member| is_elsewhere(member)) {
        Some(member) => Err(unsafe_change(format!(
            "{node} cannot reach {member}: first give that member an address that others can reach, and run `cairn cluster \
             set-address`"
        ))),
        None => Ok(()),
    }
}

/// Rejects a loopback address if any member is on another machine, even if the coordinator can reach it.
fn check_is_reached(node: &NodeInfo, staying: &[NodeInfo]) -> Result<(), Failure> {
    match staying.iter().find(|member| !is_loopback(&member.peer_address)) {
        Some(member) if is_loopback(&node.peer_address) => Err(unsafe_change(format!(
            "{node} is on loopback, but {member} is not: make it listen on an address that other machines can reach"
        ))),
        _ => Ok(()),
    }
}

/// Rejects a duplicate client address, because clients would reach only one of the two nodes.
pub(super) fn check_client_address(node: &NodeInfo, staying: &[NodeInfo]) -> Result<(), Failure> {
    match staying.iter().find(|member| member.client_address == node.client_address) {
        Some(member) => {
            Err(unsafe_change(format!("{node} advertises the client address {}, which belongs to {member}", node.client_address)))
        }
        None => Ok(()),
    }
}
