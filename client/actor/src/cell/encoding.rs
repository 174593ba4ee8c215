//! Event encoding and numbering. Invalid events are rejected here, before they consume sequence numbers, so they leave no gap.

use cairn_client::internals::check_atomic_write;
use cairn_client::{Event, SequenceNumber};

use crate::behavior::RejectedError;
use crate::format::EventFormat;

/// An encoded atomic write.
pub(crate) struct Encoded {
    pub(crate) stored: Vec<Event>,
    pub(crate) numbers: Numbers,
    /// Size on the wire in bytes, which is an upper bound on the stored size.
    pub(crate) bytes: usize,
}

/// For each domain event of an atomic write, the sequence number of its last journal event. An event that is not stored has the
/// number of its predecessor.
pub(crate) struct Numbers {
    /// All but the last event. Most writes have a single event and need no allocation.
    before_last: Vec<SequenceNumber>,
    /// The number of the last event, or the number before the write if it is empty.
    pub(crate) last: SequenceNumber,
}

impl Numbers {
    /// Iterates in event order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = SequenceNumber> {
        self.before_last.iter().copied().chain([self.last])
    }
}

/// Encodes an atomic write and numbers its events from `last + 1`.
pub(crate) fn encode<E: 'static>(
    format: &dyn EventFormat<E>,
    events: &[E],
    last: SequenceNumber,
) -> Result<Encoded, RejectedError> {
    let mut stored = Vec::with_capacity(events.len());
    let mut numbers = Numbers { before_last: Vec::with_capacity(events.len().saturating_sub(1)), last };
    for (index, event) in events.iter().enumerate() {
        if index > 0 {
            numbers.before_last.push(numbers.last);
        }
        for event in format.to_journal(event)? {
            numbers.last = SequenceNumber(numbers.last.0 + 1);
            stored.push(event.numbered(numbers.last));
        }
    }
    let bytes = if stored.is_empty() { 0 } else { check_atomic_write(&stored)? };
    Ok(Encoded { stored, numbers, bytes })
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::MemoryCairn;
    use cairn_client::{Invalid, NewEvent, Payload, Write, WriterId};
    use cairn_machine::limits::{ATOMIC_WRITE_BYTES_MAX, ATOMIC_WRITE_EVENTS_MAX};

    use super::*;
    use crate::format::FormatError;

    /// A format that stores events unchanged.
    struct AsIs;

    impl EventFormat<NewEvent> for AsIs {
        fn to_journal(&self, event: &NewEvent) -> Result<Vec<NewEvent>, FormatError> {
            Ok(vec![event.clone()])
        }

        fn from_journal(&self, stored: &cairn_client::StoredEvent) -> Result<Vec<NewEvent>, FormatError> {
            Ok(vec![stored.event.payload.clone().into()])
        }
    }

    /// An event with the maximum encoding overhead in every field.
    fn widest(bytes: usize) -> NewEvent {
        let payload = |bytes: usize| Payload { serializer_id: i32::MIN, manifest: "m".repeat(300), bytes: vec![1; bytes].into() };
        NewEvent {
            payload: payload(bytes),
            adapter_manifest: "a".repeat(300),
            metadata: Some(payload(300)),
            tags: vec!["t".repeat(200), "u".repeat(200)],
        }
    }

    fn refused(event: NewEvent) -> String {
        encode(&AsIs, &[event], SequenceNumber(0)).err().map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn events_at_a_limit_pass_and_events_over_it_are_rejected() {
        let with = |change: &dyn Fn(&mut NewEvent)| {
            let mut event = NewEvent::default();
            change(&mut event);
            refused(event)
        };
        let tags = |count: usize| move |event: &mut NewEvent| event.tags = vec!["tag".to_owned(); count];
        let tag = |length: usize| move |event: &mut NewEvent| event.tags = vec!["x".repeat(length)];
        let manifest = |length: usize| move |event: &mut NewEvent| event.payload.manifest = "x".repeat(length);
        let adapter = |length: usize| move |event: &mut NewEvent| event.adapter_manifest = "x".repeat(length);
        let metadata = |length: usize| {
            move |event: &mut NewEvent| event.metadata = Some(Payload { bytes: vec![0; length].into(), ..Payload::default() })
        };
        for admitted in
            [with(&tags(64)), with(&tag(256)), with(&manifest(4096)), with(&adapter(4096)), with(&metadata(64 * 1024))]
        {
            assert_eq!(admitted, "");
        }
        assert_eq!(with(&tags(65)), "tags of an event: 65 exceeds the limit of 64");
        assert_eq!(with(&tag(257)), "bytes of a tag: 257 exceeds the limit of 256");
        assert_eq!(with(&tag(0)), "tags: a tag is empty");
        assert_eq!(with(&manifest(4097)), "bytes of a serializer manifest: 4097 exceeds the limit of 4096");
        assert_eq!(with(&adapter(4097)), "bytes of an adapter manifest: 4097 exceeds the limit of 4096");
        assert_eq!(with(&metadata(64 * 1024 + 1)), "bytes of metadata: 65537 exceeds the limit of 65536");
        let too_many = vec![NewEvent::default(); ATOMIC_WRITE_EVENTS_MAX + 1];
        let refused = encode(&AsIs, &too_many, SequenceNumber(0));
        assert!(matches!(refused, Err(RejectedError::Invalid(Invalid::TooLarge { found: 10_001, .. }))));
    }

    #[tokio::test(start_paused = true)]
    async fn journal_accepts_every_write_that_encode_accepts() {
        let cairn = MemoryCairn::new().client();
        for (case, count) in [1, 2, 1_000, 2_000].into_iter().enumerate() {
            // Large sequence numbers take the most bytes too.
            let last = SequenceNumber(SequenceNumber::MAX.0 - 10_000);
            let share = ATOMIC_WRITE_BYTES_MAX / count;
            // Close to the final size, so that the length prefixes are equally long.
            let smaller = encode(&AsIs, &[widest(share - 1_800)], last).unwrap_or_else(|error| panic!("{error}")).bytes;
            let events = vec![widest(share - 1_800 + share - smaller); count];
            let encoded = encode(&AsIs, &events, last).unwrap_or_else(|error| panic!("{error}"));
            assert!(encoded.bytes > ATOMIC_WRITE_BYTES_MAX - count, "the write is close to the size limit");
            let write = Write {
                persistence_id: cairn_client::PersistenceId::new(format!("case-{case}")).unwrap(),
                writer: WriterId::new("writer").unwrap(),
                epoch: None,
                after: None,
                atomic_writes: vec![encoded.stored],
            };
            let reply = cairn.write(&write).await.unwrap();
            assert!(matches!(reply.outcomes[..], [cairn_client::WriteOutcome::Stored { .. }]), "{reply:?}");
        }
    }
}
