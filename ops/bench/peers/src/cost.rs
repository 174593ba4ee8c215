//! Resource usage under load: CPU time, memory and disk.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cairn_bench::Meter;
use tokio::time::Instant;

use crate::contender::System;
use crate::machine::{DiskTraffic, ProcessorTime, disk_bytes, disk_traffic, memory_bytes};
use crate::process::ids;
use crate::report::{Flow, Sample, Usage};

/// Timeout for disk usage to settle.
const STABLE_SIZE_DEADLINE: Duration = Duration::from_secs(180);
/// Polling interval for disk usage.
const SIZE_INTERVAL: Duration = Duration::from_millis(200);

/// Runs `load` and measures its resource usage. `load` must return once the meters have ended.
pub(crate) async fn measured(
    system: &Arc<dyn System>,
    writes: Option<&Meter>,
    reads: Option<&Meter>,
    load: impl Future<Output = Result<()>>,
) -> Result<Sample> {
    let meter = writes.or(reads).context("no meter was given")?;
    let servers = ids(system.servers());
    let gauges = async {
        tokio::time::sleep_until(meter.begin()).await;
        let (before, started) = (read_off_thread(&servers).await?, Instant::now());
        tokio::time::sleep_until(meter.end()).await;
        Ok((before, read_off_thread(&servers).await?, started.elapsed()))
    };
    let ((), (before, after, between)) = tokio::try_join!(load, gauges)?;
    sample(&servers, [writes, reads], meter.end() - meter.begin(), [before, after], between)
}

/// A meter whose window outlasts any fixed amount of work.
pub(crate) fn open_meter() -> Meter {
    Meter::start(Duration::ZERO, Duration::from_hours(24))
}

/// Like [`measured`], for a fixed amount of work. The measurement ends with `load`, or with the meters if they end first.
pub(crate) async fn measured_once(
    system: &Arc<dyn System>,
    writes: Option<&Meter>,
    reads: Option<&Meter>,
    load: impl Future<Output = Result<()>>,
) -> Result<Sample> {
    let (meter, servers) = (writes.or(reads).context("no meter was given")?, ids(system.servers()));
    let (before, started) = (read_gauges(&servers)?, Instant::now());
    load.await?;
    let (took, after) = (started.elapsed(), read_gauges(&servers)?);
    sample(&servers, [writes, reads], took.min(meter.end() - started), [before, after], took)
}

type Gauges = (ProcessorTime, Option<DiskTraffic>);

fn read_gauges(servers: &[u32]) -> Result<Gauges> {
    Ok((ProcessorTime::read(servers)?, disk_traffic(servers)))
}

/// Summarizes the meters of writes and reads over `window`, and two readings of the gauges that are `between` apart.
fn sample(
    servers: &[u32],
    meters: [Option<&Meter>; 2],
    window: Duration,
    [(before, traffic_before), (after, traffic_after)]: [Gauges; 2],
    between: Duration,
) -> Result<Sample> {
    let [writes, reads] = meters.map(|meter| Some(Flow::of(&meter?.counts(), window.as_secs_f64())));
    let per_event = |flow: &Option<Flow>, bytes: fn(DiskTraffic) -> u64| {
        let events = flow.as_ref().map(|flow| flow.events).filter(|events| *events > 0)?;
        Some(bytes(traffic_after?).saturating_sub(bytes(traffic_before?)) as f64 / events as f64)
    };
    Ok(Sample {
        disk_bytes_per_event: per_event(&writes, |traffic| traffic.written),
        fetched_bytes_per_event: per_event(&reads, |traffic| traffic.fetched),
        writes,
        reads,
        usage: Some(usage(before, after, memory_bytes(servers)?)),
        others_processors: Some(others_processors(before, after, between)),
        ..Sample::default()
    })
}

