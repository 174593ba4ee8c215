//! The steps of one change of the cluster: each is tried until it is made, and what is told of the whole is true however far it has come.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use cairn_api::v1::{ChangeResponse, Failure};
use cairn_machine::{NodeId, ShardId};
use cairn_raft::{Fitness, GroupMembers, Hello, MembersError};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::rpc_error;
use crate::shards::{Core, Shard};

/// A change is given up after this time; asked for again it goes on.
const CHANGE_MAX: Duration = Duration::from_secs(600);
/// Between two tries of a step that is not possible yet.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a step may be without a leader before the change is given up.
const NO_LEADER_MAX: Duration = Duration::from_secs(10);

/// What was done, for people.
pub(super) struct Steps {
    done: Vec<String>,
    /// Whether this call has changed any shard as it was asked for.
    pub(super) is_begun: bool,
    /// Whether it has come to the votes, which are not to be left different from shard to shard.
    is_past_return: bool,
    caller_left: CancellationToken,
    end: Instant,
    /// Of the voters that have answered, once they were greeted.
    greeted: Option<BTreeMap<NodeId, Hello>>,
    /// How many shards each voter was asked to take over in vain.
    not_taken: BTreeMap<NodeId, u32>,
}

impl Steps {
    pub(super) fn begin(caller_left: CancellationToken) -> Self {
        Self {
            done: Vec::new(),
            is_begun: false,
            is_past_return: false,
            caller_left,
            end: Instant::now() + CHANGE_MAX,
            greeted: None,
            not_taken: BTreeMap::new(),
        }
    }

    /// Puts first who is best asked to lead a shard. They are greeted once in a change: one that is silent would cost a second for each shard.
    pub(super) async fn rank_successors(&mut self, core: &Core, shard: ShardId, voters: &mut [NodeId]) {
        if self.greeted.is_none() {
            self.greeted = Some(greet_voters(core).await);
        }
        self.rank(shard, voters);
    }

    /// Last are those that do not answer or are unsound in the shard, and before them those that would serve no client. Within each of these,
    /// who has not taken other shards over comes last: one that is behind is waited for each time. Else the fittest first.
    fn rank(&self, shard: ShardId, voters: &mut [NodeId]) {
        voters.sort_by_key(|voter| {
            let hello = self.greeted.as_ref().and_then(|greeted| greeted.get(voter));
            let fitness = hello.filter(|hello| hello.is_sound_in(shard)).map(Hello::fitness);
            (fitness.is_none(), fitness <= Some(Fitness::Moved), self.not_taken.get(voter), Reverse(fitness))
        });
    }

    /// A voter has not taken a shard over.
    pub(super) fn note_not_taken(&mut self, voter: NodeId) {
        *self.not_taken.entry(voter).or_default() += 1;
    }

    pub(super) fn did(&mut self, step: String) {
        tracing::info!(step, "change the cluster");
        self.done.push(step);
    }

    /// Makes one shard's step, again while it is not possible yet. Where its members are as they should be, an earlier call has made it.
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
        self.is_begun |= changes;
        Ok(())
    }

    /// The same for a step that changes nothing.
    pub(super) async fn wait_for<F, Fut>(&self, step: F) -> Result<(), Failure>
    where
        F: FnMut() -> Fut,
        Fut: Future<Output = Result<(), MembersError>>,
    {
        repeat(self, step).await.map_err(|failure| self.broken_off(failure))
    }

    /// From here on the change goes on without its caller, unless that has left already.
    pub(super) fn pass_return(&mut self) -> Result<(), Failure> {
        self.check_wanted()?;
        self.is_past_return = true;
        Ok(())
    }

    pub(super) fn check_wanted(&self) -> Result<(), Failure> {
        if self.is_past_return || !self.caller_left.is_cancelled() {
            return Ok(());
        }
        tracing::warn!("a change of the cluster ends before it has changed a vote: whoever asked for it has left");
        Err(Failure::unknown("whoever asked for the change has left"))
    }

    /// What is told of a change that goes no further: where one shard has changed it is not true any more that nothing happened.
    pub(super) fn broken_off(&self, failure: Failure) -> Failure {
        match self.is_begun {
            true => Failure::unknown(format!("half done: {}; done: {}", failure.message, self.done.join("; "))),
            false => failure,
        }
    }

    pub(super) fn response(self) -> ChangeResponse {
        ChangeResponse { steps: self.done }
    }
}

