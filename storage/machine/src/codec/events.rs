//! The encoding of an atomic write's body.
//!
//! The body starts with one byte of flags that summarize all events. Each event then has its sequence number as a delta from the
//! previous one (0 for the first), its own flags, its serializer id, its payload, and the optional fields that its flags
//! announce. Absent fields take no space. In an import with origins, each event ends with its optional time and writer.

use std::borrow::Borrow;
use std::iter::FusedIterator;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::DecodeError;
use super::wire::{BufferedSink, Length, Reader, Sink, bytes_field, option, signed, varint};
use crate::event::{Event, Payload};
use crate::ids::{Position, SequenceNumber, Timestamp, WriterId};
use crate::limits::TAGS_MAX;
use crate::origin::{Origin, TimeRange};

const ANY_TAGS: u8 = 1;
const ANY_METADATA: u8 = 1 << 1;
/// Since state machine version 2.
const ORIGINS: u8 = 1 << 2;

const HAS_MANIFEST: u8 = 1;
const HAS_ADAPTER_MANIFEST: u8 = 1 << 1;
const HAS_METADATA: u8 = 1 << 2;
const HAS_TAGS: u8 = 1 << 3;

const WHAT: &str = "atomic write";

/// The location of an event that has tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaggedEvent {
    /// The event's sequence number in its journal.
    pub sequence_number: SequenceNumber,
    /// The event's position in its shard.
    pub position: Position,
}

/// Memory for the bodies of atomic writes that are encoded together and dropped soon. Small ones share a block.
///
/// The default expects none, and gives each body an allocation of its own.
#[derive(Debug, Default)]
pub struct Bodies {
    block: BytesMut,
    expected_bytes: usize,
}

impl Bodies {
    /// A body keeps its whole block alive, so blocks are small.
    const BLOCK_BYTES_MAX: usize = 8 * 1024;

    /// For bodies of about `bytes` in total.
    #[must_use]
    pub fn expecting(bytes: usize) -> Self {
        Self { block: BytesMut::new(), expected_bytes: bytes }
    }

    /// Encodes events with strictly increasing sequence numbers, with an origin each or none. Fails with the encoded size if that
    /// exceeds `bytes_max`. Origins do not count, so that the largest write can be imported with them.
    pub(crate) fn encode(&mut self, events: &[Event], origins: &[Origin], bytes_max: usize) -> Result<Bytes, usize> {
        let mut length = Length::default();
        put_events(&mut length, events, &[]);
        if length.0 > bytes_max {
            return Err(length.0);
        }
        origins.iter().for_each(|origin| put_origin(&mut length, origin));
        let Length(bytes) = length;
        if self.block.capacity() < bytes {
            self.block = BytesMut::with_capacity(bytes.max(self.expected_bytes.min(Self::BLOCK_BYTES_MAX)));
        }
        self.expected_bytes = self.expected_bytes.saturating_sub(bytes);
        put_events(&mut BufferedSink::new(&mut self.block), events, origins);
        // Splitting would allocate a reference count, which a body that fills its block does not need.
        let body = if self.block.capacity() == bytes { std::mem::take(&mut self.block) } else { self.block.split() };
        Ok(body.freeze())
    }
}

/// Whether any event of this body carries a tag.
pub(crate) fn has_tags(body: &Bytes) -> bool {
    body.first().is_some_and(|flags| flags & ANY_TAGS != 0)
}

/// Whether the events of this body have origins.
pub(crate) fn has_origins(body: &Bytes) -> bool {
    body.first().is_some_and(|flags| flags & ORIGINS != 0)
}

fn put_events(sink: &mut impl Sink, events: &[Event], origins: &[Origin]) {
    let mut flags = if origins.is_empty() { 0 } else { ORIGINS };
    for event in events {
        flags |= if event.tags.is_empty() { 0 } else { ANY_TAGS };
        flags |= if event.metadata.is_none() { 0 } else { ANY_METADATA };
    }
    sink.put_byte(flags);
    let mut previous = events.first().map_or(0, |event| event.sequence_number.0);
    for (index, event) in events.iter().enumerate() {
        varint(sink, event.sequence_number.0 - previous);
        previous = event.sequence_number.0;
        put_event(sink, event);
        if let Some(origin) = origins.get(index) {
            put_origin(sink, origin);
        }
    }
}

fn put_origin(sink: &mut impl Sink, origin: &Origin) {
    option(sink, origin.timestamp, |sink, time| signed(sink, time.0));
    option(sink, origin.writer.as_ref(), |sink, writer| bytes_field(sink, writer.as_bytes()));
}

