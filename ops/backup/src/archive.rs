//! Opens an archive and finds its restore points.

mod presence;
mod read;
mod verify;

use std::sync::Arc;

use bytes::Bytes;
use cairn_machine::Timestamp;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::{ObjectStore, PutPayload};
use prost::Message;
use uuid::Uuid;

pub use read::{Content, Piece};
pub use verify::Verified;

use crate::error::Error;
use crate::format::envelope::{self, Opened};
use crate::format::{Entries, Frames, Header, Manifest, Name};
use crate::objects::{Objects, TIMEOUT_DEFAULT};

/// Enough for the label of an increment with the largest number of shards.
const LABEL_BYTES: u64 = 32 << 10;
const LABELS_IN_FLIGHT: usize = 16;

/// An archive, as of the time when it was opened. An agent may keep writing to it.
#[derive(Clone, Debug)]
pub struct Archive {
    pub(crate) objects: Objects,
    id: u64,
    cluster_id: Uuid,
    shards: u16,
    /// The number of the last increment, or 0.
    pub(crate) last: u64,
    /// The manifest of the last increment.
    pub(crate) manifest: Manifest,
}

/// A state of the cluster that can be restored. It is consistent across shards.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The number of the increment that ends at this point.
    pub number: u64,
    /// The cluster's time just after the point was taken. The point has no write that was sent later.
    pub time: Timestamp,
    /// The state of each shard.
    pub shards: Vec<ShardPoint>,
    pub(crate) manifest: Manifest,
}

/// A shard in a [`RestorePoint`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardPoint {
    /// The last log index that the base includes.
    pub base_index: u64,
    /// The size of the base.
    pub base_bytes: u64,
    /// When the base was taken.
    pub base_time: Timestamp,
    /// The last log index that the point includes.
    pub index: u64,
    /// The state hash at `index`.
    pub state_hash: u128,
}

impl RestorePoint {
    pub(crate) fn new(number: u64, manifest: Manifest) -> Result<Self, Error> {
        let shards = manifest.shards.iter().map(|shard| {
            let base = shard.base.as_ref().filter(|base| base.index <= shard.index && base.entries_from <= number)?;
            let (base_time, state_hash) = (Timestamp(base.time), state_hash(&shard.state_hash)?);
            Some(ShardPoint { base_index: base.index, base_bytes: base.bytes, base_time, index: shard.index, state_hash })
        });
        let shards = shards.collect::<Option<_>>().filter(|_| manifest.newest_point == number);
        let shards = shards.ok_or_else(|| Error::corrupt(Name::Increment(number), "is not a complete restore point"))?;
        Ok(Self { number, time: Timestamp(manifest.time), shards, manifest })
    }
}

fn state_hash(bytes: &[u8]) -> Option<u128> {
    bytes.try_into().ok().map(u128::from_be_bytes)
}

impl Archive {
    /// Opens the archive in `store`.
    ///
    /// # Errors
    /// [`Error::NoArchive`] if there is none. Like every method, it also fails if the store does, or if an object that it reads
    /// is corrupt or missing.
    pub async fn open(store: Arc<dyn ObjectStore>) -> Result<Self, Error> {
        Self::open_objects(Objects::new(store, TIMEOUT_DEFAULT)).await
    }

    pub(crate) async fn open_objects(objects: Objects) -> Result<Self, Error> {
        let header = match objects.read(Name::Header).await {
            Err(Error::Missing { .. }) if objects.last_increment().await? == 0 && objects.parts().await?.is_empty() => {
                return Err(Error::NoArchive);
            }
            // An agent may have created the archive since the first read.
            Err(Error::Missing { .. }) => objects.read(Name::Header).await?,
            header => header?,
        };
        let opened = envelope::open(Name::Header, &header)?;
        opened.body::<()>()?;
        let header: Header = opened.summary()?;
        let (Ok(cluster_id), Ok(shards @ 1..)) = (Uuid::from_slice(&header.cluster_id), u16::try_from(header.shards)) else {
            return Err(Error::corrupt(Name::Header, "is malformed"));
        };
        let manifest = Manifest { shards: vec![Default::default(); shards.into()], ..Manifest::default() };
        Self { objects, id: opened.label.archive_id, cluster_id, shards, last: 0, manifest }.refreshed().await
    }

    /// The archive as it is now.
    pub(crate) async fn refreshed(&self) -> Result<Self, Error> {
        let mut last = self.objects.last_increment().await?;
        while last > 0 {
            match self.manifest(last).await {
                // Pruning may have overtaken the listing.
                Err(missing @ Error::Missing { .. }) => {
                    let newer = self.objects.last_increment().await?;
                    last = Some(newer).filter(|newer| *newer > last).ok_or(missing)?;
                }
                manifest => return Ok(Self { last, manifest: manifest?, ..self.clone() }),
            }
        }
        Ok(self.clone())
    }

