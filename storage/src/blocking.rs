//! Thread pools for blocking work, so that file and engine calls do not block the runtime that runs Raft.
//!
//! The executor is injectable: production uses threads, and the simulation runs jobs inline under its own clock.
//!
//! Invariants
//! - A submitted job runs exactly once, even if the caller stops waiting.
//! - The queue is bounded. Callers wait when it is full.
//! - With threads, a foreground job never queues behind a client's read or a background job. It may still wait for an engine lock that one holds.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use async_trait::async_trait;
use tokio::sync::oneshot;

/// Work that may block its thread.
pub type Job = Box<dyn FnOnce() + Send>;

/// Queue capacity, in jobs.
const QUEUE_JOBS_MAX: usize = 256;
/// A flush, a compaction and a checkpoint transfer can run concurrently.
const BACKGROUND_THREADS_MAX: usize = 3;
/// Nice increment of background threads. At 5 they get about a third of the CPU time of a busy normal thread. A lower priority
/// would let a busy neighbor delay flushes, and every thread that waits for their locks.
#[cfg(target_os = "linux")]
const BACKGROUND_NICENESS: i32 = 5;

/// An executor for blocking jobs. See [`BlockingExt::run`] for the typed interface.
#[async_trait]
pub trait Blocking: Send + Sync + 'static {
    /// Runs the job and returns when it is done.
    async fn run_boxed(&self, job: Job);

    /// Like [`Blocking::run_boxed`], for a client's read. Threaded executors keep those apart, so that writes do not wait for them.
    async fn run_boxed_read(&self, job: Job) {
        self.run_boxed(job).await;
    }

    /// Like [`Blocking::run_boxed`], for a long job that is off the read and write paths. Threaded executors run it at a lower
    /// priority.
    async fn run_boxed_in_background(&self, job: Job) {
        self.run_boxed(job).await;
    }
}

/// Typed convenience methods for [`Blocking`].
pub trait BlockingExt: Blocking {
    /// Runs `work` and returns its result. A panic in `work` is propagated to the caller.
    fn run<T, F>(&self, work: F) -> impl Future<Output = T> + Send
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        outcome_of(work, |job| self.run_boxed(job))
    }

    /// Like [`BlockingExt::run`], for a client's read.
    fn run_read<T, F>(&self, work: F) -> impl Future<Output = T> + Send
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        outcome_of(work, |job| self.run_boxed_read(job))
    }

    /// Like [`BlockingExt::run`], for bulk I/O such as flushes, compactions and checkpoints.
    fn run_in_background<T, F>(&self, work: F) -> impl Future<Output = T> + Send
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        outcome_of(work, |job| self.run_boxed_in_background(job))
    }
}

impl<B: Blocking + ?Sized> BlockingExt for B {}

/// Submits `work` through `run` and returns its result.
async fn outcome_of<T: Send + 'static, Running: Future<Output = ()>>(
    work: impl FnOnce() -> T + Send + 'static,
    run: impl FnOnce(Job) -> Running,
) -> T {
    let (job, outcome) = job_of(work);
    run(job).await;
    outcome.await.expect("a job that ran has sent its outcome")
}

/// Wraps `work` in a job and returns it with a future for its result. The future yields `None` if the job is dropped, and
/// propagates a panic.
pub(crate) fn job_of<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> (Job, impl Future<Output = Option<T>>) {
    let (sender, receiver) = oneshot::channel();
    let job: Job = Box::new(move || {
        let outcome = catch_unwind(AssertUnwindSafe(work));
        // The caller may have stopped waiting.
        drop(sender.send(outcome));
    });
    (job, async { Some(receiver.await.ok()?.unwrap_or_else(|panic| resume_unwind(panic))) })
}

/// Runs every job immediately on the caller's thread. For in-memory engines and simulations.
#[derive(Clone, Copy, Debug, Default)]
pub struct InlineBlocking;

#[async_trait]
impl Blocking for InlineBlocking {
    async fn run_boxed(&self, job: Job) {
        job();
    }
}

/// Runs jobs on dedicated threads in FIFO order. The threads exit when the last handle is dropped.
///
/// Reads and background jobs have separate pools. On Linux the background threads run at a lower priority, which the threads that they spawn inherit.
#[derive(Clone, Debug)]
pub struct ThreadBlocking {
    foreground: ThreadPool,
    reads: ThreadPool,
    background: ThreadPool,
}

impl ThreadBlocking {
    /// Starts `threads` foreground threads (at least one) named `name-0` and so on, as many for reads (`name-r0`), and up to three
    /// background threads (`name-b0`).
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    pub fn start(name: &str, threads: usize) -> std::io::Result<Self> {
        Ok(Self {
            foreground: ThreadPool::start(&format!("{name}-"), threads, || ())?,
            reads: ThreadPool::start(&format!("{name}-r"), threads, || ())?,
            background: ThreadPool::start(&format!("{name}-b"), threads.min(BACKGROUND_THREADS_MAX), lower_priority)?,
        })
    }
}

