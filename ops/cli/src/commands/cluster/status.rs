//! `cairn cluster status`: each node is asked itself, so that what one of them has wrong shows.

use std::pin::pin;
use std::time::Duration;

use anyhow::anyhow;
use bytesize::ByteSize;
use cairn_api::v1::{Node, Shard, StatusResponse};
use cairn_client::Error;
use futures::future::join_all;
use futures::{Stream, StreamExt, stream};
use serde::Serialize;

use crate::client::direct::NodeClient;
use crate::exit::{Exit, Stop};
use crate::global_options::{Shared, default_deadline};
use crate::output::{Format, Row, line, remark};

/// One node may take this part of the default deadline: one that is down must not hold up the picture. Where the picture is what was asked
/// for, it is that of a longer deadline, too.
const NODE_PART: u32 = 20;

/// The cluster as its nodes tell it.
#[derive(Serialize)]
struct ClusterView {
    cluster_id: String,
    shards: Vec<ShardView>,
    nodes: Vec<NodeView>,
    /// Shards whose replicas have different states at the same index: damage.
    diverged: Vec<u32>,
}

/// One node.
#[derive(Default, Serialize)]
struct NodeView {
    node_id: u64,
    client_address: String,
    peer_address: String,
    voter: bool,
    /// `ready`, `unreachable: ..`, or why it is not ready.
    state: String,
    /// Shards that it says it leads.
    leads: Vec<u32>,
    version: String,
    uptime_seconds: u64,
    memory_bytes: u64,
    cpu_micros: u64,
    disk_free_bytes: u64,
    read_only: bool,
}

/// One shard, as its leader tells it, or whoever answered first.
#[derive(Default, Serialize)]
pub struct ShardView {
    shard: u32,
    leader: Option<u64>,
    /// Whether that node answers here: without a quorum nobody is elected in the place of one that is gone.
    leader_answers: bool,
    term: u64,
    committed_index: u64,
    applied_index: u64,
    flushed_index: u64,
    position: i64,
    pub voters: Vec<u64>,
    learners: Vec<u64>,
    pub lags: Vec<LagView>,
}

/// A follower's lag.
#[derive(Serialize)]
pub struct LagView {
    pub node_id: u64,
    pub entries: u64,
}

impl Row for NodeView {
    const COLUMNS: &'static [&'static str] =
        &["node", "clients", "peers", "voter", "state", "leads", "version", "up", "memory", "disk free"];

    fn cells(&self) -> Vec<String> {
        let leads: Vec<_> = self.leads.iter().map(ToString::to_string).collect();
        vec![
            self.node_id.to_string(),
            self.client_address.clone(),
            self.peer_address.clone(),
            if self.voter { "yes" } else { "no" }.to_owned(),
            self.state.clone(),
            leads.join(","),
            self.version.clone(),
            humantime::format_duration(Duration::from_secs(self.uptime_seconds)).to_string(),
            ByteSize(self.memory_bytes).to_string(),
            ByteSize(self.disk_free_bytes).to_string(),
        ]
    }
}

impl Row for ShardView {
    const COLUMNS: &'static [&'static str] =
        &["shard", "leader", "term", "committed", "applied", "flushed", "position", "voters", "learners", "lag"];

    fn cells(&self) -> Vec<String> {
        let ids = |ids: &[u64]| ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let lags: Vec<_> = self.lags.iter().map(|lag| format!("{}:{}", lag.node_id, lag.entries)).collect();
        let leader = match self.leader {
            None => "none".to_owned(),
            Some(leader) if self.leader_answers => leader.to_string(),
            Some(leader) => format!("{leader} (no answer)"),
        };
        vec![
            self.shard.to_string(),
            leader,
            self.term.to_string(),
            self.committed_index.to_string(),
            self.applied_index.to_string(),
            self.flushed_index.to_string(),
            self.position.to_string(),
            ids(&self.voters),
            ids(&self.learners),
            lags.join(" "),
        ]
    }
}

