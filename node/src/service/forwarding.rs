//! The leader's end of forwarding: the `Forwarding` service on the peer port.

use std::collections::{BTreeMap, VecDeque};
use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use cairn_api::v1::consume_request::Kind;
use cairn_api::v1::{ConsumeRequest, Failure, PurgeRequest, PurgeResponse, Reason, StatusRequest, StatusResponse};
use cairn_machine::{Batch, NodeId, ShardId};
use cairn_raft::PeerService;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use crate::consume::groups;
use crate::core::CoreSlot;
use crate::core::dispatch::{self, OUTCOMES_MAX};
use crate::core::{Core, Shard, status};
use crate::error::rpc_error;
use crate::maintenance::purge::Purges;
use crate::network::proto::forwarding_server::{Forwarding, ForwardingServer};
use crate::network::proto::{
    CommandResponse, EncodedBatch, ForwardRequest, ForwardResponse, GroupRequest, GroupResponse, MemberRequest, Timings,
};
use crate::write::forwarding::{MESSAGE_BYTES_MAX, SHARD_METADATA, TERM_METADATA};
use crate::write::outcome::Outcome;
use crate::write::proposer::Responses;

/// A shorter message is decoded in well under a millisecond.
const LARGE_BYTES: usize = 32 * 1024;

/// The number of the newest stream of one node and shard. It is locked while commands of that stream are submitted.
type NewestStream = Arc<Mutex<u64>>;

