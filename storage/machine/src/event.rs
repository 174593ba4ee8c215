//! Events and atomic writes.
//!
//! An atomic write is encoded once, on admission, into one contiguous body. The same bytes go to the log, the other replicas and
//! the state store, and are compared to detect retries. The encoding is canonical: equal events encode to equal bytes.

use bytes::Bytes;

use crate::change::StoredWrite;
use crate::codec::{Bodies, DecodeError, Events, TaggedEvent, has_origins, has_tags};
use crate::ids::{Position, SequenceNumber, Timestamp, WriterId};
use crate::limits::{
    ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX, MANIFEST_BYTES_MAX, METADATA_BYTES_MAX, TAG_BYTES_MAX, TAGS_MAX,
};
use crate::origin::{Origin, TimeRange};
use crate::revision::RepairMarks;

/// A serialized value. All three fields are returned exactly as they were written.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Payload {
    /// The id of the application's serializer.
    pub serializer_id: i32,
    /// The serializer's manifest. May be empty.
    pub manifest: String,
    /// The serialized bytes. May be empty.
    pub bytes: Bytes,
}

impl std::fmt::Debug for Payload {
    /// Truncates the bytes, which could otherwise put hundreds of megabytes into a log line or a panic message.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const SHOWN_BYTES_MAX: usize = 128;
        let Self { serializer_id, manifest, bytes } = self;
        let shown = bytes.slice(..bytes.len().min(SHOWN_BYTES_MAX));
        let mut fields = f.debug_struct("Payload");
        fields.field("serializer_id", serializer_id).field("manifest", manifest).field("bytes", &shown);
        if shown.len() < bytes.len() {
            fields.field("further_bytes", &(bytes.len() - shown.len()));
        }
        fields.finish()
    }
}

/// An event as sent by its writer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Event {
    /// The event's number in its journal, assigned by the writer.
    pub sequence_number: SequenceNumber,
    /// The serialized event.
    pub payload: Payload,
    /// The event adapter's manifest, independent of the serializer's manifest. Empty if there is none.
    pub adapter_manifest: String,
    /// Optional metadata, with its own serializer.
    pub metadata: Option<Payload>,
    /// A set of non-empty tags. They are stored sorted and deduplicated.
    pub tags: Vec<String>,
}

/// An event as stored and replayed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEvent {
    /// The event as sent by its writer.
    pub event: Event,
    /// The event's position in its shard.
    pub position: Position,
    /// When the event was stored, by the cluster's time, or the original time that an import gave it.
    pub timestamp: Timestamp,
    /// The event's writer, or the original writer that an import gave it.
    pub writer: WriterId,
    /// The first sequence number of the atomic write that contains the event.
    pub write_first: SequenceNumber,
    /// Whether the event is logically deleted. Such events are only returned on request.
    pub deleted: bool,
    /// Whether the event is skipped or replaced. Set only by a read that asks for skipped events.
    pub repair: RepairMarks,
}

impl StoredEvent {
    /// Returns a deep copy. A plain clone would keep alive the whole log entry or chunk that the event was read from.
    #[must_use]
    pub fn detached(&self) -> Self {
        let mut copy = self.clone();
        for payload in std::iter::once(&mut copy.event.payload).chain(&mut copy.event.metadata) {
            payload.bytes = Bytes::copy_from_slice(&payload.bytes);
        }
        copy
    }
}

/// An encoded group of events that is stored entirely or not at all.
#[derive(Clone, PartialEq, Eq)]
pub struct AtomicWrite {
    pub(crate) first: SequenceNumber,
    pub(crate) last: SequenceNumber,
    pub(crate) count: u32,
    pub(crate) body: Bytes,
}

impl AtomicWrite {
    /// Validates and encodes the events.
    ///
    /// # Errors
    /// [`Invalid`] if `events` is empty, if the sequence numbers are not strictly increasing within 1..=[`SequenceNumber::MAX`],
    /// or if a limit in [`crate::limits`] is exceeded.
    pub fn new(events: &[Event]) -> Result<Self, Invalid> {
        Self::new_in(events, &mut Bodies::default())
    }

    /// Like [`Self::new`], with a body that shares memory with others.
    ///
    /// # Errors
    /// As for [`Self::new`].
    pub fn new_in(events: &[Event], bodies: &mut Bodies) -> Result<Self, Invalid> {
        Self::with_origins(events, &[], bodies)
    }

