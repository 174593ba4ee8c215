//! `cairn backup create` and `cairn backup run`.

use std::time::Duration;

use anyhow::bail;
use bytesize::ByteSize;
use cairn_backup::{Agent, AgentSettings, Status};
use cairn_node::internals::times;
use clap::Args;
use serde::Serialize;
use tokio::net::TcpListener;

use crate::commands::backup::location::{self, Location};
use crate::commands::backup::{Destination, PointView, metrics};
use crate::exit::{Exit, ExitError};
use crate::global_options::GlobalOptions;
use crate::output::{Format, Item, eprint_line};
use crate::process::signals;
use crate::progress;
use crate::text::times::time;
use crate::text::values;

/// Each restore point pauses writes briefly.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Arguments of `cairn backup create`.
#[derive(Debug, Args)]
pub struct CreateArguments {
    #[command(flatten)]
    pub(super) destination: Destination,
    // `run` lacks it, because it would stay in a supervisor's command line.
    /// Begin again at a URL whose archive is gone.
    #[arg(long)]
    new_archive: bool,
}

/// Arguments of `cairn backup run`.
#[derive(Debug, Args)]
pub struct RunArguments {
    #[command(flatten)]
    pub(super) destination: Destination,
    /// Prune what is older [default: keep all].
    #[arg(long, value_name = "DURATION", value_parser = retention)]
    keep: Option<Duration>,
    /// Time between restore points [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    interval: Option<Duration>,
    /// Longest time between bases [default: 7d].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    base_interval: Option<Duration>,
    /// Serve /metrics at this address.
    #[arg(long, value_name = "HOST:PORT", value_parser = values::address)]
    listen_http: Option<String>,
}

fn duration(text: &str) -> Result<Duration, String> {
    times::duration(text).and_then(not_too_short)
}

fn retention(text: &str) -> Result<Duration, String> {
    times::age(text).and_then(not_too_short)
}

fn not_too_short(duration: Duration) -> Result<Duration, String> {
    if duration < INTERVAL_MIN { Err(format!("expected at least {INTERVAL_MIN:?}")) } else { Ok(duration) }
}

#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    point: PointView,
    bytes: u64,
}

pub(super) async fn create(arguments: &CreateArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let begins = if arguments.new_archive { location::Begins::Anywhere } else { location::Begins::UnlessUsed };
    let (agent, _) = location::open(&arguments.destination, begins, AgentSettings::default(), "warn", options).await?;
    let (spinner, mut status) = (progress::spinner("backup"), agent.status());
    let mut creating = std::pin::pin!(agent.create());
    let point = loop {
        tokio::select! {
            biased;
            point = &mut creating => break point,
            Ok(()) = status.changed() => spinner.set_message(progress_text(&status.borrow())),
        }
    };
    spinner.finish_and_clear();
    let created = Created { point: PointView::from(&point?), bytes: status.borrow().bytes };
    let line = format!("Stored restore point {} at {} ({}).", created.point.point, created.point.time, ByteSize(created.bytes));
    options.output.record_or_lines(&created, &[line])
}

fn progress_text(status: &Status) -> String {
    format!("{} stored, {} bases complete", ByteSize(status.bytes), status.bases)
}

pub(super) async fn run(arguments: &RunArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    // The agent can be dropped at any time. The watchdog ends it even if its output is blocked.
    let _watchdog = signals::exit_watchdog_after(options.deadline)?;
    let mut signal = std::pin::pin!(signals::stop());
    let (agent, location, listener) = tokio::select! {
        biased;
        signal = &mut signal => return signal.and(Err(ExitError::new(Exit::Unavailable, "stopped before backing up anything").into())),
        started = start(arguments, options) => started?,
    };
    let overdue = async {
        signal.await?;
        agent.stop();
        tokio::time::timeout(options.deadline, signals::stop()).await.ok().transpose()
    };
    let point = tokio::select! {
        biased;
        second_signal = overdue => {
            if second_signal?.is_some() {
                bail!(ExitError::new(Exit::Interrupted, "interrupted"));
            }
            bail!(no_last_point(&agent.status().borrow(), options.deadline));
        }
        point = agent.run() => point?,
        never = metrics::serve(listener, agent.status()) => match never {},
        never = location.keep_recording() => match never {},
        never = show_progress(&agent, options.output) => match never {},
    };
    eprint_line(format_args!("Stored the last restore point, {} at {}.", point.number, time(point.time)));
    Ok(())
}

async fn start(arguments: &RunArguments, options: &GlobalOptions) -> anyhow::Result<(Agent, Location, Option<TcpListener>)> {
    let mut settings = AgentSettings::default();
    settings.keep = arguments.keep;
    settings.interval = arguments.interval.unwrap_or(settings.interval);
    settings.base_interval = arguments.base_interval.unwrap_or(settings.base_interval);
    let listener = metrics::listen(arguments.listen_http.as_deref()).await?;
    let (agent, location) =
        location::open(&arguments.destination, location::Begins::IfCertainlyUnused, settings, "info", options).await?;
    Ok((agent, location, listener))
}

fn no_last_point(status: &Status, deadline: Duration) -> ExitError {
    let state = match status.last_point {
        Some(newest) => format!("may lack the writes after {}", time(newest)),
        None => "has no current restore point".to_owned(),
    };
    let deadline = humantime::format_duration(deadline);
    let remedy = "run the agent again, and stop it while the cluster and the target are up";
    ExitError::new(Exit::Unavailable, format!("no last restore point within {deadline}, so the archive {state}; {remedy}"))
}

/// The first restore point of a run.
#[derive(Serialize)]
struct Protected {
    time: String,
}

impl Item for Protected {
    fn text(&self) -> String {
        format!("Stored a restore point at {}. Backing up until Ctrl-C.", self.time)
    }
}

async fn show_progress(agent: &Agent, output: Format) -> std::convert::Infallible {
    let (spinner, mut status) = (progress::spinner("backup"), agent.status());
    let mut has_point = false;
    loop {
        status.changed().await.expect("the agent outlives this function");
        let status = status.borrow().clone();
        match status.last_point.filter(|_| status.points > 0).map(time) {
            None => spinner.set_message(progress_text(&status)),
            Some(time) => {
                spinner.set_message(format!("{} stored, last restore point at {time}", ByteSize(status.bytes)));
                if !std::mem::replace(&mut has_point, true) {
                    // A closed pipe is no reason to stop backing up.
                    drop(spinner.suspend(|| output.item(&Protected { time })));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_needs_a_clear_unit() {
        assert_eq!(
            ["30d", "90m", "1h 30min"].map(duration),
            [30 * 86_400, 5_400, 5_400].map(|seconds| Ok(Duration::from_secs(seconds)))
        );
        for text in ["6M", "30", "0s", "-1d", ""] {
            duration(text).expect_err(text);
        }
        for text in ["6m", "6M", "6 m", "1y6m", "6m1d"] {
            assert!(retention(text).is_err_and(|error| error.contains("minutes or months")), "{text}");
        }
        for text in ["6min", "6months", "500ms", "1y 30d"] {
            retention(text).expect(text);
        }
    }
}
