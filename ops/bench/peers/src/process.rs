//! Server child processes, killed when their handle is dropped.

use std::fs::OpenOptions;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::time::Instant;

/// Timeout for a cluster to become ready.
const READY_DEADLINE: Duration = Duration::from_secs(60);
/// Time allowed for a graceful stop before SIGKILL.
const STOP_DEADLINE: Duration = Duration::from_secs(15);
/// Default polling interval.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Polling interval for waits whose duration is measured.
const TIMED_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Number of log lines shown when a server fails.
const LOG_LINES_SHOWN: usize = 15;

/// A running server. Dropping it kills its whole process group.
#[derive(Debug)]
pub struct Server {
    name: String,
    log: PathBuf,
    stop_signal: Signal,
    /// Kept for restarts.
    command: Mutex<Command>,
    id: AtomicU32,
    child: Mutex<Option<Child>>,
}

impl Server {
    /// Starts a server with its output redirected to `log`.
    pub fn start(name: impl Into<String>, mut command: Command, log: PathBuf) -> Result<Self> {
        let name = name.into();
        let output =
            OpenOptions::new().create(true).append(true).open(&log).with_context(|| format!("open {}", log.display()))?;
        command
            // Ctrl-C signals the whole foreground process group. Use a separate group, so that this program stops the servers.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(output.try_clone().context("duplicate the log file handle")?)
            .stderr(output);
        let server = Self {
            name,
            log,
            stop_signal: Signal::TERM,
            command: Mutex::new(command),
            id: AtomicU32::new(0),
            child: Mutex::new(None),
        };
        server.respawn()?;
        Ok(server)
    }

    /// Restarts the server with the same command after it has exited.
    pub fn respawn(&self) -> Result<()> {
        let mut command = self.command.lock().unwrap_or_else(PoisonError::into_inner);
        let child = command.spawn().with_context(|| format!("start {}: {}", self.name, command.get_program().display()))?;
        self.id.store(child.id(), Ordering::Relaxed);
        *self.child.lock().unwrap_or_else(PoisonError::into_inner) = Some(child);
        Ok(())
    }

    /// Uses `signal` instead of SIGTERM for a graceful stop.
    pub fn with_stop_signal(mut self, signal: Signal) -> Self {
        self.stop_signal = signal;
        self
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.id.load(Ordering::Relaxed)
    }

    /// Fails with the last log lines if the server has exited.
    pub fn check_running(&self) -> Result<()> {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(running) = child.as_mut() else { bail!("{} was stopped", self.name) };
        if let Some(status) = running.try_wait().context("check the server's status")? {
            *child = None;
            bail!("{} exited ({status}); last log lines:\n{}", self.name, last_lines(&self.log));
        }
        Ok(())
    }

    /// Like [`until_ready`], but polls often enough to time the wait.
    pub async fn until_responding<T, E: Into<anyhow::Error>, Probe: Future<Output = Result<T, E>>>(
        &self,
        probe: impl Fn() -> Probe,
    ) -> Result<()> {
        until_within(READY_DEADLINE, TIMED_POLL_INTERVAL, &format!("{} responds", self.name), &[self], probe).await?;
        Ok(())
    }

    /// Sends SIGKILL and waits for the exit on another thread, so that the clients keep running.
    #[expect(clippy::disallowed_methods, reason = "real processes are measured: nothing is simulated")]
    pub async fn kill(&self) -> Result<()> {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner).take().context("the server is not running")?;
        child.kill().with_context(|| format!("kill {}", self.name))?;
        tokio::task::spawn_blocking(move || child.wait()).await?.with_context(|| format!("wait for {}", self.name))?;
        Ok(())
    }

    fn request_stop(&self) {
        let child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        if let (Some(_), Some(pid)) = (child.as_ref(), pid(self.id())) {
            // The server may already have exited.
            let _ = kill_process(pid, self.stop_signal);
        }
    }

    fn has_exited(&self) -> bool {
        let mut child = self.child.lock().unwrap_or_else(PoisonError::into_inner);
        match child.as_mut().map(Child::try_wait) {
            Some(Ok(None)) => false,
            _ => {
                *child = None;
                true
            }
        }
    }
}

/// The servers' process ids.
pub fn ids(servers: &[Server]) -> Vec<u32> {
    servers.iter().map(Server::id).collect()
}

/// Fails if any server has exited. The other two would continue, and could be faster and smaller without it.
pub fn check_all_running<'a>(servers: impl IntoIterator<Item = &'a Server>) -> Result<()> {
    servers.into_iter().try_for_each(Server::check_running)
}

