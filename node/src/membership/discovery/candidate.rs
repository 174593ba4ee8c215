//! A node without a usable identity. It serves only probes and `Discover`, and polls its peers until it can write one.
//!
//! Invariant: a node that has told a peer that it is empty adopts no list of initial members that it asked for earlier. That peer
//! may have been wiped since it made the list, and be making another.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairn_api::readiness::NotReady;
use cairn_machine::NodeId;
use cairn_raft::limits::{PEER_HEADERS_BYTES_MAX, PEER_STREAMS_MAX};
use cairn_raft::{Identity, NodeInfo, PeerConnector};
use cairn_storage::log::Log;
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::service::InterceptorLayer;
use tonic::transport::Server;
use uuid::Uuid;

use super::Waiting;
use super::candidate_service::{CallingCluster, CandidateService};
use super::client::{Peer, Phase, describe};
use super::joining::ANNOUNCE_INTERVAL;
use super::survey::{PeerStates, REPLACE_REMEDY, Step, Survey, shards_of_new_cluster};
use super::wire::{MESSAGE_BYTES_MAX, put_node};
use crate::core::components::{Components, DiscoveryRules};
use crate::core::{CoreSlot, WaitReason};
use crate::data_dir::candidate::{self, Candidate, Past};
use crate::data_dir::identity::{self, Record};
use crate::data_dir::owner::{self, Marks};
use crate::data_dir::{cluster_name, founders, log_dir, old_files};
use crate::error::StartError;
use crate::network::keep_serving;
use crate::network::proto::discovery_server::DiscoveryServer;
use crate::network::proto::{DiscoverRequest, DiscoverResponse, JoinRequest, State};
use crate::ports::Ports;
use crate::ports::http::Probes;
use crate::runtime::resources::{Resources, StartupGuard};
use crate::settings::{SHARDS_DEFAULT, Settings, is_loopback};
use crate::telemetry::metrics::Metrics;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of a node without `discovery.peers`. It asks for no membership change, so its polls are cheap.
const QUICK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long it polls that often.
const QUICK_POLLS_FOR: Duration = Duration::from_secs(2);
/// How long a candidate listens for members that are not listed before it bootstraps.
const LISTEN_MIN: Duration = ANNOUNCE_INTERVAL.saturating_mul(3);

pub(super) const QUORUM_REMEDY: &str = "start the other nodes, or use `cairn restore` if most of them have lost their data";

/// How the settings say that a node gets its identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// It bootstraps a cluster with `discovery.peers`, or asks their cluster for a node id.
    Peers,
    /// It bootstraps a cluster with `cluster.founders`, under its `node.id`.
    Founders,
    /// It waits until an operator adds it, under its `node.id`.
    Join,
}

/// What the directory holds.
pub(super) enum Origin {
    Empty,
    Corrupt(Corruption),
    /// An identity and empty logs, from a bootstrap that stored the identity before the initial members had agreed.
    Unfinished(Record),
}

/// Why a directory's identity cannot be used.
pub(super) struct Corruption {
    /// `None` if the identity file itself is lost.
    pub former: Option<Identity>,
    pub reason: String,
}

/// The inputs of a search for an identity.
pub(super) struct Candidacy<'a> {
    /// Gets the ports that were chosen for port 0.
    pub settings: &'a mut Settings,
    pub components: &'a Components,
    pub dir: &'a Path,
    pub rules: &'a dyn DiscoveryRules,
    pub waiting: &'a Waiting,
    pub origin: Origin,
    pub random: StdRng,
}

/// What the candidate becomes.
struct Outcome {
    record: Record,
    /// Empty if it joins an existing cluster.
    founders: Vec<NodeInfo>,
}

/// What does not change between polls.
struct Poller {
    mode: Mode,
    own: NodeInfo,
    past: Past,
    is_empty: bool,
    listed: Vec<String>,
    /// The node ids of `listed`, if the settings give them.
    node_ids: Vec<NodeId>,
    request: DiscoverRequest,
    service: CandidateService,
    connector: Arc<dyn PeerConnector>,
    started: Instant,
}

