//! The steps of a purge: catch up, rewrite each shard's state store, purge each shard's log, and replace the WAL's files.

mod queue;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::v1::PurgeResponse;
use cairn_api::v1::purge_response::{State, Upload};
use cairn_machine::limits::UPLOAD_IDLE_MICROS_MAX;
use cairn_storage::StoreError;
use cairn_storage::engine::CompactionOutcome;
use cairn_storage::fjall_engine::quarantine_paths;
use cairn_storage::fs::Fs;
use cairn_storage::log::Log;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep, timeout};

use super::remains;
use crate::consume::error_texts;
use crate::core::{Core, Shard};
use crate::data_dir::old_files;
pub(crate) use queue::Purges;

/// A replica must catch up, or at least make progress, within this time.
const CATCH_UP_STALL_MAX: Duration = Duration::from_secs(30);
/// How long followers and a backup agent get to fetch the entries that are about to be purged.
const LOG_GRACE: Duration = Duration::from_secs(15);
/// How long a step waits for checkpoint transfers and other compactions.
const BUSY_MAX: Duration = Duration::from_secs(60 * 60);
/// How often a step is attempted if it is postponed for another reason, such as low disk space.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for replacing the WAL's files, which copies only the entries written during the purge.
const WAL_MAX: Duration = Duration::from_secs(15 * 60);
/// The steps beside the one for each shard: catching up, the logs and the WAL.
const OTHER_STEPS: u32 = 3;

/// Runs this node's purges.
pub(crate) struct Worker {
    pub core: Arc<Core>,
    pub purges: Arc<Purges>,
    pub log: Log,
    pub fs: Arc<dyn Fs>,
    pub store_dir: PathBuf,
}

