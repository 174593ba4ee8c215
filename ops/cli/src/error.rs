//! Error reporting: maps an error to a message on standard error and an exit code.

use std::io;

use cairn_client::Error;
use cairn_node::internals::restore::RestoreError;
use cairn_node::{Failed, StartError};

use crate::exit::{Exit, ExitError};
use crate::jsonl::format::LineError;
use crate::jsonl::input::InputError;
use crate::output::eprint_line;

/// Prints the error and returns its exit code.
pub fn report(error: &anyhow::Error) -> Exit {
    let exit = exit_of(error);
    // A closed pipe and Ctrl-C need no message.
    if !matches!(exit, Exit::Success | Exit::Interrupted) {
        eprint_line(format_args!("cairn: {}", text(error)));
    }
    exit
}

/// Formats the error chain. Skips a cause that the preceding message already includes.
pub fn text(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// The exit code for an error.
pub fn exit_of(error: &anyhow::Error) -> Exit {
    error.chain().find_map(exit_of_cause).unwrap_or(Exit::Failed)
}

fn exit_of_cause(cause: &(dyn std::error::Error + 'static)) -> Option<Exit> {
    if let Some(stop) = cause.downcast_ref::<ExitError>() {
        return Some(stop.exit);
    }
    if let Some(error) = cause.downcast_ref::<Error>() {
        return Some(exit_of_client(error));
    }
    if let Some(error) = cause.downcast_ref::<cairn_backup::Error>() {
        return Some(exit_of_backup(error));
    }
    if let Some(Failed::Start(error)) = cause.downcast_ref() {
        return exit_of_cause(&**error);
    }
    if let Some(error) = cause.downcast_ref::<StartError>() {
        return Some(match error {
            error if error.is_corruption() => Exit::Corrupt,
            error if error.is_of_settings() => Exit::Input,
            _ => Exit::Failed,
        });
    }
    if let Some(error) = cause.downcast_ref::<RestoreError>() {
        return Some(match error {
            error if error.is_corruption() => Exit::Corrupt,
            error if error.is_of_settings() => Exit::Input,
            _ => Exit::Failed,
        });
    }
    if let Some(failed) = cause.downcast_ref::<Failed>() {
        return Some(if failed.is_corruption() { Exit::Corrupt } else { Exit::Failed });
    }
    if let Some(error) = cause.downcast_ref::<io::Error>() {
        return (error.kind() == io::ErrorKind::BrokenPipe).then_some(Exit::Success);
    }
    let input = cause.is::<InputError>() || cause.is::<LineError>() || cause.is::<cairn_machine::Invalid>();
    input.then_some(Exit::Input)
}

fn exit_of_backup(error: &cairn_backup::Error) -> Exit {
    use cairn_backup::Error as Backup;
    use cairn_backup::object_store::Error::{PermissionDenied, Unauthenticated};
    match error {
        Backup::Cluster(error) => exit_of_client(error),
        Backup::InvalidTarget(_) => Exit::Input,
        Backup::Store { cause, .. } if matches!(**cause, PermissionDenied { .. } | Unauthenticated { .. }) => Exit::Input,
        Backup::Store { .. } => Exit::Unavailable,
        Backup::OtherCluster { .. } | Backup::OtherHistory { .. } => Exit::Rejected,
        Backup::SecondAgent { .. } | Backup::LastIncrementMissing { .. } => Exit::Rejected,
        Backup::NoArchive | Backup::NoRestorePoint | Backup::TooEarly { .. } => Exit::NotFound,
        Backup::Corrupt { .. } | Backup::Missing { .. } | Backup::Pruned { .. } => Exit::Corrupt,
        _ => Exit::Failed,
    }
}

fn exit_of_client(error: &Error) -> Exit {
    match error {
        Error::Invalid { .. } | Error::Rewind { .. } => Exit::Input,
        Error::Unauthenticated { .. } | Error::Denied { .. } => Exit::Input,
        Error::Conflict { .. } | Error::Fenced { .. } | Error::TooMany { .. } | Error::Unsafe { .. } => Exit::Rejected,
        Error::Rejected { .. } => Exit::Rejected,
        Error::Unavailable { .. }
        | Error::ReadOnly { .. }
        | Error::EpochMoved { .. }
        | Error::Overtaken { .. }
        | Error::UploadIncomplete { .. } => Exit::Unavailable,
        Error::Unknown { .. } | Error::Forgotten | Error::Protocol { .. } => Exit::Unknown,
        Error::NotFound { .. } => Exit::NotFound,
        Error::Gone { .. } | Error::Damaged { .. } => Exit::Corrupt,
        other if other.is_definite() => Exit::Failed,
        _ => Exit::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;
    use cairn_machine::{SaveNumber, WriterEpoch, WriterId};

    use super::*;

    fn check(error: impl Into<anyhow::Error>, exit: Exit) {
        let error = error.into().context("do something").context("demo: failed");
        assert_eq!(exit_of(&error), exit, "{error:#}");
    }

    #[test]
    fn cause_is_printed_once() {
        let source = io::Error::other("the end is missing");
        let error = anyhow::Error::new(InputError::Read { line: 2, source }).context("import -");
        assert_eq!(text(&error), "import -: read line 2: the end is missing");
    }

    #[test]
    fn errors_map_to_exit_codes() {
        let message = String::new;
        check(anyhow!("anything"), Exit::Failed);
        check(ExitError::input("a value"), Exit::Input);
        check(ExitError::new(Exit::NotFound, "nothing"), Exit::NotFound);
        check(Error::Unknown { message: message() }, Exit::Unknown);
        check(Error::Forgotten, Exit::Unknown);
        check(Error::Unavailable { message: message() }, Exit::Unavailable);
        check(Error::EpochMoved { epoch: WriterEpoch(1), writer: WriterId::default() }, Exit::Unavailable);
        check(Error::Overtaken { saves: SaveNumber(1) }, Exit::Unavailable);
        check(Error::UploadIncomplete { chunks: 1 }, Exit::Unavailable);
        check(Error::Unsafe { message: message() }, Exit::Rejected);
        check(Error::Invalid { message: message() }, Exit::Input);
        check(Error::Damaged { message: message() }, Exit::Corrupt);
        check(io::Error::from(io::ErrorKind::BrokenPipe), Exit::Success);
        check(io::Error::from(io::ErrorKind::NotFound), Exit::Failed);
        let refused = || io::Error::from(io::ErrorKind::AddrInUse);
        check(StartError::Listen { address: message(), error: refused() }, Exit::Input);
        check(StartError::Quarantined { path: "condemned".into(), reason: message() }, Exit::Corrupt);
        check(StartError::LogThread(refused()), Exit::Failed);
    }
}
