//! Early election: when the leader disconnects, followers wait only for its lease to expire.
//!
//! A process that exits closes its connections, so its followers notice immediately. No election can start before the lease
//! expires, but the randomized timeout after it only allows for a leader that may be late.
//!
//! Invariants
//! - This only starts pre-votes, which nodes that still hear the leader reject.
//! - A node does not campaign early if the leader still confirms its leadership (a restarted one does not), or if it has seen
//!   another term.
//! - Voters campaign one after another, highest id first, because that id's vote would win anyway.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::NodeId;
use tokio::sync::watch;

use crate::group::{Group, RaftGroup, read_core_state};
use crate::identity::NodeInfo;
use crate::runtime;
use crate::settings::GroupSettings;
use crate::transport::peers::{Peers, ReadKind};

/// How often and how many times the lowest voter of a new shard campaigns. The other initial members open theirs slightly later.
const FIRST_CAMPAIGNS_PER_HEARTBEAT: u32 = 4;
const FIRST_CAMPAIGNS_MAX: u32 = 32;
/// Voters are staggered by the heartbeat interval divided by this.
const SLOTS_PER_HEARTBEAT: u32 = 16;
/// The leader has the heartbeat interval divided by this to confirm its leadership. A starting process may listen but not respond
/// yet.
const CONFIRM_TIMEOUT_DIVISOR: u32 = 4;
/// Delays before the pre-vote is retried, as divisors of the heartbeat interval. A lease starts when the core processes the
/// leader's last message, which may be after the disconnect, so the first pre-vote can fail. Each attempt restarts openraft's
/// election timeout, so the last one is timed for about when that would have expired.
const RETRY_DIVISORS: [u32; 3] = [4, 2, 2];
const WITH_PRE_VOTE: bool = true;

/// A scheduled early election.
#[derive(Clone)]
pub(in crate::group) struct EarlyElection {
    /// The leader that disconnected.
    leader: NodeInfo,
    term: u64,
    /// Delay from the disconnect.
    wait: Duration,
}

impl Group {
    /// Called when a peer's heartbeat stream ends.
    pub(crate) fn peer_disconnected(&self, peer: NodeId) {
        let leadership = self.inner.leadership.borrow();
        let Some(leader) = leadership.leader.clone().filter(|leader| leader.node_id == peer) else { return };
        let (me, timing) = (self.node_id(), self.inner.settings.timing);
        let before_me = leadership.members.voters.iter().filter(|voter| voter.node_id > me && voter.node_id != peer);
        // The first voter also waits one slot, because the others may have heard the leader slightly later.
        let slots = before_me.fold(1, |slots, _| slots + 1);
        let wait = timing.election_max + timing.heartbeat / SLOTS_PER_HEARTBEAT * slots;
        self.inner.election.send_replace(Some(EarlyElection { leader, term: leadership.term, wait }));
    }

    /// Starts the first election of a new shard on its lowest voter, as soon as a majority responds. Returns once any term has begun,
    /// or after a few attempts, because every voter also campaigns at its election timeout.
    pub async fn campaign_after_bootstrap(&self) {
        let (raft, own, timing) = (&self.inner.raft, self.inner.peers.identity().node_id.0, self.inner.settings.timing);
        let campaign = async {
            for _ in 0..FIRST_CAMPAIGNS_MAX {
                let is_first = read_core_state(raft, move |state| {
                    state.vote_ref().leader_id.term == 0 && state.membership_state.effective().voter_ids().min() == Some(own)
                });
                if !is_first.await.unwrap_or(false) {
                    return;
                }
                // A stopped core is reported elsewhere.
                let _ = raft.trigger().elect(WITH_PRE_VOTE).await;
                runtime::sleep(timing.heartbeat / FIRST_CAMPAIGNS_PER_HEARTBEAT).await;
            }
        };
        self.runtime().scope(campaign).await;
    }
}

/// Runs each scheduled election unless a newer one replaces it, until the group is dropped.
pub(in crate::group) async fn run_early_elections(
    raft: RaftGroup,
    peers: Arc<Peers>,
    settings: GroupSettings,
    mut elections: watch::Receiver<Option<EarlyElection>>,
) {
    loop {
        let election = elections.borrow_and_update().clone();
        let running = async {
            if let Some(election) = election {
                election.run(&raft, &peers, &settings).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            changed = elections.changed() => if changed.is_err() { return },
            () = running => {}
        }
    }
}

impl EarlyElection {
    async fn run(self, raft: &RaftGroup, peers: &Peers, settings: &GroupSettings) {
        let retries = RETRY_DIVISORS.map(|part| settings.timing.heartbeat / part);
        for wait in std::iter::once(self.wait).chain(retries) {
            runtime::sleep(wait).await;
            if !self.is_vacant(raft, peers, settings).await {
                return;
            }
            // A stopped core is reported elsewhere.
            let _ = raft.trigger().elect(WITH_PRE_VOTE).await;
        }
    }

    /// Whether the leader fails to confirm its leadership, and no other term has started.
    async fn is_vacant(&self, raft: &RaftGroup, peers: &Peers, settings: &GroupSettings) -> bool {
        let time_max = settings.timing.heartbeat / CONFIRM_TIMEOUT_DIVISOR;
        if peers.read_index(&self.leader, settings.shard, ReadKind::Acknowledged, time_max).await.is_ok() {
            return false;
        }
        // Ask the core itself: its metrics omit a vote that is still being synced.
        let term = read_core_state(raft, |state| state.vote_ref().leader_id.term).await;
        term.is_ok_and(|term| term == self.term)
    }
}
