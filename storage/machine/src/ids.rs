//! Newtypes for ids and numbers, so that values with different meanings never share a type.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::event::Invalid;
use crate::limits::{PERSISTENCE_ID_BYTES_MAX, WRITER_ID_BYTES_MAX};
use crate::name::Name;

/// The name of a journal: non-blank UTF-8 of at most [`PERSISTENCE_ID_BYTES_MAX`] bytes. Any character is allowed, including NUL.
/// Ids are compared bytewise and never normalized.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PersistenceId(Name<{ PersistenceId::INLINE_BYTES }>);

impl PersistenceId {
    /// An id up to this length is stored inline. It fits a type name and a UUID, and makes the struct 64 bytes.
    #[doc(hidden)]
    pub const INLINE_BYTES: usize = 62;

    /// Parses a persistence id.
    ///
    /// # Errors
    /// [`Invalid::PersistenceId`] if it is blank, too long or not UTF-8.
    pub fn new(text: impl AsRef<[u8]>) -> Result<Self, Invalid> {
        let bytes = text.as_ref();
        if bytes.len() > PERSISTENCE_ID_BYTES_MAX {
            return Err(Invalid::PersistenceId { reason: "longer than 1024 bytes" });
        }
        // Fast path for ASCII: every replica parses one id per command.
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

    /// The id as UTF-8 bytes.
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

/// Identifies one incarnation of a persistent actor. Cairn's client uses a UUID, other plugins may use any text, and an empty id
/// means that the writer is unknown.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriterId(Name<{ WriterId::INLINE_BYTES }>);

impl WriterId {
    /// An id up to this length is stored inline. It fits a UUID, and makes the struct 40 bytes.
    #[doc(hidden)]
    pub const INLINE_BYTES: usize = 38;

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
        // Fast path for ASCII, such as a UUID: every replayed event has a writer id.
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

    /// The id as UTF-8 bytes.
    #[must_use]
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// Whether this is the empty id, which denotes an unknown writer.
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
    /// An event's number in its journal, starting at 1. The value 0 means "before the first event". At most
    /// [`SequenceNumber::MAX`], because the wire protocol and actor systems use signed integers.
    SequenceNumber(u64)
}
number! {
    /// The fencing token that a writer gets by claiming a journal. Writers with a lower epoch are fenced permanently.
    WriterEpoch(u64)
}
number! {
    /// An event's number in its shard. Positions start at 1, are consecutive, and follow commit order.
    Position(u64)
}
number! {
    /// A journal's id within its shard, starting at 1. Never reused.
    JournalId(u64)
}
number! {
    /// A count of the snapshots ever saved for one persistence id. The n-th save has number n.
    SaveNumber(u64)
}
number! {
    /// A shard's id, starting at 0. Each shard is one Raft group.
    ShardId(u16)
}
number! {
    /// A node's id within its cluster. Never reused.
    NodeId(u64)
}
number! {
    /// Microseconds since the Unix epoch, by the cluster's time. Never decreases within a journal.
    Timestamp(i64)
}

impl SequenceNumber {
    /// The maximum sequence number. It means "no upper bound" in a replay and "all events" in a deletion.
    pub const MAX: Self = Self(i64::MAX as u64);

    /// The number in its signed wire form.
    #[must_use]
    pub fn to_wire(self) -> i64 {
        i64::try_from(self.0).unwrap_or(i64::MAX)
    }
}

impl Position {
    /// The position in its signed wire form. At 1 million events per second, a shard would take 290,000 years to overflow it.
    #[must_use]
    pub fn to_wire(self) -> i64 {
        i64::try_from(self.0).unwrap_or(i64::MAX)
    }
}

impl Timestamp {
    /// The time of an imported event whose source did not record one.
    pub const UNKNOWN: Self = Self(0);

    /// Whether this is a real time, and not [`Self::UNKNOWN`].
    #[must_use]
    pub fn is_known(self) -> bool {
        self != Self::UNKNOWN
    }

    /// Milliseconds since the Unix epoch, rounded down. This is the unit of snapshot timestamps and of
    /// [`Criteria`](crate::Criteria).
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

/// The idempotency key of a snapshot save.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SaveId(pub Uuid);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serde_uses_plain_values_and_rejects_a_blank_id() {
        let (text, read) = (r#"["cart|1",7]"#, serde_json::from_str::<(PersistenceId, SequenceNumber)>);
        let value = ("cart|1".parse().expect("not blank"), SequenceNumber(7));
        assert_eq!(read(text).expect("is read"), value);
        assert_eq!(serde_json::to_string(&value).expect("is written"), text);
        assert!(read(r#"[" ",7]"#).is_err_and(|error| error.to_string().contains("blank")));
    }

    #[test]
    fn persistence_id_accepts_exactly_non_blank_utf8() {
        for bytes in (0..=u16::MAX).map(u16::to_be_bytes) {
            let is_legal = std::str::from_utf8(&bytes).is_ok_and(|text| !text.trim().is_empty());
            assert_eq!(PersistenceId::new(bytes).is_ok(), is_legal, "{bytes:?}");
        }
    }

    #[test]
    fn timestamp_converts_to_millis_and_system_time() {
        assert_eq!([1_999, -1].map(|micros| Timestamp(micros).as_millis()), [1, -1]);
        let [before, after] = [-2, 3].map(|micros| SystemTime::from(Timestamp(micros)));
        assert_eq!(after.duration_since(SystemTime::UNIX_EPOCH).ok(), Some(Duration::from_micros(3)));
        assert_eq!(after.duration_since(before).ok(), Some(Duration::from_micros(5)));
    }
}
