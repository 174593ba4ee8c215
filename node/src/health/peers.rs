//! Peer monitor: probes every other member, and reports whether it responds and how far its clock is from this node's.
//!
//! Raft sends nothing between two followers, and an idle shard shows no lag for a dead one. Clock offsets are estimated with
//! Cristian's algorithm. They feed logs, metrics and the status. The same responses keep the [cluster's
//! time](crate::runtime::clock::ClusterClock).

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_api::{CLOCK_SKEW_MAX, v1};
use cairn_machine::{NodeId, Timestamp};
use cairn_raft::{NodeInfo, Pinger};
use futures::future::join_all;
use tokio::time::{Instant, MissedTickBehavior};

use super::change_log::{ChangeLog, Line};
use crate::core::Core;
use crate::core::status::clock_skew_micros;
use crate::runtime::clock::Certainty;

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of extra probes while two clocks disagree, so that a third decides as soon as its node is up.
const DISPUTE_INTERVAL: Duration = Duration::from_millis(100);
/// Probe timeout, unless Raft's election timeout is longer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Consecutive failures after which a peer is unreachable. A count, not a time, so that a pause of this node blames no peer.
const FAILURES_MAX: u32 = 3;
/// A slower probe does not measure the clock, because the error is up to half the round trip.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// Probes the members until the node stops.
pub(crate) async fn monitor(core: Arc<Core>) {
    let mut peers = BTreeMap::<NodeId, (Pinger, Peer)>::new();
    let mut rounds = tokio::time::interval(PROBE_INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut members = BTreeMap::new();
    loop {
        tokio::select! {
            biased;
            _ = rounds.tick() => {}
            never = seek_third_clock(&core, &members, &mut peers) => match never {},
        }
        members = other_members(&core);
        if members.is_empty() {
            core.clock.forget_peers();
        }
        for (gone, _) in peers.iter().filter(|(id, _)| !members.contains_key(id)) {
            core.metrics.forget_peer(*gone);
        }
        peers.retain(|id, _| members.contains_key(id));
        for id in members.keys() {
            peers.entry(*id).or_insert_with(|| (Pinger::new(Arc::clone(&core.peers)), Peer::new()));
        }
        join_all(peers.iter_mut().map(|(id, (pinger, peer))| probe(&core, &members[id], pinger, peer))).await;
        let statuses: Vec<_> = peers.iter().filter_map(|(id, (_, peer))| peer.status(*id)).collect();
        core.metrics.peers(&statuses, clock_skew_micros(&statuses));
        *core.peer_health.0.lock().expect("lock is not poisoned") = statuses;
    }
}

/// Probes for clocks only. Failures do not count, or a peer would be unreachable sooner than usual.
async fn seek_third_clock(
    core: &Core,
    members: &BTreeMap<NodeId, NodeInfo>,
    peers: &mut BTreeMap<NodeId, (Pinger, Peer)>,
) -> Infallible {
    while members.len() > 1 && core.clock.certainty() != Certainty::Confirmed {
        tokio::time::sleep(DISPUTE_INTERVAL).await;
        if matches!(core.clock.certainty(), Certainty::Disputed { .. }) {
            join_all(peers.iter_mut().map(|(id, (pinger, _))| pinger.ping(&members[id], PROBE_TIMEOUT))).await;
        }
    }
    std::future::pending().await
}

/// The other members of any shard. A removed node has none, although its last membership lists them.
fn other_members(core: &Core) -> BTreeMap<NodeId, NodeInfo> {
    if core.readiness.borrow().contains(&NotReady::Removed) {
        return BTreeMap::new();
    }
    let statuses = core.statuses();
    let others = statuses.iter().flat_map(|status| status.members.all()).filter(|node| node.node_id != core.identity.node_id);
    others.map(|node| (node.node_id, node.clone())).collect()
}

async fn probe(core: &Core, member: &NodeInfo, pinger: &mut Pinger, peer: &mut Peer) {
    let timeout = PROBE_TIMEOUT.max(Duration::from_millis(core.settings.raft.election_timeout_ms_max));
    let sent = Instant::now();
    match pinger.ping(member, timeout).await {
        Ok(theirs) => peer.record_response(theirs, core.clock.own(), sent.elapsed()),
        Err(status) => peer.record_failure(status.message()),
    }
    peer.log(member);
}

/// What the probes of one peer have shown.
struct Peer {
    /// The last response, or else the first probe.
    heard_at: Instant,
    has_responded: bool,
    /// Failures since then, and the reason for the last one.
    failures: u32,
    error: String,
    clock_offset_micros: Option<i64>,
    reachable_log: ChangeLog<bool>,
    skewed_log: ChangeLog<bool>,
}

impl Peer {
    fn new() -> Self {
        Self {
            heard_at: Instant::now(),
            has_responded: false,
            failures: 0,
            error: String::new(),
            clock_offset_micros: None,
            reachable_log: ChangeLog::new(true),
            skewed_log: ChangeLog::new(false),
        }
    }

    fn is_reachable(&self) -> bool {
        self.failures < FAILURES_MAX
    }

    /// `own` is this node's clock when the response arrived.
    fn record_response(&mut self, theirs: Timestamp, own: Timestamp, round_trip: Duration) {
        (self.heard_at, self.has_responded, self.failures) = (Instant::now(), true, 0);
        if round_trip <= ROUND_TRIP_MAX {
            let return_micros = i64::try_from(round_trip.as_micros() / 2).expect("the round trip is short");
            self.clock_offset_micros = Some(theirs.0.saturating_sub(own.0).saturating_add(return_micros));
        }
    }

    fn record_failure(&mut self, error: &str) {
        self.failures = self.failures.saturating_add(1);
        error.clone_into(&mut self.error);
        if !self.is_reachable() {
            self.clock_offset_micros = None;
        }
    }

    fn status(&self, id: NodeId) -> Option<v1::PeerStatus> {
        let status = v1::PeerStatus { node_id: id.0, ..v1::PeerStatus::default() };
        if self.is_reachable() {
            self.has_responded.then_some(v1::PeerStatus {
                reachable: true,
                clock_offset_micros: self.clock_offset_micros,
                ..status
            })
        } else {
            Some(v1::PeerStatus { unreachable_seconds: self.heard_at.elapsed().as_secs(), error: self.error.clone(), ..status })
        }
    }

    fn log(&mut self, member: &NodeInfo) {
        let (peer, address, is_reachable) = (member.node_id.0, &member.peer_address, self.is_reachable());
        if let Some(Line { suppressed }) = self.reachable_log.observe(is_reachable) {
            if is_reachable {
                tracing::info!(peer, address, suppressed, "a peer is reachable again");
            } else {
                tracing::warn!(peer, address, reason = self.error, suppressed, "a peer is unreachable");
            }
        }
        let Some(offset) = self.clock_offset_micros else { return };
        // Hysteresis, so that measurement noise around the limit is not logged.
        let limit = if *self.skewed_log.state() { CLOCK_SKEW_MAX / 2 } else { CLOCK_SKEW_MAX };
        let is_skewed = Duration::from_micros(offset.unsigned_abs()) >= limit;
        if let Some(Line { suppressed }) = self.skewed_log.observe(is_skewed) {
            let offset_seconds = (offset / 1_000) as f64 / 1e3;
            if is_skewed {
                tracing::warn!(
                    peer,
                    offset_seconds,
                    suppressed,
                    "a peer's clock differs from this node's: synchronize them, because the cluster tolerates only one wrong clock"
                );
            } else {
                tracing::info!(peer, offset_seconds, suppressed, "a peer's clock agrees with this node's again");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(peer: &Peer) -> Option<(bool, Option<i64>)> {
        peer.status(NodeId(2)).map(|status| (status.reachable, status.clock_offset_micros))
    }

    #[tokio::test(start_paused = true)]
    async fn peer_is_unreachable_after_three_failures_in_a_row() {
        let mut peer = Peer::new();
        peer.record_failure("refused");
        assert_eq!(seen(&peer), None);
        peer.record_response(Timestamp(5), Timestamp(0), Duration::ZERO);
        for expected in [(true, Some(5)), (true, Some(5)), (false, None)] {
            tokio::time::advance(Duration::from_secs(1)).await;
            peer.record_failure("refused");
            assert_eq!(seen(&peer), Some(expected));
        }
        let status = peer.status(NodeId(2)).expect("it is unreachable");
        assert_eq!((status.unreachable_seconds, status.error.as_str()), (3, "refused"));
    }

    #[tokio::test(start_paused = true)]
    async fn offset_allows_for_the_round_trip() {
        let mut peer = Peer::new();
        peer.record_response(Timestamp(9_000), Timestamp(3_000), Duration::from_millis(2));
        assert_eq!(seen(&peer), Some((true, Some(7_000))));
        // This node was paused before it read the response.
        peer.record_response(Timestamp(9_000), Timestamp(60_000_000), Duration::from_secs(60));
        assert_eq!(seen(&peer), Some((true, Some(7_000))));
        peer.record_response(Timestamp(i64::MIN), Timestamp(3_000), Duration::ZERO);
        assert_eq!(seen(&peer), Some((true, Some(i64::MIN))));
    }

    #[test]
    fn skew_is_measured_against_the_majority() {
        let skew = |offsets: &[Option<i64>]| {
            let peer = |offset: &Option<i64>| v1::PeerStatus { clock_offset_micros: *offset, ..v1::PeerStatus::default() };
            clock_skew_micros(&offsets.iter().map(peer).collect::<Vec<_>>())
        };
        assert_eq!([skew(&[]), skew(&[None, None])], [None, None]);
        assert_eq!(skew(&[Some(1), Some(900)]), Some(-1), "a peer is ahead");
        assert_eq!(skew(&[Some(-900), Some(-901)]), Some(900), "this node is ahead");
        assert_eq!([skew(&[Some(900), None]), skew(&[Some(-900), None])], [Some(-900), Some(900)], "either may be wrong");
        assert_eq!(skew(&[Some(i64::MIN)]), Some(i64::MAX));
    }
}
