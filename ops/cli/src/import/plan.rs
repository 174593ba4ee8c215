//! Decides what a window of the input needs: reads the heads of its journals, and compares the events that the cluster has.
//!
//! A write that was rejected and sent again would come after the later writes of other journals. So every planned write has the
//! epoch and the preceding number with which it will be stored, unless another writer interferes.

use std::collections::{HashMap, HashSet, VecDeque};

use anyhow::Context;
use cairn_client::{Error, HighestReply};
use cairn_machine::{DeleteMarks, Event, Origin, PersistenceId, Position, SequenceNumber, Slice, WriterEpoch};
use futures::{StreamExt, TryStreamExt, stream};

use super::{Imported, Input, InputDeletion, InputWrite, Run, difference, key_of};

/// Concurrent comparisons. Each may buffer a page of events.
const COMPARISONS_MAX: usize = 128;
/// From this many journals, those that the cluster can describe again are forgotten.
const JOURNALS_KEPT: usize = 100_000;
/// A window this many before the current one is stored: one waits, and one is being stored.
const WINDOWS_IN_FLIGHT: u32 = 3;

/// What to do for one window, in this order.
#[derive(Default)]
pub(super) struct Plan {
    /// What the marks of the writes would delete of the events that the cluster had.
    pub deletions_before: Vec<InputDeletion>,
    pub writes: Vec<PlannedWrite>,
    /// What the marks of the writes leave to delete.
    pub deletions: Vec<InputDeletion>,
}

pub(super) struct PlannedWrite {
    pub input: InputWrite,
    pub after: SequenceNumber,
    /// `None` takes the journal over. `after` alone would not make a write depend on the previous one: another writer may have
    /// stored that number.
    pub epoch: Option<WriterEpoch>,
    /// What is deleted in the same step.
    pub marks: DeleteMarks,
}

impl PlannedWrite {
    /// The number of its events that come from the input. A placeholder is removed or skipped although the input does not say so.
    pub fn imported_events(&self) -> u64 {
        let is_placeholder = self.marks.removed_to.max(self.marks.skipped).0 > 0 && self.input.skipped.is_empty();
        if is_placeholder { 0 } else { self.input.events.len() as u64 }
    }
}

/// What the import knows about one journal.
struct Journal {
    /// The cluster's highest sequence number, with the planned writes.
    highest: SequenceNumber,
    /// The last number of the input that is planned, or that matched the cluster.
    reached: SequenceNumber,
    epoch: WriterEpoch,
    /// The last window that used it.
    window: u32,
    is_held: bool,
    /// Whether the cluster may have events that this run did not store.
    had_events: bool,
    is_reported: bool,
    left_alone: Option<Conflict>,
}

#[derive(Clone, Copy)]
enum Conflict {
    DifferentEvent,
    OtherHistory,
}

impl Conflict {
    fn counter(self, totals: &mut Imported) -> &mut u64 {
        match self {
            Self::DifferentEvent => &mut totals.skipped_for_different_event,
            Self::OtherHistory => &mut totals.skipped_for_other_history,
        }
    }
}

/// What the cluster has at the number of an event of the input.
enum Found {
    Same { position: Position, is_deleted: bool, is_skipped: bool },
    Removed,
    Different(&'static str),
}

pub(super) struct Planner<'a> {
    run: &'a Run<'a>,
    journals: HashMap<u128, Journal>,
    journals_max: usize,
    window: u32,
    /// For each shard, the position of the input's last event so far. That of a planned event is above all others.
    positions: Vec<Position>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(run: &'a Run<'a>) -> Self {
        let positions = vec![Position(0); run.shards.into()];
        Self { run, journals: HashMap::new(), journals_max: JOURNALS_KEPT, window: 0, positions }
    }

