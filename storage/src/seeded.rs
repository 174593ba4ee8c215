//! The hasher of the state store's maps.

use std::hash::{BuildHasher, Hasher};

use cairn_machine::PersistenceId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A hasher seeded by the node, to resist hash flooding.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seeded(pub(crate) u64);

impl Seeded {
    /// The hashes of these journals in any map with this seed.
    pub(crate) fn hashes<'a>(self, persistence_ids: impl Iterator<Item = &'a PersistenceId>) -> Vec<u64> {
        persistence_ids.map(|persistence_id| self.hash_one(persistence_id)).collect()
    }
}

impl BuildHasher for Seeded {
    type Hasher = SeededHasher;

    fn build_hasher(&self) -> SeededHasher {
        SeededHasher(self.0)
    }
}

/// See [`Seeded`].
pub(crate) struct SeededHasher(u64);

impl Hasher for SeededHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    fn write_u64(&mut self, number: u64) {
        // The multiplication mixes into the high bits. The rotation moves them to the low bits, which select the bucket.
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }
}
