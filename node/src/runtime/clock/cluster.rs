//! Cluster time: the median of the members' clocks, carried forward on the monotonic clock.
//!
//! A stored time is permanent, and a journal's times never decrease, so one wrong clock must not reach the log. Reading the time
//! never waits: it uses what the [exchange](cairn_raft::ClockExchange) with the peers has shown so far.
//!
//! Invariants, while at most one clock is wrong:
//! - A time is confirmed only by the median of three or more clocks, by two that agree, or by a peer that has confirmed it.
//! - A confirmed time survives a jump of this node's clock and the loss of its peers.
//! - Without one, the earlier of two clocks counts, unless it is provably behind. So no time is in the future.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_machine::{NodeId, Timestamp};
use cairn_raft::{ClockExchange, ClockReport, NodeInfo};
use cairn_storage::log::ShardLog;
use tokio::time::Instant;

use super::Clock;

/// Clocks this close agree. A node that agrees with the cluster uses its own clock, which has no measurement noise.
const TOLERANCE_MICROS: i64 = 250_000;
/// How long a peer's reading counts. A clock that was wrong and is gone must not side with the next wrong one.
const READING_AGE_MAX: Duration = Duration::from_secs(3);
/// 2026-01-01, which is before this release. A machine whose clock has lost power starts at an earlier date.
const RELEASED_AFTER: i64 = 1_767_225_600_000_000;
/// How many entries at the end of a log are searched for a time. Each election appends one that has none.
const ENTRIES_SEARCHED_MAX: usize = 64;

/// The time that a node stores, and by which it judges stored times.
pub(crate) struct ClusterClock {
    own: Arc<dyn Clock>,
    state: Mutex<State>,
}

/// How well a node knows the cluster's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Certainty {
    /// It knows only its own clock.
    Alone,
    /// It knows two clocks, which disagree.
    Disputed {
        /// The time on the clock that it does not use.
        other: Timestamp,
    },
    /// At least two clocks have agreed.
    Confirmed,
}

#[derive(Default)]
struct State {
    /// The recent readings, one per peer. The newest is last, and stays however old it is.
    peers: Vec<PeerReading>,
    confirmed: Option<Reading>,
    /// The latest time in the logs when the node started.
    logged: Option<i64>,
}

struct PeerReading {
    node_id: NodeId,
    address: String,
    reading: Reading,
}

/// A wall-clock time in microseconds, anchored to the monotonic clock.
#[derive(Clone, Copy)]
struct Reading {
    time: i64,
    at: Instant,
}

impl Reading {
    fn new(time: i64) -> Self {
        Self { time, at: Instant::now() }
    }

    fn now(self) -> i64 {
        self.time.saturating_add(micros(self.at.elapsed()))
    }
}

impl ClusterClock {
    pub(crate) fn new(own: Arc<dyn Clock>) -> Self {
        Self { own, state: Mutex::default() }
    }

    /// This machine's clock, uncorrected.
    pub(crate) fn own(&self) -> Timestamp {
        self.own.now()
    }

    /// The cluster's time, and how certain it is.
    pub(crate) fn read(&self) -> (Timestamp, Certainty) {
        let own = self.own().0;
        let (time, certainty) = self.state().read(own);
        (Timestamp(time), certainty)
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.read().0
    }

    pub(crate) fn certainty(&self) -> Certainty {
        self.read().1
    }

    /// Returns to the machine's clock, when no other member is left. Nothing else could correct the time after a suspend, during
    /// which the monotonic clock stops.
    pub(crate) fn forget_peers(&self) {
        let mut state = self.state();
        (state.peers, state.confirmed) = (Vec::new(), None);
    }

    /// Notes the time of a log's last batch: a clock that shows an earlier one is behind.
    pub(crate) async fn note_log(&self, log: &ShardLog) {
        let Some(last) = log.durable_index() else { return };
        for index in (log.first_index()..=last).rev().take(ENTRIES_SEARCHED_MAX) {
            // The WAL reports its own failure, and the shard an entry that it cannot decode.
            let Ok(entries) = log.read(index..index + 1, 1).await else { return };
            if let Some(batch) = entries.first().and_then(|entry| cairn_raft::restore::batch_of(&entry.payload).ok()?) {
                let mut state = self.state();
                state.logged = state.logged.max(Some(batch.moment.0));
                return;
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock is not poisoned")
    }
}

impl Clock for ClusterClock {
    fn now(&self) -> Timestamp {
        Self::now(self)
    }
}

impl ClockExchange for ClusterClock {
    fn report(&self) -> ClockReport {
        ClockReport { own: self.own(), confirmed: self.state().confirmed.map(|confirmed| Timestamp(confirmed.now())) }
    }

    fn observe(&self, member: &NodeInfo, report: ClockReport, round_trip: Duration) {
        let own = self.own().0;
        let mut state = self.state();
        let expected = state.confirmed.map_or(own, Reading::now);
        // The report is up to a round trip old. Only a difference that the delay cannot explain counts.
        let aged = |time: Timestamp| expected.clamp(time.0, time.0.saturating_add(micros(round_trip)));
        // A wiped machine returns at its address with a new id, and has the same clock.
        let is_other = |peer: &PeerReading| peer.node_id != member.node_id && peer.address != member.peer_address;
        state.peers.retain(|peer| is_other(peer) && peer.reading.at.elapsed() <= READING_AGE_MAX);
        let reading = Reading::new(aged(report.own));
        state.peers.push(PeerReading { node_id: member.node_id, address: member.peer_address.clone(), reading });

        let mut clocks: Vec<_> = state.peers.iter().map(|peer| peer.reading.now()).chain([own]).collect();
        clocks.sort_unstable();
        let (lower, upper) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
        let confirmed = if clocks.len() > 2 || agree(lower, upper) {
            Some(expected.clamp(lower, upper))
        } else {
            // Of two confirmed times the later is right: a monotonic clock can stop, but not jump.
            let is_news = |theirs: &i64| state.confirmed.is_none() || theirs.saturating_sub(expected) > TOLERANCE_MICROS;
            report.confirmed.map(aged).filter(is_news)
        };
        state.confirmed = confirmed.map(Reading::new).or(state.confirmed);
    }
}

impl State {
    fn read(&self, own: i64) -> (i64, Certainty) {
        if let Some(confirmed) = self.confirmed.map(Reading::now) {
            return (if agree(own, confirmed) { own } else { confirmed }, Certainty::Confirmed);
        }
        let Some(peer) = self.peers.last().map(|peer| peer.reading.now()) else { return (own, Certainty::Alone) };
        let (earlier, later) = (own.min(peer), own.max(peer));
        let is_between = |past: i64| (earlier.saturating_add(TOLERANCE_MICROS)..=later).contains(&past);
        let is_behind = is_between(RELEASED_AFTER) || self.logged.is_some_and(is_between);
        let (time, other) = if is_behind { (later, earlier) } else { (earlier, later) };
        (time, Certainty::Disputed { other: Timestamp(other) })
    }
}

fn agree(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= TOLERANCE_MICROS.unsigned_abs()
}

fn micros(duration: Duration) -> i64 {
    i64::try_from(duration.as_micros()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests;
