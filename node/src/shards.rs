//! State shared by all services of a node: its shards and limits, and the path by which reads reach a shard.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_api::v1::{Failure, HighestResponse, Reason};
use cairn_api::{Freshness, HighestReply, ReadHighest};
use cairn_machine::{Head, PersistenceId, Position, SequenceNumber, ShardId, Slice};
use cairn_raft::{Group, GroupStatus, Groups, Identity, NodeInfo, Peers};
use cairn_storage::ShardStore;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::Gate;
use crate::admission::pipeline_window::Pipelined;
use crate::admission::read_budget::ReadBudgets;
use crate::admission::stream_permits::{Permit, PermitPool};
use crate::admission::{Admission, InFlight};
use crate::backup::BackupReplica;
use crate::backup::holds::Holds;
use crate::clock::ClusterClock;
use crate::discovery::joining::WaitReason;
use crate::forwarding::{Channels, Relay, Routing};
use crate::health::disk_space::DiskState;
use crate::health::peers::PeerHealth;
use crate::memory::Budget;
use crate::network::CurrentPeerTls;
use crate::proposer::Proposer;
use crate::purge::Purges;
use crate::rpc_error::{self, RETRY_LATER};
use crate::settings::Settings;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::process::Process;

/// How long a node without a leader holds a request that any node could serve. It may be partitioned while the others could
/// respond.
const LEADERLESS_WAIT_MAX: Duration = Duration::from_secs(2);
/// A lagging replica that applies nothing for this long rejects requests that any node could serve.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(2);

/// One shard on this node.
#[derive(Clone)]
pub(crate) struct Shard {
    pub id: ShardId,
    pub group: Group,
    pub proposer: Proposer,
    pub relay: Arc<dyn Relay>,
    pub backup: Arc<dyn BackupReplica>,
}

/// What a read waits for. Only reads that wait for the same thing are batched: the quorum may be gone, and a quorum that confirms
/// reads may still be unable to commit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Awaits {
    /// Nothing, although it may still [wait for a sequence number](Core::wait_for_number).
    Nothing,
    Quorum,
    /// The outcome of all writes that the leader has already admitted.
    Commit,
}

impl From<Freshness> for Awaits {
    fn from(freshness: Freshness) -> Self {
        match freshness {
            Freshness::Local | Freshness::AtLeast(_) => Self::Nothing,
            Freshness::Strong => Self::Quorum,
        }
    }
}

impl From<&ReadHighest> for Awaits {
    fn from(read: &ReadHighest) -> Self {
        if read.settles { Self::Commit } else { read.freshness.into() }
    }
}

/// State shared by all services of a node.
pub(crate) struct Core {
    pub settings: Settings,
    pub identity: Identity,
    /// This node with its currently configured addresses.
    pub own: NodeInfo,
    pub peers: Arc<Peers>,
    /// `None` without a cluster secret.
    pub peer_tls: Option<CurrentPeerTls>,
    pub forwarding: Arc<Channels>,
    pub groups: Arc<Groups>,
    pub shards: Vec<Shard>,
    /// `None` without access control.
    pub gate: Option<Arc<Gate>>,
    /// `None` unless the console asks for it.
    pub console_key: Option<crate::console::Key>,
    /// The address that the client port is bound to.
    pub listen_address: String,
    pub admission: Arc<Admission>,
    pub memory: Arc<Budget>,
    /// For the ids of streamed snapshot saves.
    pub random: Mutex<StdRng>,
    pub pipelined: Arc<Pipelined>,
    pub metrics: Metrics,
    pub replays: PermitPool,
    /// For inline reads. A separate pool, because they cannot be evicted.
    pub short_reads: PermitPool,
    /// For highest-sequence-number reads that wait for a sequence number.
    pub waiting_reads: PermitPool,
    /// For reads that wait for a sequence number before they take a replay permit.
    pub waiting_replays: PermitPool,
    pub follows: PermitPool,
    pub bases: PermitPool,
    pub backup_holds: Holds,
    pub purges: Purges,
    pub read_budgets: ReadBudgets,
    pub disk: watch::Receiver<DiskState>,
    pub peer_health: PeerHealth,
    pub readiness: watch::Receiver<Vec<NotReady>>,
    /// Set while a node that joins by discovery is not a voter yet.
    pub wait_reason: WaitReason,
    pub process: Arc<dyn Process>,
    pub clock: Arc<ClusterClock>,
    /// Cancelled when shutdown begins: the node is not ready and transfers leadership.
    pub draining: CancellationToken,
    /// Cancelled next: streams end.
    pub stopping: CancellationToken,
    pub started: Instant,
}

