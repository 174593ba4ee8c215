//! Heartbeats trail too: a follower that no read waits for is sent one for many rounds of reads (decision 54).
//!
//! openraft sends every member a heartbeat for each round, and needs the answers of a quorum. Where rounds follow each other closely, the
//! heartbeats to the others pause, and openraft makes one of all that it meant to send meanwhile. To consensus it is a slower link: it has noted
//! the time of a heartbeat before that comes here, so that the answer counts for no later read.
//!
//! Invariants
//! - A heartbeat pauses only where enough voters for a quorum do not trail, answer, and are no slower than its follower.
//! - A pause ends its bound after the heartbeat before it has left. So one that comes alone never pauses, and when a follower of the quorum
//!   falls silent a read waits for one pause and two round trips at most.
//! - Nobody trails while voters change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use cairn_machine::NodeId;
use openraft::Instant as _;

use crate::runtime::{self, NodeInstant};

/// How one shard's heartbeats go, to all its followers.
pub(crate) struct TrailingBeats {
    pause_max: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The leader among them; none while they change.
    voters: BTreeSet<NodeId>,
    followers: BTreeMap<NodeId, Follower>,
}

/// What is known of the heartbeats to one follower.
#[derive(Clone, Copy)]
struct Follower {
    /// When the last one has left.
    sent_at: NodeInstant,
    is_answered: bool,
    /// Of the last one that was answered; none once one was not.
    round_trip: Option<Duration>,
    /// Whether the last one has paused, or does so now.
    trails: bool,
}

impl Follower {
    /// How long it takes to answer by now, if it does.
    fn takes(&self, now: NodeInstant) -> Option<Duration> {
        let waited = if self.is_answered { Duration::ZERO } else { now - self.sent_at };
        self.round_trip.map(|round_trip| round_trip.max(waited))
    }
}

impl State {
    /// Whether others make a quorum with the leader that is no slower for lacking this follower.
    fn can_spare(&self, follower: NodeId, round_trip: Duration, now: NodeInstant) -> bool {
        let stands_in = |(id, other): &(&NodeId, &Follower)| {
            let is_quick = other.takes(now).is_some_and(|takes| takes <= round_trip);
            **id != follower && self.voters.contains(id) && !other.trails && is_quick
        };
        !self.voters.is_empty() && self.followers.iter().filter(stands_in).count() >= self.voters.len() / 2
    }
}

impl TrailingBeats {
    /// Of heartbeats that pause for so long at most; zero: never.
    pub fn new(pause_max: Duration) -> Self {
        Self { pause_max, state: Mutex::default() }
    }

    /// Leader or members are others now, and these vote; none while they change.
    pub fn begin_anew(&self, voters: BTreeSet<NodeId>) {
        *self.state() = State { voters, followers: BTreeMap::new() };
    }

    /// Sends a heartbeat, after its pause if it has one, and notes how it goes.
    pub async fn send<T, E>(&self, to: NodeId, heartbeat: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        if let Some(pause) = self.begin_pause(to) {
            runtime::sleep(pause).await;
        }
        self.sent(to);
        heartbeat.await.inspect(|_| self.answered(to))
    }

    fn begin_pause(&self, to: NodeId) -> Option<Duration> {
        let (mut state, now) = (self.state(), NodeInstant::now());
        let follower = *state.followers.get(&to)?;
        let end = follower.sent_at + self.pause_max;
        let trails = now < end && follower.takes(now).is_some_and(|takes| state.can_spare(to, takes, now));
        state.followers.insert(to, Follower { trails, ..follower });
        trails.then(|| end - now)
    }

    fn sent(&self, to: NodeId) {
        let mut state = self.state();
        let last = state.followers.get(&to);
        let round_trip = last.filter(|last| last.is_answered).and_then(|last| last.round_trip);
        let trails = last.is_some_and(|last| last.trails);
        state.followers.insert(to, Follower { sent_at: NodeInstant::now(), is_answered: false, round_trip, trails });
    }

    fn answered(&self, to: NodeId) {
        if let Some(follower) = self.state().followers.get_mut(&to) {
            follower.is_answered = true;
            follower.round_trip = Some(NodeInstant::now() - follower.sent_at);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no one panics while holding it")
    }
}

#[cfg(test)]
mod tests;
