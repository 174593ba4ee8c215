//! The client handle and its builder.

mod groups;
mod positions;
pub(crate) mod sources;
mod write_batch;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairn_machine::{Beginning, PersistenceId, Position, ShardId, WriteReply, check_size};
use futures::future::BoxFuture;
use rand::Rng;
use rand::rngs::StdRng;

use crate::admission::Admission;
use crate::backup::Backup;
use crate::client::{Client, check_address};
use crate::cluster::Cluster;
use crate::error::Error;
use crate::follow::FollowShardRequest;
use crate::journal::Journal;
use crate::listing::Journals;
use crate::maintenance::Maintenance;
use crate::routing::router::Router;
use crate::subscribe::SubscribeRequest;
use crate::tls::Tls;
use crate::token::{TokenOptions, TokenSource};
use crate::transport::connector::Connector;
use crate::write::{ReturnedWrite, Write, parse_persistence_id};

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
#[debug("Cairn {{ deadline: {:?}, .. }}", client.call_deadline())]
pub struct Cairn {
    pub(crate) client: Client,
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
        Self { client: self.client.with_deadline(deadline) }
    }

    /// Returns a handle to a journal, which need not exist yet.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the persistence id is blank or longer than 1024 bytes.
    pub fn journal(&self, persistence_id: impl Into<String>) -> Result<Journal, Error> {
        Ok(Journal::new(self.client.clone(), parse_persistence_id(persistence_id)?))
    }

    /// Like [`Cairn::journal`], for a persistence id that is already validated.
    #[must_use]
    pub fn journal_of(&self, persistence_id: PersistenceId) -> Journal {
        Journal::new(self.client.clone(), persistence_id)
    }

    /// Lists the journals whose persistence id starts with `prefix`, in bytewise order.
    #[must_use]
    pub fn journals(&self, prefix: impl Into<String>) -> Journals {
        Journals::new(self.client.clone(), prefix.into())
    }

    /// Subscribes to all events of a shard after a position, in commit order: first the stored events, then new ones.
    ///
    /// The stream yields [`Error::Invalid`] if the shard has not assigned `after` yet. A restored cluster assigns positions again,
    /// so pass a stored one to [`Cairn::check_positions`] first, or use [`Cairn::subscribe`], which checks its offsets.
    pub fn follow_shard(&self, shard: ShardId, after: Position) -> FollowShardRequest {
        FollowShardRequest::new(self.client.clone(), shard, after)
    }

    /// Subscribes to the journals that are created in a shard after a position, in creation order: first the existing journals,
    /// then new ones.
    ///
    /// Each journal is reported once, even if its events have been deleted.
    pub fn follow_beginnings(&self, shard: ShardId, after: Position) -> FollowShardRequest<Beginning> {
        FollowShardRequest::new(self.client.clone(), shard, after)
    }

    /// Prepares a subscription to the events of all journals: first the stored events, then new ones.
    ///
    /// # Examples
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), cairn_client::Error> {
    /// # let cairn = cairn_client::memory::MemoryCairn::new().client();
    /// let mut cart = cairn.journal("cart|1")?.claim().await?;
    /// cart.append("created").await?;
    ///
    /// let mut carts = cairn.subscribe().prefix("cart|").current().start();
    /// while let Some(event) = carts.next().await? {
    ///     println!("{}: {:?}", event.persistence_id, event.stored.event.payload);
    /// }
    /// let saved = carts.offset().to_string();
    ///
    /// cart.append("checked out").await?;
    /// let mut carts = cairn.subscribe().prefix("cart|").after(saved.parse()?).start();
    /// assert_eq!(carts.next().await?.unwrap().stored.event.payload.bytes, "checked out");
    /// # Ok(()) }
    /// ```
    pub fn subscribe(&self) -> SubscribeRequest {
        SubscribeRequest::new(self.client.clone())
    }

    /// Returns the number of shards in the cluster.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no member responds before the deadline.
    pub async fn shards(&self) -> Result<u16, Error> {
        self.client.shards().await
    }

    /// Returns a handle for cluster status, membership changes and leadership transfer.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.client.clone())
    }

    /// Returns a handle for counting, pruning and repairing events, and for the audit trail.
    #[must_use]
    pub fn maintenance(&self) -> Maintenance {
        Maintenance::new(self.client.clone())
    }

    /// Returns a handle for taking backups. The replicas keep the log entries that the agent with this id has not acknowledged.
    /// Choose a random id for each run, or 0 to have nothing kept.
    #[doc(hidden)]
    #[must_use]
    pub fn backup(&self, agent_id: u64) -> Backup {
        Backup::new(self.client.clone(), agent_id)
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
        self.client.write(write).await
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
        self.client.write_owned(write)
    }

    /// Waits until all started uploads of large snapshots have finished or been aborted.
    ///
    /// Dropping a large save aborts its upload in the background, which is retried for up to 5 s. Call this before the process
    /// exits. Otherwise each abandoned upload occupies one of its shard's upload slots for two minutes.
    pub async fn wait_for_uploads(&self) {
        self.client.wait_for_uploads().await;
    }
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
    token: TokenOptions,
    reason: Option<String>,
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
            reason: None,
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

    /// Sends this token with every call. It requires TLS, or [`Self::allow_plaintext_token`].
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token.source = Some(TokenSource::Text(token.into()));
        self
    }

    /// Like [`Self::token`], with the token in a file, as `cairn auth token` writes it.
    ///
    /// The file is read again as calls start, so a token can be replaced while the client runs. The nodes must accept the
    /// new token before the file changes, and the old one until it has changed.
    ///
    /// An open stream keeps the token that opened it, and so does the pipeline that carries writes. Removing the old token from
    /// the nodes ends them. The client then reopens them with the new token and retries unanswered requests, as after a lost
    /// connection.
    #[must_use]
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token.source = Some(TokenSource::File(path.into()));
        self
    }

    /// Allows sending the token without TLS, where anyone on the network path can copy it. The nodes need
    /// `auth.allow_plaintext_tokens`.
    #[must_use]
    pub fn allow_plaintext_token(mut self) -> Self {
        self.token.allows_plaintext = true;
        self
    }

    /// Sets the reason that the audit trail stores for this client's administrative calls. At most 1024 bytes.
    #[must_use]
    pub fn reason(mut self, reason: impl Into<String>) -> Self {
        self.reason = Some(reason.into());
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

    /// Sets how long one attempt may take before the call is retried, possibly on another node. The default is 5 s, and the
    /// maximum is one hour.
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
        self.attempt_timeout = attempt_timeout;
        self
    }

    /// Limits the bytes of writes in flight. The default is 64 MiB, and the minimum is 8 MiB. Each write counts as at least
    /// 1 KiB.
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
    /// [`Error::Invalid`] if there is no endpoint, an endpoint is not `host:port`, a TLS file or the token is invalid, or a time
    /// or a limit is out of range.
    pub fn build(self) -> Result<Cairn, Error> {
        if self.endpoints.is_empty() {
            return Err(Error::Invalid { message: "no endpoint is configured; at least one host:port is required".to_owned() });
        }
        self.endpoints.iter().try_for_each(|endpoint| check_address("endpoint", endpoint))?;
        let token = self.token.open(self.tls.is_some())?;
        check_size("bytes of a reason", self.reason.as_ref().map_or(0, String::len), cairn_api::REASON_BYTES_MAX)?;
        let check =
            |is_in_range: bool, rule: &str| is_in_range.then_some(()).ok_or_else(|| Error::Invalid { message: rule.to_owned() });
        check(!self.deadline.is_zero(), "deadline: must be above zero")?;
        check(!self.attempt_timeout.is_zero(), "attempt_timeout: must be above zero")?;
        check(self.attempt_timeout <= ATTEMPT_TIMEOUT_MAX, "attempt_timeout: must be at most one hour")?;
        check(self.in_flight_bytes_max >= IN_FLIGHT_BYTES_MAX_FLOOR, "in_flight_bytes_max: must be at least 8 MiB")?;
        let connector = match self.tls {
            Some(tls) => tls.wrap(self.connector)?,
            None => self.connector,
        };
        // OS entropy is the production default. Callers that need reproducible runs pass a seed.
        let seed = self.seed.unwrap_or_else(|| rand::make_rng::<StdRng>().next_u64());
        let router = Router::new(self.endpoints, connector, self.attempt_timeout, seed, self.may_members_change)
            .with_headers(token, self.reason.as_deref());
        let admission = Admission::new(self.in_flight_bytes_max);
        Ok(Cairn { client: Client::new(router, admission, self.deadline) })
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
    use cairn_machine::{Payload, Refusal, SequenceNumber, WriteOutcome, WriterId};

    use super::*;
    use crate::memory::{Fault, MemoryCairn};
    use crate::write::NewEvent;

    #[tokio::test(start_paused = true)]
    async fn in_flight_bytes_include_manifests_and_tags() {
        let cairn = MemoryCairn::new().client();
        let mut writer = cairn.journal("journal").expect("valid id").claim().await.expect("no competing writer");
        let free = || cairn.client.admission().free_bytes();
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
        let cairn = cluster.builder().connect().await.expect("the cluster is up");
        let (write, free) = (write_of([vec![1; 300], vec![2]]), cairn.client.admission().free_bytes());
        cluster.inject(|_| Fault::LoseAnswer);
        let returned = cairn.write_owned(write.clone()).await.expect_err("the response is lost");
        assert!(matches!(returned.error, Error::Unknown { .. }), "{}", returned.error);
        assert_eq!(returned.write, write);
        assert_eq!(cairn.client.admission().free_bytes(), free);
        cluster.inject(|_| Fault::None);
        let reply = cairn.write_owned(returned.write).await.expect("the fault is cleared");
        assert_eq!(reply.highest, SequenceNumber(2));
        assert!(matches!(reply.outcomes[..], [WriteOutcome::Stored { position: Position(1), .. }, WriteOutcome::Stored { .. }]));
    }

    #[tokio::test(start_paused = true)]
    async fn all_stored_fails_if_an_atomic_write_was_rejected() {
        let cairn = MemoryCairn::new().client();
        let stored = async |write: Write| cairn.write(&write).await.expect("the cluster responds").all_stored();
        assert_eq!(stored(write_of([vec![1]])).await, Ok(SequenceNumber(1)));
        assert!(matches!(stored(write_of([vec![2]])).await, Err(Refusal::Conflict { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn oversized_owned_write_behaves_like_a_borrowed_one() {
        let cairn = MemoryCairn::new().client();
        let partly = write_of([vec![1], vec![2; ATOMIC_WRITE_BYTES_MAX + 1]]);
        let reply = cairn.write_owned(partly.clone()).await.expect("one of them can be stored");
        assert!(matches!(reply.outcomes[..], [WriteOutcome::Stored { .. }, WriteOutcome::Refused(Refusal::Invalid(_))]));
        let expecting = Write { after: Some(SequenceNumber(0)), ..partly };
        let returned = cairn.write_owned(expecting.clone()).await.expect_err("nothing is stored after a rejected atomic write");
        assert!(matches!(returned.error, Error::Invalid { .. }) && returned.write == expecting, "{}", returned.error);
    }

    /// The future takes about 300 bytes, or 540 with tokio's timer tracing, which a framework in this workspace enables. Keeping
    /// the retry state inline would take at least 1,160.
    #[tokio::test]
    async fn owned_write_future_is_small() {
        let bytes = size_of_val(&*MemoryCairn::new().client().write_owned(write_of([vec![1]])));
        assert!(bytes <= 640, "{bytes} bytes");
    }
}