impl Shard {
    /// The shard's state store on this node.
    pub(crate) fn store(&self) -> &ShardStore {
        self.group.store()
    }

    /// The newest position on this node.
    pub(crate) fn newest_position(&self) -> Position {
        *self.store().newest_position().borrow()
    }

    /// A journal's head, or the default if it was never written.
    pub(crate) async fn head(&self, persistence_id: &PersistenceId) -> Result<Head, Failure> {
        let head = self.store().head(persistence_id).await.map_err(|error| rpc_error::from_store_error(&error))?;
        Ok(head.unwrap_or_default())
    }

    /// Reads the highest sequence number. Call [`Self::freshen`] first.
    pub(crate) async fn highest(&self, read: &ReadHighest) -> Result<HighestResponse, Failure> {
        Ok(HighestReply::from(&self.head(&read.persistence_id).await?).into())
    }

    /// Waits until this replica is fresh enough for a read.
    pub(crate) async fn freshen(&self, awaits: Awaits, deadline: Instant) -> Result<(), Failure> {
        match awaits {
            Awaits::Nothing => self.check_is_replica(),
            Awaits::Quorum => self.barrier(deadline).await,
            Awaits::Commit => {
                self.group.settling_barrier(time_until(deadline)).await.map(|_| ()).map_err(rpc_error::from_read_error)
            }
        }
    }

    /// Like [`Self::freshen`]. A read that waits for commits also waits for the commands that this node is still forwarding.
    pub(crate) async fn freshen_after_commands(
        &self,
        awaits: Awaits,
        routing: Routing,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if awaits == Awaits::Commit && routing == Routing::Forward {
            let late = |_| Failure::new(Reason::Unavailable, "timed out waiting for forwarded commands to reach the leader");
            tokio::time::timeout_at(deadline, self.relay.flush()).await.map_err(late)??;
        }
        self.freshen(awaits, deadline).await
    }

    /// Fails while this node waits to join the shard, because its empty state says nothing about any journal.
    pub(crate) fn check_is_replica(&self) -> Result<(), Failure> {
        if self.group.is_initialized() {
            return Ok(());
        }
        Err(Failure::new(Reason::Unavailable, format!("node {} is not a member of shard {} yet", self.group.node_id(), self.id)))
    }

    /// Waits until this replica has applied everything that was acknowledged before the call.
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<(), Failure> {
        self.group.read_barrier(time_until(deadline)).await.map(|_| ()).map_err(rpc_error::from_read_error)
    }

    /// Whether this node was removed from the shard, according to its own log or the members.
    pub(crate) async fn is_removed(&self) -> bool {
        self.group.was_removed() || self.group.ask_whether_removed().await
    }

    /// A journal's head, if it has reached sequence number `number` here. Fails on an inconsistent replica, whose numbers may
    /// belong to another history.
    pub(crate) async fn head_at_least(&self, persistence_id: &PersistenceId, number: u64) -> Result<Option<Head>, Failure> {
        self.group.check_sound_for_reads().map_err(rpc_error::from_read_error)?;
        Ok(Some(self.head(persistence_id).await?).filter(|head| head.highest.0 >= number))
    }

