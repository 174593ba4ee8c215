//! Cluster ids. One is drawn at every bootstrap, so that it names one history even if the same settings bootstrap twice.
//!
//! `cluster.id` in the settings is only a name. The drawn id ends with a hash of it, so any node can tell whether an id belongs
//! to that name without storing or sending more.

use ring::digest::{SHA256, digest};
use uuid::Uuid;

/// The bytes of an id that come from its name. 74 random bits remain. Persisted.
const NAME_BYTES: std::ops::Range<usize> = 10..16;

/// The id of a new cluster, from a random UUID and its `cluster.id`, which may be unset.
pub(crate) fn derive(random: Uuid, name: Uuid) -> Uuid {
    let mut id = random.into_bytes();
    if !name.is_nil() {
        id[NAME_BYTES].copy_from_slice(&digest(&SHA256, name.as_bytes()).as_ref()[NAME_BYTES]);
    }
    Uuid::from_bytes(id)
}

/// Whether `cluster.id = name` means the cluster `id`. Every id is also a name of itself.
pub(crate) fn is_named(id: Uuid, name: Uuid) -> bool {
    id == name || !name.is_nil() && derive(id, name) == id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derivation_is_stable_and_an_id_has_only_its_own_names() {
        let (name, other) = (Uuid::from_u128(7), Uuid::from_u128(8));
        let id = derive(Uuid::max(), name);
        assert_eq!(id.to_string(), "ffffffff-ffff-ffff-ffff-36c8319247d6");
        assert_ne!(derive(Uuid::nil(), name), id);
        assert_eq!([name, id, other, Uuid::nil()].map(|name| is_named(id, name)), [true, true, false, false]);
    }
}
