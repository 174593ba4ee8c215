//! Everything that bounds a node's work: commands, streams, memory, file descriptors and disk space.

pub(crate) mod admission;
pub(crate) mod decode_permits;
pub(crate) mod descriptors;
pub(crate) mod disk_space;
pub(crate) mod group_memory;
pub(crate) mod memory;
pub(crate) mod pipeline_window;
pub(crate) mod read_budget;
pub(crate) mod stream_permits;

use std::sync::Arc;

use crate::settings::{LimitSettings, Settings};
use crate::telemetry::metrics::Metrics;
use admission::{Admission, InFlight};
use group_memory::GroupMemory;
use memory::Budget;
use pipeline_window::Pipelined;
use read_budget::ReadBudgets;
use stream_permits::PermitPool;

/// Limit on the bases that a node streams concurrently. Each pins files of the state store.
const BASES_MAX: usize = 8;

/// The permit pools and budgets that all clients of a node share.
pub(crate) struct Limits {
    pub admission: Arc<Admission>,
    pub memory: Arc<Budget>,
    pub group_memory: GroupMemory,
    pub pipelined: Arc<Pipelined>,
    pub read_budgets: ReadBudgets,
    pub replays: PermitPool,
    /// For inline reads. A separate pool, because they cannot be evicted.
    pub inline_reads: PermitPool,
    /// For highest-sequence-number reads that wait for a sequence number.
    pub waiting_reads: PermitPool,
    /// For reads that wait for a sequence number before they take a replay permit.
    pub waiting_replays: PermitPool,
    pub follows: PermitPool,
    pub bases: PermitPool,
}

impl Limits {
    pub(crate) fn new(Settings { limits, memory, cluster, .. }: &Settings, metrics: &Metrics) -> Self {
        let command_bytes_max = limits.in_flight_bytes_max.min(Budget::command_bytes(memory.buffer_bytes_max));
        Self {
            admission: Admission::new(limits.in_flight_commands_max, command_bytes_max),
            memory: Budget::new(memory.buffer_bytes_max, metrics),
            group_memory: GroupMemory::new(
                memory.consumer_bytes_max,
                cluster.shard_count(),
                metrics.consumer_buffer_bytes.clone(),
            ),
            pipelined: Arc::default(),
            read_budgets: ReadBudgets::new(),
            replays: PermitPool::new(limits.replays_max),
            inline_reads: PermitPool::new(limits.replays_max),
            waiting_reads: PermitPool::new(limits.in_flight_commands_max),
            waiting_replays: PermitPool::new(limits.replays_max),
            follows: PermitPool::new(limits.follows_max),
            bases: PermitPool::new(BASES_MAX),
        }
    }

    /// The client work currently in progress.
    pub(crate) fn in_flight(&self, limits: &LimitSettings) -> InFlight {
        InFlight {
            commands: self.admission.commands(),
            command_bytes: self.admission.bytes(),
            replays: limits.replays_max - self.replays.free(),
            inline_reads: limits.replays_max - self.inline_reads.free(),
            follows: limits.follows_max - self.follows.free(),
        }
    }
}
