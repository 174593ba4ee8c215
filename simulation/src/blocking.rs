//! Simulated blocking pool. Jobs run on the simulation thread with a random delay before and after, so a crash can land on either
//! side.
//!
//! No job runs after the node has crashed inside a disk call. If the state store shares the WAL's disk, jobs stall with that
//! disk.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use cairn_storage::blocking::{Blocking, Job};

use crate::faults::disk::{Access, SimulatedDisk};
use crate::rng::SimRng;

/// Runs blocking jobs on the simulation thread, between two random delays.
#[derive(Clone, Debug)]
pub struct SimulatedBlocking {
    state: Arc<Mutex<State>>,
    disk: SimulatedDisk,
    /// Whether the state store is on `disk`.
    is_on_disk: bool,
}

#[derive(Debug)]
struct State {
    rng: SimRng,
    time_max: Duration,
    /// Probability that a delay is nonzero.
    probability: f64,
}

impl SimulatedBlocking {
    /// Delays each job by up to `time_max` on either side, with the given probability. If `is_on_disk`, jobs also wait while
    /// `disk` is stalled.
    pub fn new(rng: SimRng, time_max: Duration, probability: f64, disk: SimulatedDisk, is_on_disk: bool) -> Self {
        Self { state: Arc::new(Mutex::new(State { rng, time_max, probability })), disk, is_on_disk }
    }

    async fn run_here(self, job: Job) {
        self.wait().await;
        if self.is_on_disk {
            self.disk.wait_while_stuck(Access::Read).await;
        }
        self.disk.halt_if_crashed().await;
        job();
        self.wait().await;
    }

    async fn wait(&self) {
        let time = {
            let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            let (probability, time_max) = (state.probability, state.time_max);
            if state.rng.chance(probability) { state.rng.time(Duration::ZERO, time_max) } else { Duration::ZERO }
        };
        if !time.is_zero() {
            tokio::time::sleep(time).await;
        }
    }
}

#[async_trait]
impl Blocking for SimulatedBlocking {
    async fn run_boxed(&self, job: Job) {
        // Spawn a task so that, as on a real thread, the job continues when its caller is cancelled.
        tokio::spawn(self.clone().run_here(job)).await.expect("a job's panic propagates to its caller");
    }
}

#[cfg(test)]
mod tests {
    use cairn_storage::blocking::BlockingExt;
    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;
    use crate::check::invariants::InvariantChecker;
    use crate::faults::disk::DiskSpeed;

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn job_stalls_with_its_disk_and_completes_after_its_caller_is_cancelled() {
        let disk = SimulatedDisk::new(SimRng::new(1), DiskSpeed::INSTANT, InvariantChecker::default().tap(1));
        let [beside, on] =
            [false, true].map(|is_on| SimulatedBlocking::new(SimRng::new(1), Duration::ZERO, 0.0, disk.clone(), is_on));
        disk.set_stuck(true);
        timeout(LONG, beside.run(|| ())).await.expect("this job uses another disk");
        let (done, is_done) = oneshot::channel();
        timeout(LONG, on.run(move || done.send(()))).await.expect_err("the job stalls");
        disk.set_stuck(false);
        is_done.await.expect("the job was not cancelled");
    }
}
