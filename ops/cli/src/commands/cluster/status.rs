//! `cairn cluster status`: queries every node, so that disagreements between nodes are visible. A node that does not respond at
//! its advertised address is queried through an endpoint.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use anyhow::anyhow;
use bytesize::ByteSize;
use cairn_api::v1::{Node, PeerStatus, StatusResponse};
use cairn_client::Error;
use cairn_machine::{FIRST_FINISHED_VERSION, NodeId};
use cairn_node::internals::{Contact, Member, Problem, ProblemKind, ShardState, Survey, excessive_skew, problems};
use futures::future::{join_all, select_ok};
use futures::{FutureExt, Stream, StreamExt, stream};
use serde::Serialize;

use crate::client::credentials::Credentials;
use crate::client::direct::NodeClient;
use crate::exit::{Exit, ExitError};
use crate::global_options::{GlobalOptions, default_deadline};
use crate::output::{Format, Row, eprint_line, line};

/// The per-node timeout is the deadline divided by this, so that an unreachable node does not delay the report. Only
/// `cluster status` scales it with a longer `--deadline`; other callers use the default deadline.
const NODE_DIVISOR: u32 = 20;
/// How long a node gets to respond at its advertised address before it is also queried through an endpoint.
const RELAY_AFTER: Duration = Duration::from_millis(200);

/// An endpoint and its status.
type Response = (NodeClient, StatusResponse);

/// The cluster status, merged from all nodes.
#[derive(Serialize)]
struct ClusterView {
    cluster_id: String,
    shards: Vec<ShardView>,
    nodes: Vec<NodeView>,
    /// Shards whose replicas have different states at the same index, which indicates corruption.
    diverged: Vec<u32>,
    /// False while a node has a newer state machine than a shard uses, so that it can still be rolled back.
    upgrade_finished: bool,
    /// Whether no problem makes the cluster unhealthy.
    healthy: bool,
    /// Each with its remedy, the critical ones first.
    problems: Vec<String>,
}

/// The status of one node.
#[derive(Default, Serialize)]
struct NodeView {
    node_id: u64,
    client_address: String,
    peer_address: String,
    voter: bool,
    /// `ready`, `unreachable: ..`, or the reasons why the node is not ready.
    state: String,
    /// Shards that the node claims to lead.
    leads: Vec<u32>,
    version: String,
    uptime_seconds: u64,
    memory_bytes: u64,
    cpu_micros: u64,
    /// The accepted cluster secrets, starting with the one in use.
    secret_fingerprints: Vec<String>,
    disk_free_bytes: u64,
    read_only: bool,
    open_to_anyone: bool,
    /// Identifies its `auth.file`. Empty without one, and `None` if the node did not respond.
    policy_hash: Option<String>,
    /// The reloaded files that it cannot use: `auth`, `tls` or `cluster_secret`.
    invalid_files: Vec<String>,
    /// Its clock minus the median of the members' clocks, if known.
    clock_skew_micros: Option<i64>,
    /// The other members, as it sees them.
    peers: Vec<PeerView>,
}

/// Another member, as one node sees it.
#[derive(Serialize)]
struct PeerView {
    node_id: u64,
    reachable: bool,
    /// Its clock minus that of the reporting node, if known.
    clock_offset_micros: Option<i64>,
    unreachable_seconds: u64,
    error: String,
}

impl From<PeerStatus> for PeerView {
    fn from(PeerStatus { node_id, reachable, clock_offset_micros, unreachable_seconds, error }: PeerStatus) -> Self {
        Self { node_id, reachable, clock_offset_micros, unreachable_seconds, error }
    }
}

/// The status of one shard, preferably as reported by its leader.
#[derive(Default, Serialize)]
pub struct ShardView {
    shard: u32,
    leader: Option<u64>,
    /// Whether the leader responded. Without a quorum, followers keep reporting a dead leader.
    leader_answers: bool,
    /// Whether that leader works. One that has lost its quorum still responds.
    has_working_leader: bool,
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
    /// Whether the follower responds, to its leader and to this command. If not, a lag of 0 only means that the shard is idle.
    pub reachable: bool,
}

impl Row for NodeView {
    const COLUMNS: &'static [&'static str] =
        &["node", "clients", "peers", "voter", "state", "leads", "version", "up", "memory", "disk free", "clock"];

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
            self.clock_skew_micros.map(|micros| excessive_skew(micros).unwrap_or_else(|| "ok".to_owned())).unwrap_or_default(),
        ]
    }
}

