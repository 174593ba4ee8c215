//! Read queue: schedules one shard's engine reads on the blocking threads, and batches small reads.
//!
//! A round trip to a thread costs more than reading a short journal. Only reads that are already waiting are batched, so a lone
//! read is not delayed.
//!
//! Invariants
//! - At most [`JOBS_MAX`] large reads run concurrently, and [`BATCHES_MAX`] batches of up to [`BATCH_READS_MAX`] small reads.
//!   Reads by position use permits shared by all shards of the node.
//! - Each read returns as soon as it finishes, without waiting for the rest of its batch.
//! - Once admitted, a read runs to completion even if its caller is cancelled.

use std::sync::Arc;

use tokio::sync::{Mutex, Semaphore, mpsc};

use crate::blocking::{Blocking, BlockingExt, Job, job_of};
use crate::engine::EngineError;
use crate::read_progress::{ReadProgress, ReadTracker};

/// A large read keeps a core busy, which writes need too.
pub(crate) const JOBS_MAX: usize = 2;
/// A small read that misses the caches mostly waits for the disk, which serves many at once.
pub(crate) const BATCHES_MAX: usize = 8;
/// The maximum batch of small reads, and the queue's capacity. Further callers wait.
pub(crate) const BATCH_READS_MAX: usize = 8;

/// The cost class of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Size {
    /// One record, or a replay page with few events left.
    Small,
    /// Any other read of one journal, or a listing. It is not batched, so a stream's next page is read while the previous one is
    /// sent.
    Large,
    /// A page by position. It runs like a large read but with separate permits, because a query reads all shards concurrently and
    /// thousands of queries may be catching up.
    ByPosition,
}

/// One shard's read queue. Dropping it stops its tasks.
pub(crate) struct ReadQueue {
    blocking: Arc<dyn Blocking>,
    large: Lane,
    by_position: Lane,
    small: mpsc::Sender<Job>,
    /// Admitted small reads. Each class is tracked separately, because one may progress while another is stalled.
    small_reads: ReadTracker,
}

/// A class of unbatched reads, limited by permits.
struct Lane {
    permits: Arc<Semaphore>,
    /// Reads that have acquired a permit.
    reads: ReadTracker,
}

impl ReadQueue {
    /// Spawns the queue's tasks on the current runtime.
    pub(crate) fn start(blocking: Arc<dyn Blocking>, position_permits: Arc<Semaphore>) -> Self {
        let (small, waiting) = mpsc::channel(BATCH_READS_MAX);
        let waiting = Arc::new(Mutex::new(waiting));
        for _ in 0..BATCHES_MAX {
            tokio::spawn(serve(Arc::clone(&waiting), Arc::clone(&blocking)));
        }
        let [large, by_position] =
            [Arc::new(Semaphore::new(JOBS_MAX)), position_permits].map(|permits| Lane { permits, reads: ReadTracker::default() });
        Self { blocking, large, by_position, small, small_reads: ReadTracker::default() }
    }

