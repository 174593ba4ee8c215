//! Logging setup: filter, format and a non-blocking writer.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{anyhow, bail};
use cairn_node::{LogFormat, TelemetrySettings};
use tracing::subscriber::Interest;
use tracing::{Level, Metadata, Subscriber};
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{DynFilterFn, LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::output::{escape_json, one_line};

/// Maximum number of log lines queued for standard error.
const LINES_QUEUED_MAX: usize = 8_192;

/// The module of openraft that logs a refused membership change, which is also returned to the caller.
const REFUSALS_MODULE: &str = "openraft::raft::api::management";
/// The modules of openraft whose errors only say that the other end of a channel has stopped.
const SHUTDOWN_MODULES: [&str; 5] = [
    "openraft::raft",
    "openraft::raft::raft_inner",
    "openraft::raft::stream_append",
    "openraft::core::heartbeat::worker",
    "openraft::core::sm::handle",
];
/// The module of lsm-tree that warns on a machine with many cores that its cache has small shards. That harms only unpartitioned
/// filters, which Cairn does not use.
const CACHE_ADVICE_MODULE: &str = "lsm_tree::tree";

static IS_STOPPING: AtomicBool = AtomicBool::new(false);

/// Announces a graceful shutdown, during which some of openraft's errors are [expected](without_expected_errors).
pub fn note_stopping() {
    IS_STOPPING.store(true, Ordering::Relaxed);
}

/// Drops the errors that openraft logs on a healthy node, unless the filter asks for more than its errors, and lsm-tree's advice.
fn without_expected_errors<S: Subscriber>(
    telemetry: &TelemetrySettings,
    is_stopping: &'static AtomicBool,
) -> impl Layer<S> + use<S> {
    // Directives for spans do not set the level of a module.
    let directives = telemetry.filter.split(',').map(str::trim).filter(|part| !part.is_empty() && !part.contains(['[', ']']));
    let levels: Targets = Vec::from_iter(directives).join(",").parse().unwrap_or_default();
    let is_raft_error = |event: &Metadata<'_>| *event.level() == Level::ERROR && event.target().starts_with("openraft");
    let is_expected = move |event: &Metadata<'_>| {
        let module = event.target();
        is_raft_error(event)
            && (module == REFUSALS_MODULE || (is_stopping.load(Ordering::Relaxed) && SHUTDOWN_MODULES.contains(&module)))
            && !levels.would_enable(module, &Level::WARN)
    };
    let is_advice = |event: &Metadata<'_>| *event.level() == Level::WARN && event.target() == CACHE_ADVICE_MODULE;
    // Other call sites keep their cached decision.
    let interest = move |event: &Metadata<'_>| {
        if is_raft_error(event) || is_advice(event) { Interest::sometimes() } else { Interest::always() }
    };
    DynFilterFn::new(move |event, _| !is_expected(event) && !is_advice(event)).with_callsite_filter(interest)
}

/// Parses the log filter.
///
/// # Errors
/// If `telemetry.filter` is invalid.
pub fn filter(telemetry: &TelemetrySettings) -> anyhow::Result<EnvFilter> {
    // `EnvFilter` treats an unknown word, or a level after a space, as a module name and then disables all other modules.
    let parts: Vec<&str> = telemetry.filter.split(',').map(str::trim).collect();
    let is_lone_word = |part: &&str| !part.is_empty() && part.chars().all(char::is_alphabetic);
    if let Some(word) = parts.iter().copied().filter(is_lone_word).find(|word| word.parse::<LevelFilter>().is_err()) {
        bail!("{word:?} is not a log level (error, warn, info or debug); to name a module, add its level: {word}=debug");
    }
    if let Some(part) =
        parts.iter().find(|part| part.split('[').next().is_some_and(|module| module.contains(char::is_whitespace)))
    {
        bail!("{part:?} has a space in its module name; separate directives with commas");
    }
    Ok(EnvFilter::try_new(parts.join(","))?)
}

/// Installs a logger that writes to standard error.
///
/// # Errors
/// If the filter is invalid or a logger is already installed.
pub fn to_standard_error(telemetry: &TelemetrySettings) -> anyhow::Result<()> {
    write_to(io::stderr, telemetry)
}

/// Like [`to_standard_error`], but never blocks the caller. A background thread writes the lines, and they are dropped when its
/// queue is full. Dropping the returned guard waits up to 1 s for the queue to drain.
///
/// # Errors
/// See [`to_standard_error`].
pub fn to_standard_error_non_blocking(telemetry: &TelemetrySettings) -> anyhow::Result<WorkerGuard> {
    let lines = NonBlockingBuilder::default().buffered_lines_limit(LINES_QUEUED_MAX).thread_name("cairn-lines");
    let (lines, flush_guard) = lines.lossy(true).finish(io::stderr());
    write_to(lines, telemetry).map(|()| flush_guard)
}

