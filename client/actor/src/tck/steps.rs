//! A write whose leader is killed at each of the steps that it takes (contract 7.8 and 7.9).

use cairn_client::{Error, Event, Write, WriteReply};
use futures::future::maybe_done;

use super::sample::{Examined, NO_BOUND, Sample, event, first_event, stored};
use super::violation::{Verdict, Violation, holds, same};

/// Events of the atomic write.
const EVENTS: u64 = 30;

/// What the caller does when the leader is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    GivesUp,
    TriesAgain,
}

pub(super) async fn an_atomic_write_is_whole_or_never_there_at_whichever_step_its_leader_is_killed(
    examined: &Examined<'_>,
) -> Verdict {
    let sample = examined.five_events().await?;
    let reader = sample.by(examined.subject.second_store(), "reader");
    let mut journal: Vec<_> = (1..=5).map(first_event).collect();
    for step in examined.subject.steps() {
        // In this order: the second wants the numbers of a write that was not there, and is refused if that has come by now.
        for caller in [Caller::GivesUp, Caller::TriesAgain] {
            let what = format!("{step}, {caller:?}");
            let writer = sample.by(sample.store, &format!("writer-{}-{caller:?}", journal.len()));
            let highest = journal.len() as u64;
            let events: Vec<_> = (highest + 1..=highest + EVENTS).map(|number| event(number, what.clone())).collect();
            let answer = killed_at(examined, step, caller, &writer, &writer.request(vec![events.clone()])).await;
            let acknowledged = answer.map(|answer| stored(answer?)).transpose();
            let acknowledged = acknowledged.map_err(|violation| Violation::new(format!("{what}: {violation}")))?;
            let told = reader.highest().await?;
            if told > highest {
                journal.extend(events);
            }
            same(&format!("{what}: the highest number"), &told, &(journal.len() as u64))?;
            holds(acknowledged.is_none() || told > highest, || format!("{what}: an acknowledged write is not there"))?;
            same(&format!("{what}: the events"), &replayed(&reader).await?, &journal)?;
        }
    }
    Ok(())
}

/// Writes, and has the leader killed at a step. Gives the answer, if the caller has got one.
async fn killed_at(
    examined: &Examined<'_>,
    step: &str,
    caller: Caller,
    writer: &Sample<'_>,
    write: &Write,
) -> Option<Result<WriteReply, Error>> {
    let mut writing = Box::pin(maybe_done(writer.write(write)));
    examined.subject.kill_at(step, Box::pin(writing.as_mut())).await;
    if caller == Caller::TriesAgain {
        writing.as_mut().await;
    }
    writing.as_mut().take_output()
}

async fn replayed(reader: &Sample<'_>) -> Result<Vec<Event>, Violation> {
    Ok(reader.replay(1, NO_BOUND, NO_BOUND).await?.into_iter().map(|stored| stored.event).collect())
}