impl Worker {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let (purges, steps) = (&self.purges, u32::from(self.core.settings.cluster.shard_count()) + OTHER_STEPS);
        loop {
            let purge_id = purges.next().await;
            tracing::info!(purge_id, "started a purge");
            purges.update(|purge| purge.progress.steps = steps);
            let progress = match self.purge().await {
                Ok(remains) => {
                    tracing::info!(purge_id, "completed a purge");
                    PurgeResponse { state: State::Done.into(), steps_done: steps, steps, ..remains }
                }
                Err(reason) => {
                    tracing::warn!(purge_id, reason, "a purge failed");
                    PurgeResponse { state: State::Failed.into(), detail: reason, steps, ..PurgeResponse::default() }
                }
            };
            purges.update(|purge| purge.progress = progress);
        }
    }

    /// Returns what a purge cannot remove.
    async fn purge(&self) -> Result<PurgeResponse, String> {
        let shards = &self.core.shards;
        self.describe("catching up".to_owned());
        try_join_all(shards.iter().map(|shard| of_shard(shard, catch_up(shard)))).await?;
        error_texts::erase(&self.core).await.map_err(|failure| format!("consumer groups: {}", failure.message))?;
        // Again, so that the entries with those texts are among the ones that leave the log.
        let indexes = try_join_all(shards.iter().map(|shard| of_shard(shard, catch_up(shard)))).await?;
        // Listed now: an upload that is dropped later may be missed by the rewrite.
        let began = self.core.clock.now();
        let uploads = try_join_all(shards.iter().map(|shard| shard.store().uploads())).await.map_err(text)?;
        for shard in shards {
            self.advance(format!("rewriting shard {}", shard.id));
            of_shard(shard, self.purge_store(shard)).await?;
        }
        self.advance("waiting for followers and backups to read the log".to_owned());
        try_join_all(shards.iter().zip(indexes).map(|(shard, index)| of_shard(shard, shard.group.erase_log(index, LOG_GRACE))))
            .await?;
        self.advance("replacing the WAL segments".to_owned());
        let erased = timeout(WAL_MAX, self.log.erase_purged()).await.map_err(|_| "timed out replacing the WAL segments")?;
        if !erased.map_err(text)? {
            return Err("not enough disk space for a new WAL segment".to_owned());
        }
        let remains = remains::list(&self.core).await.map_err(|failure| failure.message)?;
        let mut remains = PurgeResponse { quarantined: self.quarantined().await?, ..remains };
        for (shard, before) in shards.iter().zip(uploads) {
            let now = shard.store().uploads().await.map_err(text)?;
            for entry in &before {
                let (persistence_id, _, upload) = entry;
                let abandoned = began.0.saturating_sub(upload.timestamp.0) > UPLOAD_IDLE_MICROS_MAX;
                if abandoned || now.contains(entry) {
                    remains.uploads.push(Upload {
                        persistence_id: persistence_id.to_string(),
                        shard: shard.id.0.into(),
                        abandoned,
                    });
                }
            }
        }
        Ok(remains)
    }

    async fn purge_store(&self, shard: &Shard) -> Result<(), String> {
        let store = shard.store();
        loop {
            let Some(installs) = store.installs() else {
                store.install_ended().await;
                continue;
            };
            self.until_done(shard, || store.purge_rows()).await?;
            self.until_done(shard, || store.purge_files()).await?;
            if store.installs() == Some(installs) {
                self.purges.update(|purge| purge.installs.push(installs));
                return Ok(());
            }
        }
    }

    async fn until_done<Step>(&self, shard: &Shard, step: impl Fn() -> Step) -> Result<(), String>
    where
        Step: Future<Output = Result<CompactionOutcome, StoreError>>,
    {
        let (mut attempts, mut busy_since) = (0, None);
        loop {
            let (reason, is_final) = match step().await.map_err(text)? {
                CompactionOutcome::Done => return Ok(()),
                CompactionOutcome::Busy => {
                    let reason = "a checkpoint transfer, a backup, a long read or a compaction is using the files";
                    (reason.to_owned(), busy_since.get_or_insert_with(Instant::now).elapsed() >= BUSY_MAX)
                }
                CompactionOutcome::Postponed { reason } => {
                    attempts += 1;
                    (reason, attempts >= ATTEMPTS_MAX)
                }
            };
            if is_final {
                return Err(reason);
            }
            self.describe(format!("rewriting shard {}, delayed: {reason}", shard.id));
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn quarantined(&self) -> Result<Vec<String>, String> {
        let mut found = Vec::new();
        for dir in quarantine_paths(&self.store_dir) {
            if self.fs.exists(&dir).await.map_err(|error| format!("check existence of {}: {error}", dir.display()))? {
                found.push(dir.display().to_string());
            }
        }
        let data_dir = self.store_dir.parent().expect("the state store is inside the data directory");
        found.extend(old_files::list(&*self.fs, data_dir).await.map_err(text)?.iter().map(|path| path.display().to_string()));
        Ok(found)
    }

    fn describe(&self, detail: String) {
        self.purges.update(|purge| purge.progress.detail = detail);
    }

    fn advance(&self, detail: String) {
        self.purges.update(|purge| purge.progress.steps_done += 1);
        self.describe(detail);
    }
}

/// Waits until the replica has applied every acknowledged deletion, and returns its applied index.
async fn catch_up(shard: &Shard) -> Result<u64, String> {
    shard.check_is_replica().map_err(|failure| failure.message)?;
    let store = shard.store();
    loop {
        let before = store.applied();
        match shard.barrier(Instant::now() + CATCH_UP_STALL_MAX).await {
            Ok(()) => return Ok(store.applied().map_or(0, |entry| entry.index)),
            Err(_) if store.applied() != before || store.installs().is_none() => sleep(RETRY_INTERVAL).await,
            Err(failure) => return Err(format!("cannot catch up: {}", failure.message)),
        }
    }
}

/// Adds the shard to the error of a step.
async fn of_shard<T>(shard: &Shard, step: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    step.await.map_err(|reason| format!("shard {}: {reason}", shard.id))
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
