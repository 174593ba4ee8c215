//! Carries out a plan: sends each shard's writes in batches, between the deletions that precede and follow them.
//!
//! Invariant: a shard has at most one batch in flight, which is cheap enough to become one Raft entry. Every attempt sends the
//! whole batch, so a write is never stored before an earlier one, even by a late attempt.

use std::cell::RefCell;
use std::collections::HashSet;
use std::iter::Peekable;

use anyhow::Context;
use cairn_client::{ImportedWrite, SourceOffsets, Write};
use cairn_machine::limits::PIPELINE_MESSAGE_REQUESTS_MAX;
use cairn_machine::{DeleteMarks, PersistenceId, Position, Refusal, Slice, WriteOutcome};
use futures::{StreamExt, TryStreamExt, stream};

use super::delete::Deleter;
use super::plan::{Plan, PlannedWrite};
use super::{InputDeletion, InputWrite, Run, key_of};

/// A costlier request could be overtaken, so it is sent alone. See [`cairn_client::Cairn::write_batch`].
const REQUEST_COST_MAX: usize = 16 * 1024;
/// A costlier batch could be split over Raft entries, of which the first may fail and the second succeed.
const BATCH_COST_MAX: usize = 256 * 1024;
/// The encoded writer id, source, epoch, expected number, marks and lengths of a request.
const REQUEST_HEADER_BYTES_MAX: usize = 150;
/// The encoded numbers, lengths and source offset of an atomic write.
const WRITE_HEADER_BYTES_MAX: usize = 42;

/// An upper bound of what an atomic write adds to the cost that a node assigns to its request.
fn cost_of(write: &InputWrite) -> usize {
    let tags: usize = write.events.iter().map(|event| event.tags.len()).sum();
    WRITE_HEADER_BYTES_MAX + write.bytes + 240 + 16 * write.events.len() + 10 * write.skipped.len() + 192 * tags
}

/// Requests that are sent together.
#[derive(Default)]
struct Batch {
    requests: Vec<ImportedWrite>,
    /// For each atomic write, the number of events that it imports.
    counts: Vec<u64>,
}

pub(super) struct Store<'a> {
    run: &'a Run<'a>,
    deleter: Deleter<'a>,
    /// The journals with a rejected write.
    lost: RefCell<HashSet<u128>>,
}

impl<'a> Store<'a> {
    pub(super) fn new(run: &'a Run<'a>) -> Self {
        Self { run, deleter: Deleter::new(run), lost: RefCell::default() }
    }

    pub(super) async fn store(&self, plan: Plan) -> anyhow::Result<()> {
        let in_flight_max = self.run.settings.requests_in_flight_max;
        let is_wanted = |deletion: &InputDeletion| !self.is_lost(&deletion.persistence_id);
        self.deleter.delete_all(plan.deletions_before.into_iter().filter(is_wanted)).await?;
        let mut by_shard = Vec::from_iter((0..self.run.shards).map(|_| Vec::new()));
        for write in plan.writes {
            if self.is_lost(&write.input.persistence_id) {
                self.run.totals.borrow_mut().skipped_for_other_writer += write.imported_events();
            } else if self.run.settings.is_dry_run {
                self.run.totals.borrow_mut().stored += write.imported_events();
            } else {
                by_shard[usize::from(Slice::of(&write.input.persistence_id).shard(self.run.shards).0)].push(write);
            }
        }
        by_shard.retain(|writes| !writes.is_empty());
        let requests_max = (in_flight_max / by_shard.len().max(1)).clamp(1, PIPELINE_MESSAGE_REQUESTS_MAX);
        let shards = stream::iter(by_shard).map(Ok);
        shards.try_for_each_concurrent(in_flight_max, |writes| self.store_shard(writes, requests_max)).await?;
        self.deleter.delete_all(plan.deletions.into_iter().filter(is_wanted)).await
    }

    fn is_lost(&self, persistence_id: &PersistenceId) -> bool {
        let lost = self.lost.borrow();
        !lost.is_empty() && lost.contains(&key_of(persistence_id))
    }

