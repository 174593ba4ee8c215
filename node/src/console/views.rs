//! What the templates show of payloads, events and snapshots. Each view has a bounded size, whatever it was made from.

use std::fmt::Write;

use cairn_api::SnapshotInfo;
use cairn_machine::{Payload, PersistenceId, StoredEvent};

use super::format;
use super::notes::{self, Note};
use crate::text::payload::{self, Decoded};

/// The size of the one-line form of a payload.
const PREVIEW_BYTES_MAX: usize = 240;
const HEX_LINE_BYTES: usize = 16;
/// The length of a line of hex, divided by its bytes and rounded up.
const HEX_EXPANSION: usize = 5;

/// How much of a payload is shown.
#[derive(Clone, Copy)]
pub(super) struct Detail {
    /// A larger payload is not decoded. Its start is shown as text or hex.
    pub decoded_bytes_max: usize,
    shown_bytes_max: usize,
    is_hex: bool,
}

impl Detail {
    /// For a row of a list.
    pub(super) const ROW: Self = Self { decoded_bytes_max: 16 * 1024, shown_bytes_max: 4 * 1024, is_hex: false };

    /// For the page of one event or snapshot.
    pub(super) fn full(is_hex: bool) -> Self {
        Self { decoded_bytes_max: 256 * 1024, shown_bytes_max: 128 * 1024, is_hex }
    }
}

pub(super) struct PayloadView {
    pub serializer_id: i32,
    pub manifest: String,
    pub size: String,
    /// `JSON`, `CBOR`, `Text` or `Hex`.
    pub format: &'static str,
    pub is_json: bool,
    /// Whether it is shown decompressed.
    pub is_gzip: bool,
    pub preview: String,
    pub text: String,
    pub is_truncated: bool,
}

impl PayloadView {
    pub(super) fn of(payload: &Payload, detail: Detail) -> Self {
        Self::new(payload.serializer_id, &payload.manifest, &payload.bytes, payload.bytes.len() as u64, detail)
    }

    /// `bytes` are the start of a payload of `bytes_total`.
    pub(super) fn new(serializer_id: i32, manifest: &str, bytes: &[u8], bytes_total: u64, detail: Detail) -> Self {
        let bytes = &bytes[..bytes.len().min(detail.decoded_bytes_max)];
        let is_whole = bytes.len() as u64 == bytes_total;
        let gunzipped = if detail.is_hex { None } else { payload::gunzip(bytes, detail.decoded_bytes_max) };
        let (bytes, is_whole) =
            gunzipped.as_ref().map_or((bytes, is_whole), |found| (&found.bytes[..], is_whole && found.is_whole));
        let decoded = match (detail.is_hex, is_whole) {
            (true, _) => Decoded::Binary(bytes),
            (false, true) => payload::decode(serializer_id, bytes),
            (false, false) => decode_start(bytes),
        };
        let max = detail.shown_bytes_max;
        let (format, preview, text, is_cut) = match &decoded {
            Decoded::Json(json) | Decoded::Cbor(json) => {
                let format = if matches!(decoded, Decoded::Json(_)) { "JSON" } else { "CBOR" };
                let indented = payload::indent(cut(json, max));
                // Indentation must not push out what would fit without it.
                let text = if indented.len() > 2 * max { cut(json, max).to_owned() } else { indented };
                (format, cut(json, PREVIEW_BYTES_MAX).to_owned(), text, json.len() > max)
            }
            Decoded::Text(text) => ("Text", cut(text, PREVIEW_BYTES_MAX).to_owned(), cut(text, max).to_owned(), text.len() > max),
            Decoded::Binary(bytes) => {
                let shown = &bytes[..bytes.len().min((max / HEX_EXPANSION).next_multiple_of(HEX_LINE_BYTES))];
                ("Hex", hex(&bytes[..bytes.len().min(PREVIEW_BYTES_MAX / 3)]), hex_dump(shown), shown.len() < bytes.len())
            }
        };
        let (manifest, size, is_json) = (manifest.to_owned(), format::size(bytes_total), decoded.json().is_some());
        let (is_gzip, is_truncated) = (gunzipped.is_some(), is_cut || !is_whole);
        Self { serializer_id, manifest, size, format, is_json, is_gzip, preview, text, is_truncated }
    }
}

