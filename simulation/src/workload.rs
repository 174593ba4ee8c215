//! The built-in workload, for simulated and external clusters. It uses the real client as an application would, and records every
//! operation.
//!
//! Each client runs several concurrent sessions, most of which share its connections. A session repeatedly picks a random
//! activity: own a journal and write to it, write without a claim, read, delete, save and load snapshots, or follow. The
//! [`thin`] client is separate, and uses the gRPC API directly.

pub(crate) mod actor_state;
mod owner;
pub(crate) mod payload;
mod read;
pub(crate) mod recorder;
mod snapshots;
pub(crate) mod thin;
mod unclaimed;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use cairn_client::Cairn;
use cairn_machine::{PersistenceId, SequenceNumber, ShardId, Slice, WriterId};

use crate::faults::delayed_request::Gate;
use crate::history::History;
use crate::injected_bugs::Bug;
use crate::plan::{Load, Plan};
use crate::rng::SimRng;
use crate::site::Site;
use crate::workload::payload::Stamp;

pub use recorder::Recorder;

/// Maximum number of commands in one client message: four sessions with 12 writes each.
pub(crate) const MESSAGE_COMMANDS_MAX: usize = 48;
/// Probability that an event is large. Every run has a few.
const LARGE_CHANCE: f64 = 0.001;
/// Maximum padding of a large event, in bytes. Most such events exceed one frame, so the bounded codec checks them before
/// decoding.
const LARGE_PADDING_MAX: u32 = 160 * 1024;

/// Probability that a session shares its client's connections, as is recommended within a process.
const SHARES_CHANCE: f64 = 0.7;

/// Probability that a command that users can repeat is sent twice.
const TWICE_CHANCE: f64 = 0.25;

/// A stop signal for all clients.
#[derive(Clone, Debug, Default)]
pub struct Until(Arc<AtomicBool>);

impl Until {
    /// Stops the clients from starting new operations.
    pub fn stop(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether [`Self::stop`] has been called.
    pub fn is_over(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The state of one session.
#[derive(Clone)]
pub(crate) struct Session {
    pub client: u16,
    pub cairn: Cairn,
    /// A second client in the same process, whose requests can be held at its gate.
    pub gated: (Cairn, Gate),
    pub recorder: Recorder,
    pub rng: SimRng,
    pub load: Load,
    pub journals: Arc<Vec<PersistenceId>>,
    pub site: Site,
    pub nodes: u64,
    pub shards: u16,
    pub until: Until,
    pub bug: Option<Bug>,
    /// The last snapshot that it saved, with its timestamp.
    pub last_saved: Option<(PersistenceId, SequenceNumber, i64)>,
    operations: Arc<AtomicU32>,
}

/// Runs one client until it is stopped and its operations in flight have finished.
pub(crate) async fn run(client: u16, plan: &Plan, site: &Site, history: History, until: Until) {
    let rng = SimRng::new(plan.seed).stream(&format!("client-{client}"));
    let operations = Arc::new(AtomicU32::new(0));
    let shared = site.connect(plan, &mut rng.stream("shared"));
    let sessions = (0..plan.load.sessions).map(|number| {
        let mut rng = rng.stream(&format!("session-{number}"));
        let own = site.connect(plan, &mut rng);
        let shares = rng.stream("shares").chance(SHARES_CHANCE);
        let gate = Gate::default();
        let session = Session {
            client,
            cairn: if shares { shared.clone() } else { own },
            gated: (site.connect_behind(&gate, plan, &mut rng.stream("gated")), gate),
            recorder: Recorder::new(client, history.clone(), plan.bug),
            rng,
            load: plan.load.clone(),
            journals: Arc::new(journals(plan.load.journals)),
            site: site.clone(),
            nodes: plan.nodes,
            shards: plan.shards,
            until: until.clone(),
            bug: plan.bug,
            last_saved: None,
            operations: operations.clone(),
        };
        session.run()
    });
    futures::future::join_all(sessions).await;
}

/// The workload's persistence ids. Some are prefixes of others, look alike, or contain typical separator characters.
pub fn journals(count: usize) -> Vec<PersistenceId> {
    let odd = ["a", "a|b", "a\u{0}b", "ab", "caf\u{e9}", "cafe\u{301}", "100%", " a "];
    let plain = (odd.len()..count.max(odd.len())).map(|number| format!("account-{number}"));
    let names = odd.iter().map(|name| (*name).to_owned()).chain(plain);
    names.take(count.max(1)).map(|name| PersistenceId::new(name).expect("valid persistence id")).collect()
}

/// The first journal in `shard` whose name is `prefix` followed by a number.
pub(crate) fn journal_in(prefix: &str, shard: ShardId, shards: u16) -> PersistenceId {
    let mut names = (0..).map(|number: u32| PersistenceId::new(format!("{prefix}{number}")).expect("valid persistence id"));
    names.find(|name| Slice::of(name).shard(shards) == shard).expect("every shard has journals")
}

impl Session {
    async fn run(mut self) {
        while !self.until.is_over() {
            match *self.rng.weighted(&[(6, "own"), (2, "strange"), (4, "read"), (1, "snapshots"), (1, "follow")]) {
                "own" => owner::run(&mut self).await,
                "strange" => unclaimed::run(&mut self).await,
                "snapshots" => snapshots::run(&mut self).await,
                "follow" => read::follow(&mut self).await,
                _ => read::run(&mut self).await,
            }
            self.pause().await;
        }
    }

    pub(crate) async fn pause(&mut self) {
        let time = self.rng.time(Duration::ZERO, self.load.pause_max);
        tokio::time::sleep(time).await;
    }

    /// Picks the hot journal 30% of the time, and otherwise any journal.
    pub(crate) fn pick_journal(&mut self) -> PersistenceId {
        if self.rng.chance(0.3) {
            return self.journals[0].clone();
        }
        self.rng.pick(&self.journals).clone()
    }

    /// Generates a unique writer name.
    pub(crate) fn new_writer_id(&mut self) -> WriterId {
        let bytes = self.rng.seed()[..16].try_into().expect("16 of 32");
        WriterId::from(uuid::Builder::from_random_bytes(bytes).into_uuid())
    }

    /// Whether to send the next command twice. The decision does not advance the session's RNG.
    pub(crate) fn is_sent_twice(&self) -> bool {
        self.rng.fork("twice").chance(TWICE_CHANCE)
    }

    /// The client's next unique operation number.
    pub(crate) fn next_operation(&mut self) -> u32 {
        self.operations.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn stamp(&mut self, operation: u32, index: usize) -> Stamp {
        let padding = if self.rng.chance(LARGE_CHANCE) {
            LARGE_PADDING_MAX
        } else if self.rng.chance(0.1) {
            self.load.padding_max
        } else {
            self.load.padding_max / 10
        };
        let padding = u32::try_from(self.rng.number(0, u64::from(padding))).expect("the padding is small");
        Stamp {
            client: self.client,
            operation,
            index: u16::try_from(index).expect("event index fits in u16"),
            padding,
            fold: None,
        }
    }

    /// Picks a node to read from, or `None` for any.
    pub(crate) fn pick_node(&mut self) -> Option<u64> {
        self.rng.chance(0.4).then(|| self.rng.number(1, self.nodes)).filter(|_| self.site.reaches_every_node())
    }
}
