//! The pipeline: many requests in flight over one stream, for many journals.
//!
//! Requests of one message for one shard travel to its proposer as a group; reads of one message for one shard share a barrier;
//! answers that are ready at the same time leave in one message.
//!
//! Invariants
//! - Commands for one shard are submitted in the order in which they came.
//! - Each request is answered once; no more than `pipeline_requests_max` wait for their answer and one message more, then no
//!   more is read. A write counts by its atomic writes, as its answer has an outcome for each. A message with too many requests ends
//!   the stream, once everything before it is answered.
//! - Where all pipelines of the node together have too many open, each may have one message's worth and one message more.
//! - A [short read](super::inline_read) holds a place until its answer is taken, and is declined where none is free: who takes no answers makes
//!   others call, and nobody wait.
//! - A read that may wait for a number counts as a request from when it has its answer: the write that brings that number may stand behind it.
//!   Until then it holds a place of the stream's, which has `pipeline_requests_max`, and one of the node's; it is refused where none is free.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairn_api::reply::{answer, write_response};
use cairn_api::v1::{self, Failure, Reason, pipeline_request, pipeline_response};
use cairn_api::{Freshness, PIPELINE_MESSAGE_REQUESTS_MAX, ReadHighest};
use cairn_machine::{Claim, Command, Invalid, Reply, ShardId, Write};
use futures::StreamExt;
use futures::future::join_all;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::inline_read::ShortRead;
use super::stream::{Place, Places, ResponseStream};
use crate::proposer::{Answers, Item, Submission, Ticket};
use crate::rpc_error::{of_unread, unexpected};
use crate::shards::{Awaits, Core, Shard};

/// Most responses in one message.
const RESPONSES_MAX: usize = 1024;
/// Most outcomes of atomic writes in one message: each may carry a text.
const OUTCOMES_MAX: usize = 4096;
/// Most bytes of short answers in one message.
const SHORT_BYTES_MAX: usize = 2 * cairn_api::SHORT_ANSWER_BYTES_MAX;
/// Short reads of one message and shard that are answered together. So their callers ask again together, and share a barrier again.
const SHORT_READS_TOGETHER_MAX: usize = 16;

/// All pipelines together may have so many times as many outcomes open as the node admits commands: the rest are reads, and answers on their
/// way.
const CROWDED_FACTOR: usize = 2;

type Kind = pipeline_request::request::Kind;
type ResponseKind = pipeline_response::response::Kind;

/// Opens a pipeline.
pub(super) fn open(core: &Arc<Core>, requests: Streaming<v1::PipelineRequest>) -> ResponseStream<v1::PipelineResponse> {
    let (answers, answered) = mpsc::unbounded_channel();
    let (reads, read) = mpsc::unbounded_channel();
    let window = Arc::new(Window::within(&core.pipelined));
    let (end, ended) = oneshot::channel();
    let waiting_reads = Places::new(core.settings.limits.pipeline_requests_max);
    let inbound = Inbound { core: Arc::clone(core), requests, answers, reads, window: Arc::clone(&window), waiting_reads };
    tokio::spawn(async move {
        // Whoever asked may be gone.
        if let Err(failure) = inbound.run().await {
            let _ = end.send(failure);
        }
    });
    let outbound = Outbound { answered, read, window, ready: VecDeque::new() };
    let responses = futures::stream::unfold(outbound, |mut outbound| async move {
        let response = outbound.next().await?;
        Some((Ok(response), outbound))
    });
    let end = futures::stream::once(ended).filter_map(async |end| end.ok().map(|failure: Failure| Err(Status::from(failure))));
    Box::pin(responses.chain(end))
}

/// What all pipelines of a node have open.
#[derive(Default)]
pub(crate) struct Pipelined {
    /// Outcomes that were not taken yet.
    outcomes: AtomicUsize,
    shrunk: Notify,
}

/// Outcomes that were asked for on one stream and not taken yet, whether they are there or not.
struct Window {
    outcomes: AtomicUsize,
    of_node: Arc<Pipelined>,
}

impl Window {
    fn within(of_node: &Arc<Pipelined>) -> Self {
        Self { outcomes: AtomicUsize::new(0), of_node: Arc::clone(of_node) }
    }