/// The forwarding service, to be served beside `peers`.
pub(crate) fn routes(peers: PeerService, core: CoreSlot, purges: Arc<Purges>) -> Routes {
    let service = ForwardingService { peers, core, purges, newest: Mutex::default() };
    Routes::new(ForwardingServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

struct ForwardingService {
    peers: PeerService,
    core: CoreSlot,
    purges: Arc<Purges>,
    newest: Mutex<BTreeMap<(NodeId, ShardId), NewestStream>>,
}

impl ForwardingService {
    fn core(&self) -> Result<Arc<Core>, Failure> {
        self.core.get().and_then(Weak::upgrade).ok_or_else(|| Failure::new(Reason::Unavailable, "the node is starting"))
    }

    /// Registers a new stream, which supersedes the caller's earlier ones for the shard. Returns its number.
    fn supersede(&self, caller: NodeId, shard: ShardId) -> (NewestStream, u64) {
        let newest = Arc::clone(self.newest.lock().unwrap_or_else(PoisonError::into_inner).entry((caller, shard)).or_default());
        let mut number = newest.lock().unwrap_or_else(PoisonError::into_inner);
        *number += 1;
        (Arc::clone(&newest), *number)
    }
}

#[tonic::async_trait]
impl Forwarding for ForwardingService {
    type ForwardStream = BoxStream<'static, Result<ForwardResponse, Status>>;

    async fn forward(&self, request: Request<Streaming<ForwardRequest>>) -> Result<Response<Self::ForwardStream>, Status> {
        let caller = self.peers.caller(request.metadata())?;
        let core = self.core()?;
        let shard = core.shard(ShardId(number(request.metadata(), SHARD_METADATA)?))?.clone();
        let term = number(request.metadata(), TERM_METADATA)?;
        if !shard.relay.accepts_term(term) {
            return Err(Failure::new(Reason::NoLeader, format!("it is not the leader of term {term}")).into());
        }
        let (newest, number) = self.supersede(caller, shard.id);
        let (respond, responses) = mpsc::unbounded_channel();
        let (requests, ready) = (request.into_inner(), VecDeque::new());
        let stream = Downstream { core, shard, term, newest, number, requests, respond, responses, ready };
        let responses = futures::stream::try_unfold(stream, |mut stream| async move {
            Ok(stream.next().await?.map(|response| (response, stream)))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    type ConsumeStream = BoxStream<'static, Result<EncodedBatch, Status>>;

    async fn consume(&self, request: Request<Streaming<MemberRequest>>) -> Result<Response<Self::ConsumeStream>, Status> {
        self.peers.caller(request.metadata())?;
        let (core, mut requests) = (self.core()?, request.into_inner());
        let Some(MemberRequest { request: Some(ConsumeRequest { kind: Some(Kind::Join(join)) }), prefix }) =
            requests.message().await?
        else {
            return Err(Status::invalid_argument("the first message must be a join"));
        };
        let answers = requests.scan((), |(), request| std::future::ready(request.ok().map(|request| request.request)));
        let deadline = Instant::now() + core.settings.request_deadline();
        let batches = groups::join_here(&core, join, prefix, answers.boxed(), deadline).await?;
        Ok(Response::new(batches.map_err(Status::from).boxed()))
    }

    async fn manage_group(&self, request: Request<GroupRequest>) -> Result<Response<GroupResponse>, Status> {
        self.peers.caller(request.metadata())?;
        let core = self.core()?;
        let deadline = Instant::now() + core.settings.request_deadline();
        Ok(Response::new(groups::manage_here(&core, request.into_inner(), deadline).await?))
    }

    async fn purge(&self, request: Request<PurgeRequest>) -> Result<Response<PurgeResponse>, Status> {
        self.peers.caller(request.metadata())?;
        Ok(Response::new(self.purges.poll(&*self.core()?, request.get_ref().purge_id)?))
    }

    async fn timings(&self, request: Request<StatusRequest>) -> Result<Response<Timings>, Status> {
        self.peers.caller(request.metadata())?;
        Ok(Response::new(Timings::of(&*self.core()?)))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        self.peers.caller(request.metadata())?;
        Ok(Response::new(status::status(&*self.core()?)))
    }
}

fn number<T: FromStr>(metadata: &MetadataMap, key: &str) -> Result<T, Status> {
    let number = metadata.get(key).and_then(|value| value.to_str().ok()?.parse().ok());
    number.ok_or_else(|| Status::invalid_argument(format!("{key} is missing or malformed")))
}

/// One forwarding stream. It reads requests only while the connection accepts responses, which bounds the unsent ones.
struct Downstream {
    core: Arc<Core>,
    shard: Shard,
    term: u64,
    newest: NewestStream,
    number: u64,
    requests: Streaming<ForwardRequest>,
    respond: mpsc::UnboundedSender<Responses>,
    responses: mpsc::UnboundedReceiver<Responses>,
    /// Unsent responses, each with the most atomic write outcomes that it holds.
    ready: VecDeque<(CommandResponse, usize)>,
}

impl Downstream {
    /// The next message, or `None` once the relay has closed the stream.
    async fn next(&mut self) -> Result<Option<ForwardResponse>, Status> {
        while self.ready.is_empty() {
            tokio::select! {
                biased;
                Some(responses) = self.responses.recv() => self.queue(responses),
                request = self.requests.message() => match request? {
                    Some(request) => {
                        self.submit(&request)?;
                        // A run of large messages must not keep Raft from its turn.
                        if request.batch.len() >= LARGE_BYTES {
                            tokio::task::yield_now().await;
                        }
                    }
                    None => return Ok(None),
                },
            }
        }
        while let Ok(responses) = self.responses.try_recv() {
            self.queue(responses);
        }
        let (mut responses, mut outcomes) = (Vec::new(), 0);
        while outcomes < OUTCOMES_MAX
            && let Some((response, held)) = self.ready.pop_front()
        {
            responses.push(response);
            outcomes += held;
        }
        Ok(Some(ForwardResponse { responses }))
    }

    fn submit(&mut self, request: &ForwardRequest) -> Result<(), Status> {
        let batch = Batch::decode(&request.batch).map_err(|error| Status::invalid_argument(error.to_string()))?;
        if batch.commands.iter().any(|command| self.core.shard_of(command.persistence_id()).id != self.shard.id) {
            return Err(Status::invalid_argument("a forwarding stream belongs to one shard"));
        }
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if *newest != self.number {
            return Err(Status::aborted("a newer stream has replaced this one"));
        }
        if batch.commands.is_empty() {
            self.ready.push_back((CommandResponse { id: request.first_id, outcome: None }, 1));
            return Ok(());
        }
        let ids = (0..).map(|index| request.first_id.wrapping_add(index));
        let items = ids.zip(batch.commands).map(|(id, command)| dispatch::item(id, command)).collect();
        if self.core.stopping.is_cancelled() {
            dispatch::reject(&self.respond, &items, rpc_error::stopping());
        } else {
            self.core.submit(&self.shard, items, Some(self.term), &self.respond);
        }
        Ok(())
    }

    fn queue(&mut self, responses: Responses) {
        dispatch::for_each_outcome(responses, |ticket, outcome: Outcome| {
            self.ready.push_back((CommandResponse { id: ticket.request_id, outcome: Some(outcome) }, ticket.outcomes));
        });
    }
}
