//! Cluster-wide membership changes, made shard by shard. Any node can coordinate one; each shard's leader validates and executes
//! its step.
//!
//! Invariants
//! - Every step is idempotent, so an interrupted change resumes when it is requested again.
//! - A joining node is promoted only after it has caught up in every shard. If it dies earlier, no shard loses a vote.
//! - A node leaves its first shard only if every shard can do without it. After an interrupted change, their voters may differ.
//! - A change is cancelled when its caller disconnects, unless it has started to change voters. Then it continues while the
//!   joining node responds.
//! - A node coordinates one change at a time. Changes from several nodes are serialized step by step at each leader.

mod abandoned;
mod address_change;
mod disk_check;
mod join_check;
mod self_join;
mod steps;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::{ChangeResponse, Failure, Reason};
use cairn_machine::{NodeId, ShardId};
use cairn_raft::{MembersError, NodeInfo};
use futures::future::try_join_all;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::audit::Author;
use crate::core::{Core, Shard};
use crate::error::rpc_error;
use disk_check::check_free_space;
use join_check::{check_joining_node, probe_at, unless_gone};
use steps::Steps;

pub(crate) use abandoned::remove_abandoned_learners;

/// Coordinates membership changes, one at a time.
pub(crate) struct Changes {
    core: Arc<Core>,
    change_lock: Arc<Mutex<()>>,
}

/// A change as the audit trail records it.
struct Entry {
    author: Author,
    action: &'static str,
    detail: String,
    leaving: Option<NodeId>,
}

