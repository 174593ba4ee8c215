//! The handle through which a user's closure creates clients and injects faults.
//!
//! Invariants:
//! - Requests are executed between ticks, and have taken effect when the call returns.
//! - Each closure's clients and RNGs use their own random streams.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cairn_client::{Builder, Cairn, NodeId};
use tokio::sync::oneshot;

use crate::fault::{Cut, Fault, INDEFINITE, Who};
use crate::history;
use crate::machine::client_address;
use crate::network;
use crate::plan::Plan;
use crate::rng::SimRng;

/// Default deadline of a client call, including retries.
const DEADLINE: Duration = Duration::from_secs(30);
/// Default timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a machine keeps running before it loses its files. A stale copy of them is this old.
const BEFORE_LOSS: Duration = Duration::from_secs(1);

/// A handle to the simulated cluster. Clones refer to the same cluster.
///
/// A fault without a duration lasts until [`Cluster::heal`].
#[derive(Clone, Debug)]
pub struct Cluster {
    nodes: u64,
    /// The number of the closure that owns this handle, from 1.
    user_client: u16,
    requests: Requests,
    rng: Arc<Mutex<SimRng>>,
}

impl Cluster {
    pub(crate) fn new(plan: &Plan, user_client: u16, requests: Requests) -> Self {
        let rng = SimRng::new(plan.seed).stream(&format!("guest-{user_client}"));
        Self { nodes: plan.nodes, user_client, requests, rng: Arc::new(Mutex::new(rng)) }
    }

    /// Creates a client with its own connections.
    #[must_use]
    pub fn client(&self) -> Cairn {
        self.client_builder().build().expect("the addresses are well formed")
    }

    /// Returns a client builder that is configured for this cluster, so that you can change other settings.
    #[must_use]
    pub fn client_builder(&self) -> Builder {
        let addresses = (1..=self.nodes).map(client_address);
        let builder = Cairn::builder().endpoints(addresses).connector(network::connect).seed(self.lock_rng().any());
        builder.deadline(DEADLINE).attempt_timeout(ATTEMPT_TIMEOUT)
    }

    /// Returns an RNG for the closure's own random choices, derived from the run's seed. Each name yields an independent stream.
    #[must_use]
    pub fn rng(&self, name: &str) -> SimRng {
        self.lock_rng().stream(name)
    }

