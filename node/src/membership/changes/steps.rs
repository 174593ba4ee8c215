//! The steps of a membership change: retries each one, and reports accurately how far the change got.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::v1::{ChangeResponse, Failure};
use cairn_machine::{NodeId, ShardId};
use cairn_raft::{Fitness, GroupMembers, MembersError, ProbeResponse};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::core::{Core, Shard};
use crate::error::rpc_error;

/// Timeout of a change. Requesting it again resumes it.
const CHANGE_MAX: Duration = Duration::from_secs(600);
/// Delay before retrying a step that is not possible yet.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a step may go without a leader before the change fails.
const NO_LEADER_MAX: Duration = Duration::from_secs(10);

/// The progress of one change, with a human-readable list of completed steps.
pub(super) struct Steps {
    done: Vec<String>,
    /// Whether this call has changed any shard.
    pub(super) has_changed_shards: bool,
    /// Whether it has started to change voters, which must not be left different between shards.
    must_finish: bool,
    caller_gone: CancellationToken,
    end: Instant,
    /// The voters' probe responses, once probed.
    probed: Option<BTreeMap<NodeId, ProbeResponse>>,
    /// Failed leadership transfers per target.
    failed_transfers: BTreeMap<NodeId, u32>,
}

impl Steps {
    pub(super) fn begin(caller_gone: CancellationToken) -> Self {
        Self {
            done: Vec::new(),
            has_changed_shards: false,
            must_finish: false,
            caller_gone,
            end: Instant::now() + CHANGE_MAX,
            probed: None,
            failed_transfers: BTreeMap::new(),
        }
    }

    /// Sorts voters, best successor first. They are probed once per change, because an unreachable voter would cost 1 s per
    /// shard.
    pub(super) async fn rank_successors(&mut self, core: &Core, shard: ShardId, voters: &mut [NodeId]) {
        if self.probed.is_none() {
            self.probed = Some(probe_voters(core).await);
        }
        self.rank(shard, voters);
    }

    /// Voters that are unreachable or inconsistent in the shard rank last, after those that could not serve clients. Within each
    /// class, voters with failed transfers rank last, because a lagging voter delays every attempt. Ties go to the fittest.
    fn rank(&self, shard: ShardId, voters: &mut [NodeId]) {
        voters.sort_by_key(|voter| {
            let hello = self.probed.as_ref().and_then(|probed| probed.get(voter));
            let fitness = hello.filter(|hello| hello.is_consistent_in(shard)).map(ProbeResponse::fitness);
            (fitness.is_none(), fitness <= Some(Fitness::Moved), self.failed_transfers.get(voter), Reverse(fitness))
        });
    }

    pub(super) fn record_failed_transfer(&mut self, voter: NodeId) {
        *self.failed_transfers.entry(voter).or_default() += 1;
    }

    pub(super) fn record(&mut self, step: String) {
        tracing::info!(step, "membership change step completed");
        self.done.push(step);
    }

    /// Runs one shard's step, retrying until it is possible. If `is_made` already holds, an earlier call completed it.
    pub(super) async fn make<F, Fut>(
        &mut self,
        shard: &Shard,
        is_made: impl FnOnce(&GroupMembers) -> bool,
        step: F,
    ) -> Result<(), Failure>
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<(), MembersError>>,
    {
        let members = shard.group.status().members;
        let changes = members.changing || !is_made(&members);
        self.wait_for(step).await?;
        self.has_changed_shards |= changes;
        Ok(())
    }

    /// Like [`Self::make`], for a step that changes nothing.
    pub(super) async fn wait_for<F, Fut>(&self, step: F) -> Result<(), Failure>
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<(), MembersError>>,
    {
        repeat(self, step).await.map_err(|failure| self.interrupted(failure))
    }

    /// From here on the change continues without its caller. Fails if the caller is already gone.
    pub(super) fn commit_to_finish(&mut self) -> Result<(), Failure> {
        self.check_not_cancelled()?;
        self.must_finish = true;
        Ok(())
    }

    pub(super) fn check_not_cancelled(&self) -> Result<(), Failure> {
        if self.must_finish || !self.caller_gone.is_cancelled() {
            return Ok(());
        }
        tracing::warn!("membership change cancelled before any voter changed: the caller disconnected");
        Err(Failure::unknown("the caller of the change disconnected"))
    }