    /// Waits until another message may be read.
    async fn wait_below(&self, outcomes_max: usize, of_node_max: usize) {
        loop {
            let mut shrunk = std::pin::pin!(self.of_node.shrunk.notified());
            shrunk.as_mut().enable();
            let is_crowded = self.of_node.outcomes.load(Ordering::Relaxed) >= of_node_max;
            let outcomes_max = if is_crowded { outcomes_max.min(PIPELINE_MESSAGE_REQUESTS_MAX) } else { outcomes_max };
            if self.outcomes.load(Ordering::Relaxed) < outcomes_max {
                return;
            }
            shrunk.await;
        }
    }

    fn grow(&self, outcomes: usize) {
        self.outcomes.fetch_add(outcomes, Ordering::Relaxed);
        self.of_node.outcomes.fetch_add(outcomes, Ordering::Relaxed);
    }

    fn shrink(&self, outcomes: usize) {
        self.outcomes.fetch_sub(outcomes, Ordering::Relaxed);
        self.of_node.outcomes.fetch_sub(outcomes, Ordering::Relaxed);
        self.of_node.shrunk.notify_waiters();
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        self.shrink(self.outcomes.load(Ordering::Relaxed));
    }
}

/// Answers to reads, and to requests that were refused before they reached a shard.
type Ready = Vec<Answer>;

/// An answer until it is taken.
struct Answer {
    ticket: Ticket,
    kind: ResponseKind,
    /// Of a short read.
    _place: Option<Place>,
}

impl Answer {
    fn new(ticket: Ticket, kind: ResponseKind) -> Self {
        Self { ticket, kind, _place: None }
    }
}

/// The half that reads requests.
struct Inbound {
    core: Arc<Core>,
    requests: Streaming<v1::PipelineRequest>,
    answers: mpsc::UnboundedSender<Answers>,
    reads: mpsc::UnboundedSender<Ready>,
    window: Arc<Window>,
    waiting_reads: Places,
}

/// Each with the id of its request, and its place.
type ShortReads = Vec<(u64, ShortRead, Place)>;

/// A read that may wait for a number.
struct WaitingRead {
    request_id: u64,
    read: ReadHighest,
    number: u64,
    place_of_stream: Place,
    place_of_node: Place,
}

/// What one message holds, sorted by shard.
#[derive(Default)]
struct Sorted {
    commands: BTreeMap<ShardId, VecDeque<Item>>,
    reads: BTreeMap<(ShardId, Awaits), Vec<(u64, ReadHighest)>>,
    waiting_reads: Vec<WaitingRead>,
    short_reads: BTreeMap<(ShardId, Awaits), ShortReads>,
    refused: Ready,
}

impl Sorted {
    /// How many outcomes the answers may hold together.
    fn outcomes(&self) -> usize {
        let of_commands: usize = self.commands.values().flatten().map(|item| item.ticket.outcomes).sum();
        let of_reads: usize = self.reads.values().map(Vec::len).chain(self.short_reads.values().map(Vec::len)).sum();
        of_commands + of_reads + self.refused.len()
    }
}

impl Inbound {
    /// Reads until the stream ends; an error ends it from this side.
    async fn run(mut self) -> Result<(), Failure> {
        let limits = &self.core.settings.limits;
        let (requests_max, of_node_max) =
            (limits.pipeline_requests_max, limits.in_flight_commands_max.saturating_mul(CROWDED_FACTOR));
        loop {
            let message = tokio::select! {
                biased;
                () = self.answers.closed() => return Ok(()),
                () = self.core.stopping.cancelled() => return Ok(()),
                message = async {
                    self.window.wait_below(requests_max, of_node_max).await;
                    self.requests.message().await
                } => message,
            };
            let message = match message {
                Ok(Some(message)) => message,
                Ok(None) => return Ok(()),
                // A broken stream needs no words: its other half is broken too.
                Err(status) => return of_unread(&status).map_or(Ok(()), Err),
            };
            let found = message.requests.len();
            if found > PIPELINE_MESSAGE_REQUESTS_MAX {
                let (found, limit) = (found as u64, PIPELINE_MESSAGE_REQUESTS_MAX as u64);
                return Err(Invalid::TooLarge { what: "requests of one message", found, limit }.into());
            }
            let sorted = self.sort(message);
            self.window.grow(sorted.outcomes());
            self.hand_over(sorted);
        }
    }