/// The start of a payload may end inside a character.
fn decode_start(bytes: &[u8]) -> Decoded<'_> {
    let text = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    if bytes.len() - text.len() < size_of::<char>() && payload::is_printable(text) {
        Decoded::Text(text)
    } else {
        Decoded::Binary(bytes)
    }
}

fn cut(text: &str, bytes_max: usize) -> &str {
    (0..=bytes_max.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        write!(text, "{byte:02x} ").expect("it is in memory");
    }
    text
}

/// Lines of an offset, bytes, and those bytes as ASCII.
fn hex_dump(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (index, line) in bytes.chunks(HEX_LINE_BYTES).enumerate() {
        let ascii: String = line.iter().map(|byte| if matches!(byte, b' '..=b'~') { char::from(*byte) } else { '.' }).collect();
        let (offset, width) = (index * HEX_LINE_BYTES, 3 * HEX_LINE_BYTES);
        writeln!(text, "{offset:06x}  {:width$} {ascii}", hex(line)).expect("it is in memory");
    }
    text
}

pub(super) struct EventView {
    pub id: String,
    pub number: u64,
    pub write_first: u64,
    pub position: u64,
    pub time: String,
    pub writer: String,
    pub is_deleted: bool,
    pub is_skipped: bool,
    /// Whether the visitor may not read its content.
    pub is_withheld: bool,
    pub notes: Vec<Note>,
    pub tags: Vec<String>,
    pub adapter_manifest: String,
    pub payload: PayloadView,
    pub metadata: Option<PayloadView>,
}

impl EventView {
    pub(super) fn row(id: &PersistenceId, stored: &StoredEvent) -> Self {
        Self::of(id, stored, Detail::ROW)
    }

    pub(super) fn of(id: &PersistenceId, stored: &StoredEvent, detail: Detail) -> Self {
        let event = &stored.event;
        Self {
            id: id.as_str().to_owned(),
            number: event.sequence_number.0,
            write_first: stored.write_first.0,
            position: stored.position.0,
            time: format::stored_time(stored.timestamp.0),
            writer: stored.writer.as_str().to_owned(),
            is_deleted: stored.deleted,
            is_skipped: stored.repair.skipped,
            is_withheld: stored.repair.withheld,
            notes: notes::of(id, stored),
            tags: event.tags.clone(),
            adapter_manifest: event.adapter_manifest.clone(),
            payload: PayloadView::of(&event.payload, detail),
            metadata: event.metadata.as_ref().map(|metadata| PayloadView::of(metadata, detail)),
        }
    }
}

pub(super) struct SnapshotView {
    pub number: u64,
    pub time: String,
    pub manifest: String,
    pub size: String,
    pub writer: String,
}

impl SnapshotView {
    pub(super) fn of(info: &SnapshotInfo) -> Self {
        Self {
            number: info.sequence_number.0,
            // The unit is the application's choice, and milliseconds by convention.
            time: info
                .timestamp
                .checked_mul(1000)
                .filter(|micros| jiff::Timestamp::from_microsecond(*micros).is_ok())
                .map_or_else(|| info.timestamp.to_string(), format::stored_time),
            manifest: info.manifest.clone(),
            size: format::size(info.bytes_total),
            writer: info.writer.as_str().to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(bytes: &[u8]) -> PayloadView {
        PayloadView::new(0, "", bytes, bytes.len() as u64, Detail::ROW)
    }

    #[test]
    fn large_payload_is_truncated_in_its_own_format() {
        let deep = format!("{}{}1{}", "[".repeat(60), "1,".repeat(4000), "]".repeat(60));
        for (bytes, format) in
            [("€".repeat(100_000).into_bytes(), "Text"), (vec![0xff; 100_000], "Hex"), (deep.into_bytes(), "JSON")]
        {
            let view = row(&bytes);
            assert_eq!((view.format, view.is_truncated), (format, true));
            assert!(view.text.len() <= 2 * Detail::ROW.shown_bytes_max && view.preview.len() <= PREVIEW_BYTES_MAX, "{format}");
        }
    }

    #[test]
    fn binary_payload_is_a_hex_dump() {
        let view = row(b"\x00<a>\xff");
        assert_eq!((view.text, view.is_truncated), (format!("000000  {:48} .<a>.\n", "00 3c 61 3e ff"), false));
    }
}
