//! Injected forwarding bugs: a wrapper around each shard's real relay.

use std::sync::{Arc, Mutex, PoisonError};

use cairn_api::v1::{Failure, Reason};
use cairn_machine::Command;
use cairn_node::internals::{Outcome, Relay, Respond};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::Bug;

/// Wraps a relay. Other kinds of bugs pass through unchanged.
pub(super) fn wrap(bug: Bug, real: Arc<dyn Relay>) -> Arc<dyn Relay> {
    Arc::new(BrokenRelay { bug, real })
}

struct BrokenRelay {
    bug: Bug,
    real: Arc<dyn Relay>,
}

impl Relay for BrokenRelay {
    fn forward(&self, commands: Vec<Command>, respond: Respond) {
        let respond =
            if self.bug == Bug::RelayResends { resending(self.real.clone(), commands.clone(), respond) } else { respond };
        self.real.forward(commands, respond);
    }

    fn flush(&self) -> BoxFuture<'static, Result<(), Failure>> {
        if self.bug == Bug::HighestNotFlushed { std::future::ready(Ok(())).boxed() } else { self.real.flush() }
    }

    fn accepts_term(&self, term: u64) -> bool {
        self.bug == Bug::RelayTermIgnored || self.real.accepts_term(term)
    }
}

/// Forwards a command once more if its outcome is unknown, and reports the second outcome.
fn resending(relay: Arc<dyn Relay>, commands: Vec<Command>, respond: Respond) -> Respond {
    let respond = Arc::new(Mutex::new(respond));
    Box::new(move |index, outcome| {
        let respond = respond.clone();
        let report = move |_, outcome| respond.lock().unwrap_or_else(PoisonError::into_inner)(index, outcome);
        match outcome {
            Outcome::Failure(failure) if failure.reason() == Reason::Unknown => {
                relay.forward(vec![commands[index].clone()], Box::new(report));
            }
            outcome => report(index, outcome),
        }
    })
}
