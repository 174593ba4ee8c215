//! Measurement of one point: the time window, the latency histogram and resource usage.

use std::future::Future;
use std::ops::AddAssign;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Run;

/// The highest latency that the histogram resolves: 60 s.
const LATENCY_MICROS_MAX: u64 = 60_000_000;

/// A node's resource usage since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct NodeUsage {
    /// The node's id.
    pub node_id: u64,
    /// CPU time of the node's process, in microseconds.
    pub cpu_micros: u64,
    /// Resident memory of the node's process, in bytes.
    pub memory_bytes: u64,
}

/// Samples resource usage.
pub trait Gauge: Send + Sync {
    /// Returns the usage of every node that responds.
    fn read(&self) -> Pin<Box<dyn Future<Output = Vec<NodeUsage>> + Send + '_>>;
    /// Resident memory of the load generator's process, in bytes.
    fn own_memory_bytes(&self) -> u64;
}

/// The raw result of one point.
pub(crate) struct Measured {
    pub seconds: f64,
    pub counts: Counts,
    /// Sum over all nodes. `None` if a node did not report it.
    pub nodes_cpu_micros: Option<u64>,
    /// Sum over all nodes, at the end.
    pub nodes_memory_bytes: u64,
    /// Client-side memory per idle actor, if the point measures it.
    pub idle_actor_bytes: Option<u64>,
}

impl Measured {
    /// Merges in a later trial of the same point.
    pub(crate) fn and(mut self, later: Self) -> Self {
        self.counts += later.counts;
        let nodes_cpu_micros = self.nodes_cpu_micros.zip(later.nodes_cpu_micros).map(|(micros, more)| micros + more);
        Self { seconds: self.seconds + later.seconds, counts: self.counts, nodes_cpu_micros, ..later }
    }
}

/// Counts the operations within a measurement window. Clones share their counts.
#[derive(Clone, Debug)]
pub struct Meter {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    begin: Instant,
    end: Instant,
    counts: Mutex<Counts>,
}

/// The totals of a [`Meter`].
#[derive(Clone, Debug)]
pub struct Counts {
    /// Operations that completed within the measurement window.
    pub operations: u64,
    /// Events that those operations stored or read.
    pub events: u64,
    /// Operation latencies, in microseconds.
    pub latency_micros: Histogram<u64>,
    /// Failed operations that the load generator retried, including during warm-up. Excludes retries inside a client library.
    pub retried: u64,
}

impl Default for Counts {
    fn default() -> Self {
        let latency_micros = Histogram::new_with_max(LATENCY_MICROS_MAX, 3).expect("fixed bounds");
        Self { operations: 0, events: 0, latency_micros, retried: 0 }
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.operations += other.operations;
        self.events += other.events;
        self.latency_micros += other.latency_micros;
        self.retried += other.retried;
    }
}

impl Meter {
    /// Creates a meter whose window opens after `warm_up` and lasts for `duration`.
    #[must_use]
    pub fn start(warm_up: Duration, duration: Duration) -> Self {
        let begin = Instant::now() + warm_up;
        Self::between(begin, begin + duration)
    }

    /// Creates a meter with the same window and separate counts.
    #[must_use]
    pub fn beside(&self) -> Self {
        Self::between(self.shared.begin, self.shared.end)
    }

    fn between(begin: Instant, end: Instant) -> Self {
        Self { shared: Arc::new(Shared { begin, end, counts: Mutex::default() }) }
    }

    /// The start of the measurement window.
    #[must_use]
    pub fn begin(&self) -> Instant {
        self.shared.begin
    }

    /// The end of the measurement window.
    #[must_use]
    pub fn end(&self) -> Instant {
        self.shared.end
    }

    /// The counts so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.lock().clone()
    }

    /// Whether the measurement window has ended.
    #[must_use]
    pub fn is_over(&self) -> bool {
        Instant::now() >= self.shared.end
    }

    /// Records a completed operation. If it was in flight when the window ended, only its latency is recorded, so that a stall
    /// that outlasts the window is still visible.
    pub fn done(&self, started: Instant, events: u64) {
        let now = Instant::now();
        if started < self.shared.end && now >= self.shared.end {
            self.record(now - started, 0, 0);
        } else {
            self.count(now, now - started, events);
        }
    }

    /// Records a completed operation that was scheduled for `due`. It counts if `due` is within the window, however late it
    /// completed.
    pub fn done_since_due(&self, due: Instant, events: u64) {
        self.count(due, due.elapsed(), events);
    }

    /// Records that a failed operation is retried.
    pub fn retried(&self) {
        self.lock().retried += 1;
    }

    fn lock(&self) -> MutexGuard<'_, Counts> {
        self.shared.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn count(&self, moment: Instant, latency: Duration, events: u64) {
        if (self.shared.begin..self.shared.end).contains(&moment) {
            self.record(latency, 1, events);
        }
    }

    fn record(&self, latency: Duration, operations: u64, events: u64) {
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let mut counts = self.lock();
        counts.operations += operations;
        counts.events += events;
        counts.latency_micros.saturating_record(micros);
    }
}

/// Waits for all load tasks. The first failure aborts the others.
///
/// # Errors
/// The first failure.
///
/// # Panics
/// If a load task panicked.
pub async fn finish<E: 'static>(tasks: JoinSet<Result<(), E>>) -> Result<(), E> {
    finish_with(tasks, drop).await
}

/// Like [`finish`], but passes each task's result to `take`.
pub(crate) async fn finish_with<T: 'static, E: 'static>(
    mut tasks: JoinSet<Result<T, E>>,
    mut take: impl FnMut(T),
) -> Result<(), E> {
    while let Some(ended) = tasks.join_next().await {
        take(ended.expect("a load does not panic")?);
    }
    Ok(())
}

