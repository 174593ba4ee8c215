//! Changes of the cluster's members, shard by shard. Whatever node is asked, each shard's change is made by that shard's leader,
//! which checks it again.
//!
//! Invariants
//! - Every step can be made again: a change that was interrupted goes on when it is asked for again.
//! - A new node gets its first vote when it has caught up in every shard: one that dies before costs no shard a vote.
//! - A node leaves its first shard when every shard could do without it: behind a change that broke off their voters differ.
//! - A change whose caller leaves ends there, unless it has come to the votes: then it goes on, as long as its new node answers.
//! - One change at a time on a node. Those that are made at several nodes take turns at each leader, step by step.

mod disk_check;
mod join_check;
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

use crate::rpc_error;
use crate::shards::{Core, Shard};
use disk_check::check_room;
use join_check::{hello_at, unless_gone, waiting_node};
use steps::Steps;

/// Makes changes, one at a time.
pub(crate) struct Changes {
    core: Arc<Core>,
    turn: Arc<Mutex<()>>,
}

impl Changes {
    pub(crate) fn new(core: Arc<Core>) -> Self {
        Self { core, turn: Arc::new(Mutex::new(())) }
    }

    /// Takes a waiting node in.
    pub(crate) async fn add(&self, peer_address: String) -> Result<ChangeResponse, Failure> {
        self.in_turn(move |core, mut steps| async move {
            let hello = hello_at(&core, &peer_address).await?;
            let node = waiting_node(&core, &core.shards, &peer_address, hello, None).await?;
            unless_gone(&core, &node, give_votes(&core, &node, &mut steps)).await?;
            Ok(steps.response())
        })
        .await
    }

    /// Takes a node out.
    pub(crate) async fn remove(&self, node_id: NodeId) -> Result<ChangeResponse, Failure> {
        self.in_turn(move |core, mut steps| async move {
            see_members(&core, &core.shards).await?;
            if core.shards.iter().all(|shard| shard.group.status().members.get(node_id).is_none()) {
                steps.did(format!("node {node_id} is not a member: nothing to do"));
                tell_of_missing_votes(&core, node_id, &mut steps).await;
                return Ok(steps.response());
            }
            let_silence_show(&core).await;
            for shard in &core.shards {
                steps.wait_for(|| shard.group.confirm_removable(node_id)).await?;
            }
            check_room(&core, &core.shards, Some(node_id), None).await?;
            // Not before: a checkpoint that is waited for begins anew with each leader.
            for shard in &core.shards {
                step_down(&core, shard, node_id, &mut steps).await?;
            }
            steps.pass_return()?;
            for shard in shards_of(&core, &core.shards, node_id) {
                steps.make(shard, |members| members.get(node_id).is_none(), || shard.group.remove(node_id)).await?;
                steps.did(format!("node {node_id} left shard {}", shard.id));
            }
            tell_of_missing_votes(&core, node_id, &mut steps).await;
            Ok(steps.response())
        })
        .await
    }

    /// Puts a waiting node into the place of another.
    pub(crate) async fn replace(&self, old: NodeId, peer_address: String) -> Result<ChangeResponse, Failure> {
        self.in_turn(move |core, mut steps| async move {
            let hello = hello_at(&core, &peer_address).await?;
            let shards = shards_left(&core, old, &hello.node, &mut steps).await;
            let node = waiting_node(&core, &shards, &peer_address, hello, Some(old)).await?;
            unless_gone(&core, &node, give_place(&core, &shards, old, &node, &mut steps)).await?;
            tell_of_missing_votes(&core, old, &mut steps).await;
            Ok(steps.response())
        })
        .await
    }