    fn sort(&self, message: v1::PipelineRequest) -> Sorted {
        let mut sorted = Sorted::default();
        for request in message.requests {
            let request_id = request.request_id;
            if let Err(failure) = self.sort_one(request_id, request.kind, &mut sorted) {
                sorted.refused.push(Answer::new(Ticket::of_one_outcome(request_id), ResponseKind::Failure(failure)));
            }
        }
        sorted
    }

    fn sort_one(&self, request_id: u64, kind: Option<Kind>, sorted: &mut Sorted) -> Result<(), Failure> {
        let command = match kind {
            Some(Kind::Write(write)) => Command::Write(Write::try_from(write)?),
            Some(Kind::Claim(claim)) => Command::Claim(Claim::try_from(claim)?),
            Some(Kind::DeleteTo(delete)) => Command::DeleteTo(delete.try_into()?),
            Some(Kind::Save(save)) => Command::SaveSnapshot(Box::new((*save).try_into()?)),
            Some(Kind::DeleteSnapshots(delete)) => Command::DeleteSnapshots(delete.try_into()?),
            Some(Kind::Highest(highest)) => {
                let read = ReadHighest::try_from(highest)?;
                let shard = self.core.shard_of(&read.persistence_id);
                if let Freshness::AtLeast(number) = read.freshness {
                    let place_of_stream = self.core.waiting_read_place(&self.waiting_reads, shard)?;
                    let place_of_node = self.core.waiting_read_place(&self.core.waiting_reads, shard)?;
                    sorted.waiting_reads.push(WaitingRead { request_id, read, number, place_of_stream, place_of_node });
                } else {
                    sorted.reads.entry((shard.id, (&read).into())).or_default().push((request_id, read));
                }
                return Ok(());
            }
            Some(Kind::Replay(replay)) => {
                self.sort_short(request_id, ShortRead::Replay(replay.try_into()?), sorted);
                return Ok(());
            }
            Some(Kind::Recover(recover)) => {
                self.sort_short(request_id, ShortRead::Recover((*recover).try_into()?), sorted);
                return Ok(());
            }
            None => return Err(Failure::new(Reason::Invalid, "kind: missing or unknown to this node")),
        };
        let shard = self.core.shard_of(command.persistence_id());
        let outcomes = match &command {
            Command::Write(write) => write.atomic_writes.len().max(1),
            _ => 1,
        };
        let item = Item { ticket: Ticket { request_id, outcomes }, bytes: command.encoded_len(), command };
        sorted.commands.entry(shard.id).or_default().push_back(item);
        Ok(())
    }

    fn sort_short(&self, request_id: u64, read: ShortRead, sorted: &mut Sorted) {
        self.core.metrics.short_reads.inc();
        let Some(place) = self.core.short_reads.take() else {
            self.core.metrics.short_reads_declined.inc();
            let declined = ResponseKind::Short(v1::ShortAnswer::default());
            return sorted.refused.push(Answer::new(Ticket::of_one_outcome(request_id), declined));
        };
        let shard = self.core.shard_of(read.persistence_id()).id;
        sorted.short_reads.entry((shard, read.awaits())).or_default().push((request_id, read, place));
    }

