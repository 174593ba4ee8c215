//! The bytes of a name, within the value itself if they are few.
//!
//! Every write names its journal and its writer, and every replica copies, compares and hashes both. Behind a pointer each of these is a
//! miss of the processor's cache, and a slice of a message would keep all of that message in memory. Libraries of short strings hold up to
//! 24 bytes in place; a UUID has 36.
//!
//! Invariants
//! - A name that fits is in place, with zeros behind it: equal names are equal in their form, too.
//! - Order and hash are those of the bytes.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// Bytes that own their memory, and are cheap to clone. Up to `IN_PLACE` of them, at most 255, need no allocation.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Name<const IN_PLACE: usize> {
    InPlace { len: u8, bytes: [u8; IN_PLACE] },
    Shared(Arc<[u8]>),
}

impl<const IN_PLACE: usize> Name<IN_PLACE> {
    #[inline]
    pub(crate) fn new(name: &[u8]) -> Self {
        let mut bytes = [0; IN_PLACE];
        match (bytes.get_mut(..name.len()), u8::try_from(name.len())) {
            (Some(place), Ok(len)) => {
                place.copy_from_slice(name);
                Self::InPlace { len, bytes }
            }
            _ => Self::Shared(name.into()),
        }
    }

    #[inline]
    pub(crate) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::InPlace { len, bytes } => &bytes[..usize::from(*len)],
            Self::Shared(bytes) => bytes,
        }
    }
}

impl<const IN_PLACE: usize> Default for Name<IN_PLACE> {
    fn default() -> Self {
        Self::new(&[])
    }
}

impl<const IN_PLACE: usize> Ord for Name<IN_PLACE> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl<const IN_PLACE: usize> PartialOrd for Name<IN_PLACE> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<const IN_PLACE: usize> Hash for Name<IN_PLACE> {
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
        // Few different bytes, zeros among them, so that names are often equal or one begins the other.
        #[test]
        fn names_are_their_bytes_whether_they_are_in_place_or_not(one in vec(0u8..2, 0..7), other in vec(0u8..2, 0..7)) {
            let (name, other_name) = (Name::<3>::new(&one), Name::<3>::new(&other));
            assert_eq!(matches!(name, Name::InPlace { .. }), one.len() <= 3);
            assert_eq!(name.as_bytes(), one);
            assert_eq!((name == other_name, name.cmp(&other_name)), (one == other, one.cmp(&other)));
            let hasher = BuildHasherDefault::<DefaultHasher>::default();
            assert_eq!(hasher.hash_one(&name), hasher.hash_one(&one));
        }
    }
}
