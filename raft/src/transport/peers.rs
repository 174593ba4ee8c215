//! Peer connections: one HTTP/2 channel per peer, shared by all shards, and a second one while checkpoints are transferred.
//!
//! Invariants
//! - Every RPC identifies its caller and recipient, and has a deadline.
//! - An unreachable peer is backed off briefly, so nothing here spins. A peer that reports one shard as unavailable stays usable
//!   for the others.

pub(crate) mod clock;
pub(crate) mod ping;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use cairn_machine::{NodeId, ShardId};
use futures::future::join_all;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::identity::{Identity, NodeInfo, Party};
use crate::limits::{
    FIRST_REQUEST_TIMEOUT, PEER_MESSAGE_BYTES_MAX, RECONNECT_INTERVAL_MIN, REQUEST_TIMEOUT, RESOLVING_READ_MAX, UNREACHABLE_PAUSE,
};
use crate::log_throttle::LogThrottle;
use crate::proto;
use crate::proto::peer_client::PeerClient;
use crate::transport::heartbeat_stream::HeartbeatStream;
use crate::transport::peers::clock::{ClockExchange, ClockReport};
use crate::transport::relocation::Overrides;
use crate::transport::wire::{put_node, take_node, take_shard, take_uuid};

/// What a linearizable read must observe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadKind {
    /// Everything acknowledged before it.
    Acknowledged,
    /// Also the [pending proposals](crate::PendingProposal) that the leader admitted before it.
    Resolving,
}

impl ReadKind {
    /// How long the leader may take to return its read index.
    pub(crate) fn timeout_max(self) -> Duration {
        match self {
            Self::Acknowledged => REQUEST_TIMEOUT,
            Self::Resolving => RESOLVING_READ_MAX,
        }
    }
}

/// The metadata keys of every peer RPC.
pub(crate) const CLUSTER_KEY: &str = "cairn-cluster-id";
pub(crate) const FROM_KEY: &str = "cairn-from";
pub(crate) const TO_KEY: &str = "cairn-to";
/// The cluster's shard count, in place of the recipient.
const SHARDS_KEY: &str = "cairn-shards";

/// Status code for a shard that is closed or cannot respond now. Not `Unavailable`, which the transport uses.
pub(crate) const RETRY_LATER: Code = Code::Aborted;

/// A peer is near if it responds in time to this many consecutive probes. A mostly slow link may deliver a few quickly.
const NEAR_PROBES: u32 = 10;

/// Creates channels to peers. The node implements it over its network. It must connect lazily and never block.
pub trait PeerConnector: Send + Sync + 'static {
    /// Returns a channel to `address` (`host:port`) that connects on the first RPC and again after a failure.
    ///
    /// # Errors
    /// Returns a description if the address is malformed.
    fn channel(&self, address: &str) -> Result<Channel, String>;
}

/// A node's response to a probe: its identity and health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeResponse {
    /// Its cluster id.
    pub cluster_id: uuid::Uuid,
    /// Its ids and addresses.
    pub node: NodeInfo,
    /// Whether any of its shards has been initialized.
    pub initialized: bool,
    /// Its configured number of shards.
    pub shards: u16,
    /// Whether it is serving clients. False while it opens shards, has a stalled disk, or shuts down.
    pub serves: bool,
    /// Whether it has a large apply backlog.
    pub applies_behind: bool,
    /// The shards in which its replica is inconsistent: it lost acknowledged entries or is ahead of a leader. It does not
    /// participate in them.
    pub inconsistent_shards: Vec<ShardId>,
    /// The shards whose state store it knows to be corrupt.
    pub corrupt_shards: Vec<ShardId>,
    /// Whether its disk is nearly full.
    pub disk_nearly_full: bool,
    /// Whether its client address differs from the one in the membership, to which clients are sent. Set by
    /// [`Self::compared_with`].
    pub has_moved: bool,
    /// Its heartbeat interval; `None` until a shard is open.
    pub heartbeat: Option<Duration>,
    /// The newest state machine version that it applies.
    pub state_machine_version: u16,
}

