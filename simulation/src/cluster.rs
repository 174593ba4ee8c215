//! A simulated cluster as a user's closure sees it: where its clients come from, and where it says what goes wrong.
//!
//! Invariants
//! - What is asked for happens between two moments of the world, and is in effect when the call has returned.
//! - The clients and dice of one closure are drawn from streams of its own.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::{Builder, Cairn, NodeId};
use tokio::sync::oneshot;

use crate::fault::{Cut, FOR_EVER, Fault, Who};
use crate::history;
use crate::machine::client_address;
use crate::network;
use crate::plan::Plan;
use crate::rng::SimRng;

/// How long a call of a client may take, all its tries together; its owner may say otherwise.
const DEADLINE: Duration = Duration::from_secs(30);
/// How long a try may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a machine goes on before it loses its files: an older copy of them is older by that.
const BEFORE_LOSS: Duration = Duration::from_secs(1);

/// A handle on the simulated cluster; clones share it.
///
/// A fault that has no end of its own lasts until [`Cluster::heal`].
#[derive(Clone, Debug)]
pub struct Cluster {
    nodes: u64,
    /// Whose closure's it is, counted from 1.
    guest: u16,
    requests: Requests,
    dice: Arc<Mutex<SimRng>>,
}

impl Cluster {
    pub(crate) fn new(plan: &Plan, guest: u16, requests: Requests) -> Self {
        let dice = SimRng::new(plan.seed).stream(&format!("guest-{guest}"));
        Self { nodes: plan.nodes, guest, requests, dice: Arc::new(Mutex::new(dice)) }
    }

    /// A new client of the cluster, with connections of its own.
    #[must_use]
    pub fn client(&self) -> Cairn {
        self.client_builder().build().expect("the addresses are well formed")
    }

    /// A client of the cluster that is still to be built, for other settings.
    #[must_use]
    pub fn client_builder(&self) -> Builder {
        let addresses = (1..=self.nodes).map(client_address);
        let builder = Cairn::builder().endpoints(addresses).connector(network::connect).seed(self.lock_dice().any());
        builder.deadline(DEADLINE).attempt_timeout(ATTEMPT_TIMEOUT)
    }

    /// Dice for the closure's own choices, from the world's seed: another name, other dice.
    #[must_use]
    pub fn rng(&self, name: &str) -> SimRng {
        self.lock_dice().stream(name)
    }

    /// Alias of [`Self::rng`].
    #[must_use]
    pub fn dice(&self, name: &str) -> SimRng {
        self.rng(name)
    }

