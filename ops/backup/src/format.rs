//! The archive format: object names and contents.
//!
//! | Name | Summary | Body |
//! |---|---|---|
//! | `cairn-archive` | [`Header`] | Empty |
//! | `cairn-reserve` | None: it only takes up space | |
//! | `bases/<first_increment>-shard-<shard>-<id>-<part>` | Empty | [`Frames`] |
//! | `increments/<number>` | [`Manifest`] | [`Entries`] |
//! | `restores/<microseconds>` | None: it is empty, and its name is the time of a restore | |
//!
//! Objects are immutable and written with create-if-absent. Increments are numbered densely from 1, so creating the next one is
//! a compare-and-swap on the whole archive. A base counts only once a manifest refers to it.
//!
//! Every later release must read this format: see `testdata/archive-v1`.

pub(crate) mod envelope;

use std::fmt;

use bytes::Bytes;
use cairn_api::v1::LogEntry;
use object_store::path::Path;
use prost::Message;

pub(crate) const BASES: &str = "bases";
pub(crate) const INCREMENTS: &str = "increments";
pub(crate) const RESTORES: &str = "restores";
/// What a request costs a restore, in bytes. It makes many small increments lead to a new base too.
pub(crate) const REQUEST_COST: u64 = 16 << 10;

/// The name of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    Header,
    Reserve,
    Part { first_increment: u64, shard: u16, id: u64, part: u32 },
    Increment(u64),
    Restore(i64),
}

impl Name {
    pub(crate) fn path(self) -> Path {
        Path::from(self.to_string())
    }

    /// Returns `None` for a file that is not Cairn's. Such files are never read or deleted.
    pub(crate) fn parse(path: &Path) -> Option<Self> {
        let (folder, file) = path.as_ref().split_once('/').unwrap_or(("", path.as_ref()));
        let name = match (folder, &file.split('-').collect::<Vec<_>>()[..]) {
            ("", ["cairn", "archive"]) => Self::Header,
            ("", ["cairn", "reserve"]) => Self::Reserve,
            (INCREMENTS, [number]) => Self::Increment(number.parse().ok()?),
            (RESTORES, [time]) => Self::Restore(time.parse().ok()?),
            (BASES, [first_increment, "shard", shard, id, part]) => Self::Part {
                first_increment: first_increment.parse().ok()?,
                shard: shard.parse().ok()?,
                id: u64::from_str_radix(id, 16).ok()?,
                part: part.parse().ok()?,
            },
            _ => return None,
        };
        (name.path() == *path).then_some(name)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header => out.write_str("cairn-archive"),
            Self::Reserve => out.write_str("cairn-reserve"),
            Self::Part { first_increment, shard, id, part } => {
                write!(out, "{BASES}/{first_increment:012}-shard-{shard}-{id:016x}-{part:06}")
            }
            Self::Increment(number) => write!(out, "{INCREMENTS}/{number:012}"),
            Self::Restore(time) => write!(out, "{RESTORES}/{time}"),
        }
    }
}

/// The cluster that an archive holds. A restored cluster's ancestry is inside its checkpoint frames.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Header {
    /// The 16 bytes of the UUID.
    #[prost(bytes = "bytes", tag = "1")]
    pub cluster_id: Bytes,
    #[prost(uint32, tag = "2")]
    pub shards: u32,
}

impl Header {
    pub(crate) fn new(cluster_id: uuid::Uuid, shards: u16) -> Self {
        Self { cluster_id: Bytes::copy_from_slice(cluster_id.as_bytes()), shards: shards.into() }
    }
}

/// The state of the whole archive after an increment, so that a reader or a restarted agent needs only the last one.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Manifest {
    /// When the agent last took a restore point, in microseconds since the Unix epoch. It never decreases.
    #[prost(int64, tag = "1")]
    pub time: i64,
    #[prost(message, repeated, tag = "2")]
    pub shards: Vec<Shard>,
    /// The newest increment that is a restore point, which may be this one. 0 if there is none.
    #[prost(uint64, tag = "3")]
    pub newest_point: u64,
    /// The oldest restore point that is retained, or 0 if there is none. What only earlier points need may have been deleted.
    #[prost(uint64, tag = "4")]
    pub oldest_point: u64,
    /// How often a shard has needed a new base because the cluster had dropped entries.
    #[prost(uint64, tag = "5")]
    pub gaps: u64,
    /// The cost of reading all increments so far, in bytes.
    #[prost(uint64, tag = "6")]
    pub cost: u64,
}

