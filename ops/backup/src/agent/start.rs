//! Opens or creates the archive, and checks that the cluster continues it.
//!
//! A cluster id alone does not prove that: nodes that start on older copies of their directories keep it. Backing
//! them up would let pruning delete the real data.

use std::time::Duration;

use cairn_api::v1::{EntriesResponse, MarkResponse, ShardPoint};

use crate::agent::Agent;
use crate::archive::Archive;
use crate::error::Error;
use crate::format::{Header, Name, Shard, entry_checksum, envelope};

impl Agent {
    pub(super) async fn open_archive(&self) -> Result<Archive, Error> {
        let (cluster, shards) = self.source.identity().await?;
        let archive = match Archive::open_objects(self.objects.clone()).await {
            Err(Error::NoArchive) if self.settings.begins_archive => {
                let header = Header::new(cluster, shards);
                self.objects.create(Name::Header, envelope::seal(self.id, Name::Header, &header, &())).await?;
                Archive::open_objects(self.objects.clone()).await?
            }
            opened => opened?,
        };
        if archive.cluster_id() != cluster {
            return Err(Error::OtherCluster { archive: archive.cluster_id(), cluster });
        }
        if archive.shards() != shards {
            return Err(Error::OtherHistory { object: Name::Header.to_string(), shard: archive.shards().min(shards) });
        }
        // Some S3 clones ignore the condition, and two agents would then overwrite each other's increments.
        let header = self.objects.read(Name::Header).await?;
        let is_refused = match self.objects.with_few_attempts().refuses_to_replace(Name::Header, header.clone()).await {
            // A full bucket may reject even this write.
            Err(_) if self.settings.keep.is_some() => {
                self.free_reserve().await;
                self.objects.refuses_to_replace(Name::Header, header).await?
            }
            is_refused => is_refused?,
        };
        if !is_refused {
            let message = "the store ignores conditional writes (If-None-Match), which an archive needs; use another store";
            return Err(Error::InvalidTarget(message.to_owned()));
        }
        let last_point = match archive.point_at(None).await {
            // If another agent is pruning, the first increment settles which one continues.
            Err(Error::NoRestorePoint | Error::Pruned { .. } | Error::Missing { .. }) => None,
            point => Some(point?.time),
        };
        self.status.send_modify(|status| status.last_point = last_point);
        Ok(archive)
    }

    pub(super) async fn free_reserve(&self) {
        if let Err(error) = self.objects.with_few_attempts().delete(&[Name::Reserve]).await {
            self.note_failure(&error);
        }
    }

    /// Takes a restore point, which can never be behind the archive.
    pub(super) async fn mark(&self, archive: &Archive, deadline: Option<Duration>) -> Result<MarkResponse, Error> {
        let mark = self.source.mark(deadline).await?;
        let states = &archive.manifest.shards;
        if mark.shards.len() != states.len() || mark.shards.iter().any(|point| point.state_hash.len() != 16) {
            return Err(cairn_client::Error::Protocol { message: "received a malformed restore point".to_owned() }.into());
        }
        let differs = |(point, state): (&ShardPoint, &Shard)| {
            point.index < state.index
                || (point.index == state.index && !state.state_hash.is_empty() && point.state_hash != state.state_hash)
        };
        match mark.shards.iter().zip(states).position(differs) {
            Some(shard) => Err(other_history(archive, shard as u16)),
            None => Ok(mark),
        }
    }

    /// Returns the shards whose logs cannot be shown to continue the archive, because the last archived entry is gone.
    pub(super) async fn shards_with_gaps(&self, archive: &Archive, mark: &MarkResponse) -> Result<Vec<u16>, Error> {
        let mut gaps = Vec::new();
        for ((shard, state), point) in (0..).zip(&archive.manifest.shards).zip(&mark.shards) {
            if state.base.is_none() || (point.index == state.index && point.state_hash == state.state_hash) {
                continue;
            }
            match (state.entry_checksum, self.checksum_of_entry(shard, state.index, state.index).await?) {
                (Some(archived), Some(found)) if archived != found => return Err(other_history(archive, shard)),
                (Some(_), Some(_)) => {}
                _ => gaps.push(shard),
            }
        }
        Ok(gaps)
    }

    /// The checksum of the entry at `index`, unless the cluster has dropped it. The entries up to `archived` are not needed.
    pub(super) async fn checksum_of_entry(&self, shard: u16, index: u64, archived: u64) -> Result<Option<u64>, Error> {
        let Some(after) = index.checked_sub(1) else { return Ok(None) };
        let entries = self.next_entries(shard, after, archived.min(index)).await?;
        Ok(entries.entries.first().map(entry_checksum))
    }

    /// Waits for entries after `after`, which must have been committed. The response has some, or reports a gap.
    pub(super) async fn next_entries(&self, shard: u16, after: u64, archived: u64) -> Result<EntriesResponse, Error> {
        let started = tokio::time::Instant::now();
        loop {
            let response = self.source.entries(shard, after, acknowledged(archived), Duration::from_secs(1), None).await?;
            if response.gap || !response.entries.is_empty() {
                return Ok(response);
            }
            if started.elapsed() >= self.settings.deadline {
                let message = format!("the replica of shard {shard} has not applied entry {}", after + 1);
                return Err(cairn_client::Error::Unavailable { message }.into());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// What to acknowledge when the entries up to `archived` are durable. The cluster keeps the last one for a restarted agent.
pub(super) fn acknowledged(archived: u64) -> u64 {
    archived.saturating_sub(1)
}

fn other_history(archive: &Archive, shard: u16) -> Error {
    Error::OtherHistory { object: Name::Increment(archive.last).to_string(), shard }
}
