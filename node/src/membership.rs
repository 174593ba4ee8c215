//! Cluster membership: how a node gets its identity ([`discovery`]), and how members are added and removed ([`changes`]).

pub(crate) mod changes;
pub(crate) mod discovery;
