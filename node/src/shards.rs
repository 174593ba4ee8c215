//! What all services of a node share: its shards, what it admits, and how a command or a read reaches its shard.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_api::v1::{Failure, HighestResponse, Reason};
use cairn_api::{Freshness, HighestReply, ReadHighest};
use cairn_machine::{Command, Head, PersistenceId, Position, Refusal, Reply, SequenceNumber, ShardId, Slice, TooMany};
use cairn_raft::{Group, GroupStatus, Groups, Identity, NodeInfo, Peers};
use cairn_storage::ShardStore;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admission::{Admission, InFlight};
use crate::clock::Clock;
use crate::health::disk_space::DiskState;
use crate::proposer::{Proposer, Submission, Taken};
use crate::rpc_error::{self, RETRY_LATER, RETRY_SOON};
use crate::service::{Pipelined, Place, Places, Turns};
use crate::settings::Settings;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::process::Process;

/// A node that has lost its leader sends elsewhere who may ask any node after this time: it may be cut off, while the rest could answer.
const LEADERLESS_WAIT_MAX: Duration = Duration::from_secs(2);
/// A replica that is behind, and applies nothing for so long, sends elsewhere who may ask any node.
const STANDING_STILL_MAX: Duration = Duration::from_secs(2);

/// One shard on this node.
#[derive(Clone)]
pub(crate) struct Shard {
    pub id: ShardId,
    pub group: Group,
    pub proposer: Proposer,
}

/// Whom a read waits for. Those that are answered together wait for the same: a quorum may be gone, and one that confirms reads may commit nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Awaits {
    /// It may [wait for a number](Core::wait_for_number) all the same.
    Nobody,
    Quorum,
    /// That of the writes that the leader has taken in (decision 57).
    Commit,
}

impl From<Freshness> for Awaits {
    fn from(freshness: Freshness) -> Self {
        match freshness {
            Freshness::Local | Freshness::AtLeast(_) => Self::Nobody,
            Freshness::Strong => Self::Quorum,
        }
    }
}

impl From<&ReadHighest> for Awaits {
    fn from(read: &ReadHighest) -> Self {
        if read.settles { Self::Commit } else { read.freshness.into() }
    }
}

/// What all services of a node share.
pub(crate) struct Core {
    pub settings: Settings,
    pub identity: Identity,
    /// What the node says of itself: where it is now.
    pub own: NodeInfo,
    pub peers: Arc<Peers>,
    pub groups: Arc<Groups>,
    pub shards: Vec<Shard>,
    pub admission: Arc<Admission>,
    pub pipelined: Arc<Pipelined>,
    pub metrics: Metrics,
    pub replays: Places,
    /// For replays and recoveries within pipelines. They have places of their own, as they give way to nobody.
    pub short_reads: Places,
    /// For reads of the highest number that may wait for one.
    pub waiting_reads: Places,
    /// For those that wait for one before they take a place among the replays.
    pub waiting_replays: Places,
    pub follows: Places,
    pub turns: Turns,
    pub disk: watch::Receiver<DiskState>,
    pub readiness: watch::Receiver<Vec<NotReady>>,
    pub process: Arc<dyn Process>,
    pub clock: Arc<dyn Clock>,
    /// The node is about to stop: it is not ready, and hands leadership over.
    pub draining: CancellationToken,
    /// The node stops: streams end.
    pub stopping: CancellationToken,
    pub started: Instant,
}

impl Shard {
    /// The shard's tables on this node.
    pub(crate) fn tables(&self) -> &ShardStore {
        self.group.tables()
    }

    /// The newest position on this node.
    pub(crate) fn newest_position(&self) -> Position {
        *self.tables().newest_position().borrow()
    }

    /// What is known of a journal; the default for one that was never written.
    pub(crate) async fn head(&self, persistence_id: &PersistenceId) -> Result<Head, Failure> {
        let head = self.tables().head(persistence_id).await.map_err(|error| rpc_error::of_tables(&error))?;
        Ok(head.unwrap_or_default())
    }