/// Runs `cairn cluster status`.
///
/// # Errors
/// If no node answers, or replicas differ; where it is to `check`, if the cluster is not whole, or the endpoints are not of one.
pub async fn run(check: bool, shared: &Shared) -> anyhow::Result<()> {
    let deadline = shared.deadline.min(shared.part_of_deadline(NODE_PART));
    let (mut first, all) =
        if check { every_status(shared, deadline).await? } else { (any_status(shared, deadline).await?, Vec::new()) };
    check_of_one_cluster(&all)?;
    // An only founder that was wiped takes itself for the whole cluster.
    if let Some((_, other)) = all.into_iter().find(|(_, other)| first.nodes.len() == 1 && disowns(other, &first)) {
        first = other;
    }
    if first.nodes.is_empty() {
        remark(format_args!(
            "cairn: node {} is part of no cluster yet: it waits for the other founders, or to be added",
            first.node_id
        ));
    }
    let view = view(&first, deadline).await;
    let printed = view.print(shared);
    // The verdict goes first: a reader that has left, as `head` does, is no failure.
    view.verdict(check).and(printed)
}

/// Another cluster may have the address of a node that is down, and be whole.
fn check_of_one_cluster(answers: &[(&str, StatusResponse)]) -> anyhow::Result<()> {
    let members: Vec<_> = answers.iter().filter(|(_, status)| !status.nodes.is_empty()).collect();
    if members.iter().all(|(_, status)| status.cluster_id == members[0].1.cluster_id) {
        return Ok(());
    }
    let places: Vec<_> = members.iter().map(|(address, status)| format!("{address} is of {}", status.cluster_id)).collect();
    Err(anyhow!(Stop::new(Exit::Unavailable, format!("the endpoints are not of one cluster: {}", places.join(", ")))))
}

impl ClusterView {
    fn print(&self, shared: &Shared) -> anyhow::Result<()> {
        match shared.output {
            Format::Json => shared.output.record(self)?,
            Format::Table => {
                line(format_args!("cluster {}", self.cluster_id))?;
                shared.output.rows(&self.nodes)?;
                line(format_args!(""))?;
                shared.output.rows(&self.shards)?;
            }
        }
        Ok(())
    }

    fn verdict(&self, check: bool) -> anyhow::Result<()> {
        if !self.diverged.is_empty() {
            let message = format!("the replicas of shard(s) {:?} differ at the same index", self.diverged);
            return Err(anyhow!(Stop::new(Exit::Damaged, message)));
        }
        match self.what_is_missing().filter(|_| check) {
            Some(missing) => Err(anyhow!(Stop::new(Exit::Unavailable, format!("the cluster is not whole: {missing}")))),
            None => Ok(()),
        }
    }

    /// The first reason for which it is not whole.
    fn what_is_missing(&self) -> Option<String> {
        if self.nodes.is_empty() {
            return Some("it has no members".to_owned());
        }
        let not_ready = self.nodes.iter().filter(|node| node.state != "ready");
        let not_ready = not_ready.map(|node| format!("node {}: {}", node.node_id, node.state));
        let of_shards = self.shards.iter().filter_map(|ShardView { shard, leader_answers, voters, .. }| {
            if !leader_answers {
                return Some(format!("shard {shard} has no leader that answers"));
            }
            let without_vote = self.nodes.iter().find(|node| !voters.contains(&node.node_id))?;
            Some(format!("node {} has no vote in shard {shard}", without_vote.node_id))
        });
        not_ready.chain(of_shards).next()
    }
}

/// Every shard as its leader tells it; none if nobody answers.
pub async fn shards(shared: &Shared) -> Vec<ShardView> {
    let deadline = node_deadline(shared);
    match any_status(shared, deadline).await {
        Ok(first) => view(&first, deadline).await.shards,
        Err(_) => Vec::new(),
    }
}

/// What each member says of itself, or why it does not.
///
/// # Errors
/// If no endpoint answers.
pub async fn members(shared: &Shared) -> anyhow::Result<Vec<(Node, Result<StatusResponse, String>)>> {
    let deadline = node_deadline(shared);
    Ok(ask_members(&any_status(shared, deadline).await?, deadline).await)
}

/// How long one node may take.
fn node_deadline(shared: &Shared) -> Duration {
    shared.deadline.min(default_deadline() / NODE_PART)
}

/// What the [first member](first_of_a_member) among the endpoints says. They are asked one after the other, and each has so long.
async fn any_status(shared: &Shared, deadline: Duration) -> anyhow::Result<StatusResponse> {
    first_of_a_member(shared, stream::iter(&clients(shared, deadline)?).then(NodeClient::status)).await
}

