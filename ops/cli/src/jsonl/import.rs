//! Idempotent event import: in the order of the input within each shard, concurrent across shards.
//!
//! Invariants
//! - A shard has at most one batch in flight. It holds the next writes of the input, and is [cheap](cost) enough to become one
//!   Raft entry. Every attempt sends the whole batch, so a write is never stored before an earlier one, even by a late attempt.
//! - A write is sent only once its [journal] has been checked, so it is rejected only if another writer interferes. It
//!   is then sent again where that can help. The positions in the replies reveal any write that is out of order.
//! - All runs use the same sequence numbers and the same small set of writer ids. An interrupted import can therefore be repeated
//!   from the start and stores each event once.
//! - Every request carries the expected highest sequence number, so nothing is stored in a journal after a rejected write.
//! - A write whose sequence numbers were permanently deleted cannot be compared with what was stored. Its journal is skipped, the
//!   others continue, and the import fails at the end. Otherwise an interrupted import could never finish once an actor had
//!   deleted events.
//! - Read-ahead is bounded by count, and together with requests in flight by bytes. The only other state is a small entry per
//!   journal.

mod cost;
mod input;
mod input_lines;
mod journal;
mod shard;

use std::future::Future;

use cairn_client::Write;
use cairn_machine::{PersistenceId, Refusal, SequenceNumber, Slice, WriteReply};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::io::AsyncBufRead;

pub use input::{InputError, InputWrite, InputWrites};
pub use input_lines::InputLines;
use shard::{Batch, Shard};

/// Memory limit for atomic writes that are read ahead or in flight. It can be exceeded by one write.
const HELD_BYTES_MAX: usize = 128 * 1024 * 1024;

/// Destination of the imported writes.
pub trait Target {
    /// Error of a batch that got no reply.
    type Error: std::error::Error + Send + Sync + 'static;

    /// Applies writes of one shard in order, and returns a reply for each. Retries until the outcomes are known or a deadline
    /// expires.
    fn write_batch(&self, writes: Vec<Write>) -> impl Future<Output = Result<Vec<WriteReply>, Self::Error>>;
}

/// Observes an import and can limit its rate.
pub trait Observer {
    /// Waits until the next atomic write may be read. Must be cancel-safe.
    fn ready(&self) -> impl Future<Output = ()>;
    /// Called before a request is sent.
    fn sent(&self, writes: &[InputWrite]);
    /// Called with the atomic writes of a request that are stored.
    fn acknowledged(&self, writes: Vec<InputWrite>, reply: &WriteReply);
    /// Called when the import appends after events that are not in its input. If the input comes from another cluster, the
    /// journal now mixes two histories.
    fn foreign_events(&self, _: &PersistenceId) {}
    /// Called with the atomic writes of a request that were rejected or got no reply. They may be sent again.
    fn failed(&self, writes: &[InputWrite]);
}

/// Concurrency limits of an import.
#[derive(Clone, Copy, Debug)]
pub struct ImportLimits {
    /// Maximum number of requests in flight, in the batches of all shards together.
    pub requests_in_flight_max: usize,
    /// Maximum number of atomic writes per request.
    pub writes_per_request_max: usize,
    /// Maximum number of atomic writes read ahead. Bounds how far one shard can get ahead of another.
    pub writes_ahead_max: usize,
}

/// Totals of an import.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Imported {
    /// Events stored, by this run or an earlier one.
    pub events: u64,
    /// Atomic writes stored.
    pub atomic_writes: u64,
    /// Journals whose sequence numbers in the input are not consecutive. A journal may start at any number.
    pub journals_with_gaps: u64,
    /// Places where the stored order of a shard departs from the input.
    pub out_of_order: u64,
    /// The line of the first such place (1-based).
    pub out_of_order_line: Option<u64>,
}

