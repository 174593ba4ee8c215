//! The newtypes of the vocabulary: two numbers of different meaning never share a type.

use std::fmt;

use uuid::Uuid;

use crate::event::Invalid;
use crate::limits::{PERSISTENCE_ID_BYTES_MAX, WRITER_ID_BYTES_MAX};
use crate::name::Name;

/// A persistence id of up to so many bytes needs no allocation: the name of a type and a UUID fit, and the whole is 64 bytes.
const PERSISTENCE_ID_IN_PLACE_BYTES: usize = 62;
/// The same of a writer id: a UUID fits, and the whole is 40 bytes.
const WRITER_ID_IN_PLACE_BYTES: usize = 38;

/// Names one journal: UTF-8, not blank, at most [`PERSISTENCE_ID_BYTES_MAX`] bytes; compared bytewise, never normalised
/// (contract 1.3). NUL and any other character is legal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PersistenceId(Name<PERSISTENCE_ID_IN_PLACE_BYTES>);

impl PersistenceId {
    /// Parses a persistence id.
    ///
    /// # Errors
    /// [`Invalid::PersistenceId`] if it is blank, too long or not UTF-8.
    pub fn new(text: impl AsRef<[u8]>) -> Result<Self, Invalid> {
        let bytes = text.as_ref();
        if bytes.len() > PERSISTENCE_ID_BYTES_MAX {
            return Err(Invalid::PersistenceId { reason: "longer than 1024 bytes" });
        }
        match std::str::from_utf8(bytes) {
            Err(_) => Err(Invalid::PersistenceId { reason: "not UTF-8" }),
            Ok(text) if text.trim().is_empty() => Err(Invalid::PersistenceId { reason: "blank" }),
            Ok(_) => Ok(Self(Name::new(bytes))),
        }
    }

    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(self.as_bytes()).expect("checked when it was parsed")
    }

    /// The id as bytes of UTF-8.
    #[must_use]
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl fmt::Display for PersistenceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for PersistenceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

/// One incarnation of a persistent actor: a UUID of our client, any text of a foreign plugin, empty if unknown (contract 1.3).
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriterId(Name<WRITER_ID_IN_PLACE_BYTES>);

impl WriterId {
    /// Parses a writer id.
    ///
    /// # Errors
    /// [`Invalid::WriterId`] if it is too long or not UTF-8.
    #[inline]
    pub fn new(text: impl AsRef<[u8]>) -> Result<Self, Invalid> {
        let bytes = text.as_ref();
        if bytes.len() > WRITER_ID_BYTES_MAX {
            return Err(Invalid::WriterId { reason: "longer than 128 bytes" });
        }
        // A UUID is ASCII, which is seen faster; every replayed event has one.
        if !bytes.is_ascii() && std::str::from_utf8(bytes).is_err() {
            return Err(Invalid::WriterId { reason: "not UTF-8" });
        }
        Ok(Self(Name::new(bytes)))
    }

    /// The id as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(self.as_bytes()).expect("checked when it was parsed")
    }

    /// The id as bytes of UTF-8.
    #[must_use]
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Whether it is the empty id, which stands for an unknown writer.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.as_bytes().is_empty()
    }
}

impl From<Uuid> for WriterId {
    fn from(uuid: Uuid) -> Self {
        Self(Name::new(uuid.hyphenated().encode_lower(&mut Uuid::encode_buffer()).as_bytes()))
    }
}

impl fmt::Display for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// An event's place in its journal, from 1; 0 stands before the first. At most [`SequenceNumber::MAX`], as the wire's and
    /// the actors' numbers are signed.
    SequenceNumber(u64)
}
number! {
    /// The number that a writer's claim of a journal got; a lower one is fenced for ever.
    WriterEpoch(u64)
}
number! {
    /// An event's place in its shard: dense, from 1, in commit order.
    Position(u64)
}
number! {
    /// A journal's number inside its shard, from 1; never reused.
    JournalId(u64)
}
number! {
    /// How many snapshots of one persistence id were ever saved; the n-th save has number n.
    SaveNumber(u64)
}
number! {
    /// A shard, from 0: exactly one Raft group.
    ShardId(u16)
}
number! {
    /// A node of the cluster; never reused.
    NodeId(u64)
}
number! {
    /// Microseconds since 1970 UTC by the leader's clock, made non-decreasing in each journal.
    Timestamp(i64)
}

impl SequenceNumber {
    /// The greatest sequence number: "no upper bound" in a replay, "everything" in a deletion (contract 1.2).
    pub const MAX: Self = Self(i64::MAX as u64);

    /// The number as it stands on the wire.
    #[must_use]
    pub fn to_wire(self) -> i64 {
        i64::try_from(self.0).unwrap_or(i64::MAX)
    }
}

impl Position {
    /// The position as it stands on the wire: a shard would have to take a million events a second for 290,000 years to run out of them.
    #[must_use]
    pub fn to_wire(self) -> i64 {
        i64::try_from(self.0).unwrap_or(i64::MAX)
    }
}

/// Names one save of a snapshot, so that a retry of it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SaveId(pub Uuid);