impl ProbeResponse {
    /// Compares the response with the node's membership record, and sets [`Self::has_moved`].
    #[must_use]
    pub fn compared_with(mut self, known: &NodeInfo) -> Self {
        self.has_moved |= self.node.has_moved_from(known);
        self
    }

    /// Whether its replica of `shard` is consistent, so that it may count toward a quorum.
    #[must_use]
    pub fn is_consistent_in(&self, shard: ShardId) -> bool {
        !self.inconsistent_shards.contains(&shard)
    }

    /// How well it would serve clients as a leader.
    #[must_use]
    pub fn fitness(&self) -> Fitness {
        if !self.serves {
            Fitness::NotServing
        } else if self.has_moved {
            Fitness::Moved
        } else if self.applies_behind || self.disk_nearly_full || !self.corrupt_shards.is_empty() {
            Fitness::Degraded
        } else {
            Fitness::Fit
        }
    }

    /// Whether it would serve clients immediately as a leader.
    pub(crate) fn is_fit_to_lead(&self) -> bool {
        self.fitness() == Fitness::Fit
    }
}

/// How well a node would serve as a leader, according to its probe response. Ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// It is not serving clients.
    NotServing,
    /// Its client address has changed. Clients are sent to the old one and may never find it.
    Moved,
    /// Clients reach it, but it has an apply backlog, a nearly full disk or a corrupt state store.
    Degraded,
    /// It serves clients immediately.
    Fit,
}

impl Fitness {
    /// The fitness of each node that responded to a [probe](Peers::probe_all).
    #[must_use]
    pub fn of_each(probed: &BTreeMap<NodeId, ProbeResponse>) -> BTreeMap<NodeId, Self> {
        probed.iter().map(|(id, response)| (*id, response.fitness())).collect()
    }
}

/// This node's connections to its peers, by address.
pub struct Peers {
    identity: Identity,
    shards: u16,
    connector: Arc<dyn PeerConnector>,
    links: Mutex<BTreeMap<String, Arc<PeerLink>>>,
    pub(crate) overrides: Overrides,
    clock: Option<Arc<dyn ClockExchange>>,
    /// The state machine version of each member that responded to its last [ping](ping::Pinger).
    versions: Mutex<BTreeMap<Party, Option<u16>>>,
}

