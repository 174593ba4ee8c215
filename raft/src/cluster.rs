//! Node-wide coordination of the Raft groups: registry, cluster bootstrap, leader balancing and the peer service.

pub(crate) mod address_overrides;
pub(crate) mod bootstrap;
mod checkpoint_rpc;
pub(crate) mod leader_balancer;
pub(crate) mod peer_service;
pub(crate) mod registry;
pub(crate) mod segment_gc;
