//! openraft's async runtime: tokio, with a per-node clock and a seeded RNG.
//!
//! openraft asks its runtime for the time, timers, tasks and randomness without identifying the node. A task-local
//! [`ShardRuntime`] supplies that identity, and every task passes it on to the tasks that it spawns. Other callers of openraft
//! must use [`ShardRuntime::scope`] or [`ShardRuntime::enter`].
//!
//! Invariants
//! - All randomness in Raft comes from the node's seed.
//! - The tasks of a paused node are not polled until it resumes.
//! - Without a [`TimeControl`], time and scheduling are tokio's own.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::ready;
use std::time::Duration;

use futures::future::Either;
use futures::{FutureExt, Stream, StreamExt};
use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::{TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime, TokioWatch};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::runtime::time_control::TimeControl;

mod instant;
pub(crate) mod time_control;

pub(crate) use instant::NodeInstant;

tokio::task_local! {
    static RUNTIME: ShardRuntime;
}

/// The clock and RNG of one shard on one node. Cheap to clone; clones share the RNG.
#[derive(Clone)]
pub(crate) struct ShardRuntime {
    /// `None` uses tokio's clock.
    clock: Option<Arc<dyn TimeControl>>,
    rng: Arc<Mutex<StdRng>>,
    /// Canceled when one of its tasks panics. In an `Arc`, because cloning the token itself takes a lock.
    panicked: Arc<CancellationToken>,
}

impl ShardRuntime {
    pub fn new(clock: Option<Arc<dyn TimeControl>>, seed: [u8; 32]) -> Self {
        Self { clock, rng: Arc::new(Mutex::new(StdRng::from_seed(seed))), panicked: Arc::default() }
    }

    /// Runs a future with this clock and RNG. Pausing the node does not pause the future.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        RUNTIME.scope(self.clone(), future)
    }

    /// Runs a closure with this clock and RNG.
    pub fn enter<T>(&self, call: impl FnOnce() -> T) -> T {
        RUNTIME.sync_scope(self.clone(), call)
    }

    /// Waits until one of its tasks has panicked. openraft joins few of its tasks, and would continue without replication or
    /// timers.
    pub async fn panicked(&self) {
        self.panicked.cancelled().await;
    }

    /// Spawns a task with this clock and RNG. It pauses when the node does.
    pub fn spawn<T>(&self, future: T) -> tokio::task::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        let panicked = Arc::clone(&self.panicked);
        let future = AssertUnwindSafe(future).catch_unwind().map(move |ended| {
            ended.unwrap_or_else(|panic| {
                panicked.cancel();
                resume_unwind(panic)
            })
        });
        match self.clock.clone() {
            None => tokio::spawn(RUNTIME.scope(self.clone(), future)),
            Some(clock) => tokio::spawn(RUNTIME.scope(self.clone(), pausable(clock, future))),
        }
    }
}

async fn pausable<T: Future>(clock: Arc<dyn TimeControl>, future: T) -> T::Output {
    let mut future = pin!(future);
    poll_fn(|context| {
        ready!(clock.poll_running(context));
        future.as_mut().poll(context)
    })
    .await
}

/// Spawns a task that inherits the current task's clock and RNG.
pub(crate) fn spawn<T>(future: T) -> tokio::task::JoinHandle<T::Output>
where
    T: Future + Send + 'static,
    T::Output: Send + 'static,
{
    match RUNTIME.try_with(ShardRuntime::clone) {
        Ok(runtime) => runtime.spawn(future),
        Err(_) => tokio::spawn(future),
    }
}

/// Binds a stream that another task polls to the current task's clock. It pauses when the node does.
pub(crate) fn bind_stream<S: Stream + Unpin>(mut stream: S) -> impl Stream<Item = S::Item> {
    let runtime = RUNTIME.try_with(ShardRuntime::clone).ok();
    match runtime.and_then(|runtime| Some((runtime.clock.clone()?, runtime))) {
        None => Either::Left(stream),
        Some((clock, runtime)) => Either::Right(futures::stream::poll_fn(move |context| {
            ready!(clock.poll_running(context));
            runtime.enter(|| stream.poll_next_unpin(context))
        })),
    }
}

/// Sleeps on the node's clock.
pub(crate) fn sleep(duration: Duration) -> tokio::time::Sleep {
    match arrival_after(duration) {
        Some(arrival) => tokio::time::sleep_until(arrival),
        None => tokio::time::sleep(duration),
    }
}

/// Queries the current task's [`TimeControl`], if it has one.
fn with_time_control<T>(query: impl FnOnce(&dyn TimeControl) -> T) -> Option<T> {
    RUNTIME.try_with(|runtime| runtime.clock.as_deref().map(query)).ok().flatten()
}

/// Converts an instant of the node's clock to tokio's clock.
fn arrival(instant: NodeInstant) -> Instant {
    with_time_control(|clock| clock.arrival(instant.0)).unwrap_or(instant.0)
}

/// The instant on tokio's clock at which `duration` has passed on the node's clock.
pub(crate) fn deadline_after(duration: Duration) -> Instant {
    arrival_after(duration).unwrap_or_else(|| Instant::now() + duration)
}

/// Like [`deadline_after`]; `None` without a [`TimeControl`] or on overflow.
fn arrival_after(duration: Duration) -> Option<Instant> {
    with_time_control(|clock| Some(clock.arrival(clock.now().checked_add(duration)?))).flatten()
}

/// openraft's runtime, backed by the task-local [`ShardRuntime`].
#[derive(Debug)]
pub(crate) struct NodeRuntime(TokioRuntime);

impl AsyncRuntime for NodeRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = NodeInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = TokioMpsc;
    type Watch = TokioWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        sleep(duration)
    }

    fn sleep_until(deadline: NodeInstant) -> Self::Sleep {
        tokio::time::sleep_until(arrival(deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        match arrival_after(duration) {
            Some(arrival) => tokio::time::timeout_at(arrival, future),
            None => tokio::time::timeout(duration, future),
        }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: NodeInstant, future: F) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(arrival(deadline), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        join_error.is_panic()
    }

    /// # Panics
    /// Outside a [`ShardRuntime`] scope, where there is no seed to draw from.
    fn thread_rng() -> StdRng {
        RUNTIME.with(|runtime| StdRng::from_rng(&mut *runtime.rng.lock().expect("lock is not poisoned")))
    }

    /// Used only by openraft's test suites, like [`Self::block_on`].
    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    /// Runs the future with a fixed seed.
    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(ShardRuntime::new(None, [0; 32]).scope(future))
    }
}

#[cfg(test)]
mod tests;