impl Peers {
    /// Creates an empty pool for a member of a cluster with `shards` shards. Connections are opened on demand. The clocks that
    /// members report are passed to `clock`.
    pub fn new(
        identity: Identity,
        shards: u16,
        connector: Arc<dyn PeerConnector>,
        clock: Option<Arc<dyn ClockExchange>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            identity,
            shards,
            connector,
            links: Mutex::default(),
            overrides: Overrides::default(),
            clock,
            versions: Mutex::default(),
        })
    }

    /// A member's state machine version, unless it failed to respond since. It may be restarting with another release.
    pub(crate) fn reported_version(&self, member: &NodeInfo) -> Option<u16> {
        *self.versions.lock().expect("lock is not poisoned").get(&Party::from(member))?
    }

    fn observe_version(&self, member: &NodeInfo, version: Option<u16>) {
        self.versions.lock().expect("lock is not poisoned").insert(member.into(), version);
    }

    /// Takes the clock in the response to a request that was `sent` to `member`.
    pub(crate) fn observe_clock(&self, member: &NodeInfo, report: Option<ClockReport>, sent: Instant) {
        if let Some((clock, report)) = self.clock.as_ref().zip(report) {
            clock.observe(member, report, sent.elapsed());
        }
    }

    /// This node's identity.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Probes the node at `address`.
    ///
    /// # Errors
    /// The RPC's status: unreachable, timed out, or rejected.
    pub async fn probe(&self, address: &str) -> Result<ProbeResponse, Status> {
        self.send_probe(address, None, FIRST_REQUEST_TIMEOUT).await
    }

    /// Probes `address` over a new connection and drops the cached link, which may lead to a node that had the address before.
    ///
    /// # Errors
    /// As for [`Self::probe`].
    pub async fn probe_uncached(&self, address: &str) -> Result<ProbeResponse, Status> {
        self.links.lock().expect("lock is not poisoned").remove(address);
        self.probe(address).await
    }

    /// The state machine version of the node or candidate at `address`. The cached link may be backed off, because a candidate
    /// refuses the calls for its former self.
    pub(crate) async fn version_at(&self, address: &str) -> Result<u16, Status> {
        let request = self.request(proto::HelloRequest {}, None);
        match self.new_link(address)?.unary(FIRST_REQUEST_TIMEOUT, |mut client| async move { client.hello(request).await }).await
        {
            Ok(reply) => Ok(version_in(&reply)),
            Err(status) => {
                status.metadata().get(CANDIDATE_VERSION_KEY).and_then(|it| it.to_str().ok()?.parse().ok()).ok_or(status)
            }
        }
    }

    async fn send_probe(&self, address: &str, to: Option<Party>, deadline: Duration) -> Result<ProbeResponse, Status> {
        // Cache the link only for a known recipient, which is probed repeatedly.
        let link = if to.is_some() { self.link(address) } else { self.temporary_link(address) }?;
        let request = self.request(proto::HelloRequest {}, to);
        let reply = link.unary(deadline, |mut client| async move { client.hello(request).await }).await?;
        Ok(ProbeResponse {
            state_machine_version: version_in(&reply),
            cluster_id: take_uuid(&reply.cluster_id)?,
            node: take_node(reply.node)?,
            initialized: reply.initialized,
            shards: u16::try_from(reply.shards).map_err(|_| Status::invalid_argument("shards out of range"))?,
            serves: !reply.not_serving,
            applies_behind: reply.applies_behind,
            inconsistent_shards: reply.inconsistent_shards.into_iter().map(take_shard).collect::<Result<_, _>>()?,
            corrupt_shards: reply.corrupt_shards.into_iter().map(take_shard).collect::<Result<_, _>>()?,
            disk_nearly_full: reply.disk_nearly_full,
            has_moved: false,
            heartbeat: (reply.heartbeat_ms > 0).then(|| Duration::from_millis(reply.heartbeat_ms)),
        })
    }

    /// Checks that a node which responded at `answered_at` is also reachable at its advertised address, which the membership
    /// will record.
    ///
    /// # Errors
    /// `PermissionDenied` if another node is there. Otherwise the RPC's status; a retry may succeed.
    pub async fn check_advertised(&self, node: &NodeInfo, answered_at: &str) -> Result<(), Status> {
        let advertised = &node.peer_address;
        if advertised == answered_at {
            return Ok(());
        }
        let status = match self.probe_uncached(advertised).await {
            Ok(response) if Party::from(&response.node) == Party::from(node) => return Ok(()),
            Ok(response) => Status::permission_denied(format!("found node {}", response.node.node_id)),
            Err(status) => status,
        };
        let message = format!("it advertises {advertised} to its peers, but does not respond there: {}", status.message());
        Err(Status::new(status.code(), message))
    }

    /// Probes the nodes concurrently, once each. A probe needs no disk I/O. The result omits nodes that time out, and nodes at
    /// whose address another node responds.
    pub async fn probe_all(&self, nodes: Vec<NodeInfo>) -> BTreeMap<NodeId, ProbeResponse> {
        self.probe_each(nodes, 1, REQUEST_TIMEOUT).await
    }

    /// Like [`Self::probe_all`], but returns only nodes that respond to several consecutive probes within `round_trip_max` each.
    pub(crate) async fn probe_near(&self, nodes: Vec<NodeInfo>, round_trip_max: Duration) -> BTreeMap<NodeId, ProbeResponse> {
        self.probe_each(nodes, NEAR_PROBES, round_trip_max).await
    }

    async fn probe_each(&self, nodes: Vec<NodeInfo>, times: u32, deadline: Duration) -> BTreeMap<NodeId, ProbeResponse> {
        let nodes: BTreeMap<NodeId, NodeInfo> = nodes.into_iter().map(|node| (node.node_id, node)).collect();
        let probed = nodes.into_iter().map(|(id, node)| async move {
            let (recipient, address) = (Party::from(&node), self.address_of(&node));
            let probe = || self.send_probe(&address, Some(recipient), deadline);
            for _ in 1..times {
                probe().await.ok()?;
            }
            let response = probe().await.ok()?;
            (Party::from(&response.node) == recipient).then_some((id, response.compared_with(&node)))
        });
        join_all(probed).await.into_iter().flatten().collect()
    }

    pub(crate) fn link(&self, address: &str) -> Result<Arc<PeerLink>, Status> {
        let mut links = self.links.lock().expect("lock is not poisoned");
        if let Some(link) = links.get(address) {
            return Ok(link.clone());
        }
        let link = self.new_link(address)?;
        links.insert(address.to_owned(), link.clone());
        Ok(link)
    }

    /// The cached link to a peer, or else a temporary one, so that probing arbitrary addresses does not fill the cache.
    fn temporary_link(&self, address: &str) -> Result<Arc<PeerLink>, Status> {
        let cached = self.links.lock().expect("lock is not poisoned").get(address).cloned();
        cached.map_or_else(|| self.new_link(address), Ok)
    }

    pub(super) fn new_link(&self, address: &str) -> Result<Arc<PeerLink>, Status> {
        let channel = self.connector.channel(address).map_err(Status::invalid_argument)?;
        Ok(Arc::new(PeerLink {
            channel: Mutex::new((channel, Instant::now())),
            connector: Arc::clone(&self.connector),
            address: address.to_owned(),
            closed_until: Mutex::default(),
            refusals: LogThrottle::default(),
            beats: Mutex::default(),
            transfers: Mutex::default(),
        }))
    }

    #[cfg(test)]
    pub(crate) fn cached_links(&self) -> usize {
        self.links.lock().expect("lock is not poisoned").len()
    }

    /// Builds a request with the caller's and the recipient's identity. An unknown recipient may be waiting to join, so it also
    /// gets the shard count.
    pub(crate) fn request<T>(&self, message: T, to: Option<Party>) -> Request<T> {
        let mut request = request(&self.identity, message, to);
        if !request.metadata().contains_key(TO_KEY) {
            request.metadata_mut().insert(SHARDS_KEY, self.shards.into());
        }
        request
    }

    /// Builds a request for [another service](crate::PeerService::serve) on a member's peer port.
    pub fn request_to<T>(&self, node: &NodeInfo, message: T) -> Request<T> {
        self.request(message, Some(Party::from(node)))
    }

    /// The stream that carries all shards' heartbeats to one peer.
    pub(crate) fn heartbeat_stream(&self, node: &NodeInfo) -> Result<HeartbeatStream, Status> {
        let link = self.link(&self.address_of(node))?;
        let to = Party::from(node);
        let mut beats = link.beats.lock().expect("lock is not poisoned");
        beats.retain(|_, stream| stream.is_open());
        Ok(beats.entry(to).or_insert_with(|| HeartbeatStream::open(self.identity, Arc::downgrade(&link), to)).clone())
    }

    /// Asks a shard's leader to change its members.
    pub(crate) async fn change_members(
        &self,
        leader: &NodeInfo,
        change: proto::ChangeMembersRequest,
        deadline: Duration,
    ) -> Result<(), Status> {
        self.call_member(leader, deadline, change, |mut client, request| async move { client.change_members(request).await })
            .await
            .map(|_| ())
    }

    /// Asks a shard's leader for its read index, which it returns after confirming its leadership with a quorum.
    pub(crate) async fn read_index(
        &self,
        leader: &NodeInfo,
        shard: ShardId,
        kind: ReadKind,
        deadline: Duration,
    ) -> Result<u64, Status> {
        let message = proto::ReadIndexRequest { shard: u32::from(shard.0), waits_for_pending: kind == ReadKind::Resolving };
        let reply =
            self.call_member(leader, deadline, message, |mut client, request| async move { client.read_index(request).await });
        Ok(reply.await?.index)
    }

    /// Makes a unary RPC to a member, with a timeout.
    pub(crate) async fn call_member<M, R, F>(
        &self,
        node: &NodeInfo,
        deadline: Duration,
        message: M,
        call: impl FnOnce(PeerClient<Channel>, Request<M>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<tonic::Response<R>, Status>>,
    {
        let link = self.link(&self.address_of(node))?;
        let request = self.request(message, Some(Party::from(node)));
        link.unary(deadline, |client| call(client, request)).await
    }
}

/// Builds a request with the caller's and the recipient's identity.
pub(crate) fn request<T>(from: &Identity, message: T, to: Option<Party>) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    let mut put = |key: &'static str, text: String| {
        let value = MetadataValue::try_from(text).expect("digits, dashes and a slash are legal in metadata");
        metadata.insert(key, value);
    };
    put(CLUSTER_KEY, from.cluster_id.to_string());
    put(FROM_KEY, from.party().to_string());
    if let Some(to) = to {
        put(TO_KEY, to.to_string());
    }
    request
}

