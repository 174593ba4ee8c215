//! Leader step-down under high latency: a leader whose quorum responds too late suspends, as it does when its quorum is lost.
//!
//! openraft accepts writes only within a lease, and a heartbeat times out when the next is due. Behind slower links a leader
//! rejects writes, while its followers keep hearing it and hold no election. They respond to probes and no entry waits to commit,
//! so the plain quorum check would trust them indefinitely.
//!
//! Invariants
//! - Links that this shard saturates itself, with entries or a checkpoint, never trigger this: the next leader would send the
//!   same data.
//! - Slow disks never trigger this, because latency is measured with a probe that needs no disk I/O.
//! - The leader suspends only if the other voters form a quorum. Any other quorum needs the same links.
//! - If all links are slow no election helps, so suspensions back off exponentially.

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;

use super::{Cause, QuorumWatch, UNACKED_ELECTIONS};
use crate::limits::transmission_time;
use crate::runtime::{self, NodeInstant};

/// Number of further samples, one lease apart, taken of a leader found without a lease.
const SAMPLES: u32 = 8;
/// Minimum number of those samples without a lease. An occasional lapse costs clients less than an election.
const LAPSED_SAMPLES_MIN: u32 = 2;
/// The pause after a suspension doubles at most this many times: to about 30 s by default.
const BACKOFF_DOUBLINGS_MAX: u32 = 5;

impl QuorumWatch {
    /// Runs until the group stops.
    pub(super) async fn watch_latency(&self) {
        let interval = self.timing.election_max * UNACKED_ELECTIONS;
        let (mut suspensions, mut watched_since) = (0, NodeInstant::now());
        while let Some(term) = self.leading().await {
            runtime::sleep(interval).await;
            if !self.lacks_lease(term) || !self.is_behind_slow_links(term).await {
                continue;
            }
            // Reset the backoff by time, not by term: if all links are slow, the nodes would lead in rotation.
            let is_new_incident = watched_since.elapsed() > interval * (2 << BACKOFF_DOUBLINGS_MAX);
            suspensions = if is_new_incident { 1 } else { BACKOFF_DOUBLINGS_MAX.min(suspensions + 1) };
            tracing::warn!(
                shard = %self.shard,
                term,
                heartbeat = ?self.timing.heartbeat,
                "this leader's quorum takes longer than a heartbeat interval to respond: suspending heartbeats so that a \
                 nearer leader can be elected"
            );
            let near = self.until(|| self.is_quorum_near());
            self.replication.suspension.suspend(Cause::HighLatency, term, self.timing.election_max, near).await;
            runtime::sleep(interval * (1 << suspensions)).await;
            watched_since = NodeInstant::now();
        }
    }

    /// Whether the leader keeps losing its lease while the other voters form a quorum and respond slowly.
    async fn is_behind_slow_links(&self, term: u64) -> bool {
        self.lease_lapses_on_idle_links(term).await
            && self.is_quorum(None, |others| self.peers.probe_all(others)).await
            && !self.is_quorum_near().await
            && self.leads_in(term)
    }

    /// Whether the lease lapses repeatedly in a period in which entries commit and are too few to saturate a link.
    async fn lease_lapses_on_idle_links(&self, term: u64) -> bool {
        let last = self.raft.metrics().borrow_watched().last_log_index;
        let (bytes_before, mut lapsed_samples) = (self.meter.bytes_total(), 0);
        for _ in 0..SAMPLES {
            runtime::sleep(self.timing.election_max).await;
            lapsed_samples += u32::from(self.lacks_lease(term));
        }
        let committed = self.raft.metrics().borrow_watched().local_committed.map(|id| id.index);
        let bytes = usize::try_from(self.meter.bytes_total().saturating_sub(bytes_before));
        lapsed_samples >= LAPSED_SAMPLES_MIN
            && committed >= last
            && bytes.is_ok_and(|bytes| transmission_time(bytes) < self.timing.election_max * SAMPLES)
            && !self.replication.receivers.is_transferring()
    }

    /// Whether a quorum responds to probes within a heartbeat interval, regardless of its disks.
    async fn is_quorum_near(&self) -> bool {
        self.is_quorum(Some(self.me()), |others| self.peers.probe_near(others, self.timing.heartbeat)).await
    }
}