    pub(super) async fn plan(&mut self, inputs: Vec<Input>) -> anyhow::Result<Plan> {
        self.window += 1;
        self.forget_journals();
        let heads = self.read_heads(&inputs).await.context("read the journals")?;
        let mut found = self.compare_all(&inputs).await.context("compare the stored events")?;
        let (mut plan, mut hidden) = (Plan::default(), HashMap::new());
        for input in inputs {
            match input {
                Input::Write(write) => {
                    let (id, deleted_to) = (write.persistence_id.clone(), write.deleted_to);
                    if self.plan_write(write, found.get_mut(&id), &mut plan) {
                        hidden.insert(id, deleted_to);
                    }
                }
                Input::Deletion(deletion) => {
                    let head = &heads[&deletion.persistence_id];
                    let journal = self.journals.get_mut(&key_of(&deletion.persistence_id)).expect("its head was read");
                    if journal.highest < deletion.highest {
                        let InputDeletion { persistence_id, deleted_to, removed_to, highest } = deletion;
                        if journal.check_continues(self.run, &persistence_id).is_none() {
                            let marks = DeleteMarks { deleted_to, removed_to, skipped: highest, ..DeleteMarks::default() };
                            plan.writes.push(journal.append(placeholder(persistence_id, highest)?, marks));
                        }
                    } else if head.deleted_to < deletion.deleted_to || head.removed_to < deletion.removed_to {
                        self.plan_deletion(deletion, &mut plan)?;
                    } else if head.removed_to >= deletion.deleted_to || journal.reached.0 > 0 {
                        // An interrupted run may have emptied the journal, which later events of the input continue.
                        journal.reached = journal.reached.max(deletion.deleted_to).max(deletion.highest);
                    }
                }
            }
        }
        let logically = |(persistence_id, deleted_to)| InputDeletion::new(persistence_id, deleted_to, SequenceNumber(0));
        plan.deletions.extend(hidden.into_iter().map(logically));
        plan.deletions.retain(|deletion| self.journals[&key_of(&deletion.persistence_id)].left_alone.is_none());
        plan.deletions_before = self.deletions_before(&plan.writes);
        Ok(plan)
    }

    fn deletions_before(&self, writes: &[PlannedWrite]) -> Vec<InputDeletion> {
        let (mut deletions, mut highest_before) = (Vec::new(), HashMap::new());
        for PlannedWrite { input: InputWrite { persistence_id: id, .. }, after, marks, .. } in writes {
            if self.journals[&key_of(id)].had_events {
                let highest = *highest_before.entry(id).or_insert(*after);
                let [deleted_to, removed_to] = [marks.deleted_to, marks.removed_to].map(|to| to.min(highest));
                deletions.extend((deleted_to.0 > 0).then(|| InputDeletion::new(id.clone(), deleted_to, removed_to)));
            }
        }
        deletions
    }

    /// A head tells whether this import holds its journal, but not how far the journal was compared, nor what a dry run did.
    fn forget_journals(&mut self) {
        if self.journals.len() >= self.journals_max && !self.run.settings.is_dry_run {
            let (appends, window) = (self.run.settings.appends, self.window);
            self.journals.retain(|_, journal| {
                journal.is_reported || journal.window + WINDOWS_IN_FLIGHT >= window || !(journal.is_held || appends)
            });
            self.journals_max = JOURNALS_KEPT.max(2 * self.journals.len());
        }
    }

    /// Reads the heads of the new journals, which it records, and of those with a deletion.
    async fn read_heads(&mut self, inputs: &[Input]) -> Result<HashMap<PersistenceId, HighestReply>, Error> {
        let mut wanted = HashSet::new();
        for input in inputs {
            let known = self.journals.get_mut(&key_of(input.persistence_id())).map(|journal| journal.window = self.window);
            if known.is_none() || matches!(input, Input::Deletion(_)) {
                wanted.insert(input.persistence_id());
            }
        }
        let cairn = self.run.cairn;
        let read = |id: &PersistenceId| {
            let id = id.clone();
            async move { Ok::<_, Error>((id.clone(), cairn.journal_of(id).highest().await?)) }
        };
        let reads = stream::iter(wanted).map(read).buffer_unordered(self.run.settings.requests_in_flight_max);
        let heads: HashMap<_, _> = reads.try_collect().await?;
        for (id, head) in &heads {
            let is_held = head.writer == self.run.settings.writer;
            self.journals.entry(key_of(id)).or_insert(Journal {
                highest: head.highest,
                reached: SequenceNumber(0),
                epoch: head.epoch,
                window: self.window,
                is_held,
                had_events: head.highest > head.removed_to,
                is_reported: false,
                left_alone: None,
            });
        }
        Ok(heads)
    }

    /// For each journal, what the cluster has for its events up to the highest sequence number.
    async fn compare_all(&self, inputs: &[Input]) -> Result<HashMap<PersistenceId, VecDeque<Found>>, Error> {
        let mut existing = HashMap::<_, Vec<_>>::new();
        for input in inputs {
            let Input::Write(write) = input else { continue };
            let journal = &self.journals[&key_of(&write.persistence_id)];
            if journal.left_alone.is_none() && write.first() <= journal.highest {
                let events =
                    write.events.iter().zip(&write.origins).filter(|(event, _)| event.sequence_number <= journal.highest);
                existing.entry(&write.persistence_id).or_default().extend(events);
            }
        }
        let compared =
            stream::iter(&existing).map(|(id, events)| async move { Ok(((*id).clone(), self.compare(id, events).await?)) });
        compared.buffer_unordered(COMPARISONS_MAX).try_collect().await
    }

