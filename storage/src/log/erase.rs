//! Erasure: replaces every segment file, so that nothing of a purged or truncated entry stays on disk.
//!
//! Such entries remain in the current segment, in segments that live entries pin, in freed ones, and behind the end of recycled
//! ones. So all files that exist at the start are retired: the writer leaves them, their live entries are copied forward, and
//! they are deleted instead of recycled. These are ordinary steps of the segment lifecycle, so a crash loses nothing.

use std::time::Duration;

use tokio::time::sleep;

use super::copy_forward::copy_forward;
use super::error::LogError;
use super::preallocator::segment_number;
use super::state::{Operation, Shared};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// See [`super::Log::erase_purged`].
pub(super) async fn erase_purged(shared: &Shared) -> Result<bool, LogError> {
    // An append or a copy that is still queued may hold an entry that has been purged since.
    barrier(shared).await?;
    let retired_below = {
        let mut state = shared.lock();
        state.retired_below = state.newest + 1;
        state.retired_below
    };
    loop {
        shared.preallocator_work.notify_one();
        // Wakes the writer, which starts a segment if it should, and frees the empty ones.
        barrier(shared).await?;
        if shared.lock().current >= retired_below {
            let shards: Vec<_> = shared.lock().shards.keys().copied().collect();
            for shard in shards {
                if shared.lock().shard(shard).index.oldest_segment().is_some_and(|oldest| oldest < retired_below) {
                    copy_forward(shared, shard).await?;
                }
            }
            if are_deleted(shared, retired_below).await? {
                return Ok(true);
            }
        }
        sleep(POLL_INTERVAL).await;
        let state = shared.lock();
        // Deleting a retired segment may free the space for the next one.
        if state.disk_full && state.freed.is_empty() {
            return Ok(false);
        }
    }
}

async fn barrier(shared: &Shared) -> Result<(), LogError> {
    let durable = {
        let mut state = shared.lock();
        state.check()?;
        state.submit_awaited(Operation::Barrier)
    };
    shared.work.notify_one();
    durable.await
}

/// Whether the directory durably holds no segment below `end`.
async fn are_deleted(shared: &Shared, end: u32) -> Result<bool, LogError> {
    let (fs, dir) = (shared.settings.read_fs.as_ref().unwrap_or(&shared.fs), &shared.dir);
    let names = fs.list(dir).await.map_err(|error| LogError::io("list", dir, error))?;
    if names.iter().filter_map(|name| segment_number(name)).any(|number| number < end) {
        return Ok(false);
    }
    // A failed sync is fatal, and the preallocator's own might not see the error again.
    let synced = fs.sync_dir(dir).await.map_err(|error| LogError::io("sync directory", dir, error));
    synced.inspect_err(|error| shared.fail(error.clone())).map(|()| true)
}
