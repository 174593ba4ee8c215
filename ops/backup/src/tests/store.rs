//! A store in memory whose writes can fail.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    Fail,
    Stall,
    /// A write that succeeds is reported as failed.
    LoseResponse,
    IgnoreConditions,
    /// Writes fail if the objects would take more bytes than this.
    Capacity(u64),
    /// Writes of increments fail, and take effect when the reserve is deleted.
    Delay,
}

#[derive(Debug, Default)]
pub(super) struct FaultyStore {
    pub inner: Arc<InMemory>,
    fault: Mutex<Fault>,
    delayed: Arc<Mutex<Option<(Path, PutPayload)>>>,
    /// The objects that listings have returned.
    pub listed: Arc<AtomicU64>,
}

impl FaultyStore {
    pub(super) fn inject(&self, fault: Fault) {
        *self.fault.lock().unwrap() = fault;
    }

    pub(super) async fn names(&self) -> Vec<String> {
        self.inner.list(None).map_ok(|object| object.location.to_string()).try_collect().await.unwrap()
    }

    pub(super) async fn bytes(&self) -> u64 {
        self.inner.list(None).try_fold(0, async |total, object| Ok(total + object.size)).await.unwrap()
    }

    pub(super) async fn content(&self, name: &str) -> Bytes {
        self.inner.get(&name.into()).await.unwrap().bytes().await.unwrap()
    }

    pub(super) async fn replace(&self, name: &str, content: impl Into<PutPayload>) {
        self.inner.put(&name.into(), content.into()).await.unwrap();
    }

    pub(super) async fn remove(&self, name: &str) {
        self.inner.delete(&name.into()).await.unwrap();
    }
}

impl std::fmt::Display for FaultyStore {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("FaultyStore")
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        assert_eq!(options.mode, PutMode::Create);
        let failure = object_store::Error::Generic { store: "test", source: "injected failure".into() };
        let fault = *self.fault.lock().unwrap();
        match fault {
            Fault::Capacity(bytes) if self.bytes().await + payload.content_length() as u64 > bytes => Err(failure),
            Fault::Delay if location.as_ref().starts_with("increments") && self.inner.head(location).await.is_err() => {
                *self.delayed.lock().unwrap() = Some((location.clone(), payload));
                Err(failure)
            }
            Fault::None | Fault::Capacity(_) | Fault::Delay => self.inner.put_opts(location, payload, options).await,
            Fault::Fail => Err(failure),
            Fault::Stall => std::future::pending().await,
            Fault::LoseResponse => self.inner.put_opts(location, payload, options).await.and(Err(failure)),
            Fault::IgnoreConditions => self.inner.put(location, payload).await,
        }
    }

    async fn put_multipart_opts(&self, location: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner.get_opts(location, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let (inner, delayed) = (self.inner.clone(), self.delayed.clone());
        let deleted = self.inner.delete_stream(locations).and_then(move |location| {
            let late = delayed.lock().unwrap().take_if(|_| location.as_ref() == "cairn-reserve");
            let inner = inner.clone();
            async move {
                if let Some((late, payload)) = late {
                    inner.put(&late, payload).await?;
                }
                Ok(location)
            }
        });
        Box::pin(deleted)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_with_offset(prefix, &Path::default())
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        let listed = self.listed.clone();
        Box::pin(self.inner.list_with_offset(prefix, offset).inspect_ok(move |_| _ = listed.fetch_add(1, Ordering::Relaxed)))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}
