//! Adapters from the WAL and the state store to openraft's storage traits.

pub(crate) mod checkpoint_handle;
pub(crate) mod log_store;
pub(crate) mod state_machine;
