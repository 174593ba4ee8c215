//! Connections to nodes, the request streams multiplexed on them, and the outcome of each attempt.

pub(crate) mod activity;
pub(crate) mod attempt;
pub(crate) mod connector;
pub(crate) mod node_channels;
pub(crate) mod pipeline;
pub(crate) mod read_limiter;
