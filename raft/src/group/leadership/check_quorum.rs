//! A leader that reaches no quorum falls silent for as long as an election takes.
//!
//! Whoever hears a leader votes for nobody else. Where links are cut only in part, a leader may reach too few followers to commit anything, and
//! keep from an election the very ones that are a quorum with the others: then nothing goes on although a connected quorum is there. Raft has such
//! a leader step down (Ongaro, "Consensus: Bridging Theory and Practice", section 6.2); openraft steps down only for somebody. So it says
//! nothing for a while, and goes on to lead if nobody was elected meanwhile.
//!
//! An answer that does not come is no sign of such links by itself: followers do not answer while a sync is overdue, and heartbeats are given up
//! when the next ones are due. An election would wait for the same disks and links. So the voters are asked who they are, which waits for no
//! disk, before the leader falls silent. One whose own links stay slow makes way all the same: see [`high_latency`]; and so does one
//! whose quorum comes and goes: see [`flapping`].
//!
//! Invariants
//! - Silence is of one term: whoever is elected again speaks at once.
//! - It ends when a quorum is back, unless that comes and goes: nobody but this leader may be able to lead it.
//! - Nothing is given up by it: what was proposed waits, until this leader commits it or the next one cuts it off.

mod flapping;
mod high_latency;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_machine::{NodeId, ShardId};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::group::RaftGroup;
use crate::identity::NodeInfo;
use crate::replication::state::Replicating;
use crate::replication::suspension::{Cause, SILENT_ELECTIONS};
use crate::runtime::{self, NodeInstant};
use crate::settings::Timing;
use crate::status::{Leadership, is_majority};
use crate::store::log_store::LogMeter;
use crate::transport::peers::{Hello, Peers};

/// A quorum that has answered nothing new for so many times the longest draw of an election is asked whether it is there.
const UNHEARD_ELECTIONS: u32 = 4;
/// One that is there and answers nothing new is believed in so many times while something waits for it, or it does not serve. Beyond that
/// those who hang, or have not opened the shard yet, may keep the others from a quorum without them.
const BELIEVED_MAX: u32 = 10;

/// Watches over the quorum of one shard while this node leads it.
pub(in crate::group) struct QuorumWatch {
    pub shard: ShardId,
    pub raft: RaftGroup,
    pub peers: Arc<Peers>,
    pub timing: Timing,
    pub leadership: watch::Receiver<Leadership>,
    pub replicating: Arc<Replicating>,
    pub meter: Arc<LogMeter>,
}

impl QuorumWatch {
    /// Runs until the group ends.
    pub async fn run(self, stop: CancellationToken) {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.watch() => {}
            () = self.watch_links() => {}
            () = self.watch_fickle() => {}
        }
    }

    async fn watch(&self) {
        let mut believed = 0;
        while let Some(term) = self.leading().await {
            let (alone, answered) = (self.is_alone(), self.answered());
            runtime::sleep(self.timing.election_max * UNHEARD_ELECTIONS).await;
            if alone || !self.is_unheard(term, answered) {
                believed = 0;
                continue;
            }
            let is_believed = believed < BELIEVED_MAX;
            if is_believed && self.is_quorum_there().await {
                // Without a lease no write comes into the log: so that nothing waits there does not say that nobody does.
                believed += u32::from(self.has_uncommitted() || !self.is_quorum_serving().await);
                continue;
            }
            // One that comes and goes is not believed in anew each time.
            if !is_believed {
                believed = 0;
            }
            if !self.is_unheard(term, answered) {
                continue;
            }
            tracing::warn!(term, "no quorum answers this leader: it is silent for a while, so that another one can be elected");
            self.replicating.silence.fall(Cause::LostQuorum, term, self.timing.election_max, self.quorum_back(is_believed)).await;
        }
    }

    /// Waits for a reason to speak again. A quorum that says all the time that it serves, and stores nothing, gives none.
    async fn quorum_back(&self, is_believed: bool) {
        if is_believed {
            self.until(|| self.is_quorum_there()).await;
        } else if !self.is_quorum_serving().await {
            self.until(|| self.is_quorum_serving()).await;
        } else {
            std::future::pending().await
        }
    }

    /// Waits until this node leads, and gives its term; none if the group ends before.
    async fn leading(&self) -> Option<u64> {
        self.leadership.clone().wait_for(|leadership| leadership.is_leader).await.ok().map(|leads| leads.term)
    }

    /// Asks after the quorum from time to time, until the answer is yes.
    async fn until<F: Future<Output = bool>>(&self, ask: impl Fn() -> F) {
        loop {
            runtime::sleep(self.timing.election_max).await;
            if ask().await {
                return;
            }
        }
    }

    /// Whether this node leads in the term still, and no quorum has answered anything newer.
    fn is_unheard(&self, term: u64, answered: Option<NodeInstant>) -> bool {
        self.answered() == answered && self.leads_in(term)
    }

    /// Whether a quorum says at once that it is there, whatever its disks do.
    async fn is_quorum_there(&self) -> bool {
        self.is_quorum(Some(self.me()), |others| self.peers.greet(others)).await
    }

    /// Whether a quorum says that it has the shard open, on disks that do not hang.
    async fn is_quorum_serving(&self) -> bool {
        let serving = async |others| self.peers.greet(others).await.into_iter().filter(|(_, hello)| hello.serves).collect();
        self.is_quorum(Some(self.me()), serving).await
    }

    /// Whether those of the other members that answer a greeting, and take part in this shard, are a quorum, with one more if that is given.
    /// The members are those that were greeted: who is taken in meanwhile was not asked.
    async fn is_quorum<F>(&self, with: Option<NodeId>, greet: impl FnOnce(Vec<NodeInfo>) -> F) -> bool
    where
        F: Future<Output = BTreeMap<NodeId, Hello>>,
    {
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        let others = members.nodes().map(|(_, node)| node.clone()).filter(|node| node.node_id != self.me()).collect();
        let sound = greet(others).await.into_iter().filter(|(_, hello)| hello.is_sound_in(self.shard));
        let nodes: BTreeSet<u64> = sound.map(|(node_id, _)| node_id).chain(with).map(|NodeId(id)| id).collect();
        members.get_joint_config().iter().all(|voters| is_majority(voters.intersection(&nodes).count(), voters.len()))
    }

    fn me(&self) -> NodeId {
        self.peers.identity().node_id
    }

    /// Whether something waits for a quorum.
    fn has_uncommitted(&self) -> bool {
        let metrics = self.raft.metrics().borrow_watched().clone();
        metrics.last_log_index > metrics.local_committed.map(|id| id.index)
    }

    /// Whether it leads without a lease.
    fn refuses_writes(&self, term: u64) -> bool {
        self.leads_in(term)
            && !self.is_alone()
            && self.answered().is_none_or(|answered| answered.elapsed() >= self.timing.election_max)
    }

    /// When the newest request was sent that a quorum has answered.
    fn answered(&self) -> Option<NodeInstant> {
        self.raft.metrics().borrow_watched().last_quorum_acked.map(|answered| *answered)
    }

    fn is_alone(&self) -> bool {
        !self.leadership.borrow().members.has_voters_besides(self.me())
    }

    fn leads_in(&self, term: u64) -> bool {
        let leadership = self.leadership.borrow();
        leadership.is_leader && leadership.term == term
    }
}
