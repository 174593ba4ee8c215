//! Checks that the archive still holds what the writer has stored, because other programs can delete objects too.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Goal, Writer};
use crate::agent::RETRY_DELAY;
use crate::error::Error;
use crate::format::Name;
use crate::objects::PAGE;

/// The rounds between two checks, for each page that a check lists. It keeps the checks cheaper than the increments.
const ROUNDS_PER_PAGE: u32 = 4;
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(600);

impl Writer {
    /// Drops the base of each shard that can no longer be restored, so that it gets a new one.
    pub(super) async fn check_objects(&mut self) -> Result<(), Error> {
        let (mut missing, listed) = self.missing_objects().await?;
        // Everything is also missing if the volume is gone, or if another agent has taken over and pruned.
        self.check_is_last_writer().await?;
        if !missing.is_empty() {
            missing = self.missing_objects().await?.0;
        }
        for (shard, name) in missing {
            self.note_loss(name);
            tracing::warn!(shard, "the shard cannot be restored; taking a new base");
            self.next.shards[usize::from(shard)].base = None;
            self.agent.status.send_modify(|status| (status.last_point, status.last_point_taken) = (None, None));
        }
        self.check_header().await?;
        self.restore_reserve().await?;
        let rounds = ROUNDS_PER_PAGE.saturating_mul(2 + (listed / PAGE) as u32);
        self.check_at = Instant::now() + CHECK_INTERVAL_MAX.min(self.agent.settings.interval.saturating_mul(rounds));
        Ok(())
    }

    /// A missing object for each shard that has one, and the number of objects listed.
    async fn missing_objects(&self) -> Result<(Vec<(u16, Name)>, usize), Error> {
        let last = self.archive.last;
        let first = self.next.bases().map(|(_, base)| base.entries_from).min().unwrap_or(last + 1);
        let present = self.archive.present(first, last).await?;
        let missing = self.next.bases().filter_map(|(shard, base)| Some((shard, present.missing(shard, base, last)?)));
        Ok((missing.collect(), present.count()))
    }

    /// The header is the oldest object, so it is the first that an expiry rule deletes.
    async fn check_header(&self) -> Result<(), Error> {
        if self.agent.objects.exists(Name::Header).await? {
            return Ok(());
        }
        self.await_archive().await?;
        if !self.agent.objects.exists(Name::Header).await? {
            self.note_loss(Name::Header);
            // A failure must not hold up the pruning that may resolve it. The next check tries again.
            match self.agent.objects.with_few_attempts().create(Name::Header, self.archive.header()).await {
                Err(error) if self.goal == Goal::Continuous => self.agent.note_failure(&error),
                created => created?,
            }
        }
        Ok(())
    }

    fn note_loss(&self, name: Name) {
        self.agent.note_failure(&Error::Missing { object: name.to_string() });
        self.agent.status.send_modify(|status| status.losses += 1);
    }

    /// Checks that the archive ends with this writer's last increment. No write may be outstanding.
    pub(super) async fn check_is_last_writer(&self) -> Result<(), Error> {
        self.await_archive().await?;
        let next = Name::Increment(self.archive.last + 1);
        if self.agent.objects.exists(next).await? { Err(Error::SecondAgent { object: next.to_string() }) } else { Ok(()) }
    }

    /// Checks that the last increment exists. Waits if the whole archive is gone, because its volume may return.
    pub(super) async fn await_archive(&self) -> Result<(), Error> {
        let objects = &self.agent.objects;
        let last = if self.archive.last == 0 { Name::Header } else { Name::Increment(self.archive.last) };
        while !objects.exists(last).await? {
            if self.goal == Goal::FullBackup || (objects.exists(Name::Header).await? && !objects.exists(last).await?) {
                return Err(Error::LastIncrementMissing { object: last.to_string() });
            }
            self.agent.note_failure(&Error::ArchiveMissing);
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    }
}