    async fn compare(&self, id: &PersistenceId, events: &[(&Event, &Origin)]) -> Result<VecDeque<Found>, Error> {
        let numbers = events[0].0.sequence_number.0..=events[events.len() - 1].0.sequence_number.0;
        let mut replay = self.run.cairn.journal_of(id.clone()).replay(numbers).include_deleted().include_skipped().start();
        let (mut found, mut next) = (Vec::with_capacity(events.len()), replay.next().await?);
        for (event, origin) in events {
            while next.as_ref().is_some_and(|stored| stored.event.sequence_number < event.sequence_number) {
                next = replay.next().await?;
            }
            let origin = if self.run.settings.stores_origins { origin } else { &Origin::default() };
            found.push(next.as_ref().filter(|stored| stored.event.sequence_number == event.sequence_number).map(|stored| {
                let same =
                    Found::Same { position: stored.position, is_deleted: stored.deleted, is_skipped: stored.repair.skipped };
                difference(stored, event, origin).map_or(same, Found::Different)
            }));
        }
        while next.is_some() {
            next = replay.next().await?;
        }
        let deleted_to = replay.end().map_or(SequenceNumber(0), |end| end.deleted_to);
        let absent = |event: &Event| match event.sequence_number <= deleted_to {
            true => Found::Removed,
            false => Found::Different("the cluster has later events, but none"),
        };
        Ok(found.into_iter().zip(events).map(|(found, (event, _))| found.unwrap_or_else(|| absent(event))).collect())
    }

    /// Counts the events that the cluster has, and plans the others. Returns whether any of the former must be deleted.
    fn plan_write(&mut self, mut write: InputWrite, mut found: Option<&mut VecDeque<Found>>, plan: &mut Plan) -> bool {
        let (run, id) = (self.run, &write.persistence_id);
        let journal = self.journals.get_mut(&key_of(id)).expect("its head was read");
        let last_position = &mut self.positions[usize::from(Slice::of(id).shard(run.shards).0)];
        let (mut existing, mut needs_deletion) = (0, false);
        while journal.left_alone.is_none()
            && let Some(number) = write.events.get(existing).map(|event| event.sequence_number)
            && number <= journal.highest
        {
            let out_of_sequence = Found::Different("the input has later events before the one");
            let should_be_skipped = write.skipped.binary_search(&number).is_ok();
            let found = match found.as_mut().and_then(|found| found.pop_front()).unwrap_or(out_of_sequence) {
                // Only `journal skip` may hide an event that readers have seen.
                Found::Same { is_skipped: false, .. } if should_be_skipped => Found::Different("only the input skips the event"),
                found => found,
            };
            match found {
                Found::Same { position, is_deleted, is_skipped } => {
                    let (should_be_deleted, totals) = (number <= write.deleted_to, &mut *run.totals.borrow_mut());
                    *if is_deleted && !should_be_deleted || is_skipped && !should_be_skipped {
                        &mut totals.skipped_as_deleted
                    } else {
                        &mut totals.already_present
                    } += 1;
                    totals.out_of_order += u64::from(std::mem::replace(last_position, position) > position);
                    needs_deletion |= should_be_deleted && !is_deleted;
                    journal.reached = number;
                }
                Found::Removed => {
                    run.totals.borrow_mut().skipped_as_permanently_deleted += 1;
                    journal.report(
                        run,
                        id,
                        &format!("event {number} is permanently deleted in the cluster, and cannot be compared"),
                    );
                }
                Found::Different(how) => {
                    journal.left_alone = Some(Conflict::DifferentEvent);
                    journal.report(run, id, &format!("{how} at sequence number {number}, so the journal is left alone"));
                    break;
                }
            }
            existing += 1;
        }
        // A file that was cut may have left the start of an atomic write.
        write.events.drain(..existing);
        write.origins.drain(..existing);
        if write.events.is_empty() {
            return needs_deletion;
        }
        if let Some(conflict) = journal.check_continues(run, &write.persistence_id) {
            *conflict.counter(&mut run.totals.borrow_mut()) += write.events.len() as u64;
            return false;
        }
        *last_position = Position(u64::MAX);
        let later = run.settings.deleted_later.get(&key_of(&write.persistence_id)).copied().unwrap_or_default();
        let deleted_to =
            Some(write.deleted_to.max(later).min(write.last())).filter(|to| *to >= write.first()).unwrap_or_default();
        let mut marks = DeleteMarks { deleted_to, ..DeleteMarks::default() };
        match write.skipped[write.skipped.partition_point(|number| *number < write.first())..] {
            // This form works before an upgrade is finished.
            [only] if only == write.last() => marks.skipped = only,
            ref skipped => marks.skipped_events = skipped.to_vec(),
        }
        plan.writes.push(journal.append(write, marks));
        needs_deletion
    }

