//! Takes deleted events out of the lag of a group that is not delivering. One that delivers finds them as it goes.
//!
//! After the start and after any deletion, skip or undelete, one pass checks the buffered ids, the held ids and the backlog of each shard.

use std::collections::BTreeSet;
use std::time::Duration;

use cairn_machine::{PersistenceId, Position, SequenceNumber, Timestamp};
use tokio::time::Instant;

use super::{Found, Read, Reading};
use crate::consume::backlog::Backlog;
use crate::consume::dispatcher::Dispatcher;
use crate::consume::reader::{Count, PAGE};

/// The pause between two passes is at least this, and as long as the last one took.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The buffered ids that one step checks.
const IDS_MAX: usize = 256;

pub(super) struct Recheck {
    /// [`ShardStore::deletions`](cairn_storage::ShardStore::deletions) of each shard, as of the last complete pass.
    deletions: Vec<(u64, u64)>,
    next_at: Instant,
    pass: Option<Pass>,
}

/// What remains to be checked.
struct Pass {
    started: Instant,
    deletions: Vec<(u64, u64)>,
    ids: usize,
    held: Vec<PersistenceId>,
    shards: Vec<usize>,
    /// The new count of the last of `shards`.
    backlog: Backlog,
}

pub(super) enum Rechecked {
    /// Each id with its delete watermark.
    Buffered(Vec<(PersistenceId, SequenceNumber)>),
    Held {
        id: PersistenceId,
        from: SequenceNumber,
        events: u64,
        oldest: Option<(SequenceNumber, Timestamp)>,
        missing: BTreeSet<Position>,
        /// Whether the journal may have been undeleted.
        is_revised: bool,
    },
    Backlog(Count),
}

impl Recheck {
    pub(super) fn new(now: Instant) -> Self {
        Self { deletions: Vec::new(), next_at: now, pass: None }
    }
}

impl<'a> Reading<'a> {
    /// Begins a pass if one is due, and abandons it once the group delivers.
    pub(super) fn is_rechecking(&mut self, dispatcher: &Dispatcher) -> bool {
        let (recheck, shards, now) = (&mut self.recheck, &self.reader.core.shards, Instant::now());
        if dispatcher.is_delivering() {
            recheck.pass = None;
        } else if recheck.pass.is_none() && recheck.next_at <= now {
            let deletions = Vec::from_iter(shards.iter().map(|shard| shard.store().deletions()));
            recheck.pass = (deletions != recheck.deletions).then(|| Pass {
                started: now,
                ids: dispatcher.idle_ids(),
                held: dispatcher.buffer.holds().keys().cloned().collect(),
                shards: (0..shards.len()).filter(|shard| deletions.get(*shard) != recheck.deletions.get(*shard)).collect(),
                backlog: Backlog::default(),
                deletions,
            });
        }
        recheck.pass.is_some()
    }

    /// `None` at the end of the pass.
    pub(super) fn next_recheck(&mut self, dispatcher: &mut Dispatcher) -> Option<Read<'a>> {
        let (reader, pass) = (self.reader, self.recheck.pass.as_mut()?);
        if pass.ids > 0 {
            let ids = dispatcher.take_idle(pass.ids.min(IDS_MAX));
            pass.ids = pass.ids.saturating_sub(IDS_MAX);
            return Some(self.admitted(async move {
                let mut marks = Vec::new();
                for id in ids {
                    let deleted_to = reader.core.shard_of(&id).head(&id).await?.deleted_to;
                    marks.push((id, deleted_to));
                }
                Ok(Found::Rechecked(Rechecked::Buffered(marks)))
            }));
        }
        let buffer = &dispatcher.buffer;
        while let Some(id) = pass.held.pop() {
            let Some(hold) = buffer.holds().get(&id).filter(|hold| hold.is_on_disk() && !buffer.contains(&id)) else { continue };
            let (from, positions, known) = (hold.number, buffer.waiting_positions(hold), hold.known_events());
            if positions.is_empty() {
                continue;
            }
            let mut missing = hold.recent.clone();
            return Some(self.admitted(async move {
                let head = reader.core.shard_of(&id).head(&id).await?;
                let is_revised = head.revisions > 0;
                let is_intact = head.deleted_to < from && !is_revised;
                let (mut next, mut events, mut oldest) = (Some(from), 0, None);
                while let Some(from) = next {
                    let (page, rest) = reader.journal(&id, from, positions.clone(), PAGE).await?;
                    (next, events, oldest) =
                        (rest, events + page.len() as u64, oldest.or(page.first().map(|first| (first.number, first.timestamp))));
                    page.iter().for_each(|event| _ = missing.remove(&event.position));
                    if let Some(known) = known.filter(|_| is_intact && oldest.is_some()) {
                        (next, events, missing) = (None, known, BTreeSet::new());
                    }
                }
                Ok(Found::Rechecked(Rechecked::Held { id, from, events, oldest, missing, is_revised }))
            }));
        }
        while let Some(&shard) = pass.shards.last() {
            let (reads, after) = (&mut self.shards[shard], pass.backlog.counted_to().unwrap_or(buffer.cursor(shard)));
            let store = &reader.core.shards[shard];
            if let Some(to) = reads.backlog.counted_to().filter(|to| *to > after) {
                return Some(
                    self.admitted(async move { Ok(Found::Rechecked(Rechecked::Backlog(reader.count(store, after, to).await?))) }),
                );
            }
            self.deleted = self.deleted.saturating_add_signed(reads.backlog.replace(std::mem::take(&mut pass.backlog)));
            (reads.next_time, reads.doubtful_to) = (None, store.newest_position());
            pass.shards.pop();
        }
        let Pass { started, deletions, .. } = self.recheck.pass.take()?;
        self.recheck = Recheck { deletions, next_at: Instant::now() + started.elapsed().max(PAUSE_MIN), pass: None };
        None
    }

    pub(super) fn add_rechecked(&mut self, dispatcher: &mut Dispatcher, rechecked: Rechecked) {
        match rechecked {
            Rechecked::Buffered(marks) => {
                self.deleted += marks.into_iter().map(|(id, to)| dispatcher.put_back(id, to) as u64).sum::<u64>()
            }
            Rechecked::Held { id, from, events, oldest, missing, is_revised } => {
                let oldest = oldest.map(|(number, time)| (number, self.known_or_now(time)));
                let vanished = dispatcher.buffer.recount(&id, from, events, oldest, missing);
                // A hold that was stored without a count also has more events than it knows of.
                self.deleted = self.deleted.saturating_add_signed(if is_revised { vanished } else { vanished.max(0) });
                if dispatcher.buffer.holds().get(&id).is_some_and(|hold| !hold.is_on_disk()) {
                    dispatcher.end_failure(&id);
                }
            }
            Rechecked::Backlog(count) => {
                self.recheck.pass.iter_mut().for_each(|pass| pass.backlog.count(count.reached, count.events))
            }
        }
    }
}