    /// Hands leadership over.
    pub(crate) async fn transfer_leader(&self, shard: Option<u32>, to: Option<NodeId>) -> Result<ChangeResponse, Failure> {
        self.in_turn(move |core, mut steps| async move {
            let shards = match shard {
                Some(number) => {
                    let number = u16::try_from(number)
                        .map_err(|_| Failure::new(Reason::Invalid, format!("shard: there is no shard {number}")))?;
                    std::slice::from_ref(core.shard(ShardId(number))?)
                }
                None => &core.shards,
            };
            // A node that was removed, is cut off or unsound still knows the leaders of its time.
            let (led, deadline) =
                (shards.iter().filter(|shard| shard.group.leader().is_some()), Instant::now() + core.settings.request_deadline());
            try_join_all(led.map(|shard| core.confirm_leader(shard, deadline)).collect::<Vec<_>>()).await?;
            let mut stayed = Vec::new();
            for shard in shards {
                if let Some(leader) = shard.group.leader().filter(|leader| to == Some(leader.node_id)) {
                    steps.did(format!("shard {} is led by node {} already", shard.id, leader.node_id));
                    continue;
                }
                match transfer(&core, shard, to, &mut steps).await {
                    Ok(()) => steps.is_begun = true,
                    // The others are tried yet: to be asked again would hand back what has moved.
                    Err(failure) if to.is_none() && steps.is_begun && failure.reason() != Reason::Unknown => {
                        stayed.push(format!("shard {} was not handed over: {}", shard.id, failure.message));
                    }
                    Err(failure) => {
                        stayed.push(failure.message);
                        return Err(steps.broken_off(Failure { message: stayed.join("; "), ..failure }));
                    }
                }
            }
            if stayed.is_empty() { Ok(steps.response()) } else { Err(steps.broken_off(Failure::unknown(stayed.join("; ")))) }
        })
        .await
    }

    /// Makes a change when no other is in progress here. Its steps know when its caller has left.
    async fn in_turn<F, Fut>(&self, change: F) -> Result<ChangeResponse, Failure>
    where
        F: FnOnce(Arc<Core>, Steps) -> Fut,
        Fut: Future<Output = Result<ChangeResponse, Failure>> + Send + 'static,
    {
        let Ok(turn) = Arc::clone(&self.turn).try_lock_owned() else {
            return Err(rpc_error::no_change_now("another change of the cluster is in progress here"));
        };
        let caller_left = CancellationToken::new();
        let _waiting = caller_left.clone().drop_guard();
        let (change, stopping) = (change(Arc::clone(&self.core), Steps::begin(caller_left)), self.core.stopping.clone());
        let made = tokio::spawn(async move {
            let _turn = turn;
            tokio::select! {
                biased;
                () = stopping.cancelled() => Err(Failure::unknown("the node is stopping")),
                outcome = change => outcome,
            }
        });
        made.await.unwrap_or_else(|error| Err(Failure::unknown(format!("the change ended badly: {error}"))))
    }
}

/// Makes a node a voter of every shard.
async fn give_votes(core: &Core, node: &NodeInfo, steps: &mut Steps) -> Result<(), Failure> {
    follow_every_shard(core, &core.shards, None, node, steps).await?;
    steps.pass_return()?;
    for shard in &core.shards {
        steps.make(shard, |members| members.is_voter(node.node_id), || shard.group.promote([node.node_id])).await?;
        steps.did(format!("{node} votes in shard {}", shard.id));
    }
    Ok(())
}

/// Puts a node into the place of another in these shards.
async fn give_place(core: &Core, shards: &[Shard], old: NodeId, node: &NodeInfo, steps: &mut Steps) -> Result<(), Failure> {
    // Else nothing is left to be done, or the leaders say what is wrong.
    if shards.iter().any(|shard| shard.group.status().members.get(old).is_some()) {
        check_place_is_free(shards, old, node)?;
        follow_every_shard(core, shards, Some(old), node, steps).await?;
        // That may have taken long.
        let still_free = see_members(core, shards).await.and_then(|()| check_place_is_free(shards, old, node));
        still_free.map_err(|failure| steps.broken_off(failure))?;
    }
    let_silence_show(core).await;
    steps.pass_return()?;
    for shard in shards_of(core, shards, old) {
        // A change that broke off in the middle of this shard is ended by its leader, at any moment.
        let replace = || async move {
            if has_made_way(core, shard, old, node).await { Ok(()) } else { shard.group.replace(old, node.clone()).await }
        };
        steps.make(shard, |members| members.get(old).is_none(), replace).await?;
        steps.did(format!("{node} has the place of node {old} in shard {}", shard.id));
    }
    Ok(())
}