impl Row for ShardView {
    const COLUMNS: &'static [&'static str] =
        &["shard", "leader", "term", "committed", "applied", "flushed", "position", "voters", "learners", "lag"];

    fn cells(&self) -> Vec<String> {
        let ids = |ids: &[u64]| ids.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        let lag = |LagView { node_id, entries, reachable }: &LagView| {
            if *reachable { format!("{node_id}:{entries}") } else { format!("{node_id}:unreachable") }
        };
        let lags: Vec<_> = self.lags.iter().map(lag).collect();
        let leader = match self.leader {
            None => "none".to_owned(),
            Some(leader) if self.has_working_leader => leader.to_string(),
            Some(leader) if self.leader_answers => format!("{leader} (no quorum)"),
            Some(leader) => format!("{leader} (no response)"),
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
/// If no node responds or replicas have diverged. With `check`, also if the cluster is unhealthy or the endpoints belong to
/// different clusters.
pub async fn run(check: bool, options: &GlobalOptions) -> anyhow::Result<()> {
    let deadline = options.deadline.min(options.part_of_deadline(NODE_DIVISOR));
    let ((mut endpoint, mut first), all) =
        if check { every_status(options, deadline).await? } else { (any_status(options, deadline).await?, Vec::new()) };
    check_same_cluster(&all)?;
    // A wiped sole initial member bootstraps again and reports itself as the whole cluster.
    if let Some(other) = all.into_iter().find(|(_, other)| first.nodes.len() == 1 && has_conflicting_instance_id(other, &first)) {
        (endpoint, first) = other;
    }
    if first.nodes.is_empty() {
        eprint_line(format_args!(
            "cairn: node {} is not a cluster member yet: it is waiting for the other initial members, or to be added",
            first.node_id
        ));
    }
    let survey = survey(&endpoint, &first, deadline, &options.credentials).await;
    let problems = problems(&survey);
    let printed = ClusterView::of(first.cluster_id, &survey, &problems).print(options);
    // The tables show the other problems.
    let is_warning = |kind: &ProblemKind| {
        !kind.is_unhealthy() || *kind == ProblemKind::InvalidFile || *kind == ProblemKind::NoLeader && !check
    };
    for problem in problems.iter().filter(|problem| is_warning(&problem.kind)) {
        eprint_line(format_args!("cairn: warning: {}", describe(problem)));
    }
    // The verdict takes precedence, because a broken pipe (as with `head`) exits with 0.
    verdict(&problems, check).and(printed)
}

fn verdict(problems: &[Problem], check: bool) -> anyhow::Result<()> {
    if let Some(diverged) = problems.iter().find(|problem| problem.kind == ProblemKind::Diverged) {
        return Err(anyhow!(ExitError::new(Exit::Corrupt, describe(diverged))));
    }
    match problems.iter().find(|problem| check && problem.kind.is_unhealthy()) {
        Some(worst) => Err(anyhow!(ExitError::new(Exit::Unavailable, format!("the cluster is unhealthy: {}", describe(worst))))),
        None => Ok(()),
    }
}

/// A node's reason is given in its own words, as the table and the manual have it.
fn describe(Problem { kind, summary, remedy, .. }: &Problem) -> String {
    match kind {
        ProblemKind::NotReady { node_id, reason } if remedy.is_empty() => format!("node {node_id}: {reason}"),
        ProblemKind::NotReady { node_id, reason } => format!("node {node_id}: {reason}. {remedy}"),
        _ => format!("{summary}. {remedy}"),
    }
}

/// A different, healthy cluster may have taken over the address of a node that is down.
fn check_same_cluster(responses: &[Response]) -> anyhow::Result<()> {
    let members: Vec<_> = responses.iter().filter(|(_, status)| !status.nodes.is_empty()).collect();
    if members.iter().all(|(_, status)| status.cluster_id == members[0].1.cluster_id) {
        return Ok(());
    }
    let places: Vec<_> =
        members.iter().map(|(endpoint, status)| format!("{} is in {}", endpoint.address(), status.cluster_id)).collect();
    Err(anyhow!(ExitError::new(Exit::Unavailable, format!("the endpoints belong to different clusters: {}", places.join(", ")))))
}

impl ClusterView {
    fn of(cluster_id: String, survey: &Survey, problems: &[Problem]) -> Self {
        Self {
            cluster_id,
            shards: shard_views(survey),
            nodes: survey.members.iter().map(node_view).collect(),
            diverged: survey.diverged_shards(),
            upgrade_finished: (0..survey.shard_count).all(|shard| is_upgraded(shard, survey)),
            healthy: !problems.iter().any(|problem| problem.kind.is_unhealthy()),
            problems: problems.iter().map(describe).collect(),
        }
    }

    fn print(&self, options: &GlobalOptions) -> anyhow::Result<()> {
        match options.output {
            Format::Json => options.output.record(self)?,
            Format::Table => {
                line(format_args!("cluster {}", self.cluster_id))?;
                options.output.rows(&self.nodes)?;
                line(format_args!(""))?;
                options.output.rows(&self.shards)?;
                if let Some(secrets) = self.secrets() {
                    line(format_args!("\n{secrets}"))?;
                }
                access_files(&self.nodes).iter().try_for_each(|files| line(format_args!("{files}")))?;
                if !self.upgrade_finished {
                    let finish = options.suggest("cluster finish-upgrade", &[]);
                    line(format_args!(
                        "\nThe upgrade is not finished, so nodes can still be rolled back. To finish it, run `{finish}`."
                    ))?;
                }
            }
        }
        Ok(())
    }

    /// Which nodes have which cluster secrets, one line per combination. `None` if no node reports any.
    fn secrets(&self) -> Option<String> {
        let mut nodes_of = BTreeMap::<_, Vec<_>>::new();
        for node in &self.nodes {
            nodes_of.entry(&node.secret_fingerprints[..]).or_default().push(node.node_id.to_string());
        }
        let lines = nodes_of.iter().map(|(fingerprints, nodes)| {
            let secrets = match fingerprints {
                [] => "not reported".to_owned(),
                [used] => format!("uses {used}"),
                [used, others @ ..] => format!("uses {used}, also accepts {}", others.join(", ")),
            };
            format!("cluster secret of node {}: {secrets}", nodes.join(","))
        });
        nodes_of.keys().any(|fingerprints| !fingerprints.is_empty()).then(|| lines.collect::<Vec<_>>().join("\n"))
    }
}

/// One line for each version of the access file, with the nodes that report it. Empty if no node has one.
fn access_files(nodes: &[NodeView]) -> Vec<String> {
    let mut nodes_of = BTreeMap::<_, Vec<_>>::new();
    for node in nodes {
        if let Some(hash) = &node.policy_hash {
            nodes_of.entry(hash.as_str()).or_default().push(node.node_id.to_string());
        }
    }
    let line = |(hash, ids): (&&str, &Vec<String>)| {
        format!("access file of node {}: {}", ids.join(","), if hash.is_empty() { "none" } else { hash })
    };
    if nodes_of.keys().all(|hash| hash.is_empty()) { Vec::new() } else { nodes_of.iter().map(line).collect() }
}

/// The status of every shard, or an empty list if no node responds.
pub async fn shards(options: &GlobalOptions) -> Vec<ShardView> {
    let deadline = node_deadline(options);
    match any_status(options, deadline).await {
        Ok((endpoint, first)) => shard_views(&survey(&endpoint, &first, deadline, &options.credentials).await),
        Err(_) => Vec::new(),
    }
}

/// Each member's status at its advertised address, or the reason why it is unavailable.
///
/// # Errors
/// If no endpoint responds.
pub async fn members(options: &GlobalOptions) -> anyhow::Result<Vec<(Node, Result<StatusResponse, String>)>> {
    let deadline = node_deadline(options);
    Ok(query_members(&any_status(options, deadline).await?.1, None, deadline, &options.credentials).await)
}

pub(super) fn node_deadline(options: &GlobalOptions) -> Duration {
    options.deadline.min(default_deadline() / NODE_DIVISOR)
}

/// The status of the [first member](first_member_status) among the endpoints. Queries them in order, each with `deadline`.
pub(super) async fn any_status(options: &GlobalOptions, deadline: Duration) -> anyhow::Result<Response> {
    first_member_status(options, stream::iter(clients(options, deadline)?).then(response_of)).await
}

/// Like [`any_status`], but queries all endpoints concurrently and also returns every response.
async fn every_status(options: &GlobalOptions, deadline: Duration) -> anyhow::Result<(Response, Vec<Response>)> {
    let responses = join_all(clients(options, deadline)?.into_iter().map(response_of)).await;
    let all = responses.iter().flatten().cloned().collect();
    Ok((first_member_status(options, stream::iter(responses)).await?, all))
}

async fn response_of(endpoint: NodeClient) -> Result<Response, Error> {
    let status = endpoint.status().await?;
    Ok((endpoint, status))
}

/// Validates all endpoints up front. Otherwise an invalid one would be reported only when those before it are down.
fn clients(options: &GlobalOptions, deadline: Duration) -> anyhow::Result<Vec<NodeClient>> {
    options.endpoints.iter().map(|address| Ok(NodeClient::new(address, deadline, &options.credentials)?)).collect()
}

/// The first response from a cluster member, or else the first response.
async fn first_member_status(
    options: &GlobalOptions,
    responses: impl Stream<Item = Result<Response, Error>>,
) -> anyhow::Result<Response> {
    let (mut responses, mut failures, mut waiting) = (pin!(responses), Vec::new(), None);
    while let Some(response) = responses.next().await {
        match response {
            // A node that has not joined yet knows no members.
            Ok(response) if response.1.nodes.is_empty() => waiting = waiting.or(Some(response)),
            Ok(response) => return Ok(response),
            Err(error) => failures.push(error),
        }
    }
    if let Some(response) = waiting {
        return Ok(response);
    }
    if let Some(refusal) = failures.iter().find(|error| matches!(error, Error::Unauthenticated { .. })) {
        return Err(refusal.clone().into());
    }
    let failures: Vec<_> = failures.into_iter().map(failure_reason).collect();
    let message = format!("no response from {}: {}", options.cluster(), failures.join("; "));
    Err(anyhow!(ExitError::new(Exit::Unavailable, message)))
}

/// Describes why a node did not respond. Omits "not applied", which is meaningless for a read.
pub(super) fn failure_reason(error: Error) -> String {
    match error {
        Error::Unavailable { message } => message,
        other => other.to_string(),
    }
}

async fn survey(endpoint: &NodeClient, first: &StatusResponse, deadline: Duration, credentials: &Credentials) -> Survey {
    let mut responses = query_members(first, Some(endpoint), deadline, credentials).await;
    let newest =
        responses.iter().filter_map(|(_, status)| status.as_ref().ok()).max_by_key(|status| status.committed_index_sum());
    if let Some(newest) =
        newest.filter(|newest| newest.committed_index_sum() > first.committed_index_sum() && newest.nodes != first.nodes)
    {
        responses = query_members(newest, Some(endpoint), deadline, credentials).await;
    }
    responses.iter_mut().filter_map(|(_, status)| status.as_mut().ok()).for_each(|status| merge_not_ready(first, status));
    Survey { shard_count: first.shards, members: responses.into_iter().map(|(node, status)| member(node, status)).collect() }
}

fn member(node: Node, status: Result<StatusResponse, String>) -> Member {
    Member { node, contact: status.map_or_else(Contact::Unreachable, |status| Contact::Responding(Box::new(status))) }
}

/// Whether a shard uses the newest state machine of any node. A replica that has applied no command yet says nothing.
fn is_upgraded(shard: u32, survey: &Survey) -> bool {
    let replicas = survey.replicas(shard).map(|(_, replica)| replica).filter(|replica| replica.applied_index > 0);
    let used = replicas.map(|replica| replica.state_machine_version).max();
    let newest = survey.statuses().map(|status| status.state_machine_version).max().unwrap_or(0);
    newest < FIRST_FINISHED_VERSION.into() || used.is_none_or(|used| used >= newest)
}

/// Keeps the endpoint's own not-ready reasons. If it runs on a copy of a member's data, `member` came from the original.
fn merge_not_ready(endpoint: &StatusResponse, member: &mut StatusResponse) {
    if member.node_id == endpoint.node_id && member.not_ready.is_empty() {
        member.not_ready.clone_from(&endpoint.not_ready);
        member.not_ready_kinds.clone_from(&endpoint.not_ready_kinds);
    }
}

/// Queries every member listed in `known`, through `relay` if necessary. The result is sorted by node id.
async fn query_members(
    known: &StatusResponse,
    relay: Option<&NodeClient>,
    deadline: Duration,
    credentials: &Credentials,
) -> Vec<(Node, Result<StatusResponse, String>)> {
    let query = async |node: &Node| (node.clone(), query(node, &known.cluster_id, relay, deadline, credentials).await);
    let mut responses = join_all(known.nodes.iter().map(query)).await;
    responses.sort_by_key(|(node, _)| node.node_id);
    responses
}

/// If both routes fail, the error is that of the advertised address.
async fn query(
    node: &Node,
    cluster_id: &str,
    relay: Option<&NodeClient>,
    deadline: Duration,
    credentials: &Credentials,
) -> Result<StatusResponse, String> {
    let direct = async {
        let client = NodeClient::new(&node.client_address, deadline, credentials).map_err(|error| error.to_string())?;
        verify_member(cluster_id, node, client.status().await.map_err(failure_reason)?)
    };
    let Some(relay) = relay else { return direct.await };
    let direct = direct.shared();
    let relayed = async {
        drop(tokio::time::timeout(RELAY_AFTER, direct.clone()).await);
        match relay.status_of(NodeId(node.node_id)).await {
            Ok(status) => verify_member(cluster_id, node, status),
            Err(error) => Err(failure_reason(error)),
        }
    };
    let first = select_ok([direct.clone().boxed(), relayed.boxed()]).await.map(|(status, _)| status);
    if first.is_ok() { first } else { direct.await }
}

/// Checks that `status` came from `member`. A dead node's address may now belong to its replacement or to another cluster.
fn verify_member(cluster_id: &str, member: &Node, status: StatusResponse) -> Result<StatusResponse, String> {
    if status.cluster_id != cluster_id {
        return Err(format!("the address belongs to cluster {}", status.cluster_id));
    }
    if status.node_id != member.node_id {
        return Err(format!("the address belongs to node {}", status.node_id));
    }
    if has_other_instance_id(&status, member) {
        Err("the address belongs to a separate cluster with another data directory".to_owned())
    } else {
        Ok(status)
    }
}

/// Detects a wiped sole initial member: it bootstraps again with the same cluster id and node id, but a new instance id.
fn has_other_instance_id(status: &StatusResponse, member: &Node) -> bool {
    status.nodes.iter().any(|node| node.node_id == member.node_id && node.birth_id != member.birth_id)
}

/// Whether `status` records a different instance id for one of the members in `other`.
fn has_conflicting_instance_id(status: &StatusResponse, other: &StatusResponse) -> bool {
    status.cluster_id == other.cluster_id && other.nodes.iter().any(|member| has_other_instance_id(status, member))
}

fn node_view(member @ Member { node, contact }: &Member) -> NodeView {
    let state = match contact {
        Contact::Responding(status) if status.not_ready.is_empty() => "ready".to_owned(),
        Contact::Responding(status) => status.not_ready.join(", "),
        Contact::NoStatus(error) | Contact::Unreachable(error) => format!("unreachable: {error}"),
    };
    let policy_hash = member.status().map(|status| status.policy_hash.clone());
    let status = member.status().cloned().unwrap_or_default();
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
        secret_fingerprints: status.secret_fingerprints,
        disk_free_bytes: status.disk_free_bytes,
        read_only: status.read_only,
        open_to_anyone: status.open_to_anyone,
        policy_hash,
        invalid_files: status.invalid_files,
        clock_skew_micros: status.clock_skew_micros,
        peers: status.peers.into_iter().map(Into::into).collect(),
    }
}

fn shard_views(survey: &Survey) -> Vec<ShardView> {
    survey.shards().iter().map(|state| shard_view(state, survey)).collect()
}

fn shard_view(&ShardState { shard: state, leader: working, .. }: &ShardState<'_>, survey: &Survey) -> ShardView {
    let leader = survey.status_of(state.leader);
    let reachable = |node_id| survey.status_of(node_id).is_some() && !leader.is_some_and(|leader| leader.cannot_reach(node_id));
    ShardView {
        shard: state.shard,
        leader: (state.leader != 0).then_some(state.leader),
        leader_answers: leader.is_some(),
        has_working_leader: working.is_some(),
        term: state.term,
        committed_index: state.committed_index,
        applied_index: state.applied_index,
        flushed_index: state.flushed_index,
        position: state.position,
        voters: state.voters.clone(),
        learners: state.learners.clone(),
        lags: state
            .lags
            .iter()
            .map(|lag| LagView { node_id: lag.node_id, entries: lag.entries, reachable: reachable(lag.node_id) })
            .collect(),
    }
}

#[cfg(test)]
mod tests;