fn write_to(writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static, telemetry: &TelemetrySettings) -> anyhow::Result<()> {
    let filter = filter(telemetry)?;
    // Drop lines that cannot be written (full disk, closed pipe). Reporting that on standard error would panic in the task that
    // logged.
    let lines = tracing_subscriber::fmt().with_env_filter(filter).log_internal_errors(false);
    let set = match telemetry.format {
        LogFormat::Text => {
            let lines = lines
                .fmt_fields(Escaped(DefaultFields::new()))
                .with_writer(writer)
                .with_ansi(io::IsTerminal::is_terminal(&io::stderr()));
            lines.finish().with(without_expected_errors(telemetry, &IS_STOPPING)).try_init()
        }
        LogFormat::Json => {
            let lines = lines.json().with_writer(Escaped(writer));
            lines.finish().with(without_expected_errors(telemetry, &IS_STOPPING)).try_init()
        }
    };
    set.map_err(|error| anyhow!("initialize logging: {error}"))
}

/// Escapes control characters, which clients can put into ids and errors: in the fields of a text line, or in a JSON line.
struct Escaped<T>(T);

impl<'writer> FormatFields<'writer> for Escaped<DefaultFields> {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&one_line(&text))
    }
}

impl<'a, M: MakeWriter<'a>> MakeWriter<'a> for Escaped<M> {
    type Writer = Escaped<M::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        Escaped(self.0.make_writer())
    }
}

impl<W: io::Write> io::Write for Escaped<W> {
    /// Each call has a whole line.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write_all(escape_json(&String::from_utf8_lossy(line)).as_bytes()).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The default logging settings, with another filter.
pub fn with_filter(filter: String) -> TelemetrySettings {
    let mut telemetry = TelemetrySettings::default();
    telemetry.filter = filter;
    telemetry
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The messages that pass a filter, before and during a shutdown.
    fn logged(directives: &str) -> Vec<String> {
        static STOPPING: AtomicBool = AtomicBool::new(false);
        let telemetry = with_filter(directives.to_owned());
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let lines = tracing_subscriber::fmt().with_env_filter(filter(&telemetry).expect("the filter is valid"));
        let lines = lines.with_writer(file.reopen().expect("it exists")).finish();
        tracing::subscriber::with_default(lines.with(without_expected_errors(&telemetry, &STOPPING)), || {
            for phase in ["running", "stopping"] {
                STOPPING.store(phase == "stopping", Ordering::Relaxed);
                tracing::error!(target: "openraft::core::raft_core", "core-{phase}");
                tracing::error!(target: "openraft::raft::raft_inner", "closed-{phase}");
                tracing::error!(target: "openraft::raft::api::management", "refused-{phase}");
                tracing::info!(target: "fjall::db", "chatter-{phase}");
                tracing::warn!(target: "lsm_tree::tree", "advice-{phase}");
                tracing::warn!(target: "lsm_tree::tree::ingest", "engine-{phase}");
            }
        });
        let logged = std::fs::read_to_string(file.path()).expect("it exists");
        logged.lines().filter_map(|line| line.rsplit(' ').next()).map(str::to_owned).collect()
    }

    #[test]
    fn only_expected_errors_of_openraft_are_dropped_and_only_at_level_error() {
        let by_default = logged(&TelemetrySettings::default().filter);
        assert_eq!(by_default, ["core-running", "closed-running", "engine-running", "core-stopping", "engine-stopping"]);
        for (directives, shows_all) in [
            ("info, openraft=debug", true),
            ("error,openraft::raft=warn", true),
            ("info", true),
            ("debug,openraft=error", false),
            ("error,[request]=debug", false),
        ] {
            let logged = logged(directives);
            let shown = ["closed-stopping", "refused-running"].map(|message| logged.iter().any(|line| line == message));
            assert_eq!(shown, [shows_all; 2], "{directives}");
        }
    }

    #[test]
    fn filter_ignores_spaces_around_directives_and_rejects_a_missing_comma() {
        let read = |text: &str| filter(&with_filter(text.to_owned()));
        let [spaced, tight] =
            ["openraft=error, info ", "openraft=error,info"].map(|text| read(text).expect("the filter is valid").to_string());
        assert_eq!(spaced, tight);
        assert!(read("info, warning").is_err() && read("info openraft=error").is_err());
    }
}
