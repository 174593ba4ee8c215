//! The JSON Lines event format of `cairn journal import` and `cairn journal export`.
//!
//! Each line is one event, or the deletion marks of a journal. `timestamp_ms` and `event` together form a payload that is stored verbatim, so that an export
//! reproduces the line byte for byte. Any other payload is written as `payload`, with its bytes in base64.
//!
//! The line of a skipped event is nested in deletion marks that delete nothing. So a reader that does not know of skipped events
//! passes over it, or refuses the field, and never takes it for a live event.
//!
//! Invariants
//! - Parsing a rendered line returns the same event. Rendering a parsed line returns the same bytes, if the line was in canonical
//!   form: fields in the order below, with no spaces between them.
//! - Content that the format cannot represent is an error. It is never dropped.
//! - A rendered line has no character on which a terminal acts.

use std::borrow::Cow;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cairn_api::input::brief;
use cairn_machine::{Event, Origin, Payload, PersistenceId, SequenceNumber, StoredEvent, Timestamp, WriterId};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use super::fields::{self, Integer, Kind, or_default};
use crate::import::InputDeletion;
use crate::output::{escape_json, is_unsafe, one_line};
use crate::text::{times, values};

/// Serializer id of a payload built from `timestamp_ms` and `event`. Persisted: never reuse.
pub const LINE_SERIALIZER_ID: i32 = 0;
/// Manifest of a payload built from `timestamp_ms` and `event`. Persisted: never reuse.
pub const LINE_MANIFEST: &str = "cairn.line.v1";

/// The longest message of the JSON parser, in bytes. It quotes names and values whole.
const MESSAGE_BYTES_MAX: usize = 510;

/// Footer of `cairn journal import --help`.
pub const FORMAT: &str = r#"{"persistence_id":"a|1","sequence_number":1,"payload":{"serializer_id":4202,"manifest":"paid#1","base64":"eyJjZW50cyI6NX0="}}
{"persistence_id":"b|1","sequence_number":1,"event":{"cents":5}}
Such lines can have timestamp_ms, write, write_events, stored, writer, deleted,
replaced, skipped, adapter_manifest, metadata, tags. Lines with deleted_to,
removed_to or highest delete. It fences actors. See ops/docs/import-export.md."#;

/// One line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Line {
    /// An event.
    Event(Box<EventLine>),
    /// The deletion marks of a journal.
    Deletion(InputDeletion),
}

/// The line of an event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventLine {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// First sequence number of the event's atomic write.
    pub write: SequenceNumber,
    /// The number of lines of that write, if it is known.
    pub write_events: Option<usize>,
    /// The event.
    pub event: Event,
    /// Its time and writer.
    pub origin: Origin,
    /// Whether it is logically deleted.
    pub is_deleted: bool,
    /// Whether it is skipped.
    pub is_skipped: bool,
    /// Whether its content is a replacement. An import stores that as the event's own.
    pub is_replaced: bool,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, expecting = "an event as an object")]
struct Text<'a> {
    #[serde(borrow)]
    persistence_id: Cow<'a, str>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sequence_number: Option<Integer<u64>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    write: Option<Integer<u64>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    write_events: Option<Integer<usize>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stored: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    writer: Option<Cow<'a, str>>,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "std::ops::Not::not")]
    replaced: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deleted_to: Option<Integer<u64>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    removed_to: Option<Integer<u64>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    highest: Option<Integer<u64>>,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    skipped: Option<Box<Text<'a>>>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    timestamp_ms: Option<&'a RawValue>,
    #[serde(borrow, default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    event: Option<&'a RawValue>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    payload: Option<PayloadText>,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "String::is_empty")]
    adapter_manifest: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    metadata: Option<PayloadText>,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
}

/// Deserializes a present field as `Some`, even if it is `null`.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// The stored form of a free-form JSON payload. The field order matters.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct LinePayload<'a> {
    #[serde(borrow)]
    timestamp_ms: &'a RawValue,
    #[serde(borrow)]
    event: &'a RawValue,
}

/// A payload in a line, with its bytes in base64.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct PayloadText {
    serializer_id: Integer<i32>,
    #[serde(default, deserialize_with = "or_default")]
    manifest: String,
    base64: String,
}