    pub(crate) fn with_few_attempts(&self) -> Self {
        Self { objects: self.objects.with_few_attempts(), ..self.clone() }
    }

    /// The latest time that the archive knows of: that of its newest restore point, or of a [recorded](Self::record_restore) restore.
    ///
    /// # Errors
    /// If the store fails.
    pub async fn latest_time(&self) -> Result<Timestamp, Error> {
        Ok(Timestamp(self.manifest.time.max(self.objects.last_restore().await?)))
    }

    /// Records the time of a restore, so that the next one can be dated later on a machine whose clock is behind.
    ///
    /// # Errors
    /// If the store fails, or the caller may only read it.
    pub async fn record_restore(&self, time: Timestamp) -> Result<(), Error> {
        self.objects.with_one_attempt().create(Name::Restore(time.0), PutPayload::new()).await
    }

    /// The id of the cluster that the archive holds.
    #[must_use]
    pub fn cluster_id(&self) -> Uuid {
        self.cluster_id
    }

    /// The cluster's number of shards.
    #[must_use]
    pub fn shards(&self) -> u16 {
        self.shards
    }

    /// How often a shard has needed a new base because the agent had fallen too far behind.
    #[must_use]
    pub fn gaps(&self) -> u64 {
        self.manifest.gaps
    }

    /// The last log index of a shard that the increments reach. It may be beyond the newest restore point.
    #[must_use]
    pub fn last_index(&self, shard: u16) -> Option<u64> {
        self.manifest.shards.get(usize::from(shard)).map(|shard| shard.index)
    }

