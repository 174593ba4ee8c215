//! The health of a cluster: a pure function from the nodes' statuses to problems with remedies. `cairn cluster status` and the
//! console only present its result.
//!
//! Invariant: if any member is not ready, some problem [makes the cluster unhealthy](ProblemKind::is_unhealthy).

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_api::CLOCK_SKEW_MAX;
use cairn_api::v1::{NotReadyKind, StatusResponse};

use super::survey::{Contact, Member, ShardState, Survey};
use crate::text::list;

/// Something that an operator should know about.
#[derive(Debug)]
pub struct Problem {
    /// What programs decide by.
    pub kind: ProblemKind,
    /// Whether data or availability is at risk now.
    pub is_critical: bool,
    /// What is wrong, as a clause.
    pub summary: String,
    /// What to do, in sentences. Empty if the [node's reason](ProblemKind::NotReady) says that.
    pub remedy: &'static str,
}

/// The kinds of problems.
#[derive(Debug, PartialEq, Eq)]
pub enum ProblemKind {
    /// The nodes that were asked have not formed or joined a cluster.
    NoMembers,
    /// The replicas of a shard hold different data.
    Diverged,
    /// A shard has no working leader.
    NoLeader,
    /// A member did not send its status.
    NoResponse,
    /// A member reports that it is not ready.
    NotReady {
        /// The member.
        node_id: u64,
        /// Its own words.
        reason: String,
    },
    /// A member has no vote in some shard.
    NotVoter,
    /// A member cannot use a reloaded file, so it has not applied a revocation or a renewal.
    InvalidFile,
    /// A running member cannot reach another.
    BrokenLink,
    /// A member's clock is far from the others.
    ClockSkew,
    /// A client port needs no credentials.
    OpenPort,
    /// The members have different access files.
    AccessFilesDiffer,
}

impl ProblemKind {
    /// Whether it fails `cairn cluster status --check`. The other kinds must not hold up a rolling restart.
    #[must_use]
    pub fn is_unhealthy(&self) -> bool {
        !matches!(self, Self::BrokenLink | Self::ClockSkew | Self::OpenPort | Self::AccessFilesDiffer)
    }

    fn warning(self, summary: String, remedy: &'static str) -> Problem {
        Problem { kind: self, is_critical: false, summary, remedy }
    }

    fn critical(self, summary: String, remedy: &'static str) -> Problem {
        Problem { kind: self, is_critical: true, summary, remedy }
    }
}

/// Everything that is wrong with a cluster, starting with what is critical.
#[must_use]
pub fn problems(survey: &Survey) -> Vec<Problem> {
    if survey.members.is_empty() {
        return vec![ProblemKind::NoMembers.critical("it has no members".to_owned(), "Start the other initial members.")];
    }
    let (shards, diverged) = (survey.shards(), survey.diverged_shards());
    // A shard's problem is not repeated for each node that notices it.
    let is_explained = |kind| match kind {
        NotReadyKind::NoLeader => shards.iter().any(|state| state.leader.is_none()),
        NotReadyKind::ReplicasDiffer => !diverged.is_empty(),
        _ => false,
    };
    let mut problems = of_shards(survey, &shards, &diverged);
    problems.extend(survey.members.iter().flat_map(|member| of_member(member, &shards, is_explained)));
    problems.extend(survey.statuses().flat_map(|status| of_host(survey, status)));
    problems.extend(of_access(survey));
    problems.sort_by_key(|problem| !problem.is_critical);
    problems
}

