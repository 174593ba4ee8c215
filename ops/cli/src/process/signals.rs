//! Signal handling and graceful shutdown.

use std::future::Future;
use std::time::Duration;

use anyhow::{Context, anyhow};
use tokio::sync::oneshot;

use crate::exit::{Exit, ExitError};

/// Time after a signal for work to reach an await point where it can be canceled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a finished process to write its final output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits for Ctrl-C, SIGTERM or SIGHUP.
///
/// # Errors
/// If the signal handlers cannot be installed.
pub async fn stop() -> anyhow::Result<()> {
    cairn_bench::shutdown_signal().await.context("install signal handlers")
}

/// Runs `work` until it completes or a stop signal arrives. On a signal the future is dropped, so that its destructors can clean
/// up.
///
/// # Errors
/// The error of `work`, or [`Exit::Interrupted`].
pub async fn interruptible<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut work = std::pin::pin!(work);
    let _watchdog = exit_watchdog()?;
    tokio::select! {
        biased;
        result = stop() => result.and(Err(anyhow!(ExitError::new(Exit::Interrupted, "interrupted")))),
        result = &mut work => result,
    }
}

/// Runs `work` with default signal handling, unless it installs its own. PID 1 in a container has no default signal actions, so
/// there it runs under [`interruptible`].
///
/// # Errors
/// See [`interruptible`].
pub async fn with_default_signals<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    if std::process::id() == 1 { interruptible(work).await } else { work.await }
}

/// Forces the process to exit after [`EXIT_TIMEOUT`]. Its final output may block on a full pipe while a supervisor waits for it
/// to exit.
pub fn exit_soon(exit: Exit) {
    #[expect(clippy::disallowed_methods, reason = "the runtime has already stopped")]
    let end = move || {
        std::thread::sleep(EXIT_TIMEOUT);
        std::process::exit(exit as i32)
    };
    // If the thread cannot be spawned, the process exits normally.
    drop(std::thread::Builder::new().name("cairn-exit".to_owned()).spawn(end));
}

/// Starts a watchdog that exits the process [`CANCEL_TIMEOUT`] after a signal, unless the returned guard is dropped first. The
/// runtime's only thread cannot handle signals while it is blocked writing to a full pipe.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn exit_watchdog() -> anyhow::Result<oneshot::Sender<()>> {
    exit_watchdog_after(Duration::ZERO)
}

/// Like [`exit_watchdog`], for a command that keeps working for up to `grace` after a signal.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn exit_watchdog_after(grace: Duration) -> anyhow::Result<oneshot::Sender<()>> {
    let (watched, noticed) = oneshot::channel();
    let watch = async move {
        let overdue = async {
            stop().await?;
            tokio::time::sleep(grace.saturating_add(CANCEL_TIMEOUT)).await;
            anyhow::Ok(())
        };
        tokio::select! {
            biased;
            _ = noticed => {}
            Ok(()) = overdue => std::process::exit(Exit::Interrupted as i32),
        }
    };
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build().map(|runtime| runtime.block_on(watch));
    std::thread::Builder::new().name("cairn-signals".to_owned()).spawn(run).context("watch for signals")?;
    Ok(watched)
}
