//! Whether a caller's commands are forwarded.

use cairn_api::v1::{Failure, Reason};
use cairn_api::{FORWARD_METADATA, SHARDS_METADATA};
use cairn_raft::Group;
use tonic::metadata::MetadataMap;

/// What happens to a caller's commands for a shard that another node leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Routing {
    Forward,
    /// They fail with the leader's address.
    Redirect,
}

impl Routing {
    /// The routing that an RPC asks for.
    pub(crate) fn of(metadata: &MetadataMap) -> Result<Self, Failure> {
        match metadata.get(FORWARD_METADATA).map(|value| value.as_bytes()) {
            Some(value) if value.eq_ignore_ascii_case(b"true") => Ok(Self::Forward),
            Some(value) if value.eq_ignore_ascii_case(b"false") => Ok(Self::Redirect),
            Some(_) => Err(Failure::new(Reason::Invalid, format!("metadata {FORWARD_METADATA}: must be `true` or `false`"))),
            None if metadata.contains_key(SHARDS_METADATA) => Ok(Self::Redirect),
            None => Ok(Self::Forward),
        }
    }

    /// Whether commands for a shard's group are forwarded right now.
    pub(crate) fn forwards(self, group: &Group) -> bool {
        self == Self::Forward && !group.is_leader()
    }
}