/// Runs `load` and measures it. `load` must return once the window has ended. If it returns earlier, the measurement ends with
/// it.
pub(crate) async fn measure<E>(run: &Run<'_>, meter: &Meter, load: impl Future<Output = Result<(), E>>) -> Result<Measured, E> {
    let (ended, has_ended) = oneshot::channel();
    let load = async { load.await.map(|()| ended.send(Instant::now()).unwrap_or_default()) };
    let gauges = async {
        tokio::time::sleep_until(meter.begin()).await;
        let before = run.gauge.read().await;
        let end = tokio::time::timeout_at(meter.end(), has_ended).await.ok().and_then(Result::ok);
        Ok((before, end.unwrap_or(meter.end()).min(meter.end()), run.gauge.read().await))
    };
    let ((), (before, end, after)) = tokio::try_join!(load, gauges)?;
    Ok(Measured {
        seconds: (end - meter.begin()).as_secs_f64(),
        counts: meter.counts(),
        nodes_cpu_micros: cpu_micros(&before, &after),
        nodes_memory_bytes: after.iter().map(|usage| usage.memory_bytes).sum(),
        idle_actor_bytes: None,
    })
}

/// Total CPU time between two samples. `None` unless both samples cover the same nodes.
fn cpu_micros(before: &[NodeUsage], after: &[NodeUsage]) -> Option<u64> {
    if before.is_empty() || before.len() != after.len() {
        return None;
    }
    // A restart resets a node's CPU time.
    let used = |(before, after): (&NodeUsage, &NodeUsage)| {
        after.cpu_micros.checked_sub(before.cpu_micros).filter(|_| before.node_id == after.node_id)
    };
    before.iter().zip(after).map(used).sum()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn between(before: &[(u64, u64)], after: &[(u64, u64)]) -> Option<u64> {
        let usage = |readings: &[(u64, u64)]| -> Vec<_> {
            readings.iter().map(|&(node_id, cpu_micros)| NodeUsage { node_id, cpu_micros, memory_bytes: 0 }).collect()
        };
        cpu_micros(&usage(before), &usage(after))
    }

    #[test]
    fn cpu_time_sums_all_nodes_unless_one_is_missing_or_restarted() {
        assert_eq!(between(&[(1, 5), (2, 0)], &[(1, 7), (2, 1)]), Some(3));
        for (before, after) in [(&[(1, 5)][..], &[][..]), (&[(1, 5)], &[(1, 4)]), (&[(1, 5)], &[(2, 9)]), (&[], &[])] {
            assert_eq!(between(before, after), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn operation_that_outlasts_the_window_counts_only_for_latency() {
        let meter = Meter::start(Duration::ZERO, Duration::from_secs(1));
        // The last operation starts after the window.
        for millis in [10, 3_000, 9_000] {
            let started = Instant::now();
            tokio::time::sleep(Duration::from_millis(millis)).await;
            meter.done(started, 7);
        }
        let Counts { operations, events, latency_micros, .. } = meter.counts();
        assert_eq!((operations, events, latency_micros.len()), (1, 7, 2));
        assert!(latency_micros.equivalent(latency_micros.max(), 3_000_000));
    }

    struct TwoNodes;

    impl Gauge for TwoNodes {
        fn read(&self) -> Pin<Box<dyn Future<Output = Vec<NodeUsage>> + Send + '_>> {
            Box::pin(async { [1, 2].map(|node_id| NodeUsage { node_id, cpu_micros: 0, memory_bytes: 7 }).into() })
        }

        fn own_memory_bytes(&self) -> u64 {
            0
        }
    }

    #[tokio::test]
    async fn memory_sums_all_nodes() {
        let cairn = cairn_client::memory::MemoryCairn::new().client();
        let (run, meter) =
            (Run { gauge: &TwoNodes, ..crate::tests::run_on(&cairn) }, Meter::start(Duration::ZERO, Duration::ZERO));
        let measured = measure(&run, &meter, async { Ok::<_, ()>(()) }).await.expect("nothing fails");
        assert_eq!(measured.nodes_memory_bytes, 14);
    }

    #[tokio::test(start_paused = true)]
    async fn measurement_ends_with_the_load_or_the_window() {
        let cairn = cairn_client::memory::MemoryCairn::new().client();
        for (lasts, seconds) in [(3, 3.0), (12, 10.0)] {
            let (run, meter) = (crate::tests::run_on(&cairn), Meter::start(Duration::ZERO, Duration::from_secs(10)));
            let load = tokio::time::sleep(Duration::from_secs(lasts)).map(Ok::<_, ()>);
            let measured = measure(&run, &meter, load).await.expect("nothing fails");
            assert_eq!((measured.seconds, meter.begin().elapsed().as_secs()), (seconds, lasts));
        }
    }

    #[test]
    fn merging_trials_sums_counts_and_keeps_the_last_memory() {
        let trial = |events, nodes_cpu_micros| Measured {
            seconds: 0.5,
            counts: Counts { events, ..Counts::default() },
            nodes_cpu_micros,
            nodes_memory_bytes: events,
            idle_actor_bytes: None,
        };
        let both = trial(3, Some(10)).and(trial(2, Some(20)));
        assert_eq!((both.seconds, both.counts.events, both.nodes_cpu_micros, both.nodes_memory_bytes), (1.0, 5, Some(30), 2));
        assert_eq!(both.and(trial(1, None)).nodes_cpu_micros, None);
    }
}
