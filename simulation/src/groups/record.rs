//! A group's record, as the checker and the injected bugs read it from the log. It mirrors the node's private `StoredGroup`.

use bytes::Bytes;
use prost::Message;

const VERSION: u8 = 1;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Record {
    #[prost(bytes = "bytes", tag = "1")]
    pub settings: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub cluster_id: Bytes,
    #[prost(uint32, tag = "3")]
    pub generation: u32,
    /// The node that raised the generation.
    #[prost(uint64, tag = "4")]
    pub coordinator: u64,
    /// In each shard, every matching event up to this position is finished, unless its id is held.
    #[prost(uint64, repeated, tag = "5")]
    pub finished: Vec<u64>,
    /// The positions up to which a coordinator has read.
    #[prost(uint64, repeated, tag = "6")]
    pub read: Vec<u64>,
    #[prost(uint64, tag = "7")]
    pub deleted_events: u64,
    #[prost(message, repeated, tag = "8")]
    pub holds: Vec<Hold>,
}

/// An id whose events are finished up to the one before this.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Hold {
    #[prost(string, tag = "1")]
    pub persistence_id: String,
    #[prost(uint64, tag = "2")]
    pub sequence_number: u64,
    #[prost(uint64, tag = "3")]
    pub position: u64,
    #[prost(string, optional, tag = "4")]
    pub error: Option<String>,
    #[prost(uint64, tag = "5")]
    pub last_sequence_number: u64,
}

impl Record {
    /// # Panics
    /// If the node's format has changed, and this module has not.
    pub(crate) fn from_stored(stored: &Bytes) -> Self {
        assert_eq!(stored.first(), Some(&VERSION), "a group's record has an unknown version");
        let record = Self::decode(stored.slice(1..)).expect("a group's record is well formed");
        assert_eq!(record.to_stored(), stored, "a group's record has unknown fields");
        record
    }

    pub(crate) fn to_stored(&self) -> Bytes {
        [vec![VERSION], self.encode_to_vec()].concat().into()
    }
}
