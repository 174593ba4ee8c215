//! The state that all handles of one client share: routing, back-pressure and the limits on snapshot saves.

pub(crate) mod save_queue;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use cairn_machine::{PersistenceId, Refusal, ShardId, Slice, WriteOutcome, WriteReply};
use futures::future::BoxFuture;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::admission::Admission;
use crate::error::Error;
use crate::limits::{SMALL_SAVES_BYTES_MAX, UPLOADS_MAX};
use crate::routing::request::Request;
use crate::routing::router::{Effect, Router, Target};
use crate::timer::deadline_in;
use crate::transport::attempt::Failed;
use crate::transport::pipeline::{Body, RequestKind};
use crate::write::{ReturnedWrite, Write, reply_to_write};
use save_queue::SaveQueues;

/// The inner handle of [`Cairn`](crate::Cairn), and of every handle and stream that it returns.
#[derive(Clone, derive_more::Debug)]
#[debug("Client {{ deadline: {deadline:?}, .. }}")]
pub(crate) struct Client {
    inner: Arc<Inner>,
    deadline: Duration,
}

struct Inner {
    router: Arc<Router>,
    admission: Admission,
    /// Created for a shard when the first snapshot is saved to it.
    save_limits: Mutex<BTreeMap<ShardId, SaveLimits>>,
    save_queues: SaveQueues,
}

/// Limits concurrent snapshot saves to one shard. They share the link, and each attempt must finish within its timeout.
#[derive(Clone)]
struct SaveLimits {
    /// One permit per chunked upload.
    uploads: Arc<Semaphore>,
    /// One permit per byte of single-request saves. Separate from `uploads`, whose permits are held for a long time.
    small_saves: Arc<Semaphore>,
}

impl SaveLimits {
    fn for_one_shard_of(shards: u16) -> Self {
        let small_bytes_max = (SMALL_SAVES_BYTES_MAX / usize::from(shards)).max(SNAPSHOT_CHUNK_BYTES_MAX);
        Self { uploads: Arc::new(Semaphore::new(UPLOADS_MAX)), small_saves: Arc::new(Semaphore::new(small_bytes_max)) }
    }
}

async fn acquire_within_half_deadline(
    permit: impl Future<Output = Result<OwnedSemaphorePermit, AcquireError>>,
    deadline: Instant,
) -> Result<OwnedSemaphorePermit, Error> {
    match tokio::time::timeout(deadline.saturating_duration_since(Instant::now()) / 2, permit).await {
        Ok(permit) => Ok(permit.expect("never closed")),
        Err(_) => Err(Error::Unavailable { message: "timed out waiting for other snapshot saves to the same shard".to_owned() }),
    }
}

impl Client {
    pub(crate) fn new(router: Router, admission: Admission, deadline: Duration) -> Self {
        let (router, save_limits, save_queues) = (Arc::new(router), Mutex::default(), SaveQueues::default());
        Self { inner: Arc::new(Inner { router, admission, save_limits, save_queues }), deadline }
    }

    pub(crate) fn with_deadline(&self, deadline: Duration) -> Self {
        Self { inner: self.inner.clone(), deadline }
    }

    pub(crate) async fn shards(&self) -> Result<u16, Error> {
        let router = self.router();
        if let Some(shards) = router.shards() {
            return Ok(shards);
        }
        let learn = |_| async {
            // Resolves when the discovery round ends, whether or not it succeeded.
            drop(router.refresh().await);
            router.check_not_refused()?;
            router.shards().ok_or_else(|| Failed::NotSent(router.with_discovery_error("no response from the cluster")))
        };
        router.call(&Target::Any, Effect::Read, self.deadline(), learn).await
    }

    pub(crate) async fn write(&self, write: &Write) -> Result<WriteReply, Error> {
        let (body, omitted) = write.encode()?;
        let request = self.write_request(write, body);
        let _permit = self.admission().admit(request.body.len(), request.deadline).await?;
        let count = write.atomic_writes.len() - omitted.len();
        let mut reply = WriteReply::from(reply_to_write(request.call(self.router()).await?, count)?);
        for (index, invalid) in omitted {
            reply.outcomes.insert(index, WriteOutcome::Refused(Refusal::Invalid(invalid)));
        }
        Ok(reply)
    }

