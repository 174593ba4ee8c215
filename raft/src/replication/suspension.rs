//! Leader suspension: the state that stops a leader's heartbeats and replication, so that its followers can elect another leader.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::runtime;
use crate::type_config::Ballot;

/// So many times the longest draw a leader is silent: followers wait for its lease, which is as long, and for their draws; then they vote.
pub(crate) const SILENT_ELECTIONS: u32 = 3;

/// The time doubles so often at most: votes wait for disks, which may be slow.
const LONGER_MAX: u32 = 3;

/// Why a leader is silent.
#[derive(Clone, Copy)]
pub(crate) enum Cause {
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
    pub async fn fall(&self, cause: Cause, term: u64, election_max: Duration, over: impl Future<Output = ()>) {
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
