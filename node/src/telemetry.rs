//! Metrics and the HTTP probe endpoints.

pub(crate) mod fsync;
pub(crate) mod grpc_health;
pub(crate) mod http;
pub(crate) mod metrics;
pub(crate) mod process;
pub(crate) mod timings;
