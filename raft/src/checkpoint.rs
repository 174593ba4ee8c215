//! Raft snapshot transfer. Cairn calls a Raft snapshot a checkpoint, because "snapshot" means an actor's snapshot.

pub(crate) mod fetch;
pub(crate) mod transfer;
