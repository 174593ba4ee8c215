//! Online repair: replaces a corrupt state store with a peer's checkpoint, while the shard keeps voting and serving.
//!
//! The checkpoint is [fetched](crate::checkpoint::fetch) into a new generation, which then applies the local log until it has
//! caught up with the store. Raft takes no part, so a leader can repair itself too.
//!
//! Invariants
//! - The store is replaced only by a complete copy with the same state hash at the same entry. After any failure or restart it
//!   is as before, and still marked as corrupt.
//! - One node at a time repairs, under a [`lease`].

pub(super) mod lease;

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_storage::ShardStore;
use cairn_storage::store::Replacement;
use futures::TryStreamExt;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::log_compaction::is_under_pressure;
use super::{Group, Inner};
use crate::checkpoint::fetch::{Need, request_checkpoint};
use crate::checkpoint::transfer::store_failed;
use crate::cluster::registry::Groups;
use crate::identity::NodeInfo;
use crate::limits::CHECKPOINT_FLUSH_MAX;
use crate::log_throttle::LogThrottle;
use crate::store::state_machine::apply_to_replacement;
use crate::transport::peers::Fitness;

/// Interval between checks for corruption, and between requests for the lease.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an attempt. It outlasts the lease, so that another node gets a turn. It doubles whatever the outcome, because
/// each attempt copies a store, and corruption may come right back.
const PAUSE_MIN: Duration = lease::TERM.saturating_add(Duration::from_secs(5));
const PAUSE_MAX: Duration = Duration::from_secs(30 * 60);
/// How long this replica may take to reach a checkpoint that is ahead of it. Meanwhile it accepts none from the leader.
const REACH_MAX: Duration = Duration::from_secs(30);
/// Apply pauses once the copy lacks at most this many entries, or has failed to get that close in this many rounds.
const PAUSED_ENTRIES_MAX: u64 = 64;
const ROUNDS_MAX: u32 = 32;

