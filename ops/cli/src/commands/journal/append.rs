//! `cairn journal append`.

use std::io;
use std::time::Duration;

use anyhow::{Context, anyhow};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cairn_client::{
    Appended, Criteria, Error, HighestReply, Journal, JournalWriter, NewEvent, Payload, SequenceNumber, check_atomic_write,
};
use clap::Args;
use futures::StreamExt;
use serde::Serialize;
use tokio::time::Instant;
use uuid::Uuid;

use crate::client::cluster::connect_to_send;
use crate::exit::{Exit, Stop};
use crate::global_options::Shared;

use super::view::time;

/// Of an append whose outcome is unknown some events may be stored, unless it is atomic.
const REST: &str = "if that is refused, see what came after that number, and append what is missing";

/// `cairn journal append ..`
#[derive(Debug, Args)]
pub struct AppendArguments {
    /// The persistence id.
    persistence_id: String,
    /// The events' payloads; without any, each line of standard input is one.
    payloads: Vec<String>,
    /// The payloads are base64.
    #[arg(long)]
    base64: bool,
    /// The id of the serializer in your actor system.
    #[arg(long, default_value_t = 0, allow_hyphen_values = true)]
    serializer_id: i32,
    /// The serializer's manifest.
    #[arg(long, default_value = "")]
    manifest: String,
    /// The event adapter's manifest.
    #[arg(long, default_value = "")]
    adapter_manifest: String,
    /// A tag. Can be repeated.
    #[arg(long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// Store all events or none. Without it another writer may come between two of them, and those behind it are not stored.
    #[arg(long)]
    atomic: bool,
    /// Store only if the journal's highest number is this.
    #[arg(long, value_name = "NUMBER")]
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
/// What the cluster refused, or why it could not answer.
pub async fn run(arguments: &AppendArguments, shared: &Shared) -> anyhow::Result<()> {
    let events = arguments.events()?;
    let journal = connect_to_send(shared).await?.journal(arguments.persistence_id.as_str())?;
    let HighestReply { highest, saves, .. } = journal.highest().await?;
    arguments.check_after(highest)?;
    if saves.0 > 0 {
        check_no_snapshot_above(&journal, highest).await?;
    }
    check_events(&events, highest, arguments.atomic)?;
    let appended = arguments.append(&journal, highest, events, shared.deadline).await?;
    let (Some(first), Some(last)) = (appended.first(), appended.last()) else {
        return Err(anyhow!(Stop::input("there is no event to append")));
    };
    let told = shared.output.record(&AppendedView {
        persistence_id: arguments.persistence_id.clone(),
        first: first.first.0,
        last: last.last.0,
        position: first.position.0,
        stored: time(last.timestamp),
    });
    // Else it would be taken for the cluster's failure, and appended again.
    told.with_context(|| format!("events {} to {} are stored", first.first, last.last))
}

/// A recovery from such a snapshot would leave the new events out.
async fn check_no_snapshot_above(journal: &Journal, highest: SequenceNumber) -> anyhow::Result<()> {
    let above = Criteria { sequence_number_min: SequenceNumber(highest.0 + 1), ..Criteria::LATEST };
    let Some(snapshot) = journal.snapshots(above).await?.pop() else { return Ok(()) };
    // An actor may have written and saved meanwhile.
    let (number, highest) = (snapshot.sequence_number, journal.highest().await?.highest);
    if number <= highest {
        return Ok(());
    }
    let message = format!(
        "a snapshot stands at {number}, above the highest number {highest}: no recovery from it would find the events; \
         delete it, or import them with numbers above it"
    );
    Err(anyhow!(Stop::new(Exit::Refused, message)))
}

/// Refuses what no writer takes, before anything is stored: events behind the journal's highest number, stored together or each by itself.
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

/// Stores each event by itself: all in flight at once, stored in order.
async fn append_each(writer: &mut JournalWriter, events: Vec<NewEvent>) -> anyhow::Result<Vec<Appended>> {
    let count = events.len();
    let mut submitted = Vec::with_capacity(count);
    let mut not_taken = None;
    for event in events {
        match writer.submit(event).await {
            Ok(sent) => submitted.push(sent),
            Err(error) => {
                not_taken = Some(error);
                break;
            }
        }
    }
    // What was sent has an outcome of its own, also if a later event was not taken. One after the other: joined, all that are ready would be
    // polled anew each time that tokio has the task take a pause.
    let outcomes: Vec<_> = futures::stream::iter(submitted).then(|sent| sent).collect().await;
    let (mut stored, mut failed) = (Vec::with_capacity(count), Vec::new());
    for outcome in outcomes.into_iter().chain(not_taken.map(Err)) {
        match outcome {
            Ok(appended) => stored.push(appended),
            Err(error) => failed.push(error),
        }
    }
    let Some(first) = failed.first() else { return Ok(stored) };
    // One event that may be stored makes the outcome unknown.
    let error = failed.iter().find(|error| !error.is_definite()).unwrap_or(first).clone();
    let Some(last) = stored.last() else { return Err(error.into()) };
    let partly = format!("{} of {count} events are stored, up to number {}", stored.len(), last.last);
    if error.is_definite() {
        // Neither "nothing was done" nor "try again" is true any more.
        return Err(anyhow!(Stop::new(Exit::Failed, format!("{partly}; the others are not: {error}"))));
    }
    Err(anyhow!(error).context(partly))
}

impl AppendArguments {
    /// Stores events behind the journal's highest number. Without a claim: whoever writes there is fenced by the first event that is
    /// stored, and by nothing that is refused. While others take its place it tries again, for as long as its patience lasts.
    async fn append(
        &self,
        journal: &Journal,
        mut highest: SequenceNumber,
        events: Vec<NewEvent>,
        patience: Duration,
    ) -> anyhow::Result<Vec<Appended>> {
        let begun = Instant::now();
        loop {
            let mut writer = journal.writer(Uuid::new_v4().into(), None, highest);
            let appended = if self.atomic {
                writer.append_all(events.clone()).await.map(|appended| vec![appended]).map_err(Into::into)
            } else {
                append_each(&mut writer, events.clone()).await
            };
            match appended.as_ref().err().and_then(|error| error.downcast_ref::<Error>()) {
                // Others were faster: nothing is stored, and it may come behind theirs.
                Some(Error::Conflict { highest: theirs, .. }) if self.after.is_none() => highest = *theirs,
                Some(error) if !error.is_definite() => {
                    return appended.context(format!("to store nothing twice, repeat it with `--after {highest}`; {REST}"));
                }
                _ => return appended,
            }
            if begun.elapsed() >= patience {
                let message = "others wrote to the journal at each try, until the deadline: nothing is stored";
                return Err(anyhow!(Stop::new(Exit::Unavailable, message)));
            }
        }
    }

