//! The request pipeline: multiplexes requests for many journals on one bidirectional stream.
//!
//! Commands of one message for the same shard go to its proposer together, and such reads share a read barrier. Responses that
//! are ready together are sent in one message.
//!
//! Invariants
//! - Commands for one shard are submitted or forwarded in arrival order. A read that waits for earlier writes also waits for
//!   those that are still on their way to the leader.
//! - Each request gets one response. Reading pauses while `pipeline_requests_max` requests, plus at most one message, are
//!   outstanding. A write counts once per atomic write, because its response has an outcome for each. A message with too many
//!   requests ends the stream after all earlier ones have their responses.
//! - If the node's pipelines together have too many outstanding requests, each is limited to one message's worth, plus one
//!   message.
//! - An [inline read](super::inline_read) holds a permit until its response is consumed, and is declined if none is free. A
//!   client that stops reading makes others fall back to RPCs, but never blocks them.
//! - A read that waits for a sequence number counts as outstanding only once it has its response, because the write that it waits
//!   for may be behind it on the stream. Until then it holds one of the stream's `pipeline_requests_max` permits and one of the
//!   node's, and is rejected if either is unavailable.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use cairn_api::v1::{self, Failure, Reason, pipeline_request, pipeline_response};
use cairn_api::write::WriteDecoder;
use cairn_api::{Freshness, PIPELINE_MESSAGE_REQUESTS_MAX, ReadHighest, Recover, Replay};
use cairn_machine::{Claim, Command, Invalid, ShardId, Skipped};
use futures::StreamExt;
use futures::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use crate::access::{Access, Caller, Grants};
use crate::core::dispatch::{self, OUTCOMES_MAX};
use crate::core::{Awaits, Core, Shard};
use crate::limits::memory::{Charge, Requests, ResponseStream};
use crate::limits::pipeline_window::Window;
use crate::limits::stream_permits::{Permit, PermitPool};
use crate::read::inline_read::InlineRead;
use crate::write::forwarding::Routing;
use crate::write::outcome::Outcome;
use crate::write::proposer::{Item, Responses, Ticket};

/// Limit on responses per message.
const RESPONSES_MAX: usize = 1024;
/// Limit on bytes of inline read responses per message.
const INLINE_BYTES_MAX: usize = 2 * cairn_api::INLINE_RESPONSE_BYTES_MAX;
/// Inline reads of one message and shard are returned in groups of this size, so that their callers send the next reads together
/// and share a barrier again.
const INLINE_READ_GROUP_MAX: usize = 16;

/// The limit on outstanding outcomes of all pipelines, as a multiple of the node's command limit. The excess is for reads and
/// unsent responses.
const NODE_WINDOW_FACTOR: usize = 2;

type Kind = pipeline_request::request::Kind;
type ResponseKind = pipeline_response::response::Kind;

/// Opens a pipeline.
pub(super) fn open(
    core: &Arc<Core>,
    requests: Requests,
    caller: Caller,
    routing: Routing,
) -> ResponseStream<v1::PipelineResponse> {
    let (responses, from_proposers) = mpsc::unbounded_channel();
    let (reads, read) = mpsc::unbounded_channel();
    let window = Arc::new(Window::within(&core.limits.pipelined));
    let (end, ended) = oneshot::channel();
    let waiting_reads = PermitPool::new(core.settings.limits.pipeline_requests_max);
    let inbound = Inbound {
        core: Arc::clone(core),
        caller,
        routing,
        requests,
        responses,
        reads,
        window: Arc::clone(&window),
        waiting_reads,
    };
    tokio::spawn(async move {
        // The client may be gone.
        if let Err(failure) = inbound.run().await {
            let _ = end.send(failure);
        }
    });
    let outbound = Outbound { from_proposers, read, window, ready: VecDeque::new() };
    let end = futures::stream::once(ended).filter_map(async |end| end.ok().map(|failure: Failure| Err(Status::from(failure))));
    ResponseStream::new(|account| {
        let responses = futures::stream::unfold(outbound, |mut outbound| async move { Some((outbound.next().await?, outbound)) });
        responses.map(move |response| Ok(account.frame(&response))).chain(end).boxed()
    })
}

/// Responses that do not come from a proposer: to reads, forwarded commands, and requests rejected before they reached a shard.
type Ready = Vec<ReadyResponse>;

