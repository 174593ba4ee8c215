//! Copies one base into the archive.
//!
//! It takes two steps, so that the writer learns the base's index early. It can then archive the entries after that index during
//! a long upload, which would otherwise exhaust the cluster's log hold.

use futures::TryStreamExt;

use crate::agent::Agent;
use crate::agent::source::FrameStream;
use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Base, Frames, Shard};

/// The result of a step.
pub(super) enum Step {
    /// The cluster has begun to send the base, whose state is `state`.
    Opened { base: Base, state: Shard, frames: FrameStream },
    /// All parts are durable.
    Stored(Base),
}

impl Agent {
    /// Requests a base. `archived` is the shard's last index in the archive, if the writer is following its log.
    pub(super) async fn open_base(
        self,
        shard: u16,
        base: Base,
        archived: Option<u64>,
        is_deferrable: bool,
    ) -> Result<Step, Error> {
        let (point, frames) = self.source.base(shard, is_deferrable).await?;
        // The entries after an older base would be in increments before `entries_from`.
        if archived.is_some_and(|archived| point.index < archived) {
            let message = format!("received a base of shard {shard} that is older than the archive");
            return Err(cairn_client::Error::Unavailable { message }.into());
        }
        let entry_checksum = match archived {
            Some(_) => None,
            None => self.checksum_of_entry(shard, point.index, point.index).await?,
        };
        let state = Shard { base: None, index: point.index, state_hash: point.state_hash.clone(), entry_checksum };
        Ok(Step::Opened { base: Base { index: point.index, state_hash: point.state_hash, ..base }, state, frames })
    }

    pub(super) async fn store_base(
        self,
        archive: Archive,
        shard: u16,
        mut base: Base,
        frames: FrameStream,
    ) -> Result<Step, Error> {
        let stored = self.store_parts(&archive, shard, &mut base, frames).await;
        if let Err(Error::Cluster(_)) = stored {
            // A base cannot be resumed, and repeated attempts must not fill the store. Pruning removes whatever this leaves.
            let names: Vec<_> = (0..base.parts).map(|part| base.part(shard, part)).collect();
            if let Err(error) = self.objects.with_few_attempts().delete(&names).await {
                tracing::warn!(%error, "cannot delete an incomplete base");
            }
        }
        stored.map(|()| Step::Stored(base))
    }

    async fn store_parts(&self, archive: &Archive, shard: u16, base: &mut Base, mut frames: FrameStream) -> Result<(), Error> {
        let mut is_complete = false;
        while !is_complete {
            let (mut part, mut bytes) = (Frames::default(), 0);
            while !is_complete && (bytes == 0 || bytes < self.settings.object_bytes) {
                match frames.try_next().await? {
                    Some(frame) => {
                        bytes += frame.len();
                        part.frames.push(frame);
                    }
                    None => is_complete = true,
                }
            }
            if part.frames.is_empty() && base.parts > 0 {
                break;
            }
            let name = base.part(shard, base.parts);
            let object = archive.seal(name, &(), &part);
            drop(part);
            self.objects.create(name, object).await?;
            base.parts += 1;
            base.bytes += bytes as u64;
            self.status.send_modify(|status| status.bytes += bytes as u64);
        }
        Ok(())
    }
}
