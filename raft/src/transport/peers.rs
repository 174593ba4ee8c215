//! The way to the other nodes: one HTTP/2 channel to each peer, shared by all shards, and another one while checkpoints travel.
//!
//! Invariants
//! - Every call carries who calls and whom it means, and has a deadline.
//! - A peer that could not be reached is left alone for a moment: nothing here spins. One that says itself that a shard cannot answer
//!   is asked on for the others.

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
    FIRST_QUESTION_MAX, PEER_MESSAGE_BYTES_MAX, QUESTION_MAX, RECONNECT_INTERVAL_MIN, SETTLING_MAX, UNREACHABLE_PAUSE,
};
use crate::log_throttle::LogThrottle;
use crate::proto;
use crate::proto::peer_client::PeerClient;
use crate::transport::failure_log::PeerSilence;
use crate::transport::heartbeat_stream::BeatLine;
use crate::transport::wire::{put_node, take_node, take_shard, take_uuid};

/// What a linearizable read comes behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behind {
    /// What was acknowledged before it.
    Acknowledged,
    /// Also what the leader had [taken in](crate::PendingProposal) before it.
    TakenIn,
}

impl Behind {
    /// How long the leader may take to tell its read index.
    pub(crate) fn question_max(self) -> Duration {
        match self {
            Self::Acknowledged => QUESTION_MAX,
            Self::TakenIn => SETTLING_MAX,
        }
    }
}

/// The metadata keys of every peer call.
pub(crate) const CLUSTER_KEY: &str = "cairn-cluster-id";
pub(crate) const FROM_KEY: &str = "cairn-from";
pub(crate) const TO_KEY: &str = "cairn-to";

/// What a node answers for a shard that is closed, or cannot answer now. Never unavailable, which is what a transport says.
pub(crate) const NOT_NOW: Code = Code::Aborted;

/// A peer is near if it answers so many greetings in a row in time: some of them may come quickly through a link that is mostly slow.
const NEAR_GREETINGS: u32 = 10;

/// Gives channels to peers. The node makes one over its network, lazily connected: the call must not wait.
pub trait PeerConnector: Send + Sync + 'static {
    /// A channel to `address` (`host:port`) that connects at the first call and again after a failure.
    ///
    /// # Errors
    /// A text if the address is malformed.
    fn channel(&self, address: &str) -> Result<Channel, String>;
}

/// What a node answers to "who are you, and how?".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The cluster to which it belongs.
    pub cluster_id: uuid::Uuid,
    /// Itself.
    pub node: NodeInfo,
    /// Whether any of its shards was ever part of a cluster.
    pub born: bool,
    /// How many shards it is set up with.
    pub shards: u16,
    /// The founders it knows, as in [`crate::Founders`].
    pub founders: Vec<String>,
    /// Whether it serves its clients: not while it has shards to open yet, while its disk hangs, or while it stops.
    pub serves: bool,
    /// Whether it has much of its log to apply yet.
    pub applies_behind: bool,
    /// The shards in which it is unsound: it has lost what it acknowledged or is ahead of a leader, and takes no part in them.
    pub unsound_shards: Vec<ShardId>,
    /// Whether it has found its disk nearly full; one of an earlier version looks for the first time when it begins to serve.
    pub disk_nearly_full: bool,
    /// Whether it has another client address than the members know, who send clients there. Known once it is [held against](Self::held_against) them.
    pub has_moved: bool,
    /// Between its heartbeats where it leads; none before a shard is open.
    pub heartbeat: Option<Duration>,
}

impl Hello {
    /// Held against what the members of a shard know of the node: that tells whether it [has moved](Self::has_moved).
    #[must_use]
    pub fn held_against(mut self, known: &NodeInfo) -> Self {
        self.has_moved |= self.node.has_moved_from(known);
        self
    }

