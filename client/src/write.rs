//! The types of a write, their validation and their wire encoding.

use std::sync::Arc;

use bytes::Bytes;
use cairn_api::event::persistence_id;
use cairn_api::v1;
use cairn_api::v1::pipeline_response::response;
use cairn_api::wire::event::{
    atomic_write_len, length_delimited_len, put_atomic_write, put_length, put_present_number, take_events,
};
use cairn_api::wire::field_numbers::{AFTER, ATOMIC_WRITES, EPOCH, PERSISTENCE_ID, WRITER_ID};
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX, WRITE_ATOMIC_WRITES_MAX, WRITE_BYTES_MAX};
use cairn_machine::{
    BufferedSink, DeleteMarks, Event, Invalid, Origin, Payload, PersistenceId, Position, Refusal, SequenceNumber, Sink,
    Timestamp, WriteOutcome, WriterEpoch, WriterId, Written, check_event, check_size,
};
use prost::{Message, encoding};

use crate::error::Error;

/// An event that has not been assigned a sequence number yet.
///
/// Strings and byte buffers convert into an event with only a payload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewEvent {
    /// The serialized event.
    pub payload: Payload,
    /// The event adapter's manifest, or empty if there is none.
    pub adapter_manifest: String,
    /// Optional metadata with its own serializer, up to 64 KiB.
    pub metadata: Option<Payload>,
    /// Up to 64 tags of 1 to 256 bytes each.
    pub tags: Vec<String>,
}

impl NewEvent {
    /// Adds a tag.
    #[must_use]
    pub fn tagged(mut self, tag: impl Into<String>) -> Self {
        self.tags.push(tag.into());
        self
    }

    /// Assigns a sequence number to the event.
    #[must_use]
    pub fn numbered(self, sequence_number: SequenceNumber) -> Event {
        let Self { payload, adapter_manifest, metadata, tags } = self;
        Event { sequence_number, payload, adapter_manifest, metadata, tags }
    }

    /// An upper bound on the encoded size of the event.
    pub(crate) fn encoded_len_max(&self) -> usize {
        let payload_len = |payload: &Payload| payload.manifest.len() + payload.bytes.len();
        let metadata = self.metadata.as_ref().map_or(0, payload_len);
        let tags: usize = self.tags.iter().map(|tag| TAG_FRAMING_BYTES_MAX + tag.len()).sum();
        EVENT_FRAMING_BYTES_MAX + payload_len(&self.payload) + self.adapter_manifest.len() + metadata + tags
    }
}

impl From<Payload> for NewEvent {
    fn from(payload: Payload) -> Self {
        Self { payload, ..Self::default() }
    }
}

macro_rules! from_bytes {
    ($($bytes:ty),*) => {$(
        impl From<$bytes> for NewEvent {
            fn from(bytes: $bytes) -> Self {
                Payload { bytes: Bytes::from(bytes), ..Payload::default() }.into()
            }
        }
    )*};
}

from_bytes!(Bytes, Vec<u8>, String, &'static str, &'static [u8]);

/// Describes a stored atomic write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The sequence number of its first event.
    pub first: SequenceNumber,
    /// The sequence number of its last event.
    pub last: SequenceNumber,
    /// The journal's highest sequence number before this write.
    pub previous: SequenceNumber,
    /// The position of its first event in the shard. The other events have consecutive positions.
    pub position: Position,
    /// When it was stored, by the cluster's time.
    pub timestamp: Timestamp,
}

/// A write with caller-assigned sequence numbers, writer and epoch. See [`Cairn::write`](crate::Cairn::write).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The journal to write to.
    pub persistence_id: PersistenceId,
    /// The writer's id.
    ///
    /// Writes are idempotent: if the same writer resends the same events, it gets the original result, or [`Refusal::Forgotten`]
    /// if they have since been permanently deleted.
    pub writer: WriterId,
    /// The epoch of the writer's claim, if it has one.
    pub epoch: Option<WriterEpoch>,
    /// If set, the write is stored only if the journal's highest sequence number equals this value.
    pub after: Option<SequenceNumber>,
    /// The atomic writes, each of which is stored entirely or not at all. Sequence numbers must increase strictly. An empty list
    /// only checks `after`.
    pub atomic_writes: Vec<Vec<Event>>,
}

