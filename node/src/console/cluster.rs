//! The cluster page. It asks every member for its own view, because only a leader knows the lag, and a follower keeps naming a
//! dead leader.

mod alarms;

use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use cairn_api::readiness::NotReady;
use cairn_api::v1::{self, Failure, StatusResponse};
use cairn_machine::{NodeId, ShardId};
use futures::future::join_all;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Frame, Visit, format, render};
use crate::core::{Core, status};
use crate::network::proto::Timings;
use alarms::{Alarm, Level};

/// Shorter than the script's interval, because its charts need a new sample each time.
const SURVEY_LIFETIME: Duration = Duration::from_secs(1);

/// Shares a survey among visitors, so that their number does not add to the peers' load.
#[derive(Default)]
pub(super) struct Surveys(Mutex<Option<Arc<TimedSurvey>>>);

pub(super) struct TimedSurvey {
    survey: Survey,
    /// The serving node's uptime when it began.
    seconds: f64,
    expires: Instant,
}

impl Surveys {
    /// Waits for the survey in progress, if there is one.
    pub(super) async fn recent(&self, core: &Core) -> Arc<TimedSurvey> {
        let mut latest = self.0.lock().await;
        if let Some(recent) = latest.as_ref().filter(|latest| Instant::now() < latest.expires) {
            return Arc::clone(recent);
        }
        let seconds = core.started.elapsed().as_secs_f64();
        let survey = Survey::of(core).await;
        Arc::clone(latest.insert(Arc::new(TimedSurvey { survey, seconds, expires: Instant::now() + SURVEY_LIFETIME })))
    }
}

/// A node, as the serving node finds it.
struct Member {
    node: v1::Node,
    state: State,
    timings: Option<Timings>,
}

enum State {
    Responding(Box<StatusResponse>),
    /// Its peer port responds without a status, or has only just failed.
    NoStatus(String),
    Unreachable {
        seconds: u64,
        error: String,
    },
}

impl Member {
    fn status(&self) -> Option<&StatusResponse> {
        match &self.state {
            State::Responding(status) => Some(status),
            State::NoStatus(_) | State::Unreachable { .. } => None,
        }
    }
}

/// Everything that the page is made from.
struct Survey {
    /// The serving node's view.
    own: StatusResponse,
    members: Vec<Member>,
}

/// A shard, according to its leader if that responds.
struct ShardState<'a> {
    shard: &'a v1::Shard,
    /// The node whose view `shard` is.
    source: &'a StatusResponse,
    /// Only a leader that works, as far as the page can tell.
    leader: Option<u64>,
}

impl Survey {
    async fn of(core: &Core) -> Self {
        let own = status::status(core);
        let mut nodes = own.nodes.clone();
        // It waits to join, or was removed.
        if !nodes.iter().any(|node| node.node_id == own.node_id) {
            let (peer_address, client_address) = (core.own.peer_address.clone(), core.own.client_address.clone());
            nodes.push(v1::Node { node_id: own.node_id, peer_address, client_address, ..v1::Node::default() });
        }
        let members = join_all(nodes.into_iter().map(|node| ask(core, &own, node))).await;
        Self { own, members }
    }

    fn statuses(&self) -> impl Iterator<Item = &StatusResponse> {
        self.members.iter().filter_map(Member::status)
    }

    fn member(&self, node_id: u64) -> Option<&Member> {
        self.members.iter().find(|member| member.node.node_id == node_id)
    }

    fn replicas(&self, shard: u32) -> impl Iterator<Item = (&StatusResponse, &v1::Shard)> {
        self.statuses().filter_map(move |status| Some((status, status.shard_states.get(shard as usize)?)))
    }

    fn shards(&self) -> Vec<ShardState<'_>> {
        let newest = |shard| {
            let (status, shard) =
                self.replicas(shard).max_by_key(|(status, shard)| (shard.term, leads(status, shard), shard.position))?;
            let reached = shard.voters.iter().filter(|voter| !status.cannot_reach(**voter)).count();
            let works = match self.member(shard.leader).map(|leader| &leader.state) {
                // As during an upgrade from a version that gives no status to peers.
                Some(State::NoStatus(_)) => {
                    !status.not_ready.contains(&NotReady::NoLeader(ShardId(shard.shard as u16)).to_string())
                }
                _ => leads(status, shard) && 2 * reached > shard.voters.len(),
            };
            Some(ShardState { shard, source: status, leader: works.then_some(shard.leader) })
        };
        (0..self.own.shards).filter(|_| !self.own.nodes.is_empty()).filter_map(newest).collect()
    }
}

fn leads(status: &StatusResponse, shard: &v1::Shard) -> bool {
    shard.leader == status.node_id
}

async fn ask(core: &Core, own: &StatusResponse, node: v1::Node) -> Member {
    if node.node_id == own.node_id {
        return Member { node, state: State::Responding(Box::new(own.clone())), timings: Some(Timings::of(core)) };
    }
    // Not asked, so that the page does not wait for a timeout.
    if let Some(peer) = own.peers.iter().find(|peer| peer.node_id == node.node_id && !peer.reachable) {
        return Member {
            node,
            state: State::Unreachable { seconds: peer.unreachable_seconds, error: peer.error.clone() },
            timings: None,
        };
    }
    let asking = async {
        let peer = status::member(core, NodeId(node.node_id))?;
        let status = core.forwarding.status_of(&peer).await?;
        Ok::<_, Failure>((status, core.forwarding.timings_of(&peer).await))
    };
    match asking.await {
        Ok((status, timings)) => Member { node, state: State::Responding(Box::new(status)), timings },
        Err(failure) => Member { node, state: State::NoStatus(failure.message), timings: None },
    }
}