/// What the voters of all shards say of themselves, as far as they answer.
pub(super) async fn greet_voters(core: &Core) -> BTreeMap<NodeId, Hello> {
    let own = core.identity.node_id;
    let voters = core.statuses().into_iter().flat_map(|status| status.members.voters);
    let (as_known, others): (Vec<_>, Vec<_>) = voters.partition(|node| node.node_id == own);
    let mut greeted = core.peers.greet(others).await;
    greeted.insert(own, as_known.iter().fold(core.groups.hello(), Hello::held_against));
    greeted
}

/// Makes one step, again while it is not possible yet.
async fn repeat<F, Fut>(steps: &Steps, mut step: F) -> Result<(), Failure>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<(), MembersError>>,
{
    let mut leaderless_since = None;
    // A later try that was not made says nothing of an earlier one that may have been.
    let mut maybe_made = None;
    let given_up = |error: MembersError, maybe_made: Option<String>| match maybe_made {
        Some(reason) => Failure::unknown(reason),
        None => rpc_error::of_members(error),
    };
    loop {
        steps.check_wanted()?;
        let error = match step().await {
            Ok(()) => return Ok(()),
            Err(error) => error,
        };
        if let MembersError::Unknown { reason } = &error {
            maybe_made = Some(reason.clone());
        }
        match &error {
            MembersError::Busy { .. } => leaderless_since = None,
            // Every step can be made again, so that an unknown outcome is found out by the next try.
            MembersError::NotLeader { .. } | MembersError::Unknown { .. } => {
                let since = *leaderless_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= NO_LEADER_MAX {
                    return Err(given_up(error, maybe_made));
                }
            }
            MembersError::Refused { .. } | MembersError::Stopped => return Err(given_up(error, maybe_made)),
        }
        if Instant::now() >= steps.end {
            return Err(given_up(error, maybe_made));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::disk_space::tests::fit;

    fn having_greeted(hellos: impl IntoIterator<Item = Hello>) -> Steps {
        let greeted = hellos.into_iter().map(|hello| (hello.node.node_id, hello)).collect();
        Steps { greeted: Some(greeted), ..Steps::begin(CancellationToken::new()) }
    }

    #[test]
    fn a_voter_that_has_not_taken_a_shard_over_is_asked_before_one_that_has_moved() {
        let [silent, not_serving, moved, lost, burdened, well] = [1, 2, 3, 4, 5, 6].map(NodeId);
        let mut steps = having_greeted([
            Hello { serves: false, ..fit(not_serving) },
            Hello { has_moved: true, ..fit(moved) },
            fit(lost),
            Hello { applies_behind: true, ..fit(burdened) },
            fit(well),
        ]);
        steps.note_not_taken(lost);
        let mut voters = [silent, not_serving, moved, lost, burdened, well];
        steps.rank(ShardId(0), &mut voters);
        assert_eq!(voters, [well, burdened, lost, moved, not_serving, silent]);
    }

    #[test]
    fn a_voter_is_asked_last_for_a_shard_in_which_it_is_unsound_and_for_no_other() {
        let [unsound, not_serving] = [1, 2].map(NodeId);
        let steps = having_greeted([
            Hello { unsound_shards: vec![ShardId(1)], ..fit(unsound) },
            Hello { serves: false, ..fit(not_serving) },
        ]);
        let first = |shard| {
            let mut voters = [unsound, not_serving];
            steps.rank(ShardId(shard), &mut voters);
            voters[0]
        };
        assert_eq!([first(0), first(1)], [unsound, not_serving]);
    }
}