/// The shards in which a replacement may still be to be made. Where this node itself has been replaced nobody answers it any more, and of a
/// cluster of one there is no other node to go on with the rest.
async fn shards_left(core: &Core, old: NodeId, new: &NodeInfo, steps: &mut Steps) -> Vec<Shard> {
    let mut left = Vec::new();
    for shard in &core.shards {
        if has_made_way(core, shard, old, new).await {
            steps.did(format!("{new} has the place of node {old} in shard {} already", shard.id));
        } else {
            left.push(shard.clone());
        }
    }
    left
}

/// Whether this node is the old one, and the new one has its place in a shard for certain.
async fn has_made_way(core: &Core, shard: &Shard, old: NodeId, new: &NodeInfo) -> bool {
    let group = &shard.group;
    // Only as the leader does it hear how the change has ended.
    old == core.own.node_id
        && group.status().members.get(new.node_id) == Some(new)
        && (group.was_removed() || group.ask_whether_replaced_by(new.node_id).await)
}

/// Those of these shards that a node is to leave: where its addition broke off, some have never known it. If none has, all: their leaders
/// say what is wrong.
fn shards_of<'a>(core: &Core, shards: &'a [Shard], node_id: NodeId) -> Vec<&'a Shard> {
    let has_known = |shard: &Shard| shard.group.has_known(node_id);
    let is_stranger = !core.shards.iter().any(has_known);
    shards.iter().filter(|shard| is_stranger || has_known(shard)).collect()
}

/// What this node has applied may be old: who was added a moment ago must be seen. One that votes already would be told to clear its data.
async fn see_members(core: &Core, shards: &[Shard]) -> Result<(), Failure> {
    let deadline = Instant::now() + core.settings.request_deadline();
    let seen = shards.iter().map(|shard| core.barrier_of_member(shard, deadline));
    try_join_all(seen.collect::<Vec<_>>()).await.map(drop)
}

/// Where a node has left some shards by another change, the place that is to be taken is gone there, or somebody else's.
fn check_place_is_free(shards: &[Shard], old: NodeId, new: &NodeInfo) -> Result<(), Failure> {
    let votes = shards.iter().any(|shard| shard.group.status().members.is_voter(old));
    let is_gone = |shard: &&Shard| {
        let members = shard.group.status().members;
        let has_place = if votes { members.is_voter(new.node_id) } else { members.get(new.node_id).is_some() };
        shard.group.has_known(old) && members.get(old).is_none() && !has_place
    };
    match shards.iter().find(is_gone) {
        Some(shard) => Err(unsafe_change(format!(
            "node {old} has left shard {} by another change, which broke off: go on with that one, or remove node {old} and add {new}",
            shard.id
        ))),
        None => Ok(()),
    }
}

/// Names the members on which nobody is to count, after one has left: the successor of one without a vote, and those of changes that broke off.
/// A node that has left itself hears of nothing any more.
async fn tell_of_missing_votes(core: &Core, left: NodeId, steps: &mut Steps) {
    if left == core.own.node_id || see_members(core, &core.shards).await.is_err() {
        return steps.did("whether all members vote is not known here: see the cluster's status".to_owned());
    }
    let statuses = core.statuses();
    let members: BTreeSet<_> = statuses.iter().flat_map(|status| status.members.all()).map(|member| member.node_id).collect();
    for member in members {
        let without = statuses.iter().filter(|status| !status.members.is_voter(member));
        let shards: Vec<_> = without.map(|status| status.shard.to_string()).collect();
        if !shards.is_empty() {
            steps.did(format!("node {member} has no vote in shard {}: add it, or remove it", shards.join(", ")));
        }
    }
}

