//! Wakes a filtered subscriber only for a write that matches, and tells it which positions it can skip.
//!
//! Apply looks up each write's tags and persistence id, so its cost does not depend on the filters that do not match.
//!
//! Invariant: an armed watch has no matching event between the position at which it was armed and the newest one.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};

use cairn_machine::{DecodeError, PersistenceId, Position, Slice};
use tokio::sync::oneshot;

use super::state::State;

/// Selects events. The default selects all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// A tag that the event has.
    pub tag: Option<String>,
    /// The start of the persistence id.
    pub prefix: String,
    /// An inclusive range of slices.
    pub slices: Option<(u16, u16)>,
}

/// The armed watches of one shard.
pub(crate) struct Watches(Arc<Mutex<Armed>>);

#[derive(Default)]
struct Armed {
    newest: Position,
    /// Counts the waiters.
    serial: u64,
    without_tag: ByPrefix,
    by_tag: BTreeMap<String, ByPrefix>,
}

/// The waiters of each prefix, in the order of their serial numbers.
#[derive(Default)]
struct ByPrefix(BTreeMap<Vec<u8>, Vec<Waiter>>);

struct Waiter {
    serial: u64,
    slices: Option<(u16, u16)>,
    /// Gets the last position before the first match.
    unmatched_to: oneshot::Sender<Position>,
}

impl Watches {
    pub(crate) fn new(newest: Position) -> Self {
        Self(Arc::new(Mutex::new(Armed { newest, ..Armed::default() })))
    }

    pub(crate) fn watch(&self, filter: EventFilter) -> EventWatch {
        let arming = lock(&self.0).arm(&filter);
        EventWatch { armed: Arc::clone(&self.0), filter, arming }
    }

    /// Wakes the watches that match a write since the last call. Those writes must be in the active memtable.
    pub(crate) fn advance(&self, state: &State) -> Result<(), DecodeError> {
        let Armed { newest, without_tag, by_tag, .. } = &mut *lock(&self.0);
        let from = Position(newest.0 + 1);
        *newest = super::newest_position(state.shard());
        if without_tag.0.is_empty() && by_tag.is_empty() {
            return Ok(());
        }
        for write in state.active.arena.at_positions_from(from) {
            let (persistence_id, _) = state.journal(write.journal).expect("a changed head is in memory");
            let before = Position(write.position.0 - 1);
            without_tag.wake(persistence_id, before);
            if !by_tag.is_empty() {
                write
                    .visit_tags(|tag, _| by_tag.get_mut(tag).into_iter().for_each(|found| found.wake(persistence_id, before)))?;
            }
        }
        Ok(())
    }

    /// Wakes all watches, because any event of a new generation may match.
    pub(crate) fn reset(&self, newest: Position) {
        let armed = &mut *lock(&self.0);
        (armed.newest, armed.without_tag, armed.by_tag) = (newest, ByPrefix::default(), BTreeMap::new());
    }
}

impl ByPrefix {
    /// Visits the prefixes of the id from the longest down. A key that is no prefix rules out all that are longer than the part
    /// that it shares with the id.
    fn wake(&mut self, persistence_id: &PersistenceId, unmatched_to: Position) {
        let (id, mut slice) = (persistence_id.as_bytes(), None);
        let mut end = Bound::Included(id);
        while let Some((prefix, waiters)) = self.0.range_mut::<[u8], _>((Bound::Unbounded, end)).next_back() {
            let shared = &id[..prefix.iter().zip(id).take_while(|(one, other)| one == other).count()];
            if shared.len() < prefix.len() {
                end = Bound::Included(shared);
                continue;
            }
            let mut slice = || *slice.get_or_insert_with(|| Slice::of(persistence_id).number());
            let matches = |waiter: &mut Waiter| waiter.slices.is_none_or(|(first, last)| (first..=last).contains(&slice()));
            waiters.extract_if(.., matches).for_each(|waiter| _ = waiter.unmatched_to.send(unmatched_to));
            end = Bound::Excluded(shared);
        }
    }

    fn remove(&mut self, prefix: &[u8], serial: u64) {
        let Some(waiters) = self.0.get_mut(prefix) else { return };
        if let Ok(index) = waiters.binary_search_by_key(&serial, |waiter| waiter.serial) {
            waiters.remove(index);
        }
        if waiters.is_empty() {
            self.0.remove(prefix);
        }
    }
}

impl Armed {
    fn arm(&mut self, filter: &EventFilter) -> Arming {
        let (unmatched_to, woken) = oneshot::channel();
        self.serial += 1;
        let by_prefix = match &filter.tag {
            Some(tag) => self.by_tag.entry(tag.clone()).or_default(),
            None => &mut self.without_tag,
        };
        let waiter = Waiter { serial: self.serial, slices: filter.slices, unmatched_to };
        by_prefix.0.entry(filter.prefix.as_bytes().to_vec()).or_default().push(waiter);
        Arming { serial: self.serial, at: self.newest, woken, unmatched_to: None }
    }
}

/// Watches for the new events that match a filter. Dropping it ends that.
pub struct EventWatch {
    armed: Arc<Mutex<Armed>>,
    filter: EventFilter,
    arming: Arming,
}

