//! Metrics and the HTTP probe endpoints.

pub(crate) mod fsync;
pub(crate) mod http;
pub(crate) mod metrics;
pub(crate) mod process;
