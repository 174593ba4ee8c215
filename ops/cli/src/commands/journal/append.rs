//! `cairn journal append`.

mod input;

use std::io;
use std::time::Duration;

use anyhow::{Context, anyhow};
use cairn_client::internals::check_atomic_write;
use cairn_client::{Appended, Criteria, Error, HighestReply, Journal, JournalWriter, NewEvent, Payload, SequenceNumber};
use clap::Args;
use futures::StreamExt;
use serde::Serialize;
use tokio::time::Instant;
use uuid::Uuid;

use crate::client::cluster::connect_for_upload;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::text::values;

use crate::text::times::time;
use input::Limit;

/// Advice for an unknown outcome: a non-atomic append may have stored only some events.
const REST: &str = "if that is rejected, read the events after that number and append the missing ones";

/// Arguments of `cairn journal append`.
#[derive(Debug, Args)]
pub struct AppendArguments {
    /// Persistence id.
    persistence_id: String,
    /// Event payloads [default: one per line of standard input].
    payloads: Vec<String>,
    /// Decode the payloads from base64.
    #[arg(long)]
    base64: bool,
    /// Serializer id.
    #[arg(long, value_name = "ID", default_value_t = 0, allow_hyphen_values = true)]
    serializer_id: i32,
    /// Serializer manifest.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    manifest: String,
    /// Event adapter manifest.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    adapter_manifest: String,
    /// Tag for each event (repeatable).
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Store all events or none.
    #[arg(long)]
    atomic: bool,
    /// Require N to be the highest sequence number.
    #[arg(long, value_name = "N")]
    after: Option<u64>,
}

#[derive(Serialize)]
struct AppendedView {
    persistence_id: String,
    first: u64,
    last: u64,
    position: u64,
    stored: String,
}

/// Runs `cairn journal append`.
///
/// # Errors
/// If the append is rejected or the cluster is unavailable.
pub async fn run(arguments: &AppendArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let events = arguments.events()?;
    let journal = connect_for_upload(options).await?.journal(arguments.persistence_id.as_str())?;
    let HighestReply { highest, saves, .. } = journal.highest().await?;
    arguments.check_after(highest)?;
    if saves.0 > 0 {
        check_no_snapshot_above(&journal, highest).await?;
    }
    check_events(&events, highest, arguments.atomic)?;
    let appended = arguments.append(&journal, highest, events, options.deadline).await?;
    let (Some(first), Some(last)) = (appended.first(), appended.last()) else {
        return Err(anyhow!(ExitError::input("no events to append")));
    };
    let printed = options.output.record(&AppendedView {
        persistence_id: arguments.persistence_id.clone(),
        first: first.first.0,
        last: last.last.0,
        position: first.position.0,
        stored: time(last.timestamp),
    });
    // Without this context, a user could mistake an output error for a failed append and repeat it.
    printed.with_context(|| format!("events {} to {} are stored", first.first, last.last))
}

/// Rejects an append below a snapshot, because recovery from that snapshot would skip the new events.
async fn check_no_snapshot_above(journal: &Journal, highest: SequenceNumber) -> anyhow::Result<()> {
    let above = Criteria { sequence_number_min: SequenceNumber(highest.0 + 1), ..Criteria::LATEST };
    let Some(snapshot) = journal.snapshots(above).await?.pop() else { return Ok(()) };
    // Read again: an actor may have written events and saved a snapshot in the meantime.
    let (number, highest) = (snapshot.sequence_number, journal.highest().await?.highest);
    if number <= highest {
        return Ok(());
    }
    let message = format!(
        "a snapshot exists at {number}, above the highest sequence number {highest}, so recovery would skip the new \
         events; delete the snapshot, or import the events with higher numbers"
    );
    Err(anyhow!(ExitError::new(Exit::Rejected, message)))
}

/// Validates all events before any is stored, as one atomic write or as one write each.
fn check_events(events: &[NewEvent], highest: SequenceNumber, atomic: bool) -> anyhow::Result<()> {
    let numbers = (highest.0 + 1..).map(SequenceNumber);
    let numbered: Vec<_> = numbers.zip(events.iter().cloned()).map(|(number, event)| event.numbered(number)).collect();
    if atomic {
        check_atomic_write(&numbered)?;
        return Ok(());
    }
    for (index, event) in numbered.iter().enumerate() {
        check_atomic_write(std::slice::from_ref(event)).with_context(|| format!("event {} of {}", index + 1, events.len()))?;
    }
    Ok(())
}

