//! What the kit asks of a store's read side.

use std::ops::RangeInclusive;

use cairn_client::{PersistenceId, SequenceNumber};

use crate::query::{Envelopes, Names, Offset, ReadJournal};
use crate::store::Answer;

/// The queries of a store, each as [`ReadJournal`] has it. A current one has begun when its answer is there.
///
/// Offsets are the store's own matter: the kit hands back those that it was given, to a query for the same tag. A store with one order
/// of all its events can give [`Offset::Sequence`].
pub trait ReadSide {
    /// The events with a tag after an offset, and those to come.
    fn events_by_tag<'a>(&'a self, tag: &'a str, offset: &'a Offset) -> Answer<'a, Envelopes>;

    /// The events with a tag after an offset that are stored now.
    fn current_events_by_tag<'a>(&'a self, tag: &'a str, offset: &'a Offset) -> Answer<'a, Envelopes>;

    /// All events that are stored now of the journals in these slices, whatever their entity type.
    fn current_events_by_slices(&self, slices: RangeInclusive<u16>) -> Answer<'_, Envelopes>;

    /// All events of a journal that are stored now.
    fn current_events_by_persistence_id<'a>(&'a self, persistence_id: &'a PersistenceId) -> Answer<'a, Envelopes>;

    /// The names of all journals that hold or held an event now.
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
