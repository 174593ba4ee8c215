//! Blob GC: reclaims the space of stale values in blob files.

pub(super) mod collector;
pub(super) mod relocate;
pub(super) mod small_files;
