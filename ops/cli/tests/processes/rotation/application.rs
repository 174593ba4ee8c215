//! A long-running client for which no call may fail. The simulation's clients tolerate failures, so they cannot show that.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use cairn_client::{Builder, Cairn, Error};

use crate::one_thread;
use crate::support::wait_for;

const WRITERS: usize = 4;
/// A writer makes a linearizable read after this many writes.
const WRITES_PER_READ: u64 = 8;

#[derive(Default)]
struct Progress {
    acknowledged: [AtomicU64; WRITERS],
    stop: AtomicBool,
}

/// Writers that each append to a journal of their own, follow it and read it.
pub struct Application {
    progress: Arc<Progress>,
    running: Option<JoinHandle<()>>,
}

impl Application {
    /// Starts writing to journals whose ids begin with `prefix`.
    pub fn start(builder: Builder, prefix: &'static str) -> Self {
        let progress = Arc::<Progress>::default();
        let shared = Arc::clone(&progress);
        let run = async move {
            let cairn = builder.connect().await?;
            futures::future::try_join_all((0..WRITERS).map(|index| write(&cairn, prefix, index, &shared))).await
        };
        let running = std::thread::Builder::new().spawn(|| drop(one_thread().block_on(run).expect("no call fails")));
        let application = Self { progress, running: Some(running.expect("a thread")) };
        application.wait_for_progress();
        application
    }

    /// Waits until every writer has written and read some more.
    #[track_caller]
    pub fn wait_for_progress(&self) {
        for acknowledged in &self.progress.acknowledged {
            let goal = acknowledged.load(Ordering::Relaxed) + WRITES_PER_READ + 1;
            wait_for("writes are acknowledged", || {
                assert!(self.running.as_ref().is_some_and(|running| !running.is_finished()), "a call failed");
                (acknowledged.load(Ordering::Relaxed) >= goal).then_some(())
            });
        }
    }

    /// Stops the writers, which then check their journals.
    #[track_caller]
    pub fn finish(mut self) {
        self.wait_for_progress();
        self.progress.stop.store(true, Ordering::Relaxed);
        let running = self.running.take().expect("it is set until now");
        wait_for("the writers have checked their journals", || running.is_finished().then_some(()));
        running.join().expect("no call fails and no write is lost");
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        self.progress.stop.store(true, Ordering::Relaxed);
    }
}

async fn write(cairn: &Cairn, prefix: &str, index: usize, progress: &Progress) -> Result<(), Error> {
    let journal = cairn.journal(format!("{prefix}{index}"))?;
    let (mut writer, mut follow, mut number) = (journal.claim().await?, journal.follow(1), 0);
    while !progress.stop.load(Ordering::Relaxed) {
        number += 1;
        writer.append(number.to_string()).await?;
        progress.acknowledged[index].store(number, Ordering::Relaxed);
        assert_eq!(follow.next().await?.expect("a follow does not end").event.payload.bytes, number.to_string());
        if number % WRITES_PER_READ == 0 {
            assert_eq!(journal.replay(number..).start().collect_all().await?.len(), 1);
        }
    }
    let stored = journal.replay(..).start().collect_all().await?;
    let payloads = stored.into_iter().map(|stored| stored.event.payload.bytes);
    assert!(payloads.eq((1..=number).map(|number| number.to_string())), "each acknowledged write is stored once, in order");
    Ok(())
}