/// Why a line is invalid.
#[derive(Debug, thiserror::Error)]
pub enum LineError {
    /// Malformed JSON or wrong fields.
    #[error("{message} at {}column {column}", if *.line > 1 { format!("line {}, ", .line) } else { String::new() })]
    Json {
        /// The reason.
        message: String,
        /// The line of the error, or 1 if it is the record's first line.
        line: u64,
        /// Its column, in bytes (1-based).
        column: u64,
    },
    /// The record has no end.
    #[error("the record is incomplete: a quote or a brace is missing, or the file is truncated")]
    Incomplete,
    /// The input ends inside an array.
    #[error("the array has no closing `]`, so the file may be truncated")]
    OpenArray,
    /// Something other than a record is where one should begin.
    #[error("expected a JSON object at column {column}; the input must be JSON Lines or a JSON array of objects")]
    NoRecord {
        /// Its column, in bytes (1-based).
        column: u64,
    },
    /// The text is in an encoding that cannot be recognized.
    #[error("not UTF-8; save the file as UTF-8")]
    Encoding,
    /// The record is the output of another command.
    #[error("{0}")]
    Misplaced(&'static str),
    /// An error in a record that does not start its line.
    #[error("record at column {column}: {error}")]
    InRecord {
        /// The record's first column, in bytes (1-based).
        column: u64,
        /// The reason.
        error: Box<Self>,
    },
    /// A required field is absent or `null`.
    #[error("missing field `{0}`")]
    Missing(&'static str),
    /// A snapshot record also describes a fully deleted journal.
    #[error("expected either a snapshot or `deleted_to`, not both")]
    SnapshotAndDeletion,
    /// A record mixes an event with deletion marks, or has inconsistent marks.
    #[error(
        "a record with deletion marks has only `persistence_id`, `deleted_to` and optionally a `removed_to` that is no higher \
         and a `highest` that is no lower"
    )]
    Deletion,
    /// A record mixes a skipped event with something else.
    #[error("`skipped` must hold one event with the same `persistence_id`, in a record that deletes nothing")]
    Skipped,
    /// `stored` is not a time.
    #[error("stored: expected a time with its offset, such as \"2026-01-31T12:00:00.123456Z\"")]
    Time,
    /// A field has an invalid value.
    #[error(transparent)]
    Invalid(#[from] cairn_machine::Invalid),
    /// The line has both kinds of payload, or neither.
    #[error("expected either `payload`, or `event` with an optional `timestamp_ms`")]
    Payload,
    /// A payload is not valid base64.
    #[error("{field}: not base64: {source}")]
    Base64 {
        /// Name of the field.
        field: &'static str,
        /// The decoding error.
        source: base64::DecodeError,
    },
}

impl From<serde_json::Error> for LineError {
    fn from(error: serde_json::Error) -> Self {
        if error.is_eof() {
            return Self::Incomplete;
        }
        let (text, line, column) = (error.to_string(), error.line(), error.column());
        let message = text.strip_suffix(&format!(" at line {line} column {column}")).unwrap_or(&text);
        let message = one_line(&brief(message, MESSAGE_BYTES_MAX));
        Self::Json { message, line: line.max(1) as u64, column: column as u64 }
    }
}

impl Line {
    /// Parses a line.
    ///
    /// # Errors
    /// If the line is invalid.
    pub fn parse(text: &str) -> Result<Self, LineError> {
        let mut text: Text<'_> = fields::parse(text).map_err(|error| fields::explain(text, Kind::Event, error))?;
        let Some(skipped) = text.skipped.take() else { return Self::of(text) };
        text.deleted_to.get_or_insert(Integer(0));
        let is_nested_again = skipped.skipped.is_some();
        match (Self::of(text), Self::of(*skipped)?) {
            (Ok(Self::Deletion(marks)), Self::Event(line))
                if !is_nested_again
                    && marks.persistence_id == line.persistence_id
                    && marks.deleted_to.max(marks.highest).0 == 0 =>
            {
                Ok(Self::Event(Box::new(EventLine { is_skipped: true, ..*line })))
            }
            _ => Err(LineError::Skipped),
        }
    }

