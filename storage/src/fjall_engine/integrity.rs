//! Corruption detection for the files that fjall keeps.

pub(super) mod file_trailer;
pub(super) mod foreign_files;
pub(super) mod keyspace_list;
pub(super) mod open_checks;
pub(super) mod scrub;
pub(super) mod verify_marker;
