//! Kills a leader while writes are in flight, and rate-limits the import to make that moment reproducible.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use cairn_api::v1::StatusResponse;
use cairn_machine::ShardId;
use tokio::time::{Instant, MissedTickBehavior};

use super::record::Record;
use super::reporter::Reporter;
use super::{EVENTS_WHILE_DEAD_MIN, IN_FLIGHT_MIN, READY_DEADLINE};
use crate::local_cluster::LocalCluster;

/// Normal write rate: slow enough to watch, and to leave events for the second kill.
const WRITES_PER_SECOND: u64 = 400;
/// Write rate while a node restarts.
const WRITES_PER_SECOND_SLOW: u64 = 100;
/// Writes pause after this long at the slow rate, to leave events for the next kill.
const SLOW_TIME_MAX: Duration = Duration::from_secs(2);
/// How often permits are issued.
const TICK_INTERVAL: Duration = Duration::from_millis(10);
/// Number of writes released just before a kill.
const BURST: usize = 192;
/// Number of writes in flight to wait for. It exceeds the minimum because some complete before the signal is sent.
const IN_FLIGHT_TARGET: usize = 40;
/// Number of the burst's writes that must be acknowledged before the kill.
const BURST_ACKNOWLEDGED: usize = 8;
/// Maximum number of bursts. A fast cluster may complete a burst before it is observed.
const BURSTS_MAX: usize = 6;
/// Number of yields that let the client's tasks write requests to the socket.
const SEND_YIELDS: usize = 8;
/// Timeout for one burst.
const BURST_DEADLINE: Duration = Duration::from_secs(10);
/// Time for the remaining nodes to fail over and make progress.
const FAILOVER_DEADLINE: Duration = Duration::from_secs(30);
/// Cap on unused permits, which would otherwise accumulate into a burst.
const PERMITS_MAX: usize = 64;

/// Report of one kill.
#[derive(Debug)]
pub struct Kill {
    node_id: u64,
    /// The shards that it led.
    shards: Vec<ShardId>,
    /// Writes in flight at the time of the kill.
    in_flight: usize,
    /// The subset of `in_flight` on the shards that it led.
    in_flight_led: usize,
    /// Events acknowledged between the kill and the restart.
    events_while_dead: u64,
    /// The longest time without an acknowledgement on its shards.
    pub gap: Duration,
}

impl std::fmt::Display for Kill {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let shards: Vec<_> = self.shards.iter().map(ToString::to_string).collect();
        write!(
            f,
            "node {}, leader of shard(s) {}, with {} writes in flight ({} on those shards); {} events acknowledged before \
             its restart; longest gap on its shards {} ms",
            self.node_id,
            shards.join(", "),
            self.in_flight,
            self.in_flight_led,
            self.events_while_dead,
            self.gap.as_millis()
        )
    }
}

/// Rate limiter for the import's writes.
pub struct RateLimiter {
    writes_per_second: AtomicU64,
}

impl Default for RateLimiter {
    fn default() -> Self {
        Self { writes_per_second: AtomicU64::new(WRITES_PER_SECOND) }
    }
}

impl RateLimiter {
    /// Removes the rate limit.
    pub fn open(&self) {
        self.writes_per_second.store(u64::MAX, Ordering::Relaxed);
    }

    fn set(&self, writes_per_second: u64) {
        self.writes_per_second.store(writes_per_second, Ordering::Relaxed);
    }

    async fn halt_after(&self, time: Duration) -> Infallible {
        tokio::time::sleep(time).await;
        self.set(0);
        std::future::pending().await
    }

