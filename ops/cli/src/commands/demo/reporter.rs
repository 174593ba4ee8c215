//! Progress output of the demo: lines on standard output, plus a progress bar on a terminal.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::ProgressBar;

use super::record::Record;
use crate::output::line;
use crate::progress;

/// How often progress is updated.
const INTERVAL: Duration = Duration::from_millis(250);
/// Number of progress lines printed during the import when there is no terminal.
const LINES: u64 = 10;

/// Prints the demo's progress.
pub struct Reporter {
    bar: ProgressBar,
    total: u64,
    lines: AtomicU64,
}

impl Reporter {
    /// Creates a reporter for `total` events.
    pub fn new(total: u64) -> Self {
        let bar = progress::bar("import", total);
        Self { bar, total, lines: AtomicU64::new(0) }
    }

    /// Prints a line above the progress bar.
    pub fn print_line(&self, text: std::fmt::Arguments<'_>) {
        // Ignore a closed pipe. The exit code still reports the result.
        self.bar.suspend(|| drop(line(text)));
    }

    /// Resets the bar for the next phase.
    pub fn begin(&self, what: &str) {
        self.bar.set_prefix(what.to_owned());
        self.bar.set_position(0);
    }

    /// Advances the bar by `events`.
    pub fn add(&self, events: u64) {
        self.bar.inc(events);
    }

    /// Reports the import's progress until the future is dropped.
    pub async fn follow(&self, record: &Record) {
        let mut ticks = tokio::time::interval(INTERVAL);
        loop {
            ticks.tick().await;
            let events = record.events();
            self.bar.set_position(events);
            self.bar.set_message(format!("{} in flight", record.in_flight_total()));
            let lines = events * LINES / self.total.max(1);
            if self.bar.is_hidden() && lines > self.lines.swap(lines, Ordering::Relaxed) {
                self.print_line(format_args!("imported {events} of {} events", self.total));
            }
        }
    }
}
