//! What a shard keeps about its replication beside the core: the group, its tasks and its clients of the peers all look at the same one.

use std::sync::Arc;

use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use tokio::sync::SetOnce;
use tonic::Status;

use crate::replication::append_coalescing::Trailing;
use crate::replication::cancellation::Closing;
use crate::replication::catch_up::Receivers;
use crate::replication::commit_piggyback::CommitNews;
use crate::replication::divergence_check::Divergence;
use crate::replication::heartbeat_coalescing::TrailingBeats;
use crate::replication::retention_floor::HeldByAll;
use crate::replication::rollback_check::Acknowledged;
use crate::replication::suspension::Silence;
use crate::settings::GroupSettings;
use crate::store::log_store::{LogFloor, LogMeter};

/// See the module, and that of each part.
pub(crate) struct Replicating {
    pub receivers: Receivers,
    pub acknowledged: Acknowledged,
    pub held_by_all: HeldByAll,
    pub divergence: Divergence,
    /// What this node has acknowledged and does not hold any more.
    pub lost: SetOnce<String>,
    pub closing: Closing,
    pub commit_news: CommitNews,
    pub trailing: Arc<Trailing>,
    pub trailing_beats: TrailingBeats,
    pub silence: Silence,
    pub log_floor: LogFloor,
}

impl Replicating {
    pub fn new(settings: &GroupSettings, log: ShardLog, tables: ShardStore, meter: Arc<LogMeter>) -> Self {
        Self {
            receivers: Receivers::new(settings, meter),
            acknowledged: Acknowledged::default(),
            held_by_all: HeldByAll::default(),
            divergence: Divergence::new(log, tables),
            lost: SetOnce::new(),
            closing: Closing::default(),
            commit_news: CommitNews::default(),
            trailing: Arc::new(Trailing::new(settings.trailing_max)),
            // A read waits no longer for a follower that trails than a commit does.
            trailing_beats: TrailingBeats::new(settings.trailing_max / 2),
            silence: Silence::default(),
            log_floor: LogFloor::default(),
        }
    }

    /// Refuses once something that was acknowledged is found to be lost: by this node, or by its leader. Such a replica answers no peer,
    /// stands for no election, proposes nothing and serves no linearizable read. If it takes itself for the leader it goes on calling the
    /// others: only by their answers does its core hear that it was deposed.
    pub fn check_sound(&self) -> Result<(), Status> {
        match self.lost.get() {
            None => self.divergence.check_not_ahead(),
            Some(lost) => Err(Status::data_loss(lost)),
        }
    }
}
