//! Hash partitioning: the permanent mapping from a persistence id to its slice and shard.
//!
//! The hash is the one that Akka and Pekko use, so slices mean the same in those systems: the absolute value of Java's 32-bit
//! `String.hashCode` (over UTF-16 code units) modulo 1024.

use crate::ids::{PersistenceId, ShardId};

/// The number of slices. Part of the persisted format, so it never changes.
pub const SLICES: u16 = 1024;
/// The multiplier of Java's `String.hashCode`.
const FACTOR: i32 = 31;

/// One of 1,024 partitions of persistence ids (0 to 1023). Journals are assigned to shards by slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slice(u16);

impl Slice {
    /// The slice of a persistence id.
    #[must_use]
    pub fn of(persistence_id: &PersistenceId) -> Self {
        let bytes = persistence_id.as_bytes();
        // ASCII bytes equal their UTF-16 code units.
        if bytes.is_ascii() { Self::of_hash(hash_ascii(bytes)) } else { Self::of_text(persistence_id.as_str()) }
    }

    fn of_text(text: &str) -> Self {
        Self::of_hash(text.encode_utf16().fold(0, add))
    }

    fn of_hash(hash: i32) -> Self {
        let remainder = (hash % i32::from(SLICES)).unsigned_abs();
        Self(u16::try_from(remainder).expect("a remainder by 1024 fits"))
    }

    /// The shard that owns this slice in a cluster of `shards` shards. Each shard owns a contiguous range of equal size.
    ///
    /// # Panics
    /// If `shards` is not a power of two of at most 1024. A cluster cannot be bootstrapped with any other count.
    #[must_use]
    pub fn shard(self, shards: u16) -> ShardId {
        assert!(
            shards.is_power_of_two() && shards <= SLICES,
            "the shard count must be a power of two of at most 1024, but is {shards}"
        );
        ShardId(self.0 / (SLICES / shards))
    }

    /// The slice's number.
    #[must_use]
    pub fn number(self) -> u16 {
        self.0
    }
}

/// Extends the hash by one code unit.
fn add(hash: i32, unit: impl Into<i32>) -> i32 {
    hash.wrapping_mul(FACTOR).wrapping_add(unit.into())
}

/// Hashes eight code units at a time, because the client and the leader both hash the id of every write.
fn hash_ascii(bytes: &[u8]) -> i32 {
    let (eights, rest) = bytes.as_chunks::<8>();
    let add_eight = |hash: i32, eight: &[u8; 8]| hash.wrapping_mul(FACTOR.wrapping_pow(8)).wrapping_add(hash_eight(*eight));
    rest.iter().copied().fold(eights.iter().fold(0, add_eight), add)
}

/// SWAR: combines adjacent units into pairs, then fours, then eight. Each partial hash fits its lane of the word.
fn hash_eight(units: [u8; 8]) -> i32 {
    let factor = |units| u64::from(FACTOR.unsigned_abs().pow(units));
    let join = |parts: u64, units: u32, earlier: u64| (parts & earlier) * factor(units) + (parts >> (8 * units) & earlier);
    let pairs = join(u64::from_le_bytes(units), 1, 0x00ff_00ff_00ff_00ff);
    let fours = join(pairs, 2, 0x0000_ffff_0000_ffff);
    join(fours, 4, 0x0000_0000_ffff_ffff) as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_match_akka() {
        let vectors = [
            ("", 0),
            ("a", 97),
            ("p-1", 532),
            ("p-2", 533),
            ("TestEntity|p1", 1000),
            ("ShoppingCart|20220602-081454", 515),
            ("Zürich|ñ", 51),
            ("emoji-😀", 74),
            ("polygenelubricants", 0),
            ("user|00000000-0000-0000-0000-000000000001", 558),
        ];
        for (text, slice) in vectors {
            assert_eq!(Slice::of_text(text).number(), slice, "{text:?}");
        }
    }

    #[test]
    fn fast_path_matches_the_utf16_hash_at_every_length() {
        let mut text = String::new();
        for character in ('!'..='~').chain(['ü', '😀', 'a']) {
            text.push(character);
            assert_eq!(Slice::of(&PersistenceId::new(text.clone()).unwrap()), Slice::of_text(&text), "{text:?}");
        }
    }

    #[test]
    fn each_shard_owns_a_contiguous_range_of_equal_size() {
        for shards in [1u16, 2, 4, 64] {
            let owners: Vec<u16> = (0..SLICES).map(|slice| Slice(slice).shard(shards).0).collect();
            assert!(owners.is_sorted());
            for shard in 0..shards {
                assert_eq!(owners.iter().filter(|owner| **owner == shard).count(), usize::from(SLICES / shards));
            }
        }
    }
}