/// A response that has not been sent yet.
struct ReadyResponse {
    ticket: Ticket,
    kind: ResponseKind,
    /// Held by an inline read.
    _held: Option<(Permit, Charge)>,
}

impl ReadyResponse {
    fn new(ticket: Ticket, kind: ResponseKind) -> Self {
        Self { ticket, kind, _held: None }
    }
}

/// The half of a pipeline that reads requests.
struct Inbound {
    core: Arc<Core>,
    caller: Caller,
    routing: Routing,
    requests: Requests,
    responses: mpsc::UnboundedSender<Responses>,
    reads: mpsc::UnboundedSender<Ready>,
    window: Arc<Window>,
    waiting_reads: PermitPool,
}

/// Each with its request id and permit.
type InlineReads = Vec<(u64, InlineRead, Permit)>;

/// A read that may wait for a sequence number.
struct WaitingRead {
    request_id: u64,
    read: ReadHighest,
    number: u64,
    stream_permit: Permit,
    node_permit: Permit,
}

/// The requests of one message, grouped by shard.
#[derive(Default)]
struct Sorted {
    /// The number of requests in the message.
    requests: usize,
    commands: BTreeMap<ShardId, VecDeque<Item>>,
    reads: BTreeMap<(ShardId, Awaits), Vec<(u64, ReadHighest)>>,
    waiting_reads: Vec<WaitingRead>,
    inline_reads: BTreeMap<(ShardId, Awaits), InlineReads>,
    rejected: Ready,
}

impl Sorted {
    /// The most outcomes that the responses can hold in total.
    fn outcomes(&self) -> usize {
        let of_commands: usize = self.commands.values().flatten().map(|item| item.ticket.outcomes).sum();
        let of_reads: usize = self.reads.values().map(Vec::len).chain(self.inline_reads.values().map(Vec::len)).sum();
        of_commands + of_reads + self.rejected.len()
    }
}

impl Inbound {
    /// Reads until the stream ends. An error ends the stream from the server side.
    async fn run(mut self) -> Result<(), Failure> {
        let limits = &self.core.settings.limits;
        let (requests_max, of_node_max) =
            (limits.pipeline_requests_max, limits.in_flight_commands_max.saturating_mul(NODE_WINDOW_FACTOR));
        loop {
            let message = tokio::select! {
                biased;
                () = self.responses.closed() => return Ok(()),
                () = self.core.stopping.cancelled() => return Ok(()),
                message = async {
                    self.window.wait_below(requests_max, of_node_max).await;
                    self.requests.next::<v1::PipelineRequest>().await
                } => message,
            };
            // Once they are dispatched, the commands count toward the limits of admission.
            let Some((message, _held)) = message? else { return Ok(()) };
            let found = message.requests.len();
            if found > PIPELINE_MESSAGE_REQUESTS_MAX {
                let (found, limit) = (found as u64, PIPELINE_MESSAGE_REQUESTS_MAX as u64);
                return Err(Invalid::TooLarge { what: "requests of one message", found, limit }.into());
            }
            let sorted = self.sort(message, &self.caller.grants()?);
            self.window.grow(sorted.outcomes());
            self.dispatch(sorted);
        }
    }

    fn sort(&self, message: v1::PipelineRequest, grants: &Grants<'_>) -> Sorted {
        let (mut sorted, mut decoder) =
            (Sorted { requests: message.requests.len(), ..Sorted::default() }, WriteDecoder::of(&message));
        for request in message.requests {
            let request_id = request.request_id;
            if let Err(failure) = self.sort_one(request_id, request.kind, grants, &mut decoder, &mut sorted) {
                sorted.rejected.push(ReadyResponse::new(Ticket::of_one_outcome(request_id), ResponseKind::Failure(failure)));
            }
        }
        sorted
    }

