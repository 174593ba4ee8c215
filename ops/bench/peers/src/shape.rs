//! The ids, manifests and tags of the large store, as a sharded application writes them.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use uuid::Uuid;

/// Pekko's Jackson JSON serializer.
pub(crate) const SERIALIZER_ID: i32 = 31;
/// That serializer's manifest is a class name.
pub(crate) const SNAPSHOT_MANIFEST: &str = "shop.State";
/// The start of each entity type's ids, and the manifest of its events.
const ENTITY_TYPES: [(&str, &str); 4] = [
    ("ShoppingCart|", "shop.cart.ShoppingCart$ItemAdded"),
    ("Order|", "shop.order.Order$ItemOrdered"),
    ("Shipment|", "shop.shipping.Shipment$ItemPacked"),
    ("WishList|", "shop.wishes.WishList$ItemSaved"),
];
/// The start of the ids of the entity type that is read by slices.
pub(crate) const QUERIED_PREFIX: &str = ENTITY_TYPES[0].0;
/// A journal's events have one of this many tags.
const TAGS: u64 = 50;

/// The persistence id of a journal. The entity types alternate.
pub(crate) fn journal(ordinal: usize) -> String {
    format!("{}{}", ENTITY_TYPES[ordinal % ENTITY_TYPES.len()].0, uuid_of(ordinal))
}

/// The manifest of a journal's events. Empty for an id that [`journal`] did not make.
pub(crate) fn manifest_of(journal: &str) -> &'static str {
    ENTITY_TYPES.iter().find(|(prefix, _)| journal.starts_with(prefix)).map_or("", |(_, manifest)| manifest)
}

/// The tag of a journal's events.
pub(crate) fn tag_of(journal: &str) -> String {
    format!("shop-{}", hash_of(journal) % TAGS)
}

/// A well-mixed number that is the same in every run.
pub(crate) fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// As incompressible as a random id, without storing one per journal.
pub(crate) fn uuid_of(value: impl Hash) -> Uuid {
    Uuid::from_u64_pair(hash_of((0_u8, &value)), hash_of((1_u8, &value)))
}
