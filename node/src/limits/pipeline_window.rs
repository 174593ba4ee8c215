//! Flow control for pipelines: limits the outstanding requests per stream and per node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairn_api::PIPELINE_MESSAGE_REQUESTS_MAX;
use tokio::sync::Notify;

/// Outstanding outcomes of all pipelines on a node.
#[derive(Default)]
pub(crate) struct Pipelined {
    /// Outcomes that the clients have not consumed yet.
    outcomes: AtomicUsize,
    shrunk: Notify,
}

/// The flow-control window of one stream: outcomes that were requested and not yet consumed, whether ready or not.
pub(crate) struct Window {
    outcomes: AtomicUsize,
    of_node: Arc<Pipelined>,
}

impl Window {
    pub(crate) fn within(of_node: &Arc<Pipelined>) -> Self {
        Self { outcomes: AtomicUsize::new(0), of_node: Arc::clone(of_node) }
    }

    /// Waits until another message may be read.
    pub(crate) async fn wait_below(&self, outcomes_max: usize, of_node_max: usize) {
        loop {
            let mut shrunk = std::pin::pin!(self.of_node.shrunk.notified());
            shrunk.as_mut().enable();
            let is_node_full = self.of_node.outcomes.load(Ordering::Relaxed) >= of_node_max;
            let outcomes_max = if is_node_full { outcomes_max.min(PIPELINE_MESSAGE_REQUESTS_MAX) } else { outcomes_max };
            if self.outcomes.load(Ordering::Relaxed) < outcomes_max {
                return;
            }
            shrunk.await;
        }
    }

    pub(crate) fn grow(&self, outcomes: usize) {
        self.outcomes.fetch_add(outcomes, Ordering::Relaxed);
        self.of_node.outcomes.fetch_add(outcomes, Ordering::Relaxed);
    }

    pub(crate) fn shrink(&self, outcomes: usize) {
        self.outcomes.fetch_sub(outcomes, Ordering::Relaxed);
        self.of_node.outcomes.fetch_sub(outcomes, Ordering::Relaxed);
        self.of_node.shrunk.notify_waiters();
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        self.shrink(self.outcomes.load(Ordering::Relaxed));
    }
}
