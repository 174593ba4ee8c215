//! A node's log lines: which, and in which form.

use anyhow::{anyhow, bail};
use cairn_node::{LogFormat, TelemetrySettings};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::MakeWriter;

/// Lines of a node that wait for standard error.
const LINES_WAITING_MAX: usize = 8_192;

/// Which log lines are written.
///
/// # Errors
/// What is wrong with `telemetry.filter`.
pub fn filter(telemetry: &TelemetrySettings) -> anyhow::Result<EnvFilter> {
    // A level behind a space, as any lone word, would be taken for the name of a module, and silence all others.
    let parts: Vec<&str> = telemetry.filter.split(',').map(str::trim).collect();
    let is_lone_word = |part: &&str| !part.is_empty() && part.chars().all(char::is_alphabetic);
    if let Some(word) = parts.iter().copied().filter(is_lone_word).find(|word| word.parse::<LevelFilter>().is_err()) {
        bail!("{word:?} is none of the levels error, warn, info and debug; a module is named with its level: {word}=debug");
    }
    if let Some(part) =
        parts.iter().find(|part| part.split('[').next().is_some_and(|module| module.contains(char::is_whitespace)))
    {
        bail!("{part:?} has a space, which no module's name has; parts are separated by commas");
    }
    Ok(EnvFilter::try_new(parts.join(","))?)
}

/// Writes log lines to standard error from now on.
///
/// # Errors
/// A wrong filter, or that lines are written already.
pub fn to_standard_error(telemetry: &TelemetrySettings) -> anyhow::Result<()> {
    write_to(std::io::stderr, telemetry)
}

/// The same for who must not stand still where standard error does, as a node: lines wait for a thread of their own, and are lost when there
/// are too many. Dropping what this gives waits a second for the last ones.
///
/// # Errors
/// As [`to_standard_error`].
pub fn to_standard_error_without_waiting(telemetry: &TelemetrySettings) -> anyhow::Result<WorkerGuard> {
    let lines = NonBlockingBuilder::default().buffered_lines_limit(LINES_WAITING_MAX).thread_name("cairn-lines");
    let (lines, last_lines) = lines.lossy(true).finish(std::io::stderr());
    write_to(lines, telemetry).map(|()| last_lines)
}

fn write_to(writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static, telemetry: &TelemetrySettings) -> anyhow::Result<()> {
    let filter = filter(telemetry)?;
    // A line that cannot be written, as its disk is full or its reader gone, is lost. To say so on standard error would panic in whichever
    // task has logged it.
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).log_internal_errors(false);
    let set = match telemetry.format {
        LogFormat::Text => lines.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr())).try_init(),
        LogFormat::Json => lines.json().try_init(),
    };
    set.map_err(|error| anyhow!("write log lines: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_around_the_parts_of_a_filter_mean_nothing_and_one_for_a_comma_is_refused() {
        let read = |text: &str| filter(&TelemetrySettings { filter: text.to_owned(), ..TelemetrySettings::default() });
        let [spaced, tight] =
            ["openraft=error, info ", "openraft=error,info"].map(|text| read(text).expect("it is one").to_string());
        assert_eq!(spaced, tight);
        assert!(read("info, warning").is_err() && read("info openraft=error").is_err());
    }
}
