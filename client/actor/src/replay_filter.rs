//! The replay filter: detects events written by overlapping incarnations of an actor, and repairs the replay where it can.
//!
//! Cairn's journals never contain such overlaps, even after an import, because Cairn fences the older writer and accepts each
//! sequence number once. The filter is for other stores.
//!
//! The filter buffers a window of events, because an older writer's events turn out to be invalid only when a newer writer's
//! events follow. Events that have left the window cannot be repaired.
//!
//! # Guarantees
//!
//! - The filter may drop events, but never reorders them.
//! - It buffers at most one window of events, and remembers a bounded number of old writers.
//! - Every detected anomaly is reported, in any mode. An overwritten event is detected only while it is in the window. As in
//!   Akka, the oldest event leaves the window before the next one is examined, so a window of one detects none.

mod stream;

use std::collections::VecDeque;
use std::fmt;
use std::num::NonZeroUsize;
use std::str::FromStr;

use cairn_client::{SequenceNumber, StoredEvent, WriterId};

pub(crate) use stream::{FilteredEvents, Filtering};

/// How the filter handles an anomaly.
///
/// Akka: `replay-filter.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ReplayFilterMode {
    /// Drop the events of older writers that a newer writer overwrote. Akka: `replay-filter.mode = repair-by-discard-old`
    #[default]
    RepairByDiscardOld,
    /// Fail the replay. Akka: `replay-filter.mode = fail`
    Fail,
    /// Log a warning, and deliver all events as stored. Akka: `replay-filter.mode = warn`
    Warn,
    /// Disable the filter. As without one, a sequence number that does not increase fails the recovery.
    /// Akka: `replay-filter.mode = off`
    Off,
}

/// Error returned when a string is not a [`ReplayFilterMode`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown replay filter mode {0:?}; expected repair-by-discard-old, fail, warn or off")]
pub struct UnknownMode(pub String);

impl FromStr for ReplayFilterMode {
    type Err = UnknownMode;

    fn from_str(name: &str) -> Result<Self, UnknownMode> {
        [Self::RepairByDiscardOld, Self::Fail, Self::Warn, Self::Off]
            .into_iter()
            .find(|mode| mode.name().eq_ignore_ascii_case(name))
            .ok_or_else(|| UnknownMode(name.to_owned()))
    }
}

impl fmt::Display for ReplayFilterMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

impl ReplayFilterMode {
    fn name(self) -> &'static str {
        match self {
            Self::RepairByDiscardOld => "repair-by-discard-old",
            Self::Fail => "fail",
            Self::Warn => "warn",
            Self::Off => "off",
        }
    }
}

/// Replay filter settings.
///
/// Akka: `replay-filter`; `replay-filter.debug` is the level TRACE of this module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayFilterSettings {
    /// How to handle an anomaly.
    pub mode: ReplayFilterMode,
    /// The number of events to buffer. Defaults to 100. The first event is delivered when the window overflows or the replay
    /// ends.
    ///
    /// Akka: `replay-filter.window-size`.
    pub window: NonZeroUsize,
    /// The number of earlier writers to remember. Defaults to 10.
    ///
    /// Akka: `replay-filter.max-old-writers`.
    pub old_writers_max: NonZeroUsize,
}

impl Default for ReplayFilterSettings {
    fn default() -> Self {
        const WINDOW: NonZeroUsize = NonZeroUsize::new(100).unwrap();
        const OLD_WRITERS_MAX: NonZeroUsize = NonZeroUsize::new(10).unwrap();
        Self { mode: ReplayFilterMode::default(), window: WINDOW, old_writers_max: OLD_WRITERS_MAX }
    }
}

/// How one event contradicts another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AnomalyKind {
    /// The same writer had already written a higher sequence number.
    OutOfSequence,
    /// A newer writer had already written.
    OldWriter,
    /// A newer writer later wrote the same or a lower sequence number.
    Overwritten,
}

/// An event that contradicts another.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("event {number} of writer {writer:?}: {} (latest event: {newest_number} of writer {newest_writer:?})", self.text())]
pub struct Anomaly {
    /// The kind of contradiction.
    pub kind: AnomalyKind,
    /// The event's sequence number.
    pub number: SequenceNumber,
    /// The event's writer.
    pub writer: WriterId,
    /// The sequence number of the event that it contradicts.
    pub newest_number: SequenceNumber,
    /// The writer of the event that it contradicts.
    pub newest_writer: WriterId,
}

