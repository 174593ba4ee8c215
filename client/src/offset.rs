//! The offset from which a subscription to all shards resumes. Errors carry it, so its fallible parsing is in `subscribe`.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use cairn_machine::{OffsetFilter, Position};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use uuid::Uuid;

/// Every event has an offset, and one of up to four shards needs no allocation.
const INLINE_BYTES: usize = 48;

/// The point after which a [`Subscription`](crate::Subscription) resumes. It is opaque, and valid on any node of the cluster that
/// returned it, or of a cluster that was restored from it at a later point, for [the same filter](crate::SubscribeRequest::after).
/// The default is before the first event.
///
/// Store it as [bytes](Self::as_bytes) or in its string form, which is Base64 and also its serde representation. With up to 16
/// shards, the string has at most 252 characters. Clients in other languages use the same bytes.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, derive_more::Debug)]
#[debug("SubscriptionOffset({:?})", self.to_string())]
#[serde(into = "String", try_from = "String")]
pub struct SubscriptionOffset(SmallVec<u8, INLINE_BYTES>);

impl SubscriptionOffset {
    /// Before the first event. Its bytes and its string are empty.
    pub const START: Self = Self(SmallVec::new());

    /// Copies the bytes, so that a stored offset does not keep its message in memory.
    pub(crate) fn received(bytes: &[u8]) -> Self {
        Self(SmallVec::from(bytes))
    }

    /// Returns the id of the offset's cluster and its position in each shard, or `None` for [`Self::START`].
    #[must_use]
    pub fn positions(&self) -> Option<(Uuid, Vec<Position>)> {
        cairn_api::Offset::from_bytes(&self.0).ok().map(|offset| (offset.cluster_id(), offset.positions().to_vec()))
    }

    /// Returns the filter that the offset records, or `None` if it is valid with any.
    #[must_use]
    pub fn filter(&self) -> Option<OffsetFilter> {
        cairn_api::Offset::from_bytes(&self.0).ok()?.filter()
    }

    /// Returns the offset as bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The offset after the given position of each shard, in shard order. It is valid with any filter.
///
/// # Panics
/// If no cluster can have that many shards.
#[must_use]
pub fn subscription_offset(cluster_id: Uuid, positions: Vec<Position>) -> SubscriptionOffset {
    SubscriptionOffset::received(&cairn_api::Offset::new(cluster_id, positions).to_bytes())
}

impl fmt::Display for SubscriptionOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl From<SubscriptionOffset> for String {
    fn from(offset: SubscriptionOffset) -> Self {
        offset.to_string()
    }
}