    /// The error for an interrupted change. Once any shard has changed, it must not claim that nothing was applied.
    pub(super) fn interrupted(&self, failure: Failure) -> Failure {
        match self.has_changed_shards {
            true => Failure::unknown(format!("partially applied: {}; completed: {}", failure.message, self.done.join("; "))),
            false => failure,
        }
    }

    pub(super) fn response(self) -> ChangeResponse {
        ChangeResponse { steps: self.done }
    }
}

/// Probes the voters of all shards. Those that do not respond are omitted.
pub(super) async fn probe_voters(core: &Core) -> BTreeMap<NodeId, ProbeResponse> {
    let own = core.identity.node_id;
    let voters = core.statuses().into_iter().flat_map(|status| status.members.voters);
    let (as_known, others): (Vec<_>, Vec<_>) = voters.partition(|node| node.node_id == own);
    let mut probed = core.peers.probe_all(others).await;
    probed.insert(own, as_known.iter().fold(core.groups.probe_response(), ProbeResponse::compared_with));
    probed
}

/// Retries a step until it succeeds, fails permanently or times out.
async fn repeat<F, Fut>(steps: &Steps, mut step: F) -> Result<(), Failure>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<(), MembersError>>,
{
    let mut leaderless_since = None;
    // A later failure does not rule out that an earlier attempt took effect.
    let mut maybe_made = None;
    let final_error = |error: MembersError, maybe_made: Option<String>| match maybe_made {
        Some(reason) => Failure::unknown(reason),
        None => rpc_error::from_members_error(error),
    };
    loop {
        steps.check_not_cancelled()?;
        let error = match step().await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        if let MembersError::Unknown { reason } = &error {
            maybe_made = Some(reason.clone());
        }
        match &error {
            MembersError::Busy { .. } => leaderless_since = None,
            // Steps are idempotent, so the next attempt resolves an unknown outcome.
            MembersError::NotLeader { .. } | MembersError::Unknown { .. } => {
                let since = *leaderless_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= NO_LEADER_MAX {
                    return Err(final_error(error, maybe_made));
                }
            }
            MembersError::Refused { .. } | MembersError::Stopped => return Err(final_error(error, maybe_made)),
        }
        if Instant::now() >= steps.end {
            return Err(final_error(error, maybe_made));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::disk_space::tests::healthy;

    fn with_probes(probes: impl IntoIterator<Item = ProbeResponse>) -> Steps {
        let probed = probes.into_iter().map(|hello| (hello.node.node_id, hello)).collect();
        Steps { probed: Some(probed), ..Steps::begin(CancellationToken::new()) }
    }

    #[test]
    fn voter_with_a_failed_transfer_ranks_before_one_that_moved() {
        let [unreachable, not_serving, moved, lost, burdened, well] = [1, 2, 3, 4, 5, 6].map(NodeId);
        let mut steps = with_probes([
            ProbeResponse { serves: false, ..healthy(not_serving) },
            ProbeResponse { has_moved: true, ..healthy(moved) },
            healthy(lost),
            ProbeResponse { applies_behind: true, ..healthy(burdened) },
            healthy(well),
        ]);
        steps.record_failed_transfer(lost);
        let mut voters = [unreachable, not_serving, moved, lost, burdened, well];
        steps.rank(ShardId(0), &mut voters);
        assert_eq!(voters, [well, burdened, lost, moved, not_serving, unreachable]);
    }

    #[test]
    fn inconsistent_voter_ranks_last_only_in_the_affected_shard() {
        let [inconsistent, not_serving] = [1, 2].map(NodeId);
        let steps = with_probes([
            ProbeResponse { inconsistent_shards: vec![ShardId(1)], ..healthy(inconsistent) },
            ProbeResponse { serves: false, ..healthy(not_serving) },
        ]);
        let first = |shard| {
            let mut voters = [inconsistent, not_serving];
            steps.rank(ShardId(shard), &mut voters);
            voters[0]
        };
        assert_eq!([first(0), first(1)], [inconsistent, not_serving]);
    }
}
