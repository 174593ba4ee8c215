//! Restart policy: applies a [`Supervision`] to decide whether and when a failed actor or view restarts.
//!
//! Invariants
//! - Store outages are counted separately, so they do not use up the restarts for the actor's own failures.
//! - An actor is never restarted only to be stopped.

use std::any::Any;
use std::future::poll_fn;
use std::time::Duration;

use tokio::time::Instant;

use crate::kind::Supervision;
use crate::mailbox::Mailbox;

/// The minimum delay between attempts beyond the restart limit, because a kind may have no backoff.
const LATE_RESTART_MIN: Duration = Duration::from_secs(1);

/// Why an incarnation failed.
pub(crate) struct Failure {
    pub(crate) reason: String,
    /// The store was unreachable or refused writes until the timeout.
    pub(crate) is_outage: bool,
}

impl Failure {
    /// A failure that is not a store outage.
    pub(crate) fn own(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_outage: false }
    }

    pub(crate) fn of_panic(panic: &(dyn Any + Send)) -> Self {
        Self::own(panic_message(panic))
    }
}

/// Counts of consecutive failures.
#[derive(Default)]
pub(crate) struct Restarts {
    own: u32,
    outages: u32,
}

impl Restarts {
    /// Resets the counts if the ending incarnation ran for `stable_after` since it recovered. One that started after a stop
    /// request never counts: a long wait for a write would reset the counts on every restart, and the stop would never complete.
    pub(crate) fn reset_if_stable(&mut self, supervision: &Supervision, recovered: Option<Instant>, began_stopping: bool) {
        if !began_stopping && recovered.is_some_and(|recovered| recovered.elapsed() >= supervision.stable_after) {
            *self = Self::default();
        }
    }

    /// Counts a failure and waits out the backoff. Returns `false` if there is no restart. `who` names the subject in the log.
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
            let is_needed = mailbox.has_unconfirmed() || *is_outage && mailbox.is_without_starter();
            if supervision.restarts_max == 0 || !is_needed {
                return false;
            }
            if before == supervision.restarts_max {
                tracing::warn!(
                    ?persistence_id,
                    "{who} has exhausted its restarts; it keeps retrying and drops its queued commands on each failure"
                );
            }
            // Fail pending asks, as for an actor that is not restarted.
            mailbox.clear();
            delay = delay.max(LATE_RESTART_MIN);
        }
        // With an open circuit breaker, every actor fails repeatedly for the same reason, so warn only once.
        if *is_outage && before > 0 {
            tracing::debug!(?persistence_id, reason, ?delay, "{who} still cannot reach its store");
        } else {
            tracing::warn!(?persistence_id, reason, ?delay, "{who} failed and will be restarted");
        }
        wait_for_restart(delay, mailbox).await
    }
}

/// Waits out a restart delay. Returns `false` as soon as the actor would restart only to stop, because its claim could fence a
/// successor.
pub(crate) async fn wait_for_restart<C>(delay: Duration, mailbox: &Mailbox<C>) -> bool {
    tokio::select! {
        biased;
        () = poll_fn(|cx| mailbox.poll_drained(cx)) => false,
        () = tokio::time::sleep(delay) => true,
    }
}

/// Extracts the message of a panic.
pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text.or_else(|| panic.downcast_ref::<String>().cloned());
    text.unwrap_or_else(|| "a panic without a message".to_owned())
}
