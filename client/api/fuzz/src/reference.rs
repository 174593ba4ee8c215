//! The expected results: generated messages, converted to domain types by the rules in the schema. `None` means invalid.

use cairn_api::event::{persistence_id, writer_id};
use cairn_machine::limits::{ATOMIC_WRITE_EVENTS_MAX, TAGS_MAX};
use cairn_machine::{AtomicWrite, Event, Payload, PersistenceId, Position, SequenceNumber, StoredEvent, Timestamp};

#[allow(dead_code, clippy::all)]
pub mod generated {
    include!(concat!(env!("OUT_DIR"), "/cairn.v1.rs"));
}

fn payload(wire: &generated::Payload) -> Payload {
    Payload { serializer_id: wire.serializer_id, manifest: wire.manifest.clone(), bytes: wire.data.clone() }
}

fn event(wire: &generated::Event) -> Option<Event> {
    let has_valid_tags = wire.tags.len() <= TAGS_MAX && !wire.tags.iter().any(String::is_empty);
    has_valid_tags.then_some(Event {
        sequence_number: SequenceNumber(wire.sequence_number.try_into().ok()?),
        payload: wire.payload.as_ref().map(payload).unwrap_or_default(),
        adapter_manifest: wire.adapter_manifest.clone(),
        metadata: wire.metadata.as_ref().map(payload),
        tags: wire.tags.clone(),
    })
}

pub fn events(wire: &generated::AtomicWrite) -> Option<Vec<Event>> {
    (wire.events.len() <= ATOMIC_WRITE_EVENTS_MAX).then(|| wire.events.iter().map(event).collect())?
}

pub fn stored_event(wire: &generated::StoredEvent) -> Option<StoredEvent> {
    Some(StoredEvent {
        event: event(wire.event.as_ref()?)?,
        position: Position(wire.position.try_into().ok()?),
        timestamp: Timestamp(wire.timestamp_micros),
        writer: writer_id(&wire.writer_id).ok()?,
        write_first: SequenceNumber(wire.write_first.try_into().ok()?),
        deleted: wire.deleted,
        repair: cairn_machine::RepairMarks { skipped: wire.skipped, replaced: wire.replaced, withheld: wire.withheld },
    })
}

/// The page's events, followed by those of its raw writes.
pub fn page(wire: &generated::ReplayResponse) -> Option<Vec<StoredEvent>> {
    let mut events = wire.events.iter().map(stored_event).collect::<Option<Vec<_>>>()?;
    let mut writer = "";
    for write in &wire.writes {
        writer = write.writer_id.as_deref().unwrap_or(writer);
        let first = SequenceNumber(u64::try_from(write.first).ok().filter(|first| *first > 0)?);
        let count = u32::try_from(write.count).ok().filter(|count| *count > 0)?;
        for (index, event) in (0..).zip(AtomicWrite::decode_events(first, count, &write.body).ok()?) {
            events.push(StoredEvent {
                event,
                position: Position(write.position.checked_add(index)?.try_into().ok()?),
                timestamp: Timestamp(write.timestamp_micros),
                writer: writer_id(writer).ok()?,
                write_first: first,
                deleted: false,
                repair: cairn_machine::RepairMarks::default(),
            });
        }
    }
    Some(events)
}

pub fn shard_events(wire: &generated::FollowShardResponse) -> Option<Vec<(PersistenceId, StoredEvent)>> {
    let convert =
        |wire: &generated::ShardEvent| Some((persistence_id(&wire.persistence_id).ok()?, stored_event(wire.event.as_ref()?)?));
    wire.events.iter().map(convert).collect()
}
