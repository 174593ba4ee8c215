//! A follower ends an append stream on which it has long owed an answer.
//!
//! The leader gives such a stream up within seconds, but its transport resets none whose requests are still on their way. Those that a follower
//! with a hung disk does not read would stay in the window of the connection, and with a few such streams nothing more would come through: no
//! heartbeat, and nothing for any other shard. What waits for the window piles up at the leader.
//!
//! Invariants
//! - A stream on which nothing is owed is never ended: an idle shard keeps its own.
//! - The requests are let go of with the answers, wherever their reader waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use crate::transport::peers::NOT_NOW;
use crate::transport::revocable_stream::{Lent, lend};

/// A stream ends when an answer was owed for so long at least, and for twice as long at most, and none has come.
pub(crate) const UNANSWERED_MAX: Duration = Duration::from_secs(10);

/// The answers that `answer` gives to requests, one for each; an error in the place of one that does not come.
pub(crate) fn bounded<Request, Reply, Replies>(
    requests: impl Stream<Item = Request> + Send + 'static,
    answer: impl FnOnce(Lent<Request>) -> Replies,
) -> impl Stream<Item = Result<Reply, Status>> + 'static
where
    Request: 'static,
    Reply: 'static,
    Replies: Stream<Item = Result<Reply, Status>> + 'static,
{
    let asked = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&asked);
    let (lender, requests) = lend(requests.map(move |request| {
        counted.fetch_add(1, Ordering::Relaxed);
        request
    }));
    let mut looks = tokio::time::interval_at(Instant::now() + UNANSWERED_MAX, UNANSWERED_MAX);
    // After a pause of the process the disk has its time too.
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut answered, mut was_owed) = (0, false);
    answer(requests).timeout_repeating(looks).filter_map(move |reply| {
        let _lent_until_here = &lender;
        match reply {
            Ok(reply) => {
                (answered, was_owed) = (answered + 1, false);
                Some(reply)
            }
            Err(_) if was_owed => Some(Err(Status::new(NOT_NOW, "the shard has long answered no append"))),
            Err(_) => {
                was_owed = asked.load(Ordering::Relaxed) > answered;
                None
            }
        }
    })
}
