//! Tests of the per-node clock and RNG.

use std::sync::atomic::{AtomicU64, Ordering};

use openraft::Config;
use openraft::rt::testing::Suite;

use super::*;
use crate::tests::time_control::TestClock;

const SECOND: Duration = Duration::from_secs(1);

fn runtime(clock: &Arc<TestClock>) -> ShardRuntime {
    ShardRuntime::new(Some(clock.clone()), [7; 32])
}

/// How long `wait` takes on tokio's clock.
async fn time_taken(runtime: &ShardRuntime, wait: impl Future + Send + 'static) -> Duration {
    let start = Instant::now();
    runtime.spawn(async move { drop(wait.await) }).await.expect("the task completes");
    start.elapsed()
}

fn about(duration: Duration, expected: Duration) {
    let off = duration.abs_diff(expected);
    assert!(off <= Duration::from_millis(2), "{duration:?} is not about {expected:?}");
}

#[test]
fn passes_openrafts_runtime_suite() {
    Suite::<NodeRuntime>::test_all();
}

#[tokio::test(start_paused = true)]
async fn sleeps_and_timeouts_follow_the_rate_of_the_nodes_clock() {
    for (rate, expected) in [(1.25, 0.8), (0.8, 1.25), (1.0, 1.0)] {
        let clock = Arc::new(TestClock::new());
        clock.set_rate(rate);
        let runtime = runtime(&clock);
        let expected = SECOND.mul_f64(expected);
        about(time_taken(&runtime, async { NodeRuntime::sleep(SECOND).await }).await, expected);
        about(time_taken(&runtime, async { NodeRuntime::sleep_until(now() + SECOND).await }).await, expected);
        about(time_taken(&runtime, async { NodeRuntime::timeout(SECOND, std::future::pending::<()>()).await }).await, expected);
        let late = async { NodeRuntime::timeout_at(now() + SECOND, std::future::pending::<()>()).await };
        about(time_taken(&runtime, late).await, expected);
        let seen = runtime.spawn(async {
            let start = now();
            tokio::time::sleep(SECOND).await;
            now() - start
        });
        about(seen.await.expect("the task completes"), SECOND.mul_f64(rate));
    }
}

fn now() -> NodeInstant {
    <NodeInstant as openraft::Instant>::now()
}

#[tokio::test(start_paused = true)]
async fn overflowing_timeout_falls_back_to_tokio() {
    let clock = Arc::new(TestClock::new());
    let runtime = runtime(&clock);
    let waited = time_taken(&runtime, async { NodeRuntime::timeout(Duration::MAX, tokio::time::sleep(SECOND)).await });
    about(waited.await, SECOND);
}

#[tokio::test(start_paused = true)]
async fn paused_node_stops_its_tasks_and_their_children() {
    let clock = Arc::new(TestClock::new());
    let count = Arc::new(AtomicU64::new(0));
    let counting = {
        let count = count.clone();
        async move {
            let counting = NodeRuntime::spawn(async move {
                loop {
                    NodeRuntime::sleep(Duration::from_millis(10)).await;
                    count.fetch_add(1, Ordering::Relaxed);
                }
            });
            drop(counting);
        }
    };
    runtime(&clock).spawn(counting).await.expect("the task completes");
    tokio::time::sleep(SECOND).await;
    let before = count.load(Ordering::Relaxed);
    assert!(before > 50, "{before}");
    clock.pause();
    tokio::time::sleep(SECOND).await;
    assert_eq!(count.load(Ordering::Relaxed), before);
    clock.resume();
    tokio::time::sleep(SECOND).await;
    assert!(count.load(Ordering::Relaxed) > before + 50);
}

#[tokio::test(start_paused = true)]
async fn bound_stream_uses_the_clock_of_its_creator() {
    let clock = Arc::new(TestClock::new());
    clock.set_rate(2.0);
    let times = futures::stream::repeat_with(|| (now().0, Instant::now()));
    let mut times = runtime(&clock).enter(|| Box::pin(bind_stream(times)));
    let (nodes, runtimes) = times.next().await.expect("the stream is endless");
    tokio::time::sleep(SECOND).await;
    let (later_nodes, later_runtimes) = times.next().await.expect("the stream is endless");
    about(later_runtimes - runtimes, SECOND);
    about(later_nodes - nodes, 2 * SECOND);
    clock.pause();
    tokio::time::timeout(SECOND, times.next()).await.expect_err("the node is paused");
    clock.resume();
    times.next().await.expect("the stream is endless");
}

#[tokio::test]
async fn election_timeouts_are_determined_by_the_seed() {
    async fn timeouts(seed: u8) -> Vec<u64> {
        let runtime = ShardRuntime::new(None, [seed; 32]);
        let sampled = async {
            let config = Config { election_timeout_min: 1_000, election_timeout_max: 1_000_000, ..Config::default() };
            let next_timeout = move || config.new_rand_election_timeout::<NodeRuntime>();
            let mut timeouts = vec![next_timeout(), next_timeout()];
            timeouts.push(NodeRuntime::spawn(async move { next_timeout() }).await.expect("the task completes"));
            timeouts
        };
        runtime.spawn(sampled).await.expect("the task completes")
    }
    let (first, again, other) = (timeouts(1).await, timeouts(1).await, timeouts(2).await);
    assert_eq!(first, again);
    assert!(first.iter().all(|timeout| !other.contains(timeout)), "{first:?} {other:?}");
    assert!(first[0] != first[1] && first[1] != first[2], "{first:?}");
}
