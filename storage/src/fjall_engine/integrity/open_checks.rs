//! Startup integrity checks: validates what fjall relies on but does not verify when it opens a database.
//!
//! - A keyspace's manifest orders its sorted runs by age. fjall records the manifest's checksum in `current` but never verifies
//!   it, so a bit flip can make old rows shadow new ones.
//! - Each file's trailer lists its sections, and each SST lists the blob files that it references. fjall allocates for the
//!   declared counts, and trusts the references when it deletes blob files.
//! - fjall verifies a block when it reads it, but never the whole-file checksums in the manifest. That takes reading everything,
//!   so it is done here only after an engine error. See [`super::verify_marker`] and [`super::scrub`].
//! - fjall treats a keyspace that has lost one small file as never created, and deletes it. See [`super::keyspace_list`].
//! - Without a journal file, fjall restarts its sequence numbers at 0, and old rows shadow new ones. Cairn never writes to the
//!   journal, but the file exists from the database's creation on.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry, File, TryLockError};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::file_trailer::{Contents, Fields};
use super::foreign_files::{self, entries};
use super::keyspace_list::lost_file;
use crate::fjall_engine::drop_keyspace::invalidate_if_marked;
use crate::fjall_engine::{BLOBS_DIR, CURRENT_NAME, JOURNAL_SUFFIX, KEYSPACES_DIR, LOCK_NAME, SSTS_DIR};

/// The start of fjall's `version` file in the supported format. Other formats are left for fjall to reject.
const MARKER: [u8; 4] = [b'F', b'J', b'L', 3];
/// The same for the next format version.
const NEXT_MARKER: [u8; 4] = [b'F', b'J', b'L', MARKER[3] + 1];
/// Size of the `current` file: the manifest's number, its checksum and the checksum type.
const CURRENT_BYTES: usize = 8 + 16 + 1;
/// XXH3-128 over the whole file.
const CHECKSUM_KIND: u8 = 0;

/// The reason reported for a file whose contents have changed.
pub(in crate::fjall_engine) const CHECKSUM_MISMATCH: &str = "checksum mismatch";
pub(super) const MISSING: &str = "file is missing";

const HASH_BUFFER_BYTES: usize = 1024 * 1024;

/// Why a database must not be opened.
#[derive(Debug)]
pub(in crate::fjall_engine) enum OpenCheckError {
    /// A file is corrupt.
    Corrupt { file: PathBuf, what: &'static str },
    /// An I/O error, which may be transient.
    Io(io::Error),
}

impl From<io::Error> for OpenCheckError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Classifies a failed read of a required file. A bad sector is permanent, so it counts as corruption.
fn read_error(file: &Path) -> impl Fn(io::Error) -> OpenCheckError + '_ {
    move |error| {
        if is_bad_sector(&error) { corrupt(file, "file cannot be read") } else { OpenCheckError::Io(error) }
    }
}

fn corrupt(file: &Path, what: &'static str) -> OpenCheckError {
    OpenCheckError::Corrupt { file: file.to_owned(), what }
}

/// Whether the error comes from the device itself (`EIO`).
pub(in crate::fjall_engine) fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EIO)
}

/// Opens the database's lock file. It is opened for writing because NFS requires that for an exclusive lock.
pub(in crate::fjall_engine) fn open_lock(dir: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(dir.join(LOCK_NAME))
}

