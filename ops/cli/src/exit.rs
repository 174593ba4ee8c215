//! Exit codes. `ops/docs/cli.md` documents them in full.

use std::process::ExitCode;

/// Process exit code. The numbers are a stable interface: never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The command succeeded.
    Success = 0,
    /// Any other failure.
    Failed = 1,
    /// The command line is invalid.
    Usage = 2,
    /// A setting, file or value is invalid. Not applied.
    Input = 3,
    /// Rejected by the state machine or a safety check. Not applied, and retrying will not help.
    Rejected = 4,
    /// The cluster is unavailable, or other writers kept conflicting. Not applied, and safe to retry.
    Unavailable = 5,
    /// The outcome is unknown. The request may still be applied.
    Unknown = 6,
    /// No such snapshot, shard, consumer group, parked id, archive or restore point.
    NotFound = 7,
    /// Stored data is corrupt, or was deleted during the read.
    Corrupt = 8,
    /// Interrupted by Ctrl-C, SIGTERM or SIGHUP.
    Interrupted = 130,
}

/// Footer of `cairn --help`.
pub const HELP: &str = "\
Exit codes: 0 ok, 1 failed, 2 usage, 3 bad input, 4 rejected, 5 unavailable,
6 unknown outcome, 7 not found, 8 corrupt, 130 interrupted. See ops/docs/cli.md";

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// An error that carries its exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ExitError {
    /// The exit code.
    pub exit: Exit,
    message: String,
}

impl ExitError {
    /// Creates an error with the given exit code.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }

    /// Creates an invalid-input error.
    pub fn input(message: impl Into<String>) -> Self {
        Self::new(Exit::Input, message)
    }
}
