//! Checkers: invariants while a run is in progress, and properties of its history afterwards.

pub(crate) mod backup;
pub(crate) mod final_reads;
pub(crate) mod history;
pub(crate) mod index;
pub(crate) mod invariants;
pub(crate) mod pipelines;
pub(crate) mod times;