    /// Like [`Self::new_in`], for an import. `origins` has one for each event, or is empty.
    ///
    /// # Errors
    /// As for [`Self::new`], or if their number is wrong.
    pub fn with_origins(events: &[Event], origins: &[Origin], bodies: &mut Bodies) -> Result<Self, Invalid> {
        if !origins.is_empty() && origins.len() != events.len() {
            return Err(Invalid::ORIGIN_COUNT);
        }
        let (Some(first), Some(last)) = (events.first(), events.last()) else {
            return Err(Invalid::Empty);
        };
        check_size("events in an atomic write", events.len(), ATOMIC_WRITE_EVENTS_MAX)?;
        let mut previous = SequenceNumber(0);
        for event in events {
            check_number(event.sequence_number, previous)?;
            check_event(event)?;
            previous = event.sequence_number;
        }
        let body = bodies
            .encode(events, origins, ATOMIC_WRITE_BYTES_MAX)
            .map_err(|found| too_large("bytes of an atomic write", found, ATOMIC_WRITE_BYTES_MAX))?;
        Ok(Self {
            first: first.sequence_number,
            last: last.sequence_number,
            count: u32::try_from(events.len()).expect("checked against its limit"),
            body,
        })
    }

    /// The first event's sequence number.
    #[must_use]
    pub fn first(&self) -> SequenceNumber {
        self.first
    }

    /// The last event's sequence number.
    #[must_use]
    pub fn last(&self) -> SequenceNumber {
        self.last
    }

    /// The number of events. At least 1.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// The encoded events.
    #[must_use]
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// Whether any event carries a tag.
    #[must_use]
    pub fn has_tags(&self) -> bool {
        has_tags(&self.body)
    }

    /// Whether its events have origins.
    #[must_use]
    pub fn has_origins(&self) -> bool {
        has_origins(&self.body)
    }

    /// The origin of each event, or none.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`].
    pub fn origins(&self) -> Result<Vec<Origin>, DecodeError> {
        Events::of(self.first, self.count, &self.body).origins()
    }

    /// Checks the original times against the time `now`.
    ///
    /// # Errors
    /// See [`TimeRange::check_is_past`].
    pub fn check_times(&self, now: Timestamp) -> Result<(), Invalid> {
        let times = Events::of(self.first, self.count, &self.body).times(now.max(Timestamp(0)));
        times.map_err(|_| Invalid::Field { field: "events", reason: "malformed" })?.check_is_past(now)
    }

    /// The number of tags of all events together, or 0 if the body is malformed. Does not allocate, and reads only the flags byte
    /// of a body without tags.
    #[must_use]
    pub fn tag_count(&self) -> usize {
        if self.has_tags() { Events::of(self.first, self.count, &self.body).count_tags().unwrap_or(0) } else { 0 }
    }

    /// Iterates over the decoded events. Payloads share memory with the body.
    #[must_use]
    pub fn events(&self) -> Events {
        Events::new(self.first, self.count, &self.body)
    }

    /// Decodes a body of `count` events whose first sequence number is `first`. Payloads share memory with `body`.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`].
    pub fn decode_events(first: SequenceNumber, count: u32, body: &Bytes) -> Result<Vec<Event>, DecodeError> {
        let events = Events::new(first, count, body);
        let mut decoded = Vec::with_capacity(events.size_hint().1.unwrap_or(0));
        for event in events {
            decoded.push(event?);
        }
        Ok(decoded)
    }

    /// Whether the sequence numbers and the count are consistent. Does not decode the body.
    pub(crate) fn is_consistent(&self) -> bool {
        let numbers = self.last.0.saturating_sub(self.first.0).saturating_add(1);
        self.first.0 >= 1
            && self.first <= self.last
            && self.last <= SequenceNumber::MAX
            && self.count >= 1
            && u64::from(self.count) <= numbers
            // A single event has a single sequence number.
            && (self.count > 1 || self.first == self.last)
            && !self.body.is_empty()
    }
}

impl StoredWrite {
    /// Iterates over the events. Those at or below `deleted_to` are marked as deleted.
    pub fn events(&self, deleted_to: SequenceNumber) -> impl Iterator<Item = Result<StoredEvent, DecodeError>> + use<> {
        self.events_from(SequenceNumber(0), deleted_to)
    }