/// A write of events from another store. See [`Cairn::import_batch`](crate::Cairn::import_batch).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedWrite {
    /// The events, with the importer as their writer.
    pub write: Write,
    /// The original time and writer of each event, in order. If it is empty, they get those of the import.
    pub origins: Vec<Origin>,
    /// The events that are deleted in the same step, so that no reader sees them. The default deletes none.
    pub marks: DeleteMarks,
    /// The offsets that the atomic writes had in their source, for [`Cairn::convert_offset`](crate::Cairn::convert_offset). They need
    /// origins, and the grant `import` on every id.
    pub source: Option<cairn_machine::SourceOffsets>,
}

/// The error of [`Cairn::write_owned`](crate::Cairn::write_owned), which returns the write to the caller.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct ReturnedWrite {
    /// The original write, which can be resent if the error allows a retry.
    pub write: Write,
    /// Why the write failed.
    pub error: Error,
}

impl ReturnedWrite {
    /// Creates a boxed `ReturnedWrite`. Boxing keeps the `Result` of a write small.
    #[must_use]
    pub fn boxed(write: Write, error: Error) -> Box<Self> {
        Box::new(Self { write, error })
    }
}

impl From<Box<ReturnedWrite>> for Error {
    fn from(returned: Box<ReturnedWrite>) -> Self {
        returned.error
    }
}

/// The invalid atomic writes of a write, with their indexes.
type Omitted = Vec<(usize, Invalid)>;

impl Write {
    /// The inverse of [`Write::encode`], for a write from which nothing was omitted.
    pub(crate) fn decode(body: Arc<[u8]>) -> Self {
        const OWN: &str = "the bytes encode a validated write";
        let wire = v1::PipelinedWrite::decode(Bytes::from_owner(body)).expect(OWN);
        Self {
            persistence_id: PersistenceId::new(wire.persistence_id).expect(OWN),
            writer: WriterId::new(wire.writer_id).expect(OWN),
            epoch: wire.epoch.map(|epoch| WriterEpoch(epoch.cast_unsigned())),
            after: wire.after.map(|after| SequenceNumber(after.cast_unsigned())),
            atomic_writes: wire.atomic_writes.iter().map(|events| take_events(events).expect(OWN)).collect(),
        }
    }

    /// Validates and encodes the write. If `after` is not set and at least one atomic write is valid, the invalid ones are
    /// omitted and returned with their indexes.
    pub(crate) fn encode(&self) -> Result<(Arc<[u8]>, Omitted), Error> {
        let mut last = SequenceNumber(0);
        for event in self.atomic_writes.iter().flatten() {
            if event.sequence_number <= last {
                let found = event.sequence_number.to_wire();
                return Err(Invalid::SequenceNumber {
                    found,
                    reason: "sequence numbers must increase strictly across all atomic writes",
                }
                .into());
            }
            last = event.sequence_number;
        }
        let header =
            WriteHeader { persistence_id: &self.persistence_id, writer: &self.writer, epoch: self.epoch, after: self.after };
        let error = match encode_write(&header, &self.atomic_writes) {
            Ok(body) => return Ok((body, Vec::new())),
            Err(error) => error,
        };
        let (mut storable, mut omitted) = (Vec::new(), Vec::new());
        for (index, events) in self.atomic_writes.iter().enumerate() {
            match check_atomic_write(events) {
                Ok(_) => storable.push(events),
                Err(invalid) => omitted.push((index, invalid)),
            }
        }
        // With `after` set, nothing may be stored after a rejected atomic write.
        if self.after.is_some() || storable.is_empty() {
            return Err(error);
        }
        Ok((encode_write(&header, &storable)?, omitted))
    }
}

/// The fields of a write that precede its events.
pub(crate) struct WriteHeader<'a> {
    pub(crate) persistence_id: &'a PersistenceId,
    pub(crate) writer: &'a WriterId,
    pub(crate) epoch: Option<WriterEpoch>,
    pub(crate) after: Option<SequenceNumber>,
}

