//! The signal of a terminal that is closed, for programs that start servers: those would stay behind.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listens to SIGHUP. Not under `nohup`, which listening would undo; nor where the system does not say whether that is so.
///
/// # Errors
/// If the system does not let us listen.
pub fn listen_to_hangup() -> io::Result<Option<Signal>> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let dies_of_it = ignored.is_some_and(|ignored| ignored & (1 << (SignalKind::hangup().as_raw_value() - 1)) == 0);
    dies_of_it.then(|| signal(SignalKind::hangup())).transpose()
}
