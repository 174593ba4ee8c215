//! Free-space polling for the local disk.
//!
//! Polling starts before the first shard opens, because an open shard reclaims space and responds to peers while others may spend
//! hours fetching their state store. Until it is open, a shard uses the state from when it began opening.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_raft::Groups;
use cairn_storage::fs::{DiskSpace, Fs};
use cairn_storage::log::LAST_NAME;
use tokio::sync::watch;

use super::DiskState;
use crate::data_dir::{log_dir, store_dir};
use crate::settings::DiskSettings;
use crate::telemetry::metrics::Metrics;

/// Polls the local disk and publishes its state.
pub(crate) struct LocalDisk {
    pub settings: DiskSettings,
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    pub metrics: Metrics,
    pub state: watch::Sender<DiskState>,
}

impl LocalDisk {
    /// Polls free space and notifies the open shards and peers. Returns true if the disk is nearly full.
    pub(crate) async fn poll(&self, groups: &Groups) -> bool {
        let nearly_full_before = self.state.borrow().nearly_full;
        let space = self.space().await;
        let nearly_full = is_nearly_full(&self.settings, nearly_full_before, space);
        let open = groups.all();
        open.iter().for_each(|group| group.store().set_low_on_space(nearly_full));
        // Uses the upper threshold, so that the log kept for a lagging follower is dropped before writes are rejected.
        let is_short = space.available < self.settings.writable_above_bytes;
        open.iter().for_each(|group| group.set_low_on_space(is_short));
        groups.set_disk_nearly_full(nearly_full);
        self.publish(DiskState {
            free_bytes: (space.available != u64::MAX).then_some(space.available),
            total_bytes: (space.total != u64::MAX).then_some(space.total),
            nearly_full,
            ..self.known()
        });
        if nearly_full != nearly_full_before {
            tracing::warn!(nearly_full, free_bytes = space.available, "disk space state changed");
        }
        self.metrics.disk(space, self.settings.read_only_below_bytes);
        nearly_full
    }

    /// Polls while the shards open. The disk monitor takes over afterwards.
    pub(crate) async fn poll_loop(&self, groups: &Groups) -> Infallible {
        loop {
            tokio::time::sleep(self.interval()).await;
            self.poll(groups).await;
        }
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.settings.check_interval_ms)
    }

    pub(crate) fn known(&self) -> DiskState {
        self.state.borrow().clone()
    }

    pub(super) fn publish(&self, state: DiskState) {
        self.metrics.read_only.set(if state.refuses_writes() { 1.0 } else { 0.0 });
        self.state.send_if_modified(|known| {
            let changed = *known != state;
            *known = state;
            changed
        });
    }

    /// Falls back to the last known value on error, so that the peers' states are still updated.
    async fn space(&self) -> DiskSpace {
        self.least_space().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read free disk space");
            let known = self.state.borrow();
            DiskSpace { total: known.total_bytes.unwrap_or(u64::MAX), available: known.free_bytes.unwrap_or(u64::MAX) }
        })
    }

    /// The WAL and the state store may be symlinks to other disks, or may not exist as directories (in memory).
    async fn least_space(&self) -> std::io::Result<DiskSpace> {
        let mut least = self.fs.free_bytes(&self.dir).await?;
        for path in [log_dir(&self.dir).join(LAST_NAME), store_dir(&self.dir)] {
            match self.fs.free_bytes(&path).await {
                Ok(space) if space.available < least.available => least = space,
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(least)
    }
}

fn is_nearly_full(settings: &DiskSettings, before: bool, space: DiskSpace) -> bool {
    let threshold = if before { settings.writable_above_bytes } else { settings.read_only_below_bytes };
    space.available < threshold
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearly_full_state_has_hysteresis() {
        let settings = DiskSettings { read_only_below_bytes: 100, writable_above_bytes: 200, check_interval_ms: 1 };
        let space = |available| DiskSpace { total: 1000, available };
        for (before, available, expected) in [
            (false, 100, false),
            (false, 99, true),
            (true, 99, true),
            (true, 150, true),
            (true, 199, true),
            (true, 200, false),
            (false, 150, false),
        ] {
            assert_eq!(is_nearly_full(&settings, before, space(available)), expected, "{before} {available}");
        }
    }
}
