//! One node as a child process.

use std::fs::OpenOptions;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, anyhow};
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::Instant;

use super::layout::NodeFiles;

/// Hidden flag that makes a node stop when its standard input closes.
pub const STOP_WITH_PARENT: &str = "--stop-with-parent";

/// Polling interval while waiting for a process to exit.
const WAIT_INTERVAL: Duration = Duration::from_millis(10);

/// Cached when the first node starts. After a rebuild replaces the binary, `current_exe` returns a path that does not exist.
static BINARY: LazyLock<std::io::Result<PathBuf>> = LazyLock::new(std::env::current_exe);

/// A running node. Dropping it kills it.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
}

impl NodeProcess {
    /// Starts a node using this binary.
    ///
    /// # Errors
    /// If the process cannot be started or its log file cannot be opened.
    pub fn start(files: &NodeFiles) -> anyhow::Result<Self> {
        let binary = BINARY.as_ref().map_err(|error| anyhow!("find this binary: {error}"))?;
        let log = OpenOptions::new().create(true).append(true).open(&files.log);
        let log = log.with_context(|| format!("open the log {}", files.log.display()))?;
        let mut command = Command::new(binary);
        // `CAIRN_*` variables would apply to every node alike, so only the settings files are used.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with(crate::settings::VARIABLE_PREFIX)) {
                command.env_remove(name);
            }
        }
        let child = command
            .args(["node", STOP_WITH_PARENT, "--config"])
            .arg(&files.settings)
            // Override the path in the settings, because the directory may have been moved or copied.
            .arg("--data-dir")
            .arg(&files.data_dir)
            // Ctrl-C signals the whole process group. A separate group lets the parent shut the nodes down gracefully.
            .process_group(0)
            // The write end closes however this process exits.
            .stdin(Stdio::piped())
            .stdout(log.try_clone().context("duplicate the log file descriptor")?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("start {}", binary.display()))?;
        Ok(Self { child })
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill().context("kill a node")?;
        self.child.wait().context("wait for a killed node")?;
        Ok(())
    }

    /// The exit status, or `None` while the process is running.
    ///
    /// # Errors
    /// If polling the process fails.
    pub fn ended(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        self.child.try_wait().context("poll a node's process")
    }

    /// Whether the process was ended by SIGKILL, or shut down gracefully after a signal.
    ///
    /// # Errors
    /// If polling the process fails.
    pub fn was_killed(&mut self) -> anyhow::Result<bool> {
        Ok(self.ended()?.is_some_and(|status| status.success() || status.signal() == Some(Signal::KILL.as_raw())))
    }

    /// Sends SIGTERM.
    pub fn terminate(&mut self) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        if let (Some(pid), Ok(None)) = (pid, self.child.try_wait()) {
            // Ignore the error: the process may have just exited.
            let _ = kill_process(pid, Signal::TERM);
        }
    }

    /// Waits for the process to exit, and kills it at `end`.
    pub async fn wait_until(&mut self, end: Instant) {
        while let Ok(None) = self.child.try_wait() {
            if Instant::now() >= end {
                let _ = self.kill();
                return;
            }
            tokio::time::sleep(WAIT_INTERVAL).await;
        }
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
