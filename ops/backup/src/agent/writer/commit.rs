//! Stores increments, and gets out of a full target.
//!
//! Pruning must write a manifest before it may delete. So an agent that prunes keeps a *reserve* object. When writes fail, it
//! deletes the reserve, stores a *release* (an increment that only gives up expired restore points), prunes and restores the
//! reserve. Stores report a lack of space in many ways, so any write that keeps failing starts this.
//!
//! Invariants:
//! - Only releases are written while the reserve is missing, and each frees at least one object.
//! - The increment that a release replaces may have been stored despite its failure. Either is recognized as this writer's own.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use cairn_machine::Timestamp;
use object_store::PutPayload;

use super::{Goal, Writer, no_entries};
use crate::agent::prune;
use crate::error::Error;
use crate::format::{Entries, Manifest, Name, REQUEST_COST, entry_checksum};
use crate::objects::Backoff;

/// Several times the largest manifest.
const RESERVE_BYTES: u64 = 256 << 10;

/// The next increment, encoded.
struct Sealed {
    manifest: Manifest,
    object: PutPayload,
}

impl Writer {
    /// Stores the fetched entries and the next manifest.
    pub(super) async fn store_increment(&mut self, is_point: bool) -> Result<(), Error> {
        let entries = std::mem::replace(&mut self.entries, no_entries(&self.archive));
        let entries_bytes = std::mem::take(&mut self.entries_bytes) as u64;
        loop {
            let wanted = self.seal(self.next_manifest(&entries, entries_bytes, is_point), &entries);
            let release = self.store_or_plan_release(&wanted).await?;
            let is_stored = match &release {
                None => self.advance(&wanted).await.map(|()| true)?,
                Some(release) => !self.store_release(release, Some(&wanted)).await?,
            };
            if is_stored {
                self.next = wanted.manifest;
            }
            if release.is_some() {
                self.restore_reserve().await?;
            }
            if is_stored {
                return Ok(());
            }
        }
    }

    fn next_manifest(&self, entries: &Entries, entries_bytes: u64, is_point: bool) -> Manifest {
        let (mut manifest, number) = (self.next.clone(), self.archive.last + 1);
        for (state, new) in manifest.shards.iter_mut().zip(&entries.shards) {
            if let Some(last) = new.entries.last() {
                state.entry_checksum = Some(entry_checksum(last));
            }
            // An idle shard must not keep old increments alive.
            if let Some(base) = state.base.as_mut().filter(|base| state.index <= base.index) {
                (base.entries_from, base.cost_before) = (number, manifest.cost);
            }
        }
        manifest.cost += REQUEST_COST + entries_bytes;
        if is_point {
            manifest.newest_point = number;
            if manifest.oldest_point == 0 {
                manifest.oldest_point = number;
            }
        }
        manifest
    }

    fn seal(&self, manifest: Manifest, entries: &Entries) -> Sealed {
        Sealed { object: self.archive.seal(Name::Increment(self.archive.last + 1), &manifest, entries), manifest }
    }

    /// Repeats the write until it succeeds, or until a release can free space for it.
    async fn store_or_plan_release(&self, wanted: &Sealed) -> Result<Option<Sealed>, Error> {
        let (name, mut backoff) = (Name::Increment(self.archive.last + 1), Backoff::default());
        let objects = if self.prunes() { self.agent.objects.with_one_attempt() } else { self.agent.objects.clone() };
        loop {
            self.await_archive().await?;
            match objects.create(name, wanted.object.clone()).await {
                Err(error @ Error::Store { .. }) if self.prunes() => self.agent.note_failure(&error),
                stored => return stored.map(|()| None),
            }
            if let Some(release) = self.release_after_failure(&mut backoff).await {
                return Ok(Some(release));
            }
        }
    }

