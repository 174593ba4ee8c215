//! Sets of persistence ids, given by their prefixes.

use std::sync::Arc;

/// Sorted, and none starts with another. So their ranges of ids are disjoint and ascending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Prefixes(Arc<[String]>);

impl Prefixes {
    pub(super) fn new<P: Into<String>>(prefixes: impl IntoIterator<Item = P>) -> Self {
        let mut prefixes: Vec<String> = prefixes.into_iter().map(Into::into).collect();
        prefixes.sort_unstable();
        prefixes.dedup_by(|later, kept| later.starts_with(kept.as_str()));
        Self(prefixes.into())
    }

    pub(super) fn as_slice(&self) -> &[String] {
        &self.0
    }

    pub(super) fn shared(&self) -> Arc<[String]> {
        Arc::clone(&self.0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set has this id, and so every id that starts with it.
    pub(super) fn contains(&self, id: &str) -> bool {
        let up_to_id = &self.0[..self.0.partition_point(|prefix| prefix.as_str() <= id)];
        up_to_id.last().is_some_and(|prefix| id.starts_with(prefix.as_str()))
    }

    /// The part of the set that starts with `prefix`.
    pub(super) fn within(&self, prefix: &str) -> Self {
        if self.contains(prefix) {
            return Self::new([prefix]);
        }
        let from_prefix = &self.0[self.0.partition_point(|own| own.as_str() < prefix)..];
        let within = &from_prefix[..from_prefix.partition_point(|own| own.starts_with(prefix))];
        if within.len() == self.0.len() { self.clone() } else { Self(within.into()) }
    }

    /// The longest prefix of the whole set.
    pub(super) fn common(&self) -> &str {
        let (Some(first), Some(last)) = (self.0.first(), self.0.last()) else { return "" };
        let same = first.chars().zip(last.chars()).take_while(|(one, other)| one == other);
        &first[..same.map(|(character, _)| character.len_utf8()).sum()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares every set of up to three short prefixes with the definition.
    #[test]
    fn sets_match_their_definition() {
        let words = &["", "a", "aa", "aab", "ab", "b", "ä", "äa", "ö"];
        let sets = words.iter().flat_map(move |a| words.iter().flat_map(move |b| words.iter().map(move |c| [*a, *b, *c])));
        for given in sets {
            let set = Prefixes::new(given);
            for &id in words {
                let expected = given.iter().any(|prefix| id.starts_with(prefix));
                assert_eq!(set.contains(id), expected, "{id:?} in {given:?}");
                assert!(!expected || id.starts_with(set.common()));
                for &prefix in words {
                    assert_eq!(set.within(prefix).contains(id), expected && id.starts_with(prefix));
                }
            }
        }
        assert!(!Prefixes::default().contains(""));
        assert_eq!(Prefixes::new(["xäa", "xö"]).common(), "x");
    }
}
