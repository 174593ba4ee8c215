//! Heartbeat coalescing: a follower that no read waits for receives one heartbeat for many read index rounds.
//!
//! openraft sends every member a heartbeat per round and needs responses from a quorum. When rounds follow each other closely,
//! heartbeats to the other members pause, and openraft merges those that were due meanwhile. To Raft it is only a slower link:
//! openraft records a heartbeat's time before it gets here, so the response confirms no later read.
//!
//! Invariants
//! - A heartbeat pauses only if enough other voters for a quorum are not delayed, respond, and are at least as fast as its
//!   follower.
//! - A pause ends at most its bound after the previous heartbeat was sent. An isolated heartbeat is thus never delayed, and if a
//!   quorum member stops responding, a read waits for at most one pause and two round trips.
//! - No heartbeat is delayed during a membership change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_machine::NodeId;
use openraft::Instant as _;

use crate::runtime::{self, NodeInstant};

/// Coalesces one shard's heartbeats to all its followers.
pub(crate) struct HeartbeatCoalescer {
    pause_max: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Includes the leader. Empty during a membership change.
    voters: BTreeSet<NodeId>,
    followers: BTreeMap<NodeId, Follower>,
}

/// Heartbeat timing of one follower.
#[derive(Clone, Copy)]
struct Follower {
    /// When the last heartbeat was sent.
    sent_at: NodeInstant,
    is_acked: bool,
    /// The last round-trip time; `None` after a heartbeat got no response.
    round_trip: Option<Duration>,
    /// Whether the last heartbeat was, or still is, delayed.
    is_delayed: bool,
}

impl Follower {
    /// The current latency estimate; `None` if the follower does not respond.
    fn latency(&self, now: NodeInstant) -> Option<Duration> {
        let waited = if self.is_acked { Duration::ZERO } else { now - self.sent_at };
        self.round_trip.map(|round_trip| round_trip.max(waited))
    }
}

impl State {
    /// Whether the leader has a quorum without this follower that is no slower.
    fn can_spare(&self, follower: NodeId, round_trip: Duration, now: NodeInstant) -> bool {
        let can_substitute = |(id, other): &(&NodeId, &Follower)| {
            let is_fast = other.latency(now).is_some_and(|latency| latency <= round_trip);
            **id != follower && self.voters.contains(id) && !other.is_delayed && is_fast
        };
        !self.voters.is_empty() && self.followers.iter().filter(can_substitute).count() >= self.voters.len() / 2
    }
}

impl HeartbeatCoalescer {
    /// Heartbeats pause for at most `pause_max`. Zero disables coalescing.
    pub fn new(pause_max: Duration) -> Self {
        Self { pause_max, state: Mutex::default() }
    }

    /// Resets the state after a change of leader or membership. `voters` is empty while the membership is changing.
    pub fn reset(&self, voters: BTreeSet<NodeId>) {
        *self.state() = State { voters, followers: BTreeMap::new() };
    }

    /// Sends a heartbeat, after a pause if one applies, and records its round-trip time.
    pub async fn send<T, E>(&self, to: NodeId, heartbeat: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        if let Some(pause) = self.begin_pause(to) {
            runtime::sleep(pause).await;
        }
        self.sent(to);
        heartbeat.await.inspect(|_| self.acked(to))
    }

    fn begin_pause(&self, to: NodeId) -> Option<Duration> {
        let (mut state, now) = (self.state(), NodeInstant::now());
        let follower = *state.followers.get(&to)?;
        let end = follower.sent_at + self.pause_max;
        let is_delayed = now < end && follower.latency(now).is_some_and(|latency| state.can_spare(to, latency, now));
        state.followers.insert(to, Follower { is_delayed, ..follower });
        is_delayed.then(|| end - now)
    }

    fn sent(&self, to: NodeId) {
        let mut state = self.state();
        let last = state.followers.get(&to);
        let round_trip = last.filter(|last| last.is_acked).and_then(|last| last.round_trip);
        let is_delayed = last.is_some_and(|last| last.is_delayed);
        state.followers.insert(to, Follower { sent_at: NodeInstant::now(), is_acked: false, round_trip, is_delayed });
    }

    fn acked(&self, to: NodeId) {
        if let Some(follower) = self.state().followers.get_mut(&to) {
            follower.is_acked = true;
            follower.round_trip = Some(NodeInstant::now() - follower.sent_at);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests;
