//! A bounded copy-on-write list, for the recent writers and saves in a head.
//!
//! Heads are cloned on every lookup and change far less often. Clones therefore share the list, and a change builds a new one. An
//! empty list, which most heads have, does not allocate.

use std::ops::Deref;
use std::sync::Arc;

/// A short list of the most recent items, oldest first. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Newest<T>(Option<Arc<[T]>>);

impl<T: Clone> Newest<T> {
    /// Appends an item, evicting the oldest if the list already has `items_max` items.
    pub fn push(&mut self, item: T, items_max: usize) {
        let kept = self.iter().skip(usize::from(self.len() >= items_max));
        *self = kept.cloned().chain(std::iter::once(item)).collect();
    }
}

impl<T> Default for Newest<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Deref for Newest<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        self.0.as_deref().unwrap_or_default()
    }
}

impl<T> FromIterator<T> for Newest<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let items: Vec<T> = items.into_iter().collect();
        Self(if items.is_empty() { None } else { Some(items.into()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn push_evicts_the_oldest_and_leaves_clones_unchanged() {
        let mut newest = Newest::default();
        for item in 1..=3 {
            newest.push(item, 3);
        }
        let before = newest.clone();
        newest.push(4, 3);
        assert_eq!((&*before, &*newest), ([1, 2, 3].as_slice(), [2, 3, 4].as_slice()));
    }

    #[test]
    fn clones_share_their_items() {
        let newest: Newest<u8> = [1, 2].into_iter().collect();
        assert!(std::ptr::eq(&*newest, &*newest.clone()));
    }
}
