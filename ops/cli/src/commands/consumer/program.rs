//! The command of `cairn consumer run`: one process for each batch.
//!
//! The process has its own process group, so that Ctrl-C at a terminal lets it finish, and stopping it also stops its children.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, PipeReader, Read};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use futures::FutureExt;
use futures::future::FusedFuture;
use rustix::fs::Access;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::unix::pipe;
use tokio::process::{Child, ChildStderr, Command};

use crate::exit::ExitError;

/// The variable that holds the batch's assignment epoch.
const EPOCH_VARIABLE: &str = "CAIRN_CONSUMER_EPOCH";
/// With the exit status, this fits the 200 bytes that a group keeps of an error.
const ERROR_TAIL_BYTES_MAX: usize = 150;
/// A process that the command leaves behind can keep its standard error open.
const ERROR_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Long enough for the runtime to poll once.
const OUTPUT_CHECK_TIMEOUT: Duration = Duration::from_millis(5);
/// The time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A program and its arguments.
pub(super) struct Program<'a> {
    name: &'a Path,
    arguments: &'a [OsString],
}

impl<'a> Program<'a> {
    /// Checks that the program can be started. Finding that out from the first batch would disturb the group.
    pub(super) fn find(words: &'a [OsString]) -> Result<Self, ExitError> {
        let (name, arguments) = words.split_first().expect("the command is required");
        let (program, text) = (Self { name: Path::new(name), arguments }, name.to_string_lossy());
        let candidates: Vec<PathBuf> = match std::env::var_os("PATH") {
            _ if text.contains('/') => vec![name.into()],
            path => std::env::split_paths(&path.unwrap_or_else(|| "/usr/bin:/bin".into())).map(|dir| dir.join(name)).collect(),
        };
        let cause = match candidates.iter().find(|path| is_executable(path)) {
            Some(path) => match script_fault(path) {
                Some(fault) => fault,
                None => return Ok(program),
            },
            None if candidates.iter().any(|path| path.is_file()) => "it is not executable; use chmod +x".to_owned(),
            None if text.contains(' ') => "no shell is involved; pass each word by itself, or use sh -c '...'".to_owned(),
            None if text.contains('/') => "there is no such file".to_owned(),
            None if program.name.is_file() => format!("it is not in PATH; write ./{text}"),
            None => "it is not in PATH".to_owned(),
        };
        Err(program.not_started(&cause))
    }

    fn not_started(&self, cause: &str) -> ExitError {
        ExitError::input(format!("cannot start {:?}: {cause}", self.name))
    }

    pub(super) fn start(&self, epoch: u64) -> anyhow::Result<Process> {
        let (unread, input) = io::pipe().context("create a pipe")?;
        let mut command = Command::new(self.name);
        command.args(self.arguments).env(EPOCH_VARIABLE, epoch.to_string()).process_group(0);
        command.stdin(unread.try_clone().context("create a pipe")?).stderr(Stdio::piped());
        let input = Some(pipe::Sender::from_owned_fd(input.into()).context("create a pipe")?);
        Ok(Process { child: command.spawn().map_err(|error| self.not_started(&error.to_string()))?, input, unread })
    }
}

fn is_executable(path: &Path) -> bool {
    path.is_file() && rustix::fs::access(path, Access::EXEC_OK).is_ok()
}

/// Why the system would not start an executable text file.
fn script_fault(path: &Path) -> Option<String> {
    let mut start = Vec::new();
    File::open(path).ok()?.take(256).read_to_end(&mut start).ok()?;
    let Some(line) = start.strip_prefix(b"#!").map(String::from_utf8_lossy) else {
        return (!start.contains(&0))
            .then(|| "it names no interpreter; start the script with a line such as #!/bin/sh".to_owned());
    };
    let interpreter = line.trim_start_matches([' ', '\t']).split([' ', '\t', '\n']).next()?;
    let is_missing = !is_executable(Path::new(interpreter));
    is_missing.then(|| format!("its interpreter {interpreter:?} is missing; check the first line of the script"))
}

