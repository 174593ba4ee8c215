//! Log capture: keeps the latest log lines of a run for failure reports, counts coverage marks, and optionally traces every
//! network message.
//!
//! A mark is a code path in the product, recognized by a line that it logs anyway. A swarm that never reaches a mark has not
//! tested that path.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};
use xxhash_rust::xxh3::Xxh3;

use crate::entropy;

/// Number of log lines kept.
const LINES_KEPT_MAX: usize = 400;

/// The mark of a node that starts with a state store that lacks purged log entries.
pub(crate) const STATE_STORE_LOST: &str = "state store lost";

/// Each mark's name, and the substring that identifies its log line.
const MARKS: &[(&str, &str)] = &[
    ("cluster bootstrapped", "bootstrapped the cluster"),
    ("checkpoint installed", "installed a checkpoint"),
    (STATE_STORE_LOST, "state store is lost"),
    ("state store fetched", "fetched the state store from a peer"),
    ("torn tail cut", "torn_tail: Some"),
    ("WAL corruption reported", "reported its WAL corruption"),
    ("log opened after a crash", "closed: false"),
    ("leadership balanced", "transferred leadership to the preferred node"),
    ("leadership transferred from a full disk", "transferred leadership: the disk is nearly full"),
    ("leadership transferred from a stalled disk", "transferred leadership: the disk is stalled"),
    ("heartbeats suspended behind slow links", "so that a nearer leader can be elected"),
    ("heartbeats suspended with a flapping quorum", "so that a leader with stable links can be elected"),
    ("disk nearly full", "disk space state changed nearly_full=true"),
    ("no space for a segment", "cannot preallocate the next WAL segment"),
    ("fatal error", "fatal error; the node must stop"),
    ("core stopped", "a shard's Raft core has stopped"),
    ("stopped gracefully", "ended: Stopped"),
    ("quorum served with faulty nodes", "nodes that stay faulty"),
    ("clients stopped for the probe", "stopping the other clients"),
    ("probe served through one node", "the probe client reaches only"),
    ("checked as linearizable", "linearizable: "),
    ("prefix checked as linearizable", "linearizable prefix: "),
    ("linearizability undecided", "linearizability undecided: "),
];

/// A captured log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// Simulated time since the start of the run.
    pub at: Duration,
    /// The host that logged it. Empty for the simulator itself.
    pub host: String,
    /// The message and its fields.
    pub text: String,
}

impl std::fmt::Display for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:>9.3} {:<10} {}", self.at.as_secs_f64(), self.host, self.text)
    }
}

/// How much of a run is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Detail {
    /// Log lines at level INFO or higher.
    #[default]
    Lines,
    /// Like `Lines`, and prints them as they occur, for a parent process to read.
    LinesPrinted,
    /// Also hashes the full trace, with every network message and every response.
    TraceHash,
    /// Like `TraceHash`, and prints the trace as it occurs.
    TracePrinted,
}

impl Detail {
    fn is_trace(self) -> bool {
        matches!(self, Self::TraceHash | Self::TracePrinted)
    }
}

/// Captures the log of a run. Clones share their state.
#[derive(Clone)]
pub(crate) struct LogCapture {
    state: Arc<Mutex<State>>,
    detail: Detail,
    /// Additional target prefixes to capture. Their lines are not part of the trace.
    lines_of: Arc<[String]>,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Line>,
    marks: BTreeMap<&'static str, u64>,
    hash: Xxh3,
    traced: u64,
}

/// The captured log of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CapturedLog {
    /// The last log lines.
    pub lines: Vec<Line>,
    /// Coverage counters: how often the run reached each mark.
    pub marks: BTreeMap<&'static str, u64>,
    /// The hash and the line count of the full trace. Both are zero if tracing was off.
    pub trace: (u128, u64),
}

impl LogCapture {
    pub(crate) fn new(detail: Detail, lines_of: Vec<String>) -> Self {
        Self { state: Arc::default(), detail, lines_of: lines_of.into() }
    }

    /// Captures this thread's log events while `work` runs.
    pub(crate) fn record<T>(&self, work: impl FnOnce() -> T) -> T {
        let listener = Listener { capture: self.clone(), hosts: Mutex::default(), current_host: AtomicU64::new(0) };
        tracing::subscriber::with_default(listener, work)
    }

