//! Model of an actor's state: a hash chain over its journal's events.
//!
//! An owner's snapshots hold this state, so that a snapshot plus the later events can be compared with a replay of all events.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::workload::payload::Stamp;

/// The hash of a journal's events above a sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Fold {
    /// Only events above this sequence number are included. Earlier ones may have been deleted before they were folded.
    pub since: u64,
    hash: u64,
}

impl Fold {
    /// An empty state that starts after `number`.
    pub fn since(number: u64) -> Self {
        Self { since: number, hash: 0 }
    }

    /// Folds in the next event. Call it in sequence number order.
    pub fn take(&mut self, number: u64, stamp: Stamp) {
        if number > self.since {
            self.hash = xxh3_64_with_seed(format!("{number} {stamp}").as_bytes(), self.hash);
        }
    }

    /// Parses the `Display` format.
    pub fn parse(word: &str) -> Option<Self> {
        let (since, hash) = word.split_once(':')?;
        Some(Self { since: since.parse().ok()?, hash: u64::from_str_radix(hash, 16).ok()? })
    }
}

impl std::fmt::Display for Fold {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{:016x}", self.since, self.hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fold(since: u64, events: &[(u64, u32)]) -> Fold {
        let mut fold = Fold::since(since);
        for (number, operation) in events {
            fold.take(*number, Stamp { client: 1, operation: *operation, index: 0, padding: 0, fold: None });
        }
        fold
    }

    #[test]
    fn missing_reordered_or_changed_event_changes_the_fold() {
        let whole = fold(0, &[(1, 10), (2, 20), (3, 30)]);
        for other in [&[(1, 10), (3, 30)][..], &[(1, 20), (2, 10), (3, 30)], &[(1, 10), (2, 20), (3, 31)], &[(1, 10), (2, 20)]] {
            assert_ne!(fold(0, other), whole, "{other:?}");
        }
        assert_eq!(fold(1, &[(1, 10), (2, 20)]), fold(1, &[(2, 20)]), "events up to `since` are ignored");
        assert_eq!(Fold::parse(&whole.to_string()), Some(whole));
    }
}
