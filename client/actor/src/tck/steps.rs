//! A write that is given up, or whose leader is killed, at each of the steps that it takes (contract 7.8 and 7.9).
//!
//! No claim shields a journal here. Each write wants the numbers of the one before it if that was not there, and is refused if it has come
//! by now.

use std::time::Duration;

use cairn_client::Event;
use futures::future::{join3, maybe_done, try_join_all};

use super::sample::{Examined, NO_BOUND, Sample, event, first_event, stored};
use super::violation::{Verdict, Violation, holds, same};

/// Events of one atomic write.
const EVENTS: u64 = 30;
/// How long a read has to overtake a write that is stopped.
const READ_AHEAD_TIME: Duration = Duration::from_millis(100);

/// What happens when a write has come to its step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mishap {
    CallerGivesUp,
    LeaderDiesAndCallerGivesUp,
    LeaderDiesAndCallerTriesAgain,
}

/// A journal, and what it must hold.
struct Expected<'a> {
    examined: &'a Examined<'a>,
    reader: Sample<'a>,
    events: Vec<Event>,
}

impl<'a> Expected<'a> {
    async fn new(examined: &'a Examined<'a>) -> Result<Self, Violation> {
        let reader = examined.five_events().await?.by(examined.subject.second_store(), "reader");
        Ok(Self { examined, reader, events: (1..=5).map(first_event).collect() })
    }

    /// Who writes next, and what.
    fn next_write(&self, name: &str) -> (Sample<'a>, Vec<Event>) {
        let highest = self.events.len() as u64;
        let events = (highest + 1..=highest + EVENTS).map(|number| event(number, name.to_owned()));
        (self.reader.by(self.examined.store(), name), events.collect())
    }

    /// A write is whole or not there, and there if it was acknowledged.
    async fn write_through(&mut self, step: &str, mishap: Mishap) -> Verdict {
        let (subject, before) = (self.examined.subject, self.events.len() as u64);
        let (writer, events) = self.next_write(&format!("{step}, {mishap:?}"));
        let write = writer.request(vec![events.clone()]);
        let mut writing = Box::pin(maybe_done(writer.write(&write)));
        subject.stop_at(step, Box::pin(writing.as_mut())).await;
        if mishap != Mishap::CallerGivesUp {
            subject.kill_leader().await;
            subject.resume().await;
        }
        if mishap == Mishap::LeaderDiesAndCallerTriesAgain {
            writing.as_mut().await;
        }
        let acknowledged = writing.as_mut().take_output().map(|answer| stored(answer?)).transpose()?;
        drop(writing);
        let resume = async {
            if mishap == Mishap::CallerGivesUp {
                tokio::time::sleep(READ_AHEAD_TIME).await;
                subject.resume().await;
            }
        };
        // Only while all nodes run.
        let at_each_node = (mishap == Mishap::CallerGivesUp).then(|| subject.highest_at_each_node(&self.reader.persistence_id));
        let (told, told_at_each_node, ()) =
            join3(self.reader.highest(), try_join_all(at_each_node.unwrap_or_default()), resume).await;
        let told = told?;
        for at_one in told_at_each_node? {
            same("the highest number at one of the nodes", &at_one.0, &told)?;
        }
        holds(acknowledged.is_none() || told > before, || "an acknowledged write is not there".to_owned())?;
        if told > before {
            self.events.extend(events);
        }
        same("the highest number", &told, &(self.events.len() as u64))?;
        self.is_there().await
    }

    /// A write to which nothing happens.
    async fn write_after(&mut self, step: &str) -> Verdict {
        let (writer, events) = self.next_write(&format!("after {step}"));
        writer.store_all(vec![events.clone()]).await?;
        self.events.extend(events);
        self.is_there().await
    }

    async fn is_there(&self) -> Verdict {
        let replayed: Vec<_> = self.reader.replay(1, NO_BOUND, NO_BOUND).await?.into_iter().map(|stored| stored.event).collect();
        same("how many events there are", &replayed.len(), &self.events.len())?;
        same("the events", &replayed, &self.events)
    }
}

/// Says where it was seen.
fn at(step: &str) -> impl Fn(Violation) -> Violation {
    move |violation| Violation::new(format!("{step}: {violation}"))
}

pub(super) async fn an_atomic_write_is_whole_or_never_there_at_whichever_step_its_leader_is_killed(
    examined: &Examined<'_>,
) -> Verdict {
    let mut journal = Expected::new(examined).await?;
    for step in examined.subject.steps() {
        journal.write_through(step, Mishap::LeaderDiesAndCallerGivesUp).await.map_err(at(step))?;
        journal.write_through(step, Mishap::LeaderDiesAndCallerTriesAgain).await.map_err(at(step))?;
    }
    Ok(())
}

pub(super) async fn an_atomic_write_that_is_given_up_at_any_step_is_in_the_next_highest_number_or_never_there(
    examined: &Examined<'_>,
) -> Verdict {
    let mut journal = Expected::new(examined).await?;
    for step in examined.subject.steps() {
        journal.write_through(step, Mishap::CallerGivesUp).await.map_err(at(step))?;
        journal.write_after(step).await.map_err(at(step))?;
    }
    Ok(())
}