impl WriteHeader<'_> {
    /// The non-empty string fields, with their field numbers.
    fn string_fields(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let string_fields = [(PERSISTENCE_ID, self.persistence_id.as_bytes()), (WRITER_ID, self.writer.as_bytes())];
        string_fields.into_iter().filter(|(_, text)| !text.is_empty())
    }

    /// The integer fields that are set, with their field numbers.
    fn numbers(&self) -> impl Iterator<Item = (u32, i64)> {
        let epoch = self.epoch.map(|epoch| (EPOCH, epoch.0.cast_signed()));
        epoch.into_iter().chain(self.after.map(|after| (AFTER, after.to_wire())))
    }

    fn encoded_len(&self) -> usize {
        let string_fields = self.string_fields().map(|(_, text)| length_delimited_len(text.len()));
        string_fields.chain(self.numbers().map(|(field, number)| encoding::int64::encoded_len(field, &number))).sum()
    }

    fn encode(&self, out: &mut impl Sink) {
        for (field, text) in self.string_fields() {
            put_length(out, field, text.len());
            out.put(text);
        }
        self.numbers().for_each(|(field, number)| put_present_number(out, field, number));
    }
}

/// Checks an atomic write against all limits, and returns its encoded size in bytes. The stored size is no larger.
///
/// Every writer performs this check before sending. Call it to validate events earlier.
///
/// # Errors
///
/// Returns [`Invalid`] with the violated limit. The order of the sequence numbers is not checked.
pub fn check_atomic_write(events: &[Event]) -> Result<usize, Invalid> {
    let SequenceNumber(last) = events.last().ok_or(Invalid::Empty)?.sequence_number;
    if last > SequenceNumber::MAX.0 {
        return Err(Invalid::TooLarge { what: "sequence number", found: last, limit: SequenceNumber::MAX.0 });
    }
    check_size("events in an atomic write", events.len(), ATOMIC_WRITE_EVENTS_MAX)?;
    events.iter().try_for_each(check_event)?;
    let bytes = atomic_write_len(events);
    check_size("bytes of an atomic write", bytes, ATOMIC_WRITE_BYTES_MAX)?;
    Ok(bytes)
}

/// Checks a write against all limits and encodes it.
pub(crate) fn encode_write(header: &WriteHeader<'_>, atomic_writes: &[impl AsRef<[Event]>]) -> Result<Arc<[u8]>, Error> {
    check_size("atomic writes of a write", atomic_writes.len(), WRITE_ATOMIC_WRITES_MAX)?;
    let mut len = header.encoded_len();
    for events in atomic_writes {
        len += length_delimited_len(check_atomic_write(events.as_ref())?);
    }
    check_size("bytes of a write", len, WRITE_BYTES_MAX)?;
    let mut body: Arc<[u8]> = std::iter::repeat_n(0, len).collect();
    let mut rest = Arc::get_mut(&mut body).expect("not shared yet");
    let mut out = BufferedSink::new(&mut rest);
    header.encode(&mut out);
    for events in atomic_writes.iter().map(AsRef::as_ref) {
        put_length(&mut out, ATOMIC_WRITES, atomic_write_len(events));
        put_atomic_write(&mut out, events);
    }
    drop(out);
    debug_assert!(rest.is_empty(), "the encoded length matches the computed length");
    Ok(body)
}

/// Maximum encoding overhead of an event: its key and length, its sequence number, and the field headers of its payload and
/// metadata.
const EVENT_FRAMING_BYTES_MAX: usize = 64;
/// Maximum encoding overhead of a tag.
const TAG_FRAMING_BYTES_MAX: usize = 3;

/// Decodes the response to a write of `count` atomic writes.
pub(crate) fn reply_to_write(kind: response::Kind, count: usize) -> Result<Written, Error> {
    let response::Kind::Write(response) = kind else { return Err(Error::unexpected_response()) };
    let reply = Written::try_from(response).map_err(Error::unreadable)?;
    if reply.outcomes.len() != count {
        return Err(Error::protocol(format!("received {} outcomes for {count} atomic writes", reply.outcomes.len())));
    }
    Ok(reply)
}

/// Returns `Unknown` for a conflict below the expected sequence number. The journal may still reach that number, and an earlier
/// attempt that is still in transit would then be stored.
pub(crate) fn premature_conflict(body: &Arc<[u8]>, kind: &response::Kind) -> Option<Error> {
    let response::Kind::Write(response) = kind else { return None };
    let reply = Written::try_from(response.clone()).ok()?;
    let is_in_conflict = reply.outcomes.iter().any(|outcome| matches!(outcome, WriteOutcome::Refused(Refusal::Conflict { .. })));
    let after = is_in_conflict.then(|| Write::decode(body.clone()).after)?.filter(|after| *after > reply.highest)?;
    Some(Error::Unknown {
        message: format!(
            "the journal is at sequence number {}, and an earlier attempt may still be applied if it reaches {after}",
            reply.highest
        ),
    })
}

