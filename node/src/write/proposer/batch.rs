//! Selects the waiting commands of the next batch.

use std::collections::{BTreeSet, VecDeque};

use cairn_machine::limits::{BATCH_BYTES_MAX, BATCH_BYTES_TARGET, BATCH_COMMANDS_MAX, IMPORT_BYTES_MAX};
use cairn_machine::{Command, PersistenceId};

use super::cost::Class;
use super::flush_pacer::FlushPacer;
use super::{Part, Queued, Submission};

/// The budget that small commands have even after medium ones have used up the common one.
const SMALL_RESERVE: usize = BATCH_BYTES_TARGET / 4;

const _: () = assert!(IMPORT_BYTES_MAX + BATCH_BYTES_TARGET + SMALL_RESERVE < BATCH_BYTES_MAX);

/// A batch under construction.
pub(super) struct BatchBuilder<'a> {
    pacer: &'a mut FlushPacer,
    /// The pacer's decision. It is not asked for a batch of small commands.
    allows_costly: Option<bool>,
    commands: Vec<Command>,
    parts: Vec<Part>,
    /// The cost of the commands taken, by class.
    small: usize,
    medium: usize,
    large: usize,
    /// Journals with a command that did not fit. Their later commands must wait too.
    deferred: BTreeSet<PersistenceId>,
    is_full: bool,
}

impl<'a> BatchBuilder<'a> {
    pub(super) fn new(pacer: &'a mut FlushPacer) -> Self {
        let (commands, parts, deferred) = Default::default();
        Self { pacer, allows_costly: None, commands, parts, small: 0, medium: 0, large: 0, deferred, is_full: false }
    }

    /// Takes as many waiting commands of `term` as fit. The rest keep their order. Returns the commands, their callers, and the
    /// cost of the medium and large ones.
    pub(super) fn build(mut self, waiting: &mut VecDeque<Submission<Queued>>, term: u64) -> (Vec<Command>, Vec<Part>, usize) {
        let queued = waiting.iter().take(BATCH_COMMANDS_MAX).map(|submission| submission.items.len());
        self.commands.reserve_exact(queued.sum::<usize>().min(BATCH_COMMANDS_MAX));
        let mut left = Vec::new();
        while !self.is_full
            && waiting.front().is_some_and(|first| first.permits.pending_proposal.term() == term)
            && let Some(mut submission) = waiting.pop_front()
        {
            self.is_full = self.would_split(&submission);
            self.take(&mut submission);
            if !submission.items.is_empty() {
                left.push(submission);
            }
        }
        left.into_iter().rev().for_each(|submission| waiting.push_front(submission));
        (self.commands, self.parts, self.medium + self.large)
    }

    /// Whether a submission that must stay whole does not fit. It fits in the next batch that has no other small commands.
    fn would_split(&self, submission: &Submission<Queued>) -> bool {
        let (count, mut cost) = (submission.items.len(), 0);
        let must_stay_whole = count <= BATCH_COMMANDS_MAX
            && submission.items.iter().all(|queued| {
                cost += queued.cost;
                Class::of(queued.cost) == Class::Small && cost <= SMALL_RESERVE
            });
        must_stay_whole && (self.commands.len() + count > BATCH_COMMANDS_MAX || self.used_for_small() + cost > BATCH_BYTES_TARGET)
    }

    /// The part of the budget that is no longer available to small commands.
    fn used_for_small(&self) -> usize {
        self.small + self.medium.min(BATCH_BYTES_TARGET - SMALL_RESERVE)
    }

    fn take(&mut self, submission: &mut Submission<Queued>) {
        let mut tickets = Vec::with_capacity(submission.items.len().min(BATCH_COMMANDS_MAX - self.commands.len()));
        let (mut bytes, mut left) = (0, Vec::new());
        while !self.is_full
            && let Some(queued) = submission.items.pop_front()
        {
            if self.try_reserve(queued.item.command.persistence_id(), queued.cost) {
                bytes += queued.item.bytes;
                tickets.push(queued.item.ticket);
                self.commands.push(queued.item.command);
            } else {
                left.push(queued);
            }
        }
        left.into_iter().rev().for_each(|queued| submission.items.push_front(queued));
        if !tickets.is_empty() {
            self.parts.push(submission.part(tickets, bytes));
        }
    }

    /// Reserves space for the next command. Returns false if it must wait.
    fn try_reserve(&mut self, journal: &PersistenceId, cost: usize) -> bool {
        if !self.deferred.is_empty() && self.deferred.contains(journal) {
            return false;
        }
        let class = Class::of(cost);
        let (used, of_class) = match class {
            Class::Small => (self.used_for_small(), &mut self.small),
            Class::Medium => (self.small + self.medium, &mut self.medium),
            Class::Large => (self.large, &mut self.large),
        };
        let fits = used == 0 || used + cost <= BATCH_BYTES_TARGET;
        if fits && (class == Class::Small || *self.allows_costly.get_or_insert_with(|| self.pacer.allows_costly())) {
            *of_class += cost;
            self.is_full = self.commands.len() + 1 == BATCH_COMMANDS_MAX;
            return true;
        }
        if class == Class::Small {
            self.is_full = true;
        } else {
            self.deferred.insert(journal.clone());
        }
        false
    }
}