/// The same, and what each endpoint says that answers. They are asked side by side.
async fn every_status(shared: &Shared, deadline: Duration) -> anyhow::Result<(StatusResponse, Vec<(&str, StatusResponse)>)> {
    let answers = join_all(clients(shared, deadline)?.iter().map(NodeClient::status)).await;
    let all =
        shared.endpoints.iter().zip(&answers).filter_map(|(address, answer)| Some((address.as_str(), answer.clone().ok()?)));
    let all = all.collect();
    Ok((first_of_a_member(shared, stream::iter(answers)).await?, all))
}

/// Of all endpoints, before any is asked: a wrong one would else be told only when those before it are down.
fn clients(shared: &Shared, deadline: Duration) -> anyhow::Result<Vec<NodeClient>> {
    shared.endpoints.iter().map(|address| Ok(NodeClient::new(address, deadline)?)).collect()
}

/// The first answer of an endpoint that is part of a cluster, else of any.
async fn first_of_a_member(
    shared: &Shared,
    answers: impl Stream<Item = Result<StatusResponse, Error>>,
) -> anyhow::Result<StatusResponse> {
    let (mut answers, mut failures, mut waiting) = (pin!(answers), Vec::new(), None);
    while let Some(answer) = answers.next().await {
        match answer {
            // A node that waits to be taken in knows of nobody.
            Ok(status) if status.nodes.is_empty() => waiting = waiting.or(Some(status)),
            Ok(status) => return Ok(status),
            Err(error) => failures.push(obstacle(error)),
        }
    }
    if let Some(status) = waiting {
        return Ok(status);
    }
    let message = format!("no answer from {}: {}", shared.cluster(), failures.join("; "));
    Err(anyhow!(Stop::new(Exit::Unavailable, message)))
}

/// Why a node does not answer. That nothing was applied goes without saying: it was a question.
fn obstacle(error: Error) -> String {
    match error {
        Error::Unavailable { message } => message,
        other => other.to_string(),
    }
}

async fn view(first: &StatusResponse, deadline: Duration) -> ClusterView {
    let mut answers = ask_members(first, deadline).await;
    let newest = answers.iter().filter_map(|(_, status)| status.as_ref().ok()).max_by_key(|status| status.committed_in_all());
    if let Some(newest) =
        newest.filter(|newest| newest.committed_in_all() > first.committed_in_all() && newest.nodes != first.nodes)
    {
        answers = ask_members(newest, deadline).await;
    }
    answers.iter_mut().filter_map(|(_, status)| status.as_mut().ok()).for_each(|status| heed(first, status));
    let statuses: Vec<&StatusResponse> = answers.iter().filter_map(|(_, status)| status.as_ref().ok()).collect();
    let shards = (0..first.shards).filter_map(|shard| shard_view(shard, &statuses)).collect();
    let diverged = (0..first.shards).filter(|&shard| differs(shard, &statuses)).collect();
    let nodes = answers.iter().map(|(node, status)| node_view(node, status)).collect();
    ClusterView { cluster_id: first.cluster_id.clone(), shards, nodes, diverged }
}

/// What the endpoint has said against itself stands: if it is a copy of a member, the original has answered at that one's address.
fn heed(endpoint: &StatusResponse, member: &mut StatusResponse) {
    if member.node_id == endpoint.node_id && member.not_ready.is_empty() {
        member.not_ready.clone_from(&endpoint.not_ready);
    }
}

/// What each of the members says that one node knows, by their ids.
async fn ask_members(known: &StatusResponse, deadline: Duration) -> Vec<(Node, Result<StatusResponse, String>)> {
    let mut answers = join_all(known.nodes.iter().map(|node| ask(node, &known.cluster_id, deadline))).await;
    answers.sort_by_key(|(node, _)| node.node_id);
    answers
}

async fn ask(node: &Node, cluster_id: &str, deadline: Duration) -> (Node, Result<StatusResponse, String>) {
    let status = match NodeClient::new(&node.client_address, deadline) {
        Ok(client) => client.status().await.map_err(obstacle),
        Err(error) => Err(error.to_string()),
    };
    (node.clone(), status.and_then(|status| of_member(cluster_id, node, status)))
}

