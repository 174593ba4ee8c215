//! Tombstone GC: removes permanently deleted events and reclaims their space.
//!
//! A deletion first only updates the journal's head. Then `events` writes tombstones for the deleted chunks, `positions`
//! collapses their position records, `blocks` rewrites the blocks that copy them, and `scheduler` runs a major compaction or blob
//! GC when that pays off. `mass_deletion` detects bulk deletes, whose space is reclaimed more eagerly.

pub(super) mod blocks;
pub(super) mod events;
pub(super) mod mass_deletion;
pub(super) mod positions;
pub(super) mod scheduler;