    /// Waits for admission and runs `read` on a blocking thread. A panic in `read` resumes in the caller.
    pub(crate) async fn run<T, E>(&self, size: Size, read: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
    where
        T: Send + 'static,
        E: From<EngineError> + Send + 'static,
    {
        let lane = match size {
            Size::Small => None,
            Size::Large => Some(&self.large),
            Size::ByPosition => Some(&self.by_position),
        };
        if let Some(Lane { permits, reads }) = lane {
            let permit = Arc::clone(permits).acquire_owned().await.expect("the semaphore is never closed");
            return self.blocking.run_read(holding((reads.begin(), permit), read)).await;
        }
        let ended = || EngineError::Failed { operation: "read", reason: "the state store's runtime has shut down".to_owned() };
        let slot = self.small.reserve().await.map_err(|_| ended())?;
        let (job, outcome) = job_of(holding(self.small_reads.begin(), read));
        slot.send(job);
        outcome.await.ok_or_else(ended)?
    }

    /// Starts an optional read by position, unless it would delay another.
    pub(crate) fn run_if_idle(&self, read: impl FnOnce() + Send + 'static) {
        // One permit remains for the read that it is meant to help.
        let permits = Some(&self.by_position.permits).filter(|permits| permits.available_permits() > 1);
        if let Some(permit) = permits.and_then(|permits| Arc::clone(permits).try_acquire_owned().ok()) {
            let blocking = Arc::clone(&self.blocking);
            tokio::spawn(async move { blocking.run_read(holding(permit, read)).await });
        }
    }

    /// Records one lookup of a read by position as progress. Such a read may make thousands, which on a slow disk takes longer
    /// than the stall timeout.
    pub(crate) fn record_lookup(&self) {
        self.by_position.reads.record_step();
    }

    /// The progress of each read class.
    pub(crate) fn progress(&self) -> [ReadProgress; 3] {
        [self.small_reads.progress(), self.large.reads.progress(), self.by_position.reads.progress()]
    }
}

/// Wraps `read` so that `held` is dropped only when it finishes.
fn holding<T>(held: impl Send, read: impl FnOnce() -> T + Send) -> impl FnOnce() -> T + Send {
    move || {
        let _held = held;
        read()
    }
}

/// Dispatches batches of waiting reads. Only one task receives at a time, so that reads that arrive together stay in one batch.
async fn serve(waiting: Arc<Mutex<mpsc::Receiver<Job>>>, blocking: Arc<dyn Blocking>) {
    loop {
        let mut reads = Vec::new();
        if waiting.lock().await.recv_many(&mut reads, BATCH_READS_MAX).await == 0 {
            return;
        }
        blocking.run_boxed_read(Box::new(|| reads.into_iter().for_each(|read| read()))).await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use async_trait::async_trait;
    use futures::future::join_all;

    use super::*;
    use crate::blocking::{InlineBlocking, ThreadBlocking};

    fn queue_on(blocking: Arc<dyn Blocking>) -> ReadQueue {
        ReadQueue::start(blocking, Arc::new(Semaphore::new(1)))
    }

    /// Counts the jobs that it runs.
    #[derive(Default)]
    struct Counting(AtomicUsize);

    #[async_trait]
    impl Blocking for Counting {
        async fn run_boxed(&self, job: Job) {
            self.0.fetch_add(1, Ordering::Relaxed);
            job();
        }
    }

    #[tokio::test]
    async fn concurrent_small_reads_are_batched_up_to_limit() {
        let small =
            [(1, 1), (3, 1), (BATCH_READS_MAX, 1), (2 * BATCH_READS_MAX + 1, 3)].map(|(reads, jobs)| (Size::Small, reads, jobs));
        for (size, reads, jobs) in small.into_iter().chain([(Size::Large, 3, 3)]) {
            let counting = Arc::new(Counting::default());
            let queue = queue_on(counting.clone());
            let results = join_all((0..reads).map(|number| queue.run(size, move || Ok::<_, EngineError>(number)))).await;
            assert_eq!(results, Vec::from_iter((0..reads).map(Ok)));
            assert_eq!(counting.0.load(Ordering::Relaxed), jobs, "{reads} reads, {size:?}");
        }
    }

    #[tokio::test]
    async fn slow_read_delays_neither_earlier_nor_later_reads() {
        let queue = queue_on(Arc::new(ThreadBlocking::start("reads-test", JOBS_MAX).expect("threads")));
        let (release, released) = std::sync::mpsc::channel();
        let slow = queue.run(Size::Small, move || Ok::<_, EngineError>(released.recv_timeout(Duration::from_secs(20))));
        let others = async {
            queue.run(Size::Small, || Ok::<_, EngineError>(())).await?;
            queue.run(Size::Small, move || Ok::<_, EngineError>(release.send(()))).await
        };
        let (_, slow) = tokio::join!(biased; others, slow);
        assert_eq!(slow, Ok(Ok(())));
    }

    #[tokio::test]
    async fn finished_large_reads_do_not_hide_stalled_small_read() {
        let queue = queue_on(Arc::new(ThreadBlocking::start("reads-test", JOBS_MAX).expect("threads")));
        let (release, released) = std::sync::mpsc::channel();
        let stalled = queue.run(Size::Small, move || Ok::<_, EngineError>(released.recv()));
        let sampling = async {
            queue.run(Size::Large, || Ok::<_, EngineError>(())).await.expect("is read");
            (queue.progress(), release.send(())).0
        };
        let (_, progress) = tokio::join!(biased; stalled, sampling);
        assert!(progress.contains(&ReadProgress { is_in_progress: true, ended: 0 }), "{progress:?}");
    }

    #[test]
    fn read_fails_instead_of_hanging_after_runtime_shutdown() {
        let runtime = || tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let queue = runtime().block_on(async { queue_on(Arc::new(InlineBlocking)) });
        assert!(matches!(runtime().block_on(queue.run(Size::Small, || Ok(()))), Err(EngineError::Failed { .. })));
    }
}
