//! Where blocking work runs: files and tables that stop their caller must not stop the runtime that carries consensus.
//!
//! A part, so that production gives it threads and a simulation runs it inline, under its own clock.
//!
//! Invariants
//! - A job that was handed over runs exactly once, even when the caller stops waiting for it.
//! - The queue has a bound: a caller waits for room.
//! - On threads no job stands in a queue behind one of the background. It may wait for a lock of the engine that such a one holds.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use async_trait::async_trait;
use tokio::sync::oneshot;

/// Work that may stop its thread for a while.
pub type Job = Box<dyn FnOnce() + Send>;

/// How many jobs wait for a thread before callers wait for room.
const QUEUE_JOBS_MAX: usize = 256;
/// By how much threads of the background are nicer than their process: beside one that never rests they get a third of its time. With less
/// a busy neighbour would hold up flushes, and whoever waits for a lock that they have.
#[cfg(target_os = "linux")]
const BACKGROUND_NICENESS: i32 = 5;

/// Runs jobs that block; see [`BlockingExt::run`] for the comfortable form.
#[async_trait]
pub trait Blocking: Send + Sync + 'static {
    /// Runs the job and returns when it is done.
    async fn run_boxed(&self, job: Job);

    /// The same for a long job that writers and readers do not wait for as long as it keeps up. A part that has threads lets all others go first.
    async fn run_boxed_in_background(&self, job: Job) {
        self.run_boxed(job).await;
    }
}

/// The comfortable form of [`Blocking`].
pub trait BlockingExt: Blocking {
    /// Runs `work` and hands back what it returned; a panic inside continues in the caller.
    fn run<T, F>(&self, work: F) -> impl Future<Output = T> + Send
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        outcome_of(work, |job| self.run_boxed(job))
    }

    /// As [`BlockingExt::run`], for what moves megabytes: flushes, compactions, checkpoints.
    fn run_in_background<T, F>(&self, work: F) -> impl Future<Output = T> + Send
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        outcome_of(work, |job| self.run_boxed_in_background(job))
    }
}

impl<B: Blocking + ?Sized> BlockingExt for B {}

/// Lets `run` run `work` as a job.
async fn outcome_of<T: Send + 'static, Running: Future<Output = ()>>(
    work: impl FnOnce() -> T + Send + 'static,
    run: impl FnOnce(Job) -> Running,
) -> T {
    let (job, outcome) = job_of(work);
    run(job).await;
    outcome.await.expect("a job that ran has sent its outcome")
}

/// `work` as a job, and what waits for its outcome: none if the job is dropped. A panic inside continues in who waits.
pub(crate) fn job_of<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> (Job, impl Future<Output = Option<T>>) {
    let (sender, receiver) = oneshot::channel();
    let job: Job = Box::new(move || {
        let outcome = catch_unwind(AssertUnwindSafe(work));
        // The caller may have stopped waiting; the work is done all the same.
        drop(sender.send(outcome));
    });
    (job, async { Some(receiver.await.ok()?.unwrap_or_else(|panic| resume_unwind(panic))) })
}

/// Runs every job at once on the caller's thread: for memory engines and simulations.
#[derive(Clone, Copy, Debug, Default)]
pub struct InlineBlocking;

#[async_trait]
impl Blocking for InlineBlocking {
    async fn run_boxed(&self, job: Job) {
        job();
    }
}

/// Runs jobs on threads of its own, first come first served; the threads end with the last handle.
///
/// The background has threads of its own. On Linux, where a thread has a priority, theirs is lower, and so is that of threads which
/// their jobs start.
#[derive(Clone, Debug)]
pub struct ThreadBlocking {
    foreground: Threads,
    background: Threads,
}

impl ThreadBlocking {
    /// Starts `threads` threads (at least one) named `name-0` and so on, and as many for the background, named `name-b0` and so on.
    ///
    /// # Errors
    /// If the operating system gives no thread.
    pub fn start(name: &str, threads: usize) -> std::io::Result<Self> {
        Ok(Self {
            foreground: Threads::start(&format!("{name}-"), threads, || ())?,
            background: Threads::start(&format!("{name}-b"), threads, let_others_go_first)?,
        })
    }
}

#[async_trait]
impl Blocking for ThreadBlocking {
    async fn run_boxed(&self, job: Job) {
        self.foreground.run(job).await;
    }

    async fn run_boxed_in_background(&self, job: Job) {
        self.background.run(job).await;
    }
}

/// Lowers the priority of this thread. Elsewhere than on Linux that would be the whole process's.
fn let_others_go_first() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(BACKGROUND_NICENESS) {
        tracing::debug!(%error, "work in the background has the priority of all other work");
    }
}

/// Threads that share one queue.
#[derive(Clone, Debug)]
struct Threads {
    jobs: flume::Sender<(Job, oneshot::Sender<()>)>,
}

impl Threads {
    /// Each is named by the prefix and its number, and calls `begin` first.
    fn start(prefix: &str, threads: usize, begin: fn()) -> std::io::Result<Self> {
        let (jobs, waiting) = flume::bounded::<(Job, oneshot::Sender<()>)>(QUEUE_JOBS_MAX);
        for number in 0..threads.max(1) {
            let waiting = waiting.clone();
            std::thread::Builder::new().name(format!("{prefix}{number}")).spawn(move || {
                begin();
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
        finished.await.expect("a job sends when it is done");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn a_job_returns_its_value_from_a_thread_and_inline() {
        let parts: [Arc<dyn Blocking>; 2] =
            [Arc::new(InlineBlocking), Arc::new(ThreadBlocking::start("blocking-test", 2).expect("threads"))];
        for part in parts {
            assert_eq!((part.run(|| 6 * 7).await, part.run_in_background(|| 6 * 9).await), (42, 54));
        }
    }

    #[tokio::test]
    async fn a_job_does_not_wait_for_one_of_the_background() {
        let part = ThreadBlocking::start("blocking-test", 1).expect("threads");
        let (go_on, told) = std::sync::mpsc::channel();
        let long = part.run_in_background(move || told.recv_timeout(std::time::Duration::from_secs(60)));
        let (long, _) = tokio::join!(biased; long, part.run(move || go_on.send(())));
        assert_eq!(long, Ok(()), "the later job was done first");
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_background_alone_is_nicer_and_hands_that_on_to_threads_that_it_starts() {
        let niceness = || rustix::process::getpriority_process(None).expect("it is told");
        let own = niceness();
        let part = ThreadBlocking::start("blocking-test", 1).expect("threads");
        let started = part.run_in_background(move || std::thread::scope(|scope| scope.spawn(niceness).join())).await;
        assert_eq!(started.expect("no panic"), (own + BACKGROUND_NICENESS).min(19));
        assert_eq!((part.run(niceness).await, niceness()), (own, own));
    }

    #[tokio::test]
    async fn a_panic_reaches_the_caller_and_the_thread_lives_on() {
        let part = ThreadBlocking::start("blocking-test", 1).expect("threads");
        let waiting = part.clone();
        let outcome = tokio::spawn(async move { waiting.run(|| panic!("on purpose")).await }).await;
        assert!(outcome.expect_err("the panic goes on in the caller").is_panic());
        assert_eq!(part.run(|| 1).await, 1);
    }

    #[tokio::test]
    async fn more_jobs_than_the_queue_holds_all_run() {
        let part = Arc::new(ThreadBlocking::start("blocking-test", 2).expect("threads"));
        let jobs: Vec<_> = (0..QUEUE_JOBS_MAX * 3)
            .map(|number| {
                let part = part.clone();
                tokio::spawn(async move { part.run(move || number).await })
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
