//! Checkers: invariants while a run is in progress, liveness after its faults, and properties of its history afterwards.

pub(crate) mod backup;
pub(crate) mod exits;
pub(crate) mod final_reads;
mod finished_run;
pub(crate) mod groups;
mod h1_vacuity;
pub(crate) mod history;
pub(crate) mod index;
pub(crate) mod invariants;
mod l1_healed_recovers;
mod l2_quorum_serves;
pub(crate) mod pipelines;
pub(crate) mod r12_state_store_survives;
mod r15_same_state;
pub(crate) mod r18_corrupt_node_stays_down;
pub(crate) mod times;

/// A violated property: its name and a description.
pub(crate) type Finding = (&'static str, String);
