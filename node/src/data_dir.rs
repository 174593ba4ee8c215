//! The small text files in a data directory: identity, peer hints and the quarantine marker.

pub(crate) mod checksummed_file;
pub(crate) mod identity;
pub(crate) mod peer_hints;
pub(crate) mod quarantine;