const CANDIDATE_VERSION_KEY: &str = "cairn-state-machine-version";

/// What a node without an identity learns from the metadata of a peer RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerCall {
    /// The caller's cluster.
    pub cluster_id: uuid::Uuid,
    /// Whether it is for a member that the caller expects at this address. A probe of a joining node names no recipient.
    pub is_for_member: bool,
    /// The cluster's shard count, if the call names no recipient.
    pub shards: Option<u16>,
}

impl PeerCall {
    /// Returns `None` if the caller is not a member of any cluster.
    #[must_use]
    pub fn of(metadata: &tonic::metadata::MetadataMap) -> Option<Self> {
        let cluster_id = metadata.get(CLUSTER_KEY)?.to_str().ok()?.parse().ok()?;
        let shards = metadata.get(SHARDS_KEY).and_then(|value| value.to_str().ok()?.parse::<u16>().ok());
        let shards = shards.filter(|shards| shards.is_power_of_two() && *shards <= cairn_machine::limits::SHARDS_MAX);
        Some(Self { cluster_id, is_for_member: metadata.contains_key(TO_KEY), shards })
    }

    /// How a candidate refuses a call. It cannot be admitted to a shard with new commands unless its version is known.
    #[must_use]
    pub fn refusal(state_machine_version: u16) -> Status {
        let mut status = Status::unavailable("it has no node id in this cluster yet");
        status.metadata_mut().insert(CANDIDATE_VERSION_KEY, state_machine_version.into());
        status
    }
}

