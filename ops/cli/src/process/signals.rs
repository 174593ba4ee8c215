//! The signals that end a process in good order.

use std::future::Future;
use std::time::Duration;

use anyhow::{Context, anyhow};
use tokio::sync::oneshot;

use crate::exit::{Exit, Stop};

/// How long work may take to come to a place where it can be dropped.
const NOTICE_MAX: Duration = Duration::from_secs(2);
/// How long a process that is done may take to say so.
const LAST_WORDS_MAX: Duration = Duration::from_secs(5);

/// Returns when somebody asks the process to stop: Ctrl-C, SIGTERM, or a terminal that is closed.
///
/// # Errors
/// If the system does not let us listen.
pub async fn stop() -> anyhow::Result<()> {
    cairn_bench::asked_to_stop().await.context("listen to signals")
}

/// Does work until it is done or somebody asks the process to stop. Then the work is dropped where it waits, so that it can clear away
/// what it has begun, which a process that a signal kills cannot.
///
/// # Errors
/// Those of the work, and [`Exit::Interrupted`] if it was stopped.
pub async fn unless_stopped<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut work = std::pin::pin!(work);
    let _watched = exit_where_blocked()?;
    tokio::select! {
        biased;
        result = stop() => result.and(Err(anyhow!(Stop::new(Exit::Interrupted, "stopped")))),
        result = &mut work => result,
    }
}

/// Does work that a signal ends as it does any program, unless that listens itself. The first process of a container is spared what a signal
/// does by default: it has to listen.
///
/// # Errors
/// As [`unless_stopped`].
pub async fn until_killed<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    if std::process::id() == 1 { unless_stopped(work).await } else { work.await }
}

/// Ends the process in a while, if it has not ended by then: its last words may wait for a reader that never comes, and a supervisor for its end.
pub fn exit_soon(exit: Exit) {
    #[expect(clippy::disallowed_methods, reason = "no runtime is left by then")]
    let end = move || {
        std::thread::sleep(LAST_WORDS_MAX);
        std::process::exit(exit as i32)
    };
    // Without it the process ends as any other does.
    drop(std::thread::Builder::new().name("cairn-exit".to_owned()).spawn(end));
}

/// Ends the process a while after a signal, unless what this gives is dropped before. The runtime's only thread hears of none while it
/// writes to a pipe that nobody reads.
///
/// # Errors
/// If the system gives no thread.
pub fn exit_where_blocked() -> anyhow::Result<oneshot::Sender<()>> {
    let (watched, noticed) = oneshot::channel();
    let watch = async {
        let overdue = async {
            stop().await?;
            tokio::time::sleep(NOTICE_MAX).await;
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
