//! Input file of an event or snapshot import.

use std::io;
use std::path::Path;

use indicatif::ProgressBar;
use tokio::io::{AsyncBufRead, AsyncRead};

use crate::exit::{Exit, ExitError};
use crate::text::encoding;
use crate::{error, progress};

type Opened = (Box<dyn AsyncBufRead + Unpin>, ProgressBar);

/// Opens the input as UTF-8, with a progress bar that tracks how much was read. `-` means standard input.
///
/// # Errors
/// If the file cannot be opened, or its format is not supported.
pub async fn open(file: &Path) -> Result<Opened, ExitError> {
    let opened = if file == Path::new("-") {
        decoded(tokio::io::stdin(), progress::spinner("import")).await
    } else {
        open_named(file).await
    };
    opened.map_err(|error| ExitError::input(format!("open {}: {error}", file.display())))
}

async fn open_named(file: &Path) -> io::Result<Opened> {
    let opened = tokio::fs::File::open(file).await?;
    let about = opened.metadata().await?;
    // A pipe has no length.
    let bar = if about.is_file() { progress::of_file("import", about.len()) } else { progress::spinner("import") };
    decoded(bar.wrap_async_read(opened), bar).await
}

async fn decoded(input: impl AsyncRead + Unpin + 'static, bar: ProgressBar) -> io::Result<Opened> {
    Ok((encoding::stream(input).await.inspect_err(|_| bar.finish_and_clear())?, bar))
}

/// Adds context to an import error, with advice to rerun if that would resume the import. That is the case after a timeout or an
/// outage, unless the input was standard input, which has been consumed.
pub fn stopped(file: &Path, error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    let is_resumable = file != Path::new("-") && matches!(error::exit_of(&error), Exit::Unavailable | Exit::Unknown);
    let advice = if is_resumable {
        "; run the same command again to resume, which resends the whole file (on a slow link, raise --deadline)"
    } else {
        ""
    };
    error.context(format!("import {}{advice}", file.display()))
}

#[cfg(test)]
mod tests {
    use cairn_client::Error;
    use cairn_machine::PersistenceId;

    use super::*;
    use crate::jsonl::import::{ImportError, InputError};

    #[test]
    fn only_a_resumable_import_suggests_a_rerun() {
        let without_response = |source| {
            let persistence_id = PersistenceId::new("a").expect("a valid id");
            ImportError::Write { line: 1, persistence_id, source }
        };
        let unavailable = || without_response(Error::Unavailable { message: String::new() });
        let suggests_rerun = |file, error: ImportError<Error>| stopped(Path::new(file), error).to_string().contains("again");
        assert!(suggests_rerun("events.jsonl", unavailable()));
        assert!(suggests_rerun("events.jsonl", without_response(Error::Unknown { message: String::new() })));
        assert!(!suggests_rerun("-", unavailable()), "standard input is consumed");
        assert!(!suggests_rerun("events.jsonl", without_response(Error::Invalid { message: String::new() })));
        assert!(!suggests_rerun("events.jsonl", InputError::TooLong { line: 1, bytes_max: 1 }.into()));
    }
}
