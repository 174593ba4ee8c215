//! The cluster page, which presents a [`Survey`] of the members and its [`problems`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use cairn_api::v1::{self, Failure, StatusResponse};
use cairn_machine::NodeId;
use futures::future::join_all;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::{Frame, Visit, format, render};
use crate::core::{Core, status};
use crate::health::problems::{Problem, ProblemKind, problems};
use crate::health::survey::{Contact, Member, ShardState, Survey};
use crate::network::proto::Timings;
use crate::text::list;

/// Shorter than the script's interval, because its charts need a new sample each time.
const SURVEY_LIFETIME: Duration = Duration::from_secs(1);

/// Shares a survey among visitors, so that their number does not add to the peers' load.
#[derive(Default)]
pub(super) struct Surveys(Mutex<Option<Arc<TimedSurvey>>>);

pub(super) struct TimedSurvey {
    /// The serving node's view.
    own: StatusResponse,
    survey: Survey,
    /// One for each member.
    timings: Vec<Option<Timings>>,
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
        Arc::clone(latest.insert(Arc::new(TimedSurvey::of(core).await)))
    }
}

impl TimedSurvey {
    async fn of(core: &Core) -> Self {
        let (own, seconds) = (status::status(core), core.started.elapsed().as_secs_f64());
        let mut nodes = own.nodes.clone();
        // It waits to join, or was removed.
        if !nodes.iter().any(|node| node.node_id == own.node_id) {
            let (peer_address, client_address) = (core.own.peer_address.clone(), core.own.client_address.clone());
            nodes.push(v1::Node { node_id: own.node_id, peer_address, client_address, ..v1::Node::default() });
        }
        let (contacts, timings): (Vec<_>, _) =
            join_all(nodes.iter().map(|node| ask(core, &own, node.node_id))).await.into_iter().unzip();
        let members = nodes.into_iter().zip(contacts).map(|(node, contact)| Member { node, contact }).collect();
        let survey = Survey { shard_count: if own.nodes.is_empty() { 0 } else { own.shards }, members };
        Self { own, survey, timings, seconds, expires: Instant::now() + SURVEY_LIFETIME }
    }
}

async fn ask(core: &Core, own: &StatusResponse, node_id: u64) -> (Contact, Option<Timings>) {
    if node_id == own.node_id {
        return (Contact::Responding(Box::new(own.clone())), Some(Timings::of(core)));
    }
    // Not asked, so that the page does not wait for a timeout.
    if let Some(peer) = own.peers.iter().find(|peer| peer.node_id == node_id && !peer.reachable) {
        return (Contact::Unreachable(peer.error.clone()), None);
    }
    let asking = async {
        let peer = status::member(core, NodeId(node_id))?;
        let status = core.forwarding.status_of(&peer).await?;
        Ok::<_, Failure>((Contact::Responding(Box::new(status)), core.forwarding.timings_of(&peer).await))
    };
    asking.await.unwrap_or_else(|failure| (Contact::NoStatus(failure.message), None))
}

/// It is displayed as a CSS class.
#[derive(Clone, Copy)]
enum Level {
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

struct Alarm {
    level: Level,
    title: String,
    advice: String,
}

impl From<Problem> for Alarm {
    fn from(Problem { kind, is_critical, summary, remedy }: Problem) -> Self {
        let advice = match kind {
            ProblemKind::NotReady { reason, .. } if remedy.is_empty() => format!("It reports {reason}."),
            _ => remedy.to_owned(),
        };
        Self { level: if is_critical { Level::Critical } else { Level::Warning }, title: format::sentence(&summary), advice }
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
    fn of(member: &Member, own: &StatusResponse, shards: &[ShardState<'_>]) -> Self {
        let id = member.node.node_id;
        let led = shards.iter().filter(|state| state.leader == Some(id));
        let led: Vec<_> = led.map(|state| state.shard.shard).collect();
        let (level, state, role) = match &member.contact {
            Contact::Unreachable(_) => {
                let seconds = own.peers.iter().find(|peer| peer.node_id == id).map_or(0, |peer| peer.unreachable_seconds);
                (Level::Critical, "Unreachable", format!("No response for {}", format::duration(seconds)))
            }
            Contact::NoStatus(_) => (Level::Warning, "No status", "Did not report its status".to_owned()),
            Contact::Responding(status) => {
                let role = match led.len() {
                    0 if own.nodes.iter().all(|node| node.node_id != id) => "Not a member".to_owned(),
                    0 if member.node.voter => "Follower".to_owned(),
                    0 => "Learner".to_owned(),
                    1..=6 => format!("Leads {}", list("shard", &led)),
                    shards => format!("Leads {shards} shards"),
                };
                if status.not_ready.is_empty() { (Level::Good, "Ready", role) } else { (Level::Warning, "Not ready", role) }
            }
        };
        let mut facts = vec![("Clients", member.node.client_address.clone()), ("Peers", member.node.peer_address.clone())];
        if let Contact::Unreachable(error) = &member.contact {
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
        Self { id, is_own: id == own.node_id, level, state, role, facts, disk }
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

pub(super) fn page(visit: &Visit, TimedSurvey { own, survey, timings, seconds, .. }: &TimedSurvey) -> Result<String, Failure> {
    let (core, may_monitor) = (&*visit.browser.core, visit.browser.caller.grants()?.may_monitor());
    let shards = survey.shards();
    let problems = problems(survey);
    let led = shards.iter().filter(|state| state.leader.is_some()).count();
    let (level, health) = match problems.first() {
        None => (Level::Good, "Healthy"),
        Some(_) if led < shards.len() || shards.is_empty() => (Level::Critical, "Unavailable"),
        Some(worst) if worst.is_critical => (Level::Critical, "Degraded"),
        Some(_) => (Level::Warning, "Needs attention"),
    };
    let events = shards.iter().map(|state| state.shard.position).sum();
    let ready = survey.statuses().filter(|status| status.not_ready.is_empty()).count();
    let (members, shards_total, written) = (survey.members.len(), own.shards, format::count(events));
    let timings = survey.members.iter().zip(timings);
    let timings = timings.map(|(member, timings)| (member.node.node_id.to_string(), timings.as_ref().filter(|_| may_monitor)));
    Ok(render(&ClusterPage {
        frame: &visit.frame,
        cluster_id: &own.cluster_id,
        level,
        health,
        summary: format!(
            "{ready} of {members} nodes ready · {led} of {shards_total} shards have a leader · {written} events written"
        ),
        alarms: problems.into_iter().map(Alarm::from).collect(),
        nodes: survey.members.iter().map(|member| NodeDescriptor::of(member, own, &shards)).collect(),
        shards: shards.iter().map(|state| ShardRow::of(state, core.settings.raft.lag_entries_max)).collect(),
        may_monitor,
        sample: serde_json::to_string(&Sample { seconds: *seconds, events, nodes: timings.collect() }).expect("it has no maps"),
    }))
}
