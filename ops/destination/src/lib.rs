//! Atomic file output for commands: write to a temporary file, then rename it. Start at [`Destination`].
//!
//! Invariants
//! - The file appears under its name only when it is complete. A command that fails or is interrupted leaves the previous file
//!   unchanged. The exception is a mount point, which is overwritten in place at the end.
//! - Only its owner can read it, also if it replaces a file that others could.

use std::fs::{File, Metadata};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rustix::process::geteuid;
use tempfile::NamedTempFile;

/// The sticky bit. In such a directory, like `/tmp`, only owners may replace a file (`rename(2)`).
const STICKY: u32 = 0o1000;
/// Root is exempt from the sticky bit.
const ROOT: u32 = 0;
/// Linux's limit on following symlinks.
const LINKS_MAX: usize = 40;

/// The output file of a command.
#[derive(Debug)]
pub struct Destination {
    /// The final path, with symlinks resolved.
    path: PathBuf,
    out: Out,
}

#[derive(Debug)]
enum Out {
    /// A temporary file in the target's directory, renamed when complete.
    Temporary(NamedTempFile),
    /// A device, pipe or inherited file descriptor. It cannot be replaced, so it is appended to.
    Direct(File),
}

impl Destination {
    /// Opens the destination and checks that it is writable, without modifying an existing file. Returns `None` for standard
    /// output, whether named as `-` or by a path such as `/dev/stdout`, because the shell owns that file and may be appending to
    /// it.
    ///
    /// # Errors
    /// If the destination is not writable.
    pub fn unless_standard_output(path: &Path) -> anyhow::Result<Option<Self>> {
        let own = io::stdout().as_fd().try_clone_to_owned().and_then(|own| File::from(own).metadata());
        let is_own = |found: Metadata| own.is_ok_and(|own| (own.dev(), own.ino()) == (found.dev(), found.ino()));
        if path == Path::new("-") || std::fs::metadata(path).is_ok_and(is_own) { Ok(None) } else { Self::open(path).map(Some) }
    }

    fn open(path: &Path) -> anyhow::Result<Self> {
        Self::temporary_or_direct(path).with_context(|| format!("create {}", path.display()))
    }

    fn temporary_or_direct(path: &Path) -> io::Result<Self> {
        if [&b"/"[..], b"/."].iter().any(|end| path.as_os_str().as_encoded_bytes().ends_with(end)) {
            return Err(io::Error::other("the path names a directory"));
        }
        let found = match std::fs::metadata(path) {
            // Do not resolve a symlink that the kernel refuses to follow, such as another user's link in `/tmp`.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            found => found.ok(),
        };
        let (dir, path) = resolve_symlinks(path)?;
        if is_descriptor_dir(&dir) || found.as_ref().is_some_and(|found| !found.is_file()) {
            let file = File::options().append(true).open(&path)?;
            return Ok(Self { path, out: Out::Direct(file) });
        }
        // Its mode is 0600.
        let temporary = tempfile::Builder::new().prefix(".cairn-").tempfile_in(&dir);
        // Name the directory as the cause: the file itself may be writable, as when it is bind-mounted into a container.
        let temporary = temporary.map_err(|error| {
            io::Error::other(format!("cannot create a temporary file next to it; the directory must be writable: {error}"))
        })?;
        if let Some(found) = &found {
            check_replaceable(geteuid().as_raw(), &dir, &path, found)?;
        }
        Ok(Self { path, out: Out::Temporary(temporary) })
    }

    /// Whether the output replaces the existing file. Otherwise it is appended, as for a pipe.
    #[must_use]
    pub fn replaces(&self) -> bool {
        matches!(self.out, Out::Temporary(_))
    }

    fn file(&mut self) -> &mut File {
        match &mut self.out {
            Out::Temporary(temporary) => temporary.as_file_mut(),
            Out::Direct(file) => file,
        }
    }

    /// Syncs the file and renames it to its final name.
    ///
    /// # Errors
    /// If the sync or the rename fails.
    pub fn finish(self) -> anyhow::Result<()> {
        let finished = match self.out {
            Out::Temporary(temporary) => rename_into_place(temporary, &self.path),
            Out::Direct(file) if file.metadata().is_ok_and(|found| found.is_file()) => file.sync_all(),
            // Most special files cannot be synced.
            Out::Direct(_) => Ok(()),
        };
        finished.with_context(|| format!("write {}", self.path.display()))
    }
}

/// Checks up front that the existing file may be replaced, so that the final rename does not fail after all the work is done. A
/// write-protected file is rejected, as with shell redirection.
fn check_replaceable(user: u32, dir: &Path, path: &Path, found: &Metadata) -> io::Result<()> {
    let written = File::options().append(true).open(path);
    written.map_err(|error| io::Error::other(format!("the existing file is not writable: {error}")))?;
    let directory = std::fs::metadata(dir)?;
    if directory.mode() & STICKY != 0 && ![ROOT, directory.uid(), found.uid()].contains(&user) {
        return Err(io::Error::other("the existing file belongs to another user, and its directory has the sticky bit set"));
    }
    Ok(())
}

