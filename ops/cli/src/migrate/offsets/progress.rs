//! Decides which events an R2DBC projection has handled, and finds the offset between those and the others.
//!
//! R2DBC stores a row for each handled event, and deletes the rows that are older than its time window. So a journal's events are
//! handled up to its last row. The events of a journal without rows are handled if their rows can have been deleted. Any later one
//! was committed late, or is not reached yet.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use cairn_api::Offset;
use cairn_client::{Cairn, SubscribedEvent, SubscriptionOffset};
use cairn_machine::{PersistenceId, Position, SLICES, Slice, StoredEvent, Timestamp};

use super::Subject;
use super::ranges::{self, Key};
use crate::import::key_of;
use crate::migrate::schema::{STATE, STATE_DELETED};

/// The default of R2DBC's `time-window`.
const TIME_WINDOW: Duration = Duration::from_mins(5);

/// The rows of one journal under one key. Times are in microseconds.
#[derive(Clone, Debug)]
pub(super) struct Rows {
    pub key: String,
    pub id: String,
    /// The highest sequence number.
    pub number: i64,
    /// The time of that event.
    pub time: i64,
    pub latest: i64,
    /// The two earliest times.
    pub earliest: Vec<i64>,
    pub consumed: i64,
    pub count: i64,
}

/// How far a journal is handled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Seen {
    pub number: u64,
    /// The time of that event.
    pub time: i64,
    latest: i64,
    /// No event of it that is not handled is earlier.
    pub rest_since: i64,
}

/// What one projection has handled.
pub(super) struct Progress {
    pub entity_type: String,
    pub subject: Subject,
    pub keys: Vec<Key>,
    pub journals: HashMap<PersistenceId, Seen>,
    /// For each slice, the latest time that an instance which reads it has reached.
    reached: Vec<Option<i64>>,
    /// For each slice, a time from which no row was deleted. A deletion spares one row of each slice, but not two.
    complete_since: Vec<i64>,
    /// Ranges that one instance has read.
    ranges: Vec<RangeInclusive<u16>>,
}

/// An instance's offset.
pub(super) struct Cut {
    pub offset: Offset,
    /// The handled events after the offset.
    pub repeats: u64,
    /// An event that is not handled, and comes before a handled one.
    pub missed: Option<(PersistenceId, u64)>,
}

/// As Pekko extracts it.
pub(super) fn entity_type(id: &str) -> &str {
    id.split_once('|').map_or("", |(entity_type, _)| entity_type)
}

pub(super) fn subject_of(stored: &StoredEvent) -> Subject {
    if [STATE, STATE_DELETED].contains(&&*stored.event.adapter_manifest) { Subject::States } else { Subject::Events }
}

impl Progress {
    pub(super) fn new(all: &[(PersistenceId, Rows)]) -> Self {
        let (mut keys, mut journals) = (HashMap::<&str, Key>::new(), HashMap::<_, Seen>::new());
        let (mut reached, mut earliest) = (vec![None; SLICES.into()], vec![BTreeSet::new(); SLICES.into()]);
        for (id, rows) in all {
            let (slice, &Rows { time, latest, consumed, .. }) = (Slice::of(id).number(), rows);
            let key =
                keys.entry(&rows.key).or_insert_with(|| Key { name: rows.key.clone(), span: slice..=slice, latest, consumed });
            key.span = slice.min(*key.span.start())..=slice.max(*key.span.end());
            (key.latest, key.consumed) = (key.latest.max(latest), key.consumed.max(consumed));
            let new = Seen { number: rows.number.max(0).unsigned_abs(), time, latest, rest_since: time };
            let seen = journals.entry(id.clone()).or_insert(new);
            *seen = Seen { latest: seen.latest.max(latest), ..if new.number > seen.number { new } else { *seen } };
            reached[usize::from(slice)] = reached[usize::from(slice)].max(Some(latest));
            earliest[usize::from(slice)].extend(rows.earliest.iter().copied());
        }
        let mut keys = Vec::from_iter(keys.into_values());
        keys.sort_by_key(|key| (*key.span.start(), key.name.clone()));
        let (is_disjoint, mut ranges) = (ranges::are_disjoint(&keys), Vec::new());
        for key in &keys {
            // A key without a range in its name may have been used for several, unless the rows of the keys are apart.
            if let Some(range) = key.named_range().map(|(_, range)| range).or_else(|| is_disjoint.then(|| key.span.clone())) {
                range.clone().for_each(|slice| reached[usize::from(slice)] = reached[usize::from(slice)].max(Some(key.latest)));
                ranges.push(range);
            }
        }
        if is_disjoint && keys.iter().all(|key| key.named_range().is_none()) {
            // A slice between the rows of two keys belongs to either.
            for (slice, reached) in (0..SLICES).zip(&mut reached).filter(|(_, reached)| reached.is_none()) {
                let next = keys.partition_point(|key| *key.span.end() < slice);
                *reached = keys[next.saturating_sub(1)..keys.len().min(next + 1)].iter().map(|key| key.latest).min();
            }
            if keys.len() == 1 {
                ranges = std::iter::once(0..=SLICES - 1).collect();
            }
        }
        let complete_since = earliest.iter().map(|times| times.iter().nth(1).copied().unwrap_or(i64::MAX)).collect();
        let entity_type = all.first().map_or("", |(id, _)| entity_type(id.as_str())).to_owned();
        Self { entity_type, subject: Subject::Events, keys, journals, reached, complete_since, ranges }
    }

