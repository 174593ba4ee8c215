//! What fjall does not look at when it opens a database, although what it does then depends on it.
//!
//! - A table's manifest says which sorted runs are newer than which. fjall records its checksum in the file `current`, and never
//!   compares it: a flipped bit makes old rows win over new ones.
//! - Each file says at its end which sections it has, and each run to which files of values it refers. fjall makes room for as many
//!   as one says, and believes the latter when it gives files of values back.
//! - fjall checks a block when it reads it, and the checksum that a manifest records for each whole file never. Files are compared with
//!   that here only where a call has failed before, as it takes reading everything: see [`super::verify_marker`], and [`super::scrub`].
//! - fjall takes a table that has lost one small file for one that was never made, and removes it: see [`super::keyspace_list`].
//! - Without any journal fjall counts ingestions from 0 again, and new ones lose against old rows. Nothing is ever written to a
//!   journal here, but one is there from the creation of a database on.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry, File, TryLockError};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::file_trailer::{Contents, Fields};
use super::foreign_files::{self, entries};
use super::keyspace_list::lost_file;
use crate::fjall_engine::drop_keyspace::unmake_if_marked;
use crate::fjall_engine::{CURRENT_NAME, JOURNAL_SUFFIX, LOCK_NAME, RUNS_DIR, TABLES_DIR, VALUES_DIR};

/// What fjall's file `version` begins with, in the format that is known here. Others are for fjall to refuse.
const MARKER: [u8; 4] = [b'F', b'J', b'L', 3];
/// That of the format after it.
const NEXT_MARKER: [u8; 4] = [b'F', b'J', b'L', MARKER[3] + 1];
/// The file `current`: the manifest's number, its checksum and the kind of that.
const CURRENT_BYTES: usize = 8 + 16 + 1;
/// XXH3 with 128 bits, over the whole file.
const CHECKSUM_KIND: u8 = 0;

/// What is wrong with a file of which a byte has changed.
pub(in crate::fjall_engine) const OTHER_CHECKSUM: &str = "it does not have the checksum that is recorded for it";
const MISSING: &str = "it is missing";

const HASHED_AT_ONCE_BYTES: usize = 1024 * 1024;

/// Why a database is not to be opened.
#[derive(Debug)]
pub(in crate::fjall_engine) enum Obstacle {
    /// A file is not what was written.
    Wrong { file: PathBuf, what: &'static str },
    /// The disk refuses, and may not the next time.
    Refused(io::Error),
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        Self::Refused(error)
    }
}

/// Judges a failed read of a file that is needed: a sector that went bad stays bad, and what it held is as lost as if it had changed.
fn unread(file: &Path) -> impl Fn(io::Error) -> Obstacle + '_ {
    move |error| {
        if is_bad_sector(&error) { wrong(file, "it cannot be read") } else { Obstacle::Refused(error) }
    }
}

fn wrong(file: &Path, what: &'static str) -> Obstacle {
    Obstacle::Wrong { file: file.to_owned(), what }
}

/// Whether the disk could not do what it was asked to, whoever asks.
pub(in crate::fjall_engine) fn is_bad_sector(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EIO)
}

/// The file that is locked by who has a database open. For writing: NFS locks no other for one alone.
pub(in crate::fjall_engine) fn open_lock(dir: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(dir.join(LOCK_NAME))
}

/// Looks for damage that opening would pass over, in a database that is there and that no other process has; `as_a_whole`: in every byte
/// of it. Blocks.
///
/// # Errors
/// [`Obstacle`]
pub(in crate::fjall_engine) fn find_damage(dir: &Path, as_a_whole: bool) -> Result<(), Obstacle> {
    // Before the marker, which is made first: another process may be making both.
    let (has_tables, version) = (!entries(&dir.join(TABLES_DIR))?.is_empty(), dir.join("version"));
    let Some(marker) = read(&version)? else {
        // fjall would begin anew among them, and list each name twice.
        return if has_tables { Err(wrong(&version, MISSING)) } else { Ok(()) };
    };
    // fjall takes it for no marker at all. Releases are taken in turn, and a number beyond is more likely a bit that has flipped; its earlier ones fjall refuses.
    if marker.starts_with(&NEXT_MARKER) {
        return Err(io::Error::other(format!(
            "a newer version has written it: its format is {}, and {} is known",
            NEXT_MARKER[3], MARKER[3]
        ))
        .into());
    }
    if !marker.starts_with(&MARKER) {
        return Ok(());
    }
    // Held until everything was looked at: another process may be in the middle of a change.
    let lock = match open_lock(dir) {
        // Somebody has removed it as stale, and fjall would not open without it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => File::create(dir.join(LOCK_NAME))?,
        lock => lock?,
    };
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(()),
        Err(TryLockError::Error(error)) => return Err(error.into()),
    }
    if let Some(stray) = foreign_files::find(dir)? {
        return Err(io::Error::other(format!("{} is none of its files: move it away", stray.display())).into());
    }
    if !entries(dir)?.iter().any(|entry| entry.file_name().to_string_lossy().ends_with(JOURNAL_SUFFIX)) {
        return Err(wrong(&dir.join("0.jnl"), "there is no journal"));
    }
    let tables: Vec<_> = entries(&dir.join(TABLES_DIR))?.iter().map(DirEntry::path).collect();
    tables.iter().try_for_each(|table| check_table(table, as_a_whole))?;
    // Behind that: it may read fjall's list of tables, which is one of them.
    for table in &tables {
        if let Some(file) = lost_file(table)? {
            return Err(wrong(&file, MISSING));
        }
    }
    Ok(())
}