    /// Whether it may count for a quorum of this shard.
    #[must_use]
    pub fn is_sound_in(&self, shard: ShardId) -> bool {
        !self.unsound_shards.contains(&shard)
    }

    /// How callers would fare, if it were handed a shard.
    #[must_use]
    pub fn fitness(&self) -> Fitness {
        if !self.serves {
            Fitness::NotServing
        } else if self.has_moved {
            Fitness::Moved
        } else if self.applies_behind || self.disk_nearly_full {
            Fitness::Burdened
        } else {
            Fitness::Fit
        }
    }

    /// Whether callers would be served at once, if it were handed a shard.
    #[must_use]
    pub fn is_fit_to_lead(&self) -> bool {
        self.fitness() == Fitness::Fit
    }
}

/// How well a node would lead, by what it says of itself; the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fitness {
    /// It serves no clients.
    NotServing,
    /// Clients are sent to where it was, and may never find it.
    Moved,
    /// Clients find it, and wait until it has applied its log, or cannot write while its disk is nearly full.
    Burdened,
    /// Clients are served at once.
    Fit,
}

impl Fitness {
    /// That of each node that has answered a [greeting](Peers::greet).
    #[must_use]
    pub fn of_each(greeted: &BTreeMap<NodeId, Hello>) -> BTreeMap<NodeId, Self> {
        greeted.iter().map(|(id, hello)| (*id, hello.fitness())).collect()
    }
}

/// Every peer of this node, by address.
pub struct Peers {
    identity: Identity,
    connector: Arc<dyn PeerConnector>,
    links: Mutex<BTreeMap<String, Arc<PeerLink>>>,
}

impl Peers {
    /// No connection is opened before it is needed.
    pub fn new(identity: Identity, connector: Arc<dyn PeerConnector>) -> Arc<Self> {
        Arc::new(Self { identity, connector, links: Mutex::default() })
    }

    /// This node.
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Asks the node at `address` who it is.
    ///
    /// # Errors
    /// The status of the call: unreachable, too late, or refused.
    pub async fn hello(&self, address: &str, founders: &[String]) -> Result<Hello, Status> {
        self.ask_who(address, founders, None, FIRST_QUESTION_MAX).await
    }

    /// Asks who is at `address` now, and leaves the link that was kept: that may lead to whoever had the address before, and runs on.
    ///
    /// # Errors
    /// As [`Self::hello`].
    pub async fn hello_anew(&self, address: &str) -> Result<Hello, Status> {
        self.links.lock().expect("no one panics while holding it").remove(address);
        self.hello(address, &[]).await
    }

    async fn ask_who(&self, address: &str, founders: &[String], to: Option<Party>, deadline: Duration) -> Result<Hello, Status> {
        // Who is meant is known, and is asked again and again.
        let link = if to.is_some() { self.link(address) } else { self.passing_link(address) }?;
        let request = self.request(proto::HelloRequest { founders: founders.to_vec() }, to);
        let reply = link.unary(deadline, |mut client| async move { client.hello(request).await }).await?;
        Ok(Hello {
            cluster_id: take_uuid(&reply.cluster_id)?,
            node: take_node(reply.node)?,
            born: reply.born,
            shards: u16::try_from(reply.shards).map_err(|_| Status::invalid_argument("shards out of range"))?,
            founders: reply.founders,
            serves: !reply.not_serving,
            applies_behind: reply.applies_behind,
            unsound_shards: reply.unsound_shards.into_iter().map(take_shard).collect::<Result<_, _>>()?,
            disk_nearly_full: reply.disk_nearly_full,
            has_moved: false,
            heartbeat: (reply.heartbeat_ms > 0).then(|| Duration::from_millis(reply.heartbeat_ms)),
        })
    }