/// Encodes a probe response.
pub(crate) fn put_probe_response(response: &ProbeResponse, process_id: u64) -> proto::HelloReply {
    proto::HelloReply {
        cluster_id: crate::transport::wire::put_uuid(response.cluster_id),
        node: Some(put_node(&response.node)),
        initialized: response.initialized,
        shards: u32::from(response.shards),
        not_serving: !response.serves,
        applies_behind: response.applies_behind,
        inconsistent_shards: response.inconsistent_shards.iter().map(|shard| shard.0.into()).collect(),
        corrupt_shards: response.corrupt_shards.iter().map(|shard| shard.0.into()).collect(),
        disk_nearly_full: response.disk_nearly_full,
        heartbeat_ms: response.heartbeat.map_or(0, |heartbeat| u64::try_from(heartbeat.as_millis()).unwrap_or(u64::MAX)),
        clock_micros: None,
        confirmed_micros: None,
        process_id,
        state_machine_version: response.state_machine_version.into(),
    }
}

fn version_in(reply: &proto::HelloReply) -> u16 {
    u16::try_from(reply.state_machine_version).unwrap_or(u16::MAX)
}

/// Adds the root cause to tonic's bare "transport error".
///
/// A peer that was reached but failed the handshake has rejected this node, which becomes `PermissionDenied`. An error on an
/// established connection keeps its code, because the request may have been delivered.
fn with_cause(status: Status) -> Status {
    let Some(first) = std::error::Error::source(&status) else { return status };
    let causes = || std::iter::successors(Some(first), |cause| cause.source());
    let is_handshake_failure = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::InvalidData)
    };
    let is_refusal = status.code() == Code::Unavailable && causes().any(is_handshake_failure);
    let code = if is_refusal { Code::PermissionDenied } else { status.code() };
    let cause = causes().last().map(ToString::to_string).unwrap_or_default();
    let message = status.message();
    Status::new(code, if message.contains(&cause) { message.to_owned() } else { format!("{message}: {cause}") })
}