fn check_table(table: &Path, as_a_whole: bool) -> Result<(), Obstacle> {
    let file = table.join(CURRENT_NAME);
    unmake_if_marked(table, &file)?;
    // A table that was being made or dropped has none, and fjall removes what there is of it.
    let Some(current) = read(&file)? else { return Ok(()) };
    let parts: Result<[u8; CURRENT_BYTES], _> = current.try_into();
    let Ok(parts) = parts else { return Err(wrong(&file, "it has another length")) };
    let (number, rest) = parts.split_at(8);
    let (checksum, kind) = rest.split_at(16);
    if kind != [CHECKSUM_KIND] {
        return Err(wrong(&file, "its checksum is of an unknown kind"));
    }
    let number = u64::from_le_bytes(number.try_into().expect("it was split there"));
    let checksum = u128::from_le_bytes(checksum.try_into().expect("it was split there"));
    let file = table.join(format!("v{number}"));
    // One that is missing fjall misses itself.
    let Some(manifest) = read(&file)? else { return Ok(()) };
    if xxh3_128(&manifest) != checksum {
        return Err(wrong(&file, OTHER_CHECKSUM));
    }
    match Named::read(&file).map_err(unread(&file))? {
        Some(named) => check_files(table, &named, as_a_whole),
        // It is what was written: another format, for fjall to refuse.
        None => Ok(()),
    }
}

/// The files that a manifest names, by number, with the checksum of each. Others are left over from what was interrupted, and fjall removes
/// them.
struct Named {
    runs: BTreeMap<u64, u128>,
    values: BTreeMap<u64, u128>,
}

impl Named {
    fn read(manifest: &Path) -> io::Result<Option<Self>> {
        let manifest = File::open(manifest)?;
        let Some(contents) = Contents::read(&manifest)? else { return Ok(None) };
        let (runs, values) = (contents.section(&manifest, "tables")?, contents.section(&manifest, "blob_files")?);
        Ok(runs.zip(values).and_then(|(runs, values)| Some(Self { runs: named_runs(&runs)?, values: named_values(&values)? })))
    }
}

/// By level and run, each with its number, its checksum and the version from which it counts.
fn named_runs(section: &[u8]) -> Option<BTreeMap<u64, u128>> {
    let mut fields = Fields(section);
    let mut runs = BTreeMap::new();
    for _ in 0..fields.take::<1>()?[0] {
        for _ in 0..fields.take::<1>()?[0] {
            for _ in 0..u32::from_le_bytes(fields.take()?) {
                let (number, checksum) = named_file(&mut fields)?;
                runs.insert(number, checksum);
                fields.number()?;
            }
        }
    }
    Some(runs)
}

/// Each with its number and its checksum.
fn named_values(section: &[u8]) -> Option<BTreeMap<u64, u128>> {
    let mut fields = Fields(section);
    (0..u32::from_le_bytes(fields.take()?)).map(|_| named_file(&mut fields)).collect()
}

/// A file's number, and its checksum with the kind of that.
fn named_file(fields: &mut Fields<'_>) -> Option<(u64, u128)> {
    let number = fields.number()?;
    let [_kind] = fields.take()?;
    Some((number, u128::from_le_bytes(fields.take()?)))
}