    /// About the total size of the bases and the retained increments.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub async fn bytes(&self) -> Result<u64, Error> {
        let oldest = match self.oldest_point().await {
            Err(Error::NoRestorePoint | Error::Missing { .. } | Error::Pruned { .. }) => self.manifest.clone(),
            oldest => oldest?.manifest,
        };
        Ok(self.objects.parts().await?.values().sum::<u64>() + self.manifest.increment_bytes(self.last, &oldest))
    }

    /// The oldest restore point that is retained.
    ///
    /// # Errors
    /// [`Error::NoRestorePoint`] if there is none.
    pub async fn oldest_point(&self) -> Result<RestorePoint, Error> {
        self.point(self.manifest.oldest_point).await
    }

    /// The last restore point at or before `time`, or the newest one.
    ///
    /// # Errors
    /// [`Error::NoRestorePoint`] or [`Error::TooEarly`] if there is none.
    pub async fn point_at(&self, time: Option<Timestamp>) -> Result<RestorePoint, Error> {
        let Some(Timestamp(time)) = time.filter(|time| time.0 < self.manifest.time) else {
            return self.point(self.manifest.newest_point).await;
        };
        let oldest = self.manifest.oldest_point;
        if oldest == 0 {
            return Err(Error::NoRestorePoint);
        }
        // Binary search. A lost increment fails it only if it may be the point itself.
        let (mut at_or_before, mut point) = (oldest - 1, None);
        let (mut after, mut found_after, mut time_after) = (self.last, self.last, self.manifest.time);
        while at_or_before + 1 < after {
            let middle = if point.is_none() { oldest } else { at_or_before.midpoint(after) };
            let (found, manifest) = self.first_manifest_from(middle).await?;
            if manifest.time <= time {
                (at_or_before, point) = (found, Some(manifest.newest_point));
            } else {
                (after, found_after, time_after) = (middle, found, manifest.time);
            }
        }
        if found_after != after {
            return Err(Error::Missing { object: Name::Increment(after).to_string() });
        }
        self.point(point.ok_or(Error::TooEarly { oldest: Timestamp(time_after) })?).await
    }

    /// The first increment from `number` on that has not been lost.
    async fn first_manifest_from(&self, number: u64) -> Result<(u64, Manifest), Error> {
        let found = match self.retained_manifest(number).await {
            Err(missing @ Error::Missing { .. }) => *self.objects.increments(number..=self.last).await?.first().ok_or(missing)?,
            manifest => return Ok((number, manifest?)),
        };
        Ok((found, self.retained_manifest(found).await?))
    }

    /// The newest `limit` restore points, newest first. Skips those whose own increment is lost. See also
    /// [`Self::missing_objects`].
    ///
    /// # Errors
    /// See [`Self::open`].
    pub async fn points(&self, limit: usize) -> Result<Vec<RestorePoint>, Error> {
        let numbers = self.manifest.oldest_point.max(1)..=self.manifest.newest_point;
        match self.points_among(numbers.clone().rev(), limit).await {
            Err(Error::Missing { .. }) => {
                self.points_among(self.objects.increments(numbers).await?.into_iter().rev(), limit).await
            }
            points => points,
        }
    }

    async fn points_among(&self, numbers: impl Iterator<Item = u64>, limit: usize) -> Result<Vec<RestorePoint>, Error> {
        let read = |number| async move {
            match self.retained_manifest(number).await {
                Ok(manifest) if manifest.newest_point == number => RestorePoint::new(number, manifest).map(Some),
                Ok(_) | Err(Error::Pruned { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        };
        let points = stream::iter(numbers).map(read).buffered(LABELS_IN_FLIGHT);
        points.try_filter_map(|point| std::future::ready(Ok(point))).take(limit).try_collect().await
    }

    async fn point(&self, number: u64) -> Result<RestorePoint, Error> {
        if number == 0 {
            return Err(Error::NoRestorePoint);
        }
        RestorePoint::new(number, self.retained_manifest(number).await?)
    }

    async fn retained_manifest(&self, number: u64) -> Result<Manifest, Error> {
        self.unless_pruned(Name::Increment(number), self.manifest(number).await).await
    }

    /// Tells a missing object that an agent has pruned since the archive was opened from one that was lost.
    async fn unless_pruned<T>(&self, name: Name, read: Result<T, Error>) -> Result<T, Error> {
        let Err(Error::Missing { object }) = read else { return read };
        let mut oldest = self.manifest.oldest_point;
        loop {
            let now = self.refreshed().await?.manifest.oldest_point;
            if now == oldest {
                return Err(Error::Missing { object });
            }
            oldest = now;
            match self.manifest(oldest).await {
                Ok(manifest) if manifest.retains(name) => return Err(Error::Missing { object }),
                Ok(_) => return Err(Error::Pruned { object }),
                Err(Error::Missing { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads an increment's manifest without its entries.
    pub(crate) async fn manifest(&self, number: u64) -> Result<Manifest, Error> {
        let name = Name::Increment(number);
        self.checked_manifest(number, &self.open_object(name, &self.objects.read_start(name, LABEL_BYTES).await?)?)
    }

    fn checked_manifest(&self, number: u64, opened: &Opened) -> Result<Manifest, Error> {
        let manifest: Manifest = opened.summary()?;
        let is_valid = manifest.shards.len() == usize::from(self.shards)
            && manifest.oldest_point <= manifest.newest_point
            && manifest.newest_point <= number;
        if is_valid { Ok(manifest) } else { Err(Error::corrupt(Name::Increment(number), "has a malformed manifest")) }
    }

    /// Reads an increment. Also returns its size.
    async fn increment(&self, number: u64) -> Result<(Manifest, Entries, u64), Error> {
        let name = Name::Increment(number);
        let object = self.unless_pruned(name, self.objects.read(name).await).await?;
        let opened = self.open_object(name, &object)?;
        let (manifest, entries): (_, Entries) = (self.checked_manifest(number, &opened)?, opened.body()?);
        let is_valid = entries.shards.len() == manifest.shards.len()
            && entries.shards.iter().zip(&manifest.shards).all(|(new, shard)| {
                new.entries.iter().rev().zip(0..).all(|(entry, back)| Some(entry.index) == shard.index.checked_sub(back))
            });
        if !is_valid {
            return Err(Error::corrupt(name, "has entries that do not match its manifest"));
        }
        Ok((manifest, entries, object.len() as u64))
    }

    /// Reads a part of a base. Also returns its size.
    async fn part(&self, name: Name) -> Result<(Frames, u64), Error> {
        let object = self.unless_pruned(name, self.objects.read(name).await).await?;
        Ok((self.open_object(name, &object)?.body()?, object.len() as u64))
    }

    fn open_object(&self, name: Name, object: &Bytes) -> Result<Opened, Error> {
        let opened = envelope::open(name, object)?;
        if opened.label.archive_id != self.id {
            return Err(Error::corrupt(name, format!("is from another archive than object {}", Name::Header)));
        }
        Ok(opened)
    }

    /// Encodes the header again.
    pub(crate) fn header(&self) -> PutPayload {
        self.seal(Name::Header, &Header::new(self.cluster_id, self.shards), &())
    }

    /// Encodes an object of this archive.
    pub(crate) fn seal(&self, name: Name, summary: &impl Message, body: &impl Message) -> PutPayload {
        envelope::seal(self.id, name, summary, body)
    }
}