    /// Issues permits until the future is dropped.
    pub async fn run(&self, record: &Record) {
        let mut ticks = tokio::time::interval(TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut credit = 0;
        loop {
            ticks.tick().await;
            let capacity = PERMITS_MAX.saturating_sub(record.available_permits());
            let rate = self.writes_per_second.load(Ordering::Relaxed);
            credit = (u128::from(rate) * TICK_INTERVAL.as_millis() + credit).min(PERMITS_MAX as u128 * 1_000);
            let permits = usize::try_from(credit / 1_000).unwrap_or(capacity).min(capacity);
            credit %= 1_000;
            record.add_permits(permits);
        }
    }
}

/// Kills the node that leads the most shards, waits for failover and progress, and restarts it.
pub async fn kill_a_leader(
    cluster: &mut LocalCluster,
    record: &Record,
    limiter: &RateLimiter,
    reporter: &Reporter,
) -> anyhow::Result<Kill> {
    // Pause while leaders settle, so that events remain for the kill.
    limiter.set(0);
    let (node_id, shards) = victim(cluster).await?;
    limiter.set(WRITES_PER_SECOND);
    record.reset_gaps();
    send_burst(record, &shards).await?;
    // There is no await between here and the signal, so the counts are exact at the time of the kill.
    let (in_flight, in_flight_led) = (record.in_flight_total(), record.in_flight(&shards));
    // With many shards, some receive no events.
    let written: Vec<_> = shards.iter().copied().filter(|shard| record.in_flight(&[*shard]) > 0).collect();
    let events_before = record.events();
    cluster.node(node_id)?.kill()?;
    let started = Instant::now();
    ensure!(in_flight >= IN_FLIGHT_MIN, "only {in_flight} writes were in flight at the kill");
    reporter.print_line(format_args!(
        "killed node {node_id} with SIGKILL: it led {} shard(s), {in_flight} writes in flight",
        shards.len()
    ));
    record.reset_acknowledgements();
    let failover = async {
        record.until(|record| record.events() - events_before >= EVENTS_WHILE_DEAD_MIN).await;
        // Pause during the election, so that events remain for the next kill.
        limiter.set(0);
        record.until(|record| record.all_acknowledged(&written)).await;
        // Those acknowledgments may have been sent by the victim before it died.
        until_replaced(cluster, node_id).await;
    };
    tokio::time::timeout(FAILOVER_DEADLINE, failover).await.with_context(|| {
        let events = record.events() - events_before;
        format!(
            "the cluster did not fail over from node {node_id}: {events} events were acknowledged in {}",
            humantime::format_duration(FAILOVER_DEADLINE)
        )
    })?;
    let events_while_dead = record.events() - events_before;
    cluster.node(node_id)?.start()?;
    limiter.set(WRITES_PER_SECOND_SLOW);
    reporter.print_line(format_args!(
        "restarted node {node_id} after {} ms; {events_while_dead} events were acknowledged without it",
        started.elapsed().as_millis()
    ));
    tokio::select! {
        biased;
        ready = cluster.ready(READY_DEADLINE) => drop(ready?),
        never = limiter.halt_after(SLOW_TIME_MAX) => match never {},
    }
    limiter.set(WRITES_PER_SECOND);
    let gap = record.gap_longest(&shards);
    reporter.print_line(format_args!("node {node_id} is back; longest gap on its shards {} ms", gap.as_millis()));
    Ok(Kill { node_id, shards, in_flight, in_flight_led, events_while_dead, gap })
}

/// Waits until a surviving node reports a leader other than `victim` for every shard.
async fn until_replaced(cluster: &LocalCluster, victim: u64) {
    let other = cluster.nodes().iter().find(|node| node.node_id != victim).expect("the cluster has three nodes");
    let is_replaced = |status: StatusResponse| status.shard_states.iter().all(|shard| ![0, victim].contains(&shard.leader));
    while !other.client.status().await.is_ok_and(is_replaced) {
        tokio::time::sleep(TICK_INTERVAL).await;
    }
}

/// Releases a burst of writes and returns once enough of them are in flight.
///
/// That state lasts a few milliseconds, and all responses may arrive in one message. If a burst completes before it is observed,
/// another follows immediately.
async fn send_burst(record: &Record, shards: &[ShardId]) -> anyhow::Result<()> {
    let too_few = || format!("only {} writes are in flight, too few for a kill", record.in_flight_total());
    for _ in 0..BURSTS_MAX {
        record.reset_acknowledgements();
        let sent_before = record.in_flight_total();
        record.add_permits(BURST);
        let is_enough = |record: &Record| {
            record.acknowledged() >= sent_before + BURST_ACKNOWLEDGED
                && record.in_flight_total() >= IN_FLIGHT_TARGET
                && record.in_flight(shards) > 0
        };
        // Too few writes of this burst remain to exceed the target.
        let is_missed = |record: &Record| record.acknowledged() >= sent_before + BURST - IN_FLIGHT_TARGET;
        let seen = record.until(|record| is_enough(record) || is_missed(record));
        tokio::time::timeout(BURST_DEADLINE, seen).await.with_context(too_few)?;
        if !is_enough(record) {
            continue;
        }
        // Let the client's tasks send the requests that were just submitted.
        for _ in 0..SEND_YIELDS {
            tokio::task::yield_now().await;
        }
        if record.in_flight_total() >= IN_FLIGHT_MIN && record.in_flight(shards) > 0 {
            return Ok(());
        }
    }
    bail!(too_few())
}

/// The node that leads the most shards, and those shards.
async fn victim(cluster: &mut LocalCluster) -> anyhow::Result<(u64, Vec<ShardId>)> {
    let statuses = cluster.ready(READY_DEADLINE).await?;
    let shards = &statuses[0].shard_states;
    let led_by = |node_id: u64| -> Vec<ShardId> {
        let led = shards.iter().filter(|shard| shard.leader == node_id);
        led.map(|shard| ShardId(u16::try_from(shard.shard).unwrap_or(u16::MAX))).collect()
    };
    let nodes = cluster.nodes().iter().map(|node| (node.node_id, led_by(node.node_id)));
    nodes.max_by_key(|(_, led)| led.len()).filter(|(_, led)| !led.is_empty()).context("no node leads a shard")
}

#[cfg(test)]
mod tests {
    use cairn_client::Write;
    use cairn_machine::{PersistenceId, SequenceNumber, WriteReply, WriterId};

    use super::*;
    use crate::import::Observer;

    fn write(number: usize) -> Write {
        let persistence_id = PersistenceId::new(format!("account-{number}")).expect("is valid");
        Write { persistence_id, writer: WriterId::default(), epoch: None, after: None, atomic_writes: Vec::new() }
    }

    #[tokio::test(start_paused = true)]
    async fn missed_burst_is_retried_immediately() {
        let record = Record::new(1);
        let reply = WriteReply { highest: SequenceNumber(1), check: None, outcomes: Vec::new() };
        // The first burst completes without yielding. The second completes only partly, which leaves enough in flight.
        let cluster = async {
            for acknowledged in [BURST, BURST_ACKNOWLEDGED] {
                for number in 0..BURST {
                    record.ready().await;
                    record.sent(&write(number));
                }
                for number in 0..acknowledged {
                    Observer::acknowledged(&record, &write(number), &reply);
                }
                tokio::task::yield_now().await;
            }
            std::future::pending::<()>().await;
        };
        let started = Instant::now();
        tokio::select! {
            filled = send_burst(&record, &[ShardId(0)]) => filled.expect("the second burst is observed"),
            () = cluster => unreachable!("the future never completes"),
        }
        assert_eq!(record.in_flight_total(), BURST - BURST_ACKNOWLEDGED);
        assert!(started.elapsed() < BURST_DEADLINE, "the retry did not wait for the timeout");
    }
}
