//! B5: checks each acknowledgement of an agent against the store, before it is sent.
//!
//! An agent that has no base of a shard also acknowledges the entries before the base that it is copying. No restore reads them: if
//! that base is never completed, the next agent takes another.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use cairn_backup::object_store::memory::InMemory;
use cairn_backup::{Archive, FrameStream, Source};
use cairn_client::Error;
use cairn_client::v1::{EntriesResponse, MarkResponse, ShardPoint};
use uuid::Uuid;

use super::Backup;
use super::audit::violates;
use crate::check::Finding;
use crate::check::invariants::InvariantChecker;

/// Wraps the calls of one agent.
pub(super) fn watch(backup: &Backup, real: Arc<dyn Source>) -> Arc<dyn Source> {
    Arc::new(Watched { real, objects: backup.objects.clone(), checker: backup.checker.clone(), replaced: Mutex::default() })
}

struct Watched {
    real: Arc<dyn Source>,
    objects: Arc<InMemory>,
    checker: InvariantChecker,
    /// By shard, the index of the last base that the agent opened because it had none.
    replaced: Mutex<BTreeMap<u16, u64>>,
}

impl Watched {
    async fn check(&self, shard: u16, acknowledged: u64) -> Result<(), Finding> {
        if self.replaced().get(&shard).is_some_and(|base| acknowledged <= *base) {
            return Ok(());
        }
        let archive =
            Archive::open(Arc::new(self.objects.fork())).await.map_err(violates("B1", "the archive cannot be opened"))?;
        let stored = archive.last_index(shard).unwrap_or(0);
        if acknowledged > stored {
            return Err((
                "B5",
                format!("shard {shard}: the agent acknowledges entry {acknowledged}, but the archive ends at {stored}"),
            ));
        }
        self.checker.mark("acknowledgement checked in the archive");
        Ok(())
    }

    fn replaced(&self) -> MutexGuard<'_, BTreeMap<u16, u64>> {
        self.replaced.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl Source for Watched {
    async fn identity(&self) -> Result<(Uuid, u16), Error> {
        self.real.identity().await
    }

    async fn base(&self, shard: u16, is_deferrable: bool) -> Result<(ShardPoint, FrameStream), Error> {
        let (point, frames) = self.real.base(shard, is_deferrable).await?;
        // While a deferrable base is copied, restore points still use the old one and need every entry.
        if !is_deferrable {
            self.replaced().insert(shard, point.index);
        }
        Ok((point, frames))
    }

    async fn entries(
        &self,
        shard: u16,
        after: u64,
        acknowledged: u64,
        wait: Duration,
        deadline: Option<Duration>,
    ) -> Result<EntriesResponse, Error> {
        if let Err(violation) = self.check(shard, acknowledged).await {
            self.checker.report(violation);
        }
        self.real.entries(shard, after, acknowledged, wait, deadline).await
    }

    async fn mark(&self, deadline: Option<Duration>) -> Result<MarkResponse, Error> {
        self.real.mark(deadline).await
    }
}
