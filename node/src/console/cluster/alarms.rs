//! What is wrong with the cluster, in plain words and with what to do about it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use cairn_api::CLOCK_SKEW_MAX;
use cairn_api::v1::StatusResponse;

use super::{Member, ShardState, State, Survey};
use crate::console::format;

/// Most severe first. It is displayed as a CSS class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Critical,
    Warning,
    Good,
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Good => "good",
        })
    }
}

pub(super) struct Alarm {
    pub level: Level,
    pub title: String,
    pub advice: String,
}

impl Alarm {
    fn critical(title: &str, advice: impl Into<String>) -> Self {
        Self { level: Level::Critical, title: format::sentence(title), advice: advice.into() }
    }

    fn warning(title: &str, advice: impl Into<String>) -> Self {
        Self { level: Level::Warning, ..Self::critical(title, advice) }
    }
}

/// All alarms, most severe first.
pub(super) fn of(survey: &Survey, shards: &[ShardState<'_>]) -> Vec<Alarm> {
    let mut alarms = of_shards(survey, shards);
    for member in &survey.members {
        alarms.extend(of_member(survey, shards, member));
    }
    let open: Vec<_> = survey.statuses().filter(|status| status.open_to_anyone).map(|status| status.node_id).collect();
    if !open.is_empty() {
        let title = format!("the client port of {} needs no credentials", crate::text::list("node", &open));
        alarms.push(Alarm::warning(&title, "Set auth.file, and give [anonymous] no grants."));
    }
    if survey.statuses().any(|status| status.policy_hash != survey.own.policy_hash) {
        let advice = "What a client may do depends on the node that it reaches. Give every node the same auth.file.";
        alarms.push(Alarm::warning("the nodes' access files differ", advice));
    }
    for status in survey.statuses().filter(|status| !status.invalid_files.is_empty()) {
        let title = format!("node {} has invalid files: {}", status.node_id, status.invalid_files.join(", "));
        alarms.push(Alarm::warning(&title, "It keeps their previous contents. Its log gives the reason."));
    }
    alarms.sort_by_key(|alarm| alarm.level);
    alarms
}

fn of_shards(survey: &Survey, shards: &[ShardState<'_>]) -> Vec<Alarm> {
    let is_lost = |node_id: u64| survey.member(node_id).is_some_and(|member| matches!(member.state, State::Unreachable { .. }));
    let (mut without_quorum, mut without_leader, mut diverged) = (Vec::new(), Vec::new(), Vec::new());
    for ShardState { shard, leader, .. } in shards {
        if leader.is_none() {
            let lost = shard.voters.iter().filter(|voter| is_lost(**voter)).count();
            if lost > 0 && 2 * lost >= shard.voters.len() { &mut without_quorum } else { &mut without_leader }.push(shard.shard);
        }
        let mut hashes = BTreeMap::new();
        let differs = survey.replicas(shard.shard).any(|(_, replica)| {
            let known = hashes.entry(replica.state_hash_index).or_insert(&replica.state_hash);
            !replica.differing.is_empty() || (replica.state_hash_index > 0 && **known != replica.state_hash)
        });
        diverged.extend(differs.then_some(shard.shard));
    }
    let alarm = |shards: Vec<u32>, title: &str, advice: &str| {
        (!shards.is_empty()).then(|| Alarm::critical(&format!("{title} {}", crate::text::list("shard", &shards)), advice))
    };
    let alarms = [
        alarm(
            diverged,
            "the replicas hold different data in",
            "This indicates corruption. Keep every data directory, and follow “Replicas diverge” in the troubleshooting guide.",
        ),
        alarm(
            without_quorum,
            "there is no quorum in",
            "This node reaches too few voters, so writes through it fail. Bring the other nodes back. Journals can still be browsed here.",
        ),
        alarm(without_leader, "no leader responds for", "Writes wait until one is elected, which normally takes a few seconds."),
    ];
    alarms.into_iter().flatten().collect()
}

fn of_member(survey: &Survey, shards: &[ShardState<'_>], member: &Member) -> Vec<Alarm> {
    let id = member.node.node_id;
    let status = match &member.state {
        State::Responding(status) => status,
        State::NoStatus(cause) => {
            return vec![Alarm::warning(&format!("node {id} does not report its status"), format::sentence(cause))];
        }
        State::Unreachable { .. } => {
            let advice = "Start it again, or check the network to its peer port. If its disk is lost, replace the node.";
            return vec![Alarm::critical(&format!("node {id} is unreachable"), advice)];
        }
    };
    let mut alarms = of_readiness(status, shards);
    let without_vote: Vec<_> =
        shards.iter().filter(|state| !state.shard.voters.contains(&id)).map(|state| state.shard.shard).collect();
    if !without_vote.is_empty() && alarms.is_empty() {
        let title = format!("node {id} is not a voter in {}", crate::text::list("shard", &without_vote));
        let advice = "It does not count towards a quorum. If adding or removing it was interrupted, repeat that.";
        alarms.push(Alarm::warning(&title, advice));
    }
    let is_responding = |node_id: &u64| survey.member(*node_id).and_then(Member::status).is_some();
    let cut_off: Vec<_> =
        status.peers.iter().filter(|peer| !peer.reachable).map(|peer| peer.node_id).filter(is_responding).collect();
    if !cut_off.is_empty() {
        let title = format!("node {id} cannot reach {}", crate::text::list("node", &cut_off));
        alarms.push(Alarm::warning(
            &title,
            "All of them are running. Check the network and the firewalls between their peer ports.",
        ));
    }
    if let Some(micros) =
        status.clock_skew_micros.filter(|micros| u128::from(micros.unsigned_abs()) >= CLOCK_SKEW_MAX.as_micros())
    {
        let (amount, direction) =
            (format::duration(micros.unsigned_abs() / 1_000_000), if micros > 0 { "ahead of" } else { "behind" });
        let advice = "Synchronize it, for example with NTP. The cluster's time is right only while most clocks are.";
        alarms.push(Alarm::warning(&format!("the clock of node {id} is {amount} {direction} the others"), advice));
    }
    alarms
}

/// One alarm for each kind of readiness reason. Reasons arrive as text, and a newer node may have unknown ones.
fn of_readiness(status: &StatusResponse, shards: &[ShardState<'_>]) -> Vec<Alarm> {
    let mut kinds = BTreeSet::new();
    let alarm = |reason: &String| {
        let kind = reason.split(' ').next().unwrap_or_default().to_owned();
        let detail = format::sentence(reason.split_once('(').map_or(reason.as_str(), |(_, detail)| detail.trim_end_matches(')')));
        let (level, problem, advice) = match kind.as_str() {
            // The shard's own alarm covers these.
            "replicas_differ" => return None,
            "no_leader" if shards.iter().any(|state| state.leader.is_none()) => return None,
            "no_leader" => {
                (Level::Warning, "has lost contact with a leader", "If this lasts, check the network to the leader's peer port.")
            }
            "unreached" => (Level::Warning, "gets no heartbeats from a leader", "Check the firewall in front of its peer port."),
            "lagging" => (
                Level::Warning,
                "is catching up",
                "That is normal after a restart. If it lasts, its disk or its link is too slow.",
            ),
            "recovering" => (Level::Warning, "is starting", "It is replaying its log."),
            "waiting_for_cluster" => {
                (Level::Warning, "is not a member yet", "It waits for the other initial members to start, or to be added.")
            }
            "leaving" => (Level::Warning, "is being removed", "If the removal was interrupted, repeat it."),
            "removed" => (Level::Warning, "was removed from the cluster", "Stop it, and delete its files."),
            "stopping" => (Level::Warning, "is shutting down", "It hands its shards to other nodes first."),
            "disk_hangs" => (
                Level::Critical,
                "has a stalled disk",
                "Its reads or writes make no progress. Check the device and the kernel's log.",
            ),
            "read_only" if status.read_only => {
                (Level::Critical, "has a nearly full disk", "Free space or grow the volume. It recovers by itself.")
            }
            "read_only" => {
                (Level::Critical, "rejects writes", "The disks of too many other nodes are nearly full. Free space on them.")
            }
            "too_few_voters" => (Level::Critical, "rejects writes", detail.as_str()),
            "isolated" => (Level::Critical, "is cut off from the cluster", "Check its network, and that most nodes are running."),
            "corrupt" => (
                Level::Critical,
                "has a corrupt state store",
                "It keeps serving, and repairs the store from another node. If this lasts, its log says why. Check the disk.",
            ),
            "wrong_address" => (Level::Critical, "is not at the address that the cluster knows", detail.as_str()),
            "failed" => (Level::Critical, "hit a fatal error", "Its log has the cause."),
            _ => (Level::Warning, "is not ready", reason.as_str()),
        };
        kinds.insert(kind).then(|| Alarm { level, ..Alarm::critical(&format!("node {} {problem}", status.node_id), advice) })
    };
    status.not_ready.iter().filter_map(alarm).collect()
}

#[cfg(test)]
mod tests {
    use cairn_api::readiness::NotReady;
    use cairn_api::v1;
    use cairn_machine::ShardId;

    use super::*;

    /// The alarms of three nodes, of which node 1 leads the only shard, after `change` to the status of node 3.
    fn titles(change: impl FnOnce(&mut StatusResponse)) -> Vec<String> {
        let nodes: Vec<_> = (1..=3).map(|node_id| v1::Node { node_id, voter: true, ..v1::Node::default() }).collect();
        let shard = v1::Shard { leader: 1, voters: vec![1, 2, 3], state_hash_index: 7, ..v1::Shard::default() };
        let own = StatusResponse { node_id: 1, shards: 1, nodes: nodes.clone(), shard_states: vec![shard], ..Default::default() };
        let mut statuses = [1, 2, 3].map(|node_id| StatusResponse { node_id, ..own.clone() });
        change(&mut statuses[2]);
        let member = |(node, status)| Member { node, state: State::Responding(Box::new(status)), timings: None };
        let survey = Survey { own, members: nodes.into_iter().zip(statuses).map(member).collect() };
        of(&survey, &survey.shards()).into_iter().map(|alarm| alarm.title).collect()
    }

    #[test]
    fn each_problem_has_one_alarm() {
        assert!(titles(|status| status.clock_skew_micros = Some(1_000_000)).is_empty());
        assert_eq!(
            titles(|status| status.clock_skew_micros = Some(-90_000_000)),
            ["The clock of node 3 is 1 min 30 s behind the others."]
        );
        assert_eq!(
            titles(|status| status.shard_states[0].state_hash = vec![1].into()),
            ["The replicas hold different data in shard 0."]
        );
        assert_eq!(titles(|status| status.shard_states[0].term = 2), ["No leader responds for shard 0."]);
        assert_eq!(
            titles(|status| status.peers = vec![v1::PeerStatus { node_id: 2, ..Default::default() }]),
            ["Node 3 cannot reach node 2."]
        );
        assert_eq!(
            titles(|status| status.shard_states[0] = v1::Shard { term: 2, leader: 3, voters: vec![1, 3], ..Default::default() }),
            ["Node 2 is not a voter in shard 0."]
        );
        assert_eq!(titles(|status| status.policy_hash = "1".to_owned()), ["The nodes' access files differ."]);
    }

    #[test]
    fn readiness_reasons_are_explained_once_and_worst_first() {
        let reasons = [NotReady::Lagging(ShardId(0), 9), NotReady::Lagging(ShardId(1), 8), NotReady::DiskStalled];
        let reasons = reasons.iter().map(ToString::to_string).chain(["from_a_later_release".to_owned()]).collect();
        let expected = ["Node 3 has a stalled disk.", "Node 3 is catching up.", "Node 3 is not ready."];
        assert_eq!(titles(|status| status.not_ready = reasons), expected);
    }
}