    fn of(text: Text<'_>) -> Result<Self, LineError> {
        let is_absent = |field: Option<&RawValue>| field.is_none_or(|json| json.get() == "null");
        let persistence_id = PersistenceId::new(&*text.persistence_id)?;
        if text.deleted_to.or(text.removed_to).or(text.highest).is_some() {
            let [deleted_to, removed_to, highest] =
                [text.deleted_to, text.removed_to, text.highest].map(|to| SequenceNumber(to.map_or(0, |to| to.0)));
            let has_event = text.sequence_number.is_some() || text.payload.is_some() || !is_absent(text.event);
            if has_event
                || removed_to > deleted_to
                || deleted_to.max(highest) > SequenceNumber::MAX
                || (1..deleted_to.0).contains(&highest.0)
            {
                return Err(LineError::Deletion);
            }
            return Ok(Self::Deletion(InputDeletion { persistence_id, deleted_to, removed_to, highest }));
        }
        let sequence_number = text.sequence_number.ok_or(LineError::Missing("sequence_number"))?;
        let payload = match (text.timestamp_ms, text.event, text.payload) {
            (timestamp_ms, event, Some(payload)) if is_absent(timestamp_ms) && is_absent(event) => payload.decode("payload")?,
            // Next to `timestamp_ms`, `null` is an event like any other JSON.
            (timestamp_ms, Some(event), None) if timestamp_ms.is_some() || !is_absent(Some(event)) => {
                let json = serde_json::to_vec(&LinePayload { timestamp_ms: timestamp_ms.unwrap_or(RawValue::NULL), event })?;
                // Line breaks and indentation belong to the file, not to the event.
                let json = if json.contains(&b'\n') { fields::compact(&json) } else { json };
                Payload { serializer_id: LINE_SERIALIZER_ID, manifest: LINE_MANIFEST.to_owned(), bytes: json.into() }
            }
            _ => return Err(LineError::Payload),
        };
        let event = Event {
            sequence_number: SequenceNumber(sequence_number.0),
            payload,
            adapter_manifest: text.adapter_manifest,
            metadata: text.metadata.map(|metadata| metadata.decode("metadata")).transpose()?,
            tags: text.tags,
        };
        let timestamp =
            text.stored.map(|time| time.trim().parse::<jiff::Timestamp>().map_err(|_| LineError::Time)).transpose()?;
        Ok(Self::Event(Box::new(EventLine {
            persistence_id,
            write: SequenceNumber(text.write.unwrap_or(sequence_number).0),
            write_events: text.write_events.map(|count| count.0),
            event,
            origin: Origin {
                timestamp: timestamp.map(|time| Timestamp(time.as_microsecond())),
                writer: text.writer.map(|writer| WriterId::new(&*writer)).transpose()?,
            },
            is_deleted: text.deleted,
            is_skipped: false,
            is_replaced: text.replaced,
        })))
    }
}

impl EventLine {
    /// Converts a stored event to a line.
    pub fn of(persistence_id: &PersistenceId, stored: StoredEvent) -> Self {
        Self {
            persistence_id: persistence_id.clone(),
            write: stored.write_first,
            write_events: None,
            event: stored.event,
            origin: Origin { timestamp: Some(stored.timestamp), writer: Some(stored.writer) },
            is_deleted: stored.deleted,
            is_skipped: stored.repair.skipped,
            is_replaced: stored.repair.replaced,
        }
    }

    /// Appends the line to `out`, including the newline.
    pub fn render(&self, out: &mut Vec<u8>) {
        let event = &self.event;
        let line = line_payload(&event.payload);
        let text = Text {
            persistence_id: Cow::Borrowed(self.persistence_id.as_str()),
            sequence_number: Some(Integer(event.sequence_number.0)),
            write: Some(Integer(self.write.0)),
            write_events: self.write_events.map(Integer),
            stored: self.origin.timestamp.map(times::time),
            writer: self.origin.writer.as_ref().map(|writer| writer.as_str().into()),
            deleted: self.is_deleted,
            replaced: self.is_replaced,
            timestamp_ms: line.as_ref().map(|line| line.timestamp_ms),
            event: line.as_ref().map(|line| line.event),
            payload: line.is_none().then(|| PayloadText::encode(&event.payload)),
            adapter_manifest: event.adapter_manifest.clone(),
            metadata: event.metadata.as_ref().map(PayloadText::encode),
            tags: event.tags.clone(),
            ..Text::default()
        };
        if self.is_skipped {
            let (persistence_id, nothing) = (text.persistence_id.clone(), Some(Integer(0)));
            Text { persistence_id, deleted_to: nothing, removed_to: nothing, skipped: Some(Box::new(text)), ..Text::default() }
                .render(out);
        } else {
            text.render(out);
        }
    }
}

/// Appends the line of a journal's deletion marks to `out`, including the newline.
pub fn render_deletion(InputDeletion { persistence_id, deleted_to, removed_to, highest }: &InputDeletion, out: &mut Vec<u8>) {
    let (deleted_to, removed_to) = (Some(Integer(deleted_to.0)), Some(Integer(removed_to.0)));
    let highest = (highest.0 > 0).then_some(Integer(highest.0));
    Text { persistence_id: Cow::Borrowed(persistence_id.as_str()), deleted_to, removed_to, highest, ..Text::default() }
        .render(out);
}

impl Text<'_> {
    fn render(&self, out: &mut Vec<u8>) {
        let json = serde_json::to_string(self).expect("serializing string keys to memory cannot fail");
        out.extend_from_slice(escape_json(&json).as_bytes());
        out.push(b'\n');
    }
}