    fn hand_over(&self, sorted: Sorted) {
        if !sorted.refused.is_empty() {
            // Whoever asked may be gone.
            let _ = self.reads.send(sorted.refused);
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
        for ((shard, _), reads) in sorted.short_reads {
            let mut reads = reads.into_iter();
            while reads.len() > 0 {
                self.read_short(shard, reads.by_ref().take(SHORT_READS_TOGETHER_MAX).collect());
            }
        }
    }

    fn read_short(&self, shard: ShardId, reads: ShortReads) {
        let core = Arc::clone(&self.core);
        self.answer_beside(async move {
            let (core, shard) = (&*core, &core.shards[usize::from(shard.0)]);
            let deadline = Instant::now() + core.settings.request_deadline();
            let answering = reads.into_iter().map(|(request_id, read, place)| async move {
                let kind = read.answer(core, shard, deadline).await.map_or_else(ResponseKind::Failure, ResponseKind::Short);
                if matches!(&kind, ResponseKind::Short(short) if short.is_declined()) {
                    core.metrics.short_reads_declined.inc();
                }
                Answer { ticket: Ticket::of_one_outcome(request_id), kind, _place: Some(place) }
            });
            join_all(answering).await
        });
    }

    fn read(&self, shard: ShardId, awaits: Awaits, reads: Vec<(u64, ReadHighest)>) {
        let core = Arc::clone(&self.core);
        self.answer_beside(async move {
            let shard = &core.shards[usize::from(shard.0)];
            let fresh = shard.freshen(awaits, Instant::now() + core.settings.request_deadline()).await;
            let mut ready = Vec::with_capacity(reads.len());
            for (request_id, read) in reads {
                ready.push(Answer::new(Ticket::of_one_outcome(request_id), highest(shard, &read, &fresh).await));
            }
            ready
        });
    }

    /// It ends with the node: the stream stays open until all is answered, and what is sent meanwhile is not read.
    fn read_waiting(&self, WaitingRead { request_id, read, number, place_of_stream, place_of_node }: WaitingRead) {
        let (core, window) = (Arc::clone(&self.core), Arc::clone(&self.window));
        self.answer_beside(async move {
            let deadline = Instant::now() + core.settings.request_deadline();
            let fresh = core.wait_for_number(place_of_node, &read.persistence_id, number, deadline).await;
            let kind = highest(core.shard_of(&read.persistence_id), &read, &fresh).await;
            drop(place_of_stream);
            window.grow(1);
            vec![Answer::new(Ticket::of_one_outcome(request_id), kind)]
        });
    }

    /// Reads in a task of their own, which ends with the stream: from then on nothing counts what it holds.
    fn answer_beside(&self, reading: impl Future<Output = Ready> + Send + 'static) {
        let answers = self.reads.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = answers.closed() => {}
                ready = reading => drop(answers.send(ready)),
            }
        });
    }

    fn submit(&self, shard: &Shard, mut items: VecDeque<Item>) {
        let gate = match self.core.gate(shard) {
            Ok(gate) => gate,
            Err(failure) => return self.refuse(&items, failure),
        };
        items.retain(|item| gate.let_in(&item.command).map_err(|failure| self.refuse([item], failure)).is_ok());
        if items.is_empty() {
            return;
        }
        match self.core.admit(shard, items.len(), items.iter().map(|item| item.bytes).sum()) {
            Ok(taken) => shard.proposer.submit(Submission::of_stream(items, taken, self.answers.clone())),
            Err(failure) => self.refuse(&items, failure),
        }
    }

    fn refuse<'a>(&self, items: impl IntoIterator<Item = &'a Item>, failure: Failure) {
        let tickets = items.into_iter().map(|item| item.ticket).collect();
        // Whoever asked may be gone.
        let _ = self.answers.send(Answers { tickets, outcome: Err(failure) });
    }
}

/// The answer to a read, once it is known whether the replica is fresh enough for it.
async fn highest(shard: &Shard, read: &ReadHighest, fresh: &Result<(), Failure>) -> ResponseKind {
    match fresh {
        Ok(()) => shard.highest(read).await.map_or_else(ResponseKind::Failure, ResponseKind::Highest),
        Err(failure) => ResponseKind::Failure(failure.clone()),
    }
}

/// The half that writes answers: it is asked whenever the connection has room.
struct Outbound {
    answered: mpsc::UnboundedReceiver<Answers>,
    read: mpsc::UnboundedReceiver<Ready>,
    window: Arc<Window>,
    ready: VecDeque<Answer>,
}

impl Outbound {
    /// The next message: everything that is ready, within bounds. None when the stream has ended and everything is answered.
    async fn next(&mut self) -> Option<v1::PipelineResponse> {
        if self.ready.is_empty() && !self.wait().await {
            return None;
        }
        loop {
            // From both each time, so that neither waits for the other to run dry.
            let answered = self.answered.try_recv().map(|answers| spread(answers, &mut self.ready));
            let read = self.read.try_recv().map(|ready| self.ready.extend(ready));
            if (answered.is_err() && read.is_err()) || self.ready.len() >= RESPONSES_MAX {
                return Some(self.take());
            }
        }
    }

