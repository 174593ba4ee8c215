//! Streams what a restore needs, with a few objects in memory at a time.

use bytes::Bytes;
use cairn_api::v1::LogEntry;
use cairn_machine::ShardId;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use crate::archive::{Archive, RestorePoint, state_hash};
use crate::error::Error;
use crate::format::{Base, Entries, Manifest, Name};

/// How many objects are read ahead.
pub(super) const OBJECTS_IN_FLIGHT: usize = 4;

/// The content of one object, as far as a restore needs it.
#[derive(Debug)]
#[non_exhaustive]
pub struct Piece {
    /// The object's name, for error messages.
    pub object: String,
    /// The size of the object. The sizes add up to about [`RestorePoint::bytes_to_read`].
    pub bytes: u64,
    /// What to do, in order.
    pub contents: Vec<(ShardId, Content)>,
}

/// One step in restoring a shard.
#[derive(Debug)]
pub enum Content {
    /// The base begins.
    BaseBegins {
        /// The total size of its frames.
        bytes: u64,
    },
    /// The next frame of the base.
    Frame(Bytes),
    /// The base is complete.
    BaseEnds,
    /// The next log entry.
    Entry(LogEntry),
    /// The state that the shard must have now. It is the last step of every shard, and also occurs earlier.
    State {
        /// The last applied log index.
        index: u64,
        /// The state hash.
        state_hash: u128,
    },
}

impl RestorePoint {
    /// About how many bytes [`Archive::read`] reads.
    #[must_use]
    pub fn bytes_to_read(&self) -> u64 {
        self.manifest.increment_bytes(self.number, &self.manifest) + self.shards.iter().map(|shard| shard.base_bytes).sum::<u64>()
    }
}

impl Archive {
    /// Streams the base of each shard in turn, and then the entries of all shards up to `point`. A shard's entries are contiguous.
    ///
    /// The stream must not be polled after an error.
    pub fn read(&self, point: &RestorePoint) -> BoxStream<'static, Result<Piece, Error>> {
        let bases: Vec<Base> = point.manifest.shards.iter().filter_map(|shard| shard.base.clone()).collect();
        let parts =
            (0..).zip(bases.clone()).flat_map(|(shard, base)| (0..base.parts).map(move |part| (shard, base.clone(), part)));
        let archive = self.clone();
        let parts = stream::iter(parts).map(move |(shard, base, part)| archive.clone().piece_of_base(shard, base, part));

        let archive = self.clone();
        let increments = stream::iter(point.manifest.first_needed()..=point.number).map(move |number| {
            let archive = archive.clone();
            async move { Ok((number, archive.increment(number).await?)) }
        });
        let mut replay = Replay { indexes: bases.iter().map(|base| base.index).collect(), bases, point: point.number };
        let increments = increments.buffered(OBJECTS_IN_FLIGHT).and_then(move |(number, (manifest, entries, bytes))| {
            std::future::ready(replay.piece(number, &manifest, entries, bytes))
        });
        parts.buffered(OBJECTS_IN_FLIGHT).chain(increments).boxed()
    }

    async fn piece_of_base(self, shard: u16, base: Base, part: u32) -> Result<Piece, Error> {
        let name = base.part(shard, part);
        let (frames, bytes) = self.part(name).await?;
        let mut contents = Vec::from_iter((part == 0).then_some(Content::BaseBegins { bytes: base.bytes }));
        contents.extend(frames.frames.into_iter().map(Content::Frame));
        if part + 1 == base.parts {
            contents.push(Content::BaseEnds);
            contents.extend(state_hash(&base.state_hash).map(|state_hash| Content::State { index: base.index, state_hash }));
        }
        Ok(Piece { object: name.to_string(), bytes, contents: contents.into_iter().map(|step| (ShardId(shard), step)).collect() })
    }
}

/// Selects the entries after the bases, and checks that none is missing.
struct Replay {
    bases: Vec<Base>,
    /// The last index of each shard so far.
    indexes: Vec<u64>,
    point: u64,
}

impl Replay {
    fn piece(&mut self, number: u64, manifest: &Manifest, entries: Entries, bytes: u64) -> Result<Piece, Error> {
        let name = Name::Increment(number);
        let mut contents = Vec::new();
        for (at, (new, state)) in entries.shards.into_iter().zip(&manifest.shards).enumerate() {
            let (shard, base, index) = (ShardId(at as u16), &self.bases[at], &mut self.indexes[at]);
            let missing_entry = |index: u64| Error::corrupt(name, format!("lacks entry {} of shard {at}", index + 1));
            if number < base.entries_from {
                continue;
            }
            for entry in new.entries.into_iter().filter(|entry| entry.index > base.index) {
                if entry.index != *index + 1 {
                    return Err(missing_entry(*index));
                }
                *index = entry.index;
                contents.push((shard, Content::Entry(entry)));
            }
            if state.index == *index {
                contents.extend(
                    state_hash(&state.state_hash).map(|state_hash| (shard, Content::State { index: *index, state_hash })),
                );
            } else if number == self.point {
                return Err(missing_entry(*index));
            }
        }
        Ok(Piece { object: name.to_string(), bytes, contents })
    }
}