    /// The time from which every handled event of the slice has a row. Without `window`, older rows may prove an earlier one.
    fn horizon(&self, slice: u16, instance: &RangeInclusive<u16>, window: Option<Duration>) -> i64 {
        let Some(reached) = self.reached[usize::from(slice)] else { return i64::MIN };
        let horizon = reached.saturating_sub(window.unwrap_or(TIME_WINDOW).as_micros().try_into().unwrap_or(i64::MAX));
        if window.is_some() {
            return horizon;
        }
        // An instance deletes in its whole range, so these slices have had the same deletions.
        let covering = || self.ranges.iter().filter(|range| range.contains(&slice));
        let first = covering().map(|range| *range.start()).max().unwrap_or(slice).max(*instance.start());
        let last = covering().map(|range| *range.end()).min().unwrap_or(slice).min(*instance.end());
        self.complete_since[first.into()..=last.into()].iter().copied().fold(horizon, i64::min)
    }

    /// The offset before the first event of each shard that the instance has not handled.
    pub(super) async fn cut(&self, cairn: &Cairn, slices: &RangeInclusive<u16>, window: Option<Duration>) -> anyhow::Result<Cut> {
        let horizons = Vec::from_iter(slices.clone().map(|slice| self.horizon(slice, slices, window)));
        // `None` is an event that the projection does not read.
        let is_handled = |SubscribedEvent { persistence_id: id, stored, .. }: &SubscribedEvent| {
            let (slice, time) = (Slice::of(id).number(), stored.timestamp.0);
            let is_read = entity_type(id.as_str()) == self.entity_type && subject_of(stored) == self.subject;
            is_read.then(|| match self.journals.get(id) {
                // Revisions and numbers are used again after a deletion.
                Some(seen) if self.subject == Subject::States => time <= seen.latest,
                Some(seen) => stored.event.sequence_number.0 <= seen.number && Some(time) <= self.reached[usize::from(slice)],
                None => time < horizons[usize::from(slice - slices.start())],
            })
        };
        let prefix = if self.entity_type.is_empty() { String::new() } else { format!("{}|", self.entity_type) };
        let request = cairn.subscribe().prefix(prefix).slices(*slices.start(), *slices.end()).current();
        let known = self.journals.iter().filter(|(id, _)| slices.contains(&Slice::of(id).number()));
        let since = known.map(|(_, seen)| seen.rest_since).chain(horizons.iter().copied()).min().unwrap_or_default();

        let shards = cairn.shards().await?;
        let shard_of = |event: &SubscribedEvent| usize::from(Slice::of(&event.persistence_id).shard(shards).0);
        let (mut events, mut firsts) = (request.clone().since(Timestamp(since.max(0))).start(), vec![None; shards.into()]);
        while let Some(event) = events.next().await? {
            if is_handled(&event) == Some(false) {
                let shard = shard_of(&event);
                firsts[shard].get_or_insert(event);
            }
        }
        let ends = Offset::from_bytes(events.offset().as_bytes())?;
        let position = |(first, end): (&Option<SubscribedEvent>, &Position)| {
            first.as_ref().map_or(*end, |first| Position(first.stored.position.0 - 1))
        };
        let offset = Offset::new(ends.cluster_id(), firsts.iter().zip(ends.positions()).map(position).collect());

        let (mut repeats, mut missed, mut behind) = (0, None, HashSet::new());
        let mut rest = request.after(SubscriptionOffset::from_bytes(&offset.to_bytes())?).start();
        while let Some(event) = rest.next().await? {
            let (is_handled, journal) = (is_handled(&event), key_of(&event.persistence_id));
            if is_handled == Some(false) {
                // A journal is handled in its own order, so its later events are not handled either, even if a clock was set back.
                behind.insert(journal);
            } else if let Some(first) = &firsts[shard_of(&event)]
                && is_handled == Some(true)
                && !behind.contains(&journal)
            {
                repeats += 1;
                missed.get_or_insert_with(|| (first.persistence_id.clone(), first.stored.event.sequence_number.0));
            }
        }
        Ok(Cut { offset, repeats, missed })
    }
}