    /// The answer to a read of the highest number, at a replica that is [fresh](Self::freshen) enough for it.
    pub(crate) async fn highest(&self, read: &ReadHighest) -> Result<HighestResponse, Failure> {
        Ok(HighestReply::from(&self.head(&read.persistence_id).await?).into())
    }

    /// Waits until this replica has what a read awaits.
    pub(crate) async fn freshen(&self, awaits: Awaits, deadline: Instant) -> Result<(), Failure> {
        match awaits {
            Awaits::Nobody => self.check_is_replica(),
            Awaits::Quorum => self.barrier(deadline).await,
            Awaits::Commit => self.group.settling_barrier(time_until(deadline)).await.map(|_| ()).map_err(rpc_error::of_read),
        }
    }

    /// Refuses where this node waits to be taken in: that it has nothing says nothing of any journal.
    pub(crate) fn check_is_replica(&self) -> Result<(), Failure> {
        if self.group.is_initialized() {
            return Ok(());
        }
        Err(Failure::new(Reason::Unavailable, format!("node {} is no member of shard {} yet", self.group.node_id(), self.id)))
    }

    /// Waits until this replica has applied everything that was acknowledged before the call.
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<(), Failure> {
        self.group.read_barrier(time_until(deadline)).await.map(|_| ()).map_err(rpc_error::of_read)
    }

    /// Whether this node was removed from the shard, by what it has applied or what the members say.
    pub(crate) async fn is_removed(&self) -> bool {
        self.group.was_removed() || self.group.ask_whether_removed().await
    }

    /// A journal's head, if it has reached a number here. An unsound replica refuses: its numbers may be of another history.
    pub(crate) async fn head_at_least(&self, persistence_id: &PersistenceId, number: u64) -> Result<Option<Head>, Failure> {
        self.group.check_sound_for_reads().map_err(rpc_error::of_read)?;
        Ok(Some(self.head(persistence_id).await?).filter(|head| head.highest.0 >= number))
    }

    async fn wait_for_number(&self, persistence_id: &PersistenceId, number: u64, deadline: Instant) -> Result<(), Failure> {
        self.check_is_replica()?;
        if self.head_at_least(persistence_id, number).await?.is_some() {
            return Ok(());
        }
        let mut subscription = self.tables().subscribe(persistence_id).await.map_err(|error| rpc_error::of_tables(&error))?;
        // At least 1: number 0 is reached by every journal.
        let below = SequenceNumber(number - 1);
        match tokio::time::timeout_at(deadline, subscription.wait_above(below)).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(rpc_error::stopping()),
            Err(_) => {
                Err(Failure::new(Reason::Behind, format!("the replica has not reached number {number} within the deadline")))
            }
        }
    }
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// Where commands come to a shard that this node leads.
pub(crate) struct Gate<'a> {
    core: &'a Core,
    shard: &'a Shard,
    /// Why it takes nothing that needs room on the disks.
    no_room: Option<Failure>,
}

impl Gate<'_> {
    /// Whether a command may be proposed: it is within its limits, and the disk and the shard have room for it. Deletions and claims need
    /// next to nothing and lead out of a full disk: for them there is always room.
    pub(crate) fn let_in(&self, command: &Command) -> Result<(), Failure> {
        // A command that is committed is applied: its limits are held here and never later.
        command.check()?;
        let grows = match command {
            Command::Write(write) => !write.atomic_writes.is_empty(),
            Command::SnapshotChunk(_) | Command::SaveSnapshot(_) => true,
            Command::Claim(_)
            | Command::WithdrawUpload(_)
            | Command::DeleteTo(_)
            | Command::DeleteSnapshot(_)
            | Command::DeleteSnapshots(_) => false,
        };
        if grows && let Some(failure) = &self.no_room {
            return Err(failure.clone());
        }
        // The rules would say so too, behind a log entry with all its bytes, at each try.
        if let Command::SnapshotChunk(chunk) = command
            && chunk.index == 0
            && !self.shard.tables().takes_upload(chunk.save_id, self.core.clock.now())
        {
            return Err(Refusal::TooMany { what: TooMany::Uploads }.into());
        }
        Ok(())
    }
}