fn check_files(table: &Path, named: &Named, as_a_whole: bool) -> Result<(), Obstacle> {
    let runs = named.runs.iter().map(|(number, checksum)| (RUNS_DIR, number, checksum));
    let values = named.values.iter().map(|(number, checksum)| (VALUES_DIR, number, checksum));
    for (dir, number, checksum) in runs.chain(values) {
        let path = table.join(dir).join(number.to_string());
        let whole = as_a_whole.then_some(*checksum);
        if let Some(what) = what_is_wrong(&path, named, whole).map_err(unread(&path))? {
            return Err(wrong(&path, what));
        }
    }
    Ok(())
}

/// Looks at one file; at every byte of it where there is a checksum to compare it with.
fn what_is_wrong(path: &Path, named: &Named, checksum: Option<u128>) -> io::Result<Option<&'static str>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(MISSING)),
        Err(error) => return Err(error),
    };
    let Some(contents) = Contents::read(&file)? else {
        return Ok(Some("its table of contents is not what was written"));
    };
    let references = contents.section(&file, "linked_blob_files")?;
    if references.is_some_and(|references| !refers_to(&references, &named.values)) {
        return Ok(Some("it refers to files of values that are not there"));
    }
    match checksum {
        Some(checksum) if checksum_of(file)? != checksum => Ok(Some(OTHER_CHECKSUM)),
        _ => Ok(None),
    }
}

fn checksum_of(mut file: File) -> io::Result<u128> {
    let (mut hasher, mut buffer) = (Xxh3Default::new(), vec![0; HASHED_AT_ONCE_BYTES]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.digest128()),
            read => hasher.update(&buffer[..read]),
        }
    }
}

/// Whether a run's references are as many as it says, and all to files of values that there are.
fn refers_to(references: &[u8], values: &BTreeMap<u64, u128>) -> bool {
    let mut fields = Fields(references);
    let count = fields.take().map(u32::from_le_bytes);
    // Each with the number of the file, and how much of it the run refers to.
    let files: Vec<_> = fields.0.chunks(4 * 8).map(|reference| Fields(reference).number()).collect();
    count.is_some_and(|count| count as usize == files.len())
        && files.iter().all(|file| file.is_some_and(|file| values.contains_key(&file)))
}

