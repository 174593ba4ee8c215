//! Query results: events with their offsets.

use std::sync::Arc;

use cairn_client::{Error, PersistenceId, SequenceNumber, StoredEvent, Timestamp};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};

use super::offset::Offset;
use crate::format::{EventFormat, FormatError};

/// An event returned by a query, with its metadata and offset.
///
/// Akka: `EventEnvelope`, `EventEnvelope.offset`, `EventEnvelope.persistenceId`, `EventEnvelope.sequenceNr`,
/// `EventEnvelope.event`, `EventEnvelope.timestamp`, `EventEnvelope.tags`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Envelope<E> {
    /// The journal that the event belongs to.
    pub persistence_id: PersistenceId,
    /// The event's sequence number.
    pub sequence_number: SequenceNumber,
    /// When the event was stored, by the cluster's time.
    pub timestamp: Timestamp,
    /// The event's tags.
    ///
    /// Akka: `SupportsTagsInEventEnvelope`
    pub tags: Vec<String>,
    /// The offset from which to resume after this event.
    ///
    /// In a query by persistence id, this is the event's sequence number, which no query accepts as an offset. Resume with a
    /// range that starts at the next number.
    pub offset: Offset,
    /// The event.
    pub event: E,
}

/// Error that ends a query of typed events.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] Error),
    /// An event could not be decoded.
    #[error("event {sequence_number} of {persistence_id:?}: {error}")]
    Format {
        /// The journal that the event belongs to.
        persistence_id: PersistenceId,
        /// The event's sequence number.
        sequence_number: SequenceNumber,
        /// The decoding error.
        error: Box<FormatError>,
    },
}

impl Envelope<StoredEvent> {
    pub(super) fn new(persistence_id: PersistenceId, stored: StoredEvent, offset: Offset) -> Self {
        let tags = stored.event.tags.clone();
        let (sequence_number, timestamp) = (stored.event.sequence_number, stored.timestamp);
        Self { persistence_id, sequence_number, timestamp, tags, offset, event: stored }
    }

    /// Creates an envelope for a query by persistence id.
    pub(super) fn of_journal(persistence_id: PersistenceId, stored: StoredEvent) -> Self {
        let offset = Offset::Sequence(stored.event.sequence_number);
        Self::new(persistence_id, stored, offset)
    }
}

/// Decodes the events of a query with an actor's format. Each item holds the domain events of one stored event, which share its
/// offset. Stored events that decode to no event are skipped.
///
/// The offsets of skipped events are skipped too, so a query resumed from the last item reads those events again. If there are
/// many, query by tag or entity type. Alternatively, track the offsets of `envelopes` as well, and save the last one once a
/// current query has completed successfully.
pub fn typed<E: Send + 'static>(
    envelopes: impl Stream<Item = Result<Envelope<StoredEvent>, Error>> + Send + 'static,
    format: Arc<dyn EventFormat<E>>,
) -> BoxStream<'static, Result<Vec<Envelope<E>>, QueryError>> {
    let read = envelopes.map(move |envelope| decoded(envelope?, &*format));
    // Ends after its first error.
    let until_error = stream::unfold(Some(read.boxed()), |read| async move {
        let mut read = read?;
        let item = read.next().await?;
        let is_over = item.is_err();
        Some((item, (!is_over).then_some(read)))
    });
    until_error.filter(|item| std::future::ready(!item.as_ref().is_ok_and(Vec::is_empty))).fuse().boxed()
}

fn decoded<E: 'static>(envelope: Envelope<StoredEvent>, format: &dyn EventFormat<E>) -> Result<Vec<Envelope<E>>, QueryError> {
    let Envelope { persistence_id, sequence_number, timestamp, tags, offset, event } = envelope;
    let events = format.from_journal(&event).map_err(|error| QueryError::Format {
        persistence_id: persistence_id.clone(),
        sequence_number,
        error: Box::new(error),
    })?;
    // There is almost always one event, for which nothing is cloned.
    let copies = std::iter::repeat_n((persistence_id, tags, offset), events.len());
    let envelope =
        |(event, (persistence_id, tags, offset))| Envelope { persistence_id, sequence_number, timestamp, tags, offset, event };
    Ok(events.into_iter().zip(copies).map(envelope).collect())
}