    async fn wait_for_number(&self, persistence_id: &PersistenceId, number: u64, deadline: Instant) -> Result<(), Failure> {
        self.check_is_replica()?;
        if self.head_at_least(persistence_id, number).await?.is_some() {
            return Ok(());
        }
        let mut subscription =
            self.store().subscribe(persistence_id).await.map_err(|error| rpc_error::from_store_error(&error))?;
        // `number` is at least 1 here, because every journal has reached 0.
        let below = SequenceNumber(number - 1);
        match tokio::time::timeout_at(deadline, subscription.wait_above(below)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(rpc_error::stopping()),
            Err(_) => Err(Failure::new(
                Reason::Behind,
                format!("the replica did not reach sequence number {number} within the deadline"),
            )),
        }
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

impl Core {
    /// The shard that owns a journal.
    pub(crate) fn shard_of(&self, persistence_id: &PersistenceId) -> &Shard {
        let shard = Slice::of(persistence_id).shard(self.settings.cluster.shards);
        &self.shards[usize::from(shard.0)]
    }

    /// A shard by id.
    pub(crate) fn shard(&self, shard: ShardId) -> Result<&Shard, Failure> {
        self.shard_numbered(shard.0.into())
    }

    /// A shard by its number in a request.
    pub(crate) fn shard_numbered(&self, shard: u32) -> Result<&Shard, Failure> {
        self.shards.get(shard as usize).ok_or_else(|| {
            Failure::new(Reason::NotFound, format!("there is no shard {shard}: the cluster has {}", self.shards.len()))
        })
    }

    /// This node's view of each shard, in id order.
    pub(crate) fn statuses(&self) -> Vec<GroupStatus> {
        self.shards.iter().map(|shard| shard.group.status()).collect()
    }

    /// The error for a limit that has been reached.
    pub(crate) fn full(&self, shards: &[Shard], what: &str, retry_after: Duration) -> Failure {
        self.busy(shards, Failure::overloaded(what, retry_after))
    }

    /// Returns the retryable `failure`, or "no leader" if one of the shards has lost its leader. This node may be busy because
    /// its disk is stalled while another node leads, and a client that is asked to retry here would not look for it.
    pub(crate) fn busy(&self, shards: &[Shard], failure: Failure) -> Failure {
        if shards.iter().any(|shard| self.has_lost_leader(shard)) { rpc_error::not_leader(None) } else { failure }
    }

    /// Whether the last health check found no responding leader for the shard, or that this replica has diverged.
    fn has_lost_leader(&self, shard: &Shard) -> bool {
        self.is_not_ready(|reason| matches!(reason, NotReady::NoLeader(id) | NotReady::ReplicasDiffer(id) if *id == shard.id))
    }

    /// Whether the last health check found this replica lagging or unreached.
    fn is_behind(&self, shard: &Shard) -> bool {
        self.is_not_ready(|reason| matches!(reason, NotReady::Lagging(id, _) | NotReady::Unreached(id) if *id == shard.id))
    }

    fn is_not_ready(&self, is_reason: impl Fn(&NotReady) -> bool) -> bool {
        self.readiness.borrow().iter().any(is_reason)
    }

    /// A [barrier](Shard::barrier) for requests that [any node can serve](Self::as_member).
    pub(crate) async fn barrier_of_member(&self, shard: &Shard, deadline: Instant) -> Result<(), Failure> {
        self.as_member(shard, deadline, |deadline| shard.barrier(deadline)).await
    }

    /// Confirms that the known leader has a quorum, without catching up.
    pub(crate) async fn confirm_leader(&self, shard: &Shard, deadline: Instant) -> Result<(), Failure> {
        let ask =
            |deadline| async move { shard.group.lag(time_until(deadline)).await.map(drop).map_err(rpc_error::from_read_error) };
        self.as_member(shard, deadline, ask).await
    }

    /// Contacts a shard's leader for a client that could have picked any node. Fails early, so that the client tries another, if
    /// this node was removed, waits to join, has lost its leader, or is stuck behind it.
    async fn as_member<Asked: Future<Output = Result<(), Failure>>>(
        &self,
        shard: &Shard,
        deadline: Instant,
        ask: impl FnOnce(Instant) -> Asked,
    ) -> Result<(), Failure> {
        shard.check_is_replica()?;
        let deadline = if self.has_lost_leader(shard) { deadline.min(Instant::now() + LEADERLESS_WAIT_MAX) } else { deadline };
        let found_removed = async {
            loop {
                tokio::time::sleep(shard.group.silent_max()).await;
                if shard.is_removed().await {
                    break;
                }
            }
        };
        let why = tokio::select! {
            biased;
            seen = ask(deadline) => return seen,
            () = found_removed => "was removed from",
            () = self.detect_no_progress(shard) => "is behind and making no progress in",
        };
        Err(Failure::new(Reason::Unavailable, format!("node {} {why} shard {}", self.identity.node_id, shard.id)))
    }

    /// Resolves once this replica is lagging and has applied nothing for [`NO_PROGRESS_MAX`]. A replica that makes progress is
    /// waited for, because a retry would only have a later index to reach.
    async fn detect_no_progress(&self, shard: &Shard) {
        loop {
            let applied = shard.store().applied();
            tokio::time::sleep(NO_PROGRESS_MAX).await;
            if shard.store().applied() == applied && self.is_behind(shard) {
                return;
            }
        }
    }

    /// The client work currently in progress.
    pub(crate) fn in_flight(&self) -> InFlight {
        let limits = &self.settings.limits;
        InFlight {
            commands: self.admission.commands(),
            command_bytes: self.admission.bytes(),
            replays: limits.replays_max - self.replays.free(),
            short_reads: limits.replays_max - self.short_reads.free(),
            follows: limits.follows_max - self.follows.free(),
        }
    }

    /// A permit for a stream that reads stored data from one shard.
    pub(crate) fn replay_permit(&self, shard: &Shard) -> Result<Permit, Failure> {
        self.permit(&self.replays, std::slice::from_ref(shard), "replays")
    }

    /// Takes a replay permit and waits for the requested freshness. A wait for a sequence number may never end, so it happens
    /// before the permit is taken.
    pub(crate) async fn fresh_replay_permit(
        &self,
        persistence_id: &PersistenceId,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<Permit, Failure> {
        let shard = self.shard_of(persistence_id);
        let Freshness::AtLeast(number) = freshness else {
            let permit = self.replay_permit(shard)?;
            return shard.freshen(freshness.into(), deadline).await.map(|()| permit);
        };
        self.wait_for_number(self.waiting_read_permit(&self.waiting_replays, shard)?, persistence_id, number, deadline).await?;
        self.replay_permit(shard)
    }

    /// A replay permit for a listing, which reads all shards.
    pub(crate) fn list_request_permit(&self) -> Result<Permit, Failure> {
        self.permit(&self.replays, &self.shards, "replays")
    }

    /// A permit from `permits` (a pipeline's or the node's) for a read that may wait for a sequence number.
    pub(crate) fn waiting_read_permit(&self, permits: &PermitPool, shard: &Shard) -> Result<Permit, Failure> {
        self.permit(permits, std::slice::from_ref(shard), "reads waiting for a sequence number")
    }

    /// Waits until a journal has reached a sequence number on this replica. That may never happen, so the wait needs a
    /// [permit](Self::waiting_read_permit) and ends at shutdown.
    pub(crate) async fn wait_for_number(
        &self,
        _permit: Permit,
        persistence_id: &PersistenceId,
        number: u64,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let reached = self.shard_of(persistence_id).wait_for_number(persistence_id, number, deadline);
        self.stopping.run_until_cancelled(reached).await.ok_or_else(rpc_error::stopping)?
    }

    /// A permit for a subscription to a shard or one of its journals.
    pub(crate) fn follow_permit(&self, shard: &Shard) -> Result<Permit, Failure> {
        self.permit(&self.follows, std::slice::from_ref(shard), "subscriptions")
    }

    fn permit(&self, permits: &PermitPool, shards: &[Shard], what: &str) -> Result<Permit, Failure> {
        permits.take().ok_or_else(|| self.full(shards, what, RETRY_LATER))
    }
}
