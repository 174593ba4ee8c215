//! Wire conversions for events, payloads, persistence ids and writer ids.

use cairn_machine::limits::{MANIFEST_BYTES_MAX, METADATA_BYTES_MAX, PERSISTENCE_ID_BYTES_MAX, WRITER_ID_BYTES_MAX};
use cairn_machine::{Event, Invalid, Payload, PersistenceId, WriterId, check_size};

use crate::v1;

/// Parses a persistence id.
///
/// # Errors
/// [`Invalid::TooLarge`] with size and limit, or [`Invalid::PersistenceId`] if it is blank.
pub fn persistence_id(text: impl AsRef<[u8]>) -> Result<PersistenceId, Invalid> {
    let text = text.as_ref();
    check_size("persistence_id bytes", text.len(), PERSISTENCE_ID_BYTES_MAX)?;
    PersistenceId::new(text)
}

/// Parses a writer id. An empty id means that the writer is unknown.
///
/// # Errors
/// [`Invalid::TooLarge`] with size and limit, or [`Invalid::WriterId`] if it is not UTF-8.
pub fn writer_id(text: impl AsRef<[u8]>) -> Result<WriterId, Invalid> {
    let text = text.as_ref();
    check_size("writer_id bytes", text.len(), WRITER_ID_BYTES_MAX)?;
    WriterId::new(text)
}

pub(crate) fn check_metadata(metadata: Option<&Payload>) -> Result<(), Invalid> {
    let Some(metadata) = metadata else { return Ok(()) };
    check_size("metadata manifest bytes", metadata.manifest.len(), MANIFEST_BYTES_MAX)?;
    check_size("metadata bytes", metadata.bytes.len(), METADATA_BYTES_MAX)
}

impl From<v1::Payload> for Payload {
    fn from(wire: v1::Payload) -> Self {
        Self { serializer_id: wire.serializer_id, manifest: wire.manifest, bytes: wire.data }
    }
}

impl From<Payload> for v1::Payload {
    fn from(payload: Payload) -> Self {
        Self { serializer_id: payload.serializer_id, manifest: payload.manifest, data: payload.bytes }
    }
}

impl From<Event> for v1::Event {
    fn from(event: Event) -> Self {
        Self {
            sequence_number: event.sequence_number.to_wire(),
            payload: Some(event.payload.into()),
            adapter_manifest: event.adapter_manifest,
            metadata: event.metadata.map(v1::Payload::from),
            tags: event.tags,
        }
    }
}
