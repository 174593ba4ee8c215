//! A leader that has hung up is not waited for longer than its lease (decision 55).
//!
//! A process that ends closes its connections, and its followers know at once. No election can begin before its lease is over; the draw
//! behind that is patience with a leader that may only be late.
//!
//! Invariants
//! - It only begins pre-votes, which those refuse who still hear of the leader.
//! - Nobody stands early against a leader that says by then that it leads (one that was started again does not), nor who has seen another term since.
//! - Voters stand one after the other, the greatest id first, as its ballot would win anyway.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::NodeId;
use tokio::sync::watch;

use crate::group::{Group, RaftGroup};
use crate::identity::NodeInfo;
use crate::runtime;
use crate::settings::GroupSettings;
use crate::transport::peers::{Behind, Peers};

/// From one voter's turn to the next there is such a part of a heartbeat.
const TURNS_PER_HEARTBEAT: u32 = 16;
/// For such a part of a heartbeat the leader's last word is waited for: a process that starts may listen, and not answer yet.
const LAST_WORDS_PER_HEARTBEAT: u32 = 4;
/// A lease counts from when a core has dealt with the leader's last message, which may be after the connection's end: then a pre-vote is in vain.
/// It is tried again after such parts of a heartbeat. Each try begins openraft's own draw anew: so the last one comes about when that would have ended.
const AGAIN_PER_HEARTBEAT: [u32; 3] = [4, 2, 2];
const AFTER_A_PRE_VOTE: bool = true;

/// When this node is to stand for election.
#[derive(Clone)]
pub(in crate::group) struct Turn {
    /// Who has hung up.
    leader: NodeInfo,
    term: u64,
    /// From then on.
    wait: Duration,
}

impl Group {
    /// A peer's stream of heartbeats has ended.
    pub(crate) fn peer_has_hung_up(&self, peer: NodeId) {
        let leadership = self.inner.leadership.borrow();
        let Some(leader) = leadership.leader.clone().filter(|leader| leader.node_id == peer) else { return };
        let (me, timing) = (self.node_id(), self.inner.settings.timing);
        let before_me = leadership.members.voters.iter().filter(|voter| voter.node_id > me && voter.node_id != peer);
        // The first one waits a turn, too: the others may have heard of the leader a moment later.
        let turns = before_me.fold(1, |turns, _| turns + 1);
        let wait = timing.election_max + timing.heartbeat / TURNS_PER_HEARTBEAT * turns;
        self.inner.turn.send_replace(Some(Turn { leader, term: leadership.term, wait }));
    }
}

/// Takes each turn that no newer one replaces, until the group is dropped.
pub(in crate::group) async fn take_turns(
    raft: RaftGroup,
    peers: Arc<Peers>,
    settings: GroupSettings,
    mut turns: watch::Receiver<Option<Turn>>,
) {
    loop {
        let turn = turns.borrow_and_update().clone();
        let taken = async {
            if let Some(turn) = turn {
                turn.take(&raft, &peers, &settings).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            changed = turns.changed() => if changed.is_err() { return },
            () = taken => {}
        }
    }
}

impl Turn {
    async fn take(self, raft: &RaftGroup, peers: &Peers, settings: &GroupSettings) {
        let again = AGAIN_PER_HEARTBEAT.map(|part| settings.timing.heartbeat / part);
        for wait in std::iter::once(self.wait).chain(again) {
            runtime::sleep(wait).await;
            if !self.is_vacant(raft, peers, settings).await {
                return;
            }
            // That the core has stopped is told elsewhere.
            let _ = raft.trigger().elect(AFTER_A_PRE_VOTE).await;
        }
    }

    /// Whether the leader does not say that it leads, and no other term has begun.
    async fn is_vacant(&self, raft: &RaftGroup, peers: &Peers, settings: &GroupSettings) -> bool {
        let patience = settings.timing.heartbeat / LAST_WORDS_PER_HEARTBEAT;
        if peers.read_index(&self.leader, settings.shard, Behind::Acknowledged, patience).await.is_ok() {
            return false;
        }
        // Of the core itself: what it tells others lacks a vote while that is being synced.
        let term = raft.with_raft_state(|state| state.vote_ref().leader_id.term).await;
        term.is_ok_and(|term| term == self.term)
    }
}
