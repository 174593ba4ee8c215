//! What an import knows about one journal, and how it chooses the writer id, epoch and expected number of its requests.
//!
//! A write that is rejected and sent again would come after the later writes of other journals. The import therefore checks a
//! journal before its first write, with a request that stores nothing. From then on it can predict the outcome of each write:
//!
//! - A write above the highest sequence number is *new*, and will be stored.
//! - Any other is a *repeat*. It is never stored. It succeeds only if an earlier run stored it under the same writer id.

use cairn_client::Write;
use cairn_machine::limits::FORMER_WRITERS_MAX;
use cairn_machine::{AtomicWrite, PersistenceId, Refusal, SequenceNumber, WriteReply, WriterEpoch, WriterId};

/// Base name of the import's writer ids. It is fixed, so that a second run repeats the same writes. Persisted: never change.
const WRITER: &str = "cairn-import";
/// Number of writer ids. A journal rejects the former writers that it remembers, so one more than that is always enough.
const WRITERS: usize = FORMER_WRITERS_MAX + 1;

fn writer(ordinal: usize) -> WriterId {
    let name = if ordinal == 0 { WRITER.to_owned() } else { format!("{WRITER}-{}", ordinal + 1) };
    WriterId::new(name).expect("short ASCII")
}

fn is_of_import(writer: &WriterId) -> bool {
    writer.as_str().starts_with(WRITER)
}

/// Whether the writer id for new writes is accepted.
#[derive(Clone, Copy, Debug, Default)]
enum Access {
    /// The journal needs a check.
    #[default]
    Unknown,
    /// The next new write takes the journal over, which starts this epoch.
    TakesOver(WriterEpoch),
    /// The import is the journal's writer, unless the write that takes it over is rejected.
    Holds(WriterEpoch),
}

/// What to do after a rejection.
pub(super) enum Remedy {
    Resend,
    /// Resend after another check.
    Check,
    Skip,
    Stop,
}

/// Per-journal state of this run.
#[derive(Debug, Default)]
pub(super) struct Journal {
    /// The highest sequence number that a reply has reported and the import has accepted.
    highest: Option<SequenceNumber>,
    access: Access,
    /// Index of the writer id for new writes.
    writer: usize,
    /// Index of the writer id for repeats.
    earlier_writer: usize,
    /// Rejections since the last success.
    rejections: usize,
    /// Last sequence number that was read from the input.
    last_read: Option<SequenceNumber>,
    /// Last sequence number of the input that is known to be stored.
    last_stored: Option<SequenceNumber>,
    has_gap: bool,
    /// Whether the first check found another kind of writer.
    had_foreign_writer: bool,
    has_foreign_events: bool,
}

impl Journal {
    /// Records the next write of the input. Returns whether it has the journal's first gap.
    pub(super) fn note_read(&mut self, write: &AtomicWrite) -> bool {
        let before = self.last_read.replace(write.last()).map_or(write.first().0 - 1, |last| last.0);
        write.last().0 - before != u64::from(write.count()) && !std::mem::replace(&mut self.has_gap, true)
    }

    pub(super) fn is_checked(&self) -> bool {
        !matches!(self.access, Access::Unknown)
    }

    pub(super) fn is_new(&self, write: &AtomicWrite) -> bool {
        Some(write.first()) > self.highest
    }

    /// A request that stores nothing. It expects an unlikely number, because only a rejection names the writer and the epoch.
    pub(super) fn check(&self, persistence_id: PersistenceId) -> Write {
        let after = Some(SequenceNumber::MAX);
        Write { persistence_id, writer: writer(self.writer), epoch: None, after, atomic_writes: Vec::new() }
    }

    /// Records the reply to a check. If the writer id is fenced, the next one needs a check.
    pub(super) fn note_checked(&mut self, reply: &WriteReply) {
        let (current, epoch) = match &reply.check {
            Some(Refusal::Conflict { writer, epoch, .. }) => (writer.clone(), *epoch),
            Some(Refusal::Fenced { .. }) => {
                self.writer = (self.writer + 1) % WRITERS;
                return;
            }
            // The journal has the highest possible number, so no write is new.
            _ => Default::default(),
        };
        self.access =
            if current == writer(self.writer) { Access::Holds(epoch) } else { Access::TakesOver(WriterEpoch(epoch.0 + 1)) };
        // A later check follows fencing, and the other writer may have stored events. Keep the old number, so that the next write
        // conflicts instead of appending after them.
        if self.highest.is_none() {
            self.highest = Some(reply.highest);
            self.had_foreign_writer = !is_of_import(&current);
        }
    }

    /// A request for repeats, without its atomic writes.
    pub(super) fn repeat(&self, persistence_id: PersistenceId) -> Write {
        Write { persistence_id, writer: writer(self.earlier_writer), epoch: None, after: self.highest, atomic_writes: Vec::new() }
    }

    /// A request for new writes, without its atomic writes. `previous` is the last number of the journal's previous request in
    /// the same batch.
    pub(super) fn append(&mut self, persistence_id: PersistenceId, previous: Option<SequenceNumber>) -> Write {
        // `after` alone would not make this request depend on the previous one: another writer may have stored that number.
        let epoch = match self.access {
            Access::Holds(epoch) => Some(epoch),
            Access::TakesOver(epoch) => {
                self.access = Access::Holds(epoch);
                None
            }
            Access::Unknown => unreachable!("a journal is checked before its writes are sent"),
        };
        Write { persistence_id, writer: writer(self.writer), epoch, after: previous.or(self.highest), atomic_writes: Vec::new() }
    }

    /// Records a stored write that follows event `previous`. Returns whether that is the first sign of events that are not in the
    /// input.
    pub(super) fn note_stored(&mut self, write: &AtomicWrite, previous: SequenceNumber) -> bool {
        let follows_foreign = match self.last_stored.replace(write.last()) {
            Some(last) => last < previous,
            // An import may have stored other data. The next file of the same data would leave no gap.
            None => previous.0 > 0 && (previous.0 + 1 < write.first().0 || (self.had_foreign_writer && self.is_new(write))),
        };
        self.highest = self.highest.max(Some(write.last()));
        self.rejections = 0;
        follows_foreign && !std::mem::replace(&mut self.has_foreign_events, true)
    }

    /// Records the journal's first rejected write of a batch.
    pub(super) fn note_rejected(&mut self, write: &AtomicWrite, refusal: &Refusal) -> Remedy {
        self.rejections += 1;
        match refusal {
            Refusal::Forgotten => Remedy::Skip,
            _ if self.rejections > WRITERS => Remedy::Stop,
            // An earlier run may have stored it under another writer id.
            Refusal::Conflict { .. } | Refusal::Fenced { .. } if !self.is_new(write) => {
                self.earlier_writer = (self.earlier_writer + 1) % WRITERS;
                Remedy::Resend
            }
            // An earlier run's last writes arrived late.
            Refusal::Conflict { highest, writer, .. } if is_of_import(writer) && Some(*highest) >= self.highest => {
                (self.highest, self.access) = (Some(*highest), Access::Unknown);
                Remedy::Check
            }
            // Another writer has claimed the journal since the check.
            Refusal::Fenced { .. } | Refusal::EpochMoved { .. } => {
                self.access = Access::Unknown;
                Remedy::Check
            }
            _ => Remedy::Stop,
        }
    }
}
