//! The writes of a memtable: one array in position order, with a chain through it for each journal.
//!
//! Chains link backward, so an append touches no older write. The links are an array of their own, which is small enough to follow
//! without CPU cache misses. Every [`STRIDE`]th write of a journal is also indexed, so a seek follows few links.

use std::collections::BTreeMap;

use cairn_machine::{JournalId, Position, SequenceNumber, StoredWrite};

const STRIDE: usize = 32;

/// Memory per write, excluding its slice of the log entry: the write, its link and its share of the index.
pub(super) const WRITE_BYTES: usize = size_of::<StoredWrite>() + size_of::<u32>() + 2;

/// One journal's writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Chain {
    pub(crate) journal: JournalId,
    oldest: u32,
    newest: u32,
    len: u32,
}

impl Chain {
    pub(super) fn new(journal: JournalId) -> Self {
        Self { journal, oldest: 0, newest: 0, len: 0 }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Arena {
    writes: Vec<StoredWrite>,
    /// For each write, the index of its journal's write before it. Meaningless for the oldest.
    links: Vec<u32>,
    /// The indexed writes, by their last sequence number.
    strides: BTreeMap<(JournalId, SequenceNumber), u32>,
}

impl Arena {
    pub(super) fn push(&mut self, chain: &mut Chain, write: StoredWrite) {
        let index = u32::try_from(self.writes.len()).expect("that many writes take half a terabyte");
        self.links.push(chain.newest);
        *chain = Chain { oldest: if chain.len == 0 { index } else { chain.oldest }, newest: index, len: chain.len + 1, ..*chain };
        if (chain.len as usize).is_multiple_of(STRIDE) {
            self.strides.insert((chain.journal, write.last), index);
        }
        self.writes.push(write);
    }

    /// Makes room for as many writes as `other` has.
    pub(super) fn reserve_like(&mut self, other: &Self) {
        self.writes.reserve(other.writes.len());
        self.links.reserve(other.links.len());
    }

    pub(super) fn recycled(self) -> Self {
        Self { writes: super::recycled(self.writes), links: super::recycled(self.links), strides: BTreeMap::new() }
    }

    /// The writes that hold `from` or later positions.
    pub(crate) fn at_positions_from(&self, from: Position) -> &[StoredWrite] {
        // Most writes have one event, so try direct indexing first. Each step of a binary search would be a CPU cache miss.
        let guess = self.writes.first().map_or(0, |first| from.0.saturating_sub(first.position.0) as usize);
        let is_right = self.writes.get(guess).is_some_and(|write| write.position == from);
        let is_before = |write: &StoredWrite| write.position.0 + u64::from(write.count) <= from.0;
        &self.writes[if is_right { guess } else { self.writes.partition_point(is_before) }..]
    }

    pub(crate) fn oldest(&self, chain: Chain) -> Option<&StoredWrite> {
        (chain.len > 0).then(|| &self.writes[chain.oldest as usize])
    }

    /// All writes of a chain, newest first. Reads none of them.
    pub(crate) fn backward(&self, chain: Chain) -> impl Iterator<Item = &StoredWrite> {
        self.back_from(chain, chain.newest)
    }

    /// The same, as indexes into all writes in position order.
    pub(crate) fn indexes_backward(&self, chain: Chain) -> impl Iterator<Item = usize> {
        self.indexes_back_from(chain, chain.newest)
    }

    /// The writes that follow a number below `to`, newest first. The first one holds `to`, if any does.
    pub(crate) fn backward_from(&self, chain: Chain, to: SequenceNumber) -> impl Iterator<Item = &StoredWrite> {
        let start = self.strides_from(chain, to).next().unwrap_or(chain.newest);
        self.back_from(chain, start).skip_while(move |write| write.previous >= to)
    }

    /// The writes that hold `from` or later numbers, oldest first.
    pub(crate) fn forward_from(&self, chain: Chain, from: SequenceNumber) -> impl Iterator<Item = &StoredWrite> {
        let ends = self.strides_from(chain, from).map(|end| (end, STRIDE)).chain([(chain.newest, chain.len as usize % STRIDE)]);
        let stride = move |(end, len)| {
            let mut writes = self.back_from(chain, end).take(len);
            std::array::from_fn::<_, STRIDE, _>(|_| writes.next()).into_iter().rev().flatten()
        };
        ends.flat_map(stride).skip_while(move |write| write.last < from)
    }

    fn strides_from(&self, chain: Chain, from: SequenceNumber) -> impl Iterator<Item = u32> {
        self.strides.range((chain.journal, from)..=(chain.journal, SequenceNumber(u64::MAX))).map(|(_, index)| *index)
    }

    fn back_from(&self, chain: Chain, start: u32) -> impl Iterator<Item = &StoredWrite> {
        self.indexes_back_from(chain, start).map(|index| &self.writes[index])
    }

    fn indexes_back_from(&self, chain: Chain, start: u32) -> impl Iterator<Item = usize> {
        let earlier = move |index: &u32| (*index != chain.oldest).then(|| self.links[*index as usize]);
        std::iter::successors((chain.len > 0).then_some(start), earlier).map(|index| index as usize)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairn_machine::{Timestamp, WriterId};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_walk_matches_a_filter_over_all_writes(steps in vec((0..2usize, 0..2u64, 1..3u32), 0..5 * STRIDE)) {
            let (mut arena, mut all) = (Arena::default(), Vec::<StoredWrite>::new());
            let mut chains = [1, 2, 3].map(|journal| Chain::new(JournalId(journal)));
            let (mut highest, mut position) = ([5; 2], Position(9));
            for (which, gap, count) in steps {
                let (journal, previous) = (chains[which].journal, SequenceNumber(highest[which]));
                highest[which] += gap + u64::from(count);
                let (first, last) = (SequenceNumber(previous.0 + gap + 1), SequenceNumber(highest[which]));
                let (timestamp, writer, body) = (Timestamp(0), WriterId::default(), Bytes::new());
                all.push(StoredWrite { journal, previous, first, last, count, position, timestamp, writer, body });
                arena.push(&mut chains[which], all[all.len() - 1].clone());
                position.0 += u64::from(count);
            }
            for chain in chains {
                let own = || all.iter().filter(|write| write.journal == chain.journal);
                prop_assert_eq!(arena.oldest(chain), own().next());
                prop_assert!(arena.backward(chain).eq(own().rev()));
                for number in (0..highest[0].max(highest[1]) + 2).map(SequenceNumber) {
                    prop_assert!(arena.forward_from(chain, number).eq(own().filter(|write| write.last >= number)));
                    prop_assert!(arena.backward_from(chain, number).eq(own().rev().filter(|write| write.previous < number)));
                }
            }
            for from in 0..=position.0 {
                let later = all.iter().filter(|write| write.position.0 + u64::from(write.count) > from);
                prop_assert!(arena.at_positions_from(Position(from)).iter().eq(later));
            }
        }
    }
}
