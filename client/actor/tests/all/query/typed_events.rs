//! Decoding query results with an event format.

use std::sync::Arc;

use cairn_actor::format::{EventFormat, FormatError};
use cairn_actor::query::{QueryError, typed};

use super::*;

/// Maps "a stone" to no events and "a green apple" to two. Anything else fails to decode.
struct Halves;

impl EventFormat<String> for Halves {
    fn to_journal(&self, event: &String) -> Result<Vec<NewEvent>, FormatError> {
        Ok(vec![NewEvent::from(event.clone())])
    }

    fn from_journal(&self, stored: &StoredEvent) -> Result<Vec<String>, FormatError> {
        let payload = &stored.event.payload;
        match &payload.bytes[..] {
            b"a stone" => Ok(Vec::new()),
            b"a green apple" => Ok(vec!["left".to_owned(), "right".to_owned()]),
            _ => Err(FormatError {
                message: "neither".to_owned(),
                serializer_id: payload.serializer_id,
                manifest: payload.manifest.clone(),
            }),
        }
    }
}

#[tokio::test]
async fn typed_stream_decodes_events_and_ends_at_a_decode_error() {
    for fixture in fixtures().await {
        fixture.persist("account-1", ["a stone", "a green apple", "a pear", "a green apple"]).await;
        let all = fixture.read.current_all_events(&Offset::START).await.expect("the query starts");
        let mut events = typed(all, Arc::new(Halves));
        let halves = events.try_next().await.expect("is read").expect("an item exists");
        assert_eq!(
            halves.iter().map(|half| (half.sequence_number.0, half.event.as_str())).collect::<Vec<_>>(),
            [(2, "left"), (2, "right")]
        );
        assert!(matches!(events.try_next().await, Err(QueryError::Format { sequence_number: SequenceNumber(3), .. })));
        assert!(events.next().await.is_none(), "it ends after its first error");
        assert!(events.next().await.is_none(), "the stream is fused, so it is safe in a select loop");
    }
}
