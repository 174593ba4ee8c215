//! One write, handed in until its outcome is known.
//!
//! Invariants
//! - Every try is the same write, so that it is stored once, whatever became of the tries before.
//! - An outcome is called unknown only when the time for trying is over, or no try can find it out any more.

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

/// Why a write has no answer.
#[derive(Clone, Debug)]
pub(crate) struct WriteFailure {
    pub(crate) outcome: PersistOutcome,
    pub(crate) error: Error,
}

impl From<Error> for WriteFailure {
    /// What an error that is worth no other try says, if no earlier try can have taken effect.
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
    /// What a write comes to that is not handed in, as others have taken the journal.
    pub(crate) fn superseded(error: Error) -> Self {
        Self { outcome: PersistOutcome::Superseded, error }
    }

    /// The time is over in the middle of a try.
    pub(crate) fn out_of_time() -> Self {
        Error::Unknown { message: "no answer came in time".to_owned() }.into()
    }

    /// An answer that leaves out an atomic write says nothing of it.
    pub(crate) fn missing_outcome() -> Self {
        Error::Protocol { message: "the answer has too few outcomes".to_owned() }.into()
    }
}

/// A write on its way.
pub(crate) enum Writing {
    /// The first try: nearly always the only one.
    First(OwnedAnswer),
    Again(BoxFuture<'static, Result<WriteReply, WriteFailure>>),
}

impl Writing {
    pub(crate) fn begin(store: Arc<dyn Store>, write: Write) -> Self {
        Self::First(store.write_owned(write))
    }

    /// Ready when its outcome is known, or no other try is worth while before the deadline. Whoever waits for this gives it up at the
    /// deadline.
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
                        *self = Self::Again(Box::pin(write_again(system.clone(), write, error, backoff, deadline)));
                    }
                },
                Self::Again(again) => return again.as_mut().poll(cx),
            }
        }
    }
}

/// All of [`Writing`], for who has nothing else to do meanwhile.
pub(crate) async fn write_until_known(system: &ActorSystem, write: Write, retry: WriteRetry) -> Result<WriteReply, WriteFailure> {
    let deadline = Instant::now().checked_add(retry.time);
    let mut writing = Writing::begin(system.store().clone(), write);
    let written = poll_fn(|cx| writing.poll(system, retry.backoff, deadline, cx));
    timeout(retry.time, written).await.unwrap_or_else(|_| Err(WriteFailure::out_of_time()))
}

/// Hands a write in again after the error of its first try.
async fn write_again(
    system: ActorSystem,
    write: Write,
    mut error: Error,
    backoff: Backoff,
    deadline: Option<Instant>,
) -> Result<WriteReply, WriteFailure> {
    let random = system.random();
    let mut tries: u32 = 0;
    // Whether an earlier try may have taken effect.
    let mut may_be_stored = false;
    loop {
        may_be_stored |= !error.is_definite();
        let next = Instant::now().checked_add(backoff.delay(tries, random.rotate_left(tries)));
        let next = next.filter(|next| may_pass(&error) && deadline.is_none_or(|deadline| *next < deadline));
        let Some(next) = next else {
            let failure = WriteFailure::from(error);
            // That a later try was not carried out says nothing about an earlier one; that others have taken the journal does.
            let is_open = may_be_stored && failure.outcome == PersistOutcome::NotStored;
            return Err(if is_open { WriteFailure { outcome: PersistOutcome::Unknown, ..failure } } else { failure });
        };
        tracing::debug!(persistence_id = ?write.persistence_id, %error, "a write is handed in again");
        sleep_until(next).await;
        tries = tries.saturating_add(1);
        error = match system.store().write(&write).await {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
    }
}

/// Whether a write has met a condition of the store that may pass, and that says nothing of its actor.
pub(crate) fn may_pass(error: &Error) -> bool {
    matches!(error, Error::Unknown { .. } | Error::Unavailable { .. } | Error::ReadOnly { .. })
}
