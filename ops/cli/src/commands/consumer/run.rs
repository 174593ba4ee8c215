//! `cairn consumer run`: a member that gives each batch to a command, one at a time.

use std::ffi::OsString;
use std::time::Duration;

use anyhow::{anyhow, bail};
use cairn_client::v1::{ConsumerGroup, GroupState};
use cairn_client::{Batch, Cairn, Consumer, Error, Group};
use clap::{Args, value_parser};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::program::{Program, is_output_closed};
use crate::client::cluster::connect_with_log_filter;
use crate::commands::journal::view::EventView;
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::output::{eprint_line, escape_json, one_line};
use crate::process::signals;

/// Footer of `cairn consumer run --help`.
pub(super) const HELP: &str = "\
Each batch starts the command, with one JSON event per line on standard input.
Exit code 0 acknowledges it. Otherwise its events are delivered again. Example:
  cairn consumer run orders --keyed -- kcat -P -b kafka:9092 -t orders -K '\\t'";

/// How long `--exit-when-idle` waits for a batch before it looks at the lag.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `cairn consumer run`.
#[derive(Debug, Args)]
pub struct RunArguments {
    /// Group name.
    name: String,
    /// The program and its arguments. No shell is involved.
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    /// Maximum events in a batch [default: 500].
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=10_000))]
    batch: Option<u32>,
    /// Start each line with the id and a tab.
    #[arg(long)]
    keyed: bool,
    /// Label in `show` [default: host and process id].
    #[arg(long, value_name = "LABEL")]
    member: Option<String>,
    /// Exit once the group has no lag.
    #[arg(long)]
    exit_when_idle: bool,
}

pub(super) async fn run(arguments: &RunArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let program = Program::find(&arguments.command)?;
    let (stopping, interrupted) = (CancellationToken::new(), || anyhow!(ExitError::new(Exit::Interrupted, "interrupted")));
    let second_signal = async {
        signals::stop().await?;
        stopping.cancel();
        signals::stop().await
    };
    tokio::select! {
        biased;
        signal = second_signal => signal.and(Err(interrupted())),
        ended = join_and_consume(&program, &stopping, arguments, options) => ended,
    }
}

async fn join_and_consume(
    program: &Program<'_>,
    stopping: &CancellationToken,
    arguments: &RunArguments,
    options: &GlobalOptions,
) -> anyhow::Result<()> {
    let joining = async {
        // A pause is announced here, in the words of a command line.
        let cairn = connect_with_log_filter("cairn_client::consume=error", options).await?;
        let group = cairn.group(arguments.name.as_str());
        // A caller without a grant learns that from the join. To it, the description says that there is no such group.
        let consumer = join(&cairn, arguments).await?;
        anyhow::Ok((group.describe().await?, group, consumer))
    };
    let Some(joined) = stopping.run_until_cancelled(joining).await else { return Ok(()) };
    let (described, group, mut consumer) = joined?;
    let ack_timeout = Duration::from_millis(described.settings.as_ref().map_or(0, |settings| settings.ack_timeout_millis));
    let _watchdog = signals::exit_watchdog_after(ack_timeout.saturating_add(options.deadline))?;
    let mut member = Member {
        program,
        stopping,
        arguments,
        options,
        group,
        ack_timeout,
        acknowledged: 0,
        failing_since: None,
        unanswered: None,
    };
    if !arguments.exit_when_idle {
        let state = if described.state() == GroupState::Stopped { member.stopped() } else { "consuming until Ctrl-C".to_owned() };
        eprint_line(format_args!("cairn: joined group {}; {state}", arguments.name));
    }
    let paused = consumer.paused();
    let ended = tokio::select! {
        biased;
        never = announce_pauses(paused), if !arguments.exit_when_idle => match never {},
        ended = member.consume(&mut consumer) => ended,
    };
    let left = consumer.leave().await;
    ended?;
    if let (Err(error), 1..) = (left, member.acknowledged) {
        eprint_line(format_args!("cairn: {error}"));
    }
    eprint_line(format_args!("cairn: acknowledged {} event(s)", member.acknowledged));
    Ok(())
}

async fn announce_pauses(mut paused: watch::Receiver<Option<String>>) -> std::convert::Infallible {
    while let Ok(reason) = paused.wait_for(Option::is_some).await.map(|reason| reason.clone().unwrap_or_default()) {
        eprint_line(format_args!("cairn: {}", one_line(&reason)));
        if paused.wait_for(Option::is_none).await.is_ok() {
            eprint_line(format_args!("cairn: the group is resumed"));
        }
    }
    std::future::pending().await
}

async fn join(cairn: &Cairn, arguments: &RunArguments) -> Result<Consumer, Error> {
    let label = arguments.member.clone().unwrap_or_else(|| {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        format!("{}/{}", host.trim(), std::process::id())
    });
    // Batches are processed one at a time, and one that waited here could not go to another member.
    let mut request = cairn.consume(arguments.name.as_str()).member(label).window(1);
    if let Some(events) = arguments.batch {
        request = request.batch_events_max(events);
    }
    request.start().await
}

struct Member<'a> {
    program: &'a Program<'a>,
    stopping: &'a CancellationToken,
    arguments: &'a RunArguments,
    options: &'a GlobalOptions,
    group: Group,
    ack_timeout: Duration,
    acknowledged: usize,
    /// The first failure since the last success.
    failing_since: Option<Instant>,
    /// A batch whose events are not to blame for the end. Dropping it before the member has left would fail it.
    unanswered: Option<Batch>,
}

