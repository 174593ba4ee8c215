//! Pausing a proposer, so that its shard stands still while a [restore point](crate::backup::restore_point) is taken.
//!
//! Invariants
//! - A pause ends by itself at its time limit, whatever its owner does.
//! - However many are requested, pauses take at most a tenth of the time.

use std::time::Duration;

use cairn_api::v1::Failure;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::Proposer;
use crate::error::rpc_error::{RETRY_LATER, stopping};

/// After a pause, further ones are rejected for this multiple of its length.
const REST_FACTOR: u32 = 9;

/// A pause in which no batch is in flight. Dropping it resumes the proposer.
pub(crate) struct Pause(oneshot::Sender<()>);

impl Pause {
    /// Keeps the pause until its time limit.
    pub(crate) async fn ended(mut self) {
        self.0.closed().await;
    }
}

pub(super) struct PauseRequest {
    time_max: Duration,
    /// Gets whether the batches in flight completed within the time limit.
    drained: oneshot::Sender<Result<bool, Failure>>,
    released: oneshot::Receiver<()>,
}

impl Proposer {
    /// Stops proposing for at most `time_max`, and waits for the batches in flight. Returns `None` if they take longer.
    pub(crate) async fn pause(&self, time_max: Duration) -> Result<Option<Pause>, Failure> {
        let ((drained, is_drained), (release, released)) = (oneshot::channel(), oneshot::channel());
        self.pauses.try_send(PauseRequest { time_max, drained, released }).map_err(|_| too_frequent())?;
        Ok(is_drained.await.map_err(|_| stopping())??.then_some(Pause(release)))
    }
}

fn too_frequent() -> Failure {
    Failure::overloaded("restore points", RETRY_LATER)
}

/// The proposer task's end.
pub(super) struct Pauses {
    requests: mpsc::Receiver<PauseRequest>,
    rest_until: Instant,
}

impl Pauses {
    pub(super) fn new() -> (mpsc::Sender<PauseRequest>, Self) {
        let (sender, requests) = mpsc::channel(1);
        (sender, Self { requests, rest_until: Instant::now() })
    }

    /// The next request that may be granted. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<PauseRequest> {
        loop {
            let request = self.requests.recv().await?;
            if Instant::now() >= self.rest_until {
                return Some(request);
            }
            let _ = request.drained.send(Err(too_frequent()));
        }
    }

    /// Runs a pause, in which `drain` completes the batches in flight. Returns its length.
    pub(super) async fn run(&mut self, request: PauseRequest, drain: impl Future<Output = ()>) -> Duration {
        let (PauseRequest { time_max, drained, released }, began) = (request, Instant::now());
        let mut drained = Some(drained);
        let paused = async {
            drain.await;
            let _ = drained.take().expect("is taken once").send(Ok(true));
            // Rejected at once. Two callers that each waited for a shard that the other has paused would stall both.
            while let Some(other) = self.requests.recv().await {
                let _ = other.drained.send(Err(too_frequent()));
            }
        };
        tokio::select! {
            biased;
            _ = released => {}
            _ = tokio::time::timeout(time_max, paused) => {}
        }
        if let Some(drained) = drained {
            let _ = drained.send(Ok(false));
        }
        let length = began.elapsed();
        self.rest_until = Instant::now() + length.min(time_max) * REST_FACTOR;
        length
    }
}