    /// Makes sure that a node which answered at one address is reached at the one that it advertises too, which goes into the membership for
    /// good.
    ///
    /// # Errors
    /// Permission denied where somebody else is there, else the status of the call: it may answer later.
    pub async fn check_advertised(&self, node: &NodeInfo, answered_at: &str) -> Result<(), Status> {
        let advertised = &node.peer_address;
        if advertised == answered_at {
            return Ok(());
        }
        let status = match self.hello_anew(advertised).await {
            Ok(hello) if Party::from(&hello.node) == Party::from(node) => return Ok(()),
            Ok(hello) => Status::permission_denied(format!("there is node {}", hello.node.node_id)),
            Err(status) => status,
        };
        let message = format!("it advertises {advertised} to its peers, where it does not answer: {}", status.message());
        Err(Status::new(status.code(), message))
    }

    /// Asks members how they are, each once and all side by side, which waits for no disk. Missing are those that do not answer soon, and those
    /// at whose address somebody else does.
    pub async fn greet(&self, nodes: Vec<NodeInfo>) -> BTreeMap<NodeId, Hello> {
        self.greet_each(nodes, 1, QUESTION_MAX).await
    }

    /// The same of those alone that answer several times in a row within `round_trip_max`.
    pub(crate) async fn greet_near(&self, nodes: Vec<NodeInfo>, round_trip_max: Duration) -> BTreeMap<NodeId, Hello> {
        self.greet_each(nodes, NEAR_GREETINGS, round_trip_max).await
    }

    async fn greet_each(&self, nodes: Vec<NodeInfo>, times: u32, deadline: Duration) -> BTreeMap<NodeId, Hello> {
        let nodes: BTreeMap<NodeId, NodeInfo> = nodes.into_iter().map(|node| (node.node_id, node)).collect();
        let greeted = nodes.into_iter().map(|(id, node)| async move {
            let meant = Party::from(&node);
            let ask = || self.ask_who(&node.peer_address, &[], Some(meant), deadline);
            for _ in 1..times {
                ask().await.ok()?;
            }
            let hello = ask().await.ok()?;
            (Party::from(&hello.node) == meant).then_some((id, hello.held_against(&node)))
        });
        join_all(greeted).await.into_iter().flatten().collect()
    }

    pub(crate) fn link(&self, address: &str) -> Result<Arc<PeerLink>, Status> {
        let mut links = self.links.lock().expect("no one panics while holding it");
        if let Some(link) = links.get(address) {
            return Ok(link.clone());
        }
        let link = self.new_link(address)?;
        links.insert(address.to_owned(), link.clone());
        Ok(link)
    }

    /// The link to a peer, or one that is not kept: whoever asks at any address must not fill the memory with links.
    fn passing_link(&self, address: &str) -> Result<Arc<PeerLink>, Status> {
        let kept = self.links.lock().expect("no one panics while holding it").get(address).cloned();
        kept.map_or_else(|| self.new_link(address), Ok)
    }

    fn new_link(&self, address: &str) -> Result<Arc<PeerLink>, Status> {
        let channel = self.connector.channel(address).map_err(Status::invalid_argument)?;
        Ok(Arc::new(PeerLink {
            channel: Mutex::new((channel, Instant::now())),
            connector: Arc::clone(&self.connector),
            address: address.to_owned(),
            closed_until: Mutex::default(),
            refusals: LogThrottle::default(),
            silence: PeerSilence::default(),
            beats: Mutex::default(),
            transfers: Mutex::default(),
        }))
    }

    #[cfg(test)]
    pub(crate) fn links_kept(&self) -> usize {
        self.links.lock().expect("no one panics while holding it").len()
    }

    /// A call's request with who calls and whom it means.
    pub(crate) fn request<T>(&self, message: T, to: Option<Party>) -> Request<T> {
        request(&self.identity, message, to)
    }

