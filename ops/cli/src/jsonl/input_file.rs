//! Input file of an event or snapshot import.

use std::io::{self, Seek};
use std::path::Path;

use anyhow::Context;
use indicatif::ProgressBar;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::exit::{Exit, ExitError};
use crate::text::encoding;
use crate::{error, progress};

/// An input that can be read more than once, so that all of it is checked before any is stored.
pub struct InputFile {
    file: std::fs::File,
    /// Its length when it was opened. What is appended later would be stored unchecked.
    bytes: u64,
}

impl InputFile {
    /// Opens a file. A pipe, or `-` for standard input, is copied to an unnamed temporary file.
    ///
    /// # Errors
    /// If the input cannot be opened or copied.
    pub async fn open(path: &Path) -> anyhow::Result<Self> {
        if path == Path::new("-") {
            return Self::spool(tokio::io::stdin()).await;
        }
        let unreadable = |error| ExitError::input(format!("open {}: {error}", path.display()));
        let opened = tokio::fs::File::open(path).await.map_err(unreadable)?;
        match opened.metadata().await? {
            about if about.is_dir() => Err(unreadable(io::ErrorKind::IsADirectory.into()).into()),
            about if about.is_file() => Ok(Self { file: opened.into_std().await, bytes: about.len() }),
            _ => Self::spool(opened).await,
        }
    }

    async fn spool(input: impl AsyncRead + Unpin) -> anyhow::Result<Self> {
        let copy = async {
            let mut spool = tokio::fs::File::from_std(tempfile::tempfile()?);
            let bytes = tokio::io::copy_buf(&mut tokio::io::BufReader::with_capacity(1 << 20, input), &mut spool).await?;
            spool.flush().await?;
            io::Result::Ok(Self { file: spool.into_std().await, bytes })
        };
        copy.await.with_context(|| {
            format!("copy the input to {}; set TMPDIR to a directory with room, or name a file", std::env::temp_dir().display())
        })
    }

    /// Runs `pass` over the text from its start, with a progress bar named `what`.
    ///
    /// # Errors
    /// If the format is not supported, or `pass` fails.
    pub async fn read<T>(
        &mut self,
        what: &'static str,
        pass: impl AsyncFnOnce(Box<dyn AsyncBufRead + Unpin>, &ProgressBar) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        self.file.rewind()?;
        let bar = progress::of_file(what, self.bytes);
        let input = bar.wrap_async_read(tokio::fs::File::from_std(self.file.try_clone()?).take(self.bytes));
        let outcome = match encoding::stream(input).await {
            Ok(text) => pass(text, &bar).await,
            Err(error) => Err(ExitError::input(error.to_string()).into()),
        };
        bar.finish_and_clear();
        outcome
    }
}

/// Adds context to an import error, with advice to rerun if that would resume the import, as after a timeout or an outage.
pub fn stopped(file: &Path, error: anyhow::Error) -> anyhow::Error {
    let is_resumable = matches!(error::exit_of(&error), Exit::Unavailable | Exit::Unknown);
    let advice = if is_resumable { "; import the same input again to resume (on a slow link, raise --deadline)" } else { "" };
    error.context(format!("import {}{advice}", file.display()))
}

#[cfg(test)]
mod tests {
    use cairn_client::Error;

    use super::*;

    #[test]
    fn only_a_resumable_import_suggests_a_rerun() {
        let suggests_rerun = |error: Error| stopped(Path::new("events.jsonl"), error.into()).to_string().contains("again");
        assert!(suggests_rerun(Error::Unavailable { message: String::new() }));
        assert!(suggests_rerun(Error::Unknown { message: String::new() }));
        assert!(!suggests_rerun(Error::Invalid { message: String::new() }));
    }
}
