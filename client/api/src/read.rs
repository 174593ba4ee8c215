//! The request of `Streams.Read` and its wire conversions.

use cairn_machine::{Invalid, PersistenceId, SequenceNumber, Skipped, TimeRange, Timestamp};

use crate::event::persistence_id;
use crate::journal::Freshness;
use crate::number::{sequence_number, signed, unsigned};
use crate::v1::{self, read_request};

/// Which events of a range are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Count {
    /// All of them.
    All,
    /// At most this many, from where the read starts.
    Limit(u64),
    /// At most this many of the newest.
    Last(u64),
}

impl Count {
    /// The maximum number of events.
    #[must_use]
    pub fn events_max(self) -> u64 {
        match self {
            Self::All => u64::MAX,
            Self::Limit(events) | Self::Last(events) => events,
        }
    }
}

/// A request to read a range of a journal's events in either direction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Read {
    /// The journal.
    pub persistence_id: PersistenceId,
    /// The lowest sequence number, inclusive. At least 1.
    pub min: SequenceNumber,
    /// The highest sequence number, inclusive.
    pub max: SequenceNumber,
    /// Whether the newest event comes first.
    pub backward: bool,
    /// Which events of the range are read.
    pub count: Count,
    /// Whether to also return logically deleted events.
    pub include_deleted: bool,
    /// Whether to also return skipped events. A decoded request withholds their content, until the server has checked the caller.
    pub skipped: Skipped,
    /// The consistency level.
    pub freshness: Freshness,
    /// The times of the events.
    pub times: TimeRange,
}

impl Read {
    /// A linearizable read of the whole journal, oldest event first.
    #[must_use]
    pub fn new(persistence_id: PersistenceId) -> Self {
        let (min, max) = (SequenceNumber(1), SequenceNumber::MAX);
        Self {
            persistence_id,
            min,
            max,
            backward: false,
            count: Count::All,
            include_deleted: false,
            skipped: Skipped::Omitted,
            freshness: Freshness::Strong,
            times: TimeRange::ALL,
        }
    }
}

impl TryFrom<v1::ReadRequest> for Read {
    type Error = Invalid;

    fn try_from(wire: v1::ReadRequest) -> Result<Self, Invalid> {
        Ok(Self {
            persistence_id: persistence_id(wire.persistence_id)?,
            min: sequence_number("sequence_number_min", wire.sequence_number_min.unwrap_or(1))?.max(SequenceNumber(1)),
            max: sequence_number("sequence_number_max", wire.sequence_number_max.unwrap_or(i64::MAX))?,
            backward: wire.backward,
            count: match wire.count {
                None => Count::All,
                Some(read_request::Count::Limit(events)) => Count::Limit(unsigned("limit", events)?),
                Some(read_request::Count::Last(events)) => Count::Last(unsigned("last", events)?),
            },
            include_deleted: wire.include_deleted,
            skipped: Skipped::new(wire.include_skipped, false),
            freshness: wire.freshness.try_into()?,
            times: TimeRange::between(wire.since_micros.map(Timestamp), wire.until_micros.map(Timestamp)),
        })
    }
}

impl From<Read> for v1::ReadRequest {
    fn from(read: Read) -> Self {
        Self {
            persistence_id: read.persistence_id.as_str().to_owned(),
            sequence_number_min: Some(read.min.to_wire()),
            sequence_number_max: Some(read.max.to_wire()),
            backward: read.backward,
            count: match read.count {
                Count::All => None,
                Count::Limit(events) => Some(read_request::Count::Limit(signed(events))),
                Count::Last(events) => Some(read_request::Count::Last(signed(events))),
            },
            include_deleted: read.include_deleted,
            include_skipped: read.skipped.is_requested(),
            freshness: Some(read.freshness.into()),
            since_micros: Some(read.times.since.0),
            until_micros: Some(read.times.until.0),
        }
    }
}
