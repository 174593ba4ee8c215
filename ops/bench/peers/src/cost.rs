//! What a load costs the machine: processor time, memory, disk.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_bench::Meter;
use tokio::time::Instant;

use crate::contender::System;
use crate::machine::{ProcessorTime, disk_bytes, memory_bytes};
use crate::process::ids;
use crate::report::{Flow, Sample, Usage};

/// How long data may take to settle.
const SETTLE_DEADLINE: Duration = Duration::from_secs(180);
/// How often its size is looked at.
const SIZE_INTERVAL: Duration = Duration::from_millis(200);

/// Puts load on a system and reads what it costs. `load` must end by itself once the meters are over.
pub(crate) async fn measured(
    system: &Arc<dyn System>,
    writes: Option<&Meter>,
    reads: Option<&Meter>,
    load: impl Future<Output = Result<()>>,
) -> Result<Sample> {
    let meter = writes.or(reads).context("nothing is counted")?;
    let servers = ids(system.servers());
    let gauges = async {
        tokio::time::sleep_until(meter.begin()).await;
        let (before, begun) = (read_aside(&servers).await?, Instant::now());
        tokio::time::sleep_until(meter.end()).await;
        Ok((before, read_aside(&servers).await?, begun.elapsed()))
    };
    let ((), (before, after, between)) = tokio::try_join!(load, gauges)?;
    let memory = if servers.is_empty() { None } else { Some(memory_bytes(&servers)?) };
    let (usage, others) = (usage(before, after, memory), others_processors(before, after, between));
    let seconds = (meter.end() - meter.begin()).as_secs_f64();
    let flow = |meter: &Meter| Flow::of(&meter.counts(), seconds);
    let (writes, reads) = (writes.map(flow), reads.map(flow));
    Ok(Sample { writes, reads, usage: Some(usage), others_processors: Some(others), ..Sample::default() })
}

/// Not on the clients' thread: with the many processes of some systems it takes long, and would count for every call that is under way.
#[expect(clippy::disallowed_methods, reason = "real processes are measured: nothing is simulated")]
async fn read_aside(servers: &[u32]) -> Result<ProcessorTime> {
    let servers = servers.to_vec();
    tokio::task::spawn_blocking(move || ProcessorTime::read(&servers)).await?
}

/// Measures a point, and what everybody else does in all that time, unless the point says so of its own measured time.
pub(crate) async fn beside_others(point: impl Future<Output = Result<Sample>>) -> Result<Sample> {
    let (before, begun) = (ProcessorTime::read(&[])?, Instant::now());
    let sample = point.await?;
    let others = others_processors(before, ProcessorTime::read(&[])?, begun.elapsed());
    Ok(Sample { others_processors: sample.others_processors.or(Some(others)), ..sample })
}

fn usage(before: ProcessorTime, after: ProcessorTime, servers_memory_bytes: Option<u64>) -> Usage {
    // A server that ended in between takes its time with it.
    let servers = (after.servers - before.servers).max(0.0);
    Usage {
        servers_processor_seconds: servers_memory_bytes.map(|_| servers),
        client_processor_seconds: after.own - before.own,
        servers_memory_bytes,
    }
}

fn others_processors(before: ProcessorTime, after: ProcessorTime, between: Duration) -> f64 {
    (after.others - before.others).max(0.0) / between.as_secs_f64()
}

/// What each event that `fill` stores adds to a node's disk. `fill` says how many they were.
pub(crate) async fn disk_bytes_per_event(
    system: &Arc<dyn System>,
    calm: Duration,
    fill: impl Future<Output = Result<u64>>,
) -> Result<f64> {
    let before = settled(|| data_bytes(system), calm).await?;
    let events = fill.await.context("fill journals")?;
    let after = settled(|| data_bytes(system), calm).await?;
    Ok(after.saturating_sub(before) as f64 / events as f64 / system.data_dirs().len() as f64)
}

/// What all data but the logs occupies.
fn data_bytes(system: &Arc<dyn System>) -> u64 {
    let log_bytes = |dir: &Path| system.log_folder().map_or(0, |log| disk_bytes(&dir.join(log)));
    system.data_dirs().iter().map(|dir| disk_bytes(dir).saturating_sub(log_bytes(dir))).sum()
}

/// A size once it has not changed for so long.
async fn settled(mut size: impl FnMut() -> u64, calm: Duration) -> Result<u64> {
    let end = Instant::now() + SETTLE_DEADLINE;
    let (mut last, mut since) = (size(), Instant::now());
    while since.elapsed() < calm {
        ensure!(since < end, "the size on disk still changes after {SETTLE_DEADLINE:?}");
        tokio::time::sleep(SIZE_INTERVAL).await;
        let now = size();
        if now != last {
            (last, since) = (now, Instant::now());
        }
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_size_that_goes_on_changing_is_not_called_settled() {
        for (grows_seconds, size) in [(50, Some(50)), (3_600, None)] {
            let begun = Instant::now();
            assert_eq!(settled(|| begun.elapsed().as_secs().min(grows_seconds), Duration::from_secs(10)).await.ok(), size);
        }
    }

    #[test]
    fn servers_and_client_are_told_in_seconds_and_others_in_processors() {
        let before = ProcessorTime { others: 100.0, servers: 10.0, own: 5.0 };
        let after = ProcessorTime { others: 101.0, servers: 12.0, own: 6.0 };
        let usage = usage(before, after, Some(7));
        assert_eq!((usage.servers_processor_seconds, usage.client_processor_seconds), (Some(2.0), 1.0));
        assert_eq!(others_processors(before, after, Duration::from_secs(2)), 0.5);
    }

    #[test]
    fn floors_have_no_servers_time_of_their_own() {
        let before = ProcessorTime { others: 1.0, servers: 0.0, own: 1.0 };
        let after = ProcessorTime { others: 0.99, servers: 0.0, own: 2.5 };
        assert_eq!(usage(before, after, None).servers_processor_seconds, None);
        assert_eq!(others_processors(before, after, Duration::from_secs(1)), 0.0, "ticks are not counted exactly");
    }
}
