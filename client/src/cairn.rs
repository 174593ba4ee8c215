//! The client: one for the whole process, cheap to clone.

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
use crate::snapshot::save_queue::SaveOrder;
use crate::timer::deadline_in;
use crate::transport::connector::Connector;
use crate::transport::pipeline::RequestKind;
use crate::write::{ReturnedWrite, Write, parse_persistence_id, reply_to_write};

/// How long a call may take by default, all its tries together.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(30);
/// How long one try may take by default.
const ATTEMPT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// The longest that a try may take: gRPC cannot express just any time.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// Bytes of writes in flight by default.
const IN_FLIGHT_BYTES_MAX_DEFAULT: usize = 64 * 1024 * 1024;
/// The least that may be set: the largest write must fit.
const IN_FLIGHT_BYTES_MAX_LEAST: usize = 8 * 1024 * 1024;

/// A client of a Cairn cluster.
///
/// One for the whole process: all journals share its connections and its bound on what is in flight. Connections run on the runtime that
/// first needs them, which must be driven for as long as it lives, and are made anew when that has ended. A replay, follow or
/// listing that is just being opened on a runtime when that ends fails with [`Error::Unavailable`].
#[derive(Clone, derive_more::Debug)]
#[debug("Cairn {{ deadline: {deadline:?}, .. }}")]
pub struct Cairn {
    inner: Arc<Inner>,
    deadline: Duration,
}

struct Inner {
    router: Arc<Router>,
    admission: Admission,
    /// For each shard to which a snapshot has travelled.
    lanes: Mutex<BTreeMap<ShardId, Lanes>>,
    save_order: SaveOrder,
}

/// Bounds the snapshots that are on their way to one shard: they share the link, and each try has its time.
#[derive(Clone)]
struct Lanes {
    /// The turns of those that travel in chunks.
    uploads: Arc<Semaphore>,
    /// In bytes: those that are one request. Apart, as an upload keeps its turn for long.
    small_saves: Arc<Semaphore>,
}

impl Lanes {
    fn of_one_among(shards: u16) -> Self {
        let small_bytes_max = (SMALL_SAVES_BYTES_MAX / usize::from(shards)).max(SNAPSHOT_CHUNK_BYTES_MAX);
        Self { uploads: Arc::new(Semaphore::new(UPLOADS_MAX)), small_saves: Arc::new(Semaphore::new(small_bytes_max)) }
    }
}

async fn within_half_of_the_time(
    turn: impl Future<Output = Result<OwnedSemaphorePermit, AcquireError>>,
    deadline: Instant,
) -> Result<OwnedSemaphorePermit, Error> {
    match tokio::time::timeout(deadline.saturating_duration_since(Instant::now()) / 2, turn).await {
        Ok(turn) => Ok(turn.expect("never closed")),
        Err(_) => Err(Error::Unavailable { message: "other snapshots were on their way all the time".to_owned() }),
    }
}

impl Cairn {
    /// Connects to a cluster through any of its nodes: one member that answers is enough, the others are learnt from it.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no member answers before the deadline, [`Error::Invalid`] for an address that is none.
    pub async fn connect<A: Into<String>>(endpoints: impl IntoIterator<Item = A>) -> Result<Self, Error> {
        Self::builder().endpoints(endpoints).connect().await
    }

