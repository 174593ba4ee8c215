//! The deletions in the log, and when each node learned of them.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_machine::ShardId;

#[derive(Debug, Default)]
pub(crate) struct Log {
    /// Each rise of a journal's delete watermark: the index of the entry, and the watermark.
    deletions: BTreeMap<String, Vec<(u64, u64)>>,
    /// Each rise of a replica's applied index: the time, and the index.
    applied: BTreeMap<(u64, ShardId), Vec<(Duration, u64)>>,
}

impl Log {
    pub(super) fn applied(&mut self, node: u64, shard: ShardId, index: u64, now: Duration) {
        let rises = self.applied.entry((node, shard)).or_default();
        if rises.last().is_none_or(|(_, last)| *last < index) {
            rises.push((now, index));
        }
    }

    pub(super) fn deleted(&mut self, id: &str, index: u64, deleted_to: u64) {
        if deleted_to > self.deleted_to(id) {
            self.deletions.entry(id.to_owned()).or_default().push((index, deleted_to));
        }
    }

    /// The journal's delete watermark on the most advanced replica.
    pub(super) fn deleted_to(&self, id: &str) -> u64 {
        self.deletions.get(id).and_then(|rises| rises.last()).map_or(0, |(_, deleted_to)| *deleted_to)
    }

    /// A delete watermark that a node had reached by a time.
    pub(super) fn deleted_on(&self, node: u64, shard: ShardId, id: &str, at: Duration) -> u64 {
        value_at(self.deletions.get(id), value_at(self.applied.get(&(node, shard)), at))
    }
}

/// The value after the last rise up to `at`, or 0.
fn value_at<At: Ord>(rises: Option<&Vec<(At, u64)>>, at: At) -> u64 {
    rises.and_then(|rises| rises[..rises.partition_point(|(rise, _)| *rise <= at)].last()).map_or(0, |(_, value)| *value)
}
