//! The client handle and its builder.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use cairn_machine::{Beginning, PersistenceId, Position, Refusal, ShardId, Slice, WriteOutcome, WriteReply};
use futures::future::BoxFuture;
use rand::RngCore;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::admission::Admission;
use crate::cluster::Cluster;
use crate::error::Error;
use crate::follow::FollowShardRequest;
use crate::journal::Journal;
use crate::limits::{SMALL_SAVES_BYTES_MAX, UPLOADS_MAX};
use crate::listing::Journals;
use crate::routing::attempt::Failed;
use crate::routing::request::Request;
use crate::routing::router::{Effect, Router, Target};
use crate::snapshot::save_queue::SaveQueues;
use crate::timer::deadline_in;
use crate::tls::Tls;
use crate::token::TokenOptions;
use crate::transport::connector::Connector;
use crate::transport::pipeline::RequestKind;
use crate::write::{ReturnedWrite, Write, parse_persistence_id, reply_to_write};

/// Default time limit of a call, including all retries.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// Default time limit of one attempt.
const ATTEMPT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// Upper bound of the attempt timeout. gRPC cannot encode arbitrarily long timeouts.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// Default limit on the bytes of writes in flight.
const IN_FLIGHT_BYTES_MAX_DEFAULT: usize = 64 * 1024 * 1024;
/// Lower bound of that limit. The largest write must fit.
const IN_FLIGHT_BYTES_MAX_FLOOR: usize = 8 * 1024 * 1024;

/// A client for a Cairn cluster.
///
/// Create one per process and clone it as needed. Clones are cheap, and all journals share the client's connections and its
/// [limit on bytes in flight](Builder::in_flight_bytes_max).
///
/// # Runtimes
///
/// Each connection runs on the Tokio runtime that first needs it, so that runtime must be driven for as long as it exists. After
/// it shuts down, the client reconnects on the next runtime that uses it. A replay, subscription or listing that is being opened
/// on a runtime at the moment of its shutdown fails with [`Error::Unavailable`].
#[derive(Clone, derive_more::Debug)]
#[debug("Cairn {{ deadline: {deadline:?}, .. }}")]
pub struct Cairn {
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

impl Cairn {
    /// Connects to a cluster with the default settings.
    ///
    /// Each endpoint is the `host:port` client address of a node. One responding member is enough: the client discovers the
    /// others from it. Use [`Cairn::builder`] to change settings.
    ///
    /// # Errors
    ///
    /// - [`Error::Unavailable`] if no member responds before the deadline.
    /// - [`Error::Invalid`] if there is no endpoint, or an endpoint is not `host:port`.
    pub async fn connect<A: Into<String>>(endpoints: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        Self::builder().endpoints(endpoints).connect().await
    }

    /// Returns a [`Builder`] for a client with custom settings or a custom connector.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Returns a clone of this client whose calls use `deadline`.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { inner: self.inner.clone(), deadline }
    }