impl Candidacy<'_> {
    /// Returns true once the directory has an identity, or false if the wait was cancelled. The ports are closed again.
    pub(super) async fn run(mut self) -> Result<bool, StartError> {
        let resources = Arc::<Resources>::default();
        let unfinished = Arc::clone(&resources);
        let guard = StartupGuard::new(async move {
            // Nothing is lost with a candidate's connections.
            unfinished.abort.cancel();
            unfinished.end(Instant::now()).await;
        });
        let mut failed = resources.failed.subscribe();
        let failure = async { failed.wait_for(Option::is_some).await.ok()?.clone() };
        let outcome = tokio::select! {
            biased;
            Some(failure) = failure => Err(StartError::Failed(failure)),
            () = self.waiting.cancel.cancelled() => Ok(false),
            outcome = self.serve_and_poll(&resources) => outcome.map(|()| true),
        };
        guard.run().await;
        outcome
    }

    async fn serve_and_poll(&mut self, resources: &Resources) -> Result<(), StartError> {
        let (_readiness_sender, readiness) = watch::channel(vec![NotReady::WaitingForCluster]);
        let reason = WaitReason::new(Some("asking the peers"));
        let probes = Probes { metrics: Metrics::new(0), readiness, wait_reason: reason.subscribe(), core: CoreSlot::default() };
        let Ports { client, peer, connector, addresses, .. } =
            Ports::open(self.settings, self.components, probes, resources).await?;
        // It was bound only to report a conflict early. Clients try another node while it is closed.
        drop(client);
        self.settings.keep_ports(&addresses);

        let poller = self.poller(connector).await?;
        let serving = Server::builder()
            .max_concurrent_streams(Some(PEER_STREAMS_MAX))
            .http2_max_header_list_size(Some(PEER_HEADERS_BYTES_MAX))
            .layer(InterceptorLayer::new(poller.service.clone()))
            .add_service(DiscoveryServer::new(poller.service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX))
            .serve_with_incoming_shutdown(peer.into_stream(), resources.stop.clone().cancelled_owned());
        resources.track(keep_serving("peer", serving, resources.stop.clone(), resources.failed.clone()));

        if let Origin::Corrupt(Corruption { reason, .. }) = &self.origin {
            tracing::error!(reason, "this node's data is unusable; it replaces itself once every shard has a quorum without it");
        }
        let waiting = self.waiting;
        let identity = Identity { cluster_id: Uuid::nil(), node_id: poller.own.node_id, instance_id: poller.own.instance_id };
        let report_waiting = || drop(waiting.node.set((addresses.clone(), identity)));
        if !poller.is_sole_founder() {
            report_waiting();
        }
        let outcome = loop {
            match (self.poll(&poller).await, &self.origin) {
                (Ok(outcome), _) => break outcome,
                (Err(None), _) => {}
                (Err(Some(why)), Origin::Corrupt(damage)) => {
                    reason.set(format!("{}; its files are kept, because {why}", damage.reason))
                }
                (Err(Some(why)), _) => {
                    reason.set(why);
                    report_waiting();
                }
            }
            let is_quick = poller.mode != Mode::Peers && poller.started.elapsed() < QUICK_POLLS_FOR;
            tokio::time::sleep(if is_quick { QUICK_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        };
        self.write(outcome, poller.past).await
    }

    async fn poller(&mut self, connector: Arc<dyn PeerConnector>) -> Result<Poller, StartError> {
        let Candidate { instance_id, past } = self.candidate().await?;
        let Settings { cluster, discovery, node, .. } = &*self.settings;
        let mut founders = Vec::from_iter(cluster.founders.iter().map(|it| (NodeId(it.node_id), it.peer_address.clone())));
        founders.sort();
        let (node_ids, founders): (Vec<_>, Vec<_>) = founders.into_iter().unzip();
        let (mode, node_id, listed, cluster_name) = if discovery.is_enabled() {
            (Mode::Peers, 0, discovery.peer_addresses(), discovery.cluster_name.clone())
        } else {
            (if cluster.join { Mode::Join } else { Mode::Founders }, node.id, founders, cluster.id.to_string())
        };
        let is_empty = past == Past::Empty && !cluster.join && (mode == Mode::Founders || cluster.id.is_nil());
        let (peer_address, client_address) = (self.settings.peer_address().to_owned(), self.settings.client_address().to_owned());
        let own = NodeInfo { node_id: NodeId(node_id), instance_id, peer_address, client_address };
        let response = DiscoverResponse {
            cluster_name: cluster_name.clone(),
            state: if is_empty { State::Empty } else { State::Joining }.into(),
            node: Some(put_node(&own)),
            shards: self.own_shards().unwrap_or(SHARDS_DEFAULT).into(),
            adopts_shards: self.own_shards().is_none(),
            peers: listed.clone(),
            ..DiscoverResponse::default()
        };
        let service = CandidateService::new(response, mode, cluster.id, self.components.state_machine.version());
        let request = DiscoverRequest { cluster_name, process_id: self.random.random_range(1..=u64::MAX), ..Default::default() };
        Ok(Poller { mode, own, past, is_empty, listed, node_ids, request, service, connector, started: Instant::now() })
    }

    /// The stored candidate, or a new one if there is none that fits the directory.
    async fn candidate(&mut self) -> Result<Candidate, StartError> {
        let past = match &self.origin {
            Origin::Empty => Past::Empty,
            Origin::Corrupt(damage) => Past::Member { cluster_id: damage.former.map(|former| former.cluster_id) },
            // Another initial member may have recorded this instance id.
            Origin::Unfinished(record) => return Ok(Candidate { instance_id: record.identity.instance_id, past: Past::Empty }),
        };
        let (fs, unusable) = (&*self.components.fs, StartError::of_dir(self.dir));
        let stored = candidate::read(fs, self.dir).await.map_err(&unusable)?;
        let stored = stored.filter(|stored| stored.past != Past::Empty || past == Past::Empty);
        let candidate = stored.unwrap_or_else(|| Candidate { past, instance_id: self.random_uuid() });
        // Also if it is stored: a killed process may have left it unsynced.
        candidate::write(fs, self.dir, &candidate).await.map_err(unusable)?;
        Ok(candidate)
    }

    /// One round. The error says why the node waits, unless it only has to ask again.
    async fn poll(&mut self, poller: &Poller) -> Result<Outcome, Option<String>> {
        let (news, callers) = poller.service.begin_round();
        let called_by = poller.service.called_by();
        if poller.mode == Mode::Join {
            return Ok(self.await_operator(poller, called_by)?);
        }
        let called_by = called_by.map(|cluster| cluster.id);
        let has_listened = poller.started.elapsed() >= LISTEN_MIN || poller.mode == Mode::Founders && !self.may_be_known();
        let peer_states = match poller.is_sole_founder() {
            true => PeerStates::new(),
            false => poller.ask(poller.listed.iter().cloned().chain(callers).collect()).await,
        };
        if let Origin::Unfinished(record) = &self.origin {
            let own = record.identity.cluster_id;
            let is_member = |phase: &Phase| matches!(phase, Phase::Member { cluster_id, .. } if *cluster_id == own);
            if called_by == Some(own) || peer_states.values().flatten().any(|peer_state| is_member(&peer_state.phase)) {
                return Ok(Outcome { record: record.clone(), founders: Vec::new() });
            }
        }
        let former_cluster = if let Past::Member { cluster_id } = poller.past { cluster_id } else { None };
        let name = self.settings.cluster.id;
        let new_shards = shards_of_new_cluster(self.own_shards(), &peer_states);
        let survey = Survey {
            cluster_name: &poller.request.cluster_name,
            listed: &poller.listed,
            node_ids: &poller.node_ids,
            shards: new_shards,
            instance_id: poller.own.instance_id,
            is_empty: poller.is_empty,
            cluster_id: former_cluster.or(Some(name).filter(|name| !name.is_nil())),
            rules: self.rules,
        };
        // A cluster of one need not be reachable.
        let step = if poller.is_sole_founder() { Step::Bootstrap(vec![poller.own.clone()]) } else { survey.decide(&peer_states) };
        let (cluster_id, shards, founders) = match (step, called_by) {
            (Step::Wait(reason), _) => return Err(Some(reason)),
            (Step::Join { cluster_id, shards, members }, _) => {
                return Ok(self.join(poller, cluster_id, shards, &members).await?);
            }
            (Step::Adopt { cluster_id, shards, founders }, _) => (cluster_id, shards, founders),
            (Step::Bootstrap(_), Some(cluster_id)) => {
                let remedy = "If that cluster is gone, restart this node";
                return Err(Some(format!("cluster {cluster_id} expects a member at this address: {REPLACE_REMEDY}. {remedy}")));
            }
            (Step::Bootstrap(_), None) if !has_listened => return Err(None),
            (Step::Bootstrap(founders), None) => {
                if !poller.is_sole_founder() {
                    poller.check_advertised(&founders).await?;
                }
                let random = self.random_uuid();
                (self.rules.cluster_id(random, name), new_shards, founders)
            }
        };
        if !poller.service.stop_being_empty(Some(news)) {
            return Err(None);
        }
        let own = founders.iter().find(|node| node.instance_id == poller.own.instance_id).expect("the survey checks that");
        let identity = Identity { cluster_id, node_id: own.node_id, instance_id: own.instance_id };
        Ok(Outcome { record: Record { identity, shards }, founders })
    }

    /// A node that an operator adds learns the cluster's id and shard count from the probe that begins the change.
    fn await_operator(&self, poller: &Poller, called_by: Option<CallingCluster>) -> Result<Outcome, String> {
        let NodeInfo { node_id, instance_id, ref peer_address, .. } = poller.own;
        let cluster = called_by.and_then(|cluster| Some((cluster.id, self.own_shards().or(cluster.shards)?)));
        let (cluster_id, shards) = cluster.ok_or_else(|| {
            format!(
                "waiting to be added: run `cairn cluster add {peer_address}`, or `cairn cluster replace OLD_ID {peer_address}`"
            )
        })?;
        let identity = Identity { cluster_id, node_id, instance_id };
        Ok(Outcome { record: Record { identity, shards }, founders: Vec::new() })
    }

    /// The shard count in the settings, or else that of an unfinished bootstrap. `None` if the node adopts any.
    fn own_shards(&self) -> Option<u16> {
        let stored = if let Origin::Unfinished(record) = &self.origin { Some(record.shards) } else { None };
        self.settings.cluster.shards.or(stored)
    }

    /// Whether an existing cluster might call this node. A trial node need not wait for that: it keeps no data, or is reachable
    /// only from its own machine and not through a proxy.
    fn may_be_known(&self) -> bool {
        let settings = &*self.settings;
        settings.data_dir.is_some() && !(is_loopback(&settings.listen.peer) && is_loopback(settings.peer_address()))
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
                    let admitted = Identity { cluster_id, node_id, instance_id: poller.own.instance_id };
                    let identity = self.rules.successor(self.former(), admitted);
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
        let (wal_id, identity @ Identity { cluster_id, node_id, .. }) = (self.random_uuid(), record.identity);
        let (fs, dir, unusable) = (&*self.components.fs, self.dir, StartError::of_dir(self.dir));
        match &self.origin {
            // The marks tell the next start that the others have finished the bootstrap.
            Origin::Unfinished(old) if *old == record => {
                return Marks::read(fs, dir).await?.complete(identity, wal_id).await.map_err(unusable);
            }
            Origin::Unfinished(_) => {}
            Origin::Empty | Origin::Corrupt(_) => {
                // Again, because a disk may have been mounted during the wait.
                if !super::is_own(fs, dir, self.rules, self.former()).await? {
                    return Err(unusable(std::io::Error::other("another disk was mounted while the node waited: restart it")));
                }
                if past != Past::Empty {
                    let Components { blocking, engine, .. } = self.components;
                    old_files::set_aside(fs, &**blocking, Arc::clone(engine), self.settings.of_engine(), dir, node_id)
                        .await
                        .map_err(&unusable)?;
                }
                Log::create(fs, &log_dir(dir)).await?;
                owner::write(fs, dir, identity, wal_id).await.map_err(&unusable)?;
                cluster_name::write(fs, dir, &self.settings.discovery).await.map_err(&unusable)?;
            }
        }
        if !founders.is_empty() {
            founders::write(fs, dir, cluster_id, &founders).await.map_err(unusable)?;
        }
        identity::write(fs, dir, &record).await?;
        match founders.len() {
            0 => tracing::info!(cluster = %cluster_id, node = %node_id, "admitted to the cluster under a new node id"),
            voters => tracing::info!(cluster = %cluster_id, node = %node_id, voters, "bootstrapped the cluster"),
        }
        Ok(())
    }

    /// The identity whose files are damaged.
    fn former(&self) -> Option<Identity> {
        if let Origin::Corrupt(damage) = &self.origin { damage.former } else { None }
    }

    fn random_uuid(&mut self) -> Uuid {
        uuid::Builder::from_random_bytes(self.random.random()).into_uuid()
    }
}

impl Poller {
    fn is_sole_founder(&self) -> bool {
        self.node_ids.len() == 1
    }

    async fn ask(&self, addresses: BTreeSet<String>) -> PeerStates {
        let peer_states = addresses.into_iter().map(|address| async move {
            let peer_state = Peer::at(&self.connector, &address).discover(self.request.clone()).await;
            (address, peer_state.map_err(|status| describe(&status)))
        });
        join_all(peer_states.collect::<Vec<_>>()).await.into_iter().collect()
    }

    /// Checks that each initial member responds at the address that the membership will record.
    async fn check_advertised(&self, founders: &[NodeInfo]) -> Result<(), String> {
        let peer_states = self.ask(founders.iter().map(|node| node.peer_address.clone()).collect()).await;
        for node in founders {
            let found = match &peer_states[&node.peer_address] {
                Ok(peer_state) if peer_state.node.instance_id == node.instance_id => continue,
                Ok(_) => "another node responds",
                Err(reason) => reason,
            };
            let address = &node.peer_address;
            return Err(format!("a listed peer advertises {address}, but is not there ({found}): check its advertised address"));
        }
        Ok(())
    }
}
