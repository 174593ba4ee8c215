//! Followers that are sent a checkpoint, and what the log keeps for them until they have caught up.
//!
//! The checkpoint of a large shard travels for long, and meanwhile more may be written than the log keeps for everybody. Whoever got it
//! reads on in the log where it ends: were that gone it would need another checkpoint, which would come too late as well.
//!
//! Invariants
//! - What a receiver lacks stays in the log from when its checkpoint leaves until it needs no more than is kept for everybody.
//! - Nobody holds the log for ever: a receiver that falls twice as far behind as it was when its checkpoint came reads more slowly than
//!   others write, and is given up. All of them are where the node gets short of room, files or memory (see `group/upkeep`).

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
    /// So much of the log may everybody lack who reads it.
    behind_bytes_max: u64,
    followers: Mutex<BTreeMap<u64, Receiver>>,
    /// Each checkpoint that is on its way holds it, also one whose receiver was given up.
    sent: Arc<()>,
}

/// A checkpoint on its way.
pub(crate) struct Sending {
    _sent: Arc<()>,
}

struct Receiver {
    /// The first entry that it lacks.
    log_from: u64,
    checkpoint: Checkpoint,
}

enum Checkpoint {
    /// It is on its way as long as somebody holds this.
    Sent(Weak<Sending>),
    /// So many bytes of the log the receiver may lack while it catches up.
    Arrived { behind_bytes_max: u64 },
}

impl Receivers {
    pub fn new(settings: &GroupSettings, meter: Arc<LogMeter>) -> Self {
        Self { shard: settings.shard, meter, behind_bytes_max: settings.log_behind_bytes_max, ..Self::default() }
    }

    /// A checkpoint leaves for a follower, which will read the log from an entry on: that stays as long as what this gives is held, and
    /// where the checkpoint has arrived by then, until the follower has caught up.
    #[must_use]
    pub fn send(&self, node_id: u64, log_from: u64) -> Arc<Sending> {
        let sending = Arc::new(Sending { _sent: Arc::clone(&self.sent) });
        let checkpoint = Checkpoint::Sent(Arc::downgrade(&sending));
        self.lock().insert(node_id, Receiver { log_from, checkpoint });
        sending
    }

    /// The checkpoint has arrived. To be said while what [`Self::send`] gave is held.
    pub fn arrived(&self, node_id: u64) {
        if let Some(receiver) = self.lock().get_mut(&node_id) {
            let behind_bytes = self.meter.bytes_from(receiver.log_from);
            let behind_bytes_max = behind_bytes.saturating_mul(2).max(self.behind_bytes_max);
            receiver.checkpoint = Checkpoint::Arrived { behind_bytes_max };
        }
    }

    /// Takes note of what the followers hold by now, and lets go whoever needs nothing before `kept_from`, which stays for everybody.
    pub fn look(&self, matched: &BTreeMap<u64, Option<RaftLogId>>, kept_from: u64) {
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
                receiver.log_from < kept_from && !is_too_slow
            }
        });
    }

    /// Keeps nothing for them any more.
    pub fn give_up(&self) {
        let is_over =
            |receiver: &Receiver| matches!(&receiver.checkpoint, Checkpoint::Sent(sending) if sending.strong_count() == 0);
        for (node_id, _) in std::mem::take(&mut *self.lock()).into_iter().filter(|(_, receiver)| !is_over(receiver)) {
            tracing::warn!(
                shard = %self.shard,
                node_id,
                "the log keeps nothing more for a follower behind its checkpoint, so that it will need another one: the disk is nearly full, \
                 or the log has too many files, or more entries than `raft.log_entries_max`"
            );
        }
    }

    /// The first entry that a receiver lacks, or will lack; none: there is no receiver.
    pub fn log_from(&self) -> Option<u64> {
        self.lock().values().map(|receiver| receiver.log_from).min()
    }

    /// Whether a checkpoint is on its way.
    pub fn are_sent_checkpoints(&self) -> bool {
        Arc::strong_count(&self.sent) > 1
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Receiver>> {
        self.followers.lock().expect("no one panics while holding it")
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use cairn_storage::log::LogEntry;

    use super::*;
    use crate::store::log_store::entry_id;
    use crate::type_config::log_id;

    /// Keeps no more than it must.
    fn strict(meter: &Arc<LogMeter>) -> Receivers {
        let settings = GroupSettings { log_behind_bytes_max: 0, ..GroupSettings::new(ShardId(0)) };
        Receivers::new(&settings, meter.clone())
    }

    /// Entries of a megabyte each.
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
    fn the_log_is_kept_for_a_receiver_until_it_has_caught_up() {
        let meter = Arc::<LogMeter>::default();
        let receivers = strict(&meter);
        append(&meter, 0..10);
        let sending = receivers.send(2, 10);
        append(&meter, 10..50);
        receivers.look(&matched(3), 45);
        assert_eq!(receivers.log_from(), Some(10));
        receivers.arrived(2);
        drop(sending);
        // What it holds is told later.
        receivers.look(&matched(3), 45);
        assert_eq!(receivers.log_from(), Some(10));
        receivers.look(&matched(29), 45);
        assert_eq!(receivers.log_from(), Some(30));
        receivers.look(&matched(44), 45);
        assert_eq!(receivers.log_from(), None);
    }

    #[test]
    fn nothing_is_kept_for_a_follower_whose_checkpoint_did_not_come_or_that_was_removed() {
        let receivers = Receivers::default();
        drop(receivers.send(2, 10));
        receivers.look(&matched(3), 45);
        assert_eq!(receivers.log_from(), None);
        let _sending = receivers.send(2, 10);
        receivers.arrived(2);
        receivers.look(&BTreeMap::new(), 45);
        assert_eq!(receivers.log_from(), None);
    }

    #[test]
    fn the_checkpoint_of_a_receiver_that_was_given_up_is_on_its_way_until_it_ends() {
        let receivers = Receivers::default();
        let sending = receivers.send(2, 10);
        receivers.give_up();
        assert_eq!((receivers.log_from(), receivers.are_sent_checkpoints()), (None, true));
        drop(sending);
        assert!(!receivers.are_sent_checkpoints());
    }

    #[test]
    fn a_receiver_that_reads_more_slowly_than_others_write_is_given_up() {
        let meter = Arc::<LogMeter>::default();
        let receivers = strict(&meter);
        append(&meter, 0..10);
        let _sending = receivers.send(2, 10);
        append(&meter, 10..30);
        receivers.arrived(2);
        append(&meter, 30..60);
        receivers.look(&matched(20), 60);
        assert_eq!(receivers.log_from(), Some(21), "it lacks less than twice what it did");
        append(&meter, 60..90);
        receivers.look(&matched(30), 90);
        assert_eq!(receivers.log_from(), None);
    }
}
