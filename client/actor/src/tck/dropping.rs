//! Checks that the recovery limit counts stored events, using a format that drops them all.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairn_client::{NewEvent, StoredEvent};

use super::sample::CaseContext;
use super::violation::{Verdict, same};
use crate::format::{EventFormat, FormatError};
use crate::{ActorKind, Behavior, Context, Effect, Recovery, ReplyTo, Supervision};

/// Counts the stored events that it reads.
struct DropsAll(Arc<AtomicU64>);

impl EventFormat<()> for DropsAll {
    fn to_journal(&self, (): &()) -> Result<Vec<NewEvent>, FormatError> {
        Ok(Vec::new())
    }

    fn from_journal(&self, _: &StoredEvent) -> Result<Vec<()>, FormatError> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(Vec::new())
    }
}

/// Replies with its last sequence number.
struct Numbered;

impl Behavior for Numbered {
    type State = ();
    type Command = ReplyTo<u64>;
    type Event = ();

    fn empty_state(&self) {}

    fn apply((): &mut (), (): &()) {}

    fn handle(&mut self, (): &(), reply_to: ReplyTo<u64>, context: &mut Context<Self>) -> Effect<Self> {
        Effect::reply(reply_to, context.last_sequence_number().0)
    }
}

pub(super) async fn recovery_limit_counts_stored_events_even_if_dropped(cx: &CaseContext<'_>) -> Verdict {
    let (sample, reads) = (cx.five_events().await?, Arc::new(AtomicU64::new(0)));
    let kind = ActorKind::new(|_| Numbered, DropsAll(reads.clone())).recovery(Recovery { max: 3, ..Recovery::default() });
    let actor = cx.actors()?.spawn(&kind.supervision(Supervision::STOP), sample.persistence_id.as_str())?;
    let last = actor.ask(cx.effort().case_time_max, |reply_to| reply_to).await;
    actor.stop();
    same("the last number", &last, &Ok(5))?;
    same("the events that were read", &reads.load(Ordering::Relaxed), &3)
}
