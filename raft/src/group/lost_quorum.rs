//! A leader that reaches no quorum falls silent for as long as an election takes.
//!
//! Whoever hears a leader votes for nobody else. Where links are cut only in part, a leader may reach too few followers to commit anything, and
//! keep from an election the very ones that are a quorum with the others: then nothing goes on although a connected quorum is there. Raft has such
//! a leader step down (Ongaro, "Consensus: Bridging Theory and Practice", section 6.2); openraft steps down only for somebody. So it says
//! nothing for a while, and goes on to lead if nobody was elected meanwhile.
//!
//! An answer that does not come is no sign of such links by itself: followers do not answer while a sync is overdue, and heartbeats are given up
//! when the next ones are due. An election would wait for the same disks and links. So the voters are asked who they are, which waits for no
//! disk, before the leader falls silent. One whose own links stay slow makes way all the same: see [`slow_links`]; and so does one
//! whose quorum comes and goes: see [`fickle`].
//!
//! Invariants
//! - Silence is of one term: whoever is elected again speaks at once.
//! - It ends when a quorum is back, unless that comes and goes: nobody but this leader may be able to lead it.
//! - Nothing is given up by it: what was proposed waits, until this leader commits it or the next one cuts it off.

mod fickle;
mod slow_links;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cairn_machine::{NodeId, ShardId};
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::RaftGroup;
use crate::identity::NodeInfo;
use crate::log_store::LogMeter;
use crate::peers::{Hello, Peers};
use crate::replicating::Replicating;
use crate::runtime::{self, NodeInstant};
use crate::settings::Timing;
use crate::status::{Leadership, is_majority};
use crate::type_config::Ballot;

/// A quorum that has answered nothing new for so many times the longest draw of an election is asked whether it is there.
const UNHEARD_ELECTIONS: u32 = 4;
/// One that is there and answers nothing new is believed in so many times while something waits for it, or it does not serve. Beyond that
/// those who hang, or have not opened the shard yet, may keep the others from a quorum without them.
const BELIEVED_MAX: u32 = 10;
/// So many times the longest draw a leader is silent: followers wait for its lease, which is as long, and for their draws; then they vote.
const SILENT_ELECTIONS: u32 = 3;
/// The time doubles so often at most: votes wait for disks, which may be slow.
const LONGER_MAX: u32 = 3;

/// Why a leader is silent.
#[derive(Clone, Copy)]
pub(super) enum Cause {
    LostQuorum,
    HungDisk,
    SlowLinks,
    FickleQuorum,
}

impl Cause {
    /// How often the time of a silence is doubled at least.
    fn longer_min(self) -> u32 {
        match self {
            Self::LostQuorum | Self::HungDisk | Self::FickleQuorum => 0,
            // What was said before still arrives for a while.
            Self::SlowLinks => 1,
        }
    }
}

/// Whether this node leads a shard and is silent.
#[derive(Default)]
pub(crate) struct Silence {
    /// For each cause the term in which it is, as each has an end of its own; 0: none.
    terms: [AtomicU64; 4],
    /// The last such term, and how often it was silent in it before.
    before: Mutex<(u64, u32)>,
}

impl Silence {
    /// Whether nothing is to be said under this ballot.
    pub fn covers(&self, ballot: &Ballot) -> bool {
        self.terms.iter().any(|term| term.load(Ordering::Relaxed) == ballot.leader_id.term)
    }

    /// Whether it is silent as its quorum is gone, whatever else is the matter.
    #[cfg(test)]
    pub fn is_for_lost_quorum(&self) -> bool {
        self.terms[Cause::LostQuorum as usize].load(Ordering::Relaxed) != 0
    }

    /// Says nothing in a term for as long as an election takes, or until `over`; for longer each time that nobody was elected meanwhile.
    pub(super) async fn fall(&self, cause: Cause, term: u64, election_max: Duration, over: impl Future<Output = ()>) {
        let times = {
            let mut before = self.before.lock().expect("no one panics while holding it");
            *before = if before.0 == term { (term, before.1 + 1) } else { (term, 0) };
            before.1.clamp(cause.longer_min(), LONGER_MAX)
        };
        let silent_in = &self.terms[cause as usize];
        silent_in.store(term, Ordering::Relaxed);
        tokio::select! {
            biased;
            () = over => {}
            () = runtime::sleep(election_max * (SILENT_ELECTIONS << times)) => {}
        }
        silent_in.store(0, Ordering::Relaxed);
    }
}

/// Watches over the quorum of one shard while this node leads it.
pub(super) struct QuorumWatch {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_end_of_one_silence_is_not_that_of_the_other() {
        let (silence, ballot, election_max) = (Silence::default(), Ballot::new_committed(7, 1), Duration::from_millis(240));
        let mut hung = Box::pin(silence.fall(Cause::HungDisk, 7, election_max, std::future::pending()));
        assert!(futures::poll!(&mut hung).is_pending());
        silence.fall(Cause::LostQuorum, 7, election_max, std::future::ready(())).await;
        assert!(silence.covers(&ballot), "the disk hangs on");
        hung.await;
        assert!(!silence.covers(&ballot));
    }
}
