//! Output files that are replaced atomically.
//!
//! Invariants
//! - A file appears under its name only when it is complete. A command that fails or is interrupted leaves the previous file
//!   unchanged, and no other.
//! - Only its owner can read it, also if it replaces a file that others could.

use std::fs::{self, File, Metadata};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirEntryExt, MetadataExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context;
use atomic_write_file::AtomicWriteFile;
use atomic_write_file::unix::OpenOptionsExt as _;

use crate::exit::ExitError;

/// The output file of a command.
#[derive(Debug)]
pub enum OutputFile {
    /// A regular file, and its path.
    Replaced(AtomicWriteFile, PathBuf),
    /// A device, pipe or inherited file descriptor, which cannot be replaced.
    Appended(File),
}

/// Opens an output file, without modifying an existing one. Returns `None` for standard output, whether named as `-` or by a path
/// such as `/dev/stdout`.
///
/// # Errors
/// An invalid-input error if the file is not writable.
pub fn open(path: &Path) -> Result<Option<OutputFile>, ExitError> {
    let stdout = io::stdout().as_fd().try_clone_to_owned().and_then(|stdout| File::from(stdout).metadata());
    let is_stdout = |found: Metadata| stdout.is_ok_and(|stdout| (stdout.dev(), stdout.ino()) == (found.dev(), found.ino()));
    if path == Path::new("-") || fs::metadata(path).is_ok_and(is_stdout) {
        return Ok(None);
    }
    OutputFile::open(path).map(Some).map_err(|error| ExitError::input(format!("create {}: {error}", path.display())))
}

impl OutputFile {
    fn open(path: &Path) -> io::Result<Self> {
        let is_descriptor =
            path == Path::new("/dev/stderr") || path.is_symlink() && path.parent().is_some_and(|dir| dir.ends_with("fd"));
        let is_directory = [&b"/"[..], b"/."].iter().any(|end| path.as_os_str().as_encoded_bytes().ends_with(end));
        // This also rejects a write-protected file, as shell redirection does.
        match File::options().append(true).open(path) {
            Ok(file) if is_descriptor || !file.metadata()?.is_file() => return Ok(Self::Appended(file)),
            Err(error) if is_directory || error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let path = if path.is_symlink() { fs::canonicalize(path)? } else { std::path::absolute(path)? };
        let file = AtomicWriteFile::options().mode(0o600).preserve_mode(false).preserve_owner(false).open(&path);
        // The file itself may be writable.
        let file = file.map_err(|error| io::Error::other(format!("the directory must be writable: {error}")))?;
        Ok(Self::Replaced(file, path))
    }

    fn file(&mut self) -> &mut File {
        match self {
            Self::Replaced(file, _) => file,
            Self::Appended(file) => file,
        }
    }

    /// Syncs the file and renames it to its final name.
    ///
    /// # Errors
    /// If the sync or the rename fails.
    pub fn finish(self) -> anyhow::Result<()> {
        match self {
            Self::Replaced(file, path) => commit(file, &path).with_context(|| format!("write {}", path.display())),
            Self::Appended(file) if file.metadata()?.is_file() => file.sync_all().context("sync the output"),
            Self::Appended(_) => Ok(()),
        }
    }
}

/// Removes the temporary file if the commit fails, which the library does not.
fn commit(file: AtomicWriteFile, path: &Path) -> io::Result<()> {
    let inode = file.metadata()?.ino();
    file.commit().inspect_err(|_| {
        let mut siblings = path.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
        if let Some(temporary) = siblings.find(|entry| entry.ino() == inode && entry.path() != path) {
            drop(fs::remove_file(temporary.path()));
        }
    })
}

impl Write for OutputFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A closed standard output means that the reader has enough. With a named pipe, all output must arrive and no shell
        // reports the reader's exit status, so a broken pipe is a real error.
        self.file().write(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => io::Error::other("the reader closed the pipe before the output was complete"),
            _ => error,
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file().flush()
    }
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn written(path: &Path, bytes: &[u8]) -> OutputFile {
        let mut to = OutputFile::open(path).expect("it can be written");
        to.write_all(bytes).expect("write succeeds");
        to
    }

    #[test]
    fn replacement_is_private_and_keeps_the_symlink() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        symlink("file", &link).expect("the directory is ours");
        OutputFile::open(&link).expect_err("the link is dangling");
        fs::write(&file, "before").expect("the directory is ours");
        fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("the file is ours");
        let to = written(&link, b"after");
        assert_eq!(fs::read(&file).expect("it exists"), b"before");
        to.finish().expect("it can be renamed");
        assert_eq!(fs::read(&file).expect("it exists"), b"after");
        assert_eq!((fs::metadata(&file).expect("it exists").mode() & 0o777, link.is_symlink()), (0o600, true));
    }

    #[test]
    fn descriptor_is_appended_to() {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        file.write_all(b"first").expect("write succeeds");
        written(Path::new(&format!("/dev/fd/{}", file.as_raw_fd())), b", second").finish().expect("finish succeeds");
        assert_eq!(fs::read(&file).expect("it exists"), b"first, second");
    }

    #[test]
    fn failed_rename_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let to = written(&dir.path().join("name"), b"data");
        fs::create_dir(dir.path().join("name")).expect("the directory is ours");
        to.finish().expect_err("a file cannot replace a directory");
        assert_eq!(fs::read_dir(&dir).expect("it exists").count(), 1);
    }

    #[test]
    fn missing_directory_and_unwritable_file_are_rejected_on_open() {
        let protected = tempfile::NamedTempFile::new().expect("a temporary file");
        protected.as_file().set_permissions(Permissions::from_mode(0o400)).expect("the file is ours");
        // Root can write the first file regardless, but on Linux not the second, which is a running executable.
        for path in [protected.path().to_owned(), std::env::current_exe().expect("this program")] {
            let is_writable = File::options().append(true).open(&path).is_ok();
            assert_eq!(OutputFile::open(&path).is_ok(), is_writable, "{}", path.display());
        }
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert!(["missing/", "missing/."].iter().all(|name| OutputFile::open(&dir.path().join(name)).is_err()));
    }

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
