//! The query interface that the TCK tests.

use std::ops::RangeInclusive;

use cairn_client::{PersistenceId, SequenceNumber};

use crate::query::{Envelopes, Names, Offset, ReadJournal};
use crate::store::Answer;

/// The queries of a store, with the semantics of [`ReadJournal`]. The end of a current query is fixed when its future completes.
///
/// Offsets are opaque to the TCK, which only passes them back to a query for the same tag. A store with a total order of events
/// can return [`Offset::Sequence`].
pub trait ReadSide {
    /// Streams the stored and future events with a tag, after `offset`.
    fn events_by_tag<'a>(&'a self, tag: &'a str, offset: &'a Offset) -> Answer<'a, Envelopes>;

    /// Streams the currently stored events with a tag, after `offset`.
    fn current_events_by_tag<'a>(&'a self, tag: &'a str, offset: &'a Offset) -> Answer<'a, Envelopes>;

    /// Streams the currently stored events in these slices, of all entity types.
    fn current_events_by_slices(&self, slices: RangeInclusive<u16>) -> Answer<'_, Envelopes>;

    /// Streams the currently stored events of a journal.
    fn current_events_by_persistence_id<'a>(&'a self, persistence_id: &'a PersistenceId) -> Answer<'a, Envelopes>;

    /// Streams the persistence ids of all journals that have held an event so far.
    fn current_persistence_ids(&self) -> Answer<'_, Names>;
}

impl ReadSide for ReadJournal {
    fn events_by_tag<'a>(&'a self, tag: &'a str, offset: &'a Offset) -> Answer<'a, Envelopes> {
        Box::pin(self.events_by_tag(tag, offset))
    }

    fn current_events_by_tag<'a>(&'a self, tag: &'a str, offset: &'a Offset) -> Answer<'a, Envelopes> {
        Box::pin(self.current_events_by_tag(tag, offset))
    }

    fn current_events_by_slices(&self, slices: RangeInclusive<u16>) -> Answer<'_, Envelopes> {
        Box::pin(self.current_events_by_slices(None, slices, &Offset::Start))
    }

    fn current_events_by_persistence_id<'a>(&'a self, persistence_id: &'a PersistenceId) -> Answer<'a, Envelopes> {
        Box::pin(self.current_events_by_persistence_id(persistence_id, 1..=SequenceNumber::MAX.0))
    }

    fn current_persistence_ids(&self) -> Answer<'_, Names> {
        Box::pin(self.current_persistence_ids())
    }
}
