//! Output files that are replaced atomically.

use std::path::Path;

use cairn_destination::Destination;

use crate::exit::ExitError;

/// Opens an output file. See [`Destination::unless_standard_output`].
///
/// # Errors
/// An invalid-input error if the file is not writable.
pub fn open(path: &Path) -> Result<Option<Destination>, ExitError> {
    Destination::unless_standard_output(path).map_err(|error| ExitError::input(format!("{error:#}")))
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn broken_named_pipe_fails_the_command() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let mut to = open(Path::new(&format!("/dev/fd/{}", writer.as_raw_fd())))
            .expect("the file is writable")
            .expect("it is not standard output");
        drop(reader);
        // Exceed the pipe's capacity: a process forked by another test may briefly hold the read end.
        let error = to.write_all(&vec![0; 1 << 20]).expect_err("the pipe has no reader");
        assert_eq!(crate::error::exit_of(&error.into()), crate::exit::Exit::Failed);
    }
}