struct NodeDescriptor {
    id: u64,
    is_own: bool,
    level: Level,
    state: &'static str,
    role: String,
    facts: Vec<(&'static str, String)>,
    /// The bytes in use, and the total.
    disk: Option<(u64, u64)>,
}

impl NodeDescriptor {
    fn of(member: &Member, survey: &Survey, shards: &[ShardState<'_>]) -> Self {
        let id = member.node.node_id;
        let led = shards.iter().filter(|state| state.leader == Some(id));
        let led: Vec<_> = led.map(|state| state.shard.shard).collect();
        let (level, state, role) = match &member.state {
            State::Unreachable { seconds, .. } => {
                (Level::Critical, "Unreachable", format!("No response for {}", format::duration(*seconds)))
            }
            State::NoStatus(_) => (Level::Warning, "No status", "Did not report its status".to_owned()),
            State::Responding(status) => {
                let role = match led.len() {
                    0 if survey.own.nodes.iter().all(|node| node.node_id != id) => "Not a member".to_owned(),
                    0 if member.node.voter => "Follower".to_owned(),
                    0 => "Learner".to_owned(),
                    1..=6 => format!("Leads {}", crate::text::list("shard", &led)),
                    shards => format!("Leads {shards} shards"),
                };
                if status.not_ready.is_empty() { (Level::Good, "Ready", role) } else { (Level::Warning, "Not ready", role) }
            }
        };
        let mut facts = vec![("Clients", member.node.client_address.clone()), ("Peers", member.node.peer_address.clone())];
        if let State::Unreachable { error, .. } = &member.state {
            facts.push(("Last error", error.clone()));
        }
        let mut disk = None;
        if let Some(status) = member.status() {
            facts.extend([("Version", status.version.clone()), ("Uptime", format::duration(status.uptime_seconds))]);
            facts.extend((status.memory_bytes > 0).then(|| ("Memory", format::size(status.memory_bytes))));
            facts.extend(status.clock_skew_micros.map(|micros| ("Clock", format::offset(micros))));
            let (free, total) = (status.disk_free_bytes, status.disk_total_bytes);
            if total > 0 {
                facts.push(("Disk", format!("{} free of {}", format::size(free), format::size(total))));
                disk = Some((total.saturating_sub(free), total));
            }
        }
        Self { id, is_own: id == survey.own.node_id, level, state, role, facts, disk }
    }
}

struct ShardRow {
    id: u32,
    leader: Option<u64>,
    term: u64,
    committed: String,
    events: String,
    /// Each follower with its lag.
    followers: Vec<(u64, Level, String)>,
}

impl ShardRow {
    fn of(&ShardState { shard, source, leader }: &ShardState<'_>, lag_entries_max: u64) -> Self {
        let lag = |lag: &v1::shard::Lag| match lag.entries {
            _ if source.cannot_reach(lag.node_id) => (lag.node_id, Level::Critical, "unreachable".to_owned()),
            entries if entries > lag_entries_max => (lag.node_id, Level::Warning, format::count(entries)),
            entries => (lag.node_id, Level::Good, format::count(entries)),
        };
        Self {
            id: shard.shard,
            leader,
            term: shard.term,
            committed: format::count(shard.committed_index),
            events: format::count(shard.position),
            followers: shard.lags.iter().filter(|lag| leader.is_some() && lag.node_id != shard.leader).map(lag).collect(),
        }
    }
}

/// The counters from whose changes the script draws the charts.
#[derive(Serialize)]
struct Sample<'a> {
    /// The serving node's uptime.
    seconds: f64,
    events: i64,
    /// By node id, as text because JavaScript's numbers are too small.
    nodes: Vec<(String, Option<&'a Timings>)>,
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct ClusterPage<'a> {
    frame: &'a Frame,
    cluster_id: &'a str,
    level: Level,
    health: &'static str,
    summary: String,
    alarms: Vec<Alarm>,
    nodes: Vec<NodeDescriptor>,
    shards: Vec<ShardRow>,
    may_monitor: bool,
    sample: String,
}

pub(super) fn page(visit: &Visit, &TimedSurvey { ref survey, seconds, .. }: &TimedSurvey) -> Result<String, Failure> {
    let (core, may_monitor) = (&*visit.browser.core, visit.browser.caller.grants()?.may_monitor());
    let shards = survey.shards();
    let alarms = alarms::of(survey, &shards);
    let led = shards.iter().filter(|state| state.leader.is_some()).count();
    let (level, health) = match alarms.first() {
        None => (Level::Good, "Healthy"),
        Some(_) if led < shards.len() || shards.is_empty() => (Level::Critical, "Unavailable"),
        Some(worst) if worst.level == Level::Critical => (Level::Critical, "Degraded"),
        Some(_) => (Level::Warning, "Needs attention"),
    };
    let events = shards.iter().map(|state| state.shard.position).sum();
    let ready = survey.statuses().filter(|status| status.not_ready.is_empty()).count();
    let (members, shards_total, written) = (survey.members.len(), survey.own.shards, format::count(events));
    let timings =
        survey.members.iter().map(|member| (member.node.node_id.to_string(), member.timings.as_ref().filter(|_| may_monitor)));
    Ok(render(&ClusterPage {
        frame: &visit.frame,
        cluster_id: &survey.own.cluster_id,
        level,
        health,
        summary: format!(
            "{ready} of {members} nodes ready · {led} of {shards_total} shards available · {written} events written"
        ),
        alarms,
        nodes: survey.members.iter().map(|member| NodeDescriptor::of(member, survey, &shards)).collect(),
        shards: shards.iter().map(|state| ShardRow::of(state, core.settings.raft.lag_entries_max)).collect(),
        may_monitor,
        sample: serde_json::to_string(&Sample { seconds, events, nodes: timings.collect() }).expect("it has no maps"),
    }))
}