    /// A client with settings and parts of its own.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// The same client with another deadline for the calls made through it.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { inner: self.inner.clone(), deadline }
    }

    /// A journal, which need not exist yet.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn journal(&self, persistence_id: impl Into<String>) -> Result<Journal, Error> {
        Ok(Journal::new(self.clone(), parse_persistence_id(persistence_id)?))
    }

    /// A journal whose name is parsed already.
    #[must_use]
    pub fn journal_of(&self, persistence_id: PersistenceId) -> Journal {
        Journal::new(self.clone(), persistence_id)
    }

    /// The journals whose persistence id begins with `prefix`, in bytewise order.
    #[must_use]
    pub fn journals(&self, prefix: impl Into<String>) -> Journals {
        Journals::new(self.clone(), prefix.into())
    }

    /// The events of a whole shard after a position, in commit order, and then those to come.
    ///
    /// From a position that the shard has not given out, as after the cluster went back to a copy, the stream brings [`Error::Invalid`].
    pub fn follow_shard(&self, shard: ShardId, after: Position) -> FollowShardRequest {
        FollowShardRequest::new(self.clone(), shard, after)
    }

    /// The journals that begin in a shard after a position, in that order, and then those to come: each once, also one whose events are
    /// deleted.
    pub fn follow_beginnings(&self, shard: ShardId, after: Position) -> FollowShardRequest<Beginning> {
        FollowShardRequest::new(self.clone(), shard, after)
    }

    /// How many shards the cluster has.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no member answers before the deadline.
    pub async fn shards(&self) -> Result<u16, Error> {
        let router = self.router();
        if let Some(shards) = router.shards() {
            return Ok(shards);
        }
        let learn = |_| async {
            // It ends when the round has ended, also where that failed.
            drop(router.refresh().await);
            router.shards().ok_or_else(|| Failed::NotSent(router.obstacle("the cluster does not answer")))
        };
        router.call(&Target::Any, Effect::Read, self.deadline(), learn).await
    }

    /// Who is in the cluster, and changing that.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.clone())
    }

    /// Writes with everything chosen by the caller, and again until the outcome is known: for importing, and for writers that
    /// keep their own numbers. Calls that are under way together keep no order: a later one may be stored first, and
    /// the earlier one refused for ever, unless it expects that one's last number with `after`. [`Journal::claim`] gives a writer that
    /// keeps many in flight, in order.
    ///
    /// # Errors
    /// See [`Error`]. **The refusal of an atomic write is no error here**, not even that of the only one: it stands in the reply, and
    /// [`WriteReply::all_stored`] makes one of it. So does that of one which is over a limit, if no
    /// number is expected with `after`: else nothing may be stored behind it, and the whole call is [`Error::Invalid`]. It is
    /// that, too, if all of them are over a limit, as nothing is left to send.
    pub async fn write(&self, write: &Write) -> Result<WriteReply, Error> {
        let (body, left_out) = write.encode()?;
        let mut request = self.write_request(write, body);
        self.admit_request(&mut request).await?;
        let mut reply = reply_to_write(request.call(self.router()).await?, write.atomic_writes.len() - left_out.len())?;
        for (place, invalid) in left_out {
            reply.outcomes.insert(place, WriteOutcome::Refused(Refusal::Invalid(invalid)));
        }
        Ok(reply)
    }

    /// As [`Cairn::write`], for who has many writes under way and needs one again only after an error: while it waits, its bytes are all that
    /// is kept of it. Its deadline counts from this call.
    ///
    /// # Errors
    /// As [`Cairn::write`], with the write.
    pub fn write_owned(&self, write: Write) -> BoxFuture<'static, Result<WriteReply, Box<ReturnedWrite>>> {
        let client = self.clone();
        let mut request = match write.encode() {
            Ok((body, left_out)) if left_out.is_empty() => self.write_request(&write, body),
            // It has no bytes that say all of it.
            _ => return Box::pin(async move { client.write(&write).await.map_err(|error| ReturnedWrite::boxed(write, error)) }),
        };
        let count = write.atomic_writes.len();
        Box::pin(async move {
            let returned = |body: &Bytes, error| ReturnedWrite::boxed(Write::decode(body.clone()), error);
            client.admit_request(&mut request).await.map_err(|error| returned(&request.body, error))?;
            let answer = request.call(client.router()).await;
            answer.and_then(|answer| reply_to_write(answer, count)).map_err(|error| returned(&request.body, error))
        })
    }

    fn write_request(&self, write: &Write, body: Bytes) -> Request {
        let target = Target::Slice(Slice::of(&write.persistence_id));
        Request { target, kind: RequestKind::Write, body: body.into(), deadline: self.deadline() }
    }

    /// Waits until a request may be in flight; its bytes hold their room from then on.
    async fn admit_request(&self, request: &mut Request) -> Result<(), Error> {
        let permit = self.admission().admit(request.body.len(), request.deadline).await?;
        request.body.admit(permit);
        Ok(())
    }

    pub(crate) fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    /// Waits for the turn of a snapshot that travels in chunks, behind others to its shard alone: that may have no leader.
    ///
    /// Half of its time is kept for the upload, some of which is left also behind a circuit breaker that gives it 20 s of the 30.
    /// Under overload each turn would else go to a save that is about to be given up, and
    /// their first chunks would keep all of the shard's places for minutes, from other clients too.
    pub(crate) async fn upload_turn(
        &self,
        persistence_id: &PersistenceId,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let turn = self.lanes_of(persistence_id, deadline).await?.uploads.acquire_owned();
        within_half_of_the_time(turn, deadline).await
    }

    /// The same for a snapshot that is one request of so many bytes: of many at once some would be given up half sent, and begin again, and
    /// in the pipeline writes would wait behind them all.
    pub(crate) async fn small_save_turn(
        &self,
        persistence_id: &PersistenceId,
        bytes: usize,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, Error> {
        let bytes = u32::try_from(bytes.min(SNAPSHOT_CHUNK_BYTES_MAX)).expect("the bound is small");
        let turn = self.lanes_of(persistence_id, deadline).await?.small_saves.acquire_many_owned(bytes);
        within_half_of_the_time(turn, deadline).await
    }

    async fn lanes_of(&self, persistence_id: &PersistenceId, deadline: Instant) -> Result<Lanes, Error> {
        let shards = self.until(deadline).shards().await?;
        let mut lanes = self.inner.lanes.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(lanes.entry(Slice::of(persistence_id).shard(shards)).or_insert_with(|| Lanes::of_one_among(shards)).clone())
    }

    /// Waits until the uploads of large snapshots that have begun are over, and the chunks of those that were dropped are withdrawn, which is tried
    /// for five seconds. For a program that has dropped its saves and is about to end: else they keep their places in the shard for two minutes.
    pub async fn uploads_ended(&self) {
        let shards: Vec<_> = self.inner.lanes.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        for lanes in shards {
            drop(lanes.uploads.acquire_many(u32::try_from(UPLOADS_MAX).expect("they are few")).await);
        }
    }

    pub(crate) fn save_order(&self) -> &SaveOrder {
        &self.inner.save_order
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        &self.inner.router
    }

    /// How long a call may take, all its tries together.
    pub(crate) fn call_deadline(&self) -> Duration {
        self.deadline
    }

    /// The same client for a step of a call that ends at this moment.
    pub(crate) fn until(&self, deadline: Instant) -> Self {
        self.with_deadline(deadline.saturating_duration_since(Instant::now()))
    }

    /// When a call that begins now must have ended.
    pub(crate) fn deadline(&self) -> Instant {
        deadline_in(self.deadline)
    }
}

