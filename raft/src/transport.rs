//! Peer transport: connections, streams and protobuf conversion.

pub(crate) mod append_timeout;
pub(crate) mod heartbeat_stream;
pub(crate) mod peers;
pub(crate) mod relocation;
pub(crate) mod revocable_stream;
pub(crate) mod wire;
