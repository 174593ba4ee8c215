//! The peer port of a candidate: it describes itself to other candidates, and learns of existing clusters from their members' calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cairn_raft::PeerCall;
use tokio::time::Instant;
use tonic::service::Interceptor;
use tonic::{Request, Response, Status};
use uuid::Uuid;

use super::candidate::Mode;
use crate::data_dir::cluster_id::is_named;
use crate::network::proto::discovery_server::Discovery;
use crate::network::proto::{DiscoverRequest, DiscoverResponse, JoinRequest, JoinResponse, State};

/// How long a member that is not listed is remembered after its last call.
const REMEMBER_MEMBER: Duration = Duration::from_secs(10);
/// Limit on the callers of each kind that are remembered.
const CALLERS_MAX: usize = 256;

/// The state that the poll loop shares with the server.
struct Shared {
    response: DiscoverResponse,
    /// The runs of other candidates that have asked.
    callers: BTreeSet<u64>,
    /// The members that have called, and when.
    members: BTreeMap<String, Instant>,
    /// Counts new callers of all kinds. A round of answers is void if it changed meanwhile.
    news: u64,
    /// See [`CandidateService::called_by`].
    called_by: Option<CallingCluster>,
}

/// A cluster whose member has called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallingCluster {
    pub id: Uuid,
    /// Its shard count, if the call was the probe of a joining node.
    pub shards: Option<u16>,
}

#[derive(Clone)]
pub(super) struct CandidateService {
    shared: Arc<Mutex<Shared>>,
    mode: Mode,
    /// The node's `cluster.id`.
    name: Uuid,
    state_machine_version: u16,
}

impl CandidateService {
    pub(super) fn new(response: DiscoverResponse, mode: Mode, name: Uuid, state_machine_version: u16) -> Self {
        let shared = Shared { response, callers: BTreeSet::new(), members: BTreeMap::new(), news: 0, called_by: None };
        Self { shared: Arc::new(Mutex::new(shared)), mode, name, state_machine_version }
    }

    /// The cluster of this node's `cluster.id` that has probed it as a joining node, or called it as an initial member.
    pub(super) fn called_by(&self) -> Option<CallingCluster> {
        self.lock().called_by
    }

    fn note_cluster(&self, cluster: CallingCluster) {
        let mut shared = self.lock();
        shared.news += u64::from(shared.called_by.replace(cluster).is_none());
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().expect("lock is not poisoned")
    }

    /// Returns the count of new callers, and the members that have called recently.
    pub(super) fn begin_round(&self) -> (u64, Vec<String>) {
        let mut shared = self.lock();
        shared.members.retain(|_, called| called.elapsed() < REMEMBER_MEMBER);
        (shared.news, shared.members.keys().cloned().collect())
    }

    /// Returns false, and changes nothing, if there has been a new caller since the count `news`.
    pub(super) fn stop_being_empty(&self, news: Option<u64>) -> bool {
        let mut shared = self.lock();
        let is_current = news.is_none_or(|news| news == shared.news);
        if is_current {
            shared.response.set_state(State::Joining);
        }
        is_current
    }
}

/// Rejects every RPC that needs an identity. Only those name a cluster in their metadata.
impl Interceptor for CandidateService {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let Some(PeerCall { cluster_id, is_for_member, shards }) = PeerCall::of(request.metadata()) else { return Ok(request) };
        let cluster = CallingCluster { id: cluster_id, shards };
        let is_own_cluster = is_named(cluster_id, self.name);
        Err(match (self.mode, is_for_member) {
            (Mode::Founders, true) if is_own_cluster => {
                self.note_cluster(cluster);
                Status::unavailable("it has an empty data directory")
            }
            (Mode::Peers, _) | (_, true) => PeerCall::refusal(self.state_machine_version),
            (Mode::Founders, false) => Status::permission_denied(
                "it is empty, and configured to bootstrap a cluster: mount its disk, or, to add it as a new node, remove \
                 cluster.founders and set cluster.join",
            ),
            (Mode::Join, false) if is_own_cluster => {
                self.note_cluster(cluster);
                Status::aborted("it has just learned the cluster's id, and is starting")
            }
            (Mode::Join, false) => {
                Status::permission_denied(format!("it is configured for cluster {}, which is not {cluster_id}", self.name))
            }
        })
    }
}

#[tonic::async_trait]
impl Discovery for CandidateService {
    async fn discover(&self, request: Request<DiscoverRequest>) -> Result<Response<DiscoverResponse>, Status> {
        let DiscoverRequest { cluster_name, process_id, member_address } = request.into_inner();
        let mut shared = self.lock();
        if cluster_name == shared.response.cluster_name {
            if shared.callers.len() >= CALLERS_MAX {
                shared.callers.clear();
            }
            let mut is_new = process_id != 0 && shared.callers.insert(process_id);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_shard_count_is_learned_from_a_probe() {
        let id = Uuid::from_u128(7);
        for (sent, shards) in [(Some("1"), Some(1)), (Some("8"), Some(8)), (None, None), (Some("0"), None), (Some("128"), None)] {
            let mut probe = Request::new(());
            probe.metadata_mut().insert("cairn-cluster-id", id.to_string().parse().expect("is ASCII"));
            if let Some(sent) = sent {
                probe.metadata_mut().insert("cairn-shards", sent.parse().expect("is ASCII"));
            }
            let mut service = CandidateService::new(DiscoverResponse::default(), Mode::Join, id, 1);
            service.call(probe).expect_err("it has no identity yet");
            assert_eq!(service.called_by(), Some(CallingCluster { id, shards }), "{sent:?}");
        }
    }
}
