//! An archive in a directory.
//!
//! `object_store`'s own directory store does the reads and deletions. It cannot do the rest: it creates files by the umask,
//! recreates a directory that has vanished, and fails a listing at a name that it cannot represent.
//!
//! Invariants:
//! - Files and new directories are accessible only to their owner, because an archive holds all of a cluster's data.
//! - Nothing but the header is written where there is no archive, such as the mount point of a volume that is gone.
//! - Only regular files with Cairn's names are opened.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::local::LocalFileSystem;
use object_store::path::Path as Location;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMode, PutMultipartOptions,
    PutOptions, PutPayload, PutResult, Result,
};

use crate::error::Error;
use crate::format::{BASES, INCREMENTS, Name};
use crate::objects::PAGE;

/// A file is written as `<name>#<random>.partial`, and then renamed.
const PARTIAL: &str = ".partial";

#[derive(Debug)]
pub(super) struct Directory {
    root: PathBuf,
    files: LocalFileSystem,
}

impl Directory {
    /// For a writer, also creates the directory or tidies the archive in it.
    pub(super) fn open(path: &Path, is_writer: bool) -> Result<Self, Error> {
        let unusable = |error: &dyn std::fmt::Display| Error::InvalidTarget(format!("cannot use the directory: {error}"));
        match path.metadata() {
            Ok(found) if found.is_dir() => {}
            Ok(_) => return Err(unusable(&"it is a file")),
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(unusable(&error)),
            Err(_) if is_writer => create_root(path).map_err(|error| unusable(&error))?,
            Err(_) => return Err(Error::NoArchive),
        }
        let root = path.canonicalize().map_err(|error| unusable(&error))?;
        if is_writer && root.join(Name::Header.to_string()).is_file() {
            clean_up(&root);
        }
        Ok(Self { files: LocalFileSystem::new_with_prefix(&root).map_err(|error| unusable(&error))?, root })
    }
}

impl std::fmt::Display for Directory {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.root.display().fmt(out)
    }
}

/// Creates a directory and its parents durably.
fn create_root(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let missing = path.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    DirBuilder::new().mode(0o700).recursive(true).create(&path)?;
    path.ancestors().take(missing + 1).try_for_each(sync)
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Removes the partial files of killed writers, and closes what version 0.2 left open to other users. A running writer repeats a
/// write whose file is removed. Failures are ignored, because some file systems have no permissions.
fn clean_up(root: &Path) {
    for (name, mode) in [(Name::Header.to_string().as_str(), 0o600), (BASES, 0o700), (INCREMENTS, 0o700)] {
        drop(fs::set_permissions(root.join(name), Permissions::from_mode(mode)));
    }
    for folder in ["", BASES, INCREMENTS] {
        for file in file_names(&root.join(folder)).unwrap_or_default() {
            let Some((name, suffix)) = file.split_once('#') else { continue };
            // Version 0.2 used a number.
            let is_partial = suffix.ends_with(PARTIAL) || suffix.parse::<u8>().is_ok();
            if is_partial && Name::parse(&Location::from(folder).join(name)).is_some() {
                drop(fs::remove_file(root.join(folder).join(&file)));
            }
        }
    }
}

/// The names in a directory that are text.
fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    match directory.read_dir() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        files => files?.filter_map(|file| file.map(|file| file.file_name().into_string().ok()).transpose()).collect(),
    }
}