/// Checks for corruption that fjall's open would miss. Skips a database that does not exist or that another process has open.
/// With `verify_all`, also verifies every file's checksum. Blocks.
///
/// # Errors
/// [`OpenCheckError`] if a file is corrupt or I/O fails.
pub(in crate::fjall_engine) fn find_corruption(dir: &Path, verify_all: bool) -> Result<(), OpenCheckError> {
    // List the keyspaces before reading `version`, which is created first. Another process may be creating both.
    let (has_keyspaces, version) = (!entries(&dir.join(KEYSPACES_DIR))?.is_empty(), dir.join("version"));
    let Some(marker) = read(&version)? else {
        // fjall would create a new database among the existing keyspaces, and list each name twice.
        return if has_keyspaces { Err(corrupt(&version, MISSING)) } else { Ok(()) };
    };
    // fjall does not recognize a newer version marker at all. Releases cannot be skipped, so a version beyond the next one is
    // more likely a bit flip. fjall rejects older versions itself.
    if marker.starts_with(&NEXT_MARKER) {
        return Err(io::Error::other(format!(
            "it was written by a newer version: its format is {}, but this version supports format {}",
            NEXT_MARKER[3], MARKER[3]
        ))
        .into());
    }
    if !marker.starts_with(&MARKER) {
        return Ok(());
    }
    // Hold the lock during all checks, so that no other process changes the files.
    let lock = match open_lock(dir) {
        // The lock file was probably deleted as stale. fjall does not open without it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => File::create(dir.join(LOCK_NAME))?,
        lock => lock?,
    };
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(()),
        Err(TryLockError::Error(error)) => return Err(error.into()),
    }
    if let Some(foreign) = foreign_files::find(dir)? {
        return Err(
            io::Error::other(format!("unexpected file {}: move it out of the database directory", foreign.display())).into()
        );
    }
    if !entries(dir)?.iter().any(|entry| entry.file_name().to_string_lossy().ends_with(JOURNAL_SUFFIX)) {
        return Err(corrupt(&dir.join("0.jnl"), "fjall's journal file is missing"));
    }
    let keyspaces: Vec<_> = entries(&dir.join(KEYSPACES_DIR))?.iter().map(DirEntry::path).collect();
    keyspaces.iter().try_for_each(|keyspace| check_keyspace(keyspace, verify_all))?;
    // This comes second because it may read fjall's keyspace list, which the checks above validate.
    for keyspace in &keyspaces {
        if let Some(file) = lost_file(keyspace)? {
            return Err(corrupt(&file, MISSING));
        }
    }
    Ok(())
}

fn check_keyspace(keyspace: &Path, verify_all: bool) -> Result<(), OpenCheckError> {
    let file = keyspace.join(CURRENT_NAME);
    invalidate_if_marked(keyspace, &file)?;
    // An interrupted creation or drop leaves no `current` file, and fjall deletes the remains.
    let Some(current) = read(&file)? else { return Ok(()) };
    let parts: Result<[u8; CURRENT_BYTES], _> = current.try_into();
    let Ok(parts) = parts else { return Err(corrupt(&file, "unexpected file length")) };
    let (number, rest) = parts.split_at(8);
    let (checksum, kind) = rest.split_at(16);
    if kind != [CHECKSUM_KIND] {
        return Err(corrupt(&file, "unknown checksum type"));
    }
    let number = u64::from_le_bytes(number.try_into().expect("split at 8 bytes"));
    let checksum = u128::from_le_bytes(checksum.try_into().expect("split at 16 bytes"));
    let file = keyspace.join(format!("v{number}"));
    // fjall reports a missing manifest itself.
    let Some(manifest) = read(&file)? else { return Ok(()) };
    if xxh3_128(&manifest) != checksum {
        return Err(corrupt(&file, CHECKSUM_MISMATCH));
    }
    match ManifestFiles::read(&file).map_err(read_error(&file))? {
        Some(listed) => check_files(keyspace, &listed, verify_all),
        // The checksum matches, so this is another format. fjall will reject it.
        None => Ok(()),
    }
}

/// The files that a manifest lists: checksums by file id. Unlisted files are left over from interrupted operations, and fjall
/// deletes them.
struct ManifestFiles {
    ssts: BTreeMap<u64, u128>,
    blobs: BTreeMap<u64, u128>,
}

