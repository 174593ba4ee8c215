//! Query offsets: the positions from which queries resume.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use cairn_client::{Cairn, Error, OffsetFilter, Position, SequenceNumber, ShardId, SubscriptionOffset};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// A position from which a query can resume. It is exclusive: the query starts with the next event.
///
/// To store an offset, use its string form, which is also its serde representation. It is valid for the query that returned it,
/// and for one with a narrower slice range. Any other query fails with [`Error::Invalid`].
///
/// A restored cluster accepts the offsets of the original up to the restore point. For a later one a query fails with
/// [`Error::Rewind`], whose offset converts to this type.
///
/// Akka: `Offset`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Offset {
    /// Before the first event.
    ///
    /// Akka: `NoOffset`, `Offset.noOffset`.
    #[default]
    Start,
    /// An event of a single journal. Queries by persistence id take a range instead: start it at the next sequence number.
    ///
    /// Akka: `Sequence`, `Offset.sequence`.
    Sequence(SequenceNumber),
    /// A position in each shard of a cluster. A shard that is not listed is at its start.
    Positions {
        /// The cluster that assigned the positions. `None` in an offset that was stored before version 0.3, which is not checked
        /// against a restore.
        cluster_id: Option<Uuid>,
        /// The filter of the query that returned it. `None`, as in an offset that was stored before version 0.3, suits any query.
        filter: Option<OffsetFilter>,
        /// The cluster's shard count.
        shards: u16,
        /// The last position delivered or skipped in each shard.
        positions: BTreeMap<ShardId, Position>,
    },
}

/// Error returned when a string is not a valid [`Offset`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid offset")]
pub struct OffsetError {
    text: String,
}

impl Offset {
    /// Before the first event.
    pub const START: Self = Self::Start;

    /// The offset after the given position of each shard, in shard order.
    pub(super) fn at(cluster_id: Uuid, filter: Option<OffsetFilter>, positions: Vec<Position>) -> Self {
        let shards = positions.len() as u16;
        let positions = (0..).map(ShardId).zip(positions).filter(|(_, position)| position.0 > 0).collect();
        Self::Positions { cluster_id: Some(cluster_id), filter, shards, positions }
    }

    /// Returns the per-shard positions, checking that they name the same events in this cluster, and that a query with the
    /// filter `wanted` skips none.
    pub(super) async fn positions(&self, cairn: &Cairn, wanted: OffsetFilter) -> Result<BTreeMap<ShardId, Position>, Error> {
        let shards = cairn.shards().await?;
        match self {
            Self::Start => Ok(BTreeMap::new()),
            Self::Positions { cluster_id, filter, shards: found, positions } if *found == shards => {
                if let Some(filter) = filter {
                    filter.admit(wanted).map_err(|mismatch| Error::Invalid { message: mismatch.to_string() })?;
                }
                if let Some(cluster_id) = cluster_id {
                    cairn.check_positions(*cluster_id, positions.clone()).await.map_err(in_query_terms)?;
                }
                Ok(positions.clone())
            }
            other => Err(Error::Invalid { message: format!("offset {other} is not valid for a query over {shards} shards") }),
        }
    }
}

/// Makes the message of a rewind name an offset that a query accepts.
fn in_query_terms(error: Error) -> Error {
    let Error::Rewind { offset, message } = error else { return error };
    Error::Rewind { message: message.replace(&offset.to_string(), &Offset::from(&offset).to_string()), offset }
}

impl From<&SubscriptionOffset> for Offset {
    fn from(offset: &SubscriptionOffset) -> Self {
        offset.positions().map_or(Self::Start, |(cluster_id, positions)| Self::at(cluster_id, offset.filter(), positions))
    }
}

impl fmt::Display for Offset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start => f.write_str("start"),
            Self::Sequence(number) => write!(f, "sequence:{}", number.0),
            Self::Positions { cluster_id, filter, shards, positions } => {
                write!(f, "positions:{shards}")?;
                cluster_id.iter().try_for_each(|id| write!(f, "@{id}"))?;
                filter.iter().try_for_each(|filter| write!(f, "/{:016x}", filter.to_bits()))?;
                positions.iter().try_for_each(|(shard, position)| write!(f, ",{}={}", shard.0, position.0))
            }
        }
    }
}

impl FromStr for Offset {
    type Err = OffsetError;

    fn from_str(text: &str) -> Result<Self, OffsetError> {
        parse(text).ok_or_else(|| OffsetError { text: text.to_owned() })
    }
}

fn parse(text: &str) -> Option<Offset> {
    if text == "start" {
        return Some(Offset::Start);
    }
    if let Some(number) = text.strip_prefix("sequence:") {
        return Some(Offset::Sequence(SequenceNumber(number.parse().ok()?)));
    }
    let mut fields = text.strip_prefix("positions:")?.split(',');
    let head = fields.next()?;
    let (head, filter) = match head.split_once('/') {
        Some((head, bits)) if bits.len() == 16 => (head, Some(OffsetFilter::from_bits(u64::from_str_radix(bits, 16).ok()?)?)),
        _ => (head, None),
    };
    let (shards, cluster_id) = match head.split_once('@') {
        Some((shards, id)) => (shards, Some(id.parse().ok()?)),
        None => (head, None),
    };
    let shards = shards.parse().ok()?;
    let mut positions = BTreeMap::new();
    for field in fields {
        let (shard, position) = field.split_once('=')?;
        let shard = shard.parse().ok().filter(|shard| *shard < shards)?;
        if positions.insert(ShardId(shard), Position(position.parse().ok()?)).is_some() {
            return None;
        }
    }
    Some(Offset::Positions { cluster_id, filter, shards, positions })
}

impl From<Offset> for String {
    fn from(offset: Offset) -> Self {
        offset.to_string()
    }
}

impl TryFrom<String> for Offset {
    type Error = OffsetError;

    fn try_from(text: String) -> Result<Self, OffsetError> {
        text.parse()
    }
}
