//! Whether an actor or a view that has failed is started again, and when: what a [`Supervision`] says, carried out.
//!
//! Invariants
//! - Outages are counted apart: they use up none of the restarts that there are for faults of its own.
//! - Nobody is started again only to be stopped.

use std::any::Any;
use std::future::poll_fn;
use std::time::Duration;

use tokio::time::Instant;

use crate::kind::Supervision;
use crate::mailbox::Mailbox;

/// Between the tries of one that is past its last restart, at least: a kind may have no back-off.
const LATE_RESTART_MIN: Duration = Duration::from_secs(1);

/// Why an incarnation has failed.
pub(crate) struct Failure {
    pub(crate) reason: String,
    /// The store was not reached, or took no writes, for as long as was waited for it.
    pub(crate) is_outage: bool,
}

impl Failure {
    /// One that is no outage.
    pub(crate) fn own(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_outage: false }
    }

    pub(crate) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        Self::own(panic_message(panic))
    }
}

/// Failures in a row.
#[derive(Default)]
pub(crate) struct Restarts {
    own: u32,
    outages: u32,
}

impl Restarts {
    /// Forgets them if an incarnation was well, which ends now and had recovered then if ever. None is that began when it was to stop
    /// already: one that has only waited for its write so long would be started again and again, while its owner waits.
    pub(crate) fn forget_if_stable(&mut self, supervision: &Supervision, recovered: Option<Instant>, began_stopping: bool) {
        if !began_stopping && recovered.is_some_and(|recovered| recovered.elapsed() >= supervision.stable_after) {
            *self = Self::default();
        }
    }

    /// Counts a failure, and waits for the restart behind it; false if there is none. `who` has failed, for the log.
    pub(crate) async fn wait<C>(
        &mut self,
        who: &'static str,
        supervision: &Supervision,
        Failure { reason, is_outage }: &Failure,
        mailbox: &Mailbox<C>,
        random: u64,
    ) -> bool {
        let count = if *is_outage { &mut self.outages } else { &mut self.own };
        let before = std::mem::replace(count, count.saturating_add(1));
        let (persistence_id, mut delay) = (mailbox.persistence_id(), supervision.backoff.delay(before, random));
        if before >= supervision.restarts_max {
            let is_needed = mailbox.owes() || *is_outage && mailbox.is_without_starter();
            if supervision.restarts_max == 0 || !is_needed {
                return false;
            }
            if before == supervision.restarts_max {
                tracing::warn!(
                    ?persistence_id,
                    "{who} is past its last restart: it is tried on, and drops its commands at each failure"
                );
            }
            // Whoever asked is told, as of one that is given up.
            mailbox.clear();
            delay = delay.max(LATE_RESTART_MIN);
        }
        // Behind an open circuit breaker every actor of a program fails again and again, and for the same reason.
        if *is_outage && before > 0 {
            tracing::debug!(?persistence_id, reason, ?delay, "{who} has still not reached its store");
        } else {
            tracing::warn!(?persistence_id, reason, ?delay, "{who} failed and is started again");
        }
        back_off(delay, mailbox).await
    }
}

/// Waits for a restart. False as soon as that would only be to stop: its claim might take the journal from whoever has followed.
pub(crate) async fn back_off<C>(delay: Duration, mailbox: &Mailbox<C>) -> bool {
    tokio::select! {
        biased;
        () = poll_fn(|cx| mailbox.poll_nothing_left(cx)) => false,
        () = tokio::time::sleep(delay) => true,
    }
}

/// What a panic said.
pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "a panic without a message".to_owned())
}
