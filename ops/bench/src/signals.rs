//! Termination signals, for programs that start servers and must stop them before exiting.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Completes on SIGINT (Ctrl-C), SIGTERM or SIGHUP. The handlers are installed on the first poll.
///
/// # Errors
/// If a signal handler cannot be installed.
pub async fn shutdown_signal() -> io::Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let hangup = listen_for_sighup()?;
    tokio::select! {
        biased;
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        Some(()) = async { hangup?.recv().await } => {}
    }
    Ok(())
}

/// Installs a SIGHUP handler, unless the signal is ignored (a handler would defeat `nohup`) or its disposition is unknown.
fn listen_for_sighup() -> io::Result<Option<Signal>> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let is_fatal = ignored.is_some_and(|ignored| ignored & (1 << (SignalKind::hangup().as_raw_value() - 1)) == 0);
    is_fatal.then(|| signal(SignalKind::hangup())).transpose()
}