/// The address of a node that is gone may belong to its successor by now, or to another cluster, whose shards are none of this one.
fn of_member(cluster_id: &str, member: &Node, status: StatusResponse) -> Result<StatusResponse, String> {
    if status.cluster_id != cluster_id {
        return Err(format!("cluster {} is there", status.cluster_id));
    }
    if status.node_id != member.node_id {
        return Err(format!("node {} is there", status.node_id));
    }
    if knows_another_birth(&status, member) {
        Err("another data directory is there, with a cluster of its own".to_owned())
    } else {
        Ok(status)
    }
}

/// An only founder that was wiped is born again by itself, under both ids of its settings.
fn knows_another_birth(status: &StatusResponse, member: &Node) -> bool {
    status.nodes.iter().any(|node| node.node_id == member.node_id && node.birth_id != member.birth_id)
}

/// Whether a node knows a member of another one's cluster by another data directory.
fn disowns(status: &StatusResponse, other: &StatusResponse) -> bool {
    status.cluster_id == other.cluster_id && other.nodes.iter().any(|member| knows_another_birth(status, member))
}

fn node_view(node: &Node, status: &Result<StatusResponse, String>) -> NodeView {
    let state = match status {
        Ok(status) if status.not_ready.is_empty() => "ready".to_owned(),
        Ok(status) => status.not_ready.join(", "),
        Err(error) => format!("unreachable: {error}"),
    };
    let status = status.as_ref().ok().cloned().unwrap_or_default();
    let led = status.shard_states.iter().filter(|shard| shard.leader == node.node_id);
    NodeView {
        node_id: node.node_id,
        client_address: node.client_address.clone(),
        peer_address: node.peer_address.clone(),
        voter: node.voter,
        state,
        leads: led.map(|shard| shard.shard).collect(),
        version: status.version,
        uptime_seconds: status.uptime_seconds,
        memory_bytes: status.memory_bytes,
        cpu_micros: status.cpu_micros,
        disk_free_bytes: status.disk_free_bytes,
        read_only: status.read_only,
    }
}

/// What the leader says of a shard; without one, whoever has the highest term.
fn shard_view(shard: u32, statuses: &[&StatusResponse]) -> Option<ShardView> {
    let told = statuses.iter().flat_map(|status| {
        let states = status.shard_states.iter().filter(|state| state.shard == shard);
        states.map(|state| (state.leader == status.node_id, state))
    });
    let (_, state): (bool, &Shard) = told.max_by_key(|(leads, state)| (state.term, *leads, state.applied_index))?;
    Some(ShardView {
        shard,
        leader: (state.leader != 0).then_some(state.leader),
        leader_answers: statuses.iter().any(|status| status.node_id == state.leader),
        term: state.term,
        committed_index: state.committed_index,
        applied_index: state.applied_index,
        flushed_index: state.flushed_index,
        position: state.position,
        voters: state.voters.clone(),
        learners: state.learners.clone(),
        lags: state.lags.iter().map(|lag| LagView { node_id: lag.node_id, entries: lag.entries }).collect(),
    })
}