    /// Returns a handle to a journal, which need not exist yet.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn journal(&self, persistence_id: impl Into<String>) -> Result<Journal, Error> {
        Ok(Journal::new(self.clone(), parse_persistence_id(persistence_id)?))
    }

    /// Like [`Cairn::journal`], for a persistence id that is already validated.
    #[must_use]
    pub fn journal_of(&self, persistence_id: PersistenceId) -> Journal {
        Journal::new(self.clone(), persistence_id)
    }

    /// Lists the journals whose persistence id starts with `prefix`, in bytewise order.
    #[must_use]
    pub fn journals(&self, prefix: impl Into<String>) -> Journals {
        Journals::new(self.clone(), prefix.into())
    }

    /// Subscribes to all events of a shard after a position, in commit order: first the stored events, then new ones.
    ///
    /// The stream yields [`Error::Invalid`] if the shard has not assigned `after` yet. A restored cluster assigns positions again,
    /// so pass a stored one to [`Cairn::check_positions`] first, or use [`Cairn::subscribe`], which checks its offsets.
    pub fn follow_shard(&self, shard: ShardId, after: Position) -> FollowShardRequest {
        FollowShardRequest::new(self.clone(), shard, after)
    }

    /// Subscribes to the journals that are created in a shard after a position, in creation order: first the existing journals,
    /// then new ones.
    ///
    /// Each journal is reported once, even if its events have been deleted.
    pub fn follow_beginnings(&self, shard: ShardId, after: Position) -> FollowShardRequest<Beginning> {
        FollowShardRequest::new(self.clone(), shard, after)
    }

    /// Returns the number of shards in the cluster.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no member responds before the deadline.
    pub async fn shards(&self) -> Result<u16, Error> {
        let router = self.router();
        if let Some(shards) = router.shards() {
            return Ok(shards);
        }
        let learn = |_| async {
            // Resolves when the discovery round ends, whether or not it succeeded.
            drop(router.refresh().await);
            router.check_not_refused()?;
            router.shards().ok_or_else(|| Failed::NotSent(router.obstacle("no response from the cluster")))
        };
        router.call(&Target::Any, Effect::Read, self.deadline(), learn).await
    }

    /// Returns a handle for cluster status, membership changes and leadership transfer.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.clone())
    }

    /// Sends a write with caller-assigned sequence numbers, writer and epoch, and retries until the outcome is known or the
    /// deadline expires.
    ///
    /// This is the low-level API for imports and for writers that track their own sequence numbers. Most applications should use
    /// [`Journal::claim`], whose writer keeps many writes in flight and preserves their order.
    ///
    /// Concurrent calls are not ordered. A later write may be stored first, after which the earlier one is permanently rejected.
    /// To prevent this, set [`Write::after`] to the last sequence number of the earlier write.
    ///
    /// # Errors
    ///
    /// See [`Error`]. **A rejected atomic write is not returned as an error**, even if it is the only one. The rejection is
    /// reported in the reply, and [`WriteReply::all_stored`] converts it into an error.
    ///
    /// An atomic write that exceeds a limit is also reported in the reply, except in two cases where the whole call fails with
    /// [`Error::Invalid`]:
    /// - `after` is set, so nothing may be stored after the rejected atomic write.
    /// - All atomic writes exceed a limit, so there is nothing to send.
    pub async fn write(&self, write: &Write) -> Result<WriteReply, Error> {
        let (body, left_out) = write.encode()?;
        let mut request = self.write_request(write, body);
        self.admit_request(&mut request).await?;
        let mut reply = reply_to_write(request.call(self.router()).await?, write.atomic_writes.len() - left_out.len())?;
        for (index, invalid) in left_out {
            reply.outcomes.insert(index, WriteOutcome::Refused(Refusal::Invalid(invalid)));
        }
        Ok(reply)
    }

    /// Like [`Cairn::write`], but takes ownership of the write and returns it on failure.
    ///
    /// Only the encoded bytes are kept while the write is pending, which saves memory when many are in flight. The deadline
    /// starts when this method is called.
    ///
    /// # Errors
    ///
    /// The errors of [`Cairn::write`], wrapped in a [`ReturnedWrite`] together with the write.
    pub fn write_owned(&self, write: Write) -> BoxFuture<'static, Result<WriteReply, Box<ReturnedWrite>>> {
        let client = self.clone();
        let mut request = match write.encode() {
            Ok((body, left_out)) if left_out.is_empty() => self.write_request(&write, body),
            // The write could not be reconstructed from the encoded bytes, so keep it.
            _ => return Box::pin(async move { client.write(&write).await.map_err(|error| ReturnedWrite::boxed(write, error)) }),
        };
        let count = write.atomic_writes.len();
        Box::pin(async move {
            let returned = |body: &Bytes, error| ReturnedWrite::boxed(Write::decode(body.clone()), error);
            client.admit_request(&mut request).await.map_err(|error| returned(&request.body, error))?;
            let result = request.call(client.router()).await;
            result.and_then(|result| reply_to_write(result, count)).map_err(|error| returned(&request.body, error))
        })
    }

    fn write_request(&self, write: &Write, body: Bytes) -> Request {
        let target = Target::Slice(Slice::of(&write.persistence_id));
        Request { target, kind: RequestKind::Write, body: body.into(), deadline: self.deadline() }
    }

    /// Waits until the request may be in flight, and attaches the permit to its body.
    async fn admit_request(&self, request: &mut Request) -> Result<(), Error> {
        let permit = self.admission().admit(request.body.len(), request.deadline).await?;
        request.body.admit(permit);
        Ok(())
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

    /// Waits until all started uploads of large snapshots have finished or been aborted.
    ///
    /// Dropping a large save aborts its upload in the background, which is retried for up to 5 s. Call this before the process
    /// exits. Otherwise each abandoned upload occupies one of its shard's upload slots for two minutes.
    pub async fn uploads_ended(&self) {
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

/// Configures and creates a [`Cairn`] client. Returned by [`Cairn::builder`].
#[derive(derive_more::Debug)]
#[debug("Builder {{ endpoints: {endpoints:?}, deadline: {deadline:?}, attempt_timeout: {attempt_timeout:?}, .. }}")]
pub struct Builder {
    endpoints: Vec<String>,
    connector: Arc<dyn Connector>,
    tls: Option<Tls>,
    deadline: Duration,
    attempt_timeout: Duration,
    in_flight_bytes_max: usize,
    seed: Option<u64>,
    may_members_change: bool,
    pub(crate) token: TokenOptions,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            connector: Arc::new(cairn_api::connect_tcp),
            tls: None,
            deadline: DEADLINE_DEFAULT,
            attempt_timeout: ATTEMPT_TIMEOUT_DEFAULT,
            in_flight_bytes_max: IN_FLIGHT_BYTES_MAX_DEFAULT,
            seed: None,
            may_members_change: true,
            token: TokenOptions::default(),
        }
    }
}

