//! What a load costs the machine: processor time, memory, disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use cairn_bench::Meter;
use tokio::time::Instant;

use crate::contender::System;
use crate::machine::{ProcessorTime, disk_bytes, memory_bytes};
use crate::report::{Flow, Sample, Usage};

/// How long data may take to settle.
const SETTLE_DEADLINE: Duration = Duration::from_secs(60);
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
    let servers = system.servers();
    let gauges = async {
        tokio::time::sleep_until(meter.begin()).await;
        let (before, begun) = (ProcessorTime::read(&servers)?, Instant::now());
        tokio::time::sleep_until(meter.end()).await;
        let (after, ended) = (ProcessorTime::read(&servers)?, Instant::now());
        let memory = if servers.is_empty() { None } else { Some(memory_bytes(&servers)?) };
        Ok(usage(before, after, (ended - begun).as_secs_f64(), memory))
    };
    let ((), usage) = tokio::try_join!(load, gauges)?;
    let seconds = (meter.end() - meter.begin()).as_secs_f64();
    let flow = |meter: &Meter| Flow::of(&meter.counts(), seconds);
    Ok(Sample { writes: writes.map(flow), reads: reads.map(flow), usage: Some(usage), ..Sample::default() })
}

fn usage(before: ProcessorTime, after: ProcessorTime, seconds: f64, servers_memory_bytes: Option<u64>) -> Usage {
    // A server that ended in between takes its time with it.
    let servers = (after.servers - before.servers).max(0.0);
    let own = after.own - before.own;
    let others = (after.everybody - before.everybody - servers - own).max(0.0);
    Usage {
        servers_processor_seconds: servers_memory_bytes.map(|_| servers),
        client_processor_seconds: own,
        others_processors: others / seconds,
        servers_memory_bytes,
    }
}

/// What each event that `fill` stores adds to a node's disk. `fill` says how many they were.
pub(crate) async fn disk_bytes_per_event(
    system: &Arc<dyn System>,
    calm: Duration,
    fill: impl Future<Output = Result<u64>>,
) -> Result<f64> {
    let before = settled_bytes(system, calm).await?;
    let events = fill.await.context("fill journals")?;
    let after = settled_bytes(system, calm).await?;
    Ok(after.saturating_sub(before) as f64 / events as f64 / system.data_dirs().len() as f64)
}

/// What all data occupies once it does not change any more.
async fn settled_bytes(system: &Arc<dyn System>, calm: Duration) -> Result<u64> {
    system.settle().await.context("settle")?;
    let dirs = system.data_dirs();
    let size = || dirs.iter().map(|dir| disk_bytes(dir)).sum::<u64>();
    let end = Instant::now() + SETTLE_DEADLINE;
    let (mut last, mut since) = (size(), Instant::now());
    while since.elapsed() < calm && Instant::now() < end {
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

    #[test]
    fn what_is_neither_the_servers_nor_ours_is_others() {
        let before = ProcessorTime { everybody: 100.0, servers: 10.0, own: 5.0 };
        let after = ProcessorTime { everybody: 104.0, servers: 12.0, own: 6.0 };
        let usage = usage(before, after, 2.0, Some(7));
        assert_eq!(
            (usage.servers_processor_seconds, usage.client_processor_seconds, usage.others_processors),
            (Some(2.0), 1.0, 0.5)
        );
    }

    #[test]
    fn floors_have_no_servers_time_of_their_own() {
        let before = ProcessorTime { everybody: 1.0, servers: 0.0, own: 1.0 };
        let after = ProcessorTime { everybody: 2.0, servers: 0.0, own: 2.5 };
        let usage = usage(before, after, 1.0, None);
        assert_eq!((usage.servers_processor_seconds, usage.others_processors), (None, 0.0));
    }
}