    /// Waits for answers; false if there will be none any more.
    async fn wait(&mut self) -> bool {
        tokio::select! {
            biased;
            Some(answers) = self.answered.recv() => {
                spread(answers, &mut self.ready);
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
        let (mut count, mut outcomes, mut short_bytes) = (0, 0, 0);
        for Answer { ticket, kind, .. } in self.ready.iter().take(RESPONSES_MAX) {
            if let ResponseKind::Short(short) = kind {
                short_bytes += short.bytes();
            }
            if count > 0 && (outcomes + ticket.outcomes > OUTCOMES_MAX || short_bytes > SHORT_BYTES_MAX) {
                break;
            }
            count += 1;
            outcomes += ticket.outcomes;
        }
        let responses = self.ready.drain(..count);
        let responses = responses
            .map(|Answer { ticket, kind, .. }| pipeline_response::Response { request_id: ticket.request_id, kind: Some(kind) })
            .collect();
        self.window.shrink(outcomes);
        v1::PipelineResponse { responses }
    }
}

/// Answers of a proposer, each for its request.
fn spread(answers: Answers, ready: &mut VecDeque<Answer>) {
    match answers.outcome {
        Ok(replies) => {
            let kinds = replies.into_iter().map(|reply| kind_of(reply).unwrap_or_else(ResponseKind::Failure));
            ready.extend(answers.tickets.into_iter().zip(kinds).map(|(ticket, kind)| Answer::new(ticket, kind)));
        }
        Err(failure) => {
            ready.extend(answers.tickets.into_iter().map(|ticket| Answer::new(ticket, ResponseKind::Failure(failure.clone()))));
        }
    }
}

fn kind_of(reply: Reply) -> Result<ResponseKind, Failure> {
    match reply {
        Reply::Write(reply) => Ok(ResponseKind::Write(write_response(reply)?)),
        Reply::Claim(reply) => Ok(ResponseKind::Claim(answer(reply)?)),
        Reply::DeleteTo(reply) => Ok(ResponseKind::DeleteTo(answer(reply)?)),
        Reply::SaveSnapshot(reply) => Ok(ResponseKind::Save(answer(reply)?)),
        Reply::DeleteSnapshots(reply) => Ok(ResponseKind::DeleteSnapshots(answer(reply)?)),
        other @ (Reply::SnapshotChunk(_) | Reply::WithdrawUpload) => Err(unexpected(&other)),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_message_holds_so_many_answers_and_outcomes_and_one_answer_whatever_it_holds() {
        let lengths = async |outcomes: Vec<usize>| {
            let (answered, read) = (mpsc::unbounded_channel().1, mpsc::unbounded_channel().1);
            let window = Arc::new(Window::within(&Arc::default()));
            window.grow(outcomes.iter().sum());
            let answer = |outcomes| Answer::new(Ticket { request_id: 0, outcomes }, ResponseKind::Write(Default::default()));
            let mut outbound = Outbound { answered, read, window, ready: outcomes.into_iter().map(answer).collect() };
            let mut lengths = Vec::new();
            while let Some(message) = outbound.next().await {
                lengths.push(message.responses.len());
            }
            assert!(outbound.window.wait_below(1, 1).now_or_never().is_some(), "what is answered takes no room");
            lengths
        };
        assert_eq!(lengths(vec![1; RESPONSES_MAX + 1]).await, [RESPONSES_MAX, 1]);
        assert_eq!(lengths(vec![OUTCOMES_MAX - 1, 1, 1, OUTCOMES_MAX + 1, 1]).await, [2, 1, 1, 1]);
    }

    #[tokio::test]
    async fn a_crowded_node_reads_on_where_answers_are_taken_and_not_where_they_are_hoarded() {
        const MESSAGE: usize = PIPELINE_MESSAGE_REQUESTS_MAX;
        let of_node = Arc::new(Pipelined::default());
        let [hoards, works] = [(); 2].map(|()| Window::within(&of_node));
        let may_read = |window: &Window| window.wait_below(8 * MESSAGE, 4 * MESSAGE).now_or_never().is_some();
        hoards.grow(4 * MESSAGE);
        assert!(!may_read(&hoards) && may_read(&works));
        works.grow(MESSAGE - 1);
        assert!(may_read(&works));
        works.grow(1);
        assert!(!may_read(&works));
        let waiting = async { tokio::join!(works.wait_below(8 * MESSAGE, 4 * MESSAGE), async { drop(hoards) }) };
        tokio::time::timeout(std::time::Duration::from_secs(5), waiting)
            .await
            .expect("it is woken when what was hoarded is gone");
        works.grow(7 * MESSAGE);
        assert!(!may_read(&works), "alone it has its own bound");
    }
}
