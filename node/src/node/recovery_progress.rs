//! Startup progress: reports how much of the committed log the shards have replayed since their last flush.

use std::sync::Mutex;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use tokio::sync::watch;

const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Replay progress over all shards of a node.
#[derive(Default)]
pub(crate) struct Recovery {
    shards: Mutex<Vec<ShardProgress>>,
}

struct ShardProgress {
    store: ShardStore,
    /// The applied index when the state store was opened.
    from: u64,
    /// The commit index in the WAL.
    to: u64,
}

impl Recovery {
    /// Starts tracking a shard whose state store was just opened.
    pub(crate) fn begin(&self, store: &ShardStore, log: &ShardLog) {
        let from = store.applied().map_or(0, |entry| entry.index);
        let to = log.state().committed.map_or(0, |entry| entry.index);
        self.shards.lock().expect("lock is not poisoned").push(ShardProgress { store: store.clone(), from, to });
    }

    /// Publishes the progress while `opening` runs.
    pub(crate) async fn report_during<T>(&self, opening: impl Future<Output = T>, readiness: &watch::Sender<Vec<NotReady>>) -> T {
        let mut opening = std::pin::pin!(opening);
        loop {
            readiness.send_replace(vec![NotReady::Recovering(self.percent())]);
            tokio::select! {
                biased;
                opened = &mut opening => return opened,
                () = tokio::time::sleep(REPORT_INTERVAL) => {}
            }
        }
    }

    fn percent(&self) -> u8 {
        let shards = self.shards.lock().expect("lock is not poisoned");
        percent(shards.iter().map(|shard| (shard.from, shard.store.applied().map_or(0, |entry| entry.index), shard.to)))
    }
}

/// Each item is a shard's start, current and target index.
fn percent(shards: impl Iterator<Item = (u64, u64, u64)>) -> u8 {
    let (mut done, mut all) = (0_u64, 0_u64);
    for (from, now, to) in shards {
        all += to.saturating_sub(from);
        done += now.min(to).saturating_sub(from);
    }
    done.saturating_mul(100).checked_div(all).map_or(0, |percent| u8::try_from(percent).unwrap_or(100))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_applied_over_committed_entries_of_all_shards() {
        assert_eq!(percent([].into_iter()), 0, "nothing is open yet");
        assert_eq!(percent([(0, 0, 100)].into_iter()), 0);
        assert_eq!(percent([(100, 143, 200)].into_iter()), 43);
        assert_eq!(percent([(0, 10, 10), (10, 10, 20)].into_iter()), 50);
        assert_eq!(percent([(5, 30, 20)].into_iter()), 100, "more than was known to be committed");
    }
}