    /// How long the world has been going.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        history::now()
    }

    /// Waits until every node is ready, and a rolling restart, a loss of files or a change of the members is over.
    pub async fn ready(&self) {
        self.ask(Request::Ready).await;
    }

    /// The node that leads a shard; waits until there is one that is not cut off, paused, stuck or stopping.
    pub async fn leader(&self, shard: u16) -> NodeId {
        NodeId(self.ask(Request::Leader(shard)).await)
    }

    /// Cuts this closure's own host off from all nodes until [`Cluster::heal`]: a service whose network is gone, while others take over.
    pub async fn cut_off_here(&self) {
        self.cut_off_here_for(FOR_EVER).await;
    }

    /// As [`Cluster::cut_off_here`], for a time.
    pub async fn cut_off_here_for(&self, lasts: Duration) {
        self.begin_for(Fault::ClientCutOff { client: self.guest }, lasts).await;
    }

    /// Cuts links around a machine.
    pub async fn partition(&self, who: Who, cut: Cut) -> NodeId {
        self.begin(Fault::Partition { who, cut }).await
    }

    /// Kills a node; it stays down until [`Cluster::restart`] or [`Cluster::heal`].
    pub async fn crash(&self, who: Who) -> NodeId {
        self.begin(Fault::Crash { who, power_cut: false }).await
    }

    /// Cuts a machine's power: what its disk had not synced is lost in any subset. As [`Cluster::crash`] otherwise.
    pub async fn cut_power(&self, who: Who) -> NodeId {
        self.begin(Fault::Crash { who, power_cut: true }).await
    }

    /// Starts a node that was killed or stopped; one that runs or is paused goes on as it is.
    ///
    /// # Panics
    /// If the cluster has no such node, but for one that a swarm has taken out.
    pub async fn restart(&self, node: NodeId) {
        assert!(self.ask(Request::Restart(node.0)).await != 0, "there is no node {node} to start");
    }

    /// Makes a node stand still, as a process that is stopped: nothing of its consensus moves, its disk answers nothing, and what is sent
    /// to it or from it waits. It goes on where it stopped at [`Cluster::heal`], or by itself after [`Cluster::begin_for`].
    pub async fn pause(&self, who: Who) -> NodeId {
        self.begin(Fault::Pause { who }).await
    }

    /// Makes a machine's disk slow: a sync takes up to this long.
    pub async fn slow_disk(&self, who: Who, sync_max: Duration) -> NodeId {
        self.begin(Fault::SlowDisk { who, sync_max }).await
    }

    /// Makes a machine's clock jump by so many microseconds, forwards or back; it does not jump back.
    pub async fn clock_jump(&self, who: Who, micros: i64) -> NodeId {
        self.begin(Fault::ClockJump { who, micros }).await
    }

    /// Begins any fault now, and says which machine it hit or takes in: one of them, if they are several; the first that is there, if it is about none.
    ///
    /// # Panics
    /// If there is nothing that it could hit, as for a node that there is none of, one that is to be killed and is down, a link from a node
    /// to itself, a cut among too few nodes, or one that is
    /// taken in where [none stands by](crate::Simulation::spares); or if it is about who is in the cluster, or about lost files, and one
    /// before it is not over. In a [swarm](crate::Simulation::swarm) drawn faults bring that about, too: there, [try](Self::try_begin_for).
    pub async fn begin(&self, fault: Fault) -> NodeId {
        self.begin_for(fault, if matches!(fault, Fault::Loss { .. }) { BEFORE_LOSS } else { FOR_EVER }).await
    }

    /// As [`Cluster::begin`], for a time.
    ///
    /// # Panics
    /// As there.
    pub async fn begin_for(&self, fault: Fault, lasts: Duration) -> NodeId {
        let hit = self.try_begin_for(fault, lasts).await;
        hit.unwrap_or_else(|| panic!("it cannot begin now, or there is nothing that it could hit: {fault:?}"))
    }

    /// As [`Cluster::begin_for`]; none where that would panic, and nothing has happened then.
    pub async fn try_begin_for(&self, fault: Fault, lasts: Duration) -> Option<NodeId> {
        Some(self.ask(Request::Begin { fault, lasts }).await).filter(|hit| *hit != 0).map(NodeId)
    }

    /// Makes everything whole again: links, disks, and nodes that are down start. Faults that are planned or drawn for later still come.
    pub async fn heal(&self) {
        self.ask(Request::Heal).await;
    }

    /// As [`Cluster::heal`], and no [drawn](crate::Simulation::swarm) fault comes any more: for a check that needs a cluster which serves. A
    /// script fails that has one [planned](crate::Simulation::fault_at) for later.
    pub async fn heal_for_good(&self) {
        self.ask(Request::HealForGood).await;
    }

    /// Waits until the world is where closures begin: the cluster is up, or faults are about to come.
    pub(crate) async fn begun(&self) {
        self.ask(Request::Begun).await;
    }

    async fn ask(&self, request: Request) -> u64 {
        let (answer, answered) = oneshot::channel();
        self.requests.lock().push_back(Asked { request, answer });
        answered.await.expect("the world outlives what lives in it")
    }

    fn lock_dice(&self) -> MutexGuard<'_, SimRng> {
        self.dice.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What a closure asks of the world.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    /// To begin a fault; the answer is the node that it hit, 0 if there was none to hit.
    Begin {
        fault: Fault,
        lasts: Duration,
    },
    /// To start a node; the answer is that node, 0 if there is none.
    Restart(u64),
    Heal,
    /// To heal, and to begin no planned fault any more.
    HealForGood,
    /// To be told when every node is ready.
    Ready,
    /// To be told who leads a shard, as soon as somebody does.
    Leader(u16),
    /// To be told when closures begin.
    Begun,
}

/// A request with the place of its answer.
#[derive(Debug)]
pub(crate) struct Asked {
    pub request: Request,
    pub answer: oneshot::Sender<u64>,
}

/// What was asked and not answered yet, in order; clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests(Arc<Mutex<VecDeque<Asked>>>);

impl Requests {
    pub(crate) fn lock(&self) -> MutexGuard<'_, VecDeque<Asked>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