    /// The stream that carries all shards' heartbeats to one peer.
    pub(crate) fn beat_line(&self, node: &NodeInfo) -> Result<BeatLine, Status> {
        let link = self.link(&node.peer_address)?;
        let to = Party::from(node);
        let mut beats = link.beats.lock().expect("no one panics while holding it");
        beats.retain(|_, line| line.is_open());
        Ok(beats.entry(to).or_insert_with(|| BeatLine::open(self.identity, Arc::downgrade(&link), to)).clone())
    }

    /// Asks a shard's leader to change its members.
    pub(crate) async fn change_members(
        &self,
        leader: &NodeInfo,
        change: proto::ChangeMembersRequest,
        deadline: Duration,
    ) -> Result<(), Status> {
        self.ask(leader, deadline, change, |mut client, request| async move { client.change_members(request).await })
            .await
            .map(|_| ())
    }

    /// Asks a shard's leader for its read index, which it tells once a quorum has heard of it again.
    pub(crate) async fn read_index(
        &self,
        leader: &NodeInfo,
        shard: ShardId,
        behind: Behind,
        deadline: Duration,
    ) -> Result<u64, Status> {
        let message = proto::ReadIndexRequest { shard: u32::from(shard.0), settles: behind == Behind::TakenIn };
        let reply = self.ask(leader, deadline, message, |mut client, request| async move { client.read_index(request).await });
        Ok(reply.await?.index)
    }

    /// Puts one question to a member, and waits for its answer within `deadline`.
    pub(crate) async fn ask<M, R, F>(
        &self,
        node: &NodeInfo,
        deadline: Duration,
        message: M,
        call: impl FnOnce(PeerClient<Channel>, Request<M>) -> F,
    ) -> Result<R, Status>
    where
        F: Future<Output = Result<tonic::Response<R>, Status>>,
    {
        let link = self.link(&node.peer_address)?;
        let request = self.request(message, Some(Party::from(node)));
        link.unary(deadline, |client| call(client, request)).await
    }
}

/// A call's request with who calls and whom it means.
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

/// What a node answers to a hello, on the wire.
pub(crate) fn put_hello(hello: &Hello) -> proto::HelloReply {
    proto::HelloReply {
        cluster_id: crate::transport::wire::put_uuid(hello.cluster_id),
        node: Some(put_node(&hello.node)),
        born: hello.born,
        shards: u32::from(hello.shards),
        founders: hello.founders.clone(),
        not_serving: !hello.serves,
        applies_behind: hello.applies_behind,
        unsound_shards: hello.unsound_shards.iter().map(|shard| shard.0.into()).collect(),
        disk_nearly_full: hello.disk_nearly_full,
        heartbeat_ms: hello.heartbeat.map_or(0, |heartbeat| u64::try_from(heartbeat.as_millis()).unwrap_or(u64::MAX)),
    }
}

/// tonic says "transport error", and why stands behind that. Who was reached and does not greet as nodes do refuses this node; of a connection that
/// was open before, nobody knows what it has carried.
fn explained(status: Status) -> Status {
    let Some(first) = std::error::Error::source(&status) else { return status };
    let causes = || std::iter::successors(Some(first), |cause| cause.source());
    let is_stranger = |cause: &(dyn std::error::Error + 'static)| {
        cause.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::InvalidData)
    };
    let is_refusal = status.code() == Code::Unavailable && causes().any(is_stranger);
    let code = if is_refusal { Code::PermissionDenied } else { status.code() };
    let cause = causes().last().map(ToString::to_string).unwrap_or_default();
    let message = status.message();
    Status::new(code, if message.contains(&cause) { message.to_owned() } else { format!("{message}: {cause}") })
}

/// The channel to one peer.
pub(crate) struct PeerLink {
    /// And when it was made.
    channel: Mutex<(Channel, Instant)>,
    connector: Arc<dyn PeerConnector>,
    address: String,
    /// Until when the peer is left alone after it could not be reached.
    closed_until: Mutex<Option<Instant>>,
    refusals: LogThrottle,
    silence: PeerSilence,
    /// A node that is replaced and its successor may be members side by side, at one address.
    beats: Mutex<BTreeMap<Party, BeatLine>>,
    transfers: Mutex<Weak<TransferLine>>,
}

