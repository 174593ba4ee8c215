//! What everybody in a world says while it goes on: the log lines of nodes and clients, kept for people, counted as marks, and, where a
//! whole trace is wanted, every message on the network too.
//!
//! A mark is a place in the product that a run came by, known by a line that the product writes there anyway. A swarm that never comes by
//! proves nothing about it.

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

/// Lines that are kept for people.
const LINES_KEPT_MAX: usize = 400;

/// The mark of a node that starts with tables which lack what has left its log.
pub(crate) const TABLES_LOST: &str = "tables lost";

/// Marks: their name, and what the line of the product contains.
const MARKS: &[(&str, &str)] = &[
    ("cluster born", "the cluster is born"),
    ("checkpoint installed", "installed a checkpoint"),
    (TABLES_LOST, "tables are lost"),
    ("tables fetched", "fetched the tables from a peer"),
    ("torn tail cut", "torn_tail: Some"),
    ("damage named", "has named the damage of its log"),
    ("log opened after a crash", "closed: false"),
    ("leadership balanced", "handed leadership to the preferred node"),
    ("handed over by a full disk", "handed over: the disk is nearly full"),
    ("handed over by a disk that hangs", "handed over: the disk hangs"),
    ("silent behind slow links", "so that a nearer one can be elected"),
    ("silent beside a fickle quorum", "so that a steadier one can be elected"),
    ("disk nearly full", "the disk's state has changed nearly_full=true"),
    ("no room for a segment", "no room for the log's next segment"),
    ("node gave up", "the node cannot go on"),
    ("core stopped", "a shard's core has stopped"),
    ("stopped in order", "ended: Stopped"),
    ("some out of action while a quorum served", "out of action as before"),
    ("clients made way for the witness", "the other clients make way"),
    ("checked as linearizable", "linearizable: "),
    ("beginning checked as linearizable", "begins linearizably: "),
    ("not decided in time", "not decided in time: "),
];

/// One line of somebody.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// When, since the world began.
    pub at: Duration,
    /// On which host; empty for the world itself.
    pub host: String,
    /// What was said.
    pub text: String,
}

impl std::fmt::Display for Line {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:>9.3} {:<10} {}", self.at.as_secs_f64(), self.host, self.text)
    }
}

/// How much of a world is written down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Detail {
    /// What nodes say to operators.
    #[default]
    Lines,
    /// The same, printed as it happens: for who looks on from another process.
    LinesPrinted,
    /// Every message on the network and every answer too, as a hash.
    TraceHash,
    /// The same, printed as it happens.
    TracePrinted,
}

impl Detail {
    fn is_trace(self) -> bool {
        matches!(self, Self::TraceHash | Self::TracePrinted)
    }
}

/// The record; clones share it.
#[derive(Clone)]
pub(crate) struct Chronicle {
    state: Arc<Mutex<State>>,
    detail: Detail,
    /// What the targets begin with whose lines are kept as well. They are part of no trace.
    lines_of: Arc<[String]>,
}

#[derive(Default)]
struct State {
    lines: VecDeque<Line>,
    marks: BTreeMap<&'static str, u64>,
    hash: Xxh3,
    traced: u64,
}

/// What was written down.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chronicled {
    /// The last lines.
    pub lines: Vec<Line>,
    /// How often a run came by each mark.
    pub marks: BTreeMap<&'static str, u64>,
    /// A hash of the whole trace, and how many lines it has; zero if none was wanted.
    pub trace: (u128, u64),
}

impl Chronicle {
    pub(crate) fn new(detail: Detail, lines_of: Vec<String>) -> Self {
        Self { state: Arc::default(), detail, lines_of: lines_of.into() }
    }

    /// Makes what this thread says part of the record while `work` runs.
    pub(crate) fn record<T>(&self, work: impl FnOnce() -> T) -> T {
        let listener = Listener { chronicle: self.clone(), hosts: Mutex::default(), turn: AtomicU64::new(0) };
        tracing::subscriber::with_default(listener, work)
    }

