//! Aborts the chunked upload of a failed or dropped save. Otherwise 64 abandoned uploads would block all other uploads to their
//! shard.
//!
//! Invariants:
//! - The abort holds the upload's permit until it finishes, so aborts are bounded like uploads.
//! - It is safe after a save with an unknown outcome: a saved snapshot is not affected.

use std::sync::Arc;

use cairn_api::v1;
use cairn_machine::{AbortUpload, SaveId};
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::journal::Journal;
use crate::limits::{ABORT_TIME_RESERVED, ABORT_TIMEOUT};
use crate::routing::router::Effect;
use crate::transport::node_channels::rpc_attempt;

/// A guard that aborts an upload. If it is dropped while armed, the abort runs in the background.
pub(super) struct UploadAbort(Option<BoxFuture<'static, ()>>);

impl UploadAbort {
    pub(super) fn new(journal: &Journal, save_id: SaveId, permit: OwnedSemaphorePermit) -> Self {
        let (router, target) = (Arc::clone(journal.client().router()), journal.target());
        let request = v1::WithdrawRequest::from(AbortUpload { persistence_id: journal.persistence_id().clone(), save_id });
        let attempt = rpc_attempt(request, |node, request| async move { node.snapshots().withdraw(request).await });
        Self(Some(Box::pin(async move {
            // If this fails, the shard expires the upload later.
            drop(router.call(&target, Effect::Command, Instant::now() + ABORT_TIMEOUT, attempt).await);
            drop(permit);
        })))
    }

    /// The deadline for the save itself, which leaves time to abort it. A timeout is the most common failure of a large save.
    pub(super) fn save_deadline(deadline: Instant) -> Instant {
        deadline - ABORT_TIME_RESERVED.min(deadline.saturating_duration_since(Instant::now()) / 8)
    }

    /// Cancels the abort, because the snapshot was saved.
    pub(super) fn disarm(mut self) {
        self.0 = None;
    }

    /// Runs the abort and waits for it until `deadline`, because the process may exit as soon as it sees the failure.
    pub(super) async fn run(mut self, deadline: Instant) {
        if let Some(abort) = &mut self.0
            && tokio::time::timeout_at(deadline, abort).await.is_ok()
        {
            self.0 = None;
        }
    }
}

impl Drop for UploadAbort {
    fn drop(&mut self) {
        if let (Some(abort), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            runtime.spawn(abort);
        }
    }
}
