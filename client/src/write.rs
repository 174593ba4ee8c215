//! What is written, as users say it, and as it goes over the wire.

use bytes::Bytes;
use cairn_api::event::persistence_id;
use cairn_api::v1;
use cairn_api::v1::pipeline_response::response;
use cairn_api::wire::event::{atomic_write_len, encode_event, length_delimited_len, put_length, take_events};
use cairn_api::wire::field_numbers::{AFTER, ATOMIC_WRITES, EPOCH, EVENTS, PERSISTENCE_ID, WRITER_ID};
use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX, WRITE_ATOMIC_WRITES_MAX, WRITE_BYTES_MAX};
use cairn_machine::{
    Event, Invalid, Payload, PersistenceId, Position, Refusal, SequenceNumber, Timestamp, WriteOutcome, WriteReply, WriterEpoch,
    WriterId, check_event, check_size,
};
use prost::{Message, encoding};

use crate::error::Error;

/// An event that has no number yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewEvent {
    /// The event itself.
    pub payload: Payload,
    /// The event adapter's manifest; empty = none.
    pub adapter_manifest: String,
    /// Optional metadata with a serializer of its own; at most 64 KiB.
    pub metadata: Option<Payload>,
    /// Tags: at most 64, each of 1 to 256 bytes.
    pub tags: Vec<String>,
}

impl NewEvent {
    /// Adds a tag.
    #[must_use]
    pub fn tagged(mut self, tag: impl Into<String>) -> Self {
        self.tags.push(tag.into());
        self
    }

    /// The event with its place in a journal.
    #[must_use]
    pub fn numbered(self, sequence_number: SequenceNumber) -> Event {
        let Self { payload, adapter_manifest, metadata, tags } = self;
        Event { sequence_number, payload, adapter_manifest, metadata, tags }
    }

    /// At least as many bytes as the event will take on the wire.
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

/// Where an atomic write was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The number of its first event.
    pub first: SequenceNumber,
    /// The number of its last event.
    pub last: SequenceNumber,
    /// The journal's highest number before it.
    pub previous: SequenceNumber,
    /// The position of its first event in the shard; the others follow densely.
    pub position: Position,
    /// When it was stored, by the leader's clock.
    pub timestamp: Timestamp,
}

/// A write with everything chosen by the caller: for importing, and for writers that keep their own numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// Who writes. The same writer sending the same events again gets the first answer, or [`Refusal::Forgotten`] where they were
    /// deleted permanently meanwhile.
    pub writer: WriterId,
    /// The epoch of the writer's claim, if it has one.
    pub epoch: Option<WriterEpoch>,
    /// Stored only if the journal's highest number is exactly this.
    pub after: Option<SequenceNumber>,
    /// Each stored all or none, their numbers strictly rising; none makes the write a check of `after`.
    pub atomic_writes: Vec<Vec<Event>>,
}

/// A write that [`Cairn::write_owned`](crate::Cairn::write_owned) gives back, with the error that it came to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct ReturnedWrite {
    /// What was handed in: to be handed in again, where that can bring an outcome.
    pub write: Write,
    /// Says what became of it.
    pub error: Error,
}

impl ReturnedWrite {
    /// In a box, which keeps the answer to a write small.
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

impl Write {
    /// The write that [`Write::encode`] has made these bytes of, with nothing left out.
    pub(crate) fn decode(body: Bytes) -> Self {
        const OWN: &str = "the bytes are of a write that was checked";
        let wire = v1::PipelinedWrite::decode(body).expect(OWN);
        Self {
            persistence_id: PersistenceId::new(wire.persistence_id).expect(OWN),
            writer: WriterId::new(wire.writer_id).expect(OWN),
            epoch: wire.epoch.map(|epoch| WriterEpoch(epoch.cast_unsigned())),
            after: wire.after.map(|after| SequenceNumber(after.cast_unsigned())),
            atomic_writes: wire.atomic_writes.iter().map(|events| take_events(events).expect(OWN)).collect(),
        }
    }

    /// Checks all limits and encodes it. Where it expects no number, an atomic write that no journal could store is left out, and given back
    /// with its place, as long as another one is left.
    pub(crate) fn encode(&self) -> Result<(Bytes, Vec<(usize, Invalid)>), Error> {
        let mut last = SequenceNumber(0);
        for event in self.atomic_writes.iter().flatten() {
            if event.sequence_number <= last {
                let found = event.sequence_number.to_wire();
                return Err(Invalid::SequenceNumber { found, reason: "numbers rise strictly over all atomic writes" }.into());
            }
            last = event.sequence_number;
        }
        let heading =
            Heading { persistence_id: &self.persistence_id, writer: &self.writer, epoch: self.epoch, after: self.after };
        let error = match encode_write(&heading, &self.atomic_writes) {
            Ok(body) => return Ok((body, Vec::new())),
            Err(error) => error,
        };
        let (mut storable, mut left_out) = (Vec::new(), Vec::new());
        for (place, events) in self.atomic_writes.iter().enumerate() {
            match check_atomic_write(events) {
                Ok(_) => storable.push(events),
                Err(invalid) => left_out.push((place, invalid)),
            }
        }
        // Who expects a number wants nothing stored behind what is refused.
        if self.after.is_some() || storable.is_empty() {
            return Err(error);
        }
        Ok((encode_write(&heading, &storable)?, left_out))
    }
}

/// What a write says before its events.
pub(crate) struct Heading<'a> {
    pub(crate) persistence_id: &'a PersistenceId,
    pub(crate) writer: &'a WriterId,
    pub(crate) epoch: Option<WriterEpoch>,
    pub(crate) after: Option<SequenceNumber>,
}