/// Stores each event as its own atomic write. The writes are pipelined and stored in order.
async fn append_each(writer: &mut JournalWriter, events: Vec<NewEvent>) -> anyhow::Result<Vec<Appended>> {
    let count = events.len();
    let mut submitted = Vec::with_capacity(count);
    let mut submit_error = None;
    for event in events {
        match writer.submit(event).await {
            Ok(sent) => submitted.push(sent),
            Err(error) => {
                submit_error = Some(error);
                break;
            }
        }
    }
    // Collect the outcome of every submitted write, even if a later submit failed. Await them sequentially: a join would poll all
    // ready futures again each time tokio's cooperative budget makes the task yield.
    let outcomes: Vec<_> = futures::stream::iter(submitted).then(|sent| sent).collect().await;
    let (mut stored, mut failed) = (Vec::with_capacity(count), Vec::new());
    for outcome in outcomes.into_iter().chain(submit_error.map(Err)) {
        match outcome {
            Ok(appended) => stored.push(appended),
            Err(error) => failed.push(error),
        }
    }
    let Some(first) = failed.first() else { return Ok(stored) };
    // If any event may have been stored, the overall outcome is unknown.
    let error = failed.iter().find(|error| !error.is_definite()).unwrap_or(first).clone();
    let Some(last) = stored.last() else { return Err(error.into()) };
    let partly = format!("{} of {count} events are stored, up to sequence number {}", stored.len(), last.last);
    if error.is_definite() {
        // After a partial append, the exit codes that mean "not applied" would be wrong.
        return Err(anyhow!(ExitError::new(Exit::Failed, format!("{partly}; the others are not: {error}"))));
    }
    Err(anyhow!(error).context(partly))
}

impl AppendArguments {
    /// Appends after `highest`, and retries on conflicts for up to `timeout`. It does not claim the journal, so the current
    /// writer is fenced only if an event is stored.
    async fn append(
        &self,
        journal: &Journal,
        mut highest: SequenceNumber,
        events: Vec<NewEvent>,
        timeout: Duration,
    ) -> anyhow::Result<Vec<Appended>> {
        let started = Instant::now();
        loop {
            let mut writer = journal.writer(Uuid::new_v4().into(), None, highest);
            let appended = if self.atomic {
                writer.append_all(events.clone()).await.map(|appended| vec![appended]).map_err(Into::into)
            } else {
                append_each(&mut writer, events.clone()).await
            };
            match appended.as_ref().err().and_then(|error| error.downcast_ref::<Error>()) {
                // Another writer got there first and nothing was stored. Retry after its events.
                Some(Error::Conflict { highest: theirs, .. }) if self.after.is_none() => highest = *theirs,
                Some(error) if !error.is_definite() => {
                    return appended.context(format!("to avoid duplicates, retry with `--after {highest}`; {REST}"));
                }
                _ => return appended,
            }
            if started.elapsed() >= timeout {
                let message = "every attempt conflicted with another writer until the deadline; nothing was stored";
                return Err(anyhow!(ExitError::new(Exit::Unavailable, message)));
            }
        }
    }

    fn check_after(&self, highest: SequenceNumber) -> anyhow::Result<()> {
        match self.after {
            Some(after) if highest != SequenceNumber(after) => {
                let message = format!("conflict: the journal's highest sequence number is {highest}, not {after}");
                Err(anyhow!(ExitError::new(Exit::Rejected, message)))
            }
            _ => Ok(()),
        }
    }

    fn events(&self) -> anyhow::Result<Vec<NewEvent>> {
        let limit = if self.atomic { Limit::ATOMIC } else { Limit::SEPARATE };
        let events = match self.payloads.as_slice() {
            [] => input::read(io::stdin().lock(), &limit, |payload| self.event(payload))?,
            payloads => payloads.iter().map(|payload| self.event(payload.clone())).collect::<anyhow::Result<_>>()?,
        };
        if events.is_empty() {
            return Err(anyhow!(ExitError::input("no events to append")));
        }
        Ok(events)
    }

