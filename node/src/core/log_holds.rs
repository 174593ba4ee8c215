//! Log holds: for each agent, a lease on the entries that it has not acknowledged.
//!
//! The node that an agent calls copies its holds to the other members, because the agent may turn to any of them next. Holds are
//! in memory and best effort: a lost one costs a new base at worst.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_raft::Group;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::network::proto::{AgentHold, HoldRequest};
use crate::settings::BackupSettings;

/// Beyond this many agents, the one that has been silent for longest loses its holds.
const AGENTS_MAX: usize = 16;

/// The holds on this node.
pub(crate) struct Holds {
    /// In shard order.
    groups: Vec<Group>,
    agent_timeout: Duration,
    shard_bytes_max: u64,
    agents: Mutex<BTreeMap<u64, Agent>>,
    pub changed: Notify,
}

struct Agent {
    /// The first entry that it needs, by shard.
    from: BTreeMap<u32, u64>,
    expires: Instant,
    /// It has called this node since the other members were last told.
    is_unshared: bool,
}

impl Holds {
    pub(crate) fn new(groups: Vec<Group>, settings: &BackupSettings) -> Self {
        Self {
            shard_bytes_max: settings.log_hold_bytes / groups.len() as u64,
            groups,
            agent_timeout: settings.agent_timeout(),
            agents: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Holds the entries after `index`, and renews the agent's other holds.
    pub(crate) fn acknowledge(&self, agent_id: u64, shard: ShardId, index: u64) {
        self.update(agent_id, |agent| {
            agent.from.insert(shard.0.into(), index.saturating_add(1));
            agent.is_unshared = true;
        });
    }

    /// Like [`Self::acknowledge`], but leaves an existing hold where it is: the agent may still need the entries before its base.
    pub(crate) fn keep(&self, agent_id: u64, shard: ShardId, index: u64) {
        self.update(agent_id, |agent| {
            agent.from.entry(shard.0.into()).or_insert(index.saturating_add(1));
            agent.is_unshared = true;
        });
    }

    /// Takes over the holds that another member reports.
    pub(crate) fn merge(&self, request: HoldRequest) {
        for AgentHold { agent_id, from } in request.agents {
            let known = from.into_iter().filter(|(shard, _)| (*shard as usize) < self.groups.len());
            self.update(agent_id, |agent| agent.from.extend(known));
        }
    }

    fn update(&self, agent_id: u64, change: impl FnOnce(&mut Agent)) {
        if agent_id == 0 {
            return;
        }
        let (mut agents, expires) = (self.lock(), Instant::now() + self.agent_timeout);
        if agents.len() >= AGENTS_MAX && !agents.contains_key(&agent_id) {
            let oldest = agents.iter().min_by_key(|(_, agent)| agent.expires).map(|(id, _)| *id);
            agents.retain(|id, _| Some(*id) != oldest);
        }
        let agent = agents.entry(agent_id).or_insert(Agent { from: BTreeMap::new(), expires, is_unshared: false });
        agent.expires = expires;
        change(agent);
        self.apply(&agents);
        self.changed.notify_one();
    }

    fn apply(&self, agents: &BTreeMap<u64, Agent>) {
        for (shard, group) in (0..).zip(&self.groups) {
            group.hold_log(agents.values().filter_map(|agent| agent.from.get(&shard)).min().copied(), self.shard_bytes_max);
        }
    }

    /// Drops the holds of silent agents. Returns when the next one expires.
    pub(crate) fn expire(&self) -> Option<Instant> {
        let (mut agents, now) = (self.lock(), Instant::now());
        agents.retain(|agent_id, agent| {
            if agent.expires <= now {
                tracing::info!(agent_id, "released the log held for a backup agent that has stopped calling");
            }
            agent.expires > now
        });
        self.apply(&agents);
        agents.values().map(|agent| agent.expires).min()
    }

    pub(crate) fn take_unshared(&self) -> Vec<AgentHold> {
        let take = |(&agent_id, agent): (&u64, &mut Agent)| {
            std::mem::take(&mut agent.is_unshared).then(|| AgentHold { agent_id, from: agent.from.clone() })
        };
        self.lock().iter_mut().filter_map(take).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Agent>> {
        self.agents.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