impl Heading<'_> {
    /// Its texts with the numbers of their fields; one that is empty is left out.
    fn texts(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let texts = [(PERSISTENCE_ID, self.persistence_id.as_bytes()), (WRITER_ID, self.writer.as_bytes())];
        texts.into_iter().filter(|(_, text)| !text.is_empty())
    }

    /// The numbers that it has, with those of their fields.
    fn numbers(&self) -> impl Iterator<Item = (u32, i64)> {
        let epoch = self.epoch.map(|epoch| (EPOCH, epoch.0.cast_signed()));
        epoch.into_iter().chain(self.after.map(|after| (AFTER, after.to_wire())))
    }

    fn encoded_len(&self) -> usize {
        let texts = self.texts().map(|(_, text)| length_delimited_len(text.len()));
        texts.chain(self.numbers().map(|(field, number)| encoding::int64::encoded_len(field, &number))).sum()
    }

    fn encode(&self, buffer: &mut Vec<u8>) {
        for (field, text) in self.texts() {
            put_length(buffer, field, text.len());
            buffer.extend_from_slice(text);
        }
        self.numbers().for_each(|(field, number)| encoding::int64::encode(field, &number, buffer));
    }
}

/// Checks events that are stored all or none against every limit, as each writer does before it sends them: for callers that want to know
/// earlier. Gives their size on the wire, in bytes; stored they take no more.
///
/// # Errors
/// [`Invalid`] names what is wrong. That the numbers rise is taken for granted.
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

/// Checks a write against every limit, and encodes it; each of the atomic writes is stored all or none.
pub(crate) fn encode_write(heading: &Heading<'_>, atomic_writes: &[impl AsRef<[Event]>]) -> Result<Bytes, Error> {
    check_size("atomic writes of a write", atomic_writes.len(), WRITE_ATOMIC_WRITES_MAX)?;
    let mut len = heading.encoded_len();
    for events in atomic_writes {
        len += length_delimited_len(check_atomic_write(events.as_ref())?);
    }
    check_size("bytes of a write", len, WRITE_BYTES_MAX)?;
    let mut buffer = Vec::with_capacity(len);
    heading.encode(&mut buffer);
    for events in atomic_writes.iter().map(AsRef::as_ref) {
        put_length(&mut buffer, ATOMIC_WRITES, atomic_write_len(events));
        for event in events {
            encode_event(EVENTS, event, &mut buffer);
        }
    }
    debug_assert_eq!(buffer.len(), len, "an event is as long as it says");
    Ok(buffer.into())
}

/// What an event needs beside its contents, in bytes: its key and length, its number, and the fields of its payload and metadata.
const EVENT_FRAMING_BYTES_MAX: usize = 64;
/// What a tag needs beside its text, in bytes.
const TAG_FRAMING_BYTES_MAX: usize = 3;

/// Reads the answer to a write of `count` atomic writes.
pub(crate) fn reply_to_write(answer: response::Kind, count: usize) -> Result<WriteReply, Error> {
    let response::Kind::Write(response) = answer else { return Err(Error::of_another_kind()) };
    let reply = WriteReply::try_from(response).map_err(Error::unreadable)?;
    if reply.outcomes.len() != count {
        return Err(Error::protocol(format!("{} outcomes for {count} atomic writes", reply.outcomes.len())));
    }
    Ok(reply)
}

/// Why the answer to a write says nothing of an earlier try that may still arrive: the journal has yet to come to the number that it expects.
pub(crate) fn too_early(body: &Bytes, answer: &response::Kind) -> Option<Error> {
    let response::Kind::Write(response) = answer else { return None };
    let reply = WriteReply::try_from(response.clone()).ok()?;
    let is_in_conflict = reply.outcomes.iter().any(|outcome| matches!(outcome, WriteOutcome::Refused(Refusal::Conflict { .. })));
    let after = is_in_conflict.then(|| Write::decode(body.clone()).after)?.filter(|after| *after > reply.highest)?;
    Some(Error::Unknown {
        message: format!("the journal is at {}, and an earlier try may yet find it at {after}", reply.highest),
    })
}

/// Where an atomic write with these numbers was stored, or why it was refused.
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
            writer: WriterId::new("writer").expect("is text"),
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
    fn no_event_takes_more_bytes_than_it_is_admitted_by() {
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
    fn a_write_encodes_to_the_bytes_of_the_generated_message_and_comes_back_from_them() {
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
            assert_eq!(body, generated(&case));
            assert_eq!(Write::decode(body), case);
        }
    }
}
