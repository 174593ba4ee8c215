//! Requests to the object store, with timeouts and retries.
//!
//! Invariant: a create whose outcome is unknown is only ever repeated with the same bytes. An object that already exists with
//! these bytes is therefore our own, and any other content shows a second writer.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutPayload};

use crate::error::Error;
use crate::format::{BASES, INCREMENTS, Name, RESTORES};

/// The default limit of one attempt. It only catches a store that has no timeouts of its own, such as a hung mount.
pub(crate) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);
/// How often a request is made before it fails, unless it is retried without limit.
pub(crate) const ATTEMPTS: u32 = 4;
/// Far above any object that an agent writes. A larger one is refused unread.
pub(crate) const OBJECT_BYTES_MAX: u64 = 256 << 20;
/// The objects in one request to S3, when listing or deleting.
pub(crate) const PAGE: usize = 1_000;
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

type StoreResult<T> = object_store::Result<T>;
/// Called with each failure that will be retried.
pub(crate) type Observer = Arc<dyn Fn(&Error) + Send + Sync>;

/// Exponential backoff between the attempts of a request.
#[derive(Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    pub(crate) async fn wait(&mut self) {
        tokio::time::sleep(BACKOFF_MAX.min(BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(self.failures)))).await;
        self.failures = self.failures.saturating_add(1);
    }

    pub(crate) fn is_persistent(&self) -> bool {
        self.failures >= ATTEMPTS
    }
}

/// The objects at one URL.
#[derive(Clone, derive_more::Debug)]
#[debug("Objects({store})")]
pub(crate) struct Objects {
    store: Arc<dyn ObjectStore>,
    timeout: Duration,
    attempts: u32,
    /// If set, requests are retried without limit.
    observer: Option<Observer>,
}