struct Arming {
    serial: u64,
    /// The watch knows nothing about the events up to this position.
    at: Position,
    woken: oneshot::Receiver<Position>,
    /// What `woken` has yielded.
    unmatched_to: Option<Position>,
}

impl EventWatch {
    /// Moves a reader's position over the events that are known not to match.
    pub fn skip(&mut self, position: Position) -> Position {
        let mut armed = lock(&self.armed);
        let Arming { at, woken, unmatched_to, .. } = &mut self.arming;
        let unmatched_to = unmatched_to.or_else(|| match woken.try_recv() {
            Ok(unmatched_to) => Some(unmatched_to),
            Err(oneshot::error::TryRecvError::Closed) => Some(Position(0)),
            Err(oneshot::error::TryRecvError::Empty) => None,
        });
        let skipped = if position < *at { position } else { position.max(unmatched_to.unwrap_or(armed.newest)) };
        if unmatched_to.is_some() {
            self.arming = armed.arm(&self.filter);
        }
        skipped
    }

    /// Waits until an event after `position` may match. Cancel safe.
    pub async fn wait_after(&mut self, position: Position) {
        while position >= self.arming.at {
            let unmatched_to = match self.arming.unmatched_to {
                Some(unmatched_to) => unmatched_to,
                None => (&mut self.arming.woken).await.unwrap_or(Position(0)),
            };
            self.arming.unmatched_to = Some(unmatched_to);
            if unmatched_to >= position {
                return;
            }
            // The reader is already past the match.
            self.arming = lock(&self.armed).arm(&self.filter);
        }
    }
}

impl Drop for EventWatch {
    fn drop(&mut self) {
        let (armed, prefix) = (&mut *lock(&self.armed), self.filter.prefix.as_bytes());
        let Some(tag) = &self.filter.tag else { return armed.without_tag.remove(prefix, self.arming.serial) };
        let Some(by_prefix) = armed.by_tag.get_mut(tag) else { return };
        by_prefix.remove(prefix, self.arming.serial);
        if by_prefix.0.is_empty() {
            armed.by_tag.remove(tag);
        }
    }
}

fn lock(armed: &Mutex<Armed>) -> MutexGuard<'_, Armed> {
    armed.lock().expect("the lock is not poisoned")
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::store::tests::harness::{Backend, Harness, event, id, small, write};

    fn is_woken(watch: &mut EventWatch, position: u64) -> bool {
        watch.wait_after(Position(position)).now_or_never().is_some()
    }

    #[tokio::test]
    async fn watch_wakes_for_exactly_the_writes_that_match() {
        let names = ["a", "aa", "ab", "abc", "b", "ca", "ä"];
        let slice = Slice::of(&id("abc")).number();
        let mut filters = Vec::new();
        for prefix in ["", "a", "aa", "aab", "ab", "abb", "abc", "abcd", "c", "cb", "d"] {
            for (tag, slices) in [(None, None), (Some("red"), None), (Some("never"), None), (None, Some((slice, slice)))] {
                filters.push(EventFilter { tag: tag.map(str::to_owned), prefix: prefix.to_owned(), slices });
            }
        }
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        let mut watches = Vec::from_iter(filters.iter().map(|filter| harness.store().watch(filter.clone())));
        let mut position = 0;
        for (round, tags) in [(0, &[][..]), (1, &["blue", "red"])] {
            for name in names {
                harness.write(name, &[event(2 * round + 1, &[]), event(2 * round + 2, tags)]).await;
                for (filter, watch) in filters.iter().zip(&mut watches) {
                    let matches = name.starts_with(&filter.prefix)
                        && filter.tag.as_deref().is_none_or(|tag| tags.contains(&tag))
                        && (filter.slices.is_none() || Slice::of(&id(name)).number() == slice);
                    assert_eq!(is_woken(watch, position), matches, "{name} {tags:?} {filter:?}");
                    assert_eq!(watch.skip(Position(position)).0, if matches { position } else { position + 2 });
                }
                position += 2;
            }
            harness.flush().await;
        }
        drop(watches);
        let armed = lock(&harness.store().inner.watches.0);
        assert!(armed.without_tag.0.is_empty() && armed.by_tag.is_empty());
    }

    #[tokio::test]
    async fn watch_never_skips_a_match() {
        let mut harness = Harness::new(Backend::memory(), small(usize::MAX)).await;
        harness.append("a", 1).await;
        let mut watch = harness.store().watch(EventFilter { prefix: "a".to_owned(), ..EventFilter::default() });
        harness.append("b", 1).await;
        assert!(is_woken(&mut watch, 0) && !is_woken(&mut watch, 1));
        assert_eq!([0, 1].map(|position| watch.skip(Position(position)).0), [0, 2], "it knows nothing about position 1");
        harness.apply(["c", "a1", "d", "a2", "e"].map(|name| write(name, &[event(1, &[])])).into()).await;
        assert_eq!(watch.skip(Position(2)), Position(3));
        assert!(is_woken(&mut watch, 4), "the second match came before it was armed again");
        assert_eq!(watch.skip(Position(4)), Position(4));

        harness.append("a", 1).await;
        assert!(!is_woken(&mut watch, 8), "the reader has this match");
        harness.store().inner.watches.reset(Position(20));
        assert!(is_woken(&mut watch, 8));
        assert_eq!(watch.skip(Position(8)), Position(8), "a checkpoint may have brought any event");
    }
}