    fn sort_one(
        &self,
        request_id: u64,
        kind: Option<Kind>,
        grants: &Grants<'_>,
        decoder: &mut WriteDecoder,
        sorted: &mut Sorted,
    ) -> Result<(), Failure> {
        let command = match kind {
            Some(Kind::Write(write)) => Command::Write(decoder.decode(write)?),
            Some(Kind::Import(import)) => Command::Write(decoder.decode_import(*import)?),
            Some(Kind::SourcedImport(import)) => {
                grants.check_sources()?;
                Command::SourcedWrite(Box::new((*import).try_into()?))
            }
            Some(Kind::Claim(claim)) => Command::Claim(Claim::try_from(claim)?),
            Some(Kind::DeleteTo(delete)) => Command::DeleteTo(delete.try_into()?),
            Some(Kind::Save(save)) => Command::SaveSnapshot(Box::new((*save).try_into()?)),
            Some(Kind::DeleteSnapshots(delete)) => Command::DeleteSnapshots(delete.try_into()?),
            Some(Kind::Highest(highest)) => {
                let read = ReadHighest::try_from(highest)?;
                grants.check(Access::Read, &read.persistence_id)?;
                let shard = self.core.shard_of(&read.persistence_id);
                if let Freshness::AtLeast(number) = read.freshness {
                    let stream_permit = self.core.waiting_read_permit(&self.waiting_reads, shard)?;
                    let node_permit = self.core.waiting_read_permit(&self.core.limits.waiting_reads, shard)?;
                    sorted.waiting_reads.push(WaitingRead { request_id, read, number, stream_permit, node_permit });
                } else {
                    sorted.reads.entry((shard.id, (&read).into())).or_default().push((request_id, read));
                }
                return Ok(());
            }
            Some(Kind::Replay(replay)) => {
                let replay = Replay::try_from(replay)?;
                grants.check(Access::Read, &replay.persistence_id)?;
                let skipped = Skipped::new(replay.skipped.is_requested(), grants.may_administer());
                self.sort_inline(request_id, InlineRead::Replay(Replay { skipped, ..replay }), sorted);
                return Ok(());
            }
            Some(Kind::Recover(recover)) => {
                let recover = Recover::try_from(*recover)?;
                grants.check(Access::of_recovery(&recover), &recover.persistence_id)?;
                self.sort_inline(request_id, InlineRead::Recover(recover), sorted);
                return Ok(());
            }
            None => return Err(Failure::new(Reason::Invalid, "kind: missing or unknown to this node")),
        };
        Access::check_command(&command, |access| grants.check(access, command.persistence_id()))?;
        let shard = self.core.shard_of(command.persistence_id());
        // A client that routes by itself often has only one shard here. Growing its list would copy the commands.
        let capacity = if sorted.commands.is_empty() { sorted.requests } else { 0 };
        let items = sorted.commands.entry(shard.id).or_insert_with(|| VecDeque::with_capacity(capacity));
        items.push_back(dispatch::item(request_id, command));
        Ok(())
    }

    fn sort_inline(&self, request_id: u64, read: InlineRead, sorted: &mut Sorted) {
        self.core.metrics.inline_reads.inc();
        let Some(permit) = self.core.limits.inline_reads.take() else {
            self.core.metrics.inline_reads_declined.inc();
            let declined = ResponseKind::Short(v1::ShortAnswer::default());
            return sorted.rejected.push(ReadyResponse::new(Ticket::of_one_outcome(request_id), declined));
        };
        let shard = self.core.shard_of(read.persistence_id()).id;
        sorted.inline_reads.entry((shard, read.awaits())).or_default().push((request_id, read, permit));
    }

    fn dispatch(&self, sorted: Sorted) {
        if !sorted.rejected.is_empty() {
            // The client may be gone.
            let _ = self.reads.send(sorted.rejected);
        }
        for (shard, items) in sorted.commands {
            self.submit(&self.core.shards[usize::from(shard.0)], items);
        }
        for waiting in sorted.waiting_reads {
            self.read_waiting(waiting);
        }
        for ((shard, awaits), reads) in sorted.reads {
            self.read(shard, awaits, reads);
        }
        for ((shard, _), reads) in sorted.inline_reads {
            let mut reads = reads.into_iter();
            while reads.len() > 0 {
                self.read_inline(shard, reads.by_ref().take(INLINE_READ_GROUP_MAX).collect());
            }
        }
    }

