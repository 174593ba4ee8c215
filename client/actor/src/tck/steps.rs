//! Cases that cancel a write, or kill its leader, at each step of the write path.
//!
//! No claim protects the journal here. If a write was not stored, the next one reuses its sequence numbers, and is refused if the
//! earlier write has been stored since.

use std::time::Duration;

use cairn_client::Event;
use futures::future::{join3, maybe_done, try_join_all};

use super::sample::{CaseContext, NO_BOUND, Sample, event, first_event, stored};
use super::violation::{Verdict, Violation, holds, same};

/// Events per atomic write.
const EVENTS: u64 = 30;
/// How long a read gets to overtake a paused write.
const READ_AHEAD_TIME: Duration = Duration::from_millis(100);

/// The fault to inject when a write reaches its step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    CallerCancels,
    LeaderDiesAndCallerCancels,
    LeaderDiesAndCallerRetries,
}

/// A journal and its expected contents.
struct Expected<'a> {
    cx: &'a CaseContext<'a>,
    reader: Sample<'a>,
    events: Vec<Event>,
}

impl<'a> Expected<'a> {
    async fn new(cx: &'a CaseContext<'a>) -> Result<Self, Violation> {
        let reader = cx.five_events().await?.by(cx.subject.second_store(), "reader");
        Ok(Self { cx, reader, events: (1..=5).map(first_event).collect() })
    }

    /// The next writer and its events.
    fn next_write(&self, name: &str) -> (Sample<'a>, Vec<Event>) {
        let highest = self.events.len() as u64;
        let events = (highest + 1..=highest + EVENTS).map(|number| event(number, name.to_owned()));
        (self.reader.by(self.cx.store(), name), events.collect())
    }

    /// Checks that a write is stored completely or not at all, and is stored if it was acknowledged.
    async fn write_through(&mut self, step: &str, fault: Fault) -> Verdict {
        let (subject, before) = (self.cx.subject, self.events.len() as u64);
        let (writer, events) = self.next_write(&format!("{step}, {fault:?}"));
        let write = writer.request(vec![events.clone()]);
        let mut writing = Box::pin(maybe_done(writer.write(&write)));
        subject.stop_at(step, Box::pin(writing.as_mut())).await;
        if fault != Fault::CallerCancels {
            subject.kill_leader().await;
            subject.resume().await;
        }
        if fault == Fault::LeaderDiesAndCallerRetries {
            writing.as_mut().await;
        }
        let acknowledged = writing.as_mut().take_output().map(|result| stored(result?)).transpose()?;
        drop(writing);
        let resume = async {
            if fault == Fault::CallerCancels {
                tokio::time::sleep(READ_AHEAD_TIME).await;
                subject.resume().await;
            }
        };
        // Only while all nodes run.
        let at_each_node = (fault == Fault::CallerCancels).then(|| subject.highest_at_each_node(&self.reader.persistence_id));
        let (highest, node_highests, ()) =
            join3(self.reader.highest(), try_join_all(at_each_node.unwrap_or_default()), resume).await;
        let highest = highest?;
        for at_one in node_highests? {
            same("the highest number at one of the nodes", &at_one.0, &highest)?;
        }
        holds(acknowledged.is_none() || highest > before, || "an acknowledged write is missing".to_owned())?;
        if highest > before {
            self.events.extend(events);
        }
        same("the highest number", &highest, &(self.events.len() as u64))?;
        self.check_contents().await
    }

    /// Writes without a fault.
    async fn write_after(&mut self, step: &str) -> Verdict {
        let (writer, events) = self.next_write(&format!("after {step}"));
        writer.store_all(vec![events.clone()]).await?;
        self.events.extend(events);
        self.check_contents().await
    }

    async fn check_contents(&self) -> Verdict {
        let replayed: Vec<_> = self.reader.replay(1, NO_BOUND, NO_BOUND).await?.into_iter().map(|stored| stored.event).collect();
        same("the event count", &replayed.len(), &self.events.len())?;
        same("the events", &replayed, &self.events)
    }
}

/// Prefixes a violation with its step.
fn at(step: &str) -> impl Fn(Violation) -> Violation {
    move |violation| Violation::new(format!("{step}: {violation}"))
}

pub(super) async fn atomic_write_stays_atomic_if_its_leader_is_killed_at_any_step(cx: &CaseContext<'_>) -> Verdict {
    let mut journal = Expected::new(cx).await?;
    for step in cx.subject.steps() {
        journal.write_through(step, Fault::LeaderDiesAndCallerCancels).await.map_err(at(step))?;
        journal.write_through(step, Fault::LeaderDiesAndCallerRetries).await.map_err(at(step))?;
    }
    Ok(())
}

pub(super) async fn atomic_write_canceled_at_any_step_is_counted_or_never_stored(cx: &CaseContext<'_>) -> Verdict {
    let mut journal = Expected::new(cx).await?;
    for step in cx.subject.steps() {
        journal.write_through(step, Fault::CallerCancels).await.map_err(at(step))?;
        journal.write_after(step).await.map_err(at(step))?;
    }
    Ok(())
}
