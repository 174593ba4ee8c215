//! Finds the objects that a restore point needs and the store lacks. It only lists, so it is far cheaper than `verify`.

use std::collections::BTreeSet;

use crate::archive::{Archive, RestorePoint};
use crate::error::Error;
use crate::format::{Base, Manifest, Name};

/// The objects that existed, of those that some manifests need.
pub(crate) struct Present {
    parts: BTreeSet<Name>,
    /// Ascending.
    increments: Vec<u64>,
}

impl Present {
    pub(crate) fn count(&self) -> usize {
        self.parts.len() + self.increments.len()
    }

    /// An object that is missing for restoring a shard from `base` up to increment `last`.
    pub(crate) fn missing(&self, shard: u16, base: &Base, last: u64) -> Option<Name> {
        let part = (0..base.parts).map(|part| base.part(shard, part)).find(|name| !self.parts.contains(name));
        part.or_else(|| {
            let below = |end: u64| self.increments.partition_point(|number| *number < end) as u64;
            let mut needed = base.entries_from..last + 1;
            if below(needed.end).saturating_sub(below(needed.start)) == needed.end.saturating_sub(needed.start) {
                return None;
            }
            needed.find(|number| self.increments.binary_search(number).is_err()).map(Name::Increment)
        })
    }
}

impl Archive {
    /// Lists the bases, and the increments from `first` to `last`.
    pub(crate) async fn present(&self, first: u64, last: u64) -> Result<Present, Error> {
        let parts = self.objects.parts().await?.into_keys().collect();
        Ok(Present { parts, increments: self.objects.increments(first..=last).await? })
    }

    /// For each of `points`, the name of an object that it needs and that does not exist, if there is one.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn missing_objects(&self, points: &[RestorePoint]) -> Result<Vec<Option<String>>, Error> {
        let first = points.iter().map(|point| point.manifest.first_needed()).min();
        let Some((first, last)) = first.zip(points.iter().map(|point| point.number).max()) else { return Ok(Vec::new()) };
        let present = self.present(first, last).await?;
        Ok(points
            .iter()
            .map(|point| first_missing(&present, &point.manifest, point.number).map(|name| name.to_string()))
            .collect())
    }

    /// Checks that every object of `point` exists.
    ///
    /// # Errors
    /// [`Error::Missing`] or [`Error::Pruned`] if one does not.
    pub async fn check_complete(&self, point: &RestorePoint) -> Result<(), Error> {
        let present = self.present(point.manifest.first_needed(), point.number).await?;
        let Some(name) = first_missing(&present, &point.manifest, point.number) else { return Ok(()) };
        self.unless_pruned(name, Err(Error::Missing { object: name.to_string() })).await
    }
}

fn first_missing(present: &Present, manifest: &Manifest, last: u64) -> Option<Name> {
    manifest.bases().find_map(|(shard, base)| present.missing(shard, base, last))
}
