//! State shared by all services of a node: its shards and limits, and the path by which reads reach a shard.

pub(crate) mod components;
pub(crate) mod coordinators;
pub(crate) mod dispatch;
pub(crate) mod log_holds;
mod shard;
pub(crate) mod status;
mod timings;
mod wait_reason;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use cairn_api::Freshness;
use cairn_api::readiness::NotReady;
use cairn_api::v1::{Failure, Reason};
use cairn_machine::{PersistenceId, ShardId, Slice};
use cairn_raft::{GroupStatus, Groups, Identity, NodeInfo, Peers};
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::access::{ConsoleKey, Gate};
use crate::error::rpc_error::{self, RETRY_LATER};
use crate::limits::Limits;
use crate::limits::disk_space::DiskState;
use crate::limits::stream_permits::{Permit, PermitPool};
use crate::network::CurrentPeerTls;
use crate::runtime::clock::ClusterClock;
use crate::settings::Settings;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::process::Process;
use crate::write::forwarding::Channels;
use log_holds::Holds;
use status::PeerHealth;

use shard::time_until;
pub(crate) use shard::{Awaits, Shard};
pub(crate) use wait_reason::WaitReason;

/// How long a node without a leader holds a request that any node could serve. It may be partitioned while the others could
/// respond.
const LEADERLESS_WAIT_MAX: Duration = Duration::from_secs(2);
/// A lagging replica that applies nothing for this long rejects requests that any node could serve.
const NO_PROGRESS_MAX: Duration = Duration::from_secs(2);

/// Filled once the node's shards are open. The peer port is served before that.
pub(crate) type CoreSlot = Arc<OnceLock<Weak<Core>>>;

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
    pub console_key: Option<ConsoleKey>,
    /// The address that the client port is bound to.
    pub listen_address: String,
    pub limits: Limits,
    /// For the ids of streamed snapshot saves.
    pub random: Mutex<StdRng>,
    pub metrics: Metrics,
    pub backup_holds: Holds,
    pub coordinators: coordinators::Mailbox,
    pub disk: watch::Receiver<DiskState>,
    pub peer_health: PeerHealth,
    pub readiness: watch::Receiver<Vec<NotReady>>,
    /// Set while a node that joins by discovery is not a voter yet.
    pub wait_reason: WaitReason,
    /// Set while the data directory may be that of another cluster than the listed peers'.
    pub doubt: WaitReason,
    /// Whether the doubt is because a listed peer belongs to another cluster.
    pub is_contested: AtomicBool,
    pub process: Arc<dyn Process>,
    pub clock: Arc<ClusterClock>,
    /// Cancelled when shutdown begins: the node is not ready and transfers leadership.
    pub draining: CancellationToken,
    /// Cancelled next: streams end.
    pub stopping: CancellationToken,
    pub started: Instant,
}

impl Core {
    /// The shard that owns a journal.
    pub(crate) fn shard_of(&self, persistence_id: &PersistenceId) -> &Shard {
        let shard = Slice::of(persistence_id).shard(self.settings.cluster.shard_count());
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

    /// Why the node serves no client, if its data directory is in doubt.
    pub(crate) fn unconfirmed_directory(&self) -> Option<NotReady> {
        self.doubt.current.borrow().clone().map(NotReady::UnconfirmedDirectory)
    }

    /// Fails while the data directory is in doubt.
    pub(crate) fn check_directory(&self) -> Result<(), Failure> {
        let refusal = |reason| Failure::new(Reason::Unavailable, format!("the node at {}: {reason}", self.own.client_address));
        self.unconfirmed_directory().map(refusal).map_or(Ok(()), Err)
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
        let contact =
            |deadline| async move { shard.group.lag(time_until(deadline)).await.map(drop).map_err(rpc_error::from_read_error) };
        self.as_member(shard, deadline, contact).await
    }

    /// Contacts a shard's leader for a client that could have picked any node. Fails early, so that the client tries another, if
    /// this node was removed, waits to join, has lost its leader, or is stuck behind it.
    async fn as_member<Contact: Future<Output = Result<(), Failure>>>(
        &self,
        shard: &Shard,
        deadline: Instant,
        contact: impl FnOnce(Instant) -> Contact,
    ) -> Result<(), Failure> {
        shard.check_is_replica()?;
        let deadline = if self.has_lost_leader(shard) { deadline.min(Instant::now() + LEADERLESS_WAIT_MAX) } else { deadline };
        let found_removed = async {
            loop {
                tokio::time::sleep(shard.group.unreachable_after()).await;
                if shard.is_removed().await {
                    break;
                }
            }
        };
        let why = tokio::select! {
            biased;
            seen = contact(deadline) => return seen,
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

    /// A permit for a stream that reads stored data from one shard.
    pub(crate) fn replay_permit(&self, shard: &Shard) -> Result<Permit, Failure> {
        self.permit(&self.limits.replays, std::slice::from_ref(shard), "replays")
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
        self.wait_for_number(self.waiting_read_permit(&self.limits.waiting_replays, shard)?, persistence_id, number, deadline)
            .await?;
        self.replay_permit(shard)
    }

    /// A replay permit for a listing, which reads all shards.
    pub(crate) fn list_request_permit(&self) -> Result<Permit, Failure> {
        self.permit(&self.limits.replays, &self.shards, "replays")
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
        self.permit(&self.limits.follows, std::slice::from_ref(shard), "subscriptions")
    }

    fn permit(&self, permits: &PermitPool, shards: &[Shard], what: &str) -> Result<Permit, Failure> {
        permits.take().ok_or_else(|| self.full(shards, what, RETRY_LATER))
    }
}