/// An error unless the text is `host:port`.
pub(crate) fn check_address(what: &str, address: &str) -> Result<(), Error> {
    if cairn_api::is_address(address) {
        return Ok(());
    }
    Err(Error::Invalid { message: format!("{what} {address:?} is not host:port") })
}

/// Settings and parts of a client.
#[derive(derive_more::Debug)]
#[debug("Builder {{ endpoints: {endpoints:?}, deadline: {deadline:?}, attempt_timeout: {attempt_timeout:?}, .. }}")]
pub struct Builder {
    endpoints: Vec<String>,
    connector: Arc<dyn Connector>,
    deadline: Duration,
    attempt_timeout: Duration,
    in_flight_bytes_max: usize,
    seed: Option<u64>,
    may_members_change: bool,
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            connector: Arc::new(cairn_api::connect_tcp),
            deadline: DEADLINE_DEFAULT,
            attempt_timeout: ATTEMPT_TIMEOUT_DEFAULT,
            in_flight_bytes_max: IN_FLIGHT_BYTES_MAX_DEFAULT,
            seed: None,
            may_members_change: true,
        }
    }
}

impl Builder {
    /// For a cluster whose members never change: nothing is asked while nothing is done, so that a paused clock may leap over years.
    pub(crate) fn fixed_members(self) -> Self {
        Self { may_members_change: false, ..self }
    }

