//! `cairn backup create` and `cairn backup run`.

use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use cairn_backup::{Agent, AgentSettings, Status};
use cairn_node::{Clock, SystemClock};
use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use crate::client::cluster::connect_with_log_filter;
use crate::commands::backup::{Destination, PointView, metrics};
use crate::commands::journal::time;
use crate::global_options::GlobalOptions;
use crate::output::{Format, Item};
use crate::process::signals;
use crate::progress;
use crate::text::values;

/// Each restore point pauses writes briefly.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Arguments of `cairn backup run`.
#[derive(Debug, Args)]
pub struct RunArguments {
    #[command(flatten)]
    pub(super) destination: Destination,
    /// Prune what is older [default: keep all].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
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
    // Minutes in a setting, and months to `humantime`. Guessing wrong would prune an archive.
    if text.contains('M') {
        return Err("write the unit in lowercase, such as 90min, 12h, 30d or 6months".to_owned());
    }
    let duration = humantime::parse_duration(text.trim()).map_err(|error| error.to_string())?;
    if duration < INTERVAL_MIN { Err(format!("expected at least {INTERVAL_MIN:?}")) } else { Ok(duration) }
}

#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    point: PointView,
    bytes: u64,
}

pub(super) async fn create(destination: &Destination, options: &GlobalOptions) -> anyhow::Result<()> {
    let agent = agent(destination, AgentSettings::default(), "warn", options).await?;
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
    let _watchdog = signals::exit_watchdog()?;
    tokio::select! {
        biased;
        stopped = signals::stop() => stopped,
        failed = back_up(arguments, options) => failed,
    }
}

async fn back_up(arguments: &RunArguments, options: &GlobalOptions) -> anyhow::Result<()> {
    let mut settings = AgentSettings::default();
    settings.keep = arguments.keep;
    settings.interval = arguments.interval.unwrap_or(settings.interval);
    settings.base_interval = arguments.base_interval.unwrap_or(settings.base_interval);
    let listener = metrics::listen(arguments.listen_http.as_deref()).await?;
    let agent = agent(&arguments.destination, settings, "info", options).await?;
    agent.check().await?;
    tokio::select! {
        biased;
        error = agent.run() => Err(error.into()),
        never = metrics::serve(listener, agent.status()) => match never {},
        never = show_progress(&agent, options.output) => match never {},
    }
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

async fn agent(
    destination: &Destination,
    mut settings: AgentSettings,
    level: &str,
    options: &GlobalOptions,
) -> anyhow::Result<Agent> {
    let store = destination.open(options.deadline)?;
    let cairn = connect_with_log_filter(&format!("cairn_backup={level}"), options).await?;
    settings.deadline = options.deadline;
    // The variant bits make this half nonzero.
    let (_, id) = Uuid::new_v4().as_u64_pair();
    Ok(Agent::new(store, cairn, Arc::new(|| SystemClock.now()), id, settings))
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
    }
}