/// Reads CPU times and disk traffic off the client thread. With many server processes this is slow, and would inflate the
/// latency of requests in flight.
#[expect(clippy::disallowed_methods, reason = "real processes are measured: nothing is simulated")]
async fn read_off_thread(servers: &[u32]) -> Result<Gauges> {
    let servers = servers.to_vec();
    tokio::task::spawn_blocking(move || read_gauges(&servers)).await?
}

/// Runs a point and records the background load during it, unless the point has recorded its own.
pub(crate) async fn with_background_load(point: impl Future<Output = Result<Sample>>) -> Result<Sample> {
    let (before, started) = (ProcessorTime::read(&[])?, Instant::now());
    let sample = point.await?;
    let others = others_processors(before, ProcessorTime::read(&[])?, started.elapsed());
    Ok(Sample { others_processors: sample.others_processors.or(Some(others)), ..sample })
}

fn usage(before: ProcessorTime, after: ProcessorTime, servers_memory_bytes: u64) -> Usage {
    // The CPU time of a server that exited in between is lost.
    let servers_processor_seconds = (after.servers - before.servers).max(0.0);
    Usage { servers_processor_seconds, client_processor_seconds: after.own - before.own, servers_memory_bytes }
}

fn others_processors(before: ProcessorTime, after: ProcessorTime, between: Duration) -> f64 {
    (after.others - before.others).max(0.0) / between.as_secs_f64()
}

/// Disk usage per event and node for the events that `fill` writes. `fill` returns their count.
pub(crate) async fn disk_bytes_per_event(
    system: &Arc<dyn System>,
    quiet_period: Duration,
    fill: impl Future<Output = Result<u64>>,
) -> Result<f64> {
    let before = stable_size(|| data_bytes(system), quiet_period).await?;
    let events = fill.await.context("fill journals")?;
    let after = stable_size(|| data_bytes(system), quiet_period).await?;
    Ok(after.saturating_sub(before) as f64 / events as f64 / system.data_dirs().len() as f64)
}

/// Disk usage of all nodes, excluding their WALs.
pub(crate) fn data_bytes(system: &Arc<dyn System>) -> u64 {
    let log_bytes = |dir: &Path| system.log_folder().map_or(0, |log| disk_bytes(&dir.join(log)));
    system.data_dirs().iter().map(|dir| disk_bytes(dir).saturating_sub(log_bytes(dir))).sum()
}

/// Returns the size once it has been unchanged for `quiet_period`.
pub(crate) async fn stable_size(mut size: impl FnMut() -> u64, quiet_period: Duration) -> Result<u64> {
    let end = Instant::now() + STABLE_SIZE_DEADLINE;
    let (mut last, mut since) = (size(), Instant::now());
    while since.elapsed() < quiet_period {
        ensure!(since < end, "disk usage is still changing after {STABLE_SIZE_DEADLINE:?}");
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
    async fn changing_size_is_never_stable() {
        for (grows_seconds, size) in [(50, Some(50)), (3_600, None)] {
            let started = Instant::now();
            assert_eq!(stable_size(|| started.elapsed().as_secs().min(grows_seconds), Duration::from_secs(10)).await.ok(), size);
        }
    }

    #[test]
    fn usage_is_in_seconds_and_background_load_in_cores() {
        let before = ProcessorTime { others: 100.0, servers: 10.0, own: 5.0 };
        let after = ProcessorTime { others: 101.0, servers: 12.0, own: 6.0 };
        let usage = usage(before, after, 7);
        assert_eq!((usage.servers_processor_seconds, usage.client_processor_seconds), (2.0, 1.0));
        assert_eq!(others_processors(before, after, Duration::from_secs(2)), 0.5);
    }

    #[test]
    fn background_load_is_never_negative() {
        let before = ProcessorTime { others: 1.0, servers: 0.0, own: 1.0 };
        let after = ProcessorTime { others: 0.99, servers: 0.0, own: 2.5 };
        assert_eq!(others_processors(before, after, Duration::from_secs(1)), 0.0, "ticks are not counted exactly");
    }
}
