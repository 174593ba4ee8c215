//! Injectable clock: lets tests and the simulation make a node's time run fast or slow, or pause the node.

use std::task::{Context, Poll};

use tokio::time::Instant;

/// The clock that one node's Raft groups use. All shards of a node share it.
///
/// tokio's clock is the same for all nodes in a process. This trait lets one node's clock drift, and pauses that node's work as a
/// busy host or a debugger would.
///
/// A timer keeps the deadline computed when it was set, even if the clock rate changes later.
pub trait TimeControl: Send + Sync + 'static {
    /// The node's current time. Must be monotonic.
    fn now(&self) -> Instant;

    /// The time on tokio's clock at which the node's clock reaches `instant`. For a past instant, any past time will do.
    fn arrival(&self, instant: Instant) -> Instant;

    /// Ready while the node is running. Otherwise the calling task is not polled again until it is woken, which the
    /// implementation must do when the node resumes.
    fn poll_running(&self, context: &mut Context<'_>) -> Poll<()>;
}