#[async_trait]
impl Blocking for ThreadBlocking {
    async fn run_boxed(&self, job: Job) {
        self.foreground.run(job).await;
    }

    async fn run_boxed_read(&self, job: Job) {
        self.reads.run(job).await;
    }

    async fn run_boxed_in_background(&self, job: Job) {
        self.background.run(job).await;
    }
}

/// Lowers this thread's priority. Linux only: elsewhere `nice` affects the whole process.
fn lower_priority() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(BACKGROUND_NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a background thread");
    }
}

/// Threads that share one queue.
#[derive(Clone, Debug)]
struct ThreadPool {
    jobs: flume::Sender<(Job, oneshot::Sender<()>)>,
}

impl ThreadPool {
    /// Each thread is named `prefix` plus its number, and calls `init` first.
    fn start(prefix: &str, threads: usize, init: fn()) -> std::io::Result<Self> {
        let (jobs, waiting) = flume::bounded::<(Job, oneshot::Sender<()>)>(QUEUE_JOBS_MAX);
        for number in 0..threads.max(1) {
            let waiting = waiting.clone();
            std::thread::Builder::new().name(format!("{prefix}{number}")).spawn(move || {
                init();
                for (job, done) in waiting {
                    job();
                    let _: Result<(), ()> = done.send(());
                }
            })?;
        }
        Ok(Self { jobs })
    }

    async fn run(&self, job: Job) {
        let (done, finished) = oneshot::channel();
        self.jobs.send_async((job, done)).await.expect("the threads live as long as a handle");
        finished.await.expect("the worker signals completion");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn job_returns_its_value_inline_and_on_threads() {
        let executors: [Arc<dyn Blocking>; 2] =
            [Arc::new(InlineBlocking), Arc::new(ThreadBlocking::start("blocking-test", 2).expect("threads"))];
        for executor in executors {
            assert_eq!((executor.run(|| 6 * 7).await, executor.run_in_background(|| 6 * 9).await), (42, 54));
        }
    }

    #[tokio::test]
    async fn foreground_job_does_not_wait_for_background_job() {
        let executor = ThreadBlocking::start("blocking-test", 1).expect("threads");
        let (resume, resumed) = std::sync::mpsc::channel();
        let long = executor.run_in_background(move || resumed.recv_timeout(std::time::Duration::from_secs(60)));
        let (long, _) = tokio::join!(biased; long, executor.run(move || resume.send(())));
        assert_eq!(long, Ok(()), "the later job was done first");
    }

    #[tokio::test]
    async fn foreground_job_does_not_wait_for_read() {
        let executor = ThreadBlocking::start("blocking-test", 1).expect("threads");
        let (resume, resumed) = std::sync::mpsc::channel();
        let long = executor.run_read(move || resumed.recv_timeout(std::time::Duration::from_secs(60)));
        let (long, _) = tokio::join!(biased; long, executor.run(move || resume.send(())));
        assert_eq!(long, Ok(()), "the later job was done first");
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn only_background_threads_and_their_children_have_lower_priority() {
        let niceness = || rustix::process::getpriority_process(None).expect("reads the priority");
        let own = niceness();
        let executor = ThreadBlocking::start("blocking-test", 1).expect("threads");
        let started = executor.run_in_background(move || std::thread::scope(|scope| scope.spawn(niceness).join())).await;
        assert_eq!(started.expect("no panic"), (own + BACKGROUND_NICENESS).min(19));
        assert_eq!((executor.run(niceness).await, niceness()), (own, own));
    }

    #[tokio::test]
    async fn panic_propagates_and_the_thread_survives() {
        let executor = ThreadBlocking::start("blocking-test", 1).expect("threads");
        let waiting = executor.clone();
        let outcome = tokio::spawn(async move { waiting.run(|| panic!("on purpose")).await }).await;
        assert!(outcome.expect_err("the panic propagates to the caller").is_panic());
        assert_eq!(executor.run(|| 1).await, 1);
    }

    #[tokio::test]
    async fn all_jobs_run_when_the_queue_overflows() {
        let executor = Arc::new(ThreadBlocking::start("blocking-test", 2).expect("threads"));
        let jobs: Vec<_> = (0..QUEUE_JOBS_MAX * 3)
            .map(|number| {
                let executor = executor.clone();
                tokio::spawn(async move { executor.run(move || number).await })
            })
            .collect();
        let mut sum = 0;
        for job in jobs {
            sum += job.await.expect("a job");
        }
        let count = QUEUE_JOBS_MAX * 3;
        assert_eq!(sum, count * (count - 1) / 2);
    }
}