/// Whether two replicas of a shard have different states at the same index: now, which is rare under load, or as one of them has seen before.
fn differs(shard: u32, statuses: &[&StatusResponse]) -> bool {
    let states = || statuses.iter().flat_map(|status| &status.shard_states).filter(|state| state.shard == shard);
    let are_apart =
        |one: &Shard, other: &Shard| one.state_hash_index == other.state_hash_index && one.state_hash != other.state_hash;
    states().any(|one| !one.differing.is_empty() || states().any(|other| are_apart(one, other)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(node_id: u64, term: u64, leader: u64, hash_index: u64, hash: &'static [u8]) -> StatusResponse {
        let shard = Shard { leader, term, state_hash_index: hash_index, state_hash: hash.into(), ..Shard::default() };
        StatusResponse { node_id, shards: 1, shard_states: vec![shard], ..StatusResponse::default() }
    }

    #[test]
    fn replicas_differ_only_if_their_states_differ_at_the_same_index() {
        let (a, b, c) = (status(1, 1, 1, 5, b"x"), status(2, 1, 1, 5, b"y"), status(3, 1, 1, 6, b"y"));
        assert!(differs(0, &[&a, &b]));
        assert!(!differs(0, &[&a, &c]));
        assert!(!differs(0, &[&a, &a]));
    }

    #[test]
    fn replicas_that_a_leader_has_seen_to_differ_do_so_at_whatever_indexes_they_are_now() {
        let (mut leader, follower) = (status(1, 1, 1, 9, b"x"), status(2, 1, 1, 8, b"y"));
        leader.shard_states[0].differing = vec![2];
        assert!(differs(0, &[&leader, &follower]));
    }

    #[test]
    fn a_cluster_is_whole_only_with_ready_voters_and_leaders_that_answer() {
        let missing = |state: &str, leader_answers, voters: &[u64]| {
            let nodes = vec![NodeView { node_id: 1, state: state.to_owned(), ..NodeView::default() }];
            let shards = vec![ShardView { leader_answers, voters: voters.to_vec(), ..ShardView::default() }];
            ClusterView { cluster_id: String::new(), shards, nodes, diverged: Vec::new() }.what_is_missing()
        };
        assert_eq!(missing("ready", true, &[1]), None);
        assert_eq!(missing("unreachable", true, &[1]).as_deref(), Some("node 1: unreachable"));
        assert_eq!(missing("ready", false, &[1]).as_deref(), Some("shard 0 has no leader that answers"));
        assert_eq!(missing("ready", true, &[2]).as_deref(), Some("node 1 has no vote in shard 0"));
    }

    #[test]
    fn what_another_cluster_or_node_says_at_the_address_of_a_member_is_not_believed() {
        let of = |cluster_id: &str| StatusResponse { cluster_id: cluster_id.to_owned(), ..status(1, 9, 1, 0, b"") };
        let member = |node_id, birth_id: &str| Node { node_id, birth_id: birth_id.to_owned(), ..Node::default() };
        let born = |birth_id| StatusResponse { nodes: vec![member(1, birth_id)], ..of("ours") };
        assert!(of_member("ours", &member(1, "first"), born("first")).is_ok());
        let state = node_view(&Node::default(), &of_member("ours", &member(1, ""), of("theirs"))).state;
        assert_eq!(state, "unreachable: cluster theirs is there");
        assert_eq!(of_member("ours", &member(2, ""), of("ours")), Err("node 1 is there".to_owned()));
        assert!(of_member("ours", &member(1, "first"), born("second")).is_err_and(|why| why.contains("another data directory")));
        let foreign = StatusResponse { cluster_id: "theirs".to_owned(), ..born("first") };
        assert_eq!([born("first"), born("second"), foreign].map(|other| disowns(&other, &born("second"))), [true, false, false]);
    }

    #[test]
    fn a_copy_that_is_not_ready_is_not_shown_with_the_health_of_its_original() {
        let copy = StatusResponse { not_ready: vec!["no_leader (shard 0)".to_owned()], ..status(1, 1, 0, 0, b"") };
        let shown = [1, 2].map(|node_id| {
            let mut original = status(node_id, 1, 1, 0, b"");
            heed(&copy, &mut original);
            node_view(&Node::default(), &Ok(original)).state
        });
        assert_eq!(shown, ["no_leader (shard 0)", "ready"]);
    }

    #[test]
    fn the_leader_of_the_highest_term_is_believed() {
        let (old, new, follower) = (status(1, 1, 1, 0, b""), status(2, 2, 2, 0, b""), status(3, 2, 0, 0, b""));
        let view = shard_view(0, &[&old, &follower, &new]).expect("the shard is told of");
        assert_eq!((view.term, view.leader), (2, Some(2)));
        assert!(shard_view(1, &[&old]).is_none());
    }

    #[test]
    fn a_leader_that_is_gone_and_has_no_successor_is_shown_as_one_that_does_not_answer() {
        let (gone, follower) = (status(1, 4, 1, 0, b""), status(2, 4, 1, 0, b""));
        let leader = |statuses: &[&StatusResponse]| shard_view(0, statuses).expect("the shard is told of").cells()[1].clone();
        assert_eq!(leader(&[&gone, &follower]), "1");
        assert_eq!(leader(&[&follower]), "1 (no answer)");
    }
}
