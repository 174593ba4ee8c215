//! Child processes: `cairn` commands, and the CPU time of all of them.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use cairn_client::Cairn;
use procfs::process::{Stat, all_processes};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

/// Runs commands in one directory, on the cluster that was started last.
pub struct Cli {
    binary: PathBuf,
    dir: PathBuf,
    pub endpoints: String,
}

impl Cli {
    pub fn new(binary: &Path, dir: &Path) -> Self {
        Self { binary: binary.to_owned(), dir: dir.to_owned(), endpoints: String::new() }
    }

    /// Starts three nodes, which exit with the child.
    pub async fn start_cluster(&mut self, dir: &str) -> Result<Child> {
        let cluster;
        (cluster, self.endpoints) = self.start(&format!("dev --free-ports --dir {dir}"), "CAIRN_ENDPOINTS=").await?;
        Ok(cluster)
    }

    pub async fn connect(&self) -> Result<Cairn> {
        Ok(Cairn::connect(self.endpoints.split(',')).await?)
    }

    /// Starts a command and waits until it prints `mark`. Also returns the rest of that line.
    pub async fn start(&self, words: &str, mark: &str) -> Result<(Child, String)> {
        let mut child = self.command(words).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
        loop {
            let line = lines.next_line().await?.with_context(|| format!("`cairn {words}` exited"))?;
            if let Some((_, rest)) = line.split_once(mark) {
                return Ok((child, rest.to_owned()));
            }
        }
    }

    /// Counts the lines of a command's JSON output.
    pub async fn lines(&self, words: &str) -> Result<u64> {
        let mut child = self.command(words).env("CAIRN_OUTPUT", "json").spawn()?;
        let mut output = BufReader::with_capacity(1 << 16, child.stdout.take().context("no output")?);
        let (mut line, mut count) = (Vec::new(), 0);
        while output.read_until(b'\n', &mut line).await? > 0 {
            line.clear();
            count += 1;
        }
        ensure!(child.wait().await?.success(), "`cairn {words}` failed");
        Ok(count)
    }

    /// The number at a JSON pointer in a command's output.
    pub async fn report(&self, words: &str, field: &str) -> Result<u64> {
        let output = self.command(words).env("CAIRN_OUTPUT", "json").spawn()?.wait_with_output().await?;
        ensure!(output.status.success(), "`cairn {words}` failed");
        let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
        report.pointer(field).and_then(|number| number.as_u64()).with_context(|| format!("no {field} in {report}"))
    }

    pub fn command(&self, words: &str) -> Command {
        let mut command = Command::new(&self.binary);
        // The caller's variables and contexts could select another cluster, or change the settings.
        command.env_clear().envs((!self.endpoints.is_empty()).then_some(("CAIRN_ENDPOINTS", &self.endpoints)));
        command.args(words.split(' ')).current_dir(&self.dir).stdout(Stdio::piped()).kill_on_drop(true);
        command
    }
}

/// Stops a cluster or a backup agent gracefully.
pub async fn stop(mut child: Child) -> Result<()> {
    kill_process(child.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("it has exited")?, Signal::TERM)?;
    ensure!(child.wait().await?.success(), "a process failed to stop");
    Ok(())
}

/// The CPU time of this process and its descendants, including those that have exited.
pub fn cpu_seconds() -> Result<f64> {
    fn ticks(all: &[Stat], id: i32) -> u64 {
        let of = |stat: &Stat| match stat {
            _ if stat.pid == id => stat.utime + stat.stime + (stat.cutime + stat.cstime).cast_unsigned(),
            _ if stat.ppid == id => ticks(all, stat.pid),
            _ => 0,
        };
        all.iter().map(of).sum()
    }
    let all: Vec<_> = all_processes()?.filter_map(|process| process.ok()?.stat().ok()).collect();
    Ok(ticks(&all, std::process::id().cast_signed()) as f64 / procfs::ticks_per_second() as f64)
}