impl Builder {
    /// Disables the periodic membership refresh, so that an idle client sends nothing and a paused test clock can skip years.
    pub(crate) fn fixed_members(self) -> Self {
        Self { may_members_change: false, ..self }
    }

    /// Sets the `host:port` client addresses through which the cluster is discovered.
    ///
    /// Calls go directly to the addresses that the shard leaders advertise. While a leader is unreachable there, they go to an
    /// endpoint, which relays them. An endpoint can therefore be a tunnel, a mapped port or a load balancer.
    ///
    /// An endpoint that starts with `https://` turns on [TLS](Self::tls) for all connections.
    #[must_use]
    pub fn endpoints<A: Into<String>>(mut self, endpoints: impl IntoIterator<Item = A>) -> Self {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        for endpoint in &mut self.endpoints {
            if let Some(address) = endpoint.strip_prefix("https://") {
                *endpoint = address.trim_end_matches('/').to_owned();
                self.tls.get_or_insert_default();
            }
        }
        self
    }

    /// Uses TLS for all connections, also over a custom [connector](Self::connector). The client never falls back to plain text.
    ///
    /// A node whose TLS settings do not fit is treated as if it were down. If no node accepts the client and most refuse it, calls
    /// fail at once with [`Error::Unauthenticated`].
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets how connections are opened. The default is TCP.
    #[must_use]
    pub fn connector(mut self, connector: impl Connector) -> Self {
        self.connector = Arc::new(connector);
        self
    }

    /// Sets the time limit of a call, including all retries. The default is 30 s.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets how long one attempt may take before the call is retried, possibly on another node. The default is 5 s, and values
    /// above one hour are capped.
    ///
    /// The timeout includes the time to send the request over a link that it shares with this client's other traffic. Raise it
    /// for large writes, or concurrent snapshots to many shards, on a slow link. Otherwise every attempt times out.
    ///
    /// Two other timeouts are derived from it:
    /// - A read abandons a node that sends nothing for 15 s or for this timeout, whichever is longer, but after half of the
    ///   read's deadline at most.
    /// - An unresponsive connection is closed after 6 s. If this timeout is longer than that, the connection is closed after this
    ///   timeout plus 3 s, up to 63 s.
    #[must_use]
    pub fn attempt_timeout(mut self, attempt_timeout: Duration) -> Self {
        self.attempt_timeout = attempt_timeout.min(ATTEMPT_TIMEOUT_MAX);
        self
    }

