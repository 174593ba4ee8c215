//! A shard's replication state outside the Raft core, shared by the group, its tasks and its peer clients.

use std::sync::Arc;

use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use tokio::sync::SetOnce;
use tonic::Status;

use crate::replication::append_coalescing::AppendCoalescer;
use crate::replication::cancellation::Cancellation;
use crate::replication::catch_up::Receivers;
use crate::replication::commit_piggyback::CommitPiggyback;
use crate::replication::divergence_check::Divergence;
use crate::replication::heartbeat_coalescing::HeartbeatCoalescer;
use crate::replication::retention_floor::RetentionFloor;
use crate::replication::rollback_check::Acknowledged;
use crate::replication::suspension::Suspension;
use crate::settings::GroupSettings;
use crate::store::log_store::{LogFloor, LogMeter};

/// Each field is documented in the module of its type.
pub(crate) struct ReplicationState {
    pub receivers: Receivers,
    pub acknowledged: Acknowledged,
    pub retention_floor: RetentionFloor,
    pub divergence: Divergence,
    /// Set, with a description, if this node has lost acknowledged entries.
    pub lost: SetOnce<String>,
    pub cancellation: Cancellation,
    pub commit_piggyback: CommitPiggyback,
    pub append_coalescer: Arc<AppendCoalescer>,
    pub heartbeat_coalescer: HeartbeatCoalescer,
    pub suspension: Suspension,
    pub log_floor: LogFloor,
}

impl ReplicationState {
    pub fn new(settings: &GroupSettings, log: ShardLog, store: ShardStore, meter: Arc<LogMeter>) -> Self {
        Self {
            receivers: Receivers::new(settings, meter),
            acknowledged: Acknowledged::default(),
            retention_floor: RetentionFloor::default(),
            divergence: Divergence::new(log, store),
            lost: SetOnce::new(),
            cancellation: Cancellation::default(),
            commit_piggyback: CommitPiggyback::default(),
            append_coalescer: Arc::new(AppendCoalescer::new(settings.coalescing_delay_max)),
            // Half the bound, so that a delayed follower holds up a read no longer than it does a commit.
            heartbeat_coalescer: HeartbeatCoalescer::new(settings.coalescing_delay_max / 2),
            suspension: Suspension::default(),
            log_floor: LogFloor::default(),
        }
    }

    /// Fails once this node or its leader is found to have lost acknowledged entries.
    ///
    /// Such a replica does not respond to peers, campaign, propose or serve linearizable reads. If it believes that it is the
    /// leader it keeps sending, because only the responses tell its core that it was deposed.
    pub fn check_consistent(&self) -> Result<(), Status> {
        match self.lost.get() {
            None => self.divergence.check_not_ahead(),
            Some(lost) => Err(Status::data_loss(lost)),
        }
    }
}