/// Returns the two fields if the payload round-trips as free-form JSON. Any client can store other bytes under the same
/// serializer id and manifest, and escaping a control character would change the bytes.
fn line_payload(payload: &Payload) -> Option<LinePayload<'_>> {
    if payload.serializer_id != LINE_SERIALIZER_ID || payload.manifest != LINE_MANIFEST {
        return None;
    }
    let fields: LinePayload<'_> = serde_json::from_slice(&payload.bytes).ok()?;
    let same = serde_json::to_string(&fields).is_ok_and(|again| again.as_bytes() == payload.bytes && !again.contains(is_unsafe));
    same.then_some(fields)
}

impl PayloadText {
    /// Decodes the payload. `field` names it in errors.
    ///
    /// # Errors
    /// If the bytes are not valid base64.
    pub fn decode(self, field: &'static str) -> Result<Payload, LineError> {
        let bytes = values::base64(&self.base64).map_err(|source| LineError::Base64 { field, source })?;
        Ok(Payload { serializer_id: self.serializer_id.0, manifest: self.manifest, bytes: Bytes::from(bytes) })
    }

    /// Encodes a payload for a line.
    pub fn encode(payload: &Payload) -> Self {
        Self {
            serializer_id: Integer(payload.serializer_id),
            manifest: payload.manifest.clone(),
            base64: BASE64_STANDARD.encode(&payload.bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn rendered(line: &Line) -> String {
        let mut out = Vec::new();
        match line {
            Line::Event(event) => event.render(&mut out),
            Line::Deletion(deletion) => render_deletion(deletion, &mut out),
        }
        String::from_utf8(out).expect("JSON is text")
    }

    fn round_trips(text: &str) {
        let line = Line::parse(text).expect("a valid line");
        assert_eq!(rendered(&line), format!("{text}\n"));
    }

    #[test]
    fn help_names_every_field_and_its_examples_parse() {
        let mut commands = crate::arguments::Arguments::command();
        let import = commands.find_subcommand_mut("journal").and_then(|journal| journal.find_subcommand_mut("import"));
        let help = import.expect("the command exists").render_long_help().to_string();
        for text in [r#"{"colour":1}"#, r#"{"payload":{"colour":1}}"#] {
            // serde's error lists the known fields in backticks.
            let error = Line::parse(text).expect_err("there is no such field").to_string();
            let fields: Vec<_> = error.split('`').skip(1).step_by(2).filter(|field| *field != "colour").collect();
            assert!(fields.len() >= 3 && fields.iter().all(|field| help.contains(field)), "{fields:?} in {help}");
        }
        let examples: Vec<_> = FORMAT.lines().filter(|line| line.starts_with('{')).map(Line::parse).collect();
        assert!(examples.len() == 2 && examples.iter().all(Result::is_ok), "{examples:?}");
    }

    #[test]
    fn every_sample_line_round_trips() {
        let sample = include_str!("../../data/sample.jsonl");
        assert!(sample.lines().count() > 4_000);
        for line in sample.lines() {
            round_trips(line);
        }
    }

    #[test]
    fn payload_numbers_and_escapes_are_preserved() {
        round_trips(
            r#"{"persistence_id":"a","sequence_number":1,"write":1,"timestamp_ms":1.50e3,"event":{"b": 1,"a":"\u00e9\/", "n":123456789012345678901234567890}}"#,
        );
        round_trips(r#"{"persistence_id":"a\"\u0000é","sequence_number":7,"write":5,"timestamp_ms":-1,"event":null}"#);
        round_trips(r#"{"persistence_id":"a","deleted_to":7,"removed_to":5}"#);
        round_trips(
            r#"{"persistence_id":"a","deleted_to":0,"removed_to":0,"skipped":{"persistence_id":"a","sequence_number":7,"write":5,"timestamp_ms":1,"event":1.0}}"#,
        );
    }

    #[test]
    fn other_spellings_give_the_same_event() {
        let same = |plain: &str, other: &str| {
            let parse = |fields: &str| Line::parse(&format!(r#"{{"persistence_id":"a",{fields}}}"#)).expect(fields);
            assert_eq!(parse(plain), parse(other));
        };
        let plain = r#""sequence_number":2,"payload":{"serializer_id":7,"base64":"AQ=="}"#;
        same(plain, r#""sequence_number":"2","write":2.0,"payload":{"serializer_id":"7","manifest":null,"base64":"AQ"}"#);
        for field in ["write", "timestamp_ms", "event", "adapter_manifest", "metadata", "tags"] {
            same(plain, &format!(r#"{plain},"{field}":null"#));
        }
        let plain = r#""sequence_number":2,"timestamp_ms":null,"event":{"a b":["\" \\",1.50]}"#;
        same(plain, &r#""sequence_number":2,"payload":null,"event": {|  "a b": [ "\" \\", 1.50 ]|}"#.replace('|', "\r\n"));
    }

    #[test]
    fn other_payloads_round_trip_as_base64() {
        let payload = Payload { serializer_id: -7, manifest: "M".to_owned(), bytes: Bytes::from_static(&[0, 255, 10]) };
        for (manifest, bytes) in [("M", &b"\0\xff\n"[..]), (LINE_MANIFEST, b"{\"timestamp_ms\":1}"), (LINE_MANIFEST, b"{")] {
            let line = Line::Event(Box::new(EventLine {
                write_events: Some(2),
                origin: Origin { timestamp: Some(Timestamp(1_388_326_658_000_001)), writer: Some(WriterId::default()) },
                is_deleted: true,
                is_skipped: manifest == "M",
                is_replaced: true,
                persistence_id: PersistenceId::new("p").expect("a valid id"),
                write: SequenceNumber(3),
                event: Event {
                    sequence_number: SequenceNumber(4),
                    payload: Payload { serializer_id: 0, manifest: manifest.to_owned(), bytes: Bytes::from_static(bytes) },
                    adapter_manifest: "adapter".to_owned(),
                    metadata: Some(payload.clone()),
                    tags: vec!["blue".to_owned(), "red".to_owned()],
                },
            }));
            assert_eq!(Line::parse(&rendered(&line)).expect("a valid line"), line);
        }
    }

    #[test]
    fn payload_with_spaces_between_fields_uses_base64() {
        let bytes = Bytes::from_static(b"{\"timestamp_ms\":1, \"event\":2}");
        let payload = Payload { serializer_id: LINE_SERIALIZER_ID, manifest: LINE_MANIFEST.to_owned(), bytes };
        assert!(line_payload(&payload).is_none());
    }

    #[test]
    fn invalid_line_reports_the_cause() {
        for (text, expected) in [
            (r#"{"persistence_id":"a"}"#, "sequence_number"),
            (r#"{"persistence_id":"a","sequence_number":1,"timestamp_ms":1,"event":1,"colour":1}"#, "colour"),
            (r#"{"persistence_id":"a","sequence_number":1,"timestamp_ms":1}"#, "either"),
            (r#"{"persistence_id":" ","sequence_number":1,"timestamp_ms":1,"event":1}"#, "blank"),
            (r#"{"persistence_id":"a","sequence_number":-1,"timestamp_ms":1,"event":1}"#, "-1"),
            (r#"{"persistence_id":"a","sequence_number":1,"payload":{"serializer_id":1,"base64":"*"}}"#, "base64"),
            ("{no JSON}", "at column 2"),
            ("", "incomplete"),
            (r#"{"persistence_id":"a","sequence_number":1,"event":null}"#, "either"),
            (r#"{"persistence_id":"a","sequence_number":1.5}"#, "sequence_number: found 1.5, but expected a whole number"),
            (r#"{"payload":{"serializer_id":"x"}}"#, "payload.serializer_id: found"),
            (r#"{"tags":"a,b"}"#, "tags: invalid type"),
            (r#"{"position":1,"stored":"2026-01-31T12:00:00Z"}"#, "cairn journal export"),
            (r#"{"timestamp":1,"payload":{}}"#, "cairn snapshot import"),
            (r#"{"persistence_id":"a","deleted_to":1,"removed_to":2}"#, "no higher"),
            (r#"{"persistence_id":"a","skipped":{"persistence_id":"b","sequence_number":1,"event":1}}"#, "the same"),
            (
                r#"{"persistence_id":"a","deleted_to":1,"skipped":{"persistence_id":"a","sequence_number":1,"event":1}}"#,
                "nothing",
            ),
            (r#"{"persistence_id":"a","sequence_number":1,"event":1,"skipped":true}"#, "skipped: invalid type"),
            (r#"{"persistence_id":"a","sequence_number":1,"event":1,"stored":"2026-01-31 12:00"}"#, "its offset"),
        ] {
            let found = Line::parse(text).expect_err(text).to_string();
            assert!(found.contains(expected) && !found.contains(" line "), "{text}: {found}");
        }
    }

    #[test]
    fn unknown_field_name_is_escaped() {
        let message = Line::parse(r#"{"\u001b[2J\nforged":1}"#).expect_err("there is no such field").to_string();
        assert!(message.contains("forged") && !message.contains(char::is_control), "{message:?}");
    }
}
