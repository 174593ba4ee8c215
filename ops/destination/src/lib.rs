//! A file that a command writes: start at [`Destination`].
//!
//! Invariant: the file appears under its name when it is whole. A command that fails, or is stopped, leaves the one before it as it was;
//! but for a mount point, which is written over at the end.

use std::fs::{File, Metadata, Permissions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
use rustix::io::Errno;
use rustix::process::geteuid;
use tempfile::NamedTempFile;

/// Of a new file: what any has, as far as the process's mask lets it.
const PERMISSIONS: u32 = 0o666;
/// The part of those that is the owner's.
const OWNER: u32 = 0o600;
/// And that of those who are not in its group.
const OTHERS: u32 = 0o006;
/// Of a folder in which only owners replace files, as `/tmp` is (`rename(2)`).
const STICKY: u32 = 0o1000;
/// The user who does so all the same.
const ROOT: u32 = 0;
/// The extended attribute in which Linux keeps a file's access control list (`acl(5)`).
const ACCESS_LIST: &str = "system.posix_acl_access";
/// Of any such attribute.
const ACCESS_LIST_BYTES_MAX: usize = 64 * 1024;
/// What is said of a file that has none.
#[cfg(target_os = "linux")]
const NO_ATTRIBUTE: Errno = Errno::NODATA;
#[cfg(not(target_os = "linux"))]
const NO_ATTRIBUTE: Errno = Errno::NOATTR;
/// As many as Linux follows.
const LINKS_MAX: usize = 40;

/// Where a command writes to.
#[derive(Debug)]
pub struct Destination {
    /// Its name, where links to it end.
    path: PathBuf,
    out: Out,
}

#[derive(Debug)]
enum Out {
    /// Beside its place, until it is whole.
    Beside(NamedTempFile),
    /// A device, a pipe, or what the shell has opened for us and may append to: nothing can be put in its place.
    Direct(File),
}

impl Destination {
    /// Makes sure that the file can be written, and leaves the one that is there alone. None for standard output, by `-` or by a name such as
    /// `/dev/stdout`: what that leads to is the shell's, which may append to it.
    ///
    /// # Errors
    /// That it cannot be written.
    pub fn unless_standard_output(path: &Path) -> anyhow::Result<Option<Self>> {
        let own = io::stdout().as_fd().try_clone_to_owned().and_then(|own| File::from(own).metadata());
        let is_own = |found: Metadata| own.is_ok_and(|own| (own.dev(), own.ino()) == (found.dev(), found.ino()));
        if path == Path::new("-") || std::fs::metadata(path).is_ok_and(is_own) { Ok(None) } else { Self::open(path).map(Some) }
    }

    fn open(path: &Path) -> anyhow::Result<Self> {
        Self::beside_or_direct(path).with_context(|| format!("create {}", path.display()))
    }

    fn beside_or_direct(path: &Path) -> io::Result<Self> {
        if [&b"/"[..], b"/."].iter().any(|end| path.as_os_str().as_encoded_bytes().ends_with(end)) {
            return Err(io::Error::other("that is the name of a folder"));
        }
        let found = match std::fs::metadata(path) {
            // A link that the system would not follow, as a stranger's in `/tmp`, is not followed by hand either.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Err(error),
            found => found.ok(),
        };
        let (dir, path) = end_of_links(path)?;
        if holds_descriptors(&dir) || found.as_ref().is_some_and(|found| !found.is_file()) {
            let file = File::options().append(true).open(&path)?;
            return Ok(Self { path, out: Out::Direct(file) });
        }
        let mode = if found.is_some() { OWNER } else { PERMISSIONS };
        let beside = tempfile::Builder::new().prefix(".cairn-").permissions(Permissions::from_mode(mode)).tempfile_in(&dir);
        // The file itself may be writable, as one that is handed into a container is.
        let beside = beside.map_err(|error| {
            io::Error::other(format!("it is made beside its place, in a folder that must be writable: {error}"))
        })?;
        if let Some(found) = &found {
            check_replaceable(geteuid().as_raw(), &dir, &path, found)?;
            let_the_same_ones_read(beside.as_file(), &path, found);
        }
        Ok(Self { path, out: Out::Beside(beside) })
    }

    /// Whether it takes the place of what is there. Else it is appended to that, as to a pipe.
    #[must_use]
    pub fn replaces(&self) -> bool {
        matches!(self.out, Out::Beside(_))
    }

    fn file(&mut self) -> &mut File {
        match &mut self.out {
            Out::Beside(beside) => beside.as_file_mut(),
            Out::Direct(file) => file,
        }
    }

    /// Syncs it, and gives it its name.
    ///
    /// # Errors
    /// What the system says.
    pub fn finish(self) -> anyhow::Result<()> {
        let finished = match self.out {
            Out::Beside(beside) => put_in_place(beside, &self.path),
            Out::Direct(file) if file.metadata().is_ok_and(|found| found.is_file()) => file.sync_all(),
            // Most others cannot be synced.
            Out::Direct(_) => Ok(()),
        };
        finished.with_context(|| format!("write {}", self.path.display()))
    }
}

/// That a folder can be written does not tell whether a file in it is ours to replace: that would show when all the work is done. One that is
/// protected from writing is left alone, as the shell leaves it.
fn check_replaceable(user: u32, dir: &Path, path: &Path, found: &Metadata) -> io::Result<()> {
    let written = File::options().append(true).open(path);
    written.map_err(|error| io::Error::other(format!("the file that is there may not be written: {error}")))?;
    let folder = std::fs::metadata(dir)?;
    if folder.mode() & STICKY != 0 && ![ROOT, folder.uid(), found.uid()].contains(&user) {
        return Err(io::Error::other("the file that is there is another user's, in a folder that lets nobody else replace it"));
    }
    Ok(())
}

/// Gives a file the group and the permissions of the one that it replaces. Another group gets no more than anybody; without permissions of our
/// choice it stays its owner's alone.
fn let_the_same_ones_read(file: &File, path: &Path, replaced: &Metadata) {
    let is_same_group = fchown(file, None, Some(replaced.gid())).is_ok();
    let mut list = vec![0; ACCESS_LIST_BYTES_MAX];
    match getxattr(path, ACCESS_LIST, &mut list[..]) {
        // The group's part of the mode is then what those in the list get at most, and not what the group may.
        Ok(bytes) if is_same_group => fsetxattr(file, ACCESS_LIST, &list[..bytes], XattrFlags::empty()).unwrap_or_default(),
        Err(NO_ATTRIBUTE | Errno::NOTSUP) => {
            // The folder may have given it one.
            let _ = fremovexattr(file, ACCESS_LIST);
            let mode = replaced.mode() & PERMISSIONS;
            let allowed = if is_same_group { PERMISSIONS } else { OWNER | (mode & OTHERS) << 3 | OTHERS };
            drop(file.set_permissions(Permissions::from_mode(mode & allowed)));
        }
        Ok(_) | Err(_) => {}
    }
}

/// A mount point, as a file that is handed into a container is, cannot be replaced: it is written over.
fn put_in_place(beside: NamedTempFile, path: &Path) -> io::Result<()> {
    beside.as_file().sync_all()?;
    match beside.persist(path) {
        Ok(_) => sync_name(path),
        Err(refused) if refused.error.kind() == io::ErrorKind::ResourceBusy => {
            let written = File::create(path).and_then(|mut there| {
                io::copy(&mut refused.file.reopen()?, &mut there)?;
                there.sync_all()
            });
            // What was there is gone by now.
            written.or_else(|error| {
                Err(io::Error::other(format!("{error}; the whole file is {}", refused.file.keep()?.1.display())))
            })
        }
        Err(refused) => Err(refused.error),
    }
}

/// Else a power cut may bring back the file that had the name before. Not every folder can be read by who writes to it, or be synced.
fn sync_name(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    match File::open(path.parent().unwrap_or(path)).and_then(|folder| folder.sync_all()) {
        Err(error) if matches!(error.kind(), PermissionDenied | InvalidInput | Unsupported) => Ok(()),
        synced => synced,
    }
}

/// The directory and the name at which links end, whether there is a file yet or not. The name of a descriptor is such an end.
fn end_of_links(path: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let mut path = std::path::absolute(path)?;
    for _ in 0..=LINKS_MAX {
        let dir = std::fs::canonicalize(path.parent().unwrap_or(&path))?;
        match std::fs::read_link(&path) {
            Ok(target) if !holds_descriptors(&dir) => path = dir.join(target),
            _ => return Ok((dir, path)),
        }
    }
    Err(io::Error::other("its links have no end"))
}

fn holds_descriptors(dir: &Path) -> bool {
    dir == Path::new("/dev/fd") || dir.starts_with("/proc") && dir.ends_with("fd")
}

impl Write for Destination {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Who closes standard output has what it wanted. Who names a pipe wants all to arrive, and no shell tells how its reader ended.
        self.file().write(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => io::Error::other("its reader has gone before the end"),
            _ => error,
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file().flush()
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn what_takes_the_place_of_a_file_is_as_private_and_is_found_through_the_same_link() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        std::fs::write(&file, "before").expect("the directory is ours");
        std::fs::set_permissions(&file, Permissions::from_mode(0o600)).expect("the file is ours");
        std::os::unix::fs::symlink(&file, &link).expect("the directory is ours");
        let mut to = Destination::open(&link).expect("it can be written");
        to.write_all(b"after").expect("there is room");
        assert_eq!(std::fs::read(&file).expect("it is there"), b"before");
        to.finish().expect("it can be renamed");
        assert_eq!(std::fs::read(&file).expect("it is there"), b"after");
        assert_eq!(std::fs::metadata(&file).expect("it is there").permissions().mode() & 0o777, 0o600);
        assert!(std::fs::symlink_metadata(&link).expect("it is there").is_symlink());
    }

    #[test]
    fn it_is_read_by_the_same_group() {
        let file = NamedTempFile::new().expect("a temporary file");
        file.as_file().set_permissions(Permissions::from_mode(0o640)).expect("the file is ours");
        // Only root may give it just any.
        drop(std::os::unix::fs::chown(file.path(), None, Some(4_242)));
        let readers = || std::fs::metadata(file.path()).map(|found| (found.gid(), found.mode())).expect("it is there");
        let before = readers();
        write_whole(file.path(), b"after");
        assert_eq!(readers(), before);
    }

    fn write_whole(path: &Path, bytes: &[u8]) {
        let mut to = Destination::open(path).expect("it can be written");
        to.write_all(bytes).expect("there is room");
        to.finish().expect("it is whole");
    }

    #[test]
    fn a_link_to_what_is_not_there_yet_stays_and_a_descriptor_is_appended_to() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        std::os::unix::fs::symlink("file", &link).expect("the directory is ours");
        write_whole(&link, b"first");
        let opened = File::options().append(true).open(&file).expect("it is where the link leads");
        write_whole(Path::new(&format!("/dev/fd/{}", opened.as_raw_fd())), b", second");
        assert_eq!(std::fs::read(&link).expect("it is there"), b"first, second");
    }

    #[test]
    fn the_name_of_a_folder_that_is_not_there_is_refused_before_anything_is_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        assert!(["missing/", "missing/."].iter().all(|name| Destination::open(&dir.path().join(name)).is_err()));
    }

    #[test]
    fn a_file_that_may_not_be_written_is_refused_before_anything_is_written() {
        let protected = NamedTempFile::new().expect("a temporary file");
        protected.as_file().set_permissions(Permissions::from_mode(0o400)).expect("the file is ours");
        // Root writes the first all the same, and on Linux not the second.
        for path in [protected.path().to_owned(), std::env::current_exe().expect("this program")] {
            let is_writable = File::options().append(true).open(&path).is_ok();
            assert_eq!(Destination::open(&path).is_ok(), is_writable, "{}", path.display());
        }
    }

    #[test]
    fn a_sticky_folder_keeps_a_file_from_all_but_the_owners_and_root() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = NamedTempFile::new_in(dir.path()).expect("the directory is ours");
        // Only root may give it away.
        drop(std::os::unix::fs::chown(file.path(), Some(4_242), None));
        let found = file.as_file().metadata().expect("it is there");
        let kept_from = |mode| {
            std::fs::set_permissions(dir.path(), Permissions::from_mode(mode)).expect("the directory is ours");
            let folder = std::fs::metadata(dir.path()).expect("it is there");
            [ROOT, folder.uid(), found.uid(), found.uid() + 1]
                .map(|user| check_replaceable(user, dir.path(), file.path(), &found).is_err())
        };
        assert_eq!((kept_from(0o777), kept_from(0o777 | STICKY)), ([false; 4], [false, false, false, true]));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_folder_that_cannot_be_written_is_named_as_the_reason() {
        let error = Destination::open(Path::new("/proc/version")).expect_err("not even root makes a file there");
        assert!(format!("{error:#}").contains("a folder that must be writable"), "{error:#}");
    }
}
