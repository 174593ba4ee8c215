//! A group's record, as the checker and the injected bugs read it from the log. It mirrors the node's private `StoredGroup`.

use bytes::Bytes;
use prost::Message;

const VERSION: u8 = 1;
/// The epochs that one coordinator may use.
pub(crate) const EPOCHS_PER_COORDINATOR: u64 = 1 << 16;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Record {
    /// Empty if the group is deleted.
    #[prost(bytes = "bytes", tag = "1")]
    pub settings: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub cluster_id: Bytes,
    #[prost(uint32, tag = "3")]
    pub generation: u32,
    /// The node of the coordinator, or 0 after an operator has created, moved or deleted the group.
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
    /// The first epoch of the coordinator, which identifies it.
    #[prost(uint64, tag = "9")]
    pub epoch: u64,
    #[prost(int32, tag = "10")]
    pub paused: i32,
    #[prost(uint64, repeated, tag = "11")]
    pub counted: Vec<u64>,
    #[prost(uint64, repeated, tag = "12")]
    pub counted_events: Vec<u64>,
    #[prost(uint64, repeated, tag = "13")]
    pub waiting: Vec<u64>,
    #[prost(bool, tag = "15")]
    pub stopped: bool,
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
    /// Set while it is parked.
    #[prost(string, optional, tag = "4")]
    pub error: Option<String>,
    /// The end of the write at which it is parked or failing, or 0.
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

    /// The holds come last.
    pub(crate) fn to_stored(&self) -> Bytes {
        let (rest, holds) = (Self { holds: Vec::new(), ..self.clone() }, Self { holds: self.holds.clone(), ..Self::default() });
        [vec![VERSION], rest.encode_to_vec(), holds.encode_to_vec()].concat().into()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.settings.is_empty()
    }
}