    pub(crate) fn take(&self) -> Chronicled {
        let mut state = self.lock();
        let mut marks = std::mem::take(&mut state.marks);
        // Those that a run did not come by are told, too.
        for (mark, _) in MARKS {
            marks.entry(mark).or_default();
        }
        Chronicled {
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

/// Whose lines are part of a trace: those of the program itself and of the network, not those of libraries, whose wording may depend on
/// addresses in memory.
fn is_traced(metadata: &Metadata<'_>) -> bool {
    let target = metadata.target();
    target.starts_with("cairn") || target.starts_with("turmoil") || target == "world" || target == "history"
}

/// Hears what a world's thread says, and on whose turn.
///
/// The world puts a span around each turn of each host, a hundred thousand in a world and more, so this is no registry of spans: a host
/// is remembered once, a span of it is its number, and no other spans are kept.
struct Listener {
    chronicle: Chronicle,
    hosts: Mutex<Vec<String>>,
    /// The number of the host whose turn it is, from 1; 0: nobody's.
    turn: AtomicU64,
}

impl Listener {
    fn lock_hosts(&self) -> MutexGuard<'_, Vec<String>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn host(&self) -> String {
        let turn = usize::try_from(self.turn.load(Ordering::Relaxed)).expect("hosts are few");
        turn.checked_sub(1).and_then(|at| self.lock_hosts().get(at).cloned()).unwrap_or_default()
    }
}

/// Whether it is the world's span around a host.
fn is_turn(metadata: &Metadata<'_>) -> bool {
    metadata.name() == "node" && metadata.target().starts_with("turmoil")
}

impl Subscriber for Listener {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        if metadata.is_span() {
            return is_turn(metadata);
        }
        if is_traced(metadata) {
            return *metadata.level() <= self.chronicle.level();
        }
        *metadata.level() <= Level::INFO && self.chronicle.lines_of.iter().any(|target| metadata.target().starts_with(target))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.chronicle.level().into())
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut number = HostNumber { hosts: self.lock_hosts(), number: None };
        attributes.record(&mut number);
        Id::from_u64(number.number.expect("the world names its hosts"))
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, host: &Id) {
        self.turn.store(host.into_u64(), Ordering::Relaxed);
    }

    fn exit(&self, _: &Id) {
        self.turn.store(0, Ordering::Relaxed);
    }

    fn event(&self, event: &Event<'_>) {
        self.chronicle.hear(event, self.host());
    }
}

/// Finds a host's number by the name in its span, or gives it one.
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

impl Chronicle {
    fn hear(&self, event: &Event<'_>, host: String) {
        let mut words = Words::default();
        event.record(&mut words);
        // Between two ticks nobody's turn it is, but the thread is the world's.
        let at = turmoil::sim_elapsed().unwrap_or_else(entropy::elapsed);
        let text = format!("{}{}", words.message, words.rest);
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

/// So many bytes of a line show what a segment of the network begins with: the head of an HTTP/2 frame, and a little more.
const SEGMENT_TEXT_MAX: usize = 100;

/// The fields of an event as words.
#[derive(Default)]
struct Words {
    message: String,
    rest: String,
}

impl Visit for Words {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            // turmoil spells out a segment byte by byte, at each step of its way. The node's end of the wire says its hash once.
            "protocol" => write!(Clipped { text: &mut self.rest, room: SEGMENT_TEXT_MAX }, " protocol={value:?}"),
            name => write!(self.rest, " {name}={value:?}"),
        };
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }
}

/// Takes what is written to it as long as there is room, and then ends the writing with an error.
struct Clipped<'a> {
    text: &'a mut String,
    /// In bytes.
    room: usize,
}

impl std::fmt::Write for Clipped<'_> {
    fn write_str(&mut self, part: &str) -> std::fmt::Result {
        let Some(room) = self.room.checked_sub(part.len()) else {
            self.text.push('…');
            return Err(std::fmt::Error);
        };
        self.room = room;
        self.text.write_str(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_names_the_host_whose_turn_it_was_and_between_turns_nobody() {
        let chronicle = Chronicle::new(Detail::Lines, vec!["mine".to_owned()]);
        chronicle.record(|| {
            let mut sim = turmoil::Builder::new().rng_seed(1).build();
            for host in ["first", "second"] {
                sim.client(host, async {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                    tracing::info!(target: "world", "said");
                    tracing::debug!(target: "world", "whispered");
                    tracing::info!(target: "mine::deep", "said by a guest");
                    tracing::info!(target: "yours", "said by a library");
                    Ok(())
                });
            }
            tracing::info!(target: "world", "begun");
            sim.run().expect("both end");
            tracing::info!(target: "world", "over");
        });
        let lines = chronicle.take().lines;
        let mut said: Vec<_> = lines.iter().map(|line| (line.host.as_str(), line.text.as_str())).collect();
        said.retain(|(_, text)| !text.starts_with("New"));
        said.sort_unstable();
        let of_host = |host| [(host, "said"), (host, "said by a guest")];
        assert_eq!(said, [[("", "begun"), ("", "over")], of_host("first"), of_host("second")].concat());
    }
}
