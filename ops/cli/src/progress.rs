//! Progress bars on standard error. They are hidden unless it is a terminal.

use std::io::IsTerminal;
use std::time::Duration;

use cairn_client::v1::ScanProgress;
use cairn_client::{Journal, Transfer};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::sync::watch;

/// Maximum time between redraws.
const TICK: Duration = Duration::from_millis(200);

/// Template for a bar that counts bytes.
const OF_BYTES: &str = "{prefix} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {msg}";

/// A bar for `total` steps.
pub fn bar(what: &'static str, total: u64) -> ProgressBar {
    new_bar(what, Some(total), "{prefix} {wide_bar} {human_pos}/{human_len} {per_sec} {msg}")
}

/// A bar for steps of unequal length, whose number is set later.
pub fn steps(what: &'static str) -> ProgressBar {
    new_bar(what, Some(0), "{prefix} {bar:20} {pos}/{len} {elapsed} {wide_msg}")
}

/// A spinner with a message and the elapsed time, for work of unknown length.
pub fn spinner(what: &'static str) -> ProgressBar {
    new_bar(what, None, "{prefix} {spinner} {msg} {elapsed}")
}

/// A bar for reading a file of `bytes` bytes.
pub fn of_file(what: &'static str, bytes: u64) -> ProgressBar {
    new_bar(what, Some(bytes), OF_BYTES)
}

/// Shows the transfer progress of a large snapshot that `work` saves or loads through the journal passed to it.
pub async fn of_snapshot<T>(what: &'static str, journal: Journal, work: impl AsyncFnOnce(Journal) -> T) -> T {
    let (transfers, mut updates) = watch::channel(Transfer::default());
    let mut work = std::pin::pin!(work(journal.with_transfer_progress(transfers)));
    let mut bar: Option<ProgressBar> = None;
    let outcome = loop {
        tokio::select! {
            biased;
            outcome = &mut work => break outcome,
            // Small snapshots fit in one message and report no progress.
            Ok(()) = updates.changed() => {
                let Transfer { bytes, bytes_total } = *updates.borrow_and_update();
                bar.get_or_insert_with(|| new_bar(what, Some(bytes_total), OF_BYTES)).set_position(bytes);
            }
        }
    };
    bar.iter().for_each(ProgressBar::finish_and_clear);
    outcome
}

/// Shows the progress of a scan, which `work` reports to the function passed to it.
pub async fn of_scan<T>(what: &'static str, work: impl AsyncFnOnce(&dyn Fn(ScanProgress)) -> T) -> T {
    let bar = spinner(what);
    let outcome =
        work(&|ScanProgress { journals, events }| bar.set_message(format!("{events} events in {journals} journals"))).await;
    bar.finish_and_clear();
    outcome
}

fn new_bar(what: &'static str, total: Option<u64>, template: &str) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = total.map_or_else(ProgressBar::new_spinner, ProgressBar::new);
    bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(5));
    bar.set_style(ProgressStyle::with_template(template).expect("a fixed template"));
    bar.set_prefix(what);
    bar.enable_steady_tick(TICK);
    bar
}