    pub(crate) fn write_owned(&self, write: Write) -> BoxFuture<'static, Result<WriteReply, Box<ReturnedWrite>>> {
        let client = self.clone();
        let request = match write.encode() {
            Ok((body, omitted)) if omitted.is_empty() => self.write_request(&write, body),
            // The write could not be reconstructed from the encoded bytes, so keep it.
            _ => return Box::pin(async move { client.write(&write).await.map_err(|error| ReturnedWrite::boxed(write, error)) }),
        };
        let count = write.atomic_writes.len();
        Box::pin(async move {
            let returned = |body: &Body, error| ReturnedWrite::boxed(Write::decode(body.clone()), error);
            let admitted = client.admission().admit(request.body.len(), request.deadline).await;
            let _permit = admitted.map_err(|error| returned(&request.body, error))?;
            let result = request.call(client.router()).await;
            let written = result.and_then(|result| reply_to_write(result, count));
            written.map(WriteReply::from).map_err(|error| returned(&request.body, error))
        })
    }

    fn write_request(&self, write: &Write, body: Body) -> Request {
        let target = Target::Slice(Slice::of(&write.persistence_id));
        Request { target, kind: RequestKind::Write, body, deadline: self.deadline() }
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    /// Waits for a permit to upload a chunked snapshot. Permits are per shard, so a leaderless shard does not block the others.
    ///
    /// The wait takes at most half of the remaining time. The rest is reserved for the upload, which leaves it some time even
    /// behind a circuit breaker that allows 20 s of the default 30 s. Otherwise, under overload, every permit would go to a save
    /// that is about to time out, and their first chunks would occupy all of the shard's upload slots for minutes, blocking other
    /// clients too.
    pub(crate) async fn upload_permit(
        &self,
        persistence_id: &PersistenceId,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let permit = self.save_limits_of(persistence_id, deadline).await?.uploads.acquire_owned();
        acquire_within_half_deadline(permit, deadline).await
    }

    /// Like [`Self::upload_permit`], for a single-request save of `bytes`. Without this limit, some saves in a burst would time
    /// out half sent and start over, and writes would queue behind all of them in the pipeline.
    pub(crate) async fn small_save_permit(
        &self,
        persistence_id: &PersistenceId,
        bytes: usize,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let bytes = u32::try_from(bytes.min(SNAPSHOT_CHUNK_BYTES_MAX)).expect("the bound is small");
        let permit = self.save_limits_of(persistence_id, deadline).await?.small_saves.acquire_many_owned(bytes);
        acquire_within_half_deadline(permit, deadline).await
    }

    async fn save_limits_of(&self, persistence_id: &PersistenceId, deadline: Instant) -> Result<SaveLimits, Error> {
        let shards = self.until(deadline).shards().await?;
        let mut save_limits = self.inner.save_limits.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(save_limits
            .entry(Slice::of(persistence_id).shard(shards))
            .or_insert_with(|| SaveLimits::for_one_shard_of(shards))
            .clone())
    }

    pub(crate) async fn wait_for_uploads(&self) {
        let shards: Vec<_> = self.inner.save_limits.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        for save_limits in shards {
            drop(save_limits.uploads.acquire_many(u32::try_from(UPLOADS_MAX).expect("the limit fits in u32")).await);
        }
    }

    pub(crate) fn save_queues(&self) -> &SaveQueues {
        &self.inner.save_queues
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        &self.inner.router
    }

    /// Time limit of a call, including all retries.
    pub(crate) fn call_deadline(&self) -> Duration {
        self.deadline
    }

    /// Returns a client for one step of a call that must end by `deadline`.
    pub(crate) fn until(&self, deadline: Instant) -> Self {
        self.with_deadline(deadline.saturating_duration_since(Instant::now()))
    }

    /// The deadline of a call that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        deadline_in(self.deadline)
    }
}

/// Fails unless `address` is `host:port`.
pub(crate) fn check_address(what: &str, address: &str) -> Result<(), Error> {
    if cairn_api::is_address(address) {
        return Ok(());
    }
    Err(Error::Invalid { message: format!("{what} {address:?} is not host:port") })
}
