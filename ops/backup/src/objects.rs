//! Requests to the object store, with timeouts and retries.
//!
//! Invariant: a create whose outcome is unknown is only ever repeated with the same bytes. An object that already exists with
//! these bytes is therefore our own, and any other content shows a second writer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutPayload};

use crate::error::Error;
use crate::format::Name;

/// The default limit of one attempt. It only catches a store that has no timeouts of its own, such as a hung mount.
pub(crate) const TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);
/// How often a request is made before it fails, unless it is retried without limit.
pub(crate) const ATTEMPTS: u32 = 4;
/// Far above any object that an agent writes. A larger one is refused unread.
pub(crate) const OBJECT_BYTES_MAX: u64 = 256 << 20;
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

type StoreResult<T> = object_store::Result<T>;
/// Called with each failure that will be retried.
pub(crate) type Observer = Arc<dyn Fn(&Error) + Send + Sync>;

/// The objects at one URL.
#[derive(Clone, derive_more::Debug)]
#[debug("Objects({store})")]
pub(crate) struct Objects {
    store: Arc<dyn ObjectStore>,
    timeout: Duration,
    /// If set, requests are retried without limit.
    observer: Option<Observer>,
}

impl Objects {
    pub(crate) fn new(store: Arc<dyn ObjectStore>, timeout: Duration) -> Self {
        Self { store, timeout, observer: None }
    }

    pub(crate) fn retrying_forever(&self, observer: Observer) -> Self {
        Self { observer: Some(observer), ..self.clone() }
    }

    pub(crate) fn with_few_attempts(&self) -> Self {
        Self { observer: None, ..self.clone() }
    }

    /// Stores an object durably, unless another one has its name.
    pub(crate) async fn create(&self, name: Name, payload: PutPayload) -> Result<(), Error> {
        let path = name.path();
        let attempt = || async {
            if self.put_if_absent(&path, payload.clone()).await? {
                return Ok(true);
            }
            let existing = self.store.get(&path).await?;
            Ok(existing.meta.size == payload.content_length() as u64 && existing.bytes().await? == Bytes::from(payload.clone()))
        };
        let is_ours = self.retry("write", &path, || self.timed(attempt())).await?;
        if is_ours { Ok(()) } else { Err(Error::SecondAgent { object: name.to_string() }) }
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
        self.existing(name, read).await?.ok_or_else(|| Error::damaged(name, "is too large to be part of a Cairn archive"))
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

    /// Folds over the names and sizes of the archive's objects in a folder, in any order.
    pub(crate) async fn list<T: Default>(&self, folder: &str, add: impl Fn(&mut T, Name, u64)) -> Result<T, Error> {
        let path = Path::from(folder);
        let attempt = || async {
            let (mut objects, mut total) = (self.store.list(Some(&path)), T::default());
            while let Some(object) = self.timed(async { objects.next().await.transpose() }).await? {
                if let Some(name) = Name::parse(&object.location) {
                    add(&mut total, name, object.size);
                }
            }
            Ok(total)
        };
        self.retry("list", &path, attempt).await
    }

    /// Deletes objects, roughly in order. One that does not exist counts as deleted.
    pub(crate) async fn delete(&self, names: &[Name]) -> Result<(), Error> {
        // The limit of one request to S3.
        for batch in names.chunks(1_000) {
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
        let (mut failures, mut backoff) = (0_u32, BACKOFF_MIN);
        loop {
            let error = match attempt().await {
                Ok(value) => return Ok(value),
                Err(cause) => Error::Store { action, object: path.to_string(), cause: Box::new(cause) },
            };
            failures = failures.saturating_add(1);
            match &self.observer {
                Some(observer) => observer(&error),
                None if failures == ATTEMPTS => return Err(error),
                None => {}
            }
            tokio::time::sleep(backoff).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }
}
