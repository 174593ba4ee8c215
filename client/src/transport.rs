//! Connections to nodes, and the request streams multiplexed on them.

pub(crate) mod activity;
pub(crate) mod connector;
pub(crate) mod node_channels;
pub(crate) mod pipeline;
pub(crate) mod read_limiter;