    fn read_inline(&self, shard: ShardId, reads: InlineReads) {
        let (core, account, routing) = (Arc::clone(&self.core), self.requests.account().clone(), self.routing);
        self.spawn_reads(async move {
            let (core, account, shard) = (&*core, &account, &core.shards[usize::from(shard.0)]);
            let deadline = Instant::now() + core.settings.request_deadline();
            let reading_all = reads.into_iter().map(|(request_id, read, permit)| async move {
                let read = read.execute(core, shard, account, routing, deadline).await;
                let held = Some((permit, account.charge(read.as_ref().map_or(0, v1::ShortAnswer::bytes))));
                let kind = read.map_or_else(ResponseKind::Failure, ResponseKind::Short);
                if matches!(&kind, ResponseKind::Short(short) if short.is_declined()) {
                    core.metrics.inline_reads_declined.inc();
                }
                ReadyResponse { ticket: Ticket::of_one_outcome(request_id), kind, _held: held }
            });
            join_all(reading_all).await
        });
    }

    fn read(&self, shard: ShardId, awaits: Awaits, reads: Vec<(u64, ReadHighest)>) {
        let (core, routing) = (Arc::clone(&self.core), self.routing);
        self.spawn_reads(async move {
            let shard = &core.shards[usize::from(shard.0)];
            let deadline = Instant::now() + core.settings.request_deadline();
            let fresh = shard.freshen_after_commands(awaits, routing, deadline).await;
            let mut ready = Vec::with_capacity(reads.len());
            for (request_id, read) in reads {
                ready.push(ReadyResponse::new(Ticket::of_one_outcome(request_id), highest(shard, &read, &fresh).await));
            }
            ready
        });
    }

    /// The wait ends at shutdown. Otherwise it would keep the stream open while no more requests are read.
    fn read_waiting(&self, WaitingRead { request_id, read, number, stream_permit, node_permit }: WaitingRead) {
        let (core, window) = (Arc::clone(&self.core), Arc::clone(&self.window));
        self.spawn_reads(async move {
            let deadline = Instant::now() + core.settings.request_deadline();
            let fresh = core.wait_for_number(node_permit, &read.persistence_id, number, deadline).await;
            let kind = highest(core.shard_of(&read.persistence_id), &read, &fresh).await;
            drop(stream_permit);
            window.grow(1);
            vec![ReadyResponse::new(Ticket::of_one_outcome(request_id), kind)]
        });
    }

    /// Runs reads in a task that ends with the stream, after which nothing would account for its memory.
    fn spawn_reads(&self, reading: impl Future<Output = Ready> + Send + 'static) {
        let responses = self.reads.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = responses.closed() => {}
                ready = reading => drop(responses.send(ready)),
            }
        });
    }

    fn submit(&self, shard: &Shard, items: VecDeque<Item>) {
        if !self.routing.forwards(&shard.group) {
            return self.core.submit(shard, items, None, &self.responses);
        }
        let ready = self.reads.clone();
        // The client may be gone.
        self.core
            .forward(shard, items, move |ticket, outcome| drop(ready.send(vec![ReadyResponse::new(ticket, kind_of(outcome))])));
    }
}

/// The response to a read, given the result of its freshness check.
async fn highest(shard: &Shard, read: &ReadHighest, fresh: &Result<(), Failure>) -> ResponseKind {
    match fresh {
        Ok(()) => shard.highest(read).await.map_or_else(ResponseKind::Failure, ResponseKind::Highest),
        Err(failure) => ResponseKind::Failure(failure.clone()),
    }
}

/// The half of a pipeline that writes responses. It is polled whenever the connection can take more.
struct Outbound {
    from_proposers: mpsc::UnboundedReceiver<Responses>,
    read: mpsc::UnboundedReceiver<Ready>,
    window: Arc<Window>,
    ready: VecDeque<ReadyResponse>,
}

impl Outbound {
    /// The next message, with as many ready responses as fit. `None` once the stream has ended and all responses are sent.
    async fn next(&mut self) -> Option<v1::PipelineResponse> {
        if self.ready.is_empty() && !self.wait().await {
            return None;
        }
        loop {
            // Polls both queues each time, so that neither starves.
            let from_proposers = self.from_proposers.try_recv().map(|responses| split_responses(responses, &mut self.ready));
            let read = self.read.try_recv().map(|ready| self.ready.extend(ready));
            if (from_proposers.is_err() && read.is_err()) || self.ready.len() >= RESPONSES_MAX {
                return Some(self.take());
            }
        }
    }

    /// Waits for responses. Returns false if no more can arrive.
    async fn wait(&mut self) -> bool {
        tokio::select! {
            biased;
            Some(responses) = self.from_proposers.recv() => {
                split_responses(responses, &mut self.ready);
                true
            }
            Some(ready) = self.read.recv() => {
                self.ready.extend(ready);
                true
            }
            else => false,
        }
    }