impl Core {
    /// The shard that owns a journal.
    pub(crate) fn shard_of(&self, persistence_id: &PersistenceId) -> &Shard {
        let shard = Slice::of(persistence_id).shard(self.settings.cluster.shards);
        &self.shards[usize::from(shard.0)]
    }

    /// A shard by its number.
    pub(crate) fn shard(&self, shard: ShardId) -> Result<&Shard, Failure> {
        self.shards.get(usize::from(shard.0)).ok_or_else(|| {
            Failure::new(Reason::NotFound, format!("there is no shard {shard}: the cluster has {}", self.shards.len()))
        })
    }

    /// What this node knows of each shard, by their numbers.
    pub(crate) fn statuses(&self) -> Vec<GroupStatus> {
        self.shards.iter().map(|shard| shard.group.status()).collect()
    }

    /// An early no to commands for a shard: nothing here decides what the rules or the log will not decide again.
    pub(crate) fn may_propose(&self, shard: &Shard) -> Result<(), Failure> {
        if shard.group.is_leader() {
            return Ok(());
        }
        Err(match shard.group.leader_elsewhere() {
            None if self.stopping.is_cancelled() => rpc_error::stopping(),
            leader => rpc_error::not_leader(leader),
        })
    }

    /// Asks once, for commands that have come together, whether a shard takes any: a node that begins to lead between two of them, or gets
    /// room, would store the second without the first.
    pub(crate) fn gate<'a>(&'a self, shard: &'a Shard) -> Result<Gate<'a>, Failure> {
        // Before the disk is asked: a node that handed over from a full one is to name who leads now.
        self.may_propose(shard)?;
        let no_room = self.disk.borrow().refusal(&shard.group, self.identity.node_id).map(|failure| {
            let retry_after_millis = self.settings.disk.check_interval_ms;
            self.busy(std::slice::from_ref(shard), Failure { retry_after_millis, ..failure })
        });
        Ok(Gate { core: self, shard, no_room })
    }

    /// Takes commands to a shard in, if there is room for them to wait for their answer.
    pub(crate) fn admit(&self, shard: &Shard, commands: usize, bytes: usize) -> Result<Taken, Failure> {
        let Some(admitted) = self.admission.admit(commands, bytes) else {
            self.metrics.overloaded.inc_by(commands as u64);
            return Err(self.full(std::slice::from_ref(shard), "commands that wait for their answer", RETRY_SOON));
        };
        Ok(Taken { admitted, intake: shard.group.take_in() })
    }

    /// There is no room for what shards are asked for.
    fn full(&self, shards: &[Shard], what: &str, retry_after: Duration) -> Failure {
        self.busy(shards, Failure::overloaded(what, retry_after))
    }

    /// What a caller hears that is to come again. Where a shard has lost its leader, that is it: what keeps this node busy may wait for a
    /// disk that hangs, while another node leads and has room. Who is told to come again here would not look for it.
    fn busy(&self, shards: &[Shard], failure: Failure) -> Failure {
        if shards.iter().any(|shard| self.has_lost_leader(shard)) { rpc_error::not_leader(None) } else { failure }
    }

    /// Whether this node has found at its last look that no leader of a shard answers it, or that it follows none any more.
    fn has_lost_leader(&self, shard: &Shard) -> bool {
        self.is_not_ready(|reason| matches!(reason, NotReady::NoLeader(id) | NotReady::ReplicasDiffer(id) if *id == shard.id))
    }

    /// Whether it has found that it does not keep up with a shard.
    fn is_behind(&self, shard: &Shard) -> bool {
        self.is_not_ready(|reason| matches!(reason, NotReady::Lagging(id, _) | NotReady::Unreached(id) if *id == shard.id))
    }

    fn is_not_ready(&self, is_reason: impl Fn(&NotReady) -> bool) -> bool {
        self.readiness.borrow().iter().any(is_reason)
    }

    /// A [barrier](Shard::barrier) for what clients ask [of any node](Self::as_member).
    pub(crate) async fn barrier_of_member(&self, shard: &Shard, deadline: Instant) -> Result<(), Failure> {
        self.as_member(shard, deadline, |deadline| shard.barrier(deadline)).await
    }

