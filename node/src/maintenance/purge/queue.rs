//! Purges: erasure of deleted data from this node's files, on an operator's request.
//!
//! A purge may take hours, so it runs in a [background task](super::Worker) and the caller polls it by id. This module is the queue.
//! It is kept in memory only: after a restart, the next poll starts the purge again.
//!
//! Invariant: a purge is reported as done only while no checkpoint has arrived since it began. The sender may not have been
//! purged yet.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};

use cairn_api::v1::purge_response::State;
use cairn_api::v1::{Failure, PurgeResponse};
use tokio::sync::Notify;

use crate::core::{Core, Shard, status};
use crate::error::rpc_error::RETRY_LATER;

/// The maximum number of purges that are queued or remembered.
const PURGES_MAX: usize = 16;

/// This node's purges, oldest first. They run one at a time.
#[derive(Default)]
pub(crate) struct Purges {
    known: Mutex<VecDeque<Purge>>,
    queued: Notify,
    /// The latest ids that clients have sent to this node, for any member.
    requested: Mutex<VecDeque<u64>>,
}

pub(super) struct Purge {
    id: u64,
    pub progress: PurgeResponse,
    /// Each shard's [install count](cairn_storage::ShardStore::installs) when its purge began.
    pub installs: Vec<u64>,
}

impl Purge {
    fn is_running(&self) -> bool {
        self.progress.state() == State::Running
    }

    fn is_outdated(&self, shards: &[Shard]) -> bool {
        let now = shards.iter().map(|shard| shard.store().installs());
        self.progress.state() == State::Done && !now.eq(self.installs.iter().copied().map(Some))
    }
}

impl Purges {
    /// Returns the progress of a purge, which is queued first if it is new or outdated, and the members that must run it too.
    pub(crate) fn poll(&self, core: &Core, id: u64) -> Result<PurgeResponse, Failure> {
        Ok(PurgeResponse { nodes: status::nodes(&core.statuses()), ..self.progress(id, &core.shards)? })
    }

    fn progress(&self, id: u64, shards: &[Shard]) -> Result<PurgeResponse, Failure> {
        let mut known = self.lock();
        known.retain(|purge| purge.id != id || !purge.is_outdated(shards));
        if let Some(purge) = known.iter().find(|purge| purge.id == id) {
            return Ok(purge.progress.clone());
        }
        if known.len() >= PURGES_MAX {
            let ended = known.iter().position(|purge| !purge.is_running());
            known.remove(ended.ok_or_else(|| Failure::overloaded("purges", RETRY_LATER))?);
        }
        let progress = PurgeResponse { state: State::Running.into(), detail: "queued".to_owned(), ..PurgeResponse::default() };
        known.push_back(Purge { id, progress: progress.clone(), installs: Vec::new() });
        self.queued.notify_one();
        Ok(progress)
    }

    /// Whether this is a client's first request to this node for a purge.
    pub(crate) fn is_first_request(&self, id: u64) -> bool {
        let mut requested = self.requested.lock().unwrap_or_else(PoisonError::into_inner);
        let is_first = !requested.contains(&id);
        if is_first {
            requested.truncate(PURGES_MAX - 1);
            requested.push_front(id);
        }
        is_first
    }

    /// Waits for the next purge to run, and returns its id.
    pub(super) async fn next(&self) -> u64 {
        loop {
            if let Some(purge) = self.lock().iter().find(|purge| purge.is_running()) {
                return purge.id;
            }
            self.queued.notified().await;
        }
    }

    /// Changes the purge that is running.
    pub(super) fn update(&self, change: impl FnOnce(&mut Purge)) {
        if let Some(purge) = self.lock().iter_mut().find(|purge| purge.is_running()) {
            change(purge);
        }
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Purge>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
