//! Leader suspension: the state that stops a leader's heartbeats and replication, so that its followers can elect another leader.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::runtime;
use crate::type_config::Vote;

/// Length of a suspension, in election timeouts. Followers wait out the lease and their own election timeout, and then vote.
pub(crate) const SUSPENSION_ELECTIONS: u32 = 3;

/// The length doubles at most this many times. Votes wait for fsync, which may be slow.
const DOUBLINGS_MAX: u32 = 3;

/// Why a leader is suspended.
#[derive(Clone, Copy)]
pub(crate) enum Cause {
    LostQuorum,
    DiskStall,
    HighLatency,
    FlappingQuorum,
}

impl Cause {
    /// The minimum number of doublings for this cause.
    fn doublings_min(self) -> u32 {
        match self {
            Self::LostQuorum | Self::DiskStall | Self::FlappingQuorum => 0,
            // Messages sent earlier keep arriving for a while.
            Self::HighLatency => 1,
        }
    }
}

/// Whether this node is a suspended leader of a shard.
#[derive(Default)]
pub(crate) struct Suspension {
    /// The suspended term for each cause, or 0. Each cause ends independently.
    terms: [AtomicU64; 4],
    /// The last suspended term, and the number of earlier suspensions in it.
    before: Mutex<(u64, u32)>,
}

impl Suspension {
    /// Whether sending is suspended under this vote.
    pub fn covers(&self, vote: &Vote) -> bool {
        self.terms.iter().any(|term| term.load(Ordering::Relaxed) == vote.leader_id.term)
    }

    /// Whether it is suspended for a lost quorum, regardless of other causes.
    #[cfg(test)]
    pub fn is_for_lost_quorum(&self) -> bool {
        self.terms[Cause::LostQuorum as usize].load(Ordering::Relaxed) != 0
    }

    /// Suspends `term` for the length of an election, or until `over` completes. Repeated suspensions of one term last longer.
    pub async fn suspend(&self, cause: Cause, term: u64, election_max: Duration, over: impl Future<Output = ()>) {
        let times = {
            let mut before = self.before.lock().expect("lock is not poisoned");
            *before = if before.0 == term { (term, before.1 + 1) } else { (term, 0) };
            before.1.clamp(cause.doublings_min(), DOUBLINGS_MAX)
        };
        let suspended_term = &self.terms[cause as usize];
        suspended_term.store(term, Ordering::Relaxed);
        tokio::select! {
            biased;
            () = over => {}
            () = runtime::sleep(election_max * (SUSPENSION_ELECTIONS << times)) => {}
        }
        suspended_term.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn suspensions_with_different_causes_end_independently() {
        let (suspension, vote, election_max) = (Suspension::default(), Vote::new_committed(7, 1), Duration::from_millis(240));
        let mut stalled = Box::pin(suspension.suspend(Cause::DiskStall, 7, election_max, std::future::pending()));
        assert!(futures::poll!(&mut stalled).is_pending());
        suspension.suspend(Cause::LostQuorum, 7, election_max, std::future::ready(())).await;
        assert!(suspension.covers(&vote), "the disk is still stalled");
        stalled.await;
        assert!(!suspension.covers(&vote));
    }
}
