//! Worker processes. A process runs one simulation at a time, so parallel runs need several processes.
//!
//! A worker reads jobs from standard input and responds to each with a summary, one JSON document per line. It also prints the
//! run's log lines as they occur, so they are available if the process crashes. The parent sends one job at a time.
//!
//! Invariants:
//! - A worker that exits or stops responding counts as a violation of its current seed, and is replaced.
//! - A worker is also replaced after [`RUNS_MAX`] runs, because each run leaks some memory in library statics.

use std::io::{BufRead, BufReader, Write};
use std::num::NonZero;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use cairn_simulation::Detail;
use cairn_simulation::internals::Summary;

use crate::job::Job;

/// A run that takes longer than this in real time is considered hung. At a low priority on a busy machine, a healthy one can take ten
/// minutes.
const RUN_TIMEOUT: Duration = Duration::from_mins(30);

/// Runs per worker. Each leaks about 7 MB, so a worker stays below 500 MB.
const RUNS_MAX: usize = 64;

const NOT_POISONED: &str = "lock is not poisoned";

/// The number of workers: one per CPU.
pub(crate) fn count() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// The running executable. Prefers `/proc/self/exe`, because a rebuild during a long soak may replace the file at its path.
pub(crate) fn this_program() -> anyhow::Result<PathBuf> {
    let running = PathBuf::from("/proc/self/exe");
    if running.exists() { Ok(running) } else { std::env::current_exe().context("find this program") }
}

/// Runs all jobs on workers, and calls `on_result` with each result.
pub(crate) fn run_all(jobs: impl Iterator<Item = Job> + Send, on_result: impl Fn(&Job, Summary) + Sync) -> anyhow::Result<()> {
    // Report this once here rather than from every worker.
    cairn_simulation::internals::check_determinism()?;
    let program = this_program()?;
    let jobs = Mutex::new(jobs);
    let next = || jobs.lock().expect(NOT_POISONED).next();
    std::thread::scope(|scope| {
        let work = || {
            let mut worker = None;
            while let Some(job) = next() {
                let mut active = match worker.take() {
                    Some(active) => active,
                    None => Worker::start(Command::new(&program).arg("worker"))?,
                };
                match active.run(&job) {
                    Ok(summary) => {
                        on_result(&job, summary);
                        worker = Some(active).filter(|worker| worker.runs < RUNS_MAX);
                    }
                    Err(failure) => on_result(&job, active.end(&job, &failure)?),
                }
            }
            anyhow::Ok(())
        };
        let threads: Vec<_> = (0..count()).map(|_| scope.spawn(work)).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("nothing here panics"))
    })
}

/// The worker's main loop: runs jobs until the parent closes standard input.
pub(crate) fn serve() -> anyhow::Result<()> {
    for line in std::io::stdin().lines() {
        let job: Job = serde_json::from_str(&line.context("read a job")?).context("parse a job")?;
        let summary = Summary::of(&job.run(Detail::LinesPrinted)?);
        println!("{}", serde_json::to_string(&summary).context("serialize a summary")?);
    }
    Ok(())
}

struct Worker {
    child: Child,
    jobs: ChildStdin,
    responses: Receiver<String>,
    /// The log lines of the current run.
    log_lines: Arc<Mutex<Vec<String>>>,
    runs: usize,
}

impl Worker {
    fn start(command: &mut Command) -> anyhow::Result<Self> {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("start a worker")?;
        let jobs = child.stdin.take().expect("it is piped");
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let (sender, responses) = channel();
        let log_lines = Arc::new(Mutex::new(Vec::new()));
        let captured = log_lines.clone();
        let on_line = move |line: String| {
            if line.starts_with('{') {
                return sender.send(line);
            }
            captured.lock().expect(NOT_POISONED).push(line);
            Ok(())
        };
        // The thread exits when the worker's output ends.
        std::thread::Builder::new()
            .name("responses".to_owned())
            .spawn(move || output.lines().map_while(Result::ok).try_for_each(on_line))
            .context("start the thread that reads worker output")?;
        Ok(Self { child, jobs, responses, log_lines, runs: 0 })
    }

    /// Runs a job, or describes how the worker failed.
    fn run(&mut self, job: &Job) -> Result<Summary, String> {
        self.runs += 1;
        self.log_lines.lock().expect(NOT_POISONED).clear();
        let line = serde_json::to_string(job).expect("a job serializes");
        writeln!(self.jobs, "{line}").map_err(|error| format!("did not accept the job: {error}"))?;
        match self.responses.recv_timeout(RUN_TIMEOUT) {
            Ok(response) => {
                serde_json::from_str(&response).map_err(|error| format!("sent the invalid response {response:?}: {error}"))
            }
            Err(RecvTimeoutError::Timeout) => Err(format!("did not respond within {RUN_TIMEOUT:?}")),
            Err(RecvTimeoutError::Disconnected) => Err("exited".to_owned()),
        }
    }

    /// Kills a failed worker and returns a summary for its job.
    fn end(mut self, job: &Job, failure: &str) -> anyhow::Result<Summary> {
        // This fails harmlessly if it has already exited.
        let _ = self.child.kill();
        let status = self.child.wait().context("wait for a worker")?;
        let log_lines = self.log_lines.lock().expect(NOT_POISONED);
        Ok(Summary::of_crashed_worker(job.plan()?, format!("the worker process {failure}: {status}"), &log_lines))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        // The worker is idle or has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::Shape;

    #[test]
    fn worker_that_exits_or_sends_garbage_fails_its_seed() {
        let job = Job { seed: 7, shape: Shape::default() };
        for (then, status) in [("exit 0", "exit status: 0"), ("exit 1", "exit status: 1"), ("echo {}; cat", "signal: 9")] {
            let script = format!("read job; echo '1.000 node-1 elected'; {then}");
            let mut worker = Worker::start(Command::new("sh").args(["-c", &script])).expect("starts");
            let failure = worker.run(&job).expect_err("the worker sends no summary");
            let described = worker.end(&job, &failure).expect("ends").describe(&job.replay_command());
            for part in ["seed 7", "the worker process", status, "1.000 node-1 elected", "replay --seed 7"] {
                assert!(described.contains(part), "{part:?} is missing: {described}");
            }
        }
    }
}
