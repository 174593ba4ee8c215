//! Append benchmark: closed-loop writers that wait for each acknowledgement.

use bytes::Bytes;
use cairn_client::{Cairn, Error, JournalWriter, NewEvent};
use futures::{StreamExt, TryStreamExt};
use tokio::time::Instant;

use crate::Run;
use crate::measure::{Measured, Meter, finish_with, measure};

/// Number of journals that are claimed concurrently.
const CLAIMS_IN_FLIGHT: usize = 128;

/// Closed-loop writers, one per journal.
pub(crate) struct Writers {
    writers: Vec<JournalWriter>,
    event: NewEvent,
    /// Events in each atomic write.
    batch: usize,
}

impl Writers {
    /// Claims `writers` new journals.
    pub(crate) async fn claim(run: &Run<'_>, prefix: &str, writers: usize, event: NewEvent, batch: usize) -> Result<Self, Error> {
        Ok(Self { writers: claim(run.cairn, prefix, writers).await?, event, batch })
    }

    /// Appends for the duration of the run.
    pub(crate) async fn measure(&mut self, run: &Run<'_>) -> Result<Measured, Error> {
        let meter = Meter::start(run.warm_up, run.duration);
        let load = async {
            let tasks =
                self.writers.drain(..).map(|writer| write(writer, self.event.clone(), self.batch, meter.clone())).collect();
            finish_with(tasks, |writer| self.writers.push(writer)).await
        };
        measure(run, &meter, load).await
    }
}

async fn write(mut writer: JournalWriter, event: NewEvent, batch: usize, meter: Meter) -> Result<JournalWriter, Error> {
    while !meter.is_over() {
        let started = Instant::now();
        if batch == 1 {
            writer.append(event.clone()).await?;
        } else {
            writer.append_all((0..batch).map(|_| event.clone())).await?;
        }
        meter.done(started, batch as u64);
    }
    Ok(writer)
}

/// Claims `journals` new journals.
pub(crate) async fn claim(cairn: &Cairn, prefix: &str, journals: usize) -> Result<Vec<JournalWriter>, Error> {
    futures::stream::iter(0..journals)
        .map(|ordinal| async move { cairn.journal(journal_name(prefix, ordinal))?.claim().await })
        .buffer_unordered(CLAIMS_IN_FLIGHT)
        .try_collect()
        .await
}

/// The persistence id of a benchmark journal. The ordinal is scrambled because consecutive suffixes hash to adjacent slices,
/// which would make the load per shard vary from run to run.
#[must_use]
pub fn journal_name(prefix: &str, ordinal: usize) -> String {
    // Multiplying by an odd factor keeps the names unique.
    let scattered = (ordinal as u64).wrapping_mul(0x9e37_79b9) & u64::from(u32::MAX);
    format!("{prefix}-{scattered:08x}")
}

/// An event with this payload.
pub(crate) fn event(payload: &Bytes) -> NewEvent {
    NewEvent::from(payload.clone())
}

/// An event with a payload of `payload_bytes` and `tags` tags.
pub(crate) fn tagged(payload_bytes: usize, tags: usize) -> NewEvent {
    (0..tags).fold(payload(payload_bytes).into(), |event, tag| event.tagged(format!("bench-{tag:02}")))
}

/// Returns `bytes` incompressible bytes. Every call returns the same sequence, which favors systems that compress across events.
#[must_use]
pub fn payload(bytes: usize) -> Bytes {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let random = std::iter::repeat_with(|| {
        // xorshift64: reproducible, and random enough for this purpose.
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    random.flatten().take(bytes).collect()
}

#[cfg(test)]
mod tests {
    use cairn_client::{PersistenceId, ShardId, Slice};

    use super::*;

    #[test]
    fn journal_names_spread_evenly_over_two_shards_for_any_prefix() {
        for run in 0..200 {
            let names = (0..128).map(|ordinal| PersistenceId::new(journal_name(&format!("bench-{run}"), ordinal)));
            let first = names.flatten().filter(|name| Slice::of(name).shard(2) == ShardId(0)).count();
            assert!((44..=84).contains(&first), "{first} of 128 in run {run}");
        }
    }
}