    /// Like [`Self::events`], starting at sequence number `from`. Earlier events are skipped without being built.
    pub fn events_from(
        &self,
        from: SequenceNumber,
        deleted_to: SequenceNumber,
    ) -> impl Iterator<Item = Result<StoredEvent, DecodeError>> + use<> {
        let mut decoder = self.read_from(from, deleted_to).map_err(Some);
        std::iter::from_fn(move || match &mut decoder {
            Ok(decoder) => {
                let mut stored = StoredEvent::default();
                decoder.next_into(&mut stored).map(|found| found.then_some(stored)).transpose()
            }
            Err(failure) => failure.take().map(Err),
        })
    }

    /// Like [`Self::events_from`], but decodes into a reusable event, for callers that do not keep the events.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`].
    pub fn read_from(&self, from: SequenceNumber, deleted_to: SequenceNumber) -> Result<StoredEvents, DecodeError> {
        let mut events = Events::new(self.first, self.count, &self.body);
        let skipped = if from > self.first { events.skip_below(from)? } else { 0 };
        let position = Position(self.position.0.saturating_add(u64::from(skipped)));
        let (timestamp, writer, write_first) = (self.timestamp, self.writer.clone(), self.first);
        Ok(StoredEvents { events, position, timestamp, writer, write_first, deleted_to })
    }

    /// Checks that all events can be decoded, for callers that forward the body without decoding it.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`].
    pub fn check_body(&self) -> Result<(), DecodeError> {
        Events::of(self.first, self.count, &self.body).check()
    }

    /// The range of the times that readers get for its events.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`].
    pub fn times(&self) -> Result<TimeRange, DecodeError> {
        Events::of(self.first, self.count, &self.body).times(self.timestamp)
    }

    /// Whether its events have origins. Reads only the body's flags byte.
    #[must_use]
    pub fn has_origins(&self) -> bool {
        has_origins(&self.body)
    }

    /// Whether this is the first write that its journal ever had, counting deleted ones.
    #[must_use]
    pub fn begins_journal(&self) -> bool {
        self.previous == SequenceNumber(0)
    }

    /// Whether any event carries a tag. Reads only the body's flags byte.
    #[must_use]
    pub fn has_tags(&self) -> bool {
        has_tags(&self.body)
    }

    /// Calls `visit` for each tag of each event, in event order and then in tag order. Does not allocate.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`].
    pub fn visit_tags(&self, visit: impl FnMut(&str, TaggedEvent)) -> Result<(), DecodeError> {
        if !self.has_tags() {
            return Ok(());
        }
        Events::of(self.first, self.count, &self.body).visit_tags(self.position, visit)
    }

    /// The atomic write as it was sent.
    #[must_use]
    pub fn atomic_write(&self) -> AtomicWrite {
        AtomicWrite { first: self.first, last: self.last, count: self.count, body: self.body.clone() }
    }
}

/// Decodes the events of a stored write one at a time into a caller-provided event, which avoids moving the large struct.
#[derive(Clone, Debug)]
pub struct StoredEvents {
    events: Events,
    /// The position of the next event.
    position: Position,
    timestamp: Timestamp,
    writer: WriterId,
    write_first: SequenceNumber,
    deleted_to: SequenceNumber,
}

impl StoredEvents {
    /// Reads all `count` events of `body` as not deleted. The first event has sequence number `first` and is at `position`.
    #[must_use]
    pub fn of_body(
        body: Bytes,
        count: u32,
        first: SequenceNumber,
        position: Position,
        timestamp: Timestamp,
        writer: WriterId,
    ) -> Self {
        let events = Events::of(first, count, body);
        Self { events, position, timestamp, writer, write_first: first, deleted_to: SequenceNumber(0) }
    }

    /// Decodes the next event into `stored`, overwriting it. Returns false if none remains.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`]. No events remain after an error.
    pub fn next_into(&mut self, stored: &mut StoredEvent) -> Result<bool, DecodeError> {
        let StoredEvent { event, position, timestamp, writer, write_first, deleted, repair } = stored;
        if self.events.is_at_end() {
            return Ok(false);
        }
        (*position, *timestamp, *write_first) = (self.position, self.timestamp, self.write_first);
        writer.clone_from(&self.writer);
        self.events.next_into(event, timestamp, writer)?;
        (*deleted, *repair) = (event.sequence_number <= self.deleted_to, RepairMarks::default());
        self.position.0 = self.position.0.saturating_add(1);
        Ok(true)
    }
}

/// Receives the events of a replay, in order.
pub trait ReplaySink {
    /// Receives one event.
    fn put_event(&mut self, event: &StoredEvent);