/// `None` unless `path` is a regular file or a link to one.
fn regular_file(path: &Path) -> io::Result<Option<fs::Metadata>> {
    match path.metadata() {
        Ok(found) => Ok(Some(found).filter(fs::Metadata::is_file)),
        Err(error) if error.kind() == ErrorKind::NotFound || path.is_symlink() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Stores a file durably. Returns `false` if it exists, which takes no free space to find out.
fn create(root: &Path, location: &Location, payload: &PutPayload) -> io::Result<bool> {
    let (path, header) = (root.join(location.as_ref()), root.join(Name::Header.to_string()));
    let folder = path.parent().unwrap_or(root);
    if path != header && !header.try_exists()? && !root.join(INCREMENTS).try_exists()? {
        return Err(io::Error::other(Error::ArchiveMissing));
    }
    if folder != root && !folder.try_exists()? {
        DirBuilder::new().mode(0o700).create(folder)?;
        sync(root)?;
    }
    let is_new = !path.try_exists()? && {
        let prefix = format!("{}#", location.filename().unwrap_or_default());
        let mut file = tempfile::Builder::new().prefix(&prefix).suffix(PARTIAL).tempfile_in(folder)?;
        payload.iter().try_for_each(|bytes| file.as_file_mut().write_all(bytes))?;
        file.as_file().sync_all()?;
        match file.persist_noclobber(&path) {
            Ok(_) => true,
            Err(failed) if failed.error.kind() == ErrorKind::AlreadyExists => false,
            Err(failed) => return Err(failed.error),
        }
    };
    // Also for an existing file, which an attempt that failed here may have left.
    sync(folder).map(|()| is_new)
}

fn describe(root: &Path, location: Location) -> io::Result<Option<ObjectMeta>> {
    let Some(found) = regular_file(&root.join(location.as_ref()))? else { return Ok(None) };
    Ok(Some(ObjectMeta { location, last_modified: found.modified()?.into(), size: found.len(), e_tag: None, version: None }))
}

#[expect(clippy::disallowed_methods, reason = "this is the real store, which the simulation replaces")]
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    done.map_err(|error| object_store::Error::Generic { store: "directory", source: error.into() })
}

fn unsupported<T>(operation: &str) -> Result<T> {
    Err(object_store::Error::NotImplemented { operation: operation.to_owned(), implementer: "an archive's directory".to_owned() })
}

#[async_trait]
impl ObjectStore for Directory {
    async fn put_opts(&self, location: &Location, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if options.mode != PutMode::Create {
            return unsupported("overwrite");
        }
        let (root, owned) = (self.root.clone(), location.clone());
        if blocking(move || create(&root, &owned, &payload)).await? {
            Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
        } else {
            Err(object_store::Error::AlreadyExists { path: location.to_string(), source: "the file exists".into() })
        }
    }

    async fn get_opts(&self, location: &Location, options: GetOptions) -> Result<GetResult> {
        // Opening a named pipe would block.
        let path = self.root.join(location.as_ref());
        match blocking(move || regular_file(&path)).await? {
            Some(_) => self.files.get_opts(location, options).await,
            None => Err(object_store::Error::NotFound { path: location.to_string(), source: "no such file".into() }),
        }
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Location>>) -> BoxStream<'static, Result<Location>> {
        self.files.delete_stream(locations)
    }

    fn list(&self, folder: Option<&Location>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_with_offset(folder, &Location::default())
    }

    /// Lists one folder in ascending order. Like S3, it looks at the files a page at a time.
    fn list_with_offset(&self, folder: Option<&Location>, offset: &Location) -> BoxStream<'static, Result<ObjectMeta>> {
        let (root, folder, offset) = (self.root.clone(), folder.cloned().unwrap_or_default(), offset.clone());
        let path = root.join(folder.as_ref());
        let pages = blocking(move || {
            let locations = file_names(&path)?.into_iter().map(|name| folder.clone().join(name));
            let mut locations: Vec<_> = locations.filter(|found| *found > offset && Name::parse(found).is_some()).collect();
            locations.sort_unstable();
            Ok(locations.chunks(PAGE).map(<[_]>::to_vec).collect::<Vec<_>>())
        });
        let pages = stream::once(pages).map_ok(|pages| stream::iter(pages).map(Ok)).try_flatten();
        let described = pages.and_then(move |page: Vec<Location>| {
            let root = root.clone();
            blocking(move || {
                page.into_iter().filter_map(|file| describe(&root, file).transpose()).collect::<io::Result<Vec<_>>>()
            })
        });
        described.map_ok(|page| stream::iter(page).map(Ok)).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, _: Option<&Location>) -> Result<ListResult> {
        unsupported("list with a delimiter")
    }

    async fn put_multipart_opts(&self, _: &Location, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unsupported("multipart upload")
    }

    async fn copy_opts(&self, _: &Location, _: &Location, _: CopyOptions) -> Result<()> {
        unsupported("copy")
    }
}