    /// Where nodes of the cluster may be reached: `host:port`.
    #[must_use]
    pub fn endpoints<A: Into<String>>(mut self, endpoints: impl IntoIterator<Item = A>) -> Self {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// How to reach an address; TCP by default.
    #[must_use]
    pub fn connector(mut self, connector: impl Connector) -> Self {
        self.connector = Arc::new(connector);
        self
    }

    /// How long a call may take, all its tries together; 30 s by default.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// How long one try may take before the call is tried again, perhaps elsewhere; 5 s by default,
    /// an hour at most. That includes the time to send it, beside what else this client has on the way: on a slow link, large writes or
    /// snapshots for many shards at once need more, or each try is in vain. A read leaves a node that says nothing for 15 s, or for this time if it is longer,
    /// and after half of its deadline at the latest. A connection on which nothing comes is given up after 6 s; where this is longer,
    /// after 3 s more than this, and 63 s at the latest.
    #[must_use]
    pub fn attempt_timeout(mut self, attempt_timeout: Duration) -> Self {
        self.attempt_timeout = attempt_timeout.min(ATTEMPT_TIMEOUT_MAX);
        self
    }

    /// How many bytes of writes may be in flight, each counting for 1 KiB at least; 64 MiB by default, 8 MiB at least. The link must carry so much
    /// within the [deadline](Self::deadline), by default 18 Mbit/s: a write that still waits for it then is [`Error::Unknown`].
    ///
    /// A write that finds no room waits. If a quarter as many bytes come to wait in the second half of its time, it leaves the room to those, and is
    /// [`Error::Unavailable`]. So where more is written than the link carries, what it carries is still acknowledged in time, if it is 2.5 times as fast as that.
    #[must_use]
    pub fn in_flight_bytes_max(mut self, bytes: usize) -> Self {
        self.in_flight_bytes_max = bytes;
        self
    }

    /// Makes the client's random choices (names of writers and saves, jitter) those of this seed. Each client of a cluster needs another
    /// one, also after a restart: two with the same seed draw the same names.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = Some(seed);
        self
    }

    /// A client that connects when it is first used.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no endpoint, one is not an address, or a try has [no time](Self::attempt_timeout).
    pub fn build(self) -> Result<Cairn, Error> {
        if self.endpoints.is_empty() {
            return Err(Error::Invalid { message: "no endpoint is given".to_owned() });
        }
        self.endpoints.iter().try_for_each(|endpoint| check_address("endpoint", endpoint))?;
        if self.attempt_timeout.is_zero() {
            return Err(Error::Invalid { message: "attempt_timeout: must be above zero".to_owned() });
        }
        // The default of the part, for production: anything that needs the same choices again hands in a seed.
        let seed = self.seed.unwrap_or_else(|| StdRng::from_os_rng().next_u64());
        let inner = Inner {
            router: Arc::new(Router::new(self.endpoints, self.connector, self.attempt_timeout, seed, self.may_members_change)),
            admission: Admission::new(self.in_flight_bytes_max.max(IN_FLIGHT_BYTES_MAX_LEAST)),
            lanes: Mutex::default(),
            save_order: SaveOrder::default(),
        };
        Ok(Cairn { inner: Arc::new(inner), deadline: self.deadline })
    }

    /// A client of a cluster that has answered.
    ///
    /// # Errors
    /// As [`Builder::build`]; [`Error::Unavailable`] if no member answers before the deadline.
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
    async fn what_a_writer_sends_is_in_flight_with_all_that_belongs_to_it() {
        let client = MemoryCairn::new().client();
        let mut writer = client.journal("journal").expect("a good id").claim().await.expect("nobody else is there");
        let room = || client.admission().free_bytes();
        let before = room();
        let (manifest, tags) = ("m".repeat(4096), vec!["t".repeat(256); 64]);
        let payload = Payload { manifest: manifest.clone(), ..Payload::default() };
        let event = NewEvent { payload, adapter_manifest: manifest, metadata: None, tags };
        let submitted = writer.submit(event).await.expect("it is within the limits");
        assert!(before - room() >= 2 * 4096 + 64 * 256);
        submitted.await.expect("nothing fails here");
    }