/// Why an import stopped.
#[derive(Debug, thiserror::Error)]
pub enum ImportError<E: std::error::Error + 'static> {
    /// The input is invalid.
    #[error(transparent)]
    Input(#[from] InputError),
    /// The state machine rejected an atomic write.
    #[error("atomic write {first} of {persistence_id:?}, starting at line {line}, was rejected: {refusal}")]
    Refused {
        /// Its first line (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// Its first sequence number.
        first: SequenceNumber,
        /// The reason.
        refusal: RefusalText,
    },
    /// Some journals were skipped. All others were imported.
    #[error(
        "skipped {journals} journal(s), such as {persistence_id:?} starting at line {line}: the events at these sequence \
         numbers were permanently deleted and cannot be compared with the input; all other journals were imported"
    )]
    Skipped {
        /// Number of skipped journals.
        journals: usize,
        /// The first skipped line (1-based).
        line: u64,
        /// That line's journal.
        persistence_id: PersistenceId,
    },
    /// A write got no reply.
    #[error("write {persistence_id:?}, starting at line {line}")]
    Write {
        /// The first line of the request (1-based).
        line: u64,
        /// Its journal.
        persistence_id: PersistenceId,
        /// The target's error.
        source: E,
    },
}

/// Displays a [`Refusal`].
#[derive(Debug)]
pub struct RefusalText(Box<Refusal>);

impl std::fmt::Display for RefusalText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&cairn_api::v1::Failure::from(Refusal::clone(&self.0)).message)
    }
}

/// Imports all writes of `input` into a cluster with this number of shards.
///
/// # Errors
/// The first error, returned once all requests in flight have completed. On an invalid line, the atomic writes before it are
/// stored, except the last one, which the line may belong to. The import is safe to repeat.
pub async fn import<R, T, O>(
    mut input: InputWrites<R>,
    target: &T,
    shard_count: u16,
    observer: &O,
    limits: ImportLimits,
) -> Result<Imported, ImportError<T::Error>>
where
    R: AsyncBufRead + Unpin,
    T: Target,
    O: Observer,
{
    let mut shards: Vec<_> = (0..shard_count).map(|_| Shard::default()).collect();
    let mut in_flight = FuturesUnordered::new();
    let (mut requests_in_flight, mut writes_read, mut has_permit) = (0, 0, false);
    let mut imported = Imported::default();
    let mut stopped: Option<ImportError<T::Error>> = None;
    // Set once the input has ended or failed.
    let mut ended: Option<Result<(), InputError>> = None;
    loop {
        // The shard with the oldest write goes first, so that none is starved.
        while stopped.is_none()
            && requests_in_flight < limits.requests_in_flight_max
            && let Some((_, index)) = shards.iter().zip(0..).filter_map(|(shard, index)| Some((shard.next()?, index))).min()
        {
            let shard: &mut Shard = &mut shards[index];
            let batch = shard.take(limits.requests_in_flight_max - requests_in_flight, limits.writes_per_request_max);
            requests_in_flight += batch.request_count();
            let sending = target.write_batch(batch.send(observer));
            in_flight.push(sending.map(move |replies| (index, batch, replies)));
        }
        let may_read = stopped.is_none() && ended.is_none() && has_capacity(&shards, limits.writes_ahead_max);
        tokio::select! {
            biased;
            Some(completed) = in_flight.next(), if !in_flight.is_empty() => {
                let (index, batch, replies): (usize, Batch, Result<Vec<WriteReply>, T::Error>) = completed;
                requests_in_flight -= batch.request_count();
                if let Err(error) = shards[index].finish(batch, replies, observer, &mut imported) {
                    stopped.get_or_insert(error);
                }
            }
            () = observer.ready(), if may_read && !has_permit => has_permit = true,
            next = input.next(), if may_read && has_permit => match next {
                Ok(Some(write)) => {
                    let shard = Slice::of(&write.persistence_id).shard(shard_count);
                    shards[usize::from(shard.0)].put(writes_read, write, &mut imported);
                    writes_read += 1;
                    has_permit = false;
                }
                // Stop sending: part of that atomic write may still be queued.
                Err(error @ InputError::NotAdjacent { .. }) => {
                    stopped.get_or_insert(error.into());
                }
                end => ended = Some(end.map(drop)),
            },
            else => break,
        }
    }
    let skipped = shards.iter().flat_map(Shard::skipped);
    let journals = skipped.clone().count();
    let first_skipped = skipped.min().map(|(line, id)| ImportError::Skipped { journals, line, persistence_id: id.clone() });
    stopped.or(ended.and_then(Result::err).map(ImportError::from)).or(first_skipped).map_or(Ok(imported), Err)
}

/// Whether another atomic write may be read.
fn has_capacity(shards: &[Shard], writes_max: usize) -> bool {
    shards.iter().map(Shard::waiting).sum::<usize>() < writes_max
        && shards.iter().map(Shard::held_bytes).sum::<usize>() < HELD_BYTES_MAX
}

#[cfg(test)]
mod tests;
