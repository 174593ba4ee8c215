//! The newtypes of the vocabulary: two numbers of different meaning never share a type.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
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
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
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
        // Nearly every one is so, which is seen faster: each replica reads one for each command.
        if bytes.first().is_some_and(u8::is_ascii_graphic) && bytes.is_ascii() {
            return Ok(Self(Name::new(bytes)));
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

impl FromStr for PersistenceId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        Self::new(text)
    }
}

impl TryFrom<String> for PersistenceId {
    type Error = Invalid;

    fn try_from(text: String) -> Result<Self, Invalid> {
        Self::new(text)
    }
}

impl From<PersistenceId> for String {
    fn from(persistence_id: PersistenceId) -> Self {
        persistence_id.as_str().to_owned()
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
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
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

impl Timestamp {
    /// Milliseconds since 1970 UTC, rounded down: the unit of snapshots' timestamps, and so of [`Criteria`](crate::Criteria).
    #[must_use]
    pub fn as_millis(self) -> i64 {
        self.0.div_euclid(1_000)
    }
}

impl From<Timestamp> for SystemTime {
    fn from(Timestamp(micros): Timestamp) -> Self {
        let distance = Duration::from_micros(micros.unsigned_abs());
        if micros < 0 { Self::UNIX_EPOCH - distance } else { Self::UNIX_EPOCH + distance }
    }
}

/// Names one save of a snapshot, so that a retry of it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SaveId(pub Uuid);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_and_numbers_are_stored_as_their_text_and_digits_and_a_blank_id_is_not_read() {
        let (text, read) = (r#"["cart|1",7]"#, serde_json::from_str::<(PersistenceId, SequenceNumber)>);
        let value = ("cart|1".parse().expect("not blank"), SequenceNumber(7));
        assert_eq!(read(text).expect("is read"), value);
        assert_eq!(serde_json::to_string(&value).expect("is written"), text);
        assert!(read(r#"[" ",7]"#).is_err_and(|error| error.to_string().contains("blank")));
    }

    #[test]
    fn a_persistence_id_is_any_text_that_is_not_blank_however_it_begins() {
        for bytes in (0..=u16::MAX).map(u16::to_be_bytes) {
            let is_legal = std::str::from_utf8(&bytes).is_ok_and(|text| !text.trim().is_empty());
            assert_eq!(PersistenceId::new(bytes).is_ok(), is_legal, "{bytes:?}");
        }
    }

    #[test]
    fn a_timestamp_is_the_same_moment_in_milliseconds_and_as_a_time() {
        assert_eq!([1_999, -1].map(|micros| Timestamp(micros).as_millis()), [1, -1]);
        let [before, after] = [-2, 3].map(|micros| SystemTime::from(Timestamp(micros)));
        assert_eq!(after.duration_since(SystemTime::UNIX_EPOCH).ok(), Some(Duration::from_micros(3)));
        assert_eq!(after.duration_since(before).ok(), Some(Duration::from_micros(5)));
    }
}
