//! G7: which atomic writes a coordinator may blame, by what the members have seen.

use std::collections::{BTreeMap, BTreeSet};

use super::Batch;

#[derive(Debug, Default)]
pub(super) struct Blame {
    /// By their first epochs.
    coordinators: BTreeMap<u64, Coordinator>,
    /// By id and first sequence number.
    writes: BTreeMap<(String, u64), Write>,
}

#[derive(Debug, Default)]
struct Coordinator {
    newest_batch: u64,
    /// The older batches that no member has seen. A lost connection makes such a batch fail.
    unseen: BTreeSet<u64>,
    /// The newest batch that each member has acknowledged.
    successes: BTreeMap<u64, u64>,
}

#[derive(Debug, Default)]
struct Write {
    /// The newest coordinator and its newest batch when the write was stored.
    stored_after: (u64, u64),
    /// The first batch of each coordinator in which a member has seen it.
    first_batches: BTreeMap<u64, u64>,
    is_first_failure_forgotten: bool,
    is_to_blame: bool,
}

impl Blame {
    pub(super) fn stored(&mut self, id: &str, write_first: u64) {
        let stored_after = self.coordinators.last_key_value().map_or((0, 0), |(epoch, newest)| (*epoch, newest.newest_batch));
        self.write(id, write_first).stored_after = stored_after;
    }

    pub(super) fn delivered(&mut self, coordinator: u64, batch: &Batch) {
        let Coordinator { newest_batch, unseen, .. } = self.coordinators.entry(coordinator).or_default();
        unseen.extend(*newest_batch + 1..batch.id);
        unseen.remove(&batch.id);
        *newest_batch = batch.id.max(*newest_batch);
        for (id, events) in &batch.journals {
            for event in events {
                let first = self.write(id, event.write_first).first_batches.entry(coordinator).or_insert(batch.id);
                *first = batch.id.min(*first);
            }
        }
    }

    pub(super) fn answered(&mut self, coordinator: u64, member: u64, batch: &Batch, is_ack: bool) {
        let Coordinator { unseen, successes, .. } = self.coordinators.entry(coordinator).or_default();
        let success = successes.entry(member).or_default();
        if is_ack {
            *success = batch.id.max(*success);
        } else if let [(id, events)] = &batch.journals[..]
            && let Some(last) = events.last().filter(|last| last.write_first == events[0].write_first)
            && let Some(write) = self.writes.get_mut(&(id.clone(), last.write_first))
        {
            let stored_after = if write.stored_after.0 == coordinator { write.stored_after.1 } else { 0 };
            // It cannot have failed in an earlier batch.
            let first = unseen.range(stored_after..).next().into_iter().chain(write.first_batches.get(&coordinator)).min();
            write.is_to_blame |= *success > first.copied().filter(|_| !write.is_first_failure_forgotten).unwrap_or(0);
        }
    }

    /// From now on, any success of a member makes its failure count against the write.
    pub(super) fn forget_first_failure(&mut self, id: &str, write_first: u64) {
        self.write(id, write_first).is_first_failure_forgotten = true;
    }

    pub(super) fn is_to_blame(&mut self, id: &str, write_first: u64) -> bool {
        self.write(id, write_first).is_to_blame
    }

    fn write(&mut self, id: &str, write_first: u64) -> &mut Write {
        self.writes.entry((id.to_owned(), write_first)).or_default()
    }
}
