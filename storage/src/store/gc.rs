//! Tombstone GC: removes permanently deleted events and reclaims their space.

pub(super) mod events;
pub(super) mod mass_deletion;
pub(super) mod positions;
pub(super) mod scheduler;