fn put_event(sink: &mut impl Sink, event: &Event) {
    let mut flags = 0;
    flags |= if event.payload.manifest.is_empty() { 0 } else { HAS_MANIFEST };
    flags |= if event.adapter_manifest.is_empty() { 0 } else { HAS_ADAPTER_MANIFEST };
    flags |= if event.metadata.is_none() { 0 } else { HAS_METADATA };
    flags |= if event.tags.is_empty() { 0 } else { HAS_TAGS };
    sink.put_byte(flags);
    signed(sink, i64::from(event.payload.serializer_id));
    if flags & HAS_MANIFEST != 0 {
        bytes_field(sink, event.payload.manifest.as_bytes());
    }
    bytes_field(sink, &event.payload.bytes);
    if flags & HAS_ADAPTER_MANIFEST != 0 {
        bytes_field(sink, event.adapter_manifest.as_bytes());
    }
    if let Some(metadata) = &event.metadata {
        signed(sink, i64::from(metadata.serializer_id));
        bytes_field(sink, metadata.manifest.as_bytes());
        bytes_field(sink, &metadata.bytes);
    }
    if flags & HAS_TAGS != 0 {
        put_tags(sink, &event.tags);
    }
}

/// Tags are a set. They are sorted and deduplicated so that equal sets encode to equal bytes.
fn put_tags(sink: &mut impl Sink, tags: &[String]) {
    if tags.is_sorted_by(|left, right| left < right) {
        varint(sink, tags.len() as u64);
        tags.iter().for_each(|tag| bytes_field(sink, tag.as_bytes()));
        return;
    }
    let mut sorted: Vec<&str> = tags.iter().map(String::as_str).collect();
    sorted.sort_unstable();
    sorted.dedup();
    varint(sink, sorted.len() as u64);
    sorted.iter().for_each(|tag| bytes_field(sink, tag.as_bytes()));
}

/// An iterator over the events of an encoded body. Payloads share memory with the body. Ends after the first error.
#[derive(Clone, Debug)]
pub struct Events<Body = Bytes> {
    body: Body,
    at: usize,
    flags: u8,
    previous: SequenceNumber,
    left: u32,
    started: bool,
}

impl Events {
    /// Iterates over a body of `count` events whose first sequence number is `first`.
    #[must_use]
    pub fn new(first: SequenceNumber, count: u32, body: &Bytes) -> Self {
        Self::of(first, count, body.clone())
    }
}

impl<Body: Borrow<Bytes>> Events<Body> {
    /// Like [`Events::new`], for an owned or borrowed body. Cloning a `Bytes` costs as much as decoding a small event.
    pub(crate) fn of(first: SequenceNumber, count: u32, body: Body) -> Self {
        // The flags byte is read with the first event, so that an empty body fails there.
        Self { body, at: 0, flags: 0, previous: first, left: count, started: false }
    }

    /// Skips the events below `from` without building them, and returns how many were skipped.
    ///
    /// # Errors
    /// [`DecodeError::Malformed`].
    pub(crate) fn skip_below(&mut self, from: SequenceNumber) -> Result<u32, DecodeError> {
        let mut skipped = 0;
        while self.left > 0 {
            let before = self.cursor();
            if self.raw()?.sequence_number >= from {
                self.restore(before);
                break;
            }
            skipped += 1;
        }
        Ok(skipped)
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.left == 0
    }

    fn cursor(&self) -> Cursor {
        Cursor { at: self.at, previous: self.previous, left: self.left, started: self.started }
    }

    fn restore(&mut self, cursor: Cursor) {
        self.at = cursor.at;
        self.previous = cursor.previous;
        self.left = cursor.left;
        self.started = cursor.started;
    }

    /// Parses the next event without building it. At least one event must remain.
    fn raw(&mut self) -> Result<RawEvent, DecodeError> {
        let mut reader = Reader::at(self.body.borrow(), self.at, WHAT);
        let is_first = !self.started;
        if is_first {
            self.flags = reader.byte()?;
            if self.flags & !(ANY_TAGS | ANY_METADATA | ORIGINS) != 0 {
                return Err(reader.malformed());
            }
        }
        let mut raw = RawEvent::read(&mut reader, self.previous, is_first)?;
        if self.flags & ORIGINS != 0 {
            raw.origin = Some(reader.position());
            reader.option(Reader::signed)?;
            reader.option(Reader::bytes_range)?;
        }
        if self.left == 1 {
            reader.end()?;
        }
        self.at = reader.position();
        self.previous = raw.sequence_number;
        self.started = true;
        self.left -= 1;
        Ok(raw)
    }

