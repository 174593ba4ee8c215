//! Log retention for followers that receive a checkpoint, until they have caught up.
//!
//! Transferring a large checkpoint takes long, and meanwhile more may be written than the ordinary retention covers. The receiver
//! continues in the log where the checkpoint ends. If those entries were purged it would need another checkpoint, which would
//! also arrive too late.
//!
//! Invariants
//! - The entries that a receiver lacks are retained from the start of the transfer until the ordinary retention covers them.
//! - No receiver pins the log indefinitely. One whose lag doubles after its checkpoint arrived reads more slowly than the log
//!   grows, and is released. All are released if the node runs short of disk space, file descriptors or memory (see
//!   `group/log_compaction.rs`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use cairn_machine::ShardId;

use crate::settings::GroupSettings;
use crate::store::log_store::LogMeter;
use crate::type_config::RaftLogId;

/// The receivers of one shard's checkpoints, by node id.
#[derive(Default)]
pub(crate) struct Receivers {
    shard: ShardId,
    meter: Arc<LogMeter>,
    /// The lag, in bytes, that any follower reading the log is allowed.
    behind_bytes_max: u64,
    followers: Mutex<BTreeMap<u64, Receiver>>,
    /// Each transfer in progress holds a reference, even if its receiver was released.
    sent: Arc<()>,
}

/// Guard for a checkpoint transfer in progress.
pub(crate) struct Sending {
    _sent: Arc<()>,
}

struct Receiver {
    /// The first entry that the receiver lacks.
    log_from: u64,
    checkpoint: Checkpoint,
}

enum Checkpoint {
    /// In transit while the guard is alive.
    Sent(Weak<Sending>),
    /// Installed. The receiver may lag by this many bytes while it catches up.
    Arrived { behind_bytes_max: u64 },
}

impl Receivers {
    pub fn new(settings: &GroupSettings, meter: Arc<LogMeter>) -> Self {
        Self { shard: settings.shard, meter, behind_bytes_max: settings.log_behind_bytes_max, ..Self::default() }
    }

    /// Registers a transfer to a follower that will read the log from `log_from`. Those entries are retained while the returned
    /// guard is held and, if the checkpoint has arrived by then, until the follower has caught up.
    #[must_use]
    pub fn send(&self, node_id: u64, log_from: u64) -> Arc<Sending> {
        let sending = Arc::new(Sending { _sent: Arc::clone(&self.sent) });
        let checkpoint = Checkpoint::Sent(Arc::downgrade(&sending));
        self.lock().insert(node_id, Receiver { log_from, checkpoint });
        sending
    }

    /// Records that the checkpoint arrived. Call this while holding the guard from [`Self::send`].
    pub fn arrived(&self, node_id: u64) {
        if let Some(receiver) = self.lock().get_mut(&node_id) {
            let behind_bytes = self.meter.bytes_from(receiver.log_from);
            let behind_bytes_max = behind_bytes.saturating_mul(2).max(self.behind_bytes_max);
            receiver.checkpoint = Checkpoint::Arrived { behind_bytes_max };
        }
    }

    /// Updates the followers' progress, and releases those that need nothing before `retained_from`, where the ordinary retention
    /// starts.
    pub fn update(&self, matched: &BTreeMap<u64, Option<RaftLogId>>, retained_from: u64) {
        self.lock().retain(|node_id, receiver| match &receiver.checkpoint {
            Checkpoint::Sent(sending) => sending.strong_count() > 0,
            Checkpoint::Arrived { behind_bytes_max } => {
                let Some(matched) = matched.get(node_id) else { return false };
                receiver.log_from = receiver.log_from.max(matched.map_or(0, |id| id.index + 1));
                let is_too_slow = self.meter.bytes_from(receiver.log_from) > *behind_bytes_max;
                if is_too_slow {
                    let shard = self.shard;
                    tracing::warn!(%shard, node_id, "a follower reads the log more slowly than it grows: it will need another checkpoint");
                }
                receiver.log_from < retained_from && !is_too_slow
            }
        });
    }