fn of_shards(survey: &Survey, shards: &[ShardState<'_>], diverged: &[u32]) -> Vec<Problem> {
    let (mut without_quorum, mut without_leader) = (Vec::new(), Vec::new());
    for ShardState { shard, .. } in shards.iter().filter(|state| state.leader.is_none()) {
        let lost = shard.voters.iter().filter(|voter| matches!(survey.contact(**voter), Some(Contact::Unreachable(_)))).count();
        if lost > 0 && 2 * lost >= shard.voters.len() { &mut without_quorum } else { &mut without_leader }.push(shard.shard);
    }
    let problem = |kind: ProblemKind, shards: &[u32], summary: &str, remedy| {
        (!shards.is_empty()).then(|| kind.critical(format!("{summary} {}", list("shard", shards)), remedy))
    };
    let problems = [
        problem(
            ProblemKind::Diverged,
            diverged,
            "the replicas have diverged in",
            "This indicates corruption. Keep every data directory, and follow “Replicas diverge” in the troubleshooting guide.",
        ),
        problem(
            ProblemKind::NoLeader,
            &without_quorum,
            "there is no quorum in",
            "Too few voters respond, so writes fail. Bring the other nodes back. Local reads still work.",
        ),
        problem(
            ProblemKind::NoLeader,
            &without_leader,
            "no leader responds for",
            "Writes wait until one is elected, which normally takes a few seconds.",
        ),
    ];
    problems.into_iter().flatten().collect()
}

/// Why a member is not a ready voter. Each kind of reason is reported once.
fn of_member(member: &Member, shards: &[ShardState<'_>], is_explained: impl Fn(NotReadyKind) -> bool) -> Vec<Problem> {
    let id = member.node.node_id;
    let status = match &member.contact {
        Contact::Responding(status) => status,
        Contact::NoStatus(cause) => {
            let summary = format!("node {id} does not report its status: {cause}");
            return vec![ProblemKind::NoResponse.warning(summary, "If this lasts, check its load and its log.")];
        }
        Contact::Unreachable(_) => {
            let remedy = "Start it again, or check the network to it. If its disk is lost, replace the node, or remove it if its \
                          replacement has already joined.";
            return vec![ProblemKind::NoResponse.critical(format!("node {id} is unreachable"), remedy)];
        }
    };
    let mut seen = BTreeSet::new();
    let reasons = status.not_ready_reasons().filter(|(kind, _)| !is_explained(*kind) && seen.insert(*kind));
    let mut problems: Vec<_> = reasons.map(|(kind, reason)| of_reason(status, kind, reason)).collect();
    let without_vote: Vec<_> =
        shards.iter().filter(|state| !state.shard.voters.contains(&id)).map(|state| state.shard.shard).collect();
    if problems.is_empty() && !without_vote.is_empty() {
        let remedy = "It does not count towards a quorum. If adding or removing it was interrupted, repeat that.";
        problems
            .push(ProblemKind::NotVoter.warning(format!("node {id} is not a voter in {}", list("shard", &without_vote)), remedy));
    }
    problems
}

fn of_reason(status: &StatusResponse, kind: NotReadyKind, reason: &str) -> Problem {
    use NotReadyKind::*;
    let problem = || ProblemKind::NotReady { node_id: status.node_id, reason: reason.to_owned() };
    let warning = |summary: &str, remedy| problem().warning(format!("node {} {summary}", status.node_id), remedy);
    let critical = |summary: &str, remedy| problem().critical(format!("node {} {summary}", status.node_id), remedy);
    match kind {
        Unspecified => warning("is not ready", ""),
        Recovering => warning("is starting", "It is replaying its log."),
        WaitingForCluster => warning("is not a member yet", "It waits for the other initial members to start, or to be added."),
        NoLeader => warning("has lost contact with a leader", "If this lasts, check the network to the leader's peer port."),
        Unreached => warning("gets no heartbeats from a leader", "Check the firewall in front of its peer port."),
        Lagging => warning("is catching up", "That is normal after a restart. If it lasts, its disk or its link is too slow."),
        Leaving => warning("is being removed", "If the removal was interrupted, repeat it."),
        Removed => warning("was removed from the cluster", "Stop it, and delete its files."),
        Stopping => warning("is shutting down", "It transfers its leadership first."),
        DiskStalled => critical("has a stalled disk", "Check the device and the kernel's log."),
        ReadOnly if status.read_only => {
            critical("has a nearly full disk", "Free space or grow the volume. It recovers by itself.")
        }
        ReadOnly => critical("rejects writes", "The disks of too many other nodes are nearly full. Free space on them."),
        TooFewVoters => critical("rejects writes", ""),
        Isolated => critical("is cut off from the cluster", "Check its network, and that most nodes are running."),
        Corrupt => critical(
            "has a corrupt state store",
            "It keeps serving, and repairs the store from another node. If this lasts, its log says why. Check the disk.",
        ),
        ReplicasDiffer => critical("has a diverged replica", "Follow “Replicas diverge” in the troubleshooting guide."),
        WrongAddress => critical("is not at the address that the cluster knows", ""),
        UnconfirmedDirectory => critical("may have the data directory of another cluster", ""),
        Failed => critical("hit a fatal error", "Its log has the cause."),
    }
}

/// The problems of a member's files, links and clock, which do not affect its readiness.
fn of_host(survey: &Survey, status: &StatusResponse) -> Vec<Problem> {
    let (id, mut problems) = (status.node_id, Vec::new());
    for files in &status.invalid_files {
        let what = match files.as_str() {
            "auth" => "auth.file is invalid, so its previous rules still apply",
            "cluster_secret" => "auth.cluster_secret_file is invalid, so its previous secrets still apply",
            "tls" => "its TLS files are unusable, or its certificate has expired",
            _ => "a reloaded file is invalid",
        };
        let remedy = "See its log, or run `cairn config check` with the node's flags.";
        problems.push(ProblemKind::InvalidFile.warning(format!("node {id}: {what}"), remedy));
    }
    for peer in status.peers.iter().filter(|peer| !peer.reachable && survey.status_of(peer.node_id).is_some()) {
        let summary = format!("node {id} cannot reach node {}: {}", peer.node_id, peer.error);
        let remedy = "Both are running. Check the network and the firewalls between their peer ports.";
        problems.push(ProblemKind::BrokenLink.warning(summary, remedy));
    }
    if let Some(skew) = status.clock_skew_micros.and_then(excessive_skew) {
        let remedy = "Synchronize it, for example with NTP. The cluster tolerates only one wrong clock.";
        problems.push(ProblemKind::ClockSkew.warning(format!("the clock of node {id} is {skew}"), remedy));
    }
    problems
}

/// Describes a clock skew that is too large, as in "1m 30s behind". It is rounded to seconds and cut to its two largest units.
#[must_use]
pub fn excessive_skew(micros: i64) -> Option<String> {
    let size = Duration::from_micros(micros.unsigned_abs());
    let text = humantime::format_duration(Duration::from_secs((size + Duration::from_millis(500)).as_secs())).to_string();
    let units: Vec<_> = text.split(' ').take(2).collect();
    (size >= CLOCK_SKEW_MAX).then(|| format!("{} {}", units.join(" "), if micros > 0 { "ahead" } else { "behind" }))
}

fn of_access(survey: &Survey) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (has_file, risk, remedy) in [
        (false, "can read and delete everything", "Set auth.file."),
        (true, "has the grants of [anonymous] in auth.file", "Remove those grants unless you intend that."),
    ] {
        let open = survey.statuses().filter(|status| status.open_to_anyone && status.policy_hash.is_empty() != has_file);
        let open: Vec<_> = open.map(|status| status.node_id).collect();
        if !open.is_empty() {
            let summary = format!("anyone who can reach the client port of {} {risk}", list("node", &open));
            problems.push(ProblemKind::OpenPort.warning(summary, remedy));
        }
    }
    if survey.statuses().map(|status| &status.policy_hash).collect::<BTreeSet<_>>().len() > 1 {
        let remedy = "What a client may do depends on the node that it reaches. Give every node the same auth.file.";
        problems.push(ProblemKind::AccessFilesDiffer.warning("the nodes' access files differ".to_owned(), remedy));
    }
    problems
}
