//! A leader whose quorum answers too late falls silent, as one does whose quorum is gone.
//!
//! openraft takes writes only within a lease, and a heartbeat is given up when the next one is due. Behind links that take longer than that a
//! leader refuses writes, while its followers hear it all the time and elect nobody. They say that they are there, and nothing waits for
//! them, so it looks like a quorum that is believed in for good (decision 32).
//!
//! Invariants
//! - Links that this shard may fill itself, with entries or a checkpoint, are no reason: the next one would have to send the same.
//! - Nor are slow disks: the links are timed by a question that waits for none.
//! - It makes way only for a quorum that does without it: any other one needs the same links.
//! - Where all links are slow no election helps, and it is tried more and more seldom.

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use super::{Cause, QuorumWatch, UNHEARD_ELECTIONS};
use crate::limits::travel_time;
use crate::runtime::{self, NodeInstant};

/// A leader that was seen to refuse writes is looked at so many more times, a lease apart.
const LOOKS: u32 = 8;
/// At so many of them it must refuse writes again: a lease that lapses now and then costs clients less than an election.
const REFUSING_LOOKS_MIN: u32 = 2;
/// The pause after a silence doubles so often at most: to half a minute, by default.
const SELDOMER_MAX: u32 = 5;

impl QuorumWatch {
    /// Runs until the group ends.
    pub(super) async fn watch_links(&self) {
        let interval = self.timing.election_max * UNHEARD_ELECTIONS;
        let (mut silences, mut watched_since) = (0, NodeInstant::now());
        while let Some(term) = self.leading().await {
            runtime::sleep(interval).await;
            if !self.refuses_writes(term) || !self.is_behind_slow_links(term).await {
                continue;
            }
            // By time and not by term: where all links are slow, nodes would take turns to lead.
            let is_new_trouble = watched_since.elapsed() > interval * (2 << SELDOMER_MAX);
            silences = if is_new_trouble { 1 } else { SELDOMER_MAX.min(silences + 1) };
            tracing::warn!(
                term,
                heartbeat = ?self.timing.heartbeat,
                "a quorum takes longer than a heartbeat to answer this leader: it is silent for a while, so that a nearer one can be elected"
            );
            let near = self.until(|| self.is_quorum_near());
            self.replicating.silence.fall(Cause::SlowLinks, term, self.timing.election_max, near).await;
            runtime::sleep(interval * (1 << silences)).await;
            watched_since = NodeInstant::now();
        }
    }

    /// Whether it goes on to refuse writes, beside others that are a quorum without it and slow to say so.
    async fn is_behind_slow_links(&self, term: u64) -> bool {
        self.refuses_on_free_links(term).await
            && self.is_quorum(None, |others| self.peers.greet(others)).await
            && !self.is_quorum_near().await
            && self.leads_in(term)
    }

    /// Whether it refuses writes again and again in a time in which its entries come through, and are too few to fill a link.
    async fn refuses_on_free_links(&self, term: u64) -> bool {
        let last = self.raft.metrics().borrow_watched().last_log_index;
        let (bytes_before, mut refusing_looks) = (self.meter.bytes_total(), 0);
        for _ in 0..LOOKS {
            runtime::sleep(self.timing.election_max).await;
            refusing_looks += u32::from(self.refuses_writes(term));
        }
        let committed = self.raft.metrics().borrow_watched().local_committed.map(|id| id.index);
        let bytes = usize::try_from(self.meter.bytes_total().saturating_sub(bytes_before));
        refusing_looks >= REFUSING_LOOKS_MIN
            && committed >= last
            && bytes.is_ok_and(|bytes| travel_time(bytes) < self.timing.election_max * LOOKS)
            && !self.replicating.receivers.are_sent_checkpoints()
    }

    /// Whether a quorum answers within a heartbeat, whatever its disks do.
    async fn is_quorum_near(&self) -> bool {
        self.is_quorum(Some(self.me()), |others| self.peers.greet_near(others, self.timing.heartbeat)).await
    }
}