    /// Releases all receivers.
    pub fn release_all(&self) {
        let is_over =
            |receiver: &Receiver| matches!(&receiver.checkpoint, Checkpoint::Sent(sending) if sending.strong_count() == 0);
        for (node_id, _) in std::mem::take(&mut *self.lock()).into_iter().filter(|(_, receiver)| !is_over(receiver)) {
            tracing::warn!(
                shard = %self.shard,
                node_id,
                "stopped retaining the log for a checkpoint receiver, which will need another checkpoint: the disk is \
                 nearly full, or the log has too many files or more entries than `raft.log_entries_max`"
            );
        }
    }

    /// The first entry that any receiver lacks or will lack; `None` without receivers.
    pub fn log_from(&self) -> Option<u64> {
        self.lock().values().map(|receiver| receiver.log_from).min()
    }

    /// Whether a checkpoint transfer is in progress.
    pub fn is_transferring(&self) -> bool {
        Arc::strong_count(&self.sent) > 1
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Receiver>> {
        self.followers.lock().expect("lock is not poisoned")
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairn_storage::log::LogEntry;

    use super::*;
    use crate::store::log_store::entry_id;
    use crate::type_config::log_id;

    /// Receivers with the minimum retention.
    fn strict(meter: &Arc<LogMeter>) -> Receivers {
        let settings = GroupSettings { log_behind_bytes_max: 0, ..GroupSettings::new(ShardId(0)) };
        Receivers::new(&settings, meter.clone())
    }

    /// Appends entries of 1 MiB each.
    fn append(meter: &LogMeter, indexes: std::ops::Range<u64>) {
        let payload = Bytes::from(vec![0; 1024 * 1024]);
        let entries: Vec<_> =
            indexes.map(|index| LogEntry { id: entry_id(&log_id(1, 1, index)), payload: payload.clone() }).collect();
        meter.appended(&entries);
    }

    fn matched(index: u64) -> BTreeMap<u64, Option<RaftLogId>> {
        BTreeMap::from([(2, Some(log_id(1, 1, index)))])
    }

    #[test]
    fn log_is_retained_until_the_receiver_catches_up() {
        let meter = Arc::<LogMeter>::default();
        let receivers = strict(&meter);
        append(&meter, 0..10);
        let sending = receivers.send(2, 10);
        append(&meter, 10..50);
        receivers.update(&matched(3), 45);
        assert_eq!(receivers.log_from(), Some(10));
        receivers.arrived(2);
        drop(sending);
        // The follower's progress is reported later.
        receivers.update(&matched(3), 45);
        assert_eq!(receivers.log_from(), Some(10));
        receivers.update(&matched(29), 45);
        assert_eq!(receivers.log_from(), Some(30));
        receivers.update(&matched(44), 45);
        assert_eq!(receivers.log_from(), None);
    }

    #[test]
    fn failed_transfer_or_removed_follower_retains_nothing() {
        let receivers = Receivers::default();
        drop(receivers.send(2, 10));
        receivers.update(&matched(3), 45);
        assert_eq!(receivers.log_from(), None);
        let _sending = receivers.send(2, 10);
        receivers.arrived(2);
        receivers.update(&BTreeMap::new(), 45);
        assert_eq!(receivers.log_from(), None);
    }

    #[test]
    fn transfer_to_a_released_receiver_counts_until_it_ends() {
        let receivers = Receivers::default();
        let sending = receivers.send(2, 10);
        receivers.release_all();
        assert_eq!((receivers.log_from(), receivers.is_transferring()), (None, true));
        drop(sending);
        assert!(!receivers.is_transferring());
    }

    #[test]
    fn receiver_slower_than_the_log_is_released() {
        let meter = Arc::<LogMeter>::default();
        let receivers = strict(&meter);
        append(&meter, 0..10);
        let _sending = receivers.send(2, 10);
        append(&meter, 10..30);
        receivers.arrived(2);
        append(&meter, 30..60);
        receivers.update(&matched(20), 60);
        assert_eq!(receivers.log_from(), Some(21), "its lag has not doubled");
        append(&meter, 60..90);
        receivers.update(&matched(30), 90);
        assert_eq!(receivers.log_from(), None);
    }
}
