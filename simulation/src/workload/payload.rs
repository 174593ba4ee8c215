//! Self-verifying payloads. Each event and snapshot holds a unique stamp, its location, and padding derived from both.
//!
//! Everything that is read is regenerated from its stamp and compared byte for byte. That detects corrupt, misplaced and foreign
//! events without any other record.

use bytes::Bytes;
use cairn_client::{NewEvent, NewSnapshot, Snapshot};
use cairn_machine::{Event, Payload, PersistenceId, SequenceNumber};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::rng::SimRng;
use crate::workload::actor_state::Fold;

/// The unique identity of an event or snapshot in a run, from which its contents are generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Stamp {
    /// The client that created it.
    pub client: u16,
    /// The client's operation number.
    pub operation: u32,
    /// Its index within that operation.
    pub index: u16,
    /// Bytes of padding.
    pub padding: u32,
    /// For a snapshot, the actor state that it holds, if any.
    pub fold: Option<Fold>,
}

/// The serializer id of all stamped payloads.
const SERIALIZER_ID: i32 = 4242;
/// Tags are numbered from 0 to this value.
const TAG_LAST: u64 = 3;
/// Placeholder for a missing actor state.
const NO_FOLD: &str = "-";

/// Picks a random tag.
pub(crate) fn any_tag(rng: &mut SimRng) -> String {
    format!("tag-{}", rng.number(0, TAG_LAST))
}

impl std::fmt::Display for Stamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "c{}.o{}.{}", self.client, self.operation, self.index)
    }
}

impl Stamp {
    /// The payload bytes for this journal and sequence number.
    pub fn bytes(self, persistence_id: &PersistenceId, number: SequenceNumber) -> Bytes {
        let Self { client, operation, index, padding, fold } = self;
        let id_hash = xxh3_64(persistence_id.as_str().as_bytes());
        let fold = fold.map_or_else(|| NO_FOLD.to_owned(), |fold| fold.to_string());
        let mut text = format!("{client} {operation} {index} {padding} {fold} {id_hash:016x} {number} ", number = number.0);
        let hash = xxh3_64(text.as_bytes());
        text.push_str(&format!("{hash:016x} "));
        let mut bytes = text.into_bytes();
        // The padding depends on the header, so bytes spliced in from another event are detected.
        let pattern = hash.to_le_bytes();
        let padded_from = bytes.len();
        bytes.resize(padded_from + padding as usize, 0);
        for part in bytes[padded_from..].chunks_mut(pattern.len()) {
            part.copy_from_slice(&pattern[..part.len()]);
        }
        bytes.into()
    }

    /// The payload for this journal and sequence number.
    pub fn payload(self, persistence_id: &PersistenceId, number: SequenceNumber) -> Payload {
        let manifest = if (u32::from(self.index) + self.operation).is_multiple_of(2) {
            String::new()
        } else {
            format!("manifest-{}", self.operation % 7)
        };
        Payload { serializer_id: SERIALIZER_ID, manifest, bytes: self.bytes(persistence_id, number) }
    }

    /// The event for this journal and sequence number. Across stamps, every event field is exercised.
    pub fn event(self, persistence_id: &PersistenceId, number: SequenceNumber) -> Event {
        let mut rng = self.rng();
        let metadata = rng.chance(0.2).then(|| self.metadata());
        let adapter_manifest = if rng.chance(0.3) { format!("adapter-{}", rng.number(0, 2)) } else { String::new() };
        let (payload, tags) = (self.payload(persistence_id, number), self.tags());
        Event { sequence_number: number, payload, adapter_manifest, metadata, tags }
    }

    /// The tags of its event.
    pub fn tags(self) -> Vec<String> {
        let mut rng = self.rng().stream("tags");
        let mut tags: Vec<String> = (0..rng.count(0, 2)).map(|_| any_tag(&mut rng)).collect();
        tags.sort();
        tags.dedup();
        tags
    }

    fn rng(self) -> SimRng {
        SimRng::new(u64::from(self.client) << 48 | u64::from(self.operation) << 16 | u64::from(self.index))
    }

    fn metadata(self) -> Payload {
        Payload { serializer_id: -1, manifest: "metadata".to_owned(), bytes: Bytes::from(self.to_string()) }
    }

