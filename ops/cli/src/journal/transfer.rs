//! `cairn journal import` and `export`.

use std::cell::Cell;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use cairn_client::Error;
use cairn_machine::{PersistenceId, WriteReply};
use indicatif::ProgressBar;
use serde::Serialize;
use tokio::io::{AsyncBufRead, BufReader};

use super::FromNode;
use crate::connect::connect;
use crate::destination::Destination;
use crate::exit::{Exit, Stop};
use crate::export::{Losses, Order, export};
use crate::import::{ImportError, InputWrite, InputWrites, Observer, Pace, import};
use crate::output::remark;
use crate::shared::Shared;
use crate::source::Source;
use crate::{failure, progress};

/// What is read from the file at a time, in bytes.
const READ_BYTES: usize = 256 * 1024;
/// Atomic writes in one request at most.
const WRITES_PER_REQUEST_MAX: usize = 64;
/// Atomic writes read ahead at most.
const WRITES_AHEAD_MAX: usize = 8_192;

#[derive(Serialize)]
struct ImportedView {
    events: u64,
    atomic_writes: u64,
}

#[derive(Serialize)]
struct ExportedView {
    events: u64,
    file: PathBuf,
}

/// Tells what is stored; sends as fast as the cluster takes it.
struct Bar {
    bar: ProgressBar,
    events: Cell<u64>,
}

impl Bar {
    fn new(bar: ProgressBar) -> Self {
        Self { bar, events: Cell::new(0) }
    }
}

impl Observer for Bar {
    async fn ready(&self) {}

    fn sent(&self, _: &[InputWrite]) {}

    fn acknowledged(&self, writes: Vec<InputWrite>, _: &WriteReply) {
        let events = self.events.get() + writes.iter().map(|write| write.events.len() as u64).sum::<u64>();
        self.events.set(events);
        self.bar.set_message(format!("{events} events"));
    }

    fn joins(&self, persistence_id: &PersistenceId) {
        self.bar.suspend(|| {
            remark(format_args!("cairn: {persistence_id:?} has events of another writer: the imported ones go behind those"))
        });
    }

    fn failed(&self, _: &[InputWrite]) {}
}

/// Runs `cairn journal import`.
///
/// # Errors
/// The first line that is wrong or refused, or why the cluster could not answer. Running it again is safe.
pub async fn import_file(file: &Path, in_flight: u16, shared: &Shared) -> anyhow::Result<()> {
    // First, as the cluster may be waited for.
    let (input, bar) = open(file).await.map_err(|error| Stop::input(format!("open {}: {error}", file.display())))?;
    let cairn = connect(shared).await.inspect_err(|_| bar.finish_and_clear())?;
    let pace = Pace {
        requests_in_flight_max: usize::from(in_flight),
        writes_per_request_max: WRITES_PER_REQUEST_MAX,
        writes_ahead_max: WRITES_AHEAD_MAX,
    };
    let bar = Bar::new(bar);
    let imported = import(InputWrites::new(input), &cairn, &bar, pace).await;
    bar.bar.finish_and_clear();
    let imported = imported.map_err(|error| stopped(file, error))?;
    shared.output.record(&ImportedView { events: imported.events, atomic_writes: imported.atomic_writes })
}

/// What is imported, and a bar that shows how much of it was read.
async fn open(file: &Path) -> io::Result<(Box<dyn AsyncBufRead + Unpin>, ProgressBar)> {
    if file == Path::new("-") {
        return Ok((Box::new(BufReader::with_capacity(READ_BYTES, tokio::io::stdin())), progress::of_unknown("import")));
    }
    let opened = tokio::fs::File::open(file).await?;
    let about = opened.metadata().await?;
    // A pipe has no length.
    let bar = if about.is_file() { progress::of_file("import", about.len()) } else { progress::of_unknown("import") };
    Ok((Box::new(BufReader::with_capacity(READ_BYTES, bar.wrap_async_read(opened))), bar))
}

/// Says why an import stopped, and whether it goes on when it is run again: where a write had no answer it does. What is refused or
/// cannot be read stays so, and standard input is used up.
fn stopped(file: &Path, error: ImportError<Error>) -> anyhow::Error {
    let error = anyhow!(error);
    let goes_on = file != Path::new("-") && matches!(failure::exit_of(&error), Exit::Unavailable | Exit::Unknown);
    let advice = if goes_on { "; running the same command again continues it" } else { "" };
    error.context(format!("import {}{advice}", file.display()))
}

/// Runs `cairn journal export`.
///
/// # Errors
/// Why the events cannot be read or written.
pub async fn export_file(file: &Path, prefix: &str, order: Order, from: &FromNode, shared: &Shared) -> anyhow::Result<()> {
    if from.local && order == Order::Position {
        // Up to where a shard is followed is the leader's to say.
        return Err(anyhow!(Stop::new(Exit::Usage, "--local cannot be used with --order position, which asks the leader")));
    }
    // First, as the cluster may be waited for.
    let to = Destination::unless_standard_output(file)?;
    let source = from.source(shared).await?;
    let bar = progress::of_unknown("list the journals");
    let before = Losses::of(&source, prefix).await;
    bar.finish_and_clear();
    let before = before.context("list the journals")?;
    if let Some(mut out) = to {
        let events = export_told(&source, prefix, order, &mut out, &progress::of_unknown("export")).await;
        let events = events.with_context(|| format!("export to {}", file.display()))?;
        out.finish()?;
        shared.output.record(&ExportedView { events, file: file.to_owned() })?;
    } else {
        // Events that come on a terminal show by themselves how it goes on.
        let bar = if io::stdout().is_terminal() { ProgressBar::hidden() } else { progress::of_unknown("export") };
        export_told(&source, prefix, order, &mut io::stdout(), &bar).await.context("export to standard output")?;
    }
    if let Some(lacking) = before.lacking(&source, prefix).await {
        remark(format_args!("cairn: {lacking}"));
    }
    Ok(())
}

/// Exports, tells how many events there are meanwhile, and gives how many there were.
async fn export_told(
    source: &Source,
    prefix: &str,
    order: Order,
    out: &mut impl Write,
    bar: &ProgressBar,
) -> anyhow::Result<u64> {
    let events = export(source, prefix, order, out, |count| bar.set_message(format!("{count} events"))).await;
    bar.finish_and_clear();
    events
}

#[cfg(test)]
mod tests {
    use cairn_machine::PersistenceId;

    use super::*;
    use crate::import::InputError;

    #[test]
    fn only_an_import_that_goes_on_when_it_is_run_again_says_so() {
        let without_answer = |source| {
            let persistence_id = PersistenceId::new("a").expect("a good id");
            ImportError::Write { line: 1, persistence_id, source }
        };
        let unavailable = || without_answer(Error::Unavailable { message: String::new() });
        let says_so = |file, error| stopped(Path::new(file), error).to_string().contains("again");
        assert!(says_so("events.jsonl", unavailable()));
        assert!(says_so("events.jsonl", without_answer(Error::Unknown { message: String::new() })));
        assert!(!says_so("-", unavailable()), "standard input is used up");
        assert!(!says_so("events.jsonl", without_answer(Error::Invalid { message: String::new() })));
        assert!(!says_so("events.jsonl", InputError::TooLong { line: 1 }.into()));
    }
}
