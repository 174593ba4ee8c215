//! Giving back what permanent deletions removed: chunks wholly below the removal, and the tags of their events, in bounded steps
//! behind the flushes.
//!
//! A removal is a row that the flush writes together with the head that says so; it goes with the last chunk. So a restart goes
//! on where it was, and nothing that the head still shows is ever touched.

use std::collections::BTreeMap;

use bytes::Bytes;
use cairn_machine::{JournalId, SequenceNumber};

use super::error::TablesError;
use super::joining::Joining;
use crate::engine::{Scan, Table};
use crate::keys::chunk::ChunkKey;
use crate::keys::{chunk, removal, tag};
use crate::memtable::Removal;

/// Journals whose removed chunks are still there.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiting: BTreeMap<JournalId, Removal>,
    /// Where the next step begins.
    turn: JournalId,
    /// Rows removed since the engine last gave space back.
    pub(crate) rows_removed: u64,
    /// What comes when no journal waits.
    pub(crate) joining: Joining,
}

impl Queue {
    pub(crate) fn new(waiting: BTreeMap<JournalId, SequenceNumber>, rows_removed: u64, joining: Joining) -> Self {
        let waiting = waiting.into_iter().map(|(journal, to)| (journal, Removal { after: SequenceNumber(0), to })).collect();
        Self { waiting, turn: JournalId(0), rows_removed, joining }
    }

    pub(crate) fn add(&mut self, removals: Vec<(JournalId, Removal)>) {
        for (journal, removal) in removals {
            self.waiting.entry(journal).or_insert(removal).to = removal.to;
        }
    }

    pub(crate) fn journals(&self) -> usize {
        self.waiting.len()
    }

    /// The next journals to work on, a bounded number: in turn, so that none waits for ever behind those that remove all the time.
    pub(crate) fn next(&self, journals_max: usize) -> Vec<(JournalId, Removal)> {
        let in_turn = self.waiting.range(self.turn..).chain(self.waiting.range(..self.turn));
        in_turn.take(journals_max).map(|(journal, removal)| (*journal, *removal)).collect()
    }

    pub(crate) fn done(&mut self, step: &Step) {
        for journal in &step.finished {
            self.waiting.remove(journal);
            self.turn = JournalId(journal.0 + 1);
        }
        if let Some((journal, gone_to)) = step.begun {
            self.waiting.entry(journal).and_modify(|removal| removal.after = gone_to);
            self.turn = JournalId(journal.0 + 1);
        }
        self.rows_removed += step.rows_removed;
    }
}

/// What one step did.
#[derive(Debug, Default)]
pub(crate) struct Step {
    finished: Vec<JournalId>,
    /// The journal that it did not finish, and how far it came.
    begun: Option<(JournalId, SequenceNumber)>,
    rows_removed: u64,
}

/// Removes rows of these journals, chunks with their tags, until there are `rows_max` of them: a chunk goes whole, so that many tags
/// of one may come on top, and a journal that is not finished is for the next step. Blocks.
pub(crate) fn step(table: &dyn Table, removals: Vec<(JournalId, Removal)>, rows_max: usize) -> Result<Step, TablesError> {
    let mut step = Step::default();
    let mut rows: BTreeMap<Bytes, Option<Bytes>> = BTreeMap::new();
    for (journal, Removal { after, to }) in removals {
        let left = rows_max.saturating_sub(rows.len());
        if left == 0 {
            break;
        }
        // A scan from the journal's beginning would pass by each chunk again that is gone.
        let (start, end) = (chunk::from(journal, after), chunk::wholly_up_to(journal, to));
        let keys = table.scan_keys(Scan::ascending(&start, &end, left, usize::MAX))?;
        let mut is_finished = keys.len() < left;
        for key in keys {
            if rows.len() >= rows_max {
                is_finished = false;
                break;
            }
            let ChunkKey { last, has_tags, .. } = chunk::decode_key(&key)?;
            if has_tags {
                remove_tags(table, &key, &mut rows)?;
            }
            step.begun = Some((journal, last));
            rows.insert(key, None);
        }
        if !is_finished {
            break;
        }
        rows.insert(removal::key(journal), None);
        step.finished.push(journal);
        step.begun = None;
    }
    // What says that a journal is to be removed is gone as soon as it came.
    step.rows_removed = (rows.len() - step.finished.len()) as u64;
    table.ingest(&mut rows.into_iter())?;
    Ok(step)
}

fn remove_tags(table: &dyn Table, key: &Bytes, rows: &mut BTreeMap<Bytes, Option<Bytes>>) -> Result<(), TablesError> {
    let Some(value) = table.get(key)? else { return Ok(()) };
    for write in chunk::decode(&value)? {
        write.visit_tags(|name, event| drop(rows.insert(tag::key(name, event.position), None)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cairn_machine::View;

    use super::*;
    use crate::keys::Family;
    use crate::tables::tests::world::{Place, World, event, id, small};

    #[tokio::test]
    async fn a_step_is_bounded_in_tags_too_and_steps_go_on_until_all_is_removed() {
        const TAGS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let mut world = World::new(Place::memory(), small(1_000_000)).await;
        for name in ["one", "two"] {
            for number in 1..=20 {
                world.write(name, &[event(number, &TAGS)]).await;
                world.flush().await;
            }
        }
        let table = world.tables().inner.table();
        let journal = |name| world.model.head(&id(name)).expect("reads").expect("was written").journal;
        let mut queue = Queue::default();
        for (after, to) in [(0, 10), (10, 20)] {
            let removal = Removal { after: SequenceNumber(after), to: SequenceNumber(to) };
            queue.add(["one", "two"].map(|name| (journal(name), removal)).into());
        }
        let mut steps = Vec::new();
        while queue.journals() > 0 {
            let removals = queue.next(10);
            steps.push(removals[0].1.after.0);
            let step = step(&*table, removals, 30).expect("removes");
            assert!(step.rows_removed <= 30 + TAGS.len() as u64, "a chunk goes whole: {step:?}");
            queue.done(&step);
        }
        assert_eq!(steps, [0, 0, 4, 4, 8, 8, 12, 12, 16, 16], "they take turns, and each goes on where it was");
        for family in [Family::Chunk, Family::Tag] {
            let (start, end) = (family.start(), family.end());
            let left = table.scan_keys(Scan::ascending(&start, &end, usize::MAX, usize::MAX));
            assert_eq!(left.expect("scans"), Vec::<Bytes>::new(), "{family:?}");
        }
    }
}
