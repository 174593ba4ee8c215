//! Applies one log entry: waits for room, loads what the batch needs, decides it, and publishes the result.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use cairn_machine::{Batch, Command, Decision, Reply};
use futures::future::{try_join, try_join_all};

use super::observer::AppliedEntry;
use super::{ApplyView, Loaded, Plan, plan};
use crate::blocking::BlockingExt;
use crate::entry::EntryId;
use crate::keys::meta::Membership;
use crate::seeded::Seeded;
use crate::store::flush::HEAD_BATCH;
use crate::store::state::State;
use crate::store::{Inner, MembershipChange, StoreError, newest_position};

impl Inner {
    /// See [`ShardStore::apply`](crate::ShardStore::apply).
    pub(in crate::store) async fn apply_in_turn(
        &self,
        entry: EntryId,
        batch: Option<&Batch>,
        membership: Option<MembershipChange>,
        replies: Option<&mut Vec<Reply>>,
    ) -> Result<(), StoreError> {
        let _permit = self.apply_lock.acquire().await.expect("the semaphore is never closed");
        self.check()?;
        let outcome = async {
            self.wait_for_capacity().await?;
            self.apply(entry, batch, membership, replies).await
        };
        // If one entry cannot be applied, no later entry may be.
        outcome.await.map_err(|error| self.fail(error))
    }

    /// Back-pressure: waits until the active memtable has capacity.
    async fn wait_for_capacity(&self) -> Result<(), StoreError> {
        let mut progress = self.progress.subscribe();
        loop {
            progress.mark_unchanged();
            {
                let mut state = self.state_mut();
                if state.has_capacity(self.settings.memtable_bytes_max) {
                    return Ok(());
                }
                if state.may_freeze() {
                    state.freeze();
                    self.wake_flusher.notify_one();
                    return Ok(());
                }
            }
            self.progressed(&mut progress).await?;
        }
    }

    async fn apply(
        &self,
        entry: EntryId,
        batch: Option<&Batch>,
        membership: Option<MembershipChange>,
        replies: Option<&mut Vec<Reply>>,
    ) -> Result<(), StoreError> {
        let mut loaded = Loaded::default();
        let commands = batch.map_or(&[][..], |batch| &batch.commands);
        let hashes = Seeded(self.settings.hash_seed).hashes(commands.iter().map(Command::persistence_id));
        let (decisions, state_hash) = loop {
            let (mut plan, keyspace) = {
                let mut state = self.state_mut();
                check_order(state.meta.applied, entry)?;
                // Prefetch again after waiting for the engine: the CPU cache is cold, and heads may have been evicted.
                let plan = batch.map_or_else(Plan::default, |batch| plan(&state, &loaded, batch, state.prefetch(&hashes)));
                if plan.is_ready() {
                    let decisions = self.apply_planned(&mut state, batch, replies, &loaded, &plan)?;
                    self.publish(&mut state, entry, membership);
                    break (decisions, state.shard().chain);
                }
                (plan, Arc::clone(&state.keyspace))
            };
            let load = |loaded: Loaded, plan| {
                let (keyspace, lookups) = (Arc::clone(&keyspace), self.lookups.clone());
                self.blocking.run(move || loaded.load(&*keyspace, plan, &lookups))
            };
            let parts = try_join_all(plan.split_heads().into_iter().map(|part| load(Loaded::default(), part)));
            let (rest, parts) = try_join(load(loaded, plan), parts).await?;
            loaded = rest;
            parts.into_iter().for_each(|part| loaded.add_heads(part));
        };
        // The state lock is released, so the observer may read the store.
        if let Some(observer) = &self.settings.applied {
            observer.applied(&AppliedEntry { shard: self.shard, entry, batch, decisions: &decisions, state_hash });
        }
        Ok(())
    }

    /// Returns the decisions if there is an observer.
    fn apply_planned(
        &self,
        state: &mut State,
        batch: Option<&Batch>,
        replies: Option<&mut Vec<Reply>>,
        loaded: &Loaded,
        plan: &Plan,
    ) -> Result<Vec<Decision>, StoreError> {
        let mut decisions = Vec::new();
        let Some(batch) = batch else { return Ok(decisions) };
        let excess_before = state.heads.excess_bytes();
        state.active.count(batch);
        let mut applying = ApplyView::new(state, loaded, plan, self.subscribers.has_subscriptions());
        let (state_machine, is_observed) = (&*self.settings.state_machine, self.settings.applied.is_some());
        applying.apply(batch, replies, |view, command, buffers| {
            let decision = state_machine.decide_into(view, command, batch.moment, buffers)?;
            if is_observed {
                decisions.push(decision.clone());
            }
            Ok(decision)
        })?;
        self.unplanned_reads.fetch_add(applying.unplanned(), Ordering::Relaxed);
        let changed = applying.into_highest();
        loaded.heads().for_each(|(persistence_id, head)| state.cache_head(persistence_id, head));
        // Only now, because the plan counts on the heads that it found.
        state.evict_heads(batch.commands.len() + HEAD_BATCH);
        // Only a flush frees the dirty heads beyond the table's limits.
        state.active.bytes += state.heads.excess_bytes().saturating_sub(excess_before);
        self.watches.advance(state)?;
        self.subscribers.advance(newest_position(state.shard()), &changed);
        Ok(decisions)
    }

    /// Marks the entry as applied. Its subscribers must have been notified: see [`Self::replace`].
    fn publish(&self, state: &mut State, entry: EntryId, membership: Option<MembershipChange>) {
        if let Some(change) = membership {
            state.meta.membership = Some(Membership { entry: Some(entry), bytes: change.membership });
            state.meta.seen_nodes = change.seen_nodes;
        }
        state.meta.applied = Some(entry);
        if state.track_removals() || state.backfill_awaits_flush() {
            self.wake_flusher.notify_one();
        }
        self.progress.send_modify(|progress| progress.applied = Some(entry));
    }
}

fn check_order(applied: Option<EntryId>, entry: EntryId) -> Result<(), StoreError> {
    match applied {
        Some(applied) if entry.index <= applied.index => {
            Err(StoreError::broken(format!("entry {entry} is out of order: entry {applied} is already applied")))
        }
        _ => Ok(()),
    }
}