impl Changes {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { core, change_lock: Arc::new(Mutex::new(())) }
    }

    /// Adds a joining node.
    pub(crate) async fn add(&self, author: Author, peer_address: String) -> Result<ChangeResponse, Failure> {
        let entry = Entry { author, action: "cluster add", detail: format!("the node at {peer_address}"), leaving: None };
        self.run_audited(entry, move |core, mut steps| async move {
            let hello = probe_at(&core, &peer_address).await?;
            let node = check_joining_node(&core, &core.shards, &peer_address, hello, None).await?;
            unless_gone(&core, &node, add_voter(&core, &node, &mut steps)).await?;
            Ok(steps.response())
        })
        .await
    }

    /// Removes a node.
    pub(crate) async fn remove(&self, author: Author, node_id: NodeId) -> Result<ChangeResponse, Failure> {
        let entry = Entry { author, action: "cluster remove", detail: format!("node {node_id}"), leaving: Some(node_id) };
        self.run_audited(entry, move |core, mut steps| async move {
            refresh_members(&core, &core.shards).await?;
            if core.shards.iter().all(|shard| shard.group.status().members.get(node_id).is_none()) {
                steps.record(format!("node {node_id} is not a member: nothing to do"));
                report_non_voters(&core, node_id, &mut steps).await;
                return Ok(steps.response());
            }
            await_failure_detection(&core).await;
            for shard in &core.shards {
                steps.wait_for(|| shard.group.confirm_removable(node_id)).await?;
            }
            check_free_space(&core, &core.shards, Some(node_id), None).await?;
            // Only now, because a checkpoint transfer restarts with each new leader.
            for shard in &core.shards {
                step_down(&core, shard, node_id, &mut steps).await?;
            }
            steps.commit_to_finish()?;
            for shard in shards_of(&core, &core.shards, node_id) {
                steps.make(shard, |members| members.get(node_id).is_none(), || shard.group.remove(node_id)).await?;
                steps.record(format!("node {node_id} left shard {}", shard.id));
            }
            report_non_voters(&core, node_id, &mut steps).await;
            Ok(steps.response())
        })
        .await
    }

    /// Replaces a node with a joining one.
    pub(crate) async fn replace(&self, author: Author, old: NodeId, peer_address: String) -> Result<ChangeResponse, Failure> {
        let detail = format!("node {old} by the node at {peer_address}");
        self.run_audited(
            Entry { author, action: "cluster replace", detail, leaving: Some(old) },
            move |core, mut steps| async move {
                let hello = probe_at(&core, &peer_address).await?;
                let shards = shards_left(&core, old, &hello.node, &mut steps).await;
                let node = check_joining_node(&core, &shards, &peer_address, hello, Some(old)).await?;
                unless_gone(&core, &node, replace_member(&core, &shards, old, &node, &mut steps)).await?;
                report_non_voters(&core, old, &mut steps).await;
                Ok(steps.response())
            },
        )
        .await
    }

    /// Transfers leadership of one shard or of all.
    pub(crate) async fn transfer_leader(&self, shard: Option<u32>, to: Option<NodeId>) -> Result<ChangeResponse, Failure> {
        self.run_exclusive(move |core, mut steps| async move {
            let shards = match shard {
                Some(number) => {
                    let number = u16::try_from(number)
                        .map_err(|_| Failure::new(Reason::Invalid, format!("shard: there is no shard {number}")))?;
                    std::slice::from_ref(core.shard(ShardId(number))?)
                }
                None => &core.shards,
            };
            // A removed, partitioned or inconsistent node may know only stale leaders.
            let (led, deadline) =
                (shards.iter().filter(|shard| shard.group.leader().is_some()), Instant::now() + core.settings.request_deadline());
            try_join_all(led.map(|shard| core.confirm_leader(shard, deadline)).collect::<Vec<_>>()).await?;
            let mut stayed = Vec::new();
            for shard in shards {
                if let Some(leader) = shard.group.leader().filter(|leader| to == Some(leader.node_id)) {
                    steps.record(format!("shard {} is already led by node {}", shard.id, leader.node_id));
                    continue;
                }
                match transfer(&core, shard, to, &mut steps).await {
                    Ok(()) => steps.has_changed_shards = true,
                    // Continues with the other shards, because a retry would move the transferred ones back.
                    Err(failure) if to.is_none() && steps.has_changed_shards && failure.reason() != Reason::Unknown => {
                        stayed.push(format!("shard {} was not transferred: {}", shard.id, failure.message));
                    }
                    Err(failure) => {
                        stayed.push(failure.message);
                        return Err(steps.interrupted(Failure { message: stayed.join("; "), ..failure }));
                    }
                }
            }
            if stayed.is_empty() { Ok(steps.response()) } else { Err(steps.interrupted(Failure::unknown(stayed.join("; ")))) }
        })
        .await
    }

    /// Like [`Self::run_exclusive`], and records the change once it has ended. A node that has left can record nothing, so it records
    /// the request.
    async fn run_audited<F, Fut>(&self, entry: Entry, change: F) -> Result<ChangeResponse, Failure>
    where
        F: FnOnce(Arc<Core>, Steps) -> Fut,
        Fut: Future<Output = Result<ChangeResponse, Failure>> + Send + 'static,
    {
        self.run_exclusive(move |core, steps| {
            let (Entry { author, action, detail, leaving }, change) = (entry, Box::pin(change(Arc::clone(&core), steps)));
            async move {
                if leaving == Some(core.own.node_id) {
                    author.record(&core, action, "", &format!("{detail} (requested)")).await;
                    return change.await;
                }
                let outcome = change.await;
                author.record_outcome(&core, action, "", &detail, outcome.as_ref().err()).await;
                outcome
            }
        })
        .await
    }

    /// Runs a change unless another is in progress on this node. `Steps` observes when the caller disconnects.
    async fn run_exclusive<F, Fut>(&self, change: F) -> Result<ChangeResponse, Failure>
    where
        F: FnOnce(Arc<Core>, Steps) -> Fut,
        Fut: Future<Output = Result<ChangeResponse, Failure>> + Send + 'static,
    {
        let Ok(change_lock) = Arc::clone(&self.change_lock).try_lock_owned() else {
            return Err(rpc_error::change_busy("another membership change is in progress on this node"));
        };
        let caller_gone = CancellationToken::new();
        let _waiting = caller_gone.clone().drop_guard();
        let (change, stopping) = (change(Arc::clone(&self.core), Steps::begin(caller_gone)), self.core.stopping.clone());
        let made = tokio::spawn(async move {
            let _change_lock = change_lock;
            tokio::select! {
                biased;
                () = stopping.cancelled() => Err(Failure::unknown("the node is stopping")),
                outcome = change => outcome,
            }
        });
        made.await.unwrap_or_else(|error| Err(Failure::unknown(format!("the membership change task failed: {error}"))))
    }
}

/// Makes a node a voter of every shard.
async fn add_voter(core: &Core, node: &NodeInfo, steps: &mut Steps) -> Result<(), Failure> {
    add_learner_everywhere(core, &core.shards, None, node, steps).await?;
    steps.commit_to_finish()?;
    for shard in &core.shards {
        steps.make(shard, |members| members.is_voter(node.node_id), || shard.group.promote([node.node_id])).await?;
        steps.record(format!("{node} is a voter in shard {}", shard.id));
    }
    Ok(())
}

