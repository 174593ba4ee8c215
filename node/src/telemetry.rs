//! Metrics, resource usage and gRPC health.

pub(crate) mod fsync;
pub(crate) mod grpc_health;
pub(crate) mod metrics;
pub(crate) mod process;
