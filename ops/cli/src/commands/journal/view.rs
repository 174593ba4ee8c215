//! Text and JSON output of an event.

use cairn_machine::{Payload, PersistenceId, StoredEvent, Timestamp};
use serde::Serialize;

use crate::output::Item;
use crate::payload::Content;
use crate::text::times::time;

/// One stored event. The field names are a stable interface.
#[derive(Clone, Debug, Serialize)]
pub struct EventView {
    persistence_id: String,
    sequence_number: u64,
    /// First sequence number of its atomic write.
    write: u64,
    position: u64,
    /// Time of storage, in RFC 3339 and UTC.
    stored: String,
    stored_micros: i64,
    writer: String,
    deleted: bool,
    payload: PayloadView,
    #[serde(skip_serializing_if = "String::is_empty")]
    adapter_manifest: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata: Option<PayloadView>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<String>,
}

/// A serialized value.
#[derive(Clone, Debug, Serialize)]
pub struct PayloadView {
    serializer_id: i32,
    manifest: String,
    bytes: usize,
    #[serde(flatten)]
    content: Content,
}

impl EventView {
    /// Converts a stored event for output.
    pub fn of(persistence_id: &PersistenceId, stored: StoredEvent) -> Self {
        let event = stored.event;
        Self {
            persistence_id: persistence_id.as_str().to_owned(),
            sequence_number: event.sequence_number.0,
            write: stored.write_first.0,
            position: stored.position.0,
            stored: time(stored.timestamp),
            stored_micros: stored.timestamp.0,
            writer: stored.writer.as_str().to_owned(),
            deleted: stored.deleted,
            payload: PayloadView::of(&event.payload),
            adapter_manifest: event.adapter_manifest,
            metadata: event.metadata.as_ref().map(PayloadView::of),
            tags: event.tags,
        }
    }
}

impl EventView {
    fn time(&self) -> String {
        if Timestamp(self.stored_micros).is_known() { self.stored.clone() } else { "(unknown time)".to_owned() }
    }

    /// One line for each fact, and then the payload if it is wanted.
    pub fn details(&self, more: impl IntoIterator<Item = (&'static str, String)>, with_payload: bool) -> Vec<String> {
        let metadata = |metadata: &PayloadView| {
            format!("serializer id {}, manifest {:?}: {}", metadata.serializer_id, metadata.manifest, metadata.content.text())
        };
        let facts = [
            ("event", format!("{} of {}", self.sequence_number, self.persistence_id)),
            ("stored", self.time()),
            ("writer", self.writer.clone()),
            ("tags", self.tags.join(" ")),
            ("serializer id", self.payload.serializer_id.to_string()),
            ("manifest", self.payload.manifest.clone()),
            ("adapter manifest", self.adapter_manifest.clone()),
            ("metadata", self.metadata.as_ref().map(metadata).unwrap_or_default()),
            ("bytes", self.payload.bytes.to_string()),
        ];
        let facts = facts.into_iter().chain(more).filter(|(_, value)| !value.is_empty());
        let mut lines = Vec::from_iter(facts.map(|(name, value)| format!("{name:17} {value}")));
        if with_payload {
            lines.extend([String::new()].into_iter().chain(self.payload.content.lines()));
        }
        lines
    }
}

impl PayloadView {
    fn of(payload: &Payload) -> Self {
        let content = Content::of(payload.serializer_id, &payload.bytes);
        Self { serializer_id: payload.serializer_id, manifest: payload.manifest.clone(), bytes: payload.bytes.len(), content }
    }
}

impl Item for EventView {
    fn text(&self) -> String {
        let mut cells = vec![self.persistence_id.clone(), self.sequence_number.to_string(), self.time()];
        if self.deleted {
            cells.push("DELETED".to_owned());
        }
        if !self.payload.manifest.is_empty() {
            cells.push(self.payload.manifest.clone());
        }
        if !self.tags.is_empty() {
            cells.push(format!("[{}]", self.tags.join(" ")));
        }
        cells.push(self.payload.content.text());
        cells.join("  ")
    }
}