/// The channel to one peer.
pub(crate) struct PeerLink {
    /// The channel and its creation time.
    channel: Mutex<(Channel, Instant)>,
    connector: Arc<dyn PeerConnector>,
    address: String,
    /// The end of the backoff after the peer was found unreachable.
    closed_until: Mutex<Option<Instant>>,
    refusals: LogThrottle,
    /// Keyed by node and instance: a node and its replacement may both be members at one address.
    beats: Mutex<BTreeMap<Party, HeartbeatStream>>,
    transfers: Mutex<Weak<TransferConnection>>,
}

/// The connection that all checkpoint transfers with one peer share, while any is in progress.
///
/// A receiver reads nothing while it writes an SST. On the main connection a few transfers would use up the flow-control window
/// and block the heartbeats, appends and votes of all shards.
pub(crate) struct TransferConnection(Channel);

impl TransferConnection {
    pub fn client(&self) -> PeerClient<Channel> {
        client_over(self.0.clone())
    }
}

fn client_over(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel).max_decoding_message_size(PEER_MESSAGE_BYTES_MAX).max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

impl PeerLink {
    pub fn client(&self) -> PeerClient<Channel> {
        client_over(self.channel.lock().expect("lock is not poisoned").0.clone())
    }

    /// Returns the checkpoint connection. Hold it for the duration of a transfer.
    pub fn transfer_connection(&self) -> Result<Arc<TransferConnection>, Status> {
        let mut shared = self.transfers.lock().expect("lock is not poisoned");
        if let Some(connection) = shared.upgrade() {
            return Ok(connection);
        }
        let connection = Arc::new(TransferConnection(self.connector.channel(&self.address).map_err(Status::invalid_argument)?));
        *shared = Arc::downgrade(&connection);
        Ok(connection)
    }

    /// Makes a unary RPC with a timeout.
    pub async fn unary<R, F>(&self, deadline: Duration, call: impl FnOnce(PeerClient<Channel>) -> F) -> Result<R, Status>
    where
        F: Future<Output = Result<tonic::Response<R>, Status>>,
    {
        self.check_open()?;
        match tokio::time::timeout(deadline, call(self.client())).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                self.note(&status);
                Err(with_cause(status))
            }
            Err(_) => Err(Status::deadline_exceeded("the peer did not respond in time")),
        }
    }

    /// Fails while the link is backed off.
    pub fn check_open(&self) -> Result<(), Status> {
        let mut closed_until = self.closed_until.lock().expect("lock is not poisoned");
        match *closed_until {
            Some(until) if Instant::now() < until => Err(Status::unavailable("the peer was recently unreachable")),
            Some(_) => {
                *closed_until = None;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Records a failed RPC.
    pub fn note(&self, status: &Status) {
        // A status with a source comes from the transport: the peer may have disconnected after the handshake.
        if status.code() == Code::Unavailable || std::error::Error::source(status).is_some() {
            *self.closed_until.lock().expect("lock is not poisoned") = Some(Instant::now() + UNREACHABLE_PAUSE);
        } else if status.code() == Code::PermissionDenied {
            self.reconnect();
            if self.refusals.is_due() {
                // A rejected node otherwise looks like one without a leader. Only this line gives the reason.
                tracing::warn!(peer = self.address, reason = status.message(), "a peer rejects this node");
            }
        }
    }

    /// Replaces the channel. The peer's name may have resolved to another node, and that connection would last indefinitely.
    fn reconnect(&self) {
        let mut channel = self.channel.lock().expect("lock is not poisoned");
        if channel.1.elapsed() >= RECONNECT_INTERVAL_MIN
            && let Ok(new) = self.connector.channel(&self.address)
        {
            *channel = (new, Instant::now());
        }
    }
}