/// Repairs this node's corrupt state stores until it is dropped, and reports each repair to `on_repaired`.
pub async fn repair_stores(groups: &Groups, on_repaired: impl Fn(ShardId)) -> Infallible {
    let mut pause = PAUSE_MIN;
    loop {
        let since = Instant::now();
        while corrupt(groups).is_empty() {
            sleep(POLL_INTERVAL).await;
        }
        if since.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        if let Err(reason) = repair_all(groups, &on_repaired).await {
            tracing::warn!(reason, retry_in = ?pause, "cannot repair the state store");
        }
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}

fn corrupt(groups: &Groups) -> Vec<Group> {
    groups.all().into_iter().filter(Group::is_corrupt).collect()
}

/// Waits for the lease, and makes one attempt for each corrupt shard.
async fn repair_all(groups: &Groups, on_repaired: &impl Fn(ShardId)) -> Result<(), String> {
    let first = groups.get(ShardId(0)).ok_or("the node is stopping")?;
    if first.other_members().is_empty() {
        return Err("no other node has a copy: restore a backup, or export what is readable".to_owned());
    }
    // A leader serves most reads, and sends its store to lagging followers.
    for group in corrupt(groups).into_iter().filter(Group::is_leader) {
        if let Some((successor, Ok(()))) = group.try_relinquish_leadership(Fitness::Fit, |_| true).await {
            tracing::info!(shard = %group.shard(), %successor, "transferred leadership: the state store is corrupt");
        }
    }
    let waiting = LogThrottle::default();
    let lease = loop {
        match lease::Lease::acquire(&first).await {
            Ok(lease) => break lease,
            Err(reason) if waiting.is_due() => tracing::info!(reason, "waiting for permission to repair the state store"),
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
        if corrupt(groups).is_empty() {
            return Ok(());
        }
    };
    let repairs = async {
        let mut failures = Vec::new();
        for group in groups.all() {
            if group.is_corrupt() {
                match group.repair().await {
                    Ok(()) => on_repaired(group.shard()),
                    Err(reason) => failures.push(format!("shard {}: {reason}", group.shard())),
                }
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    };
    tokio::select! {
        biased;
        outcome = repairs => outcome,
        reason = lease.keep() => Err(format!("its permission has expired: {reason}")),
    }
}

/// The first entry that a repair has yet to apply, or 0 without one.
#[derive(Default)]
pub(super) struct RepairHold(AtomicU64);

/// The first entry that the log keeps for a repair, within the WAL's limits.
pub(super) fn held_from(inner: &Inner) -> Option<u64> {
    Some(inner.repair_hold.0.load(Ordering::Relaxed)).filter(|from| *from > 0 && !is_under_pressure(inner))
}

/// Ends the hold when it is dropped.
struct HeldLog<'a>(&'a RepairHold);

impl HeldLog<'_> {
    fn keep_after(&self, index: u64) {
        self.0.0.store(index + 1, Ordering::Relaxed);
    }
}

impl Drop for HeldLog<'_> {
    fn drop(&mut self) {
        self.0.0.store(0, Ordering::Relaxed);
    }
}

impl Group {
    /// Whether this replica's state store is known to be corrupt.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        self.inner.store.corruption().is_some()
    }

    fn other_members(&self) -> Vec<NodeInfo> {
        self.members_now().all().filter(|member| member.node_id != self.node_id()).cloned().collect()
    }

    /// Tries the members that respond, one after another: first those not known to be corrupt, and the leader last among equals.
    /// A corrupt one may still succeed, because its checksums show whether a checkpoint needs the affected bytes.
    async fn repair(&self) -> Result<(), String> {
        // Only an operator can know which history to keep.
        self.check_consistent().map_err(|status| status.message().to_owned())?;
        let (shard, leader, mut sources) = (self.shard(), self.leader(), self.other_members());
        let probed = self.peers().probe_all(sources.clone()).await;
        sources.retain(|source| probed.contains_key(&source.node_id));
        sources.sort_by_key(|source| (probed[&source.node_id].corrupt_shards.contains(&shard), leader.as_ref() == Some(source)));
        let mut failures = Vec::new();
        for source in sources {
            tracing::info!(%shard, source = %source.node_id, "repairing the state store");
            match self.repair_from(&source).await {
                Ok(()) => {
                    tracing::warn!(%shard, source = %source.node_id, "repaired the state store from a peer: check the disk");
                    return Ok(());
                }
                Err(status) => failures.push(format!("{source}: {}", status.message())),
            }
        }
        Err(if failures.is_empty() { "no other member responds".to_owned() } else { failures.join("; ") })
    }

    async fn repair_from(&self, source: &NodeInfo) -> Result<(), Status> {
        let Inner { store, settings, peers, log, repair_hold, .. } = &*self.inner;
        // The log is purged only up to the flushed entry.
        let flushed = store.flushed().ok_or_else(|| Status::failed_precondition("this node has flushed nothing yet"))?;
        let held = HeldLog(repair_hold);
        held.keep_after(flushed.index);
        let address = peers.address_of(source);
        let offer = request_checkpoint(settings, peers, &address, Need::Repair(flushed), CHECKPOINT_FLUSH_MAX).await?;
        let index = offer.applied.index;
        held.keep_after(index);
        let complete = offer.receive(store, settings.shards).await?;
        let replacement = store.begin_replacement(complete).await.map_err(|error| store_failed(&error))?;
        let reached = self.wait_applied(index, Instant::now() + REACH_MAX).await;
        reached.map_err(|_| Status::deadline_exceeded("this node lags behind its checkpoint"))?;

        self.catch_up_in_rounds(&replacement, &held).await?;
        replacement.flush().await.map_err(|error| store_failed(&error))?;
        self.catch_up_in_rounds(&replacement, &held).await?;
        let pause = store.pause_apply().await;
        self.catch_up(&replacement, &held).await?;
        log.synced().await.map_err(|error| store_failed(&error))?;
        store.replace_with(replacement, pause).await.map_err(|error| store_failed(&error))
    }

    /// Catches up in rounds, each with the entries that arrived during the previous one.
    async fn catch_up_in_rounds(&self, replacement: &Replacement, held: &HeldLog<'_>) -> Result<(), Status> {
        for _ in 0..ROUNDS_MAX {
            if self.catch_up(replacement, held).await? <= PAUSED_ENTRIES_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Applies the entries that the store has applied so far and the copy lacks. Returns their number.
    async fn catch_up(&self, replacement: &Replacement, held: &HeldLog<'_>) -> Result<u64, Status> {
        let next = |store: &ShardStore| store.applied().map_or(0, |entry| entry.index + 1);
        let (start, end) = (next(replacement.store()), next(&self.inner.store));
        let mut entries = self.inner.log_store.entries(start..end);
        for index in start..end {
            let entry = entries.try_next().await.map_err(|error| store_failed(&error))?;
            let purged = || Status::aborted(format!("entry {index} was dropped from this node's WAL, which is short of space"));
            let entry = entry.filter(|entry| entry.log_id.index == index).ok_or_else(purged)?;
            apply_to_replacement(replacement, entry).await.map_err(|error| store_failed(&error))?;
            held.keep_after(index);
        }
        Ok(end.saturating_sub(start))
    }
}
