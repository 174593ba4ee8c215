//! Injected bug that pauses a node's Raft groups permanently.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use cairn_node::internals::TimeControl;
use tokio::time::Instant;

use super::Bug;

/// The affected node.
const NODE: u64 = 1;
/// How long it runs before the pause.
const WORKS_FOR: Duration = Duration::from_secs(20);

/// Wraps the node's time control if the bug is `PaceStops`.
pub(super) fn wrap(bug: Bug, node: u64, real: Option<Arc<dyn TimeControl>>) -> Option<Arc<dyn TimeControl>> {
    if bug != Bug::PaceStops || node != NODE {
        return real;
    }
    Some(Arc::new(PermanentPause { ends: Instant::now() + WORKS_FOR, real }))
}

struct PermanentPause {
    ends: Instant,
    real: Option<Arc<dyn TimeControl>>,
}

impl TimeControl for PermanentPause {
    fn now(&self) -> Instant {
        self.real.as_ref().map_or_else(Instant::now, |real| real.now())
    }

    fn arrival(&self, instant: Instant) -> Instant {
        self.real.as_ref().map_or(instant, |real| real.arrival(instant))
    }

    fn poll_running(&self, context: &mut Context<'_>) -> Poll<()> {
        if Instant::now() > self.ends {
            return Poll::Pending;
        }
        self.real.as_ref().map_or(Poll::Ready(()), |real| real.poll_running(context))
    }
}
