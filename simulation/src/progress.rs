//! Progress display: a bar on a terminal, and a periodic plain line otherwise.

use std::time::Duration;

use anyhow::Context as _;
use indicatif::{ProgressBar, ProgressStyle};
use quanta::Instant;

/// How often a plain line is printed.
const PLAIN_EVERY: Duration = Duration::from_secs(30);

/// Shows the progress of a batch of runs.
pub(crate) struct Progress {
    bar: ProgressBar,
    last_printed: Instant,
}

impl Progress {
    /// `seeds` is the total number of runs, if it is known.
    pub(crate) fn new(seeds: Option<u64>) -> anyhow::Result<Self> {
        let (bar, template) = match seeds {
            Some(seeds) => (ProgressBar::new(seeds), "{bar:30} {pos}/{len} seeds, {elapsed} of {duration}, {msg}"),
            None => (ProgressBar::no_length(), "{pos} seeds, {elapsed}, {msg}"),
        };
        let bar = bar.with_style(ProgressStyle::with_template(template).context("the bar's template")?);
        Ok(Self { bar, last_printed: Instant::now() })
    }

    /// Counts one finished run. `line` summarizes the results so far.
    pub(crate) fn advance(&mut self, line: String) {
        self.bar.inc(1);
        if self.bar.is_hidden() && self.last_printed.elapsed() >= PLAIN_EVERY {
            self.last_printed = Instant::now();
            eprintln!("{} seeds, {line}", self.bar.position());
        }
        self.bar.set_message(line);
    }

    /// Prints above the progress bar.
    pub(crate) fn print(&self, text: &str) {
        self.bar.suspend(|| println!("{text}"));
    }

    pub(crate) fn finish(self) {
        self.bar.finish_and_clear();
    }
}
