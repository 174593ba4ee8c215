//! Where the reads of one shard's engine wait for a thread. Small ones that wait together go there together (decision 60).
//!
//! To wake a thread, and to be woken by it, costs more than to find a short journal. Nothing lingers: a read that is alone goes alone.
//!
//! Invariants
//! - Large reads have [`JOBS_MAX`] jobs under way at most, and so have small ones, of [`TOGETHER_MAX`] each. Those by position
//!   have the turns that all shards of the node share.
//! - Each is answered when it is done, not when those beside it are.
//! - A read that has had its turn goes on if its caller does not wait for it.

use std::sync::Arc;

use tokio::sync::{Mutex, Semaphore, mpsc};

use crate::blocking::{Blocking, BlockingExt, Job, job_of};
use crate::engine::EngineError;
use crate::read_progress::{Reads, ReadsProgress};

/// What is applied looks things up on the same threads, and must not stand behind all who read.
pub(crate) const JOBS_MAX: usize = 2;
/// So many small reads go to a thread at one time, and so many wait in the queue; other callers wait for room.
pub(crate) const TOGETHER_MAX: usize = 8;

/// How much a read may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Size {
    /// One record, or a page with which few events are left of a replay.
    Small,
    /// Any other of one journal, or a listing. It goes alone and at once, so that the next page of a stream is read while the one before is sent.
    Large,
    /// A page of a shard by position: a query reads all shards at once, and thousands may catch up. It goes as a large one, by other turns.
    ByPosition,
}

/// The queue; its tasks end with it.
pub(crate) struct ReadQueue {
    blocking: Arc<dyn Blocking>,
    large: Lane,
    by_position: Lane,
    small: mpsc::Sender<Job>,
    /// Those that have had their turn. Apart, as those of one size go on while the others hang.
    small_reads: Reads,
}

/// Reads that go to a thread alone, by turns.
struct Lane {
    turns: Arc<Semaphore>,
    /// Those that have had theirs.
    reads: Reads,
}

impl ReadQueue {
    /// Starts its tasks on this runtime.
    pub(crate) fn start(blocking: Arc<dyn Blocking>, position_turns: Arc<Semaphore>) -> Self {
        let (small, waiting) = mpsc::channel(TOGETHER_MAX);
        let waiting = Arc::new(Mutex::new(waiting));
        for _ in 0..JOBS_MAX {
            tokio::spawn(serve(Arc::clone(&waiting), Arc::clone(&blocking)));
        }
        let [large, by_position] =
            [Arc::new(Semaphore::new(JOBS_MAX)), position_turns].map(|turns| Lane { turns, reads: Reads::default() });
        Self { blocking, large, by_position, small, small_reads: Reads::default() }
    }

    /// Reads the engine for a caller, when its turn has come; a panic inside continues in the caller.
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
        if let Some(Lane { turns, reads }) = lane {
            let turn = Arc::clone(turns).acquire_owned().await.expect("it is never closed");
            return self.blocking.run(holding((reads.begin(), turn), read)).await;
        }
        let ended = || EngineError::Failed { operation: "read", reason: "the runtime of the tables has ended".to_owned() };
        let room = self.small.reserve().await.map_err(|_| ended())?;
        let (job, outcome) = job_of(holding(self.small_reads.begin(), read));
        room.send(job);
        outcome.await.ok_or_else(ended)?
    }

    /// A read by position has looked one thing up. It may look up thousands, which on a slow disk takes longer than one that hangs is waited for.
    pub(crate) fn note_look_up(&self) {
        self.by_position.reads.note_step();
    }

    /// How far those of each size are.
    pub(crate) fn progress(&self) -> [ReadsProgress; 3] {
        [self.small_reads.progress(), self.large.reads.progress(), self.by_position.reads.progress()]
    }
}

/// A read that holds something until it is done.
fn holding<T>(held: impl Send, read: impl FnOnce() -> T + Send) -> impl FnOnce() -> T + Send {
    move || {
        let _held = held;
        read()
    }
}

/// Brings what waits to a thread, again and again. One task at a time listens, so that reads which come together are not parted.
async fn serve(waiting: Arc<Mutex<mpsc::Receiver<Job>>>, blocking: Arc<dyn Blocking>) {
    loop {
        let mut reads = Vec::new();
        if waiting.lock().await.recv_many(&mut reads, TOGETHER_MAX).await == 0 {
            return;
        }
        blocking.run_boxed(Box::new(|| reads.into_iter().for_each(|read| read()))).await;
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
    async fn small_reads_that_come_together_are_one_job_up_to_the_bound_and_each_gets_its_own_answer() {
        let small =
            [(1, 1), (3, 1), (TOGETHER_MAX, 1), (2 * TOGETHER_MAX + 1, 3)].map(|(reads, jobs)| (Size::Small, reads, jobs));
        for (size, reads, jobs) in small.into_iter().chain([(Size::Large, 3, 3)]) {
            let counting = Arc::new(Counting::default());
            let queue = queue_on(counting.clone());
            let answers = join_all((0..reads).map(|number| queue.run(size, move || Ok::<_, EngineError>(number)))).await;
            assert_eq!(answers, Vec::from_iter((0..reads).map(Ok)));
            assert_eq!(counting.0.load(Ordering::Relaxed), jobs, "{reads} reads, {size:?}");
        }
    }

    #[tokio::test]
    async fn a_slow_read_holds_up_neither_the_one_before_it_nor_one_that_comes_later() {
        let queue = queue_on(Arc::new(ThreadBlocking::start("reads-test", JOBS_MAX).expect("threads")));
        let (go_on, told) = std::sync::mpsc::channel();
        let slow = queue.run(Size::Small, move || Ok::<_, EngineError>(told.recv_timeout(Duration::from_secs(20))));
        let others = async {
            queue.run(Size::Small, || Ok::<_, EngineError>(())).await?;
            queue.run(Size::Small, move || Ok::<_, EngineError>(go_on.send(()))).await
        };
        let (_, slow) = tokio::join!(biased; others, slow);
        assert_eq!(slow, Ok(Ok(())));
    }

    #[tokio::test]
    async fn large_reads_that_end_do_not_hide_a_small_one_that_hangs() {
        let queue = queue_on(Arc::new(ThreadBlocking::start("reads-test", JOBS_MAX).expect("threads")));
        let (go_on, told) = std::sync::mpsc::channel();
        let hung = queue.run(Size::Small, move || Ok::<_, EngineError>(told.recv()));
        let looking = async {
            queue.run(Size::Large, || Ok::<_, EngineError>(())).await.expect("is read");
            (queue.progress(), go_on.send(())).0
        };
        let (_, progress) = tokio::join!(biased; hung, looking);
        assert!(progress.contains(&ReadsProgress { is_under_way: true, ended: 0 }), "{progress:?}");
    }

    #[test]
    fn a_read_fails_and_does_not_hang_when_the_runtime_of_its_tables_has_ended() {
        let runtime = || tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let queue = runtime().block_on(async { queue_on(Arc::new(InlineBlocking)) });
        assert!(matches!(runtime().block_on(queue.run(Size::Small, || Ok(()))), Err(EngineError::Failed { .. })));
    }
}