impl Anomaly {
    fn text(&self) -> &'static str {
        match self.kind {
            AnomalyKind::OutOfSequence => "out of sequence from the same writer",
            AnomalyKind::OldWriter => "from an older writer, after a newer one wrote",
            AnomalyKind::Overwritten => "a newer writer wrote the same or a lower number after it",
        }
    }
}

/// The result of passing one event to the filter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// The event to deliver now, if any.
    pub released: Option<StoredEvent>,
    /// The anomalies found. In [`Fail`](ReplayFilterMode::Fail) mode, any anomaly fails the replay.
    pub anomalies: Vec<Anomaly>,
}

/// The filter for one replay, as a pure state machine.
///
/// Akka: `ReplayFilter`.
#[derive(Debug)]
pub struct ReplayFilter {
    settings: ReplayFilterSettings,
    /// The window, oldest first.
    buffer: VecDeque<StoredEvent>,
    /// Writers before the newest, oldest first.
    old_writers: VecDeque<WriterId>,
    newest: WriterId,
    newest_number: SequenceNumber,
    failed: bool,
}

impl ReplayFilter {
    /// Creates a filter for one replay.
    #[must_use]
    pub fn new(settings: ReplayFilterSettings) -> Self {
        Self {
            settings,
            buffer: VecDeque::new(),
            old_writers: VecDeque::new(),
            newest: WriterId::default(),
            newest_number: SequenceNumber(0),
            failed: false,
        }
    }

    /// Passes the next event of the replay to the filter.
    pub fn offer(&mut self, event: StoredEvent) -> Step {
        if self.failed {
            return Step::default();
        }
        if self.settings.mode == ReplayFilterMode::Off {
            return Step { released: Some(event), anomalies: Vec::new() };
        }
        let is_full = self.buffer.len() == self.settings.window.get();
        let released = if is_full { self.buffer.pop_front() } else { None };
        let anomalies = self.take(event);
        if self.settings.mode == ReplayFilterMode::Fail && !anomalies.is_empty() {
            self.failed = true;
            self.buffer.clear();
        }
        Step { released, anomalies }
    }

    /// Returns the buffered events. Call it when the replay has ended, successfully or not. Empty if the filter failed the
    /// replay.
    pub fn finish(self) -> impl Iterator<Item = StoredEvent> {
        self.buffer.into_iter()
    }

    fn take(&mut self, event: StoredEvent) -> Vec<Anomaly> {
        let number = event.event.sequence_number;
        // `newest` starts as the empty writer id, which matches events without a writer. Any writer may follow those.
        if event.writer == self.newest {
            // A repeated number is one stored event that an adapter split in two.
            if number < self.newest_number {
                return self.refuse(event, AnomalyKind::OutOfSequence);
            }
            self.newest_number = number;
            self.buffer.push_back(event);
            return Vec::new();
        }
        if self.old_writers.contains(&event.writer) {
            return self.refuse(event, AnomalyKind::OldWriter);
        }
        self.switch_writer(event.writer.clone(), number);
        let overwritten = self.buffer.iter().filter(|older| older.event.sequence_number >= number);
        let anomalies = overwritten.map(|older| self.anomaly(older, AnomalyKind::Overwritten)).collect();
        if self.settings.mode == ReplayFilterMode::RepairByDiscardOld {
            self.buffer.retain(|older| older.event.sequence_number < number);
        }
        self.buffer.push_back(event);
        anomalies
    }

    /// Reports a stale event, and drops it unless the mode is `Warn`.
    fn refuse(&mut self, event: StoredEvent, kind: AnomalyKind) -> Vec<Anomaly> {
        let anomaly = self.anomaly(&event, kind);
        if self.settings.mode == ReplayFilterMode::Warn {
            self.buffer.push_back(event);
        }
        vec![anomaly]
    }

    /// Makes a previously unseen writer the newest.
    fn switch_writer(&mut self, writer: WriterId, number: SequenceNumber) {
        let previous = std::mem::replace(&mut self.newest, writer);
        self.newest_number = number;
        if previous == WriterId::default() {
            return;
        }
        self.old_writers.push_back(previous);
        if self.old_writers.len() > self.settings.old_writers_max.get() {
            self.old_writers.pop_front();
        }
    }

    fn anomaly(&self, event: &StoredEvent, kind: AnomalyKind) -> Anomaly {
        Anomaly {
            kind,
            number: event.event.sequence_number,
            writer: event.writer.clone(),
            newest_number: self.newest_number,
            newest_writer: self.newest.clone(),
        }
    }
}

#[cfg(test)]
mod tests;
