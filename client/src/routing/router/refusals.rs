//! Decides when refused credentials fail a call.
//!
//! One node that refuses may be in the middle of a rolling change, so the call moves on as if that node were down. The call fails
//! once a discovery round finds that no node accepts the credentials, and that most endpoints or most known addresses refuse them.

use std::sync::{Arc, PoisonError};

use cairn_api::v1::{Failure, Reason};
use tokio::time::Instant;

use super::{Router, Target};
use crate::transport::attempt::Failed;

/// The refusals in one discovery round.
#[derive(Default)]
pub(super) struct Refusals {
    addresses: usize,
    endpoints: usize,
    message: Option<String>,
}

impl Refusals {
    pub(super) fn add(&mut self, message: &str, is_endpoint: bool) {
        self.addresses += 1;
        self.endpoints += usize::from(is_endpoint);
        // Prefer an address that the user knows.
        if is_endpoint || self.message.is_none() {
            self.message = Some(message.to_owned());
        }
    }

    /// The reason, if most of the round's addresses or endpoints refused.
    pub(super) fn of_majority(self, addresses: usize, endpoints: usize) -> Option<String> {
        self.message.filter(|_| 2 * self.addresses > addresses || 2 * self.endpoints > endpoints)
    }
}

fn final_refusal(message: String) -> Failed {
    Failed::Responded(Box::new(Failure::new(Reason::Unauthenticated, message)))
}

impl Router {
    /// Fails permanently if the cluster refused the credentials in the last discovery round.
    pub(crate) fn check_not_refused(&self) -> Result<(), Failed> {
        self.refusal.lock().unwrap_or_else(PoisonError::into_inner).clone().map(final_refusal).map_or(Ok(()), Err)
    }

    /// Makes a node's refusal permanent if no other node can serve `target`.
    pub(super) async fn classify_refusal(self: &Arc<Self>, target: &Target, message: String, deadline: Instant) -> Failed {
        match target {
            Target::Address(_) => final_refusal(message),
            Target::Any if tokio::time::timeout_at(deadline, self.refresh()).await.is_ok() => {
                self.check_not_refused().err().unwrap_or(Failed::Refused(message))
            }
            // A leader is now suspected, so the next attempt starts with a round.
            _ => Failed::Refused(message),
        }
    }
}
