//! Checks every object that a retained restore point needs, and that the entries of each point are contiguous.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use futures::{StreamExt, stream};

use crate::archive::read::OBJECTS_IN_FLIGHT;
use crate::archive::{Archive, RestorePoint};
use crate::error::Error;
use crate::format::Name;

/// What [`Archive::verify`] has checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verified {
    /// The number of restore points.
    pub points: u64,
    /// The number of parts and increments.
    pub objects: u64,
    /// Their total size.
    pub bytes: u64,
}

impl Archive {
    /// Checks checksums and continuity. Calls `progress` after each object. Objects that are pruned meanwhile are skipped.
    ///
    /// # Errors
    /// At the first object that is corrupt or missing, and if there is no restore point.
    pub async fn verify(&self, mut progress: impl FnMut(&Verified)) -> Result<Verified, Error> {
        let oldest = self.oldest_point().await?;
        let mut first = oldest.manifest.first_needed();
        let mut verified = Verified::default();
        let mut count = |points: u64, bytes: u64| {
            verified =
                Verified { points: verified.points + points, objects: verified.objects + 1, bytes: verified.bytes + bytes };
            progress(&verified);
        };

        let mut bases = BTreeMap::new();
        // The latest contiguous entries of each shard, among the increments from `read_from` on.
        let mut runs: Vec<Option<RangeInclusive<u64>>> = vec![None; self.shards.into()];
        let mut read_from = 0;
        let increments = stream::iter(first..=self.last).map(|number| async move { (number, self.increment(number).await) });
        let mut increments = increments.buffered(OBJECTS_IN_FLIGHT);
        while let Some((number, increment)) = increments.next().await {
            if let Err(Error::Pruned { .. }) = increment {
                read_from = number + 1;
                continue;
            }
            let (manifest, entries, bytes) = increment?;
            for (run, new) in runs.iter_mut().zip(&entries.shards) {
                if let (Some(first), Some(last)) = (new.entries.first(), new.entries.last()) {
                    let continued = run.take().filter(|run| run.end() + 1 == first.index);
                    *run = Some(continued.map_or(first.index, |run| *run.start())..=last.index);
                }
            }
            if number >= oldest.number {
                for (shard, base) in manifest.bases() {
                    bases.insert((base.first_increment, shard, base.id), base.clone());
                }
            }
            let is_retained_point = number >= oldest.number && manifest.newest_point == number;
            // A restore reads from the point's own first increment, even if that is before the oldest point's.
            while is_retained_point && manifest.first_needed().max(read_from) < first {
                first -= 1;
                match self.increment(first).await {
                    Err(Error::Pruned { .. }) => read_from = first + 1,
                    earlier => count(0, earlier?.2),
                }
            }
            let is_point = is_retained_point && manifest.first_needed() >= read_from;
            if is_point {
                check_continuity(&RestorePoint::new(number, manifest)?, &runs)?;
            }
            count(is_point.into(), bytes);
        }

        let mut names = Vec::new();
        for ((_, shard, _), base) in bases {
            names.extend((0..base.parts).map(|part| base.part(shard, part)));
        }
        let mut parts = stream::iter(names).map(|name| self.part(name)).buffered(OBJECTS_IN_FLIGHT);
        while let Some(part) = parts.next().await {
            if !matches!(part, Err(Error::Pruned { .. })) {
                count(0, part?.1);
            }
        }
        Ok(verified)
    }
}

fn check_continuity(point: &RestorePoint, runs: &[Option<RangeInclusive<u64>>]) -> Result<(), Error> {
    for (at, (shard, run)) in point.shards.iter().zip(runs).enumerate() {
        let is_covered = run.as_ref().is_some_and(|run| run.contains(&(shard.base_index + 1)) && *run.end() == shard.index);
        if shard.index > shard.base_index && !is_covered {
            return Err(Error::corrupt(
                Name::Increment(point.number),
                format!("needs entries of shard {at} that the archive lacks"),
            ));
        }
    }
    Ok(())
}