    /// Limits the bytes of writes in flight. The default is 64 MiB, and values below 8 MiB are raised to 8 MiB. Each write counts
    /// as at least 1 KiB.
    ///
    /// The link must be able to carry this many bytes within the [deadline](Self::deadline), which is 18 Mbit/s with the
    /// defaults. An admitted write that is still waiting for the link at its deadline fails with [`Error::Unknown`].
    ///
    /// # Back-pressure
    ///
    /// When the limit is reached, further writes wait in FIFO order. If a quarter of the limit or more joins the queue during the
    /// second half of a write's time, that write is shed and fails with [`Error::Unavailable`]. As a result, the writes that are
    /// sent under sustained overload are still acknowledged in time, provided that the link has 2.5 times the bandwidth given
    /// above.
    #[must_use]
    pub fn in_flight_bytes_max(mut self, bytes: usize) -> Self {
        self.in_flight_bytes_max = bytes;
        self
    }

    /// Seeds the client's random choices: writer ids, save ids and retry jitter. By default the operating system supplies the
    /// seed.
    ///
    /// Every client of a cluster needs a different seed, including across restarts. Two clients with the same seed generate the
    /// same ids.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// Creates a client that connects on first use.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if there is no endpoint, an endpoint is not `host:port`, a TLS file or the token is invalid, or the [attempt
    /// timeout](Self::attempt_timeout) is zero.
    pub fn build(self) -> Result<Cairn, Error> {
        if self.endpoints.is_empty() {
            return Err(Error::Invalid { message: "no endpoint is configured; at least one host:port is required".to_owned() });
        }
        self.endpoints.iter().try_for_each(|endpoint| check_address("endpoint", endpoint))?;
        let token = self.token.open(self.tls.is_some())?;
        if self.attempt_timeout.is_zero() {
            return Err(Error::Invalid { message: "attempt_timeout: must be above zero".to_owned() });
        }
        let connector = match self.tls {
            Some(tls) => tls.wrap(self.connector)?,
            None => self.connector,
        };
        // OS entropy is the production default. Callers that need reproducible runs pass a seed.
        let seed = self.seed.unwrap_or_else(|| StdRng::from_os_rng().next_u64());
        let inner = Inner {
            router: Arc::new(
                Router::new(self.endpoints, connector, self.attempt_timeout, seed, self.may_members_change).with_token(token),
            ),
            admission: Admission::new(self.in_flight_bytes_max.max(IN_FLIGHT_BYTES_MAX_FLOOR)),
            save_limits: Mutex::default(),
            save_queues: SaveQueues::default(),
        };
        Ok(Cairn { inner: Arc::new(inner), deadline: self.deadline })
    }

    /// Creates a client and waits until a member of the cluster responds.
    ///
    /// # Errors
    ///
    /// The errors of [`Builder::build`], [`Error::Unauthenticated`] if the nodes refuse the client, or [`Error::Unavailable`] if
    /// no member responds before the deadline.
    pub async fn connect(self) -> Result<Cairn, Error> {
        let cairn = self.build()?;
        cairn.shards().await?;
        Ok(cairn)
    }
}

#[cfg(test)]
mod tests {
    use cairn_machine::limits::ATOMIC_WRITE_BYTES_MAX;
    use cairn_machine::{Payload, SequenceNumber, WriterId};

    use super::*;
    use crate::memory::{Fault, MemoryCairn};
    use crate::write::NewEvent;

