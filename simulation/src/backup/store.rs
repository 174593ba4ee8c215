//! An object store in memory that is slow, fails, stalls, loses responses and has outages, until the faults end.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use cairn_backup::object_store::memory::InMemory;
use cairn_backup::object_store::path::Path;
use cairn_backup::object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::time::sleep;

use crate::history::now;
use crate::rng::SimRng;
use crate::workload::Until;

/// The agent's limit on a request. A stall can exceed it.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
const LATENCY_MAX: Duration = Duration::from_millis(40);
const OUTAGE_MAX: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub(super) struct FaultyStore {
    objects: Arc<InMemory>,
    rng: Arc<Mutex<SimRng>>,
    /// A time in which every request fails.
    outage: std::ops::Range<Duration>,
    until: Until,
}

#[derive(Clone, Copy, PartialEq)]
enum Behavior {
    Served,
    Fails,
    LosesResponse,
    Stalls,
}

impl FaultyStore {
    pub(super) fn new(objects: Arc<InMemory>, mut rng: SimRng, faults_end: Duration, until: Until) -> Self {
        let outage_at = rng.time(faults_end / 4, faults_end);
        let outage = outage_at..outage_at + rng.time(Duration::ZERO, OUTAGE_MAX);
        Self { objects, rng: Arc::new(Mutex::new(rng)), outage, until }
    }

    /// Sends a request. As with a real store, it takes effect even if the caller has stopped waiting.
    async fn send<T, Served>(&self, serve: impl FnOnce(Arc<InMemory>) -> Served) -> Result<T>
    where
        T: Send + 'static,
        Served: Future<Output = Result<T>> + Send + 'static,
    {
        let (behavior, delay) = self.next_behavior();
        let served = serve(self.objects.clone());
        let request = tokio::spawn(async move {
            sleep(delay).await;
            match behavior {
                Behavior::Served | Behavior::Stalls => served.await,
                Behavior::Fails => Err(injected("the request failed")),
                Behavior::LosesResponse => {
                    drop(served.await);
                    Err(injected("the response was lost"))
                }
            }
        });
        request.await.expect("the request does not panic")
    }

    fn next_behavior(&self) -> (Behavior, Duration) {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let behavior = match *rng.weighted(&[
            (90, Behavior::Served),
            (4, Behavior::Fails),
            (5, Behavior::LosesResponse),
            (1, Behavior::Stalls),
        ]) {
            _ if self.until.is_over() => Behavior::Served,
            _ if self.outage.contains(&now()) => Behavior::Fails,
            behavior => behavior,
        };
        (behavior, rng.time(Duration::ZERO, if behavior == Behavior::Stalls { 3 * TIMEOUT } else { LATENCY_MAX }))
    }
}

fn injected(what: &'static str) -> Error {
    Error::Generic { store: "simulated", source: what.into() }
}

impl fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("simulated store")
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let path = path.clone();
        self.send(|objects| async move { objects.put_opts(&path, payload, options).await }).await
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("the agent makes no multipart uploads")
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let path = path.clone();
        self.send(|objects| async move { objects.get_opts(&path, options).await }).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let delete = move |path: Path| {
            let this = this.clone();
            async move { this.send(|objects| async move { objects.delete(&path).await.map(|()| path) }).await }
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.cloned());
        let listed = async move { this.send(|objects| async move { Ok(objects.list(prefix.as_ref())) }).await };
        stream::once(listed).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let prefix = prefix.cloned();
        self.send(|objects| async move { objects.list_with_delimiter(prefix.as_ref()).await }).await
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("the agent copies no objects")
    }
}
