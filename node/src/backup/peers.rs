//! Both ends of the `Backup` service on the peer port. With it, the node that an agent calls acts for the whole cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use cairn_api::MESSAGE_BYTES_MAX;
use cairn_api::v1::{EntriesRequest, EntriesResponse, Failure, Reason, ShardPoint};
use cairn_machine::ShardId;
use cairn_raft::{NodeInfo, PeerService};
use futures::StreamExt;
use futures::future::{OptionFuture, join_all};
use futures::stream::{self, BoxStream};
use tokio::time::{sleep, sleep_until};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::{entries, restore_point};
use crate::core::{Core, CoreSlot, Shard};
use crate::network::proto::backup_client::BackupClient;
use crate::network::proto::backup_server::{Backup, BackupServer};
use crate::network::proto::{HoldRequest, HoldResponse, PauseRequest};

/// Minimum time between two messages that share log holds.
const SHARE_INTERVAL: Duration = Duration::from_millis(250);

/// The members of any of `shards`, except this node.
pub(super) fn other_members(core: &Core, shards: &[Shard]) -> Vec<NodeInfo> {
    let mut members = BTreeMap::new();
    for shard in shards {
        members.extend(shard.group.watch().borrow().members.all().map(|member| (member.node_id, member.clone())));
    }
    members.remove(&core.identity.node_id);
    members.into_values().collect()
}

pub(super) async fn hold(core: &Core, member: &NodeInfo, request: HoldRequest) {
    let held = core.forwarding.call_on(member, request, |channel, request| async { client(channel).hold(request).await });
    if let Err(status) = held.await {
        tracing::debug!(%member, %status, "could not share the log holds of a backup");
    }
}

/// The entries in a member's own log.
pub(super) async fn entries(core: &Core, member: &NodeInfo, request: EntriesRequest) -> Result<EntriesResponse, Status> {
    core.forwarding.call_on(member, request, |channel, request| async { client(channel).entries(request).await }).await
}

/// Pauses a shard's proposer on its leader until the returned guard is dropped.
pub(super) async fn pause(core: &Core, leader: &NodeInfo, shard: ShardId) -> Result<(ShardPoint, Box<dyn Send>), Failure> {
    let paused = async {
        let send = |channel, request| async { client(channel).pause(request).await };
        let mut stream = core.forwarding.call_on(leader, PauseRequest { shard: shard.0.into() }, send).await?;
        let point = stream.message().await?.ok_or_else(|| Status::aborted("the pause has ended"))?;
        Ok((point, Box::new(stream) as _))
    };
    paused.await.map_err(|status: Status| {
        Failure::from_status(&status).unwrap_or_else(|| {
            let why = status.message();
            Failure::new(Reason::NoLeader, format!("no restore point: node {}, which leads shard {shard}: {why}", leader.node_id))
        })
    })
}

fn client(channel: Channel) -> BackupClient<Channel> {
    BackupClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Adds the service to the peer port's routes.
pub(crate) fn add_to(routes: Routes, peers: PeerService, core: CoreSlot) -> Routes {
    routes.add_service(BackupServer::new(BackupService { peers, core }))
}

struct BackupService {
    peers: PeerService,
    core: CoreSlot,
}

impl BackupService {
    fn admit<T>(&self, request: &Request<T>) -> Result<Arc<Core>, Status> {
        self.peers.caller(request.metadata())?;
        self.core.get().and_then(Weak::upgrade).ok_or_else(|| Failure::new(Reason::Unavailable, "the node is starting").into())
    }
}

#[tonic::async_trait]
impl Backup for BackupService {
    type PauseStream = BoxStream<'static, Result<ShardPoint, Status>>;

    async fn hold(&self, request: Request<HoldRequest>) -> Result<Response<HoldResponse>, Status> {
        self.admit(&request)?.backup_holds.merge(request.into_inner());
        Ok(Response::new(HoldResponse {}))
    }

    async fn entries(&self, request: Request<EntriesRequest>) -> Result<Response<EntriesResponse>, Status> {
        let (core, request) = (self.admit(&request)?, request.into_inner());
        Ok(Response::new(entries::read_local(core.shard_numbered(request.shard)?, request.after).await?))
    }

    /// The stream has one message. It owns the pause, so the caller resumes the proposer by cancelling it.
    async fn pause(&self, request: Request<PauseRequest>) -> Result<Response<Self::PauseStream>, Status> {
        let core = self.admit(&request)?;
        let (point, pause) = restore_point::pause(&core, core.shard_numbered(request.get_ref().shard)?).await?;
        let ended = stream::once(pause.ended()).filter_map(async |()| None);
        Ok(Response::new(stream::iter([Ok(point)]).chain(ended).boxed()))
    }
}

/// Shares and expires the holds while the node runs. Without an agent it sends nothing and sets no timer.
pub(crate) async fn share_holds(core: Arc<Core>) {
    let holds = &core.backup_holds;
    loop {
        let expiry = OptionFuture::from(holds.expire().map(sleep_until));
        tokio::select! {
            biased;
            () = holds.changed.notified() => {}
            Some(()) = expiry => {}
        }
        let request = HoldRequest { agents: holds.take_unshared() };
        if !request.agents.is_empty() {
            let members = other_members(&core, &core.shards);
            // A member that misses this message gets the next, which repeats all of the agent's holds.
            join_all(members.iter().map(|member| hold(&core, member, request.clone()))).await;
        }
        sleep(SHARE_INTERVAL).await;
    }
}