    fn check_after(&self, highest: SequenceNumber) -> anyhow::Result<()> {
        match self.after {
            Some(after) if highest != SequenceNumber(after) => {
                let message = format!("conflict: the journal's highest number is {highest}, not {after}");
                Err(anyhow!(Stop::new(Exit::Refused, message)))
            }
            _ => Ok(()),
        }
    }

    fn events(&self) -> anyhow::Result<Vec<NewEvent>> {
        let payloads = match self.payloads.as_slice() {
            [] => lines_of_standard_input()?,
            payloads => payloads.to_vec(),
        };
        if payloads.is_empty() {
            return Err(anyhow!(Stop::input("there is no event to append")));
        }
        payloads.into_iter().map(|payload| self.event(payload)).collect()
    }

    fn event(&self, payload: String) -> anyhow::Result<NewEvent> {
        let bytes = if self.base64 {
            BASE64_STANDARD.decode(&payload).map_err(|error| anyhow!(Stop::input(format!("{payload:?}: not base64: {error}"))))?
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

fn lines_of_standard_input() -> anyhow::Result<Vec<String>> {
    let text = io::read_to_string(io::stdin()).map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => {
            anyhow!(Stop::input("standard input is not UTF-8: give other bytes as base64, with --base64"))
        }
        _ => anyhow!(error).context("read standard input"),
    })?;
    Ok(text.lines().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::{Failure, Reason};
    use cairn_client::memory::{Fault, MemoryCairn};
    use cairn_machine::Command;
    use cairn_machine::limits::ATOMIC_WRITE_BYTES_MAX;

    use super::*;
    use crate::error;

    const PATIENCE: Duration = Duration::from_secs(30);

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
    async fn an_append_that_is_not_stored_leaves_the_journal_to_its_writer() {
        let cluster = MemoryCairn::new();
        let mut owner = cluster.client().journal("owned").expect("a good id").claim().await.expect("nobody else is there");
        cluster.inject(|command| match command {
            Command::Write(_) => Fault::Refuse(Box::new(Failure::new(Reason::ReadOnly, "the disks are full"))),
            _ => Fault::None,
        });
        let journal = cluster.client().journal("owned").expect("a good id");
        let error = arguments(false, None).append(&journal, SequenceNumber(0), vec!["mine".into()], PATIENCE).await;
        assert_eq!(error::exit_of(&error.expect_err("no writes are taken")), Exit::Unavailable);
        assert_eq!(journal.highest().await.expect("it can be read").epoch, owner.epoch().expect("it was claimed"));
        cluster.inject(|_| Fault::None);
        owner.append("still its own").await.expect("nobody took the journal");
    }

    #[tokio::test]
    async fn an_append_comes_behind_what_others_store_at_the_same_moment_unless_it_says_after_what() {
        let journal = MemoryCairn::new().client().journal("busy").expect("a good id");
        journal.claim().await.expect("nobody else is there").append("theirs").await.expect("it is stored");
        for atomic in [false, true] {
            let read = SequenceNumber(0);
            let refused = arguments(atomic, Some(0)).append(&journal, read, vec!["mine".into()], PATIENCE).await;
            assert_eq!(error::exit_of(&refused.expect_err("event 1 is there")), Exit::Refused);
            let appended = arguments(atomic, None).append(&journal, read, vec!["mine".into(), "too".into()], PATIENCE).await;
            let last = appended.expect("there is room behind them").last().expect("two events").last;
            assert_eq!(last, journal.highest().await.expect("it can be read").highest);
        }
        assert_eq!(journal.highest().await.expect("it can be read").highest, SequenceNumber(5));
    }

    #[tokio::test(start_paused = true)]
    async fn many_appends_at_once_are_all_stored_and_one_without_time_for_that_may_be_tried_again() {
        let (journal, arguments) = (MemoryCairn::new().client().journal("busy").expect("a good id"), arguments(false, None));
        let append = |patience| arguments.append(&journal, SequenceNumber(0), vec!["mine".into()], patience);
        futures::future::try_join_all([PATIENCE; 40].map(append)).await.expect("each has its turn");
        assert_eq!(error::exit_of(&append(Duration::ZERO).await.expect_err("others were faster")), Exit::Unavailable);
        assert_eq!(journal.highest().await.expect("it can be read").highest, SequenceNumber(40));
    }

    #[tokio::test]
    async fn an_append_that_was_stored_in_part_says_how_far() {
        let journal = MemoryCairn::new().client().journal("part").expect("a good id");
        let mut writer = journal.claim().await.expect("nobody else is there");
        let too_large = "x".repeat(ATOMIC_WRITE_BYTES_MAX + 1);
        let events = ["one", "two", &too_large, "four"].map(|text| NewEvent::from(text.to_owned()));
        let error = append_each(&mut writer, events.into()).await.expect_err("the third is too large");
        assert_eq!(error::exit_of(&error), Exit::Failed, "not `nothing was done`, and not `try again`");
        assert!(error.to_string().contains("2 of 4 events are stored, up to number 2"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_append_of_unknown_outcome_names_the_number_to_repeat_it_after() {
        let cluster = MemoryCairn::new();
        cluster.inject(|_| Fault::Silence);
        let journal = cluster.client().journal("silent").expect("a good id");
        let error = arguments(false, None)
            .append(&journal, SequenceNumber(7), vec!["one".into()], PATIENCE)
            .await
            .expect_err("nobody answers");
        assert_eq!(error::exit_of(&error), Exit::Unknown);
        assert!(error::text(&error).contains("`--after 7`"), "{error}");
    }
}