    pub(crate) fn take(&self) -> CapturedLog {
        let mut state = self.lock();
        let mut marks = std::mem::take(&mut state.marks);
        // Also report the marks that were never reached.
        for (mark, _) in MARKS {
            marks.entry(mark).or_default();
        }
        CapturedLog {
            lines: std::mem::take(&mut state.lines).into(),
            marks,
            trace: (if state.traced == 0 { 0 } else { state.hash.digest128() }, state.traced),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn level(&self) -> Level {
        if self.detail.is_trace() { Level::TRACE } else { Level::INFO }
    }
}

/// The trace covers Cairn, turmoil and the simulator. Other libraries are excluded because their output may depend on memory
/// addresses.
fn is_traced(metadata: &Metadata<'_>) -> bool {
    let target = metadata.target();
    target.starts_with("cairn") || target.starts_with("turmoil") || target == "simulator" || target == "history"
}

/// A subscriber that attributes each event to the current host.
///
/// turmoil opens a span for every step of every host, over 100,000 per run, so this keeps no span registry. Each host name is
/// stored once, its number serves as the span id, and all other spans are ignored.
struct Listener {
    capture: LogCapture,
    hosts: Mutex<Vec<String>>,
    /// The number of the current host, from 1. It is 0 between hosts.
    current_host: AtomicU64,
}

impl Listener {
    fn lock_hosts(&self) -> MutexGuard<'_, Vec<String>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn host(&self) -> String {
        let current_host = usize::try_from(self.current_host.load(Ordering::Relaxed)).expect("the host number is small");
        current_host.checked_sub(1).and_then(|at| self.lock_hosts().get(at).cloned()).unwrap_or_default()
    }
}

/// Whether this is turmoil's span around a host's step.
fn is_host_span(metadata: &Metadata<'_>) -> bool {
    metadata.name() == "node" && metadata.target().starts_with("turmoil")
}

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        if metadata.is_span() {
            return is_host_span(metadata);
        }
        if is_traced(metadata) {
            return *metadata.level() <= self.capture.level();
        }
        *metadata.level() <= Level::INFO && self.capture.lines_of.iter().any(|target| metadata.target().starts_with(target))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.capture.level().into())
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut number = HostNumber { hosts: self.lock_hosts(), number: None };
        attributes.record(&mut number);
        Id::from_u64(number.number.expect("turmoil's spans name their host"))
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, host: &Id) {
        self.current_host.store(host.into_u64(), Ordering::Relaxed);
    }

    fn exit(&self, _: &Id) {
        self.current_host.store(0, Ordering::Relaxed);
    }

    fn event(&self, event: &Event<'_>) {
        self.capture.capture_event(event, self.host());
    }
}

/// Looks up or assigns a host's number from the name in its span.
struct HostNumber<'a> {
    hosts: MutexGuard<'a, Vec<String>>,
    number: Option<u64>,
}

impl Visit for HostNumber<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() != "name" {
            return;
        }
        let known = self.hosts.iter().position(|host| host == value);
        let at = known.unwrap_or_else(|| {
            self.hosts.push(value.to_owned());
            self.hosts.len() - 1
        });
        self.number = Some(at as u64 + 1);
    }
}

impl LogCapture {
    fn capture_event(&self, event: &Event<'_>, host: String) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        // Between ticks no host is current, so fall back to the thread's simulated clock.
        let at = turmoil::sim_elapsed().unwrap_or_else(entropy::elapsed);
        let text = format!("{}{}", fields.message, fields.rest);
        let mut state = self.lock();
        if self.detail.is_trace() && is_traced(event.metadata()) {
            let line = format!("{:>12} {host} {} {text}", at.as_micros(), event.metadata().target());
            if self.detail == Detail::TracePrinted {
                println!("{line}");
            }
            state.hash.update(line.as_bytes());
            state.traced += 1;
        }
        if *event.metadata().level() > Level::INFO {
            return;
        }
        for (mark, part) in MARKS {
            if text.contains(part) {
                *state.marks.entry(mark).or_default() += 1;
            }
        }
        if state.lines.len() == LINES_KEPT_MAX {
            state.lines.pop_front();
        }
        let line = Line { at, host, text };
        if self.detail == Detail::LinesPrinted {
            println!("{}", line.to_string().replace('\n', " "));
        }
        state.lines.push_back(line);
    }
}

/// Maximum length of a traced TCP segment's text: enough for an HTTP/2 frame header and a few more bytes.
const SEGMENT_TEXT_MAX: usize = 100;

/// An event's fields as text.
#[derive(Default)]
struct Fields {
    message: String,
    rest: String,
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            // turmoil logs every byte of a segment at each hop. Truncate it: the node's end of the connection already logs its
            // hash.
            "protocol" => write!(Clipped { text: &mut self.rest, remaining: SEGMENT_TEXT_MAX }, " protocol={value:?}"),
            name => write!(self.rest, " {name}={value:?}"),
        };
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }
}

/// A writer that accepts a limited number of bytes and then fails.
struct Clipped<'a> {
    text: &'a mut String,
    /// Remaining bytes.
    remaining: usize,
}

impl std::fmt::Write for Clipped<'_> {
    fn write_str(&mut self, part: &str) -> std::fmt::Result {
        let Some(remaining) = self.remaining.checked_sub(part.len()) else {
            self.text.push('…');
            return Err(std::fmt::Error);
        };
        self.remaining = remaining;
        self.text.write_str(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_names_the_current_host_or_none_between_steps() {
        let capture = LogCapture::new(Detail::Lines, vec!["mine".to_owned()]);
        capture.record(|| {
            let mut sim = turmoil::Builder::new().rng_seed(1).build();
            for host in ["first", "second"] {
                sim.client(host, async {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    tracing::info!(target: "simulator", "said");
                    tracing::debug!(target: "simulator", "whispered");
                    tracing::info!(target: "mine::deep", "said by a guest");
                    tracing::info!(target: "yours", "said by a library");
                    Ok(())
                });
            }
            tracing::info!(target: "simulator", "begun");
            sim.run().expect("both end");
            tracing::info!(target: "simulator", "over");
        });
        let lines = capture.take().lines;
        let mut captured: Vec<_> = lines.iter().map(|line| (line.host.as_str(), line.text.as_str())).collect();
        captured.retain(|(_, text)| !text.starts_with("New"));
        captured.sort_unstable();
        let of_host = |host| [(host, "said"), (host, "said by a guest")];
        assert_eq!(captured, [[("", "begun"), ("", "over")], of_host("first"), of_host("second")].concat());
    }
}