impl Drop for Server {
    fn drop(&mut self) {
        let pid = pid(self.id());
        if let Some(child) = self.child.get_mut().unwrap_or_else(PoisonError::into_inner) {
            if let Some(pid) = pid {
                let _ = kill_process_group(pid, Signal::KILL);
            }
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Signals all servers to stop and waits for them. Kills any that exceed the deadline.
pub async fn stop_all(servers: &[Server]) {
    servers.iter().for_each(Server::request_stop);
    let end = Instant::now() + STOP_DEADLINE;
    for server in servers {
        while !server.has_exited() {
            if Instant::now() >= end {
                let _ = server.kill().await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Stops all servers gracefully and starts them again. Does not wait until they serve.
pub async fn restart_all(servers: &[Server]) -> Result<()> {
    check_all_running(servers)?;
    stop_all(servers).await;
    servers.iter().try_for_each(Server::respawn)
}

/// Like [`until_ready`], for callers whose future must be `Send`.
pub async fn until_restarted<T, Probe: Future<Output = Result<T>>>(servers: &[Server], probe: impl Fn() -> Probe) -> Result<T> {
    let servers: Vec<_> = servers.iter().collect();
    until_within(READY_DEADLINE, POLL_INTERVAL, "the restarted servers serve", &servers, probe).await
}

/// Polls `probe` until it succeeds. Fails if a server exits, or with the last error at the deadline.
pub async fn until_ready<T>(what: &str, servers: &[&Server], probe: impl AsyncFn() -> Result<T>) -> Result<T> {
    until_within(READY_DEADLINE, POLL_INTERVAL, what, servers, || probe()).await
}

/// Like [`until_ready`], with a custom deadline and interval. Takes a plain closure, because the future of an async closure is
/// not known to be `Send`.
pub async fn until_within<T, E: Into<anyhow::Error>, Probe: Future<Output = Result<T, E>>>(
    deadline: Duration,
    interval: Duration,
    what: &str,
    servers: &[&Server],
    probe: impl Fn() -> Probe,
) -> Result<T> {
    let mut last_reason = anyhow!("none");
    let polling = async {
        loop {
            check_all_running(servers.iter().copied())?;
            match probe().await {
                Ok(value) => return Ok(value),
                Err(reason) => last_reason = reason.into(),
            }
            tokio::time::sleep(interval).await;
        }
    };
    let outcome = tokio::time::timeout(deadline, polling).await;
    outcome.unwrap_or_else(|_| {
        Err(last_reason.context(format!("timed out after {} s waiting until {what}; last error", deadline.as_secs())))
    })
}

/// Runs a program to completion and returns its standard output.
pub async fn run(command: Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let output = tokio::process::Command::from(command).kill_on_drop(true).stdin(Stdio::null()).output().await;
    let output = output.with_context(|| format!("run {name}"))?;
    if !output.status.success() {
        let output_text = String::from_utf8_lossy(&output.stderr);
        bail!("{name} exited with {}: {}", output.status, output_text.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The first line of a program's version output, or `None` if it cannot be run.
pub fn version_of(program: &Path, argument: &str) -> Option<String> {
    let output = Command::new(program).arg(argument).stdin(Stdio::null()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.lines().next().map(|line| line.trim().to_owned())
}

/// Searches `PATH`, then `places`, for a program.
pub fn find_program(name: &str, places: &[&str]) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let places = std::env::split_paths(&path).chain(places.iter().map(PathBuf::from));
    places.map(|place| place.join(name)).find(|program| program.is_file())
}

fn pid(id: u32) -> Option<Pid> {
    i32::try_from(id).ok().and_then(Pid::from_raw)
}

fn last_lines(log: &Path) -> String {
    let text = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].iter().map(|line| format!("  {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        command
    }

    #[tokio::test]
    async fn server_exit_is_reported_with_its_log() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let server = Server::start("x", shell("echo no such disk >&2; exit 3"), dir.path().join("log")).expect("a shell");
        let result = until_ready("x serves", &[&server], async || -> Result<()> { bail!("not yet") }).await;
        let error = result.expect_err("the server exited").to_string();
        assert!(error.contains("x exited (exit status: 3)") && error.contains("no such disk"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn timed_wait_ends_within_two_milliseconds_of_readiness() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let server = Server::start("x", shell("exec sleep 1000"), dir.path().join("log")).expect("a shell");
        let ready = Instant::now() + Duration::from_millis(121);
        let probe = || std::future::ready(Instant::now().checked_duration_since(ready).context("not yet"));
        server.until_responding(probe).await.expect("the server is running");
        assert!((ready..=ready + Duration::from_millis(2)).contains(&Instant::now()), "{:?} late", ready.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_probe_times_out() {
        let started = Instant::now();
        let result = until_ready("x serves", &[], std::future::pending::<Result<()>>).await;
        assert_eq!(
            format!("{:#}", result.expect_err("a timeout")),
            "timed out after 60 s waiting until x serves; last error: none"
        );
        assert_eq!(started.elapsed(), READY_DEADLINE);
    }

    #[tokio::test]
    async fn dropping_a_server_kills_its_children() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let file = dir.path().join("child");
        let script = format!("sleep 1000 & echo $! > {}; wait", file.display());
        let server = Server::start("x", shell(&script), dir.path().join("log")).expect("a shell");
        let servers = [&server];
        let child = until_ready("a child", &servers, async || {
            let text = std::fs::read_to_string(&file)?;
            text.trim().parse::<u32>().context("no number yet")
        });
        let child = pid(child.await.expect("the child's pid")).expect("a process");
        drop(server);
        let gone = async {
            while rustix::process::test_kill_process(child).is_ok() && !is_zombie(child) {
                tokio::time::sleep(POLL_INTERVAL).await
            }
        };
        tokio::time::timeout(Duration::from_secs(10), gone).await.expect("the child ends");
    }

    /// An orphan may not have been reaped yet.
    fn is_zombie(pid: Pid) -> bool {
        let stat = procfs::process::Process::new(pid.as_raw_pid()).and_then(|process| process.stat());
        stat.map_or(true, |stat| stat.state == 'Z')
    }

    #[tokio::test]
    async fn server_gets_a_stop_signal_before_sigkill() {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let (ready, stopped) = (dir.path().join("ready"), dir.path().join("stopped"));
        let script =
            format!("trap 'touch {}; exit 0' TERM; touch {}; while :; do sleep 0.01; done", stopped.display(), ready.display());
        let servers = [Server::start("x", shell(&script), dir.path().join("log")).expect("a shell")];
        until_ready("the trap", &[&servers[0]], async || std::fs::read(&ready).context("no file yet"))
            .await
            .expect("the trap is set");
        stop_all(&servers).await;
        assert!(stopped.exists());
    }
}