impl ManifestFiles {
    fn read(manifest: &Path) -> io::Result<Option<Self>> {
        let manifest = File::open(manifest)?;
        let Some(contents) = Contents::read(&manifest)? else { return Ok(None) };
        let (ssts, blobs) = (contents.section(&manifest, "tables")?, contents.section(&manifest, "blob_files")?);
        Ok(ssts.zip(blobs).and_then(|(ssts, blobs)| Some(Self { ssts: parse_ssts(&ssts)?, blobs: parse_blob_files(&blobs)? })))
    }
}

/// Parses the SST section: levels of runs of SSTs, each with its id, checksum and sequence number.
fn parse_ssts(section: &[u8]) -> Option<BTreeMap<u64, u128>> {
    let mut fields = Fields(section);
    let mut ssts = BTreeMap::new();
    for _ in 0..fields.take::<1>()?[0] {
        for _ in 0..fields.take::<1>()?[0] {
            for _ in 0..u32::from_le_bytes(fields.take()?) {
                let (number, checksum) = parse_file(&mut fields)?;
                ssts.insert(number, checksum);
                fields.number()?;
            }
        }
    }
    Some(ssts)
}

/// Parses the blob file section.
fn parse_blob_files(section: &[u8]) -> Option<BTreeMap<u64, u128>> {
    let mut fields = Fields(section);
    (0..u32::from_le_bytes(fields.take()?)).map(|_| parse_file(&mut fields)).collect()
}

/// Parses a file's id, checksum type and checksum.
fn parse_file(fields: &mut Fields<'_>) -> Option<(u64, u128)> {
    let number = fields.number()?;
    let [_kind] = fields.take()?;
    Some((number, u128::from_le_bytes(fields.take()?)))
}

fn check_files(keyspace: &Path, listed: &ManifestFiles, verify_all: bool) -> Result<(), OpenCheckError> {
    let ssts = listed.ssts.iter().map(|(number, checksum)| (SSTS_DIR, number, checksum));
    let blobs = listed.blobs.iter().map(|(number, checksum)| (BLOBS_DIR, number, checksum));
    for (dir, number, checksum) in ssts.chain(blobs) {
        let path = keyspace.join(dir).join(number.to_string());
        let whole = verify_all.then_some(*checksum);
        if let Some(what) = check_file(&path, listed, whole).map_err(read_error(&path))? {
            return Err(corrupt(&path, what));
        }
    }
    Ok(())
}

/// Checks one file and returns the problem, if any. Reads the whole file if `checksum` is given.
fn check_file(path: &Path, listed: &ManifestFiles, checksum: Option<u128>) -> io::Result<Option<&'static str>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(MISSING)),
        Err(error) => return Err(error),
    };
    let Some(contents) = Contents::read(&file)? else {
        return Ok(Some("corrupt table of contents"));
    };
    let references = contents.section(&file, "linked_blob_files")?;
    if references.is_some_and(|references| !refers_to(&references, &listed.blobs)) {
        return Ok(Some("references missing blob files"));
    }
    match checksum {
        Some(checksum) if checksum_of(file)? != checksum => Ok(Some(CHECKSUM_MISMATCH)),
        _ => Ok(None),
    }
}

fn checksum_of(mut file: File) -> io::Result<u128> {
    let (mut hasher, mut buffer) = (Xxh3Default::new(), vec![0; HASH_BUFFER_BYTES]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest128()),
            read => hasher.update(&buffer[..read]),
        }
    }
}

/// Whether an SST has the declared number of blob references, and all of them point to existing blob files.
fn refers_to(references: &[u8], blobs: &BTreeMap<u64, u128>) -> bool {
    let mut fields = Fields(references);
    let count = fields.take().map(u32::from_le_bytes);
    // Each reference is a file id followed by the amounts referenced.
    let files: Vec<_> = fields.0.chunks(4 * 8).map(|reference| Fields(reference).number()).collect();
    count.is_some_and(|count| count as usize == files.len())
        && files.iter().all(|file| file.is_some_and(|file| blobs.contains_key(&file)))
}

