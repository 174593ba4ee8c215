//! Small-string optimization for ids.
//!
//! Every write carries a persistence id and a writer id, and every replica copies, compares and hashes both. On the heap each
//! access would be a cache miss, and a slice of a message would keep the whole message alive. Small-string crates store up to 24
//! bytes inline, but a UUID needs 36.
//!
//! Invariants
//! - A name that fits is always inline and zero-padded, so equal names have equal representations.
//! - Ordering and hashing are those of the bytes.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// An owned, cheaply cloned byte string. Up to `INLINE` bytes (at most 255) are stored without allocating.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Name<const INLINE: usize> {
    Inline { len: u8, bytes: [u8; INLINE] },
    Shared(Arc<[u8]>),
}

impl<const INLINE: usize> Name<INLINE> {
    #[inline]
    pub(crate) fn new(name: &[u8]) -> Self {
        let mut bytes = [0; INLINE];
        match (bytes.get_mut(..name.len()), u8::try_from(name.len())) {
            (Some(prefix), Ok(len)) => {
                prefix.copy_from_slice(name);
                Self::Inline { len, bytes }
            }
            _ => Self::Shared(name.into()),
        }
    }

    #[inline]
    pub(crate) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl<const INLINE: usize> Default for Name<INLINE> {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl<const INLINE: usize> Ord for Name<INLINE> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl<const INLINE: usize> PartialOrd for Name<INLINE> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<const INLINE: usize> Hash for Name<INLINE> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    use proptest::collection::vec;
    use proptest::proptest;

    use super::*;

    proptest! {
        // Use a tiny alphabet that includes zero, so that names are often equal or prefixes of each other.
        #[test]
        fn inline_and_shared_names_behave_like_their_bytes(one in vec(0u8..2, 0..7), other in vec(0u8..2, 0..7)) {
            let (name, other_name) = (Name::<3>::new(&one), Name::<3>::new(&other));
            assert_eq!(matches!(name, Name::Inline { .. }), one.len() <= 3);
            assert_eq!(name.as_bytes(), one);
            assert_eq!((name == other_name, name.cmp(&other_name)), (one == other, one.cmp(&other)));
            let hasher = BuildHasherDefault::<DefaultHasher>::default();
            assert_eq!(hasher.hash_one(&name), hasher.hash_one(&one));
        }
    }
}
