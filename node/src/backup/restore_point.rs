//! Restore points, by double collect: an atomic snapshot of the commit indexes of all shards.
//!
//! The first round takes an applied index from each shard. The second starts after the first has ended, and asks each shard for
//! its read index. If none is higher than in the first round, then between the rounds every shard had committed exactly its
//! index.
//!
//! Under load the second round would always find newer entries, so the leaders pause their proposers. The pause is only for
//! progress. One that ends early, or that a deposed leader grants, makes the second round fail and never yields a wrong point.

use std::time::Duration;

use bytes::Bytes;
use cairn_api::v1::{Failure, MarkResponse, Reason, ShardPoint};
use cairn_machine::{ShardId, Timestamp};
use futures::future::try_join_all;
use tokio::time::{Instant, timeout_at};

use super::peers;
use crate::core::{Core, Shard};
use crate::error::rpc_error;
use crate::runtime::clock::Certainty;
use crate::write::proposer::Pause;

/// How long the unpaused attempt waits for leaders. After that the agent tries another node.
const LEADERS_WAIT_MAX: Duration = Duration::from_secs(2);
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Takes a restore point.
pub(crate) async fn take(core: &Core, deadline: Instant) -> Result<MarkResponse, Failure> {
    // This attempt suffices for an idle cluster. It also fails if a shard has no leader, before any other has paused needlessly.
    let local = core.shards.iter().map(applied_point).collect::<Result<_, _>>()?;
    let leaders_deadline = deadline.min(Instant::now() + LEADERS_WAIT_MAX);
    await_second_clock(core, leaders_deadline).await?;
    if let Some(mark) = confirm(core, local, leaders_deadline).await? {
        return Ok(mark);
    }
    if let [shard] = core.shards.as_slice() {
        core.barrier_of_member(shard, deadline).await?;
        return Ok(stamped(core, vec![applied_point(shard)?]));
    }
    let deadline = deadline.min(Instant::now() + core.settings.backup.pause_max());
    let paused = timeout_at(deadline, try_join_all(core.shards.iter().map(|shard| pause_leader(core, shard)))).await;
    let (points, _pauses): (Vec<_>, Vec<_>) = paused.map_err(|_| too_slow())??.into_iter().unzip();
    confirm(core, points, deadline).await.ok().flatten().ok_or_else(too_slow)
}

/// A follower that has just started may not have read any peer's clock yet.
async fn await_second_clock(core: &Core, deadline: Instant) -> Result<(), Failure> {
    let has_other_voter =
        |shard: &Shard| shard.group.watch().borrow().members.voters.iter().any(|voter| voter.node_id != core.identity.node_id);
    while core.clock.certainty() == Certainty::Alone && core.shards.iter().any(has_other_voter) {
        if Instant::now() + CLOCK_POLL_INTERVAL >= deadline {
            return Err(Failure::new(Reason::NoLeader, "no restore point: no other member has reported its clock to this node"));
        }
        tokio::time::sleep(CLOCK_POLL_INTERVAL).await;
    }
    Ok(())
}

/// The second round. Returns `None` if a shard has committed more than its point.
async fn confirm(core: &Core, points: Vec<ShardPoint>, deadline: Instant) -> Result<Option<MarkResponse>, Failure> {
    let (mark, time) = (stamped(core, points), deadline.saturating_duration_since(Instant::now()));
    let committed = try_join_all(core.shards.iter().map(|shard| async move {
        let no_leader = |error| Failure::new(Reason::NoLeader, format!("no restore point: shard {}: {error}", shard.id));
        shard.backup.confirmed_commit_index(time).await.map_err(no_leader)
    }));
    let is_unchanged = committed.await?.iter().zip(&mark.shards).all(|(committed, point)| *committed <= point.index);
    Ok(is_unchanged.then_some(mark))
}

fn stamped(core: &Core, shards: Vec<ShardPoint>) -> MarkResponse {
    // Rounded up, so that every write in the point was sent before it.
    let millis = |time: Timestamp| time.0.div_euclid(1_000) + 1;
    let (time, certainty) = core.clock.read();
    let witness = match certainty {
        Certainty::Alone => None,
        Certainty::Disputed { other } => Some(other),
        Certainty::Confirmed => Some(time),
    };
    MarkResponse { shards, unix_millis: millis(time), witness_unix_millis: witness.map(millis) }
}

/// Pauses a shard's leader until the returned guard is dropped.
async fn pause_leader(core: &Core, shard: &Shard) -> Result<(ShardPoint, Box<dyn Send>), Failure> {
    Ok(match shard.group.leader_elsewhere() {
        Some(leader) => peers::pause(core, &leader, shard.id).await?,
        None => pause(core, shard).await.map(|(point, pause)| (point, Box::new(pause) as _))?,
    })
}

/// Pauses a shard's proposer on this node, and returns its state once nothing is in flight.
pub(super) async fn pause(core: &Core, shard: &Shard) -> Result<(ShardPoint, Pause), Failure> {
    let pause = shard.proposer.pause(core.settings.backup.pause_max()).await?;
    Ok((applied_point(shard)?, pause.ok_or_else(too_slow)?))
}

fn too_slow() -> Failure {
    let message = "no restore point: a leader changed, or did not respond within backup.pause_ms_max; raise it if this persists";
    Failure::new(Reason::NoLeader, message)
}

/// The applied state of this node's replica.
pub(crate) fn applied_point(shard: &Shard) -> Result<ShardPoint, Failure> {
    shard.check_is_replica()?;
    shard.group.check_consistent_for_reads().map_err(rpc_error::from_read_error)?;
    let (applied, state_hash) = shard.store().state_hash();
    let empty = || Failure::new(Reason::Behind, format!("the replica of shard {} has applied nothing yet", shard.id));
    Ok(point(shard.id, applied.ok_or_else(empty)?.index, state_hash))
}

pub(crate) fn point(shard: ShardId, index: u64, state_hash: u128) -> ShardPoint {
    ShardPoint { shard: shard.0.into(), index, state_hash: Bytes::copy_from_slice(&state_hash.to_be_bytes()) }
}