    /// The snapshot for this journal and sequence number, with an optional timestamp.
    pub fn snapshot(self, persistence_id: &PersistenceId, number: SequenceNumber, timestamp: Option<i64>) -> NewSnapshot {
        let metadata = self.operation.is_multiple_of(3).then(|| self.metadata());
        NewSnapshot { sequence_number: number, payload: self.payload(persistence_id, number), metadata, timestamp }
    }

    /// Like [`Stamp::event`], for a writer that assigns sequence numbers itself and will assign `number`.
    pub fn new_event(self, persistence_id: &PersistenceId, number: SequenceNumber) -> NewEvent {
        let Event { payload, adapter_manifest, metadata, tags, .. } = self.event(persistence_id, number);
        NewEvent { payload, adapter_manifest, metadata, tags }
    }

    /// Extracts the stamp from an event that was read, and verifies the whole event against it.
    ///
    /// # Errors
    /// A description of the mismatch.
    pub fn of_event(persistence_id: &PersistenceId, event: &Event) -> Result<Self, String> {
        let stamp = Self::parse(&event.payload.bytes)?;
        if *event != stamp.event(persistence_id, event.sequence_number) {
            return Err(format!(
                "event {} of {persistence_id} differs from what {stamp} wrote: {event:?}",
                event.sequence_number.0
            ));
        }
        Ok(stamp)
    }

    /// Extracts the stamp from a snapshot that was loaded, and verifies the snapshot against it.
    ///
    /// # Errors
    /// A description of the mismatch.
    pub fn of_snapshot(persistence_id: &PersistenceId, snapshot: &Snapshot) -> Result<Self, String> {
        let (stamp, number) = (Self::parse(&snapshot.bytes)?, snapshot.info.sequence_number);
        let saved = stamp.snapshot(persistence_id, number, None);
        if (&saved.payload, &saved.metadata) != (&snapshot.clone().into(), &snapshot.info.metadata) {
            return Err(format!(
                "snapshot {} of {persistence_id} differs from what {stamp} saved: {:?}",
                number.0, snapshot.info
            ));
        }
        Ok(stamp)
    }

    fn parse(bytes: &Bytes) -> Result<Self, String> {
        let malformed = || format!("no stamp in {:?}", &bytes[..bytes.len().min(80)]);
        let head = String::from_utf8_lossy(&bytes[..bytes.len().min(120)]).into_owned();
        let mut words = head.split(' ');
        let mut word = || words.next().ok_or_else(malformed);
        Ok(Self {
            client: word()?.parse().map_err(|_| malformed())?,
            operation: word()?.parse().map_err(|_| malformed())?,
            index: word()?.parse().map_err(|_| malformed())?,
            padding: word()?.parse().map_err(|_| malformed())?,
            fold: match word()? {
                NO_FOLD => None,
                word => Some(Fold::parse(word).ok_or_else(malformed)?),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(padding: u32) -> (PersistenceId, Stamp, Event) {
        let persistence_id = PersistenceId::new("account-1").expect("valid persistence id");
        let stamp = Stamp { client: 3, operation: 70_000, index: 1, padding, fold: None };
        let event = stamp.event(&persistence_id, SequenceNumber(9));
        (persistence_id, stamp, event)
    }

    #[test]
    fn stamp_round_trips_through_its_event() {
        for padding in [0, 1, 5000] {
            let (persistence_id, stamp, event) = check(padding);
            assert_eq!(Stamp::of_event(&persistence_id, &event), Ok(stamp));
        }
    }

    #[test]
    fn changed_byte_sequence_number_or_journal_is_detected() {
        let (persistence_id, _, event) = check(100);
        let mut flipped = event.clone();
        let mut bytes = flipped.payload.bytes.to_vec();
        *bytes.last_mut().expect("has bytes") ^= 1;
        flipped.payload.bytes = bytes.into();
        assert!(Stamp::of_event(&persistence_id, &flipped).is_err());
        let moved = Event { sequence_number: SequenceNumber(10), ..event.clone() };
        assert!(Stamp::of_event(&persistence_id, &moved).is_err());
        assert!(Stamp::of_event(&PersistenceId::new("account-2").expect("valid persistence id"), &event).is_err());
    }
}