/// The connection that all checkpoints to and from one peer share, as long as one is on its way. Their receivers read nothing while they write a run:
/// in the link's own connection a few of them would use up its window, and heartbeats, entries and votes of all shards would wait.
pub(crate) struct TransferLine(Channel);

impl TransferLine {
    pub fn client(&self) -> PeerClient<Channel> {
        client_over(self.0.clone())
    }
}

fn client_over(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel).max_decoding_message_size(PEER_MESSAGE_BYTES_MAX).max_encoding_message_size(PEER_MESSAGE_BYTES_MAX)
}

impl PeerLink {
    pub fn client(&self) -> PeerClient<Channel> {
        client_over(self.channel.lock().expect("no one panics while holding it").0.clone())
    }

    /// To be held while a checkpoint travels.
    pub fn transfer_line(&self) -> Result<Arc<TransferLine>, Status> {
        let mut shared = self.transfers.lock().expect("no one panics while holding it");
        if let Some(line) = shared.upgrade() {
            return Ok(line);
        }
        let line = Arc::new(TransferLine(self.connector.channel(&self.address).map_err(Status::invalid_argument)?));
        *shared = Arc::downgrade(&line);
        Ok(line)
    }

    /// One question, one answer, within `deadline`.
    pub async fn unary<R, F>(&self, deadline: Duration, call: impl FnOnce(PeerClient<Channel>) -> F) -> Result<R, Status>
    where
        F: Future<Output = Result<tonic::Response<R>, Status>>,
    {
        self.check_open()?;
        match tokio::time::timeout(deadline, call(self.client())).await {
            Ok(Ok(response)) => {
                self.silence.end();
                Ok(response.into_inner())
            }
            Ok(Err(status)) => {
                self.note(&status);
                Err(explained(status))
            }
            Err(_) => {
                let late = Status::deadline_exceeded("the peer did not answer in time");
                self.note_silence(&late);
                Err(late)
            }
        }
    }

    /// Says why a peer is not reached, once that has lasted: between two nodes that lead nothing it shows in no other way.
    fn note_silence(&self, status: &Status) {
        if let Some(lasts) = self.silence.goes_on() {
            let reason = explained(status.clone());
            tracing::warn!(peer = self.address, ?lasts, reason = reason.message(), "a peer is not reached");
        }
    }

    /// Refuses while the peer is left alone.
    pub fn check_open(&self) -> Result<(), Status> {
        let mut closed_until = self.closed_until.lock().expect("no one panics while holding it");
        match *closed_until {
            Some(until) if Instant::now() < until => Err(Status::unavailable("the peer could not be reached a moment ago")),
            Some(_) => {
                *closed_until = None;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Takes note of a failed call.
    pub fn note(&self, status: &Status) {
        // What has a source is the transport's own: the peer may have hung up after its greeting.
        if status.code() == Code::Unavailable || std::error::Error::source(status).is_some() {
            *self.closed_until.lock().expect("no one panics while holding it") = Some(Instant::now() + UNREACHABLE_PAUSE);
            self.note_silence(status);
        } else if status.code() == Code::PermissionDenied {
            self.reconnect();
            if self.refusals.is_due() {
                // A node that its peers refuse looks like one that has no leader: only its log can tell why.
                tracing::warn!(peer = self.address, reason = status.message(), "a peer refuses this node");
            }
        }
    }

    /// The peer's name may have led to another node, whose connection would last for ever.
    fn reconnect(&self) {
        let mut channel = self.channel.lock().expect("no one panics while holding it");
        if channel.1.elapsed() >= RECONNECT_INTERVAL_MIN
            && let Ok(new) = self.connector.channel(&self.address)
        {
            *channel = (new, Instant::now());
        }
    }
}