    /// Of one event for each payload, each an atomic write of its own.
    fn write_of(payloads: impl IntoIterator<Item = Vec<u8>>) -> Write {
        let atomic_write = |(payload, number)| vec![NewEvent::from(payload).tagged("tag").numbered(SequenceNumber(number))];
        Write {
            persistence_id: PersistenceId::new("journal").expect("not blank"),
            writer: WriterId::new("writer").expect("is text"),
            epoch: None,
            after: None,
            atomic_writes: payloads.into_iter().zip(1..).map(atomic_write).collect(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_owned_write_without_an_outcome_comes_back_as_it_was_and_holds_no_room() {
        let cluster = MemoryCairn::new();
        let client = cluster.builder().connect().await.expect("it is up");
        let (write, room) = (write_of([vec![1; 300], vec![2]]), client.admission().free_bytes());
        cluster.inject(|_| Fault::LoseAnswer);
        let returned = client.write_owned(write.clone()).await.expect_err("no answer comes");
        assert!(matches!(returned.error, Error::Unknown { .. }), "{}", returned.error);
        assert_eq!(returned.write, write);
        assert_eq!(client.admission().free_bytes(), room);
        cluster.inject(|_| Fault::None);
        let reply = client.write_owned(returned.write).await.expect("it is answered now");
        assert_eq!(reply.highest, SequenceNumber(2));
        assert!(matches!(reply.outcomes[..], [WriteOutcome::Stored { position: Position(1), .. }, WriteOutcome::Stored { .. }]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_reply_is_all_stored_unless_an_atomic_write_was_refused() {
        let client = MemoryCairn::new().client();
        let stored = async |write: Write| client.write(&write).await.expect("it is answered").all_stored();
        assert_eq!(stored(write_of([vec![1]])).await, Ok(SequenceNumber(1)));
        assert!(matches!(stored(write_of([vec![2]])).await, Err(Refusal::Conflict { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn an_owned_write_that_is_over_a_limit_fares_as_a_borrowed_one() {
        let client = MemoryCairn::new().client();
        let partly = write_of([vec![1], vec![2; ATOMIC_WRITE_BYTES_MAX + 1]]);
        let reply = client.write_owned(partly.clone()).await.expect("one of them can be stored");
        assert!(matches!(reply.outcomes[..], [WriteOutcome::Stored { .. }, WriteOutcome::Refused(Refusal::Invalid(_))]));
        let expecting = Write { after: Some(SequenceNumber(0)), ..partly };
        let returned = client.write_owned(expecting.clone()).await.expect_err("nothing is stored behind a refused one");
        assert!(matches!(returned.error, Error::Invalid { .. }) && returned.write == expecting, "{}", returned.error);
    }

    /// Some 300, and 540 where tokio traces its timers, as a framework in this workspace asks it to. It was 1,160 at best while all that a
    /// second try needs lay within it (decision 38).
    #[tokio::test]
    async fn an_owned_write_waits_in_few_bytes() {
        let bytes = size_of_val(&*MemoryCairn::new().client().write_owned(write_of([vec![1]])));
        assert!(bytes <= 640, "{bytes} bytes");
    }

    #[test]
    fn bytes_are_in_flight_until_the_last_copy_of_them_is_gone() {
        let admission = Arc::new(Semaphore::new(10));
        let permit = admission.clone().try_acquire_many_owned(7).expect("there is room");
        let mut body = crate::transport::pipeline::Body::from("x");
        body.admit(permit);
        let queued = body.clone();
        drop(body);
        assert_eq!(admission.available_permits(), 3);
        drop(queued);
        assert_eq!(admission.available_permits(), 10);
    }
}