/// Reads a whole file. Returns `None` if it is missing.
fn read(path: &Path) -> Result<Option<Vec<u8>>, OpenCheckError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(read_error(path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::{Engine, EngineError};
    use crate::fjall_engine::integrity::verify_marker::VerifyMarker;
    use crate::fjall_engine::{FjallEngine, FjallSettings};

    fn open(dir: &Path) -> Result<FjallEngine, EngineError> {
        FjallEngine::open(dir, FjallSettings::default())
    }

    /// Returns the corrupt file, if any.
    fn found(dir: &Path, verify_all: bool) -> Option<PathBuf> {
        match find_corruption(dir, verify_all) {
            Ok(()) => None,
            Err(OpenCheckError::Corrupt { file, .. }) => Some(file),
            Err(OpenCheckError::Io(error)) => panic!("{error}"),
        }
    }

    /// Creates a database in which rows were overwritten.
    fn replaced(dir: &Path) {
        let engine = open(dir).expect("opens");
        let keyspace = engine.open("t").expect("opens");
        for value in ["old", "new"] {
            // One blob value and one inline value.
            let large = Bytes::from(value.repeat(1_000));
            let rows = [(&b"key"[..], Bytes::from_static(value.as_bytes())), (b"large", large)];
            let rows = rows.map(|(key, value)| (Bytes::from_static(key), Some(value)));
            keyspace.ingest(&mut rows.into_iter()).expect("ingests");
        }
    }

    /// Each keyspace's `current` file and the manifest that it points to.
    fn manifests(dir: &Path) -> Vec<PathBuf> {
        let keyspaces = fs::read_dir(dir.join(KEYSPACES_DIR)).expect("lists").map(|keyspace| keyspace.expect("lists").path());
        let both = keyspaces.flat_map(|keyspace| {
            let current = keyspace.join("current");
            let number = fs::read(&current).expect("reads")[0];
            [current, keyspace.join(format!("v{number}"))]
        });
        both.collect()
    }

    #[test]
    fn any_bit_flip_in_manifest_is_reported_with_file_name() {
        let dir = tempfile::tempdir().expect("a directory");
        replaced(dir.path());
        let manifests = manifests(dir.path());
        assert_eq!(manifests.len(), 4, "two files for our keyspace and two for fjall's list: {manifests:?}");
        for file in manifests {
            let whole = fs::read(&file).expect("reads");
            for at in 0..whole.len() {
                let mut flipped = whole.clone();
                flipped[at] ^= 1 << (at % 8);
                fs::write(&file, flipped).expect("writes");
                let opened = open(dir.path());
                let Err(EngineError::Corrupt { reason, .. }) = opened else {
                    panic!("{} at {at}: {:?}", file.display(), opened.err())
                };
                // If `current` points to another manifest, fjall detects that and reports no path.
                if !file.ends_with("current") {
                    assert!(reason.contains(&file.display().to_string()), "{reason}");
                }
            }
            fs::write(&file, whole).expect("writes");
        }
        let keyspace = open(dir.path()).expect("the files are restored").open("t").expect("opens");
        assert_eq!(keyspace.get(b"key").expect("reads"), Some(Bytes::from_static(b"new")));
    }

    #[test]
    fn any_bit_flip_in_table_of_contents_is_reported_with_file_name() {
        let dir = tempfile::tempdir().expect("a directory");
        replaced(dir.path());
        let keyspaces =
            fs::read_dir(dir.path().join(KEYSPACES_DIR)).expect("lists").map(|keyspace| keyspace.expect("lists").path());
        let dirs = keyspaces.flat_map(|keyspace| [keyspace.join(SSTS_DIR), keyspace.join(BLOBS_DIR)]).filter(|dir| dir.exists());
        let files: Vec<_> =
            dirs.flat_map(|dir| fs::read_dir(dir).expect("lists")).map(|file| file.expect("lists").path()).collect();
        assert!(files.iter().any(|file| file.parent().is_some_and(|dir| dir.ends_with(BLOBS_DIR))), "{files:?}");
        for path in files {
            let whole = fs::read(&path).expect("reads");
            let start = whole.windows(4).rposition(|window| window == b"TOC!").expect("the file has a table of contents");
            for at in start..whole.len() {
                let mut flipped = whole.clone();
                flipped[at] ^= 1 << (at % 8);
                fs::write(&path, flipped).expect("writes");
                assert_eq!(found(dir.path(), false).as_ref(), Some(&path), "byte {at}");
            }
            fs::write(&path, whole).expect("writes");
        }
        assert_eq!(found(dir.path(), false), None, "the files are restored");
    }

    #[test]
    fn full_verification_finds_any_bit_flip_and_accepts_intact_files() {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("tables");
        replaced(&dir);
        let keyspace = dir.join(KEYSPACES_DIR).join("1");
        for path in [SSTS_DIR, BLOBS_DIR].iter().flat_map(|files| fs::read_dir(keyspace.join(files)).expect("lists")) {
            let path = path.expect("lists").path();
            let whole = fs::read(&path).expect("reads");
            for at in (0..whole.len()).step_by(7) {
                let mut flipped = whole.clone();
                flipped[at] ^= 1 << (at % 8);
                fs::write(&path, flipped).expect("writes");
                assert_eq!(found(&dir, true).as_ref(), Some(&path), "byte {at}");
            }
            fs::write(&path, whole).expect("writes");
        }
        VerifyMarker::of(&dir).set();
        let engine = open(&dir).expect("the files are restored");
        assert!(!VerifyMarker::of(&dir).is_set(), "verification clears the marker");
        let keyspace = engine.open("t").expect("opens");
        assert_eq!(keyspace.get(b"key").expect("reads"), Some(Bytes::from_static(b"new")));
    }

    /// On Linux, reading the first page of a process's memory fails with `EIO`, like a bad sector.
    #[cfg(target_os = "linux")]
    #[test]
    fn unreadable_file_is_reported_as_corrupt() {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("tables");
        replaced(&dir);
        for file in manifests(&dir) {
            let whole = fs::read(&file).expect("reads");
            fs::remove_file(&file).expect("removes");
            std::os::unix::fs::symlink("/proc/self/mem", &file).expect("links");
            let opened = open(&dir);
            let Err(EngineError::Corrupt { reason, .. }) = opened else { panic!("{}: {:?}", file.display(), opened.err()) };
            assert!(reason.contains(&format!("{}: file cannot be read", file.display())), "{reason}");
            fs::remove_file(&file).expect("removes");
            fs::write(&file, whole).expect("writes");
        }
        open(&dir).expect("the files are restored");
    }

    #[test]
    fn missing_journal_is_corruption() {
        let dir = tempfile::tempdir().expect("a directory");
        replaced(dir.path());
        let journals: Vec<_> = fs::read_dir(dir.path()).expect("lists").map(|file| file.expect("lists").path()).collect();
        for journal in journals.iter().filter(|file| file.extension().is_some_and(|extension| extension == "jnl")) {
            fs::remove_file(journal).expect("removes");
        }
        let opened = open(dir.path());
        assert!(matches!(&opened, Err(EngineError::Corrupt { reason, .. }) if reason.contains("jnl")), "{:?}", opened.err());
    }

    #[test]
    fn database_locked_by_another_process_is_not_checked() {
        let dir = tempfile::tempdir().expect("a directory");
        let _holder = open(dir.path()).expect("opens");
        fs::remove_file(dir.path().join("0.jnl")).expect("removes");
        assert!(
            matches!(open(dir.path()), Err(EngineError::Unopenable { .. })),
            "the lock error is reported, not the corruption"
        );
    }
}
