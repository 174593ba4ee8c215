//! A node without a usable identity. It serves only probes and `Discover`, and polls its peers until it can write one.
//!
//! Invariant: a node that has told a peer that it is empty adopts no list of initial members that it asked for earlier. That peer
//! may have been wiped since it made the list, and be making another.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_machine::NodeId;
use cairn_raft::limits::{PEER_HEADERS_BYTES_MAX, PEER_STREAMS_MAX};
use cairn_raft::{Identity, NodeInfo, PeerConnector};
use cairn_storage::log::Log;
use futures::future::join_all;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::DiscoveryRules;
use super::client::{Peer, describe};
use super::joining::{ANNOUNCE_INTERVAL, WaitReason};
use super::survey::{Answers, Step, Survey};
use super::wire::{
    DiscoverRequest, DiscoverResponse, Discovery, DiscoveryServer, JoinRequest, JoinResponse, MESSAGE_BYTES_MAX, State, put_node,
};
use crate::components::Components;
use crate::data_dir::candidate::{self, Candidate, Past};
use crate::data_dir::identity::{self, Record};
use crate::data_dir::wal_owner::{self, Owner};
use crate::data_dir::{founders, log_dir, old_files};
use crate::error::StartError;
use crate::forwarding::CoreSlot;
use crate::lifecycle::ports::Ports;
use crate::lifecycle::shutdown::{Resources, StartupGuard};
use crate::server;
use crate::settings::Settings;
use crate::telemetry::http::Probes;
use crate::telemetry::metrics::Metrics;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a candidate listens for members that are not listed before it bootstraps.
const LISTEN_MIN: Duration = ANNOUNCE_INTERVAL.saturating_mul(3);
/// How long such a member is remembered after its last call.
const REMEMBER_MEMBER: Duration = Duration::from_secs(10);
/// Limit on the callers of each kind that are remembered.
const CALLERS_MAX: usize = 256;

pub(super) const QUORUM_REMEDY: &str = "start the other nodes, or use `cairn restore` if most of them have lost their data";

/// Why a directory's identity cannot be used.
pub(super) struct Damage {
    /// `None` if the identity file itself is lost.
    pub former: Option<Identity>,
    pub reason: String,
}

/// The inputs of a search for an identity.
pub(super) struct Candidacy<'a> {
    pub settings: &'a Settings,
    pub components: &'a Components,
    pub dir: &'a Path,
    pub rules: &'a dyn DiscoveryRules,
    pub damage: Option<Damage>,
    pub random: StdRng,
}

/// What the candidate becomes.
struct Outcome {
    record: Record,
    /// Empty if it joins an existing cluster.
    founders: Vec<NodeInfo>,
}

/// The state that the poll loop shares with the server.
struct Shared {
    response: DiscoverResponse,
    /// The runs of other candidates that have asked.
    askers: BTreeSet<u64>,
    /// The members that have called, and when.
    members: BTreeMap<String, Instant>,
    /// Counts new callers of both kinds. A round of answers is void if it changed meanwhile.
    news: u64,
}

#[derive(Clone)]
struct CandidateService(Arc<Mutex<Shared>>);

/// What does not change between polls.
struct Poller {
    own: NodeInfo,
    past: Past,
    is_empty: bool,
    listed: Vec<String>,
    request: DiscoverRequest,
    service: CandidateService,
    connector: Arc<dyn PeerConnector>,
    started: Instant,
}

