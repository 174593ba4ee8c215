//! Follower-side timeout for an append stream whose responses are overdue.
//!
//! The leader abandons such a stream within seconds, but its transport does not reset a stream with requests still in transit.
//! Requests that a follower with a stalled disk does not read would keep occupying the connection's flow-control window. A few
//! such streams would block all heartbeats and all other shards, and traffic would pile up on the leader.
//!
//! Invariants
//! - A stream with no response outstanding never times out, so an idle shard keeps its stream.
//! - The request stream is dropped with the response stream, wherever its reader is blocked.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use crate::transport::peers::RETRY_LATER;
use crate::transport::revocable_stream::{RevocableStream, revocable};

/// A stream ends when a response has been outstanding for between one and two times this long, with none arriving.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the stream of responses that `respond` produces, one per request, with an error in place of an overdue one.
pub(crate) fn bounded<Request, Reply, Replies>(
    requests: impl Stream<Item = Request> + Send + 'static,
    respond: impl FnOnce(RevocableStream<Request>) -> Replies,
) -> impl Stream<Item = Result<Reply, Status>> + 'static
where
    Request: 'static,
    Reply: 'static,
    Replies: Stream<Item = Result<Reply, Status>> + 'static,
{
    let requests_seen = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&requests_seen);
    let (owner, requests) = revocable(requests.map(move |request| {
        counted.fetch_add(1, Ordering::Relaxed);
        request
    }));
    let mut checks = tokio::time::interval_at(Instant::now() + RESPONSE_TIMEOUT, RESPONSE_TIMEOUT);
    // Allow the disk a full interval after a pause of the process too.
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut responses_sent, mut was_outstanding) = (0, false);
    respond(requests).timeout_repeating(checks).filter_map(move |reply| {
        let _keep_alive = &owner;
        match reply {
            Ok(reply) => {
                (responses_sent, was_outstanding) = (responses_sent + 1, false);
                Some(reply)
            }
            Err(_) if was_outstanding => {
                Some(Err(Status::new(RETRY_LATER, "timed out waiting for the shard to respond to an append")))
            }
            Err(_) => {
                was_outstanding = requests_seen.load(Ordering::Relaxed) > responses_sent;
                None
            }
        }
    })
}