    async fn store_shard(&self, writes: Vec<PlannedWrite>, requests_max: usize) -> anyhow::Result<()> {
        let (mut writes, mut last_position) = (writes.into_iter().peekable(), Position(0));
        while writes.peek().is_some() {
            let Batch { requests, counts } = self.take_batch(&mut writes, requests_max);
            requests.iter().for_each(|request| self.run.observer.sent(&request.write));
            let replies = self.run.cairn.import_batch(&requests).await;
            let replies = replies.with_context(|| format!("write {:?}", requests[0].write.persistence_id))?;
            let mut counts = counts.into_iter();
            for (ImportedWrite { write, .. }, reply) in requests.iter().zip(&replies) {
                self.run.observer.acknowledged(write, reply);
                for ((outcome, sent), count) in reply.outcomes.iter().zip(&write.atomic_writes).zip(&mut counts) {
                    if let WriteOutcome::Stored { position, .. } = *outcome {
                        let totals = &mut *self.run.totals.borrow_mut();
                        totals.stored += count;
                        totals.out_of_order += u64::from(std::mem::replace(&mut last_position, position) > position);
                        continue;
                    }
                    // A placeholder of this batch removed the write, so the retry of the batch did not recognize it.
                    let removes = |other: &ImportedWrite| {
                        sent[0].sequence_number <= other.marks.removed_to && other.write.persistence_id == write.persistence_id
                    };
                    if *outcome == WriteOutcome::Refused(Refusal::Forgotten) && requests.iter().any(removes) {
                        self.run.totals.borrow_mut().stored += count;
                        continue;
                    }
                    self.run.totals.borrow_mut().skipped_for_other_writer += count;
                    if self.lost.borrow_mut().insert(key_of(&write.persistence_id)) {
                        let why = "another writer used the journal during the import; stop it, and import again";
                        self.run.report_incomplete(&write.persistence_id, why);
                    }
                }
            }
        }
        Ok(())
    }

    /// Takes at least one write. Adjacent writes of one journal share a request.
    fn take_batch(&self, writes: &mut Peekable<impl Iterator<Item = PlannedWrite>>, requests_max: usize) -> Batch {
        let settings = self.run.settings;
        let (mut batch, mut batch_cost, mut request_cost) = (Batch::default(), 0, 0);
        while let Some(PlannedWrite { input, .. }) = writes.peek() {
            // A request that is alone in its batch overtakes nothing.
            let request_cost_max = if batch.requests.len() == 1 { BATCH_COST_MAX } else { REQUEST_COST_MAX };
            let mut cost = cost_of(input);
            let source = settings.source.as_ref().zip(input.source_offset);
            let extends = batch.requests.last().is_some_and(|ImportedWrite { write, marks, source: offsets, .. }| {
                write.persistence_id == input.persistence_id
                    && offsets.is_some() == source.is_some()
                    && marks.skipped.0 == 0
                    && write.atomic_writes.len() < settings.writes_per_request_max
                    && request_cost + cost <= request_cost_max
            });
            cost += if extends { 0 } else { REQUEST_HEADER_BYTES_MAX + input.persistence_id.as_bytes().len() };
            let has_room = batch.requests.len() < requests_max && cost.max(request_cost) <= REQUEST_COST_MAX;
            if !batch.requests.is_empty() && (batch_cost + cost > BATCH_COST_MAX || !(extends || has_room)) {
                break;
            }
            let planned = writes.next().expect("it was peeked");
            batch.counts.push(planned.imported_events());
            let PlannedWrite { input: InputWrite { persistence_id, events, origins, .. }, after, epoch, marks } = planned;
            if !extends {
                let write = Write {
                    persistence_id,
                    writer: settings.writer.clone(),
                    epoch,
                    after: Some(after),
                    atomic_writes: Vec::new(),
                };
                batch.requests.push(ImportedWrite { write, origins: Vec::new(), marks: DeleteMarks::default(), source: None });
                request_cost = 0;
            }
            let request = batch.requests.last_mut().expect("it was found or added");
            request.write.atomic_writes.push(events);
            request.marks.deleted_to = request.marks.deleted_to.max(marks.deleted_to);
            request.marks.removed_to = request.marks.removed_to.max(marks.removed_to);
            request.marks.skipped = marks.skipped;
            request.marks.skipped_events.extend(marks.skipped_events);
            if let Some((source, offset)) = source {
                let new = || SourceOffsets { source: source.clone(), offsets: Vec::new() };
                request.source.get_or_insert_with(new).offsets.push(offset);
            }
            if settings.stores_origins {
                request.origins.extend(origins);
            }
            (batch_cost, request_cost) = (batch_cost + cost, request_cost + cost);
        }
        batch
    }
}
