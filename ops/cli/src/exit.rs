//! Exit codes: one table, for the process and for `--help`.

use std::process::ExitCode;

/// Why the process ended. The numbers are part of the command line's contract: never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Done.
    Done = 0,
    /// It did not come out as it must.
    Failed = 1,
    /// The command line cannot be understood.
    Usage = 2,
    /// A setting, a file or a value is wrong.
    Input = 3,
    /// Refused by the rules or by a safety check.
    Refused = 4,
    /// Not applied.
    Unavailable = 5,
    /// Nobody knows whether it was applied.
    Unknown = 6,
    /// There is no such thing.
    NotFound = 7,
    /// Stored data is damaged or was removed while it was read.
    Damaged = 8,
    /// Stopped by Ctrl-C, SIGTERM or SIGHUP before it was done.
    Interrupted = 130,
}

/// Every code with its meaning, for `--help`.
pub const TABLE: &str = "\
Exit codes:
    0  done
    1  failed: it did not come out as it must (the message says what differed)
    2  the command line cannot be understood
    3  a setting, a file or a value is wrong; it was not applied
    4  refused by the rules or by a safety check; it was not applied, and trying again is no use
    5  not taken in time, or others kept getting in between; it was not applied, try again
    6  nobody knows whether it was applied, or still will be: run it again; for `journal append`,
       deletions, `cluster remove` and `transfer-leader` see below first
    7  there is no such snapshot or shard
    8  stored data is damaged, or was removed while it was read
  130  stopped by Ctrl-C; also by SIGTERM or SIGHUP, where work may take long: `demo`, `bench`,
       `snapshot save` and `load`, `journal tail`, each `import` and `export`. Others end by it as any
       program does (143 in a shell; 130 as the first process of a container). `node` and `dev` are
       meant to be stopped so, and end with 0; `node` with 1 or 8 if its log or its tables
       break meanwhile, `dev` with 130 if it waits for a reader of its output

What ends with 6 may arrive late, also after a read has not shown it. Repeat `journal append` with
`--after` and the highest number from before it, and a deletion with the number that its message
names: by now there may be more to delete. A snapshot that was saved at that very number meanwhile
goes too, unless `--until` spares it. A late `snapshot save` replaces nothing that was saved since,
but may come after a deletion; a late `cluster remove` takes out a node that has got that id since.
Without `--to`, `transfer-leader` would hand back what has moved: name each `--shard` that has not.
Where a command was sent twice within one run, it tells what the last try found left to do.

A journal that nobody has written to is an empty one, and removing a node that is not there does
nothing: both end with 0.

An import that stops at a line, with whatever code, may have stored what stands before it, and of
other journals some of what follows; running it again stores nothing twice. A demo that does not
come out well ends with 1, whatever the cause.";

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// An error that carries its exit code.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Stop {
    /// The code.
    pub exit: Exit,
    message: String,
}

impl Stop {
    /// An error with this code and message.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into() }
    }

    /// Wrong input.
    pub fn input(message: impl Into<String>) -> Self {
        Self::new(Exit::Input, message)
    }
}