    fn take(&mut self) -> v1::PipelineResponse {
        let (mut count, mut outcomes, mut inline_bytes) = (0, 0, 0);
        for ReadyResponse { ticket, kind, .. } in self.ready.iter().take(RESPONSES_MAX) {
            if let ResponseKind::Short(short) = kind {
                inline_bytes += short.bytes();
            }
            if count > 0 && (outcomes + ticket.outcomes > OUTCOMES_MAX || inline_bytes > INLINE_BYTES_MAX) {
                break;
            }
            count += 1;
            outcomes += ticket.outcomes;
        }
        let responses = self.ready.drain(..count);
        let responses = responses
            .map(|ReadyResponse { ticket, kind, .. }| pipeline_response::Response {
                request_id: ticket.request_id,
                kind: Some(kind),
            })
            .collect();
        self.window.shrink(outcomes);
        v1::PipelineResponse { responses }
    }
}

/// Splits a proposer's responses by request.
fn split_responses(responses: Responses, ready: &mut VecDeque<ReadyResponse>) {
    dispatch::for_each_outcome(responses, |ticket, outcome| ready.push_back(ReadyResponse::new(ticket, kind_of(outcome))));
}

fn kind_of(outcome: Outcome) -> ResponseKind {
    match outcome {
        Outcome::Write(response) => ResponseKind::Write(response),
        Outcome::Claim(response) => ResponseKind::Claim(response),
        Outcome::DeleteTo(response) => ResponseKind::DeleteTo(response),
        Outcome::Save(response) => ResponseKind::Save(response),
        Outcome::DeleteSnapshots(response) => ResponseKind::DeleteSnapshots(response),
        Outcome::Failure(_) | Outcome::Upload(_) | Outcome::Withdraw(_) | Outcome::Record(_) => {
            ResponseKind::Failure(outcome.into_failure())
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::limits::pipeline_window::Pipelined;

    #[tokio::test]
    async fn message_limits_responses_and_outcomes_but_holds_at_least_one() {
        let lengths = async |outcomes: Vec<usize>| {
            let (from_proposers, read) = (mpsc::unbounded_channel().1, mpsc::unbounded_channel().1);
            let window = Arc::new(Window::within(&Arc::default()));
            window.grow(outcomes.iter().sum());
            let answer =
                |outcomes| ReadyResponse::new(Ticket { request_id: 0, outcomes }, ResponseKind::Write(Default::default()));
            let mut outbound = Outbound { from_proposers, read, window, ready: outcomes.into_iter().map(answer).collect() };
            let mut lengths = Vec::new();
            while let Some(message) = outbound.next().await {
                lengths.push(message.responses.len());
            }
            assert!(outbound.window.wait_below(1, 1).now_or_never().is_some(), "sent responses leave the window");
            lengths
        };
        assert_eq!(lengths(vec![1; RESPONSES_MAX + 1]).await, [RESPONSES_MAX, 1]);
        assert_eq!(lengths(vec![OUTCOMES_MAX - 1, 1, 1, OUTCOMES_MAX + 1, 1]).await, [2, 1, 1, 1]);
    }

    #[tokio::test]
    async fn overloaded_node_pauses_only_pipelines_that_do_not_consume_responses() {
        const MESSAGE: usize = PIPELINE_MESSAGE_REQUESTS_MAX;
        let of_node = Arc::new(Pipelined::default());
        let [stalled, active] = [(); 2].map(|()| Window::within(&of_node));
        let may_read = |window: &Window| window.wait_below(8 * MESSAGE, 4 * MESSAGE).now_or_never().is_some();
        stalled.grow(4 * MESSAGE);
        assert!(!may_read(&stalled) && may_read(&active));
        active.grow(MESSAGE - 1);
        assert!(may_read(&active));
        active.grow(1);
        assert!(!may_read(&active));
        let waiting = async { tokio::join!(active.wait_below(8 * MESSAGE, 4 * MESSAGE), async { drop(stalled) }) };
        tokio::time::timeout(std::time::Duration::from_secs(5), waiting)
            .await
            .expect("it is woken when the stalled pipeline closes");
        active.grow(7 * MESSAGE);
        assert!(!may_read(&active), "the per-stream limit still applies");
    }
}
