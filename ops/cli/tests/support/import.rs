//! An import that a test can hold, so that it cannot finish before the test has interfered.

use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use super::{Cluster, Process, pause, read_to_end, send, wait_for};

/// How long the import runs between two looks at the cluster. It gets longer while a step stores few events.
const STEP: Duration = Duration::from_millis(30);

pub struct Import(Process);

impl Import {
    pub fn start(cluster: &Cluster, text: &str) -> Self {
        // The deadline also passes while it is held.
        let mut command = cluster.command(&["-o", "json", "--deadline", "2m", "journal", "import", "-", "--in-flight", "8"]);
        let mut process = Process(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the binary runs"));
        process.0.stdin.take().expect("a pipe").write_all(text.as_bytes()).expect("the import reads");
        Self(process)
    }

    /// Holds the import once the cluster has this many events.
    pub fn run_until(&mut self, cluster: &Cluster, events: u64) {
        let (mut step, mut before) = (STEP, 0);
        wait_for(&format!("{events} events are stored"), || {
            if self.0.0.try_wait().expect("wait for the child process").inspect(|ended| assert!(ended.success())).is_none() {
                send(&self.0.0, Signal::CONT);
                pause(step);
                send(&self.0.0, Signal::STOP);
            }
            let now = stored(cluster)?;
            step = if now < std::mem::replace(&mut before, now) + 200 { (step * 2).min(STEP * 16) } else { (step / 2).max(STEP) };
            (now >= events).then_some(())
        });
    }

    /// Lets it run, so that it has writes in flight during the test's next step.
    pub fn resume(&mut self) {
        if self.0.0.try_wait().expect("wait for the child process").is_none() {
            send(&self.0.0, Signal::CONT);
        }
    }

    /// Asserts success and returns the summary.
    pub fn finish(mut self) -> Value {
        self.resume();
        let summary = read_to_end(self.0.0.stdout.take().expect("a pipe"));
        assert!(self.0.0.wait().expect("wait for the child process").success(), "the import failed");
        serde_json::from_str(&summary).expect("the summary is JSON")
    }
}

/// The number of events that the cluster has ever stored.
pub fn stored(cluster: &Cluster) -> Option<u64> {
    Some(cluster.status()?["shards"].as_array()?.iter().filter_map(|shard| shard["position"].as_u64()).sum())
}

/// An export without the fields that the sample and the exports of 0.2.0 lack.
pub fn without_origins(exported: &str) -> String {
    let line = |line: &str| match line.split_once(r#","write_events":"#) {
        Some((start, rest)) => {
            let (_, rest) = rest.split_once(r#","writer":""#).expect("it has a writer");
            [start, rest.split_once('"').expect("the writer ends").1].concat()
        }
        None => line.to_owned(),
    };
    exported.split_inclusive('\n').map(line).collect()
}
