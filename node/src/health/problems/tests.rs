use cairn_api::readiness::NotReady;
use cairn_api::v1;
use cairn_machine::ShardId;

use super::*;

/// Three nodes, of which node 1 leads the only shard, after `change` to their statuses.
fn survey(change: impl FnOnce(&mut [StatusResponse; 3])) -> Survey {
    let shard = v1::Shard { leader: 1, voters: vec![1, 2, 3], state_hash_index: 7, ..v1::Shard::default() };
    let mut statuses =
        [1, 2, 3].map(|node_id| StatusResponse { node_id, shard_states: vec![shard.clone()], ..Default::default() });
    change(&mut statuses);
    let member = |status: StatusResponse| Member {
        node: v1::Node { node_id: status.node_id, ..v1::Node::default() },
        contact: Contact::Responding(Box::new(status)),
    };
    Survey { shard_count: 1, members: statuses.map(member).into() }
}

#[track_caller]
fn check(survey: &Survey, is_unhealthy: bool, summaries: &[&str]) {
    let found = problems(survey);
    assert_eq!(Vec::from_iter(found.iter().map(|problem| problem.summary.as_str())), summaries);
    assert_eq!(found.iter().any(|problem| problem.kind.is_unhealthy()), is_unhealthy);
}

fn without(mut survey: Survey, node_id: usize) -> Survey {
    survey.members[node_id - 1].contact = Contact::Unreachable("refused".to_owned());
    survey
}

fn set_reasons(status: &mut StatusResponse, reasons: &[NotReady]) {
    status.not_ready = reasons.iter().map(ToString::to_string).collect();
    status.not_ready_kinds = reasons.iter().map(|reason| reason.kind().into()).collect();
}

fn lost(node_id: u64) -> v1::PeerStatus {
    v1::PeerStatus { node_id, error: "refused".to_owned(), ..v1::PeerStatus::default() }
}

#[test]
fn healthy_cluster_needs_responding_voters_and_a_working_leader() {
    check(&survey(|_| {}), false, &[]);
    check(&Survey { shard_count: 1, members: Vec::new() }, true, &["it has no members"]);
    check(&without(survey(|_| {}), 3), true, &["node 3 is unreachable"]);
    check(&without(survey(|_| {}), 1), true, &["no leader responds for shard 0", "node 1 is unreachable"]);
    check(&survey(|nodes| nodes[2].shard_states[0].term = 2), true, &["no leader responds for shard 0"]);
    check(&survey(|nodes| nodes[0].shard_states[0].voters = vec![1, 3]), true, &["node 2 is not a voter in shard 0"]);
    let alone = without(without(survey(|nodes| nodes[0].peers = vec![lost(2), lost(3)]), 2), 3);
    check(&alone, true, &["there is no quorum in shard 0", "node 2 is unreachable", "node 3 is unreachable"]);
}

#[test]
fn replicas_diverge_if_hashes_differ_at_one_index_or_a_node_has_recorded_it() {
    let with_other_hash = |index, differing: &[u64]| {
        survey(|nodes| {
            nodes[0].shard_states[0].differing = differing.to_vec();
            (nodes[2].shard_states[0].state_hash_index, nodes[2].shard_states[0].state_hash) = (index, vec![1].into());
        })
    };
    check(&with_other_hash(7, &[]), true, &["the replicas have diverged in shard 0"]);
    check(&with_other_hash(8, &[]), false, &[]);
    check(&with_other_hash(8, &[3]), true, &["the replicas have diverged in shard 0"]);
}

#[test]
fn readiness_reasons_are_explained_once_and_worst_first() {
    let reasons = [NotReady::Lagging(ShardId(0), 9), NotReady::Lagging(ShardId(1), 8), NotReady::DiskStalled];
    let found = survey(|nodes| {
        set_reasons(&mut nodes[2], &reasons);
        nodes[2].not_ready.push("from_a_later_release".to_owned());
        nodes[2].not_ready_kinds.push(1_000);
    });
    check(&found, true, &["node 3 has a stalled disk", "node 3 is catching up", "node 3 is not ready"]);

    let leaderless = || survey(|nodes| set_reasons(&mut nodes[2], &[NotReady::NoLeader(ShardId(0))]));
    check(&leaderless(), true, &["node 3 has lost contact with a leader"]);
    check(&without(leaderless(), 1), true, &["no leader responds for shard 0", "node 1 is unreachable"]);
}

#[test]
fn node_that_sends_no_kinds_is_unhealthy_in_its_own_words() {
    let old = survey(|nodes| nodes[2].not_ready = vec!["disk_hangs".to_owned()]);
    check(&old, true, &["node 3 is not ready"]);
    assert_eq!(problems(&old)[0].kind, ProblemKind::NotReady { node_id: 3, reason: "disk_hangs".to_owned() });
}

#[test]
fn skewed_clock_and_broken_link_are_warnings_and_a_dead_node_is_not_repeated() {
    let skewed = |micros| survey(|nodes| nodes[2].clock_skew_micros = Some(micros));
    check(&skewed(1_000_000), false, &[]);
    check(&skewed(-90_000_000), false, &["the clock of node 3 is 1m 30s behind"]);
    let cut_off = || survey(|nodes| nodes[0].peers = vec![lost(2), lost(3)]);
    check(&cut_off(), false, &["node 1 cannot reach node 2: refused", "node 1 cannot reach node 3: refused"]);
    check(&without(cut_off(), 3), true, &["node 3 is unreachable", "node 1 cannot reach node 2: refused"]);
}

#[test]
fn open_ports_and_different_access_files_are_warnings_but_an_invalid_file_is_unhealthy() {
    check(
        &without(survey(|nodes| nodes.iter_mut().for_each(|node| node.policy_hash = "aa".to_owned())), 2),
        true,
        &["node 2 is unreachable"],
    );
    let mixed = survey(|nodes| {
        (nodes[1].open_to_anyone, nodes[2].open_to_anyone, nodes[2].policy_hash) = (true, true, "bb".to_owned());
    });
    let expected = [
        "anyone who can reach the client port of node 2 can read and delete everything",
        "anyone who can reach the client port of node 3 has the grants of [anonymous] in auth.file",
        "the nodes' access files differ",
    ];
    check(&mixed, false, &expected);
    let invalid = survey(|nodes| nodes[0].invalid_files = vec!["auth".to_owned()]);
    check(&invalid, true, &["node 1: auth.file is invalid, so its previous rules still apply"]);
}