    /// Plans a deletion that the cluster lacks. It must cover no event that the input has not vouched for.
    fn plan_deletion(&mut self, deletion: InputDeletion, plan: &mut Plan) -> anyhow::Result<()> {
        let (id, to) = (&deletion.persistence_id, deletion.deleted_to);
        let journal = self.journals.get_mut(&key_of(id)).expect("its head was read");
        if journal.reached < to && journal.check_continues(self.run, id).is_none() && journal.highest < to {
            // Removing the placeholder would also remove the events that the input deletes only logically.
            let keeps_events = journal.highest > deletion.removed_to;
            let (removed_to, skipped) = if keeps_events { (deletion.removed_to, to) } else { (to, SequenceNumber(0)) };
            let marks = DeleteMarks { deleted_to: to, removed_to, skipped, ..DeleteMarks::default() };
            plan.writes.push(journal.append(placeholder(deletion.persistence_id, to)?, marks));
        } else {
            plan.deletions.push(deletion);
        }
        Ok(())
    }
}

/// Only an event can raise the highest sequence number.
fn placeholder(id: PersistenceId, sequence_number: SequenceNumber) -> anyhow::Result<InputWrite> {
    Ok(InputWrite::new(id, vec![Event { sequence_number, ..Event::default() }], vec![Origin::default()])?)
}

impl Journal {
    fn report(&mut self, run: &Run<'_>, id: &PersistenceId, why: &str) {
        if !std::mem::replace(&mut self.is_reported, true) {
            run.report_incomplete(id, why);
        }
    }

    /// Leaves the journal alone unless the input continues its history. Returns why it is left alone.
    fn check_continues(&mut self, run: &Run<'_>, id: &PersistenceId) -> Option<Conflict> {
        if self.left_alone.is_none() && self.reached != self.highest && !self.is_held && !run.settings.appends {
            self.left_alone = Some(Conflict::OtherHistory);
            let why = format!(
                "the cluster has events up to {} that are not in the input, so the journal is left alone; if the input continues \
                 them, pass --append to `cairn journal import`",
                self.highest
            );
            self.report(run, id, &why);
        }
        self.left_alone
    }

    fn append(&mut self, input: InputWrite, marks: DeleteMarks) -> PlannedWrite {
        let (after, epoch) = (self.highest, self.is_held.then_some(self.epoch));
        if !self.is_held {
            (self.is_held, self.epoch) = (true, WriterEpoch(self.epoch.0 + 1));
        }
        (self.highest, self.reached) = (input.last(), input.last());
        PlannedWrite { input, after, epoch, marks }
    }
}

#[cfg(test)]
mod tests {
    use cairn_client::memory::MemoryCairn;
    use indicatif::ProgressBar;

    use super::*;
    use crate::import::ImportSettings;

    #[tokio::test]
    async fn entries_are_small_and_stored_journals_are_forgotten() {
        let (cairn, settings, observer) = (MemoryCairn::new().client(), ImportSettings::new(), ProgressBar::hidden());
        let run =
            Run { cairn: &cairn, shards: 4, settings: &settings, observer: &observer, totals: std::cell::RefCell::default() };
        let mut planner = Planner::new(&run);
        for journal in 0..50 {
            let id = PersistenceId::new(format!("{journal:01000}")).expect("a valid id");
            let event = Event { sequence_number: SequenceNumber(1), ..Event::default() };
            let write = InputWrite::new(id, vec![event], vec![Origin::default()]).expect("is valid");
            planner.journals_max = 0;
            assert_eq!(planner.plan(vec![Input::Write(write)]).await.expect("is planned").writes.len(), 1);
        }
        assert_eq!(planner.journals.len(), WINDOWS_IN_FLIGHT as usize + 1);
        assert!(size_of::<(u128, Journal)>() <= 48);
    }
}