/// Has a node follow every shard, and waits until it has nearly everything, and room for its vote: in the place of `old`, or as one more.
async fn follow_every_shard(
    core: &Core,
    shards: &[Shard],
    old: Option<NodeId>,
    node: &NodeInfo,
    steps: &mut Steps,
) -> Result<(), Failure> {
    check_room(core, shards, old, Some(node)).await?;
    for shard in shards {
        steps.make(shard, |members| members.get(node.node_id).is_some(), || shard.group.add_learner(node.clone())).await?;
    }
    for shard in shards {
        steps.wait_for(|| shard.group.confirm_caught_up(node.node_id)).await?;
    }
    steps.did(format!("{node} follows every shard"));
    // What it was sent takes room. It says what it has seen at its last look, some seconds ago at most.
    check_room(core, shards, old, Some(node)).await.map_err(|failure| steps.broken_off(failure))
}

/// Waits so long that whoever died a moment ago counts as silent, and that a new leader has heard of everybody alive: a leader that
/// still counted the dead among the living would begin a change that cannot be finished.
async fn let_silence_show(core: &Core) {
    let silent_max = core.shards.iter().map(|shard| shard.group.silent_max()).max().unwrap_or_default();
    tokio::time::sleep(silent_max + 2 * Duration::from_millis(core.settings.raft.heartbeat_interval_ms)).await;
}

/// Has a shard led by another node than the one that is to leave.
async fn step_down(core: &Core, shard: &Shard, node_id: NodeId, steps: &mut Steps) -> Result<(), Failure> {
    let leads = shard.group.leader().is_some_and(|leader| leader.node_id == node_id);
    let others = shard.group.status().members.voters.iter().any(|node| node.node_id != node_id);
    if leads && others { transfer(core, shard, None, steps).await } else { Ok(()) }
}

/// Hands one shard over: to a node, or to any other voter.
async fn transfer(core: &Core, shard: &Shard, to: Option<NodeId>, steps: &mut Steps) -> Result<(), Failure> {
    steps.check_wanted()?;
    let Some(leader) = shard.group.leader() else { return Err(rpc_error::not_leader(None)) };
    let candidates = match to {
        Some(to) => vec![to],
        None => successors(core, shard, leader.node_id, steps).await,
    };
    let mut last = unsafe_change(format!("shard {} has no other voter", shard.id));
    for candidate in candidates {
        let outcome = shard.group.transfer_leader(candidate).await;
        // Any other one will do, also one that was elected instead.
        let elected = shard.group.leader().map(|now| now.node_id).filter(|now| to.is_none() && *now != leader.node_id);
        // Where no leader was found nobody has asked it.
        if !matches!(outcome, Ok(()) | Err(MembersError::NotLeader { .. })) && elected != Some(candidate) {
            steps.note_not_taken(candidate);
        }
        match outcome.map(|()| candidate).or_else(|error| elected.ok_or(error)) {
            Ok(successor) => {
                steps.did(format!("shard {} is led by node {successor}", shard.id));
                return Ok(());
            }
            // Whoever was asked may be about to lead.
            Err(error @ MembersError::Unknown { .. }) => return Err(rpc_error::of_members(error)),
            Err(error) => last = rpc_error::of_members(error),
        }
    }
    Err(last)
}

/// Who can lead a shard but its leader, the best first.
async fn successors(core: &Core, shard: &Shard, leader: NodeId, steps: &mut Steps) -> Vec<NodeId> {
    let voters = shard.group.status().members.voters;
    let mut successors: Vec<_> = voters.iter().map(|node| node.node_id).filter(|id| *id != leader).collect();
    steps.rank_successors(core, shard.id, &mut successors).await;
    successors
}

fn unsafe_change(message: String) -> Failure {
    Failure::new(Reason::Unsafe, message)
}
