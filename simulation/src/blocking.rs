//! Blocking work inside a world: run on its thread, with a drawn time before and after it, so that a crash lands on either side. Once the node
//! has died in a call of its disk nothing of it is done any more. Where the tables lie on the log's disk, it hangs with that.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use cairn_storage::blocking::{Blocking, Job};

use crate::faults::disk::{Access, SimulatedDisk};
use crate::rng::SimRng;

/// Runs jobs on the world's thread, after and before a wait.
#[derive(Clone, Debug)]
pub struct SimulatedBlocking {
    state: Arc<Mutex<State>>,
    disk: SimulatedDisk,
    /// Whether the tables lie on that disk.
    is_on_disk: bool,
}

#[derive(Debug)]
struct State {
    dice: SimRng,
    time_max: Duration,
    /// How often a job waits at all.
    probability: f64,
}

impl SimulatedBlocking {
    /// Jobs of a node with this disk wait `time_max` at most on either side, so often; and while it is stuck, if the tables lie on it.
    #[must_use]
    pub fn new(dice: SimRng, time_max: Duration, probability: f64, disk: SimulatedDisk, is_on_disk: bool) -> Self {
        Self { state: Arc::new(Mutex::new(State { dice, time_max, probability })), disk, is_on_disk }
    }

    async fn run_here(self, job: Job) {
        self.wait().await;
        if self.is_on_disk {
            self.disk.wait_while_stuck(Access::Read).await;
        }
        self.disk.outlive().await;
        job();
        self.wait().await;
    }

    async fn wait(&self) {
        let time = {
            let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            let (probability, time_max) = (state.probability, state.time_max);
            if state.dice.chance(probability) { state.dice.time(Duration::ZERO, time_max) } else { Duration::ZERO }
        };
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
    }
}

#[async_trait]
impl Blocking for SimulatedBlocking {
    async fn run_boxed(&self, job: Job) {
        // On a task of its own, as on a thread: a job goes on if its caller does not wait for it.
        tokio::spawn(self.clone().run_here(job)).await.expect("a job hands its panic to its caller");
    }
}

#[cfg(test)]
mod tests {
    use cairn_storage::blocking::BlockingExt;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;
    use crate::check::invariants::Watch;
    use crate::faults::disk::DiskSpeed;

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn work_hangs_with_the_disk_that_it_is_done_on_and_goes_on_after_though_nobody_waits_for_it() {
        let disk = SimulatedDisk::new(SimRng::new(1), DiskSpeed::INSTANT, Watch::default().tap(1));
        let [beside, on] =
            [false, true].map(|is_on| SimulatedBlocking::new(SimRng::new(1), Duration::ZERO, 0.0, disk.clone(), is_on));
        disk.set_stuck(true);
        timeout(LONG, beside.run(|| ())).await.expect("that is another disk");
        let (done, is_done) = oneshot::channel();
        timeout(LONG, on.run(move || done.send(()))).await.expect_err("it hangs");
        disk.set_stuck(false);
        is_done.await.expect("it was not given up");
    }
}