    /// Records that `stored` is now the last increment.
    async fn advance(&mut self, stored: &Sealed) -> Result<(), Error> {
        // The number was also free if another agent has used and pruned it.
        self.await_archive().await?;
        (self.archive.last, self.archive.manifest) = (self.archive.last + 1, stored.manifest.clone());
        self.agent.status.send_modify(|status| status.bytes += stored.object.content_length() as u64);
        Ok(())
    }

    fn prunes(&self) -> bool {
        self.goal == Goal::Continuous && self.agent.settings.keep.is_some()
    }

    /// Waits before the next attempt. If the failures persist, prunes, and returns a release if that would free more.
    async fn release_after_failure(&self, backoff: &mut Backoff) -> Option<Sealed> {
        backoff.wait().await;
        let keep = self.agent.settings.keep.filter(|_| backoff.is_persistent())?;
        let archive = self.archive.with_few_attempts();
        let planned = async {
            let Some(oldest) = prune::prune(archive.clone(), self.cutoff(keep), self.copying).await? else { return Ok(None) };
            Ok((!prune::unneeded(&archive, &oldest, self.copying).await?.is_empty()).then_some(oldest.number))
        };
        let oldest_point = planned.await.inspect_err(|error| self.agent.note_failure(error)).ok()??;
        let stored = &self.archive.manifest;
        Some(self.seal(Manifest { oldest_point, cost: stored.cost + REQUEST_COST, ..stored.clone() }, &no_entries(&archive)))
    }

    /// Frees the reserve and stores a release. Returns `false` if `replaced` has turned out to be stored instead.
    async fn store_release(&mut self, release: &Sealed, replaced: Option<&Sealed>) -> Result<bool, Error> {
        tracing::warn!("writes to the target keep failing; using the reserve to prune, in case it is full");
        self.is_reserve_missing.store(true, Ordering::Relaxed);
        self.agent.free_reserve().await;
        let name = Name::Increment(self.archive.last + 1);
        let found = self.agent.objects.create_or_read(name, release.object.clone()).await?;
        let is_found = |sealed: &Sealed| found.as_ref() == Some(&Bytes::from(sealed.object.clone()));
        if let Some(replaced) = replaced.filter(|replaced| is_found(replaced)) {
            return self.advance(replaced).await.map(|()| false);
        }
        if found.is_some() && !is_found(release) {
            return Err(Error::SecondAgent { object: name.to_string() });
        }
        self.advance(release).await?;
        self.next.cost = release.manifest.cost;
        self.next.oldest_point = self.next.oldest_point.max(release.manifest.oldest_point);
        if let Err(error) = prune::prune(self.archive.with_few_attempts(), Timestamp(i64::MIN), self.copying).await {
            self.agent.note_failure(&error);
        }
        Ok(true)
    }

    /// Returns once the reserve exists, if this writer keeps one.
    pub(super) async fn restore_reserve(&mut self) -> Result<(), Error> {
        if !self.prunes()
            || (!self.is_reserve_missing.load(Ordering::Relaxed) && self.agent.objects.exists(Name::Reserve).await?)
        {
            return Ok(());
        }
        self.is_reserve_missing.store(true, Ordering::Relaxed);
        // Random bytes, so that a file system cannot compress them.
        let words = (0..RESERVE_BYTES / 8).map(|word| xxhash_rust::xxh3::xxh3_64(&word.to_be_bytes()));
        let (content, mut backoff) = (PutPayload::from_iter(words.flat_map(u64::to_be_bytes)), Backoff::default());
        loop {
            self.await_archive().await?;
            if self.agent.objects.exists(Name::Reserve).await? {
                break;
            }
            match self.agent.objects.with_one_attempt().create_or_read(Name::Reserve, content.clone()).await {
                Ok(_) => break,
                Err(error) => self.agent.note_failure(&error),
            }
            if let Some(release) = self.release_after_failure(&mut backoff).await {
                self.store_release(&release, None).await?;
            }
        }
        self.is_reserve_missing.store(false, Ordering::Relaxed);
        Ok(())
    }
}
