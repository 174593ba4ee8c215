use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::poll;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_time().start_paused(true).build().expect("starts")
}

fn never_within(time: Duration) -> impl Future<Output = Option<()>> + Unpin {
    Box::pin(response_by(Instant::now() + time, pending()))
}

/// Measures a wait on a task that nothing else wakes.
async fn time_of(wait: impl Future<Output = Option<()>> + Send + 'static) -> Duration {
    let started = Instant::now();
    assert_eq!(timeout(100 * SECOND, tokio::spawn(wait)).await.expect("it is woken").expect("no panic"), None);
    started.elapsed()
}

fn listening(woken: &Arc<Woken>) -> WaitTimer {
    let (mut timer, waker) = (WaitTimer::default(), Waker::from(Arc::clone(woken)));
    assert!(timer.poll_until(Instant::now() + SECOND, &mut Context::from_waker(&waker)).is_pending());
    timer
}

fn shared_timer_of(timer: &WaitTimer) -> Weak<SharedTimer> {
    let State::Shared(listener) = &timer.0 else { panic!("it has a timer of its own") };
    Arc::downgrade(&listener.shared)
}

#[tokio::test(start_paused = true)]
async fn wait_expires_at_its_deadline_for_any_start_and_duration() {
    let times = [0, 1, 100, 249, 250, 251, 3_000].map(Duration::from_millis);
    let wait = async |begin, time| {
        sleep(begin).await;
        assert_eq!(time_of(never_within(time)).await, time, "from {begin:?} on");
    };
    futures::future::join_all(times.iter().flat_map(|begin| times.map(|time| wait(*begin, time)))).await;
}

#[tokio::test(start_paused = true)]
async fn wait_moved_to_another_task_wakes_that_task() {
    let mut wait = never_within(SECOND);
    assert!(poll!(&mut wait).is_pending());
    assert_eq!(time_of(wait).await, SECOND);
}

#[tokio::test(start_paused = true)]
async fn deadline_moved_before_the_shared_timer_is_honored() {
    let (mut timer, deadline) = (listening(&Arc::default()), Instant::now() + FIRES_AFTER / 2);
    assert_eq!(time_of(poll_fn(move |context| timer.poll_until(deadline, context).map(|()| None))).await, FIRES_AFTER / 2);
}

#[tokio::test(start_paused = true)]
async fn waits_share_a_timer_until_it_fires_and_leak_nothing() {
    let woken = Arc::default();
    let (over, unpolled) = (listening(&woken), listening(&Arc::default()));
    let shared = shared_timer_of(&over);
    assert!(shared.ptr_eq(&shared_timer_of(&unpolled)));
    drop(over);
    assert_eq!(Arc::strong_count(&woken), 1);
    sleep(2 * FIRES_AFTER).await;
    assert!(!shared.ptr_eq(&shared_timer_of(&listening(&woken))));
    drop(unpolled);
    assert_eq!(shared.strong_count(), 0);
}

#[test]
fn wait_does_not_use_the_timer_of_an_undriven_runtime() {
    let (still, running) = (runtime(), runtime());
    let _waits = still.block_on(async { listening(&Arc::default()) });
    assert_eq!(running.block_on(async { time_of(never_within(50 * SECOND)).await }), 50 * SECOND);
}

#[test]
fn runtime_shutdown_wakes_waits_and_frees_the_shared_timer() {
    let woken = Arc::default();
    let _waits = runtime().block_on(async { listening(&woken) });
    assert!(woken.0.load(Ordering::Relaxed));
    let shared = runtime().block_on(async { shared_timer_of(&listening(&woken)) });
    assert_eq!(shared.strong_count(), 0);
}