impl Candidacy<'_> {
    /// Returns once the directory has a new identity and an empty WAL, and the ports are closed again.
    pub(super) async fn run(mut self) -> Result<(), StartError> {
        let resources = Arc::<Resources>::default();
        let unfinished = Arc::clone(&resources);
        let guard = StartupGuard::new(async move { unfinished.end(Instant::now()).await });
        let mut failed = resources.failed.subscribe();
        let failure = async { failed.wait_for(Option::is_some).await.ok()?.clone() };
        let outcome = tokio::select! {
            biased;
            Some(failure) = failure => Err(StartError::Failed(failure)),
            outcome = self.serve_and_poll(&resources) => outcome,
        };
        guard.run().await;
        outcome
    }

    async fn serve_and_poll(&mut self, resources: &Resources) -> Result<(), StartError> {
        let settings = self.settings;
        let (_readiness_sender, readiness) = watch::channel(vec![NotReady::WaitingForCluster]);
        let reason = WaitReason::new(Some("asking the peers"));
        let probes = Probes { metrics: Metrics::new(0), readiness, wait_reason: reason.subscribe(), core: CoreSlot::default() };
        let Ports { client, peer, connector, .. } = Ports::open(settings, self.components, probes, resources).await?;
        // It was bound only to report a conflict early. Clients try another node while it is closed.
        drop(client);

        let Candidate { birth_id, past } = self.candidate().await?;
        let (peer_address, client_address) = (settings.peer_address().to_owned(), settings.client_address().to_owned());
        let own = NodeInfo { node_id: NodeId(0), birth_id, peer_address, client_address };
        let is_empty = past == Past::Empty && !settings.cluster.join && settings.cluster.id.is_nil();
        let (listed, cluster_name) = (settings.discovery.peer_addresses(), settings.discovery.cluster_name.clone());
        let response = DiscoverResponse {
            cluster_name: cluster_name.clone(),
            state: if is_empty { State::Empty } else { State::Joining }.into(),
            node: Some(put_node(&own)),
            shards: settings.cluster.shards.into(),
            peers: listed.clone(),
            ..DiscoverResponse::default()
        };
        let shared = Shared { response, askers: BTreeSet::new(), members: BTreeMap::new(), news: 0 };
        let service = CandidateService(Arc::new(Mutex::new(shared)));
        let serving = Server::builder()
            .max_concurrent_streams(Some(PEER_STREAMS_MAX))
            .http2_max_header_list_size(Some(PEER_HEADERS_BYTES_MAX))
            .add_service(DiscoveryServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
            .serve_with_incoming_shutdown(peer.into_stream(), resources.stop.clone().cancelled_owned());
        resources.track(server::keep_serving("peer", serving, resources.stop.clone(), resources.failed.clone()));

        if let Some(Damage { reason, .. }) = &self.damage {
            tracing::error!(reason, "this node's data is unusable; it replaces itself once every shard has a quorum without it");
        }
        let request = DiscoverRequest { cluster_name, process_id: self.random.random_range(1..=u64::MAX), ..Default::default() };
        let poller = Poller { own, past, is_empty, listed, request, service, connector, started: Instant::now() };
        let outcome = loop {
            match (self.poll(&poller).await, &self.damage) {
                (Ok(outcome), _) => break outcome,
                (Err(None), _) => {}
                (Err(Some(why)), None) => reason.set(why),
                (Err(Some(why)), Some(damage)) => reason.set(format!("{}; its files are kept, because {why}", damage.reason)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        self.write(outcome, past).await
    }

    /// The stored candidate, or a new one if there is none that fits the directory.
    async fn candidate(&mut self) -> Result<Candidate, StartError> {
        let fs = &*self.components.fs;
        let stored = candidate::read(fs, self.dir).await.map_err(|error| self.unusable(error))?;
        let candidate = stored.filter(|stored| stored.past != Past::Empty || self.damage.is_none()).unwrap_or_else(|| {
            let past = |damage: &Damage| Past::Member { cluster_id: damage.former.map(|former| former.cluster_id) };
            Candidate { past: self.damage.as_ref().map_or(Past::Empty, past), birth_id: self.draw_uuid() }
        });
        // Also if it is stored: a killed process may have left it unsynced.
        candidate::write(fs, self.dir, &candidate).await.map_err(|error| self.unusable(error))?;
        Ok(candidate)
    }

    /// One round. The error says why the node waits, unless it only has to ask again.
    async fn poll(&mut self, poller: &Poller) -> Result<Outcome, Option<String>> {
        let (news, callers) = poller.service.begin_round();
        let has_listened = poller.started.elapsed() >= LISTEN_MIN;
        let answers = poller.ask(poller.listed.iter().cloned().chain(callers).collect()).await;
        let former_cluster = if let Past::Member { cluster_id } = poller.past { cluster_id } else { None };
        let survey = Survey {
            cluster_name: &self.settings.discovery.cluster_name,
            listed: &poller.listed,
            shards: self.settings.cluster.shards,
            birth_id: poller.own.birth_id,
            is_empty: poller.is_empty,
            cluster_id: former_cluster.or(Some(self.settings.cluster.id).filter(|id| !id.is_nil())),
            rules: self.rules,
        };
        let (cluster_id, shards, founders) = match survey.decide(&answers) {
            Step::Wait(reason) => return Err(Some(reason)),
            Step::Join { cluster_id, shards, members } => return Ok(self.join(poller, cluster_id, shards, &members).await?),
            Step::Adopt { cluster_id, shards, founders } => (cluster_id, shards, founders),
            Step::Bootstrap(_) if !has_listened => return Err(None),
            Step::Bootstrap(founders) => {
                poller.check_advertised(&founders).await?;
                (self.draw_uuid(), self.settings.cluster.shards, founders)
            }
        };
        if !poller.service.stop_being_empty(Some(news)) {
            return Err(None);
        }
        let own = founders.iter().find(|node| node.birth_id == poller.own.birth_id).expect("the survey checks that");
        let identity = Identity { cluster_id, node_id: own.node_id, birth_id: own.birth_id };
        Ok(Outcome { record: Record { identity, shards }, founders })
    }

    /// Asks each member in turn for a node id.
    async fn join(&self, poller: &Poller, cluster_id: Uuid, shards: u16, members: &[String]) -> Result<Outcome, String> {
        if let Some(problem) = super::problems_with_shards(self.settings, shards).first() {
            return Err(format!("the cluster has {shards} shards, so restart this node with other settings: {problem}"));
        }
        let request = JoinRequest {
            cluster_id: cluster_id.to_string(),
            node: Some(put_node(&poller.own)),
            heartbeat_ms: self.settings.raft.heartbeat_interval_ms,
            has_old_files: poller.past != Past::Empty,
        };
        let mut refusals = Vec::new();
        for address in members {
            match Peer::at(&poller.connector, address).admit(request.clone()).await {
                Ok(node_id) => {
                    poller.service.stop_being_empty(None);
                    let admitted = Identity { cluster_id, node_id, birth_id: poller.own.birth_id };
                    let identity = self.rules.successor(self.damage.as_ref().and_then(|damage| damage.former), admitted);
                    return Ok(Outcome { record: Record { identity, shards }, founders: Vec::new() });
                }
                Err(status) => refusals.push((describe(&status), address)),
            }
        }
        refusals.dedup_by(|next, previous| next.0 == previous.0);
        let each: Vec<_> = refusals.iter().map(|(reason, address)| format!("{address} does not admit it: {reason}")).collect();
        Err(each.join("; "))
    }

    /// Writes the identity last. Until then a restart resumes as the same candidate, and gets the same node id.
    async fn write(&mut self, Outcome { record, founders }: Outcome, past: Past) -> Result<(), StartError> {
        let owner = Owner { birth_id: record.identity.birth_id, wal_id: self.draw_uuid() };
        let (fs, Identity { cluster_id, node_id, .. }) = (&*self.components.fs, record.identity);
        if past != Past::Empty {
            let set_aside = old_files::set_aside(self.components, &self.settings.storage, self.dir, node_id);
            set_aside.await.map_err(|error| self.unusable(error))?;
        }
        Log::create(fs, &log_dir(self.dir)).await?;
        wal_owner::write(fs, self.dir, owner).await.map_err(|error| self.unusable(error))?;
        if !founders.is_empty() {
            founders::write(fs, self.dir, cluster_id, &founders).await.map_err(|error| self.unusable(error))?;
        }
        identity::write(fs, self.dir, &record).await?;
        match founders.len() {
            0 => tracing::info!(cluster = %cluster_id, node = %node_id, "admitted to the cluster under a new node id"),
            voters => tracing::info!(cluster = %cluster_id, node = %node_id, voters, "bootstrapped the cluster"),
        }
        Ok(())
    }

    fn draw_uuid(&mut self) -> Uuid {
        uuid::Builder::from_random_bytes(self.random.random()).into_uuid()
    }

    fn unusable(&self, error: std::io::Error) -> StartError {
        StartError::Directory { dir: self.dir.to_owned(), error }
    }
}

impl Poller {
    async fn ask(&self, addresses: BTreeSet<String>) -> Answers {
        let answers = addresses.into_iter().map(|address| async move {
            let answer = Peer::at(&self.connector, &address).discover(self.request.clone()).await;
            (address, answer.map_err(|status| describe(&status)))
        });
        join_all(answers.collect::<Vec<_>>()).await.into_iter().collect()
    }

    /// Checks that each initial member responds at the address that the membership will record.
    async fn check_advertised(&self, founders: &[NodeInfo]) -> Result<(), String> {
        let answers = self.ask(founders.iter().map(|node| node.peer_address.clone()).collect()).await;
        for node in founders {
            let found = match &answers[&node.peer_address] {
                Ok(answer) if answer.node.birth_id == node.birth_id => continue,
                Ok(_) => "another node responds",
                Err(reason) => reason,
            };
            let address = &node.peer_address;
            return Err(format!("a listed peer advertises {address}, but is not there ({found}): check its --advertise-host"));
        }
        Ok(())
    }
}

impl CandidateService {
    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().expect("lock is not poisoned")
    }

    /// Returns the count of new callers, and the members that have called recently.
    fn begin_round(&self) -> (u64, Vec<String>) {
        let mut shared = self.lock();
        shared.members.retain(|_, called| called.elapsed() < REMEMBER_MEMBER);
        (shared.news, shared.members.keys().cloned().collect())
    }

    /// Returns false, and changes nothing, if there has been a new caller since the count `news`.
    fn stop_being_empty(&self, news: Option<u64>) -> bool {
        let mut shared = self.lock();
        let is_current = news.is_none_or(|news| news == shared.news);
        if is_current {
            shared.response.set_state(State::Joining);
        }
        is_current
    }
}

#[tonic::async_trait]
impl Discovery for CandidateService {
    async fn discover(&self, request: Request<DiscoverRequest>) -> Result<Response<DiscoverResponse>, Status> {
        let DiscoverRequest { cluster_name, process_id, member_address } = request.into_inner();
        let mut shared = self.lock();
        if cluster_name == shared.response.cluster_name {
            if shared.askers.len() >= CALLERS_MAX {
                shared.askers.clear();
            }
            let mut is_new = process_id != 0 && shared.askers.insert(process_id);
            if cairn_api::is_address(&member_address) && shared.members.len() < CALLERS_MAX {
                is_new |= shared.members.insert(member_address, Instant::now()).is_none();
            }
            shared.news += u64::from(is_new);
        }
        Ok(Response::new(shared.response.clone()))
    }

    async fn admit(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Err(Status::unavailable("it is not a member"))
    }

    async fn promote(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Err(Status::unavailable("it is not a member"))
    }
}