impl Member<'_> {
    async fn consume(&mut self, consumer: &mut Consumer) -> anyhow::Result<()> {
        let exits_when_idle = self.arguments.exit_when_idle;
        loop {
            let next = tokio::select! {
                biased;
                () = self.stopping.cancelled() => return Ok(()),
                next = consumer.next() => next,
                idle = self.idle(), if exits_when_idle => return idle,
            };
            match next {
                Ok(Some(batch)) => self.process(batch).await?,
                Ok(None) => return Ok(()),
                Err(Error::Unavailable { message }) if !exits_when_idle => {
                    eprint_line(format_args!("cairn: still trying to join the group again: {message}"));
                }
                Err(error) => return Err(error.into()),
            }
            // A scheduled job must end even if its destination is down.
            if exits_when_idle && self.failing_since.is_some_and(|since| since.elapsed() >= self.options.deadline) {
                let (deadline, show) = (humantime::format_duration(self.options.deadline), self.suggest("show"));
                bail!("no batch has succeeded for {deadline} (--deadline); see `{show}`");
            }
        }
    }

    async fn process(&mut self, batch: Batch) -> anyhow::Result<()> {
        let (input, events) = (json_lines(&batch, self.arguments.keyed)?, batch.events().count());
        let mut process = match self.program.start(batch.epoch) {
            Ok(process) => process,
            Err(error) => {
                self.unanswered = Some(batch);
                return Err(error);
            }
        };
        let outcome = tokio::select! {
            biased;
            failure = process.feed(&input) => Ok(failure?),
            reason = batch.revoked() => Err(reason),
            never = self.announce_stop() => match never {},
        };
        match outcome {
            Ok(None) => {
                batch.ack();
                (self.acknowledged, self.failing_since) = (self.acknowledged + events, None);
                return Ok(());
            }
            Ok(Some(_)) if is_output_closed().await => {
                self.unanswered = Some(batch);
                bail!("standard output is closed; events that the command wrote into the pipe earlier are acknowledged");
            }
            Ok(Some(failure)) => {
                eprint_line(format_args!("cairn: {} failed: {}", subject(&batch), one_line(&failure)));
                batch.fail(failure);
            }
            Err(reason) => {
                eprint_line(format_args!(
                    "cairn: stopping the command on {}: {reason}. If a batch needs more than the group's ack timeout of {}, raise \
                     that with `cairn consumer set --ack-timeout`",
                    subject(&batch),
                    humantime::format_duration(self.ack_timeout)
                ));
                process.stop().await;
            }
        }
        self.failing_since.get_or_insert_with(Instant::now);
        Ok(())
    }

    async fn announce_stop(&self) -> std::convert::Infallible {
        self.stopping.cancelled().await;
        eprint_line(format_args!("cairn: finishing the current batch; a second signal kills the command"));
        std::future::pending().await
    }

    /// Resolves once the group has nothing to deliver.
    async fn idle(&self) -> anyhow::Result<()> {
        let is_idle = |group: &ConsumerGroup| group.lag_events == 0 && !group.lag_is_partial;
        // The lag omits what the coordinator is about to read, so one look is not enough.
        let mut was_idle = false;
        loop {
            tokio::time::sleep(IDLE_CHECK_INTERVAL).await;
            let group = self.group.describe().await?;
            if group.state() == GroupState::Stopped {
                bail!(self.stopped());
            } else if let Some(advice) = group.pause_reason().advice(&group.name) {
                bail!("{} `{}`", advice.why, self.options.suggest(&advice.command, &[]));
            }
            if std::mem::replace(&mut was_idle, is_idle(&group)) && was_idle {
                if let parked @ 1.. = group.parked.len() {
                    eprint_line(format_args!("cairn: the events of {parked} parked id(s) wait; see `{}`", self.suggest("show")));
                }
                return Ok(());
            }
        }
    }

    fn stopped(&self) -> String {
        format!("the group is stopped, because it cannot park another id; see `{}`", self.suggest("show"))
    }

    fn suggest(&self, subcommand: &str) -> String {
        self.options.suggest(&format!("consumer {subcommand}"), &[&self.arguments.name])
    }
}

/// Names a batch in a message.
fn subject(batch: &Batch) -> String {
    match (batch.events().next(), batch.events().count()) {
        (Some((id, only)), 1) => format!("event {} of {}", only.event.sequence_number, one_line(id.as_str())),
        (_, events) => format!("a batch of {events} events"),
    }
}

/// An event as the command gets it. Its key is `generation` and `position`.
#[derive(Serialize)]
struct Line<Event> {
    #[serde(flatten)]
    event: Event,
    generation: i64,
}

fn json_lines(batch: &Batch, is_keyed: bool) -> anyhow::Result<Vec<u8>> {
    let mut lines = String::new();
    let events = batch.journals.iter().flat_map(|journal| journal.keyed_events().map(|event| (&journal.persistence_id, event)));
    for (persistence_id, (key, stored)) in events {
        if is_keyed {
            // Escaped, because an id can contain a tab or a line feed.
            lines += &one_line(persistence_id.as_str());
            lines.push('\t');
        }
        lines += &escape_json(&serde_json::to_string(&Line {
            event: EventView::of(persistence_id, stored.clone()),
            generation: key.generation,
        })?);
        lines.push('\n');
    }
    Ok(lines.into_bytes())
}