impl Manifest {
    /// The shards that have a base.
    pub(crate) fn bases(&self) -> impl Iterator<Item = (u16, &Base)> {
        (0..).zip(&self.shards).filter_map(|(shard, state)| Some((shard, state.base.as_ref()?)))
    }

    /// The first increment that a restore to this one reads.
    pub(crate) fn first_needed(&self) -> u64 {
        self.bases().map(|(_, base)| base.entries_from).min().unwrap_or(1)
    }

    /// About the size of the increments from the first that `oldest` needs to this one, whose number is `number`.
    pub(crate) fn increment_bytes(&self, number: u64, oldest: &Self) -> u64 {
        let (first, cost) = oldest.bases().map(|(_, base)| (base.entries_from, base.cost_before)).min().unwrap_or((1, 0));
        let count = (number + 1).saturating_sub(first);
        let entries = self.cost.saturating_sub(cost).saturating_sub(count.saturating_mul(REQUEST_COST));
        entries.saturating_add(count.saturating_mul(self.encoded_len() as u64 + envelope::OVERHEAD_BYTES))
    }

    /// Whether this restore point or a later one may need an object.
    pub(crate) fn retains(&self, name: Name) -> bool {
        match name {
            Name::Header | Name::Reserve | Name::Restore(_) => true,
            Name::Increment(number) => number >= self.first_needed(),
            Name::Part { first_increment, shard, .. } => self
                .shards
                .get(usize::from(shard))
                .and_then(|shard| shard.base.as_ref())
                .is_none_or(|base| first_increment >= base.first_increment),
        }
    }
}

/// How much of a shard is archived.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Shard {
    /// The newest base from which the entries are contiguous. Absent at first, and after a gap.
    #[prost(message, optional, tag = "1")]
    pub base: Option<Base>,
    /// The last log index that is archived.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The state hash at `index`. Always present in a restore point, and otherwise empty if it is unknown.
    #[prost(bytes = "bytes", tag = "3")]
    pub state_hash: Bytes,
    /// The checksum of the entry at `index`, by which a restarted agent recognizes the cluster's log.
    #[prost(fixed64, optional, tag = "4")]
    pub entry_checksum: Option<u64>,
}

/// A complete base.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Base {
    /// The number of the next increment when the base was requested.
    #[prost(uint64, tag = "1")]
    pub first_increment: u64,
    /// Tells apart the bases of a shard with the same `first_increment`.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    #[prost(uint32, tag = "3")]
    pub parts: u32,
    /// The total size of the frames.
    #[prost(uint64, tag = "4")]
    pub bytes: u64,
    /// The last log index that the base includes.
    #[prost(uint64, tag = "5")]
    pub index: u64,
    /// The state hash at `index`.
    #[prost(bytes = "bytes", tag = "6")]
    pub state_hash: Bytes,
    /// When the base was requested, in microseconds since the Unix epoch.
    #[prost(int64, tag = "7")]
    pub time: i64,
    /// No earlier increment holds an entry after `index`. It advances while the shard is idle, and never
    /// decreases from one base of a shard to the next.
    #[prost(uint64, tag = "8")]
    pub entries_from: u64,
    /// [`Manifest::cost`] before `entries_from`.
    #[prost(uint64, tag = "9")]
    pub cost_before: u64,
}

impl Base {
    pub(crate) fn part(&self, shard: u16, part: u32) -> Name {
        Name::Part { first_increment: self.first_increment, shard, id: self.id, part }
    }
}

/// Consecutive checkpoint frames.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Frames {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub frames: Vec<Bytes>,
}

/// The new log entries, with one element for each shard.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entries {
    #[prost(message, repeated, tag = "1")]
    pub shards: Vec<ShardEntries>,
}

/// Consecutive log entries, up to [`Shard::index`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ShardEntries {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<LogEntry>,
}

/// See [`Shard::entry_checksum`].
pub(crate) fn entry_checksum(entry: &LogEntry) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(&entry.payload, entry.term)
}