    /// Simulated time since the start of the run.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        history::now()
    }

    /// Waits until every node is ready and any rolling restart, file loss or membership change has finished.
    pub async fn ready(&self) {
        self.send(Request::Ready).await;
    }

    /// Returns the leader of a shard. Waits until there is one that is not partitioned, paused, stalled or stopping.
    pub async fn leader(&self, shard: u16) -> NodeId {
        NodeId(self.send(Request::Leader(shard)).await)
    }

    /// Disconnects this closure's host from all nodes until [`Cluster::heal`]. Use it to model a service instance that loses its
    /// network while others take over.
    pub async fn cut_off_here(&self) {
        self.cut_off_here_for(INDEFINITE).await;
    }

    /// Like [`Cluster::cut_off_here`], for the given duration.
    pub async fn cut_off_here_for(&self, lasts: Duration) {
        self.begin_for(Fault::ClientCutOff { client: self.user_client }, lasts).await;
    }

    /// Partitions the network around a node.
    pub async fn partition(&self, who: Who, cut: Cut) -> NodeId {
        self.begin(Fault::Partition { who, cut }).await
    }

    /// Kills a node. It stays down until [`Cluster::restart`] or [`Cluster::heal`].
    pub async fn crash(&self, who: Who) -> NodeId {
        self.begin(Fault::Crash { who, power_cut: false }).await
    }

    /// Like [`Cluster::crash`], but as a power failure: an arbitrary subset of the unsynced disk writes is lost.
    pub async fn cut_power(&self, who: Who) -> NodeId {
        self.begin(Fault::Crash { who, power_cut: true }).await
    }

    /// Starts a node that was killed or stopped. Has no effect on a running or paused node.
    ///
    /// # Panics
    /// If the node does not exist, unless a swarm removed it.
    pub async fn restart(&self, node: NodeId) {
        assert!(self.send(Request::Restart(node.0)).await != 0, "there is no node {node} to start");
    }

    /// Pauses a node, like `SIGSTOP`: its Raft groups and its disk make no progress, and its network traffic is held. It resumes
    /// at [`Cluster::heal`]. For a timed pause, use [`Cluster::begin_for`].
    pub async fn pause(&self, who: Who) -> NodeId {
        self.begin(Fault::Pause { who }).await
    }

    /// Slows a node's disk, so that an fsync takes up to `sync_max`.
    pub async fn slow_disk(&self, who: Who, sync_max: Duration) -> NodeId {
        self.begin(Fault::SlowDisk { who, sync_max }).await
    }

    /// Moves a node's wall clock by `micros` microseconds, which may be negative. The jump is permanent.
    pub async fn clock_jump(&self, who: Who, micros: i64) -> NodeId {
        self.begin(Fault::ClockJump { who, micros }).await
    }

    /// Injects any fault now, and returns the node that it affects or adds. If it affects several, returns one of them. If it
    /// concerns no node, returns the first member.
    ///
    /// # Panics
    /// - If the fault has no possible target: the node does not exist, the node to kill is already down, a link leads from a node
    ///   to itself, there are too few nodes for the partition, or there is no [spare node](crate::Simulation::spares) to add.
    /// - If it is a membership change or a file loss, and an earlier one has not finished.
    ///
    /// In a [swarm](crate::Simulation::swarm), random faults can cause these conditions. Use [`Self::try_begin_for`] there.
    pub async fn begin(&self, fault: Fault) -> NodeId {
        self.begin_for(fault, if matches!(fault, Fault::Loss { .. }) { BEFORE_LOSS } else { INDEFINITE }).await
    }

    /// Like [`Cluster::begin`], for the given duration.
    ///
    /// # Panics
    /// Under the same conditions as [`Cluster::begin`].
    pub async fn begin_for(&self, fault: Fault, lasts: Duration) -> NodeId {
        let hit = self.try_begin_for(fault, lasts).await;
        hit.unwrap_or_else(|| {
            panic!("cannot inject {fault:?}: it has no possible target, or a membership change or file loss is in progress")
        })
    }

    /// Like [`Cluster::begin_for`], but returns `None` and changes nothing where that would panic.
    pub async fn try_begin_for(&self, fault: Fault, lasts: Duration) -> Option<NodeId> {
        Some(self.send(Request::Begin { fault, lasts }).await).filter(|hit| *hit != 0).map(NodeId)
    }

    /// Ends all active faults: repairs links and disks, and restarts nodes that are down. Faults scheduled for later still occur.
    pub async fn heal(&self) {
        self.send(Request::Heal).await;
    }

    /// Like [`Cluster::heal`], and also cancels all future [random](crate::Simulation::swarm) faults. Use it before a check that
    /// needs an available cluster. The run fails if a [scripted](crate::Simulation::fault_at) fault is still pending.
    pub async fn heal_for_good(&self) {
        self.send(Request::HealForGood).await;
    }

    /// Waits until closures may start: the cluster is up, or the first faults are due.
    pub(crate) async fn await_start(&self) {
        self.send(Request::AwaitStart).await;
    }

    async fn send(&self, request: Request) -> u64 {
        let (response, receiver) = oneshot::channel();
        self.requests.lock().push_back(PendingRequest { request, response });
        receiver.await.expect("the simulator outlives its hosts")
    }

    fn lock_rng(&self) -> MutexGuard<'_, SimRng> {
        self.rng.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A request from a closure to the simulator.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    /// Injects a fault. The response is the affected node, or 0 if there was no target.
    Begin {
        fault: Fault,
        lasts: Duration,
    },
    /// Starts a node. The response is that node, or 0 if it does not exist.
    Restart(u64),
    Heal,
    /// Heals, and cancels all scheduled faults.
    HealForGood,
    /// Responds when every node is ready.
    Ready,
    /// Responds with the shard's leader as soon as there is one.
    Leader(u16),
    /// Responds when closures may start.
    AwaitStart,
}

/// A request and its response channel.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    pub request: Request,
    pub response: oneshot::Sender<u64>,
}

/// The queue of pending requests. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests(Arc<Mutex<VecDeque<PendingRequest>>>);

impl Requests {
    pub(crate) fn lock(&self) -> MutexGuard<'_, VecDeque<PendingRequest>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
