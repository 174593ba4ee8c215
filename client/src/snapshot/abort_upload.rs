//! Taking back the chunks of a save that has failed or was dropped: else 64 such would keep all others of their shard from saving.
//!
//! Invariants
//! - It keeps the upload's turn until it has ended, so that a client has as few of them as of uploads.
//! - It may follow a save whose outcome is unknown: a snapshot that was saved stays.

use std::sync::Arc;

use cairn_api::v1;
use cairn_machine::{SaveId, WithdrawUpload};
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::journal::Journal;
use crate::limits::{WITHDRAWAL_TIME_KEPT, WITHDRAWAL_TIME_MAX};
use crate::routing::router::Effect;
use crate::transport::node_channels::tries;

/// The withdrawal of an upload, ready to be made. Dropped, it is made in the background.
pub(super) struct Withdrawal(Option<BoxFuture<'static, ()>>);

impl Withdrawal {
    pub(super) fn of(journal: &Journal, save_id: SaveId, turn: OwnedSemaphorePermit) -> Self {
        let (router, target) = (Arc::clone(journal.client().router()), journal.target());
        let request = v1::WithdrawRequest::from(WithdrawUpload { persistence_id: journal.persistence_id().clone(), save_id });
        let attempt = tries(request, |node, request| async move { node.snapshots().withdraw(request).await });
        Self(Some(Box::pin(async move {
            // Where it fails the shard drops the upload by itself, later.
            drop(router.call(&target, Effect::Command, Instant::now() + WITHDRAWAL_TIME_MAX, attempt).await);
            drop(turn);
        })))
    }

    /// When a save must end so that it can be withdrawn before its deadline: running out of time is how large ones fail most often.
    pub(super) fn leaving_time(deadline: Instant) -> Instant {
        deadline - WITHDRAWAL_TIME_KEPT.min(deadline.saturating_duration_since(Instant::now()) / 8)
    }

    /// The snapshot is saved.
    pub(super) fn call_off(mut self) {
        self.0 = None;
    }

    /// Waits for it as long as the save has time left: a process may end as soon as it hears of the failure.
    pub(super) async fn make(mut self, deadline: Instant) {
        if let Some(withdrawing) = &mut self.0
            && tokio::time::timeout_at(deadline, withdrawing).await.is_ok()
        {
            self.0 = None;
        }
    }
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        if let (Some(withdrawing), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(withdrawing);
        }
    }
}