/// Renames the temporary file to `path`. A mount point, such as a file bind-mounted into a container, cannot be replaced and is
/// overwritten instead.
fn rename_into_place(temporary: NamedTempFile, path: &Path) -> io::Result<()> {
    temporary.as_file().sync_all()?;
    match temporary.persist(path) {
        Ok(_) => sync_parent(path),
        Err(failed) if failed.error.kind() == io::ErrorKind::ResourceBusy => {
            let written = File::create(path).and_then(|mut target| {
                io::copy(&mut failed.file.reopen()?, &mut target)?;
                target.sync_all()
            });
            // The old contents may already be lost, so keep the temporary file.
            written.or_else(|error| {
                Err(io::Error::other(format!("{error}; the complete output is in {}", failed.file.keep()?.1.display())))
            })
        }
        Err(failed) => Err(failed.error),
    }
}

/// Syncs the parent directory so that the rename survives a power loss. Ignores directories that are unreadable or cannot be
/// synced.
fn sync_parent(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match File::open(path.parent().unwrap_or(path)).and_then(|directory| directory.sync_all()) {
        Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported) => Ok(()),
        synced => synced,
    }
}

/// Follows symlinks and returns the final directory and path, even if the file does not exist. Stops at a file descriptor path.
fn resolve_symlinks(path: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let mut path = std::path::absolute(path)?;
    for _ in 0..=LINKS_MAX {
        let dir = std::fs::canonicalize(path.parent().unwrap_or(&path))?;
        match std::fs::read_link(&path) {
            Ok(target) if !is_descriptor_dir(&dir) => path = dir.join(target),
            _ => return Ok((dir, path)),
        }
    }
    Err(io::Error::other("too many levels of symbolic links"))
}

fn is_descriptor_dir(dir: &Path) -> bool {
    dir == Path::new("/dev/fd") || dir.starts_with("/proc") && dir.ends_with("fd")
}

impl Write for Destination {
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
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn replacement_is_private_and_keeps_the_symlink() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        std::fs::write(&file, "before").expect("the directory is ours");
        std::fs::set_permissions(&file, Permissions::from_mode(0o644)).expect("the file is ours");
        std::os::unix::fs::symlink(&file, &link).expect("the directory is ours");
        let mut to = Destination::open(&link).expect("it can be written");
        to.write_all(b"after").expect("write succeeds");
        assert_eq!(std::fs::read(&file).expect("it is there"), b"before");
        to.finish().expect("it can be renamed");
        assert_eq!(std::fs::read(&file).expect("it is there"), b"after");
        assert_eq!(std::fs::metadata(&file).expect("it is there").permissions().mode() & 0o777, 0o600);
        assert!(std::fs::symlink_metadata(&link).expect("it is there").is_symlink());
    }

    fn write_and_finish(path: &Path, bytes: &[u8]) {
        let mut to = Destination::open(path).expect("it can be written");
        to.write_all(bytes).expect("write succeeds");
        to.finish().expect("finish succeeds");
    }

    #[test]
    fn dangling_symlink_is_kept_and_a_descriptor_is_appended_to() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        std::os::unix::fs::symlink("file", &link).expect("the directory is ours");
        write_and_finish(&link, b"first");
        let opened = File::options().append(true).open(&file).expect("the link target exists");
        write_and_finish(Path::new(&format!("/dev/fd/{}", opened.as_raw_fd())), b", second");
        assert_eq!(std::fs::read(&link).expect("it is there"), b"first, second");
    }

    #[test]
    fn missing_directory_path_is_rejected_on_open() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert!(["missing/", "missing/."].iter().all(|name| Destination::open(&dir.path().join(name)).is_err()));
    }

    #[test]
    fn unwritable_file_is_rejected_on_open() {
        let protected = NamedTempFile::new().expect("a temporary file");
        protected.as_file().set_permissions(Permissions::from_mode(0o400)).expect("the file is ours");
        // Root can write the first file regardless, but on Linux not the second, which is a running executable.
        for path in [protected.path().to_owned(), std::env::current_exe().expect("this program")] {
            let is_writable = File::options().append(true).open(&path).is_ok();
            assert_eq!(Destination::open(&path).is_ok(), is_writable, "{}", path.display());
        }
    }

    #[test]
    fn sticky_directory_allows_only_owners_and_root_to_replace() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = NamedTempFile::new_in(dir.path()).expect("the directory is ours");
        // Only root may change the owner.
        drop(std::os::unix::fs::chown(file.path(), Some(4_242), None));
        let found = file.as_file().metadata().expect("it is there");
        let denied = |mode| {
            std::fs::set_permissions(dir.path(), Permissions::from_mode(mode)).expect("the directory is ours");
            let directory = std::fs::metadata(dir.path()).expect("it is there");
            [ROOT, directory.uid(), found.uid(), found.uid() + 1]
                .map(|user| check_replaceable(user, dir.path(), file.path(), &found).is_err())
        };
        assert_eq!((denied(0o777), denied(0o777 | STICKY)), ([false; 4], [false, false, false, true]));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn unwritable_directory_is_named_as_the_cause() {
        let error = Destination::open(Path::new("/proc/version")).expect_err("even root cannot create a file there");
        assert!(format!("{error:#}").contains("the directory must be writable"), "{error:#}");
    }
}
