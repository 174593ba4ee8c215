//! Sums of events, in total and by name.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cairn_api::v1;
use cairn_machine::{Payload, StoredEvent};

/// Beyond this many names, the smaller half is forgotten.
const NAMES_MAX: usize = if cfg!(test) { 8 } else { 10_000 };

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    pub journals: u64,
    pub events: u64,
    deleted_events: u64,
    undated_events: u64,
    pub bytes: u64,
    /// The oldest and the newest known time.
    times: Option<(i64, i64)>,
}

impl Usage {
    pub(super) fn of(stored: &StoredEvent) -> Self {
        let (event, size) = (&stored.event, |payload: &Payload| payload.bytes.len() + payload.manifest.len());
        let tags: usize = event.tags.iter().map(String::len).sum();
        let bytes = size(&event.payload) + event.metadata.as_ref().map_or(0, size) + event.adapter_manifest.len() + tags;
        let times = stored.timestamp.is_known().then_some((stored.timestamp.0, stored.timestamp.0));
        let (deleted_events, undated_events) = (stored.deleted.into(), times.is_none().into());
        Self { journals: 0, events: 1, deleted_events, undated_events, bytes: bytes as u64, times }
    }

    pub(super) fn add(&mut self, other: Self) {
        self.journals += other.journals;
        self.events += other.events;
        self.deleted_events += other.deleted_events;
        self.undated_events += other.undated_events;
        self.bytes += other.bytes;
        self.times = self.times.into_iter().chain(other.times).reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
    }

    /// Counts these events as one journal, if there are any.
    pub(super) fn of_one_journal(self) -> Self {
        Self { journals: self.events.min(1), ..self }
    }

    pub(super) fn named(self, name: String) -> v1::Usage {
        let (Self { journals, events, deleted_events, undated_events, bytes, .. }, (oldest_micros, newest_micros)) =
            (self, self.times.unwrap_or_default());
        v1::Usage { name, journals, events, deleted_events, undated_events, bytes, oldest_micros, newest_micros }
    }
}

/// The usage of each name, in bounded memory.
#[derive(Default)]
pub(super) struct ByName {
    names: BTreeMap<String, Usage>,
    pub has_forgotten: bool,
}

impl ByName {
    pub(super) fn add(&mut self, name: &str, usage: Usage) {
        if let Some(known) = self.names.get_mut(name) {
            return known.add(usage);
        }
        if self.names.len() == NAMES_MAX {
            let names = std::mem::take(self).largest_first().take(NAMES_MAX / 2).collect();
            *self = Self { names, has_forgotten: true };
        }
        self.names.insert(name.to_owned(), usage);
    }

    pub(super) fn merge(&mut self, other: Self, change: impl Fn(Usage) -> Usage) {
        other.names.into_iter().for_each(|(name, usage)| self.add(&name, change(usage)));
        self.has_forgotten |= other.has_forgotten;
    }

    pub(super) fn largest_first(self) -> impl ExactSizeIterator<Item = (String, Usage)> {
        let mut names = Vec::from_iter(self.names);
        names.sort_by_key(|(_, usage)| Reverse(usage.bytes));
        names.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_names_outlast_any_number_of_small_ones() {
        let (mut names, of) = (ByName::default(), |bytes| Usage { events: 1, bytes, ..Usage::default() });
        for number in 0..1_000 {
            names.add(&number.to_string(), of(1));
            names.add(if number < 500 { "early" } else { "late" }, of(10));
            assert!(names.names.len() <= NAMES_MAX);
        }
        assert!(names.has_forgotten);
        let largest = Vec::from_iter(names.largest_first().take(2).map(|(name, usage)| (name, usage.events)));
        assert_eq!(largest, [("early".to_owned(), 500), ("late".to_owned(), 500)]);
    }
}