    fn event(&self, payload: String) -> anyhow::Result<NewEvent> {
        let bytes = if self.base64 {
            values::base64(&payload).map_err(|error| anyhow!(ExitError::input(format!("{payload:?}: not base64: {error}"))))?
        } else {
            payload.into_bytes()
        };
        Ok(NewEvent {
            payload: Payload { serializer_id: self.serializer_id, manifest: self.manifest.clone(), bytes: bytes.into() },
            adapter_manifest: self.adapter_manifest.clone(),
            metadata: None,
            tags: self.tags.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::{Failure, Reason};
    use cairn_client::memory::{Fault, MemoryCairn};
    use cairn_machine::Command;
    use cairn_machine::limits::ATOMIC_WRITE_BYTES_MAX;

    use super::*;
    use crate::error;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn arguments(atomic: bool, after: Option<u64>) -> AppendArguments {
        AppendArguments {
            persistence_id: String::new(),
            payloads: Vec::new(),
            base64: false,
            serializer_id: 0,
            manifest: String::new(),
            adapter_manifest: String::new(),
            tags: Vec::new(),
            atomic,
            after,
        }
    }

    #[tokio::test]
    async fn rejected_append_does_not_fence_the_current_writer() {
        let cluster = MemoryCairn::new();
        let mut owner = cluster.client().journal("owned").expect("a valid id").claim().await.expect("the claim succeeds");
        cluster.inject(|command| match command {
            Command::Write(_) => Fault::Refuse(Box::new(Failure::new(Reason::ReadOnly, "the disks are full"))),
            _ => Fault::None,
        });
        let journal = cluster.client().journal("owned").expect("a valid id");
        let error = arguments(false, None).append(&journal, SequenceNumber(0), vec!["mine".into()], TIMEOUT).await;
        assert_eq!(error::exit_of(&error.expect_err("the cluster is read-only")), Exit::Unavailable);
        assert_eq!(journal.highest().await.expect("the read succeeds").epoch, owner.epoch().expect("it was claimed"));
        cluster.inject(|_| Fault::None);
        owner.append("still its own").await.expect("the writer is not fenced");
    }

    #[tokio::test]
    async fn append_retries_after_a_conflict_unless_after_is_set() {
        let journal = MemoryCairn::new().client().journal("busy").expect("a valid id");
        journal.claim().await.expect("the claim succeeds").append("theirs").await.expect("it is stored");
        for atomic in [false, true] {
            let read = SequenceNumber(0);
            let refused = arguments(atomic, Some(0)).append(&journal, read, vec!["mine".into()], TIMEOUT).await;
            assert_eq!(error::exit_of(&refused.expect_err("event 1 exists")), Exit::Rejected);
            let appended = arguments(atomic, None).append(&journal, read, vec!["mine".into(), "too".into()], TIMEOUT).await;
            let last = appended.expect("the retry succeeds").last().expect("two events").last;
            assert_eq!(last, journal.highest().await.expect("the read succeeds").highest);
        }
        assert_eq!(journal.highest().await.expect("the read succeeds").highest, SequenceNumber(5));
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_appends_all_succeed_and_a_timeout_is_retryable() {
        let (journal, arguments) = (MemoryCairn::new().client().journal("busy").expect("a valid id"), arguments(false, None));
        let append = |timeout| arguments.append(&journal, SequenceNumber(0), vec!["mine".into()], timeout);
        futures::future::try_join_all([TIMEOUT; 40].map(append)).await.expect("every append succeeds");
        assert_eq!(error::exit_of(&append(Duration::ZERO).await.expect_err("the append conflicts")), Exit::Unavailable);
        assert_eq!(journal.highest().await.expect("the read succeeds").highest, SequenceNumber(40));
    }

    #[tokio::test]
    async fn partial_append_reports_how_many_events_were_stored() {
        let journal = MemoryCairn::new().client().journal("part").expect("a valid id");
        let mut writer = journal.claim().await.expect("the claim succeeds");
        let too_large = "x".repeat(ATOMIC_WRITE_BYTES_MAX + 1);
        let events = ["one", "two", &too_large, "four"].map(|text| NewEvent::from(text.to_owned()));
        let error = append_each(&mut writer, events.into()).await.expect_err("the third is too large");
        assert_eq!(error::exit_of(&error), Exit::Failed, "a partial append must not report `not applied`");
        assert!(error.to_string().contains("2 of 4 events are stored, up to sequence number 2"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_outcome_names_the_after_value_for_a_retry() {
        let cluster = MemoryCairn::new();
        cluster.inject(|_| Fault::Silence);
        let journal = cluster.client().journal("silent").expect("a valid id");
        let error = arguments(false, None)
            .append(&journal, SequenceNumber(7), vec!["one".into()], TIMEOUT)
            .await
            .expect_err("no node responds");
        assert_eq!(error::exit_of(&error), Exit::Unknown);
        assert!(error::text(&error).contains("`--after 7`"), "{error}");
    }
}
