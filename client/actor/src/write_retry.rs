//! Write retry: resends a write until its outcome is known.
//!
//! Invariants
//! - Every attempt sends the same write, so it is stored at most once regardless of earlier attempts.
//! - An outcome is reported as unknown only when the retry time has elapsed or no further attempt could determine it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cairn_client::{Error, ReturnedWrite, Write, WriteReply};
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep_until, timeout};

use crate::backoff::Backoff;
use crate::behavior::PersistOutcome;
use crate::kind::WriteRetry;
use crate::store::{OwnedAnswer, Store, is_superseded};
use crate::system::ActorSystem;

/// A write that failed, and what is known of its outcome.
#[derive(Clone, Debug)]
pub(crate) struct WriteFailure {
    pub(crate) outcome: PersistOutcome,
    pub(crate) error: Error,
}

impl From<Error> for WriteFailure {
    /// Classifies a final error, assuming that no earlier attempt took effect.
    fn from(error: Error) -> Self {
        let outcome = match &error {
            Error::Conflict { .. } => PersistOutcome::Superseded,
            error if is_superseded(error) => PersistOutcome::Superseded,
            error if error.is_definite() => PersistOutcome::NotStored,
            _ => PersistOutcome::Unknown,
        };
        Self { outcome, error }
    }
}

impl WriteFailure {
    /// The failure of a write that was not sent because the actor is superseded.
    pub(crate) fn superseded(error: Error) -> Self {
        Self { outcome: PersistOutcome::Superseded, error }
    }

    /// The deadline passed during an attempt.
    pub(crate) fn timed_out() -> Self {
        Error::Unknown { message: "the write timed out".to_owned() }.into()
    }

    /// The response lacks an atomic write, whose outcome is therefore unknown.
    pub(crate) fn missing_outcome() -> Self {
        Error::Protocol { message: "the write response has too few outcomes".to_owned() }.into()
    }
}

/// A write in flight.
pub(crate) enum Writing {
    /// The first attempt, which is almost always the only one.
    First(OwnedAnswer),
    Retrying(BoxFuture<'static, Result<WriteReply, WriteFailure>>),
}

impl Writing {
    pub(crate) fn begin(store: Arc<dyn Store>, write: Write) -> Self {
        Self::First(store.write_owned(write))
    }

    /// Ready when the outcome is known, or no further attempt can start before the deadline. The caller enforces the deadline
    /// itself.
    pub(crate) fn poll(
        &mut self,
        system: &ActorSystem,
        backoff: Backoff,
        deadline: Option<Instant>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<WriteReply, WriteFailure>> {
        loop {
            match self {
                Self::First(first) => match ready!(first.as_mut().poll(cx)) {
                    Ok(reply) => return Poll::Ready(Ok(reply)),
                    Err(returned) => {
                        let ReturnedWrite { write, error } = *returned;
                        *self = Self::Retrying(Box::pin(retry_write(system.clone(), write, error, backoff, deadline)));
                    }
                },
                Self::Retrying(retry) => return retry.as_mut().poll(cx),
            }
        }
    }
}

/// Drives a [`Writing`] to completion, including the deadline.
pub(crate) async fn write_until_known(system: &ActorSystem, write: Write, retry: WriteRetry) -> Result<WriteReply, WriteFailure> {
    let deadline = Instant::now().checked_add(retry.time);
    let mut writing = Writing::begin(system.store().clone(), write);
    let written = poll_fn(|cx| writing.poll(system, retry.backoff, deadline, cx));
    timeout(retry.time, written).await.unwrap_or_else(|_| Err(WriteFailure::timed_out()))
}

/// Retries a write whose first attempt failed with `error`.
async fn retry_write(
    system: ActorSystem,
    write: Write,
    mut error: Error,
    backoff: Backoff,
    deadline: Option<Instant>,
) -> Result<WriteReply, WriteFailure> {
    let random = system.random();
    let mut retries: u32 = 0;
    // Whether an earlier attempt may have taken effect.
    let mut may_be_stored = false;
    loop {
        may_be_stored |= !error.is_definite();
        let next = Instant::now().checked_add(backoff.delay(retries, random.rotate_left(retries)));
        let next = next.filter(|next| is_transient(&error) && deadline.is_none_or(|deadline| *next < deadline));
        let Some(next) = next else {
            let failure = WriteFailure::from(error);
            // A definite failure of a later attempt says nothing about an earlier one, but fencing does.
            let is_unknown = may_be_stored && failure.outcome == PersistOutcome::NotStored;
            return Err(if is_unknown { WriteFailure { outcome: PersistOutcome::Unknown, ..failure } } else { failure });
        };
        tracing::debug!(persistence_id = ?write.persistence_id, %error, "retrying a write");
        sleep_until(next).await;
        retries = retries.saturating_add(1);
        error = match system.store().write(&write).await {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
    }
}

/// Whether an error is a transient condition of the store, and not the actor's fault.
pub(crate) fn is_transient(error: &Error) -> bool {
    matches!(error, Error::Unknown { .. } | Error::Unavailable { .. } | Error::ReadOnly { .. })
}