    #[tokio::test(start_paused = true)]
    async fn in_flight_bytes_include_manifests_and_tags() {
        let client = MemoryCairn::new().client();
        let mut writer = client.journal("journal").expect("valid id").claim().await.expect("no competing writer");
        let free = || client.admission().free_bytes();
        let before = free();
        let (manifest, tags) = ("m".repeat(4096), vec!["t".repeat(256); 64]);
        let payload = Payload { manifest: manifest.clone(), ..Payload::default() };
        let event = NewEvent { payload, adapter_manifest: manifest, metadata: None, tags };
        let submitted = writer.submit(event).await.expect("it is within the limits");
        assert!(before - free() >= 2 * 4096 + 64 * 256);
        submitted.await.expect("no fault is injected");
    }

    /// Builds a write with one single-event atomic write per payload.
    fn write_of(payloads: impl IntoIterator<Item = Vec<u8>>) -> Write {
        let atomic_write = |(payload, number)| vec![NewEvent::from(payload).tagged("tag").numbered(SequenceNumber(number))];
        Write {
            persistence_id: PersistenceId::new("journal").expect("not blank"),
            writer: WriterId::new("writer").expect("valid writer id"),
            epoch: None,
            after: None,
            atomic_writes: payloads.into_iter().zip(1..).map(atomic_write).collect(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_owned_write_is_returned_unchanged_and_releases_its_permit() {
        let cluster = MemoryCairn::new();
        let client = cluster.builder().connect().await.expect("the cluster is up");
        let (write, free) = (write_of([vec![1; 300], vec![2]]), client.admission().free_bytes());
        cluster.inject(|_| Fault::LoseAnswer);
        let returned = client.write_owned(write.clone()).await.expect_err("the response is lost");
        assert!(matches!(returned.error, Error::Unknown { .. }), "{}", returned.error);
        assert_eq!(returned.write, write);
        assert_eq!(client.admission().free_bytes(), free);
        cluster.inject(|_| Fault::None);
        let reply = client.write_owned(returned.write).await.expect("the fault is cleared");
        assert_eq!(reply.highest, SequenceNumber(2));
        assert!(matches!(reply.outcomes[..], [WriteOutcome::Stored { position: Position(1), .. }, WriteOutcome::Stored { .. }]));
    }

    #[tokio::test(start_paused = true)]
    async fn all_stored_fails_if_an_atomic_write_was_rejected() {
        let client = MemoryCairn::new().client();
        let stored = async |write: Write| client.write(&write).await.expect("the cluster responds").all_stored();
        assert_eq!(stored(write_of([vec![1]])).await, Ok(SequenceNumber(1)));
        assert!(matches!(stored(write_of([vec![2]])).await, Err(Refusal::Conflict { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_owned_write_behaves_like_a_borrowed_one() {
        let client = MemoryCairn::new().client();
        let partly = write_of([vec![1], vec![2; ATOMIC_WRITE_BYTES_MAX + 1]]);
        let reply = client.write_owned(partly.clone()).await.expect("one of them can be stored");
        assert!(matches!(reply.outcomes[..], [WriteOutcome::Stored { .. }, WriteOutcome::Refused(Refusal::Invalid(_))]));
        let expecting = Write { after: Some(SequenceNumber(0)), ..partly };
        let returned = client.write_owned(expecting.clone()).await.expect_err("nothing is stored after a rejected atomic write");
        assert!(matches!(returned.error, Error::Invalid { .. }) && returned.write == expecting, "{}", returned.error);
    }

    /// The future takes about 300 bytes, or 540 with tokio's timer tracing, which a framework in this workspace enables. Keeping
    /// the retry state inline would take at least 1,160.
    #[tokio::test]
    async fn owned_write_future_is_small() {
        let bytes = size_of_val(&*MemoryCairn::new().client().write_owned(write_of([vec![1]])));
        assert!(bytes <= 640, "{bytes} bytes");
    }

    #[test]
    fn permit_is_held_until_the_last_body_clone_is_dropped() {
        let admission = Arc::new(Semaphore::new(10));
        let permit = admission.clone().try_acquire_many_owned(7).expect("permits are available");
        let mut body = crate::transport::pipeline::Body::from("x");
        body.admit(permit);
        let queued = body.clone();
        drop(body);
        assert_eq!(admission.available_permits(), 3);
        drop(queued);
        assert_eq!(admission.available_permits(), 10);
    }
}
