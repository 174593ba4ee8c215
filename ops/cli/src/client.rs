//! Clients for the commands: routed to the cluster, or direct to one node.

pub(crate) mod cluster;
pub(crate) mod credentials;
pub(crate) mod direct;
pub(crate) mod source;
