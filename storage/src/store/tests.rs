//! Tests that compare the state store with an in-memory model across flushes, crashes and restarts.

mod blocks;
mod components;
mod concurrent;
mod corruption;
mod crashes;
mod deletion;
pub(crate) mod fixture;
mod flushing;
pub(crate) mod harness;
mod mass_deletions;
mod model;
mod purge;
mod read_races;
mod reading;
mod repair;
mod revisions;
mod source_offsets;
mod space;
