//! The signals that ask a process to stop, for programs that start servers: those would stay behind.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Returns when somebody asks the process to stop: Ctrl-C, SIGTERM, or a terminal that is closed. It listens from its first poll on.
///
/// # Errors
/// If the system does not let us listen.
pub async fn asked_to_stop() -> io::Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let hangup = listen_to_hangup()?;
    tokio::select! {
        biased;
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        Some(()) = async { hangup?.recv().await } => {}
    }
    Ok(())
}

/// Listens to SIGHUP. Not under `nohup`, which listening would undo; nor where the system does not say whether that is so.
fn listen_to_hangup() -> io::Result<Option<Signal>> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let dies_of_it = ignored.is_some_and(|ignored| ignored & (1 << (SignalKind::hangup().as_raw_value() - 1)) == 0);
    dies_of_it.then(|| signal(SignalKind::hangup())).transpose()
}