impl Objects {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, timeout: Duration) -> Self {
        Self { store, timeout, attempts: ATTEMPTS, observer: None }
    }

    pub(crate) fn retrying_forever(&self, observer: Observer) -> Self {
        Self { observer: Some(observer), ..self.clone() }
    }

    pub(crate) fn with_few_attempts(&self) -> Self {
        Self { observer: None, ..self.clone() }
    }

    pub(crate) fn with_one_attempt(&self) -> Self {
        Self { attempts: 1, ..self.with_few_attempts() }
    }

    /// Stores an object durably, unless another one has its name.
    pub(crate) async fn create(&self, name: Name, payload: PutPayload) -> Result<(), Error> {
        match self.create_or_read(name, payload.clone()).await? {
            Some(found) if found != Bytes::from(payload) => Err(Error::SecondAgent { object: name.to_string() }),
            _ => Ok(()),
        }
    }

    /// Stores an object durably, or else returns the one that has its name. An oversized one is returned as empty.
    pub(crate) async fn create_or_read(&self, name: Name, payload: PutPayload) -> Result<Option<Bytes>, Error> {
        let path = name.path();
        let attempt = || async {
            if self.put_if_absent(&path, payload.clone()).await? {
                return Ok(None);
            }
            let existing = self.store.get(&path).await?;
            Ok(Some(if existing.meta.size > OBJECT_BYTES_MAX { Bytes::new() } else { existing.bytes().await? }))
        };
        self.retry("write", &path, || self.timed(attempt())).await
    }

    /// Whether the store refuses to create an object that exists. `content` must be what the object holds.
    pub(crate) async fn refuses_to_replace(&self, name: Name, content: Bytes) -> Result<bool, Error> {
        let path = name.path();
        Ok(!self.retry("write", &path, || self.timed(self.put_if_absent(&path, content.clone().into()))).await?)
    }

    async fn put_if_absent(&self, path: &Path, payload: PutPayload) -> StoreResult<bool> {
        match self.store.put_opts(path, payload, PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn read(&self, name: Name) -> Result<Bytes, Error> {
        let read = |path| async move {
            let object = self.store.get(&path).await?;
            if object.meta.size > OBJECT_BYTES_MAX { Ok(None) } else { object.bytes().await.map(Some) }
        };
        self.existing(name, read).await?.ok_or_else(|| Error::corrupt(name, "is too large to be part of a Cairn archive"))
    }

    /// Reads the first `bytes` of an object, or all of a shorter one.
    pub(crate) async fn read_start(&self, name: Name, bytes: u64) -> Result<Bytes, Error> {
        let read = |path| async move {
            let read = self.store.get_range(&path, 0..bytes).await;
            // No range of an empty object is valid.
            if read.is_err() && self.store.head(&path).await?.size == 0 { Ok(Bytes::new()) } else { read }
        };
        self.existing(name, read).await
    }

    pub(crate) async fn exists(&self, name: Name) -> Result<bool, Error> {
        match self.existing(name, |path| async move { self.store.head(&path).await }).await {
            Err(Error::Missing { .. }) => Ok(false),
            found => found.map(|_| true),
        }
    }

    async fn existing<T, Read>(&self, name: Name, read: impl Fn(Path) -> Read) -> Result<T, Error>
    where
        Read: Future<Output = StoreResult<T>>,
    {
        let attempt = || async {
            match self.timed(read(name.path())).await {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                read => read.map(Some),
            }
        };
        self.retry("read", &name.path(), attempt).await?.ok_or_else(|| Error::Missing { object: name.to_string() })
    }

    /// The parts of all bases, with their sizes.
    pub(crate) async fn parts(&self) -> Result<BTreeMap<Name, u64>, Error> {
        let add = |parts: &mut BTreeMap<_, _>, name, bytes| {
            parts.insert(name, bytes);
            true
        };
        self.list(BASES, None, add).await
    }

    /// The time of the latest recorded restore, or 0.
    pub(crate) async fn last_restore(&self) -> Result<i64, Error> {
        let add = |last: &mut i64, name, _| {
            if let Name::Restore(time) = name {
                *last = time.max(*last);
            }
            true
        };
        self.list(RESTORES, None, add).await
    }

    /// The increments that exist in a range, ascending. Lists little beyond the range, unless the store's listings are unordered.
    pub(crate) async fn increments(&self, range: RangeInclusive<u64>) -> Result<Vec<u64>, Error> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let add = |(numbers, is_unordered): &mut (Vec<u64>, bool), name, _| {
            let Name::Increment(number) = name else { return true };
            *is_unordered |= numbers.last().is_some_and(|last| *last > number);
            numbers.push(number);
            *is_unordered || numbers.len() < PAGE || number < *range.end()
        };
        let (mut numbers, _) = self.list(INCREMENTS, range.start().checked_sub(1).map(Name::Increment), add).await?;
        numbers.retain(|number| range.contains(number));
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// The highest number of an increment, or 0.
    ///
    /// The numbers are dense, so an exponential search gets near the end. Only a listing decides, because the search takes a lost
    /// increment for the end.
    pub(crate) async fn last_increment(&self) -> Result<u64, Error> {
        let add = |(count, highest): &mut (usize, u64), name, _| {
            if let Name::Increment(number) = name {
                (*count, *highest) = (*count + 1, number.max(*highest));
            }
            *count < PAGE
        };
        let mut last = 0;
        loop {
            let (count, highest) = self.list(INCREMENTS, Some(Name::Increment(last)), add).await?;
            last = last.max(highest);
            if count < PAGE {
                return Ok(last);
            }
            let (mut step, mut is_growing) = (PAGE as u64, true);
            while step >= PAGE as u64 / 2 {
                let exists = self.exists(Name::Increment(last.saturating_add(step))).await?;
                last = last.saturating_add(if exists { step } else { 0 });
                is_growing &= exists;
                step = if is_growing { step.saturating_mul(2) } else { step / 2 };
            }
        }
    }

    /// Folds over the names and sizes of the archive's objects in a folder, in any order, until `add` returns `false`.
    async fn list<T: Default>(
        &self,
        folder: &str,
        after: Option<Name>,
        add: impl Fn(&mut T, Name, u64) -> bool,
    ) -> Result<T, Error> {
        let path = Path::from(folder);
        let attempt = || async {
            let mut objects = match after {
                Some(after) => self.store.list_with_offset(Some(&path), &after.path()),
                None => self.store.list(Some(&path)),
            };
            let mut total = T::default();
            while let Some(object) = self.timed(async { objects.next().await.transpose() }).await? {
                if Name::parse(&object.location).is_some_and(|name| !add(&mut total, name, object.size)) {
                    break;
                }
            }
            Ok(total)
        };
        self.retry("list", &path, attempt).await
    }

    /// Deletes objects, roughly in order. One that does not exist counts as deleted.
    pub(crate) async fn delete(&self, names: &[Name]) -> Result<(), Error> {
        for batch in names.chunks(PAGE) {
            let attempt = || async {
                let paths: Vec<_> = batch.iter().map(|name| Ok(name.path())).collect();
                let mut results = self.store.delete_stream(stream::iter(paths).boxed());
                while let Some(result) = results.next().await {
                    if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                        result?;
                    }
                }
                Ok(())
            };
            self.retry("delete", &batch[0].path(), || self.timed(attempt())).await?;
        }
        Ok(())
    }

    async fn timed<T>(&self, request: impl Future<Output = StoreResult<T>>) -> StoreResult<T> {
        let expired =
            |_| object_store::Error::Generic { store: "store", source: format!("no response within {:?}", self.timeout).into() };
        tokio::time::timeout(self.timeout, request).await.map_err(expired)?
    }

    async fn retry<T, Attempt>(&self, action: &'static str, path: &Path, attempt: impl Fn() -> Attempt) -> Result<T, Error>
    where
        Attempt: Future<Output = StoreResult<T>>,
    {
        let mut backoff = Backoff::default();
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(cause) => Error::Store { action, object: path.to_string(), cause: Box::new(cause) },
            };
            match &self.observer {
                Some(observer) => observer(&error),
                None if backoff.failures + 1 == self.attempts => return Err(error),
                None => {}
            }
            backoff.wait().await;
        }
    }
}
