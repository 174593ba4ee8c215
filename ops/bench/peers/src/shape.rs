//! What the events of a point have besides their payload.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use uuid::Uuid;

/// The serializer of real events: Pekko's Jackson CBOR.
pub(crate) const SERIALIZER_ID: i32 = 33;
/// That serializer's manifest is a class name.
pub(crate) const MANIFEST: &str = "shopping.cart.ShoppingCart$ItemAdded";
/// A cart's events have one of this many tags.
const TAGS: u64 = 50;

/// The ids and fields of a point's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Short ids, and only a payload.
    Bare,
    /// As a sharded application writes them: long ids, a manifest and a tag.
    Real,
}

impl Shape {
    pub fn journal(self, ordinal: usize) -> String {
        match self {
            Self::Bare => cairn_bench::journal_name("actor", ordinal),
            Self::Real => format!("ShoppingCart|{}", uuid_of(ordinal)),
        }
    }
}

/// A well-mixed number that is the same in every run.
pub(crate) fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// As incompressible as a random id, without storing one per journal.
pub(crate) fn uuid_of(value: impl Hash) -> Uuid {
    Uuid::from_u64_pair(hash_of((0_u8, &value)), hash_of((1_u8, &value)))
}

/// The tag of a journal's real events.
pub(crate) fn tag_of(journal: &str) -> String {
    format!("carts-{}", hash_of(journal) % TAGS)
}
