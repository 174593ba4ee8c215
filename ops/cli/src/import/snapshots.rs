//! What the imports of snapshots share: comparing one with the cluster's, and handling many concurrently in bounded memory.

use cairn_client::internals::load_small_snapshot;
use cairn_client::{Error, Journal, NewSnapshot};
use cairn_machine::{Criteria, Payload};
use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;

/// Maximum number of snapshots in progress.
const CONCURRENT_MAX: usize = 64;
/// Maximum total size of those. A larger snapshot is handled alone.
const CONCURRENT_BYTES_MAX: u32 = 32 * 1024 * 1024;

/// What the cluster has at a snapshot's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// No snapshot.
    Nothing,
    /// The same content and timestamp.
    Same,
    /// Another snapshot.
    Different,
}

/// Compares a snapshot with the stored one.
///
/// # Errors
/// If loading fails.
pub async fn compare(journal: &Journal, snapshot: &NewSnapshot) -> Result<Found, Error> {
    let number = snapshot.sequence_number;
    let criteria = Criteria { sequence_number_min: number, sequence_number_max: number, ..Criteria::LATEST };
    let stored = match load_small_snapshot(journal, criteria).await? {
        Some(stored) => stored,
        None => journal.load_snapshot(criteria).await?,
    };
    let Some(stored) = stored else { return Ok(Found::Nothing) };
    let has_same_info = Some(stored.info.timestamp) == snapshot.timestamp && stored.info.metadata == snapshot.metadata;
    Ok(if has_same_info && Payload::from(stored) == snapshot.payload { Found::Same } else { Found::Different })
}

/// Runs `handle` for several snapshots at a time, and passes the results to `record` in order.
///
/// # Errors
/// The first error of `snapshots` or `handle`.
pub async fn for_each<Key, T>(
    snapshots: impl Stream<Item = anyhow::Result<(Key, NewSnapshot)>>,
    handle: impl AsyncFn(Key, NewSnapshot) -> anyhow::Result<T>,
    mut record: impl FnMut(T),
) -> anyhow::Result<()> {
    let (budget, handle) = (&Semaphore::new(CONCURRENT_BYTES_MAX as usize), &handle);
    let admitted = snapshots.and_then(|(key, snapshot)| async move {
        let bytes = u32::try_from(snapshot.payload.bytes.len()).unwrap_or(u32::MAX).min(CONCURRENT_BYTES_MAX);
        Ok((key, snapshot, budget.acquire_many(bytes).await?))
    });
    let handled = admitted.map(|admitted| async move {
        let (key, snapshot, _permit) = admitted?;
        handle(key, snapshot).await
    });
    let mut results = std::pin::pin!(handled.buffered(CONCURRENT_MAX));
    while let Some(result) = results.try_next().await? {
        record(result);
    }
    Ok(())
}
