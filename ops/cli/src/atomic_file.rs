//! The file that a command is told to write.

use std::path::Path;

use cairn_destination::Destination;

use crate::exit::Stop;

/// As [`Destination::unless_standard_output`].
///
/// # Errors
/// That it cannot be written, as wrong input.
pub fn open(path: &Path) -> Result<Option<Destination>, Stop> {
    Destination::unless_standard_output(path).map_err(|error| Stop::input(format!("{error:#}")))
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn a_named_pipe_whose_reader_has_gone_fails_the_command() {
        let (reader, writer) = io::pipe().expect("a pipe");
        let mut to = open(Path::new(&format!("/dev/fd/{}", writer.as_raw_fd())))
            .expect("it can be written")
            .expect("it is not standard output");
        drop(reader);
        // More than a pipe holds: a process that another test starts may have the reading end for a moment.
        let error = to.write_all(&vec![0; 1 << 20]).expect_err("nobody reads");
        assert_eq!(crate::error::exit_of(&error.into()), crate::exit::Exit::Failed);
    }
}