    /// Calls `visit` for each tag of each event. The first event is at `position`.
    pub(crate) fn visit_tags(
        mut self,
        mut position: Position,
        mut visit: impl FnMut(&str, TaggedEvent),
    ) -> Result<(), DecodeError> {
        while self.left > 0 {
            let RawEvent { sequence_number, tags, .. } = self.raw()?;
            if let Some(at) = tags {
                self.each_tag(at, |tag| visit(tag, TaggedEvent { sequence_number, position }))?;
            }
            position.0 += 1;
        }
        Ok(())
    }

    /// Counts the tags of the remaining events without validating their text.
    pub(crate) fn count_tags(mut self) -> Result<usize, DecodeError> {
        let mut count = 0;
        while self.left > 0 {
            if let Some(at) = self.raw()?.tags {
                count += Reader::at(self.body.borrow(), at, WHAT).count()?;
            }
        }
        Ok(count)
    }

    /// Decodes the origin at offset `at`.
    fn origin(&self, at: usize) -> Result<Origin, DecodeError> {
        let mut reader = Reader::at(self.body.borrow(), at, WHAT);
        let timestamp = reader.option(Reader::signed)?.map(Timestamp);
        Ok(Origin { timestamp, writer: reader.option(Reader::writer)? })
    }

    /// The origins of the remaining events, if they have any.
    pub(crate) fn origins(mut self) -> Result<Vec<Origin>, DecodeError> {
        let mut origins = Vec::new();
        while self.left > 0
            && let Some(at) = self.raw()?.origin
        {
            origins.push(self.origin(at)?);
        }
        Ok(origins)
    }

    /// The range of the remaining events' times. `stored` stands for those without an original time.
    pub(crate) fn times(mut self, stored: Timestamp) -> Result<TimeRange, DecodeError> {
        if !has_origins(self.body.borrow()) {
            return Ok(TimeRange::at(stored));
        }
        let mut times = TimeRange::EMPTY;
        while self.left > 0
            && let Some(at) = self.raw()?.origin
        {
            let original = Reader::at(self.body.borrow(), at, WHAT).option(Reader::signed)?;
            times = times.including(TimeRange::at(original.map_or(stored, Timestamp)));
        }
        Ok(times)
    }

    /// Validates the remaining events without building them. Fails exactly when decoding them would.
    pub(crate) fn check(mut self) -> Result<(), DecodeError> {
        while self.left > 0 {
            let RawEvent { payload, adapter_manifest, metadata, tags, origin, .. } = self.raw()?;
            origin.map(|at| self.origin(at)).transpose()?;
            for range in [payload.manifest, adapter_manifest, metadata.map_or(0..0, |metadata| metadata.manifest)] {
                let bytes = &self.body.borrow()[range];
                if !bytes.is_ascii() {
                    text(bytes)?;
                }
            }
            if let Some(at) = tags {
                self.each_tag(at, |_| {})?;
            }
        }
        Ok(())
    }

    /// Calls `visit` for each tag of the tag list at offset `at`.
    fn each_tag(&self, at: usize, mut visit: impl FnMut(&str)) -> Result<(), DecodeError> {
        let mut reader = Reader::at(self.body.borrow(), at, WHAT);
        let count = reader.count()?;
        // Clients decode bodies too, and a decoded tag takes far more memory than an encoded one.
        if count > TAGS_MAX {
            return Err(reader.malformed());
        }
        for _ in 0..count {
            match text(&self.body.borrow()[reader.bytes_range()?])? {
                "" => return Err(reader.malformed()),
                tag => visit(tag),
            }
        }
        Ok(())
    }

    /// Decodes the next event into `event`, reusing its string buffers. Returns false if none remains. An original time or writer
    /// replaces the given one.
    #[inline]
    pub(crate) fn next_into(
        &mut self,
        event: &mut Event,
        time: &mut Timestamp,
        writer: &mut WriterId,
    ) -> Result<bool, DecodeError> {
        if self.left == 0 {
            return Ok(false);
        }
        let read = self.raw().and_then(|raw| {
            if let Some(at) = raw.origin {
                let origin = self.origin(at)?;
                *time = origin.timestamp.unwrap_or(*time);
                if let Some(original) = origin.writer {
                    *writer = original;
                }
            }
            self.fill(event, &raw)
        });
        read.map(|()| true).inspect_err(|_| self.left = 0)
    }