/// Replaces `old` with `node` in these shards.
async fn replace_member(core: &Core, shards: &[Shard], old: NodeId, node: &NodeInfo, steps: &mut Steps) -> Result<(), Failure> {
    // Otherwise there is nothing left to do, or the leaders report the error.
    if shards.iter().any(|shard| shard.group.status().members.get(old).is_some()) {
        check_replaceable(shards, old, node)?;
        add_learner_everywhere(core, shards, Some(old), node, steps).await?;
        // Checks again, because catching up may have taken a long time.
        let still_free = refresh_members(core, shards).await.and_then(|()| check_replaceable(shards, old, node));
        still_free.map_err(|failure| steps.interrupted(failure))?;
    }
    await_failure_detection(core).await;
    steps.commit_to_finish()?;
    for shard in shards_of(core, shards, old) {
        // The leader may complete an interrupted change of this shard at any moment.
        let replace = || async move {
            if is_replaced_here(core, shard, old, node).await { Ok(()) } else { shard.group.replace(old, node.clone()).await }
        };
        steps.make(shard, |members| members.get(old).is_none(), replace).await?;
        steps.record(format!("{node} replaced node {old} in shard {}", shard.id));
    }
    Ok(())
}

/// The shards in which the replacement may still be needed. Skips those where this node itself was replaced: their members no
/// longer respond to it, and a single-node cluster has no other node to finish the rest.
async fn shards_left(core: &Core, old: NodeId, new: &NodeInfo, steps: &mut Steps) -> Vec<Shard> {
    let mut left = Vec::new();
    for shard in &core.shards {
        if is_replaced_here(core, shard, old, new).await {
            steps.record(format!("{new} has already replaced node {old} in shard {}", shard.id));
        } else {
            left.push(shard.clone());
        }
    }
    left
}

/// Whether this node is `old` and has certainly been replaced by `new` in the shard.
async fn is_replaced_here(core: &Core, shard: &Shard, old: NodeId, new: &NodeInfo) -> bool {
    let group = &shard.group;
    // Unless it was the leader, it does not see the change complete and has to ask.
    old == core.own.node_id
        && group.status().members.get(new.node_id).is_some_and(|known| known.instance_id == new.instance_id)
        && (group.was_removed() || group.ask_whether_replaced_by(new.node_id).await)
}

/// The shards that a node has to leave. After an interrupted addition, some never had it as a member. If none did, returns all,
/// so that their leaders report the error.
fn shards_of<'a>(core: &Core, shards: &'a [Shard], node_id: NodeId) -> Vec<&'a Shard> {
    let is_or_was_member = |shard: &Shard| shard.group.is_or_was_member(node_id);
    let is_unknown = !core.shards.iter().any(is_or_was_member);
    shards.iter().filter(|shard| is_unknown || is_or_was_member(shard)).collect()
}

/// Runs a read barrier on each shard to see the current membership. With a stale view, a voter that was just added would be asked
/// to clear its data.
async fn refresh_members(core: &Core, shards: &[Shard]) -> Result<(), Failure> {
    let deadline = Instant::now() + core.settings.request_deadline();
    let seen = shards.iter().map(|shard| core.barrier_of_member(shard, deadline));
    try_join_all(seen.collect::<Vec<_>>()).await.map(drop)
}

/// Rejects a replacement if another change has already removed or replaced `old` in some shards.
fn check_replaceable(shards: &[Shard], old: NodeId, new: &NodeInfo) -> Result<(), Failure> {
    let votes = shards.iter().any(|shard| shard.group.status().members.is_voter(old));
    let is_gone = |shard: &&Shard| {
        let members = shard.group.status().members;
        let has_replaced = if votes { members.is_voter(new.node_id) } else { members.get(new.node_id).is_some() };
        shard.group.is_or_was_member(old) && members.get(old).is_none() && !has_replaced
    };
    match shards.iter().find(is_gone) {
        Some(shard) => Err(unsafe_change(format!(
            "node {old} left shard {} in another change that was interrupted: resume that change, or remove node {old} \
             and add {new}",
            shard.id
        ))),
        None => Ok(()),
    }
}

/// After a removal, reports the members that are not voters everywhere: the replacement of a learner, or leftovers of interrupted
/// changes. A node that removed itself cannot know them.
async fn report_non_voters(core: &Core, left: NodeId, steps: &mut Steps) {
    if left == core.own.node_id || refresh_members(core, &core.shards).await.is_err() {
        return steps.record("this node cannot tell whether all members are voters: check the cluster status".to_owned());
    }
    let statuses = core.statuses();
    let members: BTreeSet<_> = statuses.iter().flat_map(|status| status.members.all()).map(|member| member.node_id).collect();
    for member in members {
        let without = statuses.iter().filter(|status| !status.members.is_voter(member));
        let shards: Vec<_> = without.map(|status| status.shard.to_string()).collect();
        if !shards.is_empty() {
            steps.record(format!("node {member} is not a voter in shard {}: add it, or remove it", shards.join(", ")));
        }
    }
}