/// Converts the outcome of the atomic write `first..=last` into a result.
pub(crate) fn appended(outcome: WriteOutcome, first: SequenceNumber, last: SequenceNumber) -> Result<Appended, Error> {
    match outcome {
        WriteOutcome::Stored { previous, position, timestamp } => Ok(Appended { first, last, previous, position, timestamp }),
        WriteOutcome::Refused(refusal) => Err(refusal.into()),
    }
}

/// Parses a persistence id as the server would.
pub(crate) fn parse_persistence_id(text: impl Into<String>) -> Result<PersistenceId, Error> {
    Ok(persistence_id(text.into())?)
}

#[cfg(test)]
mod tests {
    use cairn_api::wire::event::event_len;

    use super::*;

    fn payload(id: i32, manifest: &str, bytes: usize) -> Payload {
        Payload { serializer_id: id, manifest: manifest.to_owned(), bytes: vec![7; bytes].into() }
    }

    fn write(epoch: Option<u64>, after: Option<u64>, atomic_writes: Vec<Vec<Event>>) -> Write {
        Write {
            persistence_id: PersistenceId::new("journal").expect("not blank"),
            writer: WriterId::new("writer").expect("valid writer id"),
            epoch: epoch.map(WriterEpoch),
            after: after.map(SequenceNumber),
            atomic_writes,
        }
    }

    fn generated(write: &Write) -> Vec<u8> {
        let atomic_write =
            |events: &Vec<Event>| v1::AtomicWrite { events: events.iter().cloned().map(v1::Event::from).collect() };
        let request = v1::WriteRequest {
            persistence_id: write.persistence_id.as_str().to_owned(),
            writer_id: write.writer.as_str().to_owned(),
            epoch: write.epoch.map(|epoch| epoch.0.cast_signed()),
            after: write.after.map(SequenceNumber::to_wire),
            atomic_writes: write.atomic_writes.iter().map(atomic_write).collect(),
        };
        request.encode_to_vec()
    }

    #[test]
    fn encoded_len_max_equals_the_size_of_the_widest_event() {
        let widest = NewEvent {
            payload: payload(i32::MIN, &"m".repeat(4096), 3 * 1024 * 1024),
            adapter_manifest: "a".repeat(4096),
            metadata: Some(payload(i32::MIN, &"m".repeat(4096), 64 * 1024)),
            tags: vec!["t".repeat(256); 64],
        };
        let admitted_by = widest.encoded_len_max();
        assert_eq!(length_delimited_len(event_len(&widest.numbered(SequenceNumber::MAX))), admitted_by);
    }

    #[test]
    fn write_encoding_matches_the_generated_message_and_round_trips() {
        let plain = NewEvent::from("small").numbered(SequenceNumber(1));
        let full = NewEvent {
            payload: payload(-3, "manifest", 70_000),
            adapter_manifest: "adapter".repeat(60),
            metadata: Some(payload(9, "", 300)),
            tags: vec!["a".to_owned(), "b".repeat(200)],
        };
        let full = full.numbered(SequenceNumber(1 << 40));
        let empty = NewEvent::default().numbered(SequenceNumber(2));
        let odd = NewEvent {
            metadata: Some(Payload::default()),
            tags: ["b", "a", "b"].map(String::from).into(),
            ..NewEvent::default()
        };
        let cases = [
            Write { writer: WriterId::default(), ..write(None, None, vec![]) },
            write(Some(u64::MAX), None, vec![vec![odd.numbered(SequenceNumber::MAX)]]),
            write(None, None, vec![]),
            write(Some(0), Some(0), vec![vec![plain.clone()]]),
            write(Some(u64::MAX >> 1), Some(SequenceNumber::MAX.0), vec![vec![plain, empty], vec![full]]),
        ];
        for case in cases {
            let (body, _) = case.encode().expect("is within the limits");
            assert_eq!(*body, generated(&case));
            assert_eq!(Write::decode(body), case);
        }
    }
}