/// Whether standard output, which the command inherits, is a pipe that has lost its reader.
pub(super) async fn is_output_closed() -> bool {
    // Unchecked, because the check would make the pipe nonblocking for the command too. A file cannot be registered.
    let Ok(output) = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked) else {
        return false;
    };
    matches!(tokio::time::timeout(OUTPUT_CHECK_TIMEOUT, output.ready(Interest::ERROR)).await, Ok(Ok(_)))
}

/// A started command. Dropping it kills it.
pub(super) struct Process {
    child: Child,
    input: Option<pipe::Sender>,
    /// The reading end of its standard input. A small batch fits in the pipe, so a successful write does not show that it was read.
    unread: PipeReader,
}

impl Process {
    /// Writes the input, and waits for the exit. Returns why the command has failed, or `None` if it has read everything and succeeded.
    pub(super) async fn feed(&mut self, bytes: &[u8]) -> anyhow::Result<Option<String>> {
        let (mut input, errors) = self.input.take().zip(self.child.stderr.take()).expect("a process gets one batch");
        let (mut tail, mut is_written) = (Vec::new(), false);
        let status = {
            let mut writing = pin!(async move { input.write_all(bytes).await }.fuse());
            let mut passing = pin!(pass_through(errors, &mut tail).fuse());
            let status = loop {
                tokio::select! {
                    biased;
                    written = &mut writing => is_written = written.is_ok(),
                    status = self.child.wait() => break status.context("wait for the command")?,
                    () = &mut passing => {}
                }
            };
            if !passing.is_terminated() {
                drop(tokio::time::timeout(ERROR_DRAIN_TIMEOUT, passing).await);
            }
            status
        };
        if !status.success() {
            let status = status.code().map_or_else(|| format!("ended by {status}"), |code| format!("exit code {code}"));
            let tail = String::from_utf8_lossy(&tail);
            // The cut may have split a character.
            let tail = tail.trim_start_matches(char::REPLACEMENT_CHARACTER).trim();
            return Ok(Some(if tail.is_empty() { status } else { format!("{status}: {tail}") }));
        }
        let is_read = is_written && rustix::io::ioctl_fionread(&self.unread).context("examine the command's input")? == 0;
        Ok((!is_read).then(|| "exit code 0, but the command did not read its standard input to the end".to_owned()))
    }

    /// Asks every process of the command to stop, and kills those that do not.
    pub(super) async fn stop(mut self) {
        let Some(group) = self.group() else { return };
        let _ = kill_process_group(group, Signal::TERM);
        // The id of a process group is not reused while any of its processes exists.
        let ended = async {
            drop(self.child.wait().await);
            while test_kill_process_group(group).is_ok() {
                tokio::time::sleep(STOP_POLL_INTERVAL).await;
            }
        };
        let mut killer = Killer(Some(group));
        if tokio::time::timeout(STOP_TIMEOUT, ended).await.is_ok() {
            killer.0 = None;
        }
    }

    /// `None` once the process is reaped, because its id can then be reused.
    fn group(&self) -> Option<Pid> {
        Pid::from_raw(self.child.id()?.cast_signed())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(Killer(self.group()));
    }
}

/// Kills a process group when it is dropped.
struct Killer(Option<Pid>);

impl Drop for Killer {
    fn drop(&mut self) {
        // It may have exited meanwhile.
        self.0.into_iter().for_each(|group| _ = kill_process_group(group, Signal::KILL));
    }
}

/// Copies the command's standard error to ours, and keeps its end.
async fn pass_through(mut errors: ChildStderr, tail: &mut Vec<u8>) {
    let (mut piece, mut ours) = (vec![0; 16 * 1024], tokio::io::stderr());
    while let Ok(count @ 1..) = errors.read(&mut piece).await {
        tail.extend_from_slice(&piece[..count]);
        tail.drain(..tail.len().saturating_sub(ERROR_TAIL_BYTES_MAX));
        // A closed standard error must not fail batches.
        drop(ours.write_all(&piece[..count]).await);
        drop(ours.flush().await);
    }
}