/// Adds `node` as a learner of every shard, waits until it has nearly caught up, and checks that there is disk space for
/// promoting it, in addition or instead of `old`.
async fn add_learner_everywhere(
    core: &Core,
    shards: &[Shard],
    old: Option<NodeId>,
    node: &NodeInfo,
    steps: &mut Steps,
) -> Result<(), Failure> {
    check_free_space(core, shards, old, Some(node)).await?;
    check_version(core, node, steps).await?;
    for shard in shards {
        steps.make(shard, |members| members.get(node.node_id).is_some(), || shard.group.add_learner(node.clone())).await?;
    }
    for shard in shards {
        steps.wait_for(|| shard.group.confirm_caught_up(node.node_id)).await?;
    }
    steps.record(format!("{node} has caught up in every shard"));
    // The replicated data uses space. The node reports the result of its last disk poll.
    check_free_space(core, shards, old, Some(node)).await.map_err(|failure| steps.interrupted(failure))
}

/// Each leader checks its own shard, which would leave an old node in the shards that have no new command yet.
async fn check_version(core: &Core, node: &NodeInfo, steps: &mut Steps) -> Result<(), Failure> {
    let needed = core.shards.iter().map(|shard| shard.store().state_machine_version()).max().unwrap_or(1);
    steps.wait_for(|| core.shards[0].group.check_version_of(node, needed)).await
}

/// Waits until a node that just died counts as unreachable, and a new leader has heard from all live nodes. Otherwise a leader
/// could start a change that cannot finish.
async fn await_failure_detection(core: &Core) {
    let unreachable_after = core.shards.iter().map(|shard| shard.group.unreachable_after()).max().unwrap_or_default();
    tokio::time::sleep(unreachable_after + 2 * Duration::from_millis(core.settings.raft.heartbeat_interval_ms)).await;
}

/// Moves a shard's leadership away from the node that is leaving.
async fn step_down(core: &Core, shard: &Shard, node_id: NodeId, steps: &mut Steps) -> Result<(), Failure> {
    let leads = shard.group.leader().is_some_and(|leader| leader.node_id == node_id);
    let others = shard.group.status().members.voters.iter().any(|node| node.node_id != node_id);
    if leads && others { transfer(core, shard, None, steps).await } else { Ok(()) }
}

/// Transfers one shard's leadership to `to`, or to any other voter.
async fn transfer(core: &Core, shard: &Shard, to: Option<NodeId>, steps: &mut Steps) -> Result<(), Failure> {
    steps.check_not_cancelled()?;
    let Some(leader) = shard.group.leader() else { return Err(rpc_error::not_leader(None)) };
    let candidates = match to {
        Some(to) => vec![to],
        None => successors(core, shard, leader.node_id, steps).await,
    };
    let mut last = unsafe_change(format!("shard {} has no other voter", shard.id));
    for candidate in candidates {
        let outcome = shard.group.transfer_leader(candidate).await;
        // Without a target, any new leader counts as success.
        let elected = shard.group.leader().map(|now| now.node_id).filter(|now| to.is_none() && *now != leader.node_id);
        // If no leader was found, the candidate was never asked.
        if !matches!(outcome, Ok(()) | Err(MembersError::NotLeader { .. })) && elected != Some(candidate) {
            steps.record_failed_transfer(candidate);
        }
        match outcome.map(|()| candidate).or_else(|error| elected.ok_or(error)) {
            Ok(successor) => {
                steps.record(format!("shard {} is led by node {successor}", shard.id));
                return Ok(());
            }
            // The candidate may still become leader.
            Err(error @ MembersError::Unknown { .. }) => return Err(rpc_error::from_members_error(error)),
            Err(error) => last = rpc_error::from_members_error(error),
        }
    }
    Err(last)
}

/// The shard's other voters, best successor first.
async fn successors(core: &Core, shard: &Shard, leader: NodeId, steps: &mut Steps) -> Vec<NodeId> {
    let voters = shard.group.status().members.voters;
    let mut successors: Vec<_> = voters.iter().map(|node| node.node_id).filter(|id| *id != leader).collect();
    steps.rank_successors(core, shard.id, &mut successors).await;
    successors
}

fn unsafe_change(message: String) -> Failure {
    Failure::new(Reason::Unsafe, message)
}
