//! How full this node's own disk is, and who must know.
//!
//! It is looked at from before the first shard opens: that one gives space back and answers its peers while others fetch their tables for hours.
//! Those go by what was known when they began, until they are open.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_raft::Groups;
use cairn_storage::fs::{DiskSpace, Fs};
use cairn_storage::log::LAST_NAME;
use tokio::sync::watch;

use super::DiskState;
use crate::lifecycle::startup::{log_dir, tables_dir};
use crate::settings::DiskSettings;
use crate::telemetry::metrics::Metrics;

/// See the module.
pub(crate) struct OwnDisk {
    pub settings: DiskSettings,
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    pub metrics: Metrics,
    pub state: watch::Sender<DiskState>,
}

impl OwnDisk {
    /// Looks, and tells the shards that are open and the peers; true if it is nearly full.
    pub(crate) async fn look(&self, groups: &Groups) -> bool {
        let nearly_full_before = self.state.borrow().nearly_full;
        let space = self.space().await;
        let nearly_full = is_nearly_full(&self.settings, nearly_full_before, space);
        let open = groups.all();
        open.iter().for_each(|group| group.tables().set_room_short(nearly_full));
        // From the upper mark on: a follower that is behind is given up before writes are.
        let is_short = space.available < self.settings.writable_above_bytes;
        open.iter().for_each(|group| group.set_room_short(is_short));
        groups.set_disk_nearly_full(nearly_full);
        self.tell(DiskState {
            free_bytes: (space.available != u64::MAX).then_some(space.available),
            total_bytes: (space.total != u64::MAX).then_some(space.total),
            nearly_full,
            ..self.known()
        });
        if nearly_full != nearly_full_before {
            tracing::warn!(nearly_full, free_bytes = space.available, "the disk's state has changed");
        }
        self.metrics.disk_free(space.available);
        nearly_full
    }

    /// Looks again and again while shards open; then the watch takes over.
    pub(crate) async fn keep_looking(&self, groups: &Groups) -> Infallible {
        loop {
            tokio::time::sleep(self.interval()).await;
            self.look(groups).await;
        }
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.settings.check_interval_ms)
    }

    pub(crate) fn known(&self) -> DiskState {
        self.state.borrow().clone()
    }

    pub(super) fn tell(&self, state: DiskState) {
        self.metrics.read_only.set(if state.refuses_writes() { 1.0 } else { 0.0 });
        self.state.send_if_modified(|known| {
            let changed = *known != state;
            *known = state;
            changed
        });
    }

    /// A disk that does not say is believed to be as it was: the others' disks change all the same.
    async fn space(&self) -> DiskSpace {
        self.least_space().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "look how full the disk is");
            let known = self.state.borrow();
            DiskSpace { total: known.total_bytes.unwrap_or(u64::MAX), available: known.free_bytes.unwrap_or(u64::MAX) }
        })
    }

    /// Log and tables may be links to disks of their own, or no folders at all, as in memory.
    async fn least_space(&self) -> std::io::Result<DiskSpace> {
        let mut least = self.fs.free_bytes(&self.dir).await?;
        for path in [log_dir(&self.dir).join(LAST_NAME), tables_dir(&self.dir)] {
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
    let mark = if before { settings.writable_above_bytes } else { settings.read_only_below_bytes };
    space.available < mark
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_nearly_full_from_one_mark_and_roomy_again_from_the_other() {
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
