//! Tests of whole groups in one process. Unit tests are next to their modules.

mod abandoned_streams;
mod checkpoint_backoff;
mod cluster;
mod coalescing;
mod divergence;
mod early_election;
mod failed_leadership_transfer;
mod harness;
mod heartbeats;
mod high_latency;
mod log_compaction;
mod lost_store;
mod membership;
mod network;
mod peer_service;
mod resolving_reads;
mod retention_floor;
mod rollback_check;
mod single_voter_change;
mod snapshot_transfer;
mod step_down;
mod storage_suite;
mod store_stall;
pub(crate) mod time_control;
mod unresponsive_followers;
