//! The file that an import reads, of events or of snapshots.

use std::io;
use std::path::Path;

use indicatif::ProgressBar;
use tokio::io::{AsyncBufRead, BufReader};

use crate::exit::{Exit, Stop};
use crate::{error, progress};

/// What is read from the file at a time, in bytes.
const READ_BYTES: usize = 256 * 1024;

type Opened = (Box<dyn AsyncBufRead + Unpin>, ProgressBar);

/// What is imported, and a bar that shows how much of it was read; `-` is standard input.
///
/// # Errors
/// If it cannot be opened.
pub async fn open(file: &Path) -> Result<Opened, Stop> {
    if file == Path::new("-") {
        return Ok((Box::new(BufReader::with_capacity(READ_BYTES, tokio::io::stdin())), progress::of_unknown("import")));
    }
    open_named(file).await.map_err(|error| Stop::input(format!("open {}: {error}", file.display())))
}

async fn open_named(file: &Path) -> io::Result<Opened> {
    let opened = tokio::fs::File::open(file).await?;
    let about = opened.metadata().await?;
    // A pipe has no length.
    let bar = if about.is_file() { progress::of_file("import", about.len()) } else { progress::of_unknown("import") };
    Ok((Box::new(BufReader::with_capacity(READ_BYTES, bar.wrap_async_read(opened))), bar))
}

/// Says why an import stopped, and whether it goes on when it is run again: where a write had no answer it does. What is refused or
/// cannot be read stays so, and standard input is used up.
pub fn stopped(file: &Path, error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    let goes_on = file != Path::new("-") && matches!(error::exit_of(&error), Exit::Unavailable | Exit::Unknown);
    let advice = if goes_on {
        "; running the same command again sends all anew and continues it (on a slow link, raise --deadline)"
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
    fn only_an_import_that_goes_on_when_it_is_run_again_says_so() {
        let without_answer = |source| {
            let persistence_id = PersistenceId::new("a").expect("a good id");
            ImportError::Write { line: 1, persistence_id, source }
        };
        let unavailable = || without_answer(Error::Unavailable { message: String::new() });
        let says_so = |file, error: ImportError<Error>| stopped(Path::new(file), error).to_string().contains("again");
        assert!(says_so("events.jsonl", unavailable()));
        assert!(says_so("events.jsonl", without_answer(Error::Unknown { message: String::new() })));
        assert!(!says_so("-", unavailable()), "standard input is used up");
        assert!(!says_so("events.jsonl", without_answer(Error::Invalid { message: String::new() })));
        assert!(!says_so("events.jsonl", InputError::TooLong { line: 1, bytes_max: 1 }.into()));
    }
}
