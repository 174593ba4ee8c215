//! Polling with a deadline, in an asynchronous and a blocking form.

use std::time::Duration;

/// Timeout for anything that an asynchronous test waits for.
pub const WAIT_MAX: Duration = Duration::from_secs(30);
/// Timeout for a blocking wait, such as one for a process.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Polls every 5 ms until `poll` returns a value. Panics after [`WAIT_MAX`].
pub async fn eventually<T>(what: &str, poll: impl AsyncFnMut() -> Option<T>) -> T {
    eventually_within(WAIT_MAX, what, poll).await
}

/// Like [`eventually`], with the timeout and the interval scaled to `limit`.
pub async fn eventually_within<T>(limit: Duration, what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let end = tokio::time::Instant::now() + limit;
    loop {
        if let Some(found) = poll().await {
            return found;
        }
        assert!(tokio::time::Instant::now() < end, "timed out waiting until: {what}");
        tokio::time::sleep(limit / 6_000).await;
    }
}

/// Blocks until `poll` returns a value. Panics after [`DEADLINE`].
#[track_caller]
pub fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let started = now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(now() - started < DEADLINE, "timed out after {DEADLINE:?} waiting until {what}");
        pause(Duration::from_millis(20));
    }
}

/// Monotonic time since the first call.
#[expect(clippy::disallowed_methods, reason = "process tests run in real time")]
pub fn now() -> Duration {
    use std::sync::OnceLock;
    use std::time::Instant;
    static STARTED: OnceLock<Instant> = OnceLock::new();
    STARTED.get_or_init(Instant::now).elapsed()
}

/// Sleeps for `time`.
#[expect(clippy::disallowed_methods, reason = "process tests run in real time")]
pub fn pause(time: Duration) {
    std::thread::sleep(time);
}