    /// The same without catching up: it only makes sure that the leader which this node knows has a quorum.
    pub(crate) async fn confirm_leader(&self, shard: &Shard, deadline: Instant) -> Result<(), Failure> {
        let ask = |deadline| async move { shard.group.lag(time_until(deadline)).await.map(drop).map_err(rpc_error::of_read) };
        self.as_member(shard, deadline, ask).await
    }

    /// Asks a shard's leader for a client that has taken any node that it knows. One that was removed, waits to be taken in, has lost its leader
    /// or stands still behind it, comes to no commit: it says so soon, and another is asked.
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
            () = self.found_standing_still(shard) => "stands still behind what is committed in",
        };
        Err(Failure::new(Reason::Unavailable, format!("node {} {why} shard {}", self.identity.node_id, shard.id)))
    }

    /// Ends when this node knows that it does not keep up with a shard, and has applied nothing of it for a while. One that is on its way is
    /// waited for: asked anew it would have further to go.
    async fn found_standing_still(&self, shard: &Shard) {
        loop {
            let applied = shard.tables().applied();
            tokio::time::sleep(STANDING_STILL_MAX).await;
            if shard.tables().applied() == applied && self.is_behind(shard) {
                return;
            }
        }
    }

    /// What clients wait for, or read, at this moment.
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

    /// Proposes one command and waits for its reply.
    pub(crate) async fn command(&self, command: Command, deadline: Instant) -> Result<Reply, Failure> {
        let shard = self.shard_of(command.persistence_id());
        self.gate(shard)?.let_in(&command)?;
        let bytes = command.encoded_len();
        let (submission, answer) = Submission::of_one(command, bytes, self.admit(shard, 1, bytes)?);
        shard.proposer.submit(submission);
        match tokio::time::timeout_at(deadline, answer).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => Err(Failure::unknown("the node is stopping")),
            Err(_) => Err(Failure::unknown("the command has no reply within its deadline")),
        }
    }

    /// A place among the streams that read stored data, for one that reads a shard.
    pub(crate) fn replay_place(&self, shard: &Shard) -> Result<Place, Failure> {
        self.place(&self.replays, std::slice::from_ref(shard), "replays")
    }

    /// The same once this replica is as fresh as a read of one journal asks. One that waits for a number, which may never come, waits without it.
    pub(crate) async fn fresh_replay_place(
        &self,
        persistence_id: &PersistenceId,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<Place, Failure> {
        let shard = self.shard_of(persistence_id);
        let Freshness::AtLeast(number) = freshness else {
            let place = self.replay_place(shard)?;
            return shard.freshen(freshness.into(), deadline).await.map(|()| place);
        };
        self.wait_for_number(self.waiting_read_place(&self.waiting_replays, shard)?, persistence_id, number, deadline).await?;
        self.replay_place(shard)
    }

    /// The same for a listing, which reads all shards.
    pub(crate) fn listing_place(&self) -> Result<Place, Failure> {
        self.place(&self.replays, &self.shards, "replays")
    }

    /// A place among the reads that may wait for a number, of one pipeline or of all, for one in a shard.
    pub(crate) fn waiting_read_place(&self, places: &Places, shard: &Shard) -> Result<Place, Failure> {
        self.place(places, std::slice::from_ref(shard), "reads that wait for a number")
    }

    /// Waits until a journal has reached a number on this replica. That may never come: so it needs a [place](Self::waiting_read_place), and
    /// ends with the node.
    pub(crate) async fn wait_for_number(
        &self,
        _place: Place,
        persistence_id: &PersistenceId,
        number: u64,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let reached = self.shard_of(persistence_id).wait_for_number(persistence_id, number, deadline);
        self.stopping.run_until_cancelled(reached).await.ok_or_else(rpc_error::stopping)?
    }

    /// A place among the streams that follow, for one that follows a shard or a journal in it.
    pub(crate) fn follow_place(&self, shard: &Shard) -> Result<Place, Failure> {
        self.place(&self.follows, std::slice::from_ref(shard), "follows")
    }

    fn place(&self, places: &Places, shards: &[Shard], what: &str) -> Result<Place, Failure> {
        places.take().ok_or_else(|| self.full(shards, what, RETRY_LATER))
    }
}