    #[inline]
    fn fill(&self, event: &mut Event, raw: &RawEvent) -> Result<(), DecodeError> {
        let Event { sequence_number, payload, adapter_manifest, metadata, tags } = event;
        *sequence_number = raw.sequence_number;
        self.fill_payload(payload, &raw.payload)?;
        self.fill_text(adapter_manifest, &raw.adapter_manifest)?;
        match &raw.metadata {
            Some(raw) => self.fill_payload(metadata.get_or_insert_default(), raw)?,
            None => *metadata = None,
        }
        tags.clear();
        raw.tags.map_or(Ok(()), |at| self.each_tag(at, |tag| tags.push(tag.to_owned())))
    }

    #[inline]
    fn fill_payload(&self, payload: &mut Payload, raw: &RawPayload) -> Result<(), DecodeError> {
        payload.serializer_id = raw.serializer_id;
        payload.bytes = if raw.bytes.is_empty() { Bytes::new() } else { self.body.borrow().slice(raw.bytes.clone()) };
        self.fill_text(&mut payload.manifest, &raw.manifest)
    }

    #[inline]
    fn fill_text(&self, target: &mut String, range: &Range<usize>) -> Result<(), DecodeError> {
        let bytes = &self.body.borrow()[range.clone()];
        if bytes.is_empty() {
            target.clear();
        } else if target.as_bytes() != bytes {
            text(bytes)?.clone_into(target);
        }
        Ok(())
    }
}

impl Iterator for Events {
    type Item = Result<Event, DecodeError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let (mut event, mut time, mut writer) = Default::default();
        self.next_into(&mut event, &mut time, &mut writer).map(|found| found.then_some(event)).transpose()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        // An event takes at least 4 bytes, which bounds the caller's allocation even if the count is corrupt.
        let at_most = (self.body.len() - self.at) / EVENT_BYTES_MIN + 1;
        (0, Some(at_most.min(self.left as usize)))
    }
}

impl FusedIterator for Events {}

/// One byte each for the sequence number delta, flags, serializer id and payload length.
const EVENT_BYTES_MIN: usize = 4;

struct Cursor {
    at: usize,
    previous: SequenceNumber,
    left: u32,
    started: bool,
}

/// An event's fields as byte ranges of the body.
struct RawEvent {
    sequence_number: SequenceNumber,
    payload: RawPayload,
    adapter_manifest: Range<usize>,
    metadata: Option<RawPayload>,
    /// The offset of the tag list.
    tags: Option<usize>,
    /// The offset of the origin.
    origin: Option<usize>,
}

struct RawPayload {
    serializer_id: i32,
    manifest: Range<usize>,
    bytes: Range<usize>,
}

impl RawEvent {
    fn read(reader: &mut Reader<'_>, previous: SequenceNumber, is_first: bool) -> Result<Self, DecodeError> {
        let delta = reader.varint()?;
        // Sequence numbers increase strictly. The first is stored outside the body, so its delta is 0.
        if is_first != (delta == 0) {
            return Err(reader.malformed());
        }
        let sequence_number = SequenceNumber(previous.0.checked_add(delta).ok_or_else(|| reader.malformed())?);
        if sequence_number > SequenceNumber::MAX {
            return Err(reader.malformed());
        }
        let flags = reader.byte()?;
        if flags & !(HAS_MANIFEST | HAS_ADAPTER_MANIFEST | HAS_METADATA | HAS_TAGS) != 0 {
            return Err(reader.malformed());
        }
        let payload = RawPayload {
            serializer_id: reader.signed_i32()?,
            manifest: if flags & HAS_MANIFEST != 0 { reader.bytes_range()? } else { 0..0 },
            bytes: reader.bytes_range()?,
        };
        let adapter_manifest = if flags & HAS_ADAPTER_MANIFEST != 0 { reader.bytes_range()? } else { 0..0 };
        let metadata = if flags & HAS_METADATA != 0 {
            Some(RawPayload {
                serializer_id: reader.signed_i32()?,
                manifest: reader.bytes_range()?,
                bytes: reader.bytes_range()?,
            })
        } else {
            None
        };
        let tags = if flags & HAS_TAGS != 0 {
            let at = reader.position();
            for _ in 0..reader.count()? {
                reader.bytes_range()?;
            }
            Some(at)
        } else {
            None
        };
        Ok(Self { sequence_number, payload, adapter_manifest, metadata, tags, origin: None })
    }
}

fn text(bytes: &[u8]) -> Result<&str, DecodeError> {
    std::str::from_utf8(bytes).map_err(|_| DecodeError::Malformed { what: WHAT })
}