/// A whole file; none if it is missing.
fn read(path: &Path) -> Result<Option<Vec<u8>>, Obstacle> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(unread(path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::engine::{Engine, EngineError};
    use crate::fjall_engine::integrity::verify_marker::Suspicion;
    use crate::fjall_engine::{FjallEngine, FjallSettings};

    fn open(dir: &Path) -> Result<FjallEngine, EngineError> {
        FjallEngine::open(dir, FjallSettings::default())
    }

    /// The file that is wrong.
    fn found(dir: &Path, as_a_whole: bool) -> Option<PathBuf> {
        match find_damage(dir, as_a_whole) {
            Ok(()) => None,
            Err(Obstacle::Wrong { file, .. }) => Some(file),
            Err(Obstacle::Refused(error)) => panic!("{error}"),
        }
    }

    /// A database in which a row was replaced.
    fn replaced(dir: &Path) {
        let engine = open(dir).expect("opens");
        let table = engine.open("t").expect("opens");
        for value in ["old", "new"] {
            // One that is kept apart from its key, and one that is not.
            let large = Bytes::from(value.repeat(1_000));
            let rows = [(&b"key"[..], Bytes::from_static(value.as_bytes())), (b"large", large)];
            let rows = rows.map(|(key, value)| (Bytes::from_static(key), Some(value)));
            table.ingest(&mut rows.into_iter()).expect("ingests");
        }
    }

    /// Of each table the manifest that is in force, and the file that says so.
    fn manifests(dir: &Path) -> Vec<PathBuf> {
        let tables = fs::read_dir(dir.join(TABLES_DIR)).expect("lists").map(|table| table.expect("lists").path());
        let both = tables.flat_map(|table| {
            let current = table.join("current");
            let number = fs::read(&current).expect("reads")[0];
            [current, table.join(format!("v{number}"))]
        });
        both.collect()
    }

    #[test]
    fn a_flip_of_any_byte_of_a_manifest_is_damage_that_names_the_file() {
        let dir = tempfile::tempdir().expect("a directory");
        replaced(dir.path());
        let manifests = manifests(dir.path());
        assert_eq!(manifests.len(), 4, "two for the table, two for fjall's own: {manifests:?}");
        for file in manifests {
            let whole = fs::read(&file).expect("reads");
            for at in 0..whole.len() {
                let mut flipped = whole.clone();
                flipped[at] ^= 1 << (at % 8);
                fs::write(&file, flipped).expect("writes");
                let opened = open(dir.path());
                let Err(EngineError::Damaged { reason, .. }) = opened else {
                    panic!("{} at {at}: {:?}", file.display(), opened.err())
                };
                // What names another manifest is for fjall to find, which does not say where.
                if !file.ends_with("current") {
                    assert!(reason.contains(&file.display().to_string()), "{reason}");
                }
            }
            fs::write(&file, whole).expect("writes");
        }
        let table = open(dir.path()).expect("is as it was").open("t").expect("opens");
        assert_eq!(table.get(b"key").expect("reads"), Some(Bytes::from_static(b"new")));
    }

    #[test]
    fn a_flip_of_any_byte_of_a_list_of_sections_is_damage_that_names_the_file() {
        let dir = tempfile::tempdir().expect("a directory");
        replaced(dir.path());
        let tables = fs::read_dir(dir.path().join(TABLES_DIR)).expect("lists").map(|table| table.expect("lists").path());
        let dirs = tables.flat_map(|table| [table.join(RUNS_DIR), table.join(VALUES_DIR)]).filter(|dir| dir.exists());
        let files: Vec<_> =
            dirs.flat_map(|dir| fs::read_dir(dir).expect("lists")).map(|file| file.expect("lists").path()).collect();
        assert!(files.iter().any(|file| file.parent().is_some_and(|dir| dir.ends_with(VALUES_DIR))), "{files:?}");
        for path in files {
            let whole = fs::read(&path).expect("reads");
            let start = whole.windows(4).rposition(|window| window == b"TOC!").expect("it has a list");
            for at in start..whole.len() {
                let mut flipped = whole.clone();
                flipped[at] ^= 1 << (at % 8);
                fs::write(&path, flipped).expect("writes");
                assert_eq!(found(dir.path(), false).as_ref(), Some(&path), "byte {at}");
            }
            fs::write(&path, whole).expect("writes");
        }
        assert_eq!(found(dir.path(), false), None, "all is as it was");
    }

    #[test]
    fn after_a_call_that_failed_a_flip_of_any_byte_of_any_file_is_found_and_sound_files_open_as_before() {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("tables");
        replaced(&dir);
        let table = dir.join(TABLES_DIR).join("1");
        for path in [RUNS_DIR, VALUES_DIR].iter().flat_map(|files| fs::read_dir(table.join(files)).expect("lists")) {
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
        Suspicion::of(&dir).raise();
        let engine = open(&dir).expect("all is as it was");
        assert!(!Suspicion::of(&dir).is_raised(), "it was looked through once");
        let table = engine.open("t").expect("opens");
        assert_eq!(table.get(b"key").expect("reads"), Some(Bytes::from_static(b"new")));
    }

    /// Linux refuses to read the first page of any process's memory as a disk refuses a bad sector.
    #[cfg(target_os = "linux")]
    #[test]
    fn a_file_that_the_disk_does_not_give_back_is_damage_that_names_it() {
        let parent = tempfile::tempdir().expect("a directory");
        let dir = parent.path().join("tables");
        replaced(&dir);
        for file in manifests(&dir) {
            let whole = fs::read(&file).expect("reads");
            fs::remove_file(&file).expect("removes");
            std::os::unix::fs::symlink("/proc/self/mem", &file).expect("links");
            let opened = open(&dir);
            let Err(EngineError::Damaged { reason, .. }) = opened else { panic!("{}: {:?}", file.display(), opened.err()) };
            assert!(reason.contains(&format!("{}: it cannot be read", file.display())), "{reason}");
            fs::remove_file(&file).expect("removes");
            fs::write(&file, whole).expect("writes");
        }
        open(&dir).expect("is as it was");
    }

    #[test]
    fn a_database_without_its_journal_is_damaged() {
        let dir = tempfile::tempdir().expect("a directory");
        replaced(dir.path());
        let journals: Vec<_> = fs::read_dir(dir.path()).expect("lists").map(|file| file.expect("lists").path()).collect();
        for journal in journals.iter().filter(|file| file.extension().is_some_and(|extension| extension == "jnl")) {
            fs::remove_file(journal).expect("removes");
        }
        let opened = open(dir.path());
        assert!(matches!(&opened, Err(EngineError::Damaged { reason, .. }) if reason.contains("jnl")), "{:?}", opened.err());
    }

    #[test]
    fn what_another_process_holds_is_not_looked_at() {
        let dir = tempfile::tempdir().expect("a directory");
        let _holder = open(dir.path()).expect("opens");
        fs::remove_file(dir.path().join("0.jnl")).expect("removes");
        assert!(matches!(open(dir.path()), Err(EngineError::Unopenable { .. })), "it is the holder's to find");
    }
}