    /// Offers a raw write: an atomic write in its stored encoding, with no deleted events. Returns false if the sink needs the
    /// events individually.
    fn put_raw_write(&mut self, write: &StoredWrite) -> bool;
}

impl ReplaySink for Vec<StoredEvent> {
    fn put_event(&mut self, event: &StoredEvent) {
        self.push(event.detached());
    }

    fn put_raw_write(&mut self, _: &StoredWrite) -> bool {
        false
    }
}

fn check_number(number: SequenceNumber, previous: SequenceNumber) -> Result<(), Invalid> {
    let reason = if number.0 == 0 {
        "must be at least 1"
    } else if number > SequenceNumber::MAX {
        "exceeds the maximum"
    } else if number <= previous {
        "must be strictly increasing"
    } else {
        return Ok(());
    };
    Err(Invalid::SequenceNumber { found: number.0.cast_signed(), reason })
}

/// Checks an event's manifests, metadata and tags against their limits. Does not check its sequence number.
///
/// # Errors
/// [`Invalid`] describes the violation, with the limit if there is one.
pub fn check_event(event: &Event) -> Result<(), Invalid> {
    check_size("bytes of a serializer manifest", event.payload.manifest.len(), MANIFEST_BYTES_MAX)?;
    check_size("bytes of an adapter manifest", event.adapter_manifest.len(), MANIFEST_BYTES_MAX)?;
    if let Some(metadata) = &event.metadata {
        check_metadata(metadata)?;
    }
    check_size("tags of an event", event.tags.len(), TAGS_MAX)?;
    for tag in &event.tags {
        if tag.is_empty() {
            return Err(Invalid::Field { field: "tags", reason: "a tag is empty" });
        }
        check_size("bytes of a tag", tag.len(), TAG_BYTES_MAX)?;
    }
    Ok(())
}

/// Checks the metadata of an event or a snapshot.
pub(crate) fn check_metadata(metadata: &Payload) -> Result<(), Invalid> {
    check_size("bytes of a metadata manifest", metadata.manifest.len(), MANIFEST_BYTES_MAX)?;
    check_size("bytes of metadata", metadata.bytes.len(), METADATA_BYTES_MAX)
}

/// Checks a size against its limit, both in the unit that `what` names.
///
/// # Errors
/// [`Invalid::TooLarge`].
#[inline]
pub fn check_size(what: &'static str, found: usize, limit: usize) -> Result<(), Invalid> {
    if found > limit { Err(too_large(what, found, limit)) } else { Ok(()) }
}

fn too_large(what: &'static str, found: usize, limit: usize) -> Invalid {
    Invalid::TooLarge { what, found: found as u64, limit: limit as u64 }
}

/// Invalid input. It is detected before a command is proposed, except for a reused save id, which only the state machine can
/// detect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Invalid {
    /// The persistence id is invalid.
    #[error("persistence id: {reason}")]
    PersistenceId {
        /// Why it is invalid.
        reason: &'static str,
    },
    /// The writer id is invalid.
    #[error("writer id: {reason}")]
    WriterId {
        /// Why it is invalid.
        reason: &'static str,
    },
    /// A sequence number is out of range or out of order.
    #[error("sequence number {found}: {reason}")]
    SequenceNumber {
        /// The number as received.
        found: i64,
        /// Why it is invalid.
        reason: &'static str,
    },
    /// A wire field that must not be negative is.
    #[error("{field}: {found} is negative")]
    Negative {
        /// The field's name on the wire.
        field: &'static str,
        /// The number as received.
        found: i64,
    },
    /// An atomic write has no events.
    #[error("an atomic write must have at least one event")]
    Empty,
    /// A size or count exceeds its limit.
    #[error("{what}: {found} exceeds the limit of {limit}")]
    TooLarge {
        /// The quantity, with its unit.
        what: &'static str,
        /// The actual value.
        found: u64,
        /// The maximum allowed value.
        limit: u64,
    },
    /// A field is missing or malformed.
    #[error("{field}: {reason}")]
    Field {
        /// The field's name on the wire.
        field: &'static str,
        /// Why it is invalid.
        reason: &'static str,
    },
}

impl Invalid {
    /// An import has more or fewer origins than events.
    pub const ORIGIN_COUNT: Self = Self::Field { field: "origins", reason: "there must be one for each event" };
}

impl std::fmt::Debug for AtomicWrite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AtomicWrite({}..={}, {} events, {} bytes)", self.first, self.last, self.count, self.body.len())
    }
}
