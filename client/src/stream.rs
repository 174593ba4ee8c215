//! Server streams: resumption, downloads and idle timeouts.

pub(crate) mod download;
pub(crate) mod idle_timeout;
pub(crate) mod resumable;
