//! A batch of writes to one shard, sent as one pipeline message and retried as a whole.
//!
//! The shared pipeline cannot do this: it packs messages from whatever is queued, and retries each request separately. A batch
//! therefore opens a stream of its own for each attempt.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use cairn_api::v1::pipeline_request::{Request, request};
use cairn_api::v1::pipeline_response::response;
use cairn_api::v1::{ImportRequest, PipelineRequest, PipelinedWrite, SourcedImportRequest};
use cairn_machine::limits::{PIPELINE_MESSAGE_REQUESTS_MAX, WRITE_BYTES_MAX};
use cairn_machine::{DeleteMarks, Origin, Refusal, Slice, SourceOffsets, WriteReply, check_size};
use prost::Message;

use super::Cairn;
use crate::error::Error;
use crate::routing::router::{Effect, Target};
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;
use crate::transport::pipeline::Body;
use crate::write::{ImportedWrite, Write, premature_conflict, reply_to_write};

/// A write, with what an import adds to it.
type Part<'a> = (&'a Write, &'a [Origin], &'a DeleteMarks, Option<&'a SourceOffsets>);

impl Cairn {
    /// Sends writes for journals of one shard in one message, and returns a reply for each. If any of them gets no reply, all
    /// are sent again in the same order, until the deadline expires.
    ///
    /// This is the low-level API for imports that keep the order of events across journals. The batch is not a transaction: each
    /// write is stored or rejected on its own, as with [`Cairn::write`]. A write without atomic writes is a check, and a
    /// conflict or fencing that it finds is returned in [`WriteReply::check`].
    ///
    /// # Order
    ///
    /// The writes are applied in the given order if each costs at most 16 KiB, and all together at most 256 KiB. A write's cost
    /// is its size, plus 240 bytes per atomic write, 16 per event and 192 per tag. Otherwise a write can overtake those of other
    /// journals. That can also happen while another client writes to the same journals. The positions in the replies show the
    /// actual order.
    ///
    /// # Errors
    ///
    /// See [`Error`]. [`Error::Unknown`] means that any of the writes may have been stored. Nothing is sent, and the error is
    /// [`Error::Invalid`], if the journals belong to different shards, an atomic write exceeds a limit, or the batch has more
    /// than 1,024 writes or more bytes than one write may have.
    pub async fn write_batch(&self, writes: &[Write]) -> Result<Vec<WriteReply>, Error> {
        let no_marks = DeleteMarks::default();
        self.send_batch(&Vec::from_iter(writes.iter().map(|write| (write, &[][..], &no_marks, None)))).await
    }

    /// Like [`Cairn::write_batch`], but can give each event its original time and writer, and store events as deleted. An origin
    /// counts toward the size of its write. Origins need the `import` grant, and marks the `delete` grant.
    ///
    /// # Errors
    ///
    /// Also [`Error::Invalid`] for a time in the future, and [`Error::Unsafe`] while a member is too old.
    pub async fn import_batch(&self, writes: &[ImportedWrite]) -> Result<Vec<WriteReply>, Error> {
        self.send_batch(&Vec::from_iter(
            writes.iter().map(|imported| (&imported.write, &imported.origins[..], &imported.marks, imported.source.as_ref())),
        ))
        .await
    }

    async fn send_batch(&self, batch: &[Part<'_>]) -> Result<Vec<WriteReply>, Error> {
        let writes = batch.iter().map(|(write, ..)| *write);
        let Some((first, ..)) = batch.first() else { return Ok(Vec::new()) };
        check_size("writes of a batch", writes.len(), PIPELINE_MESSAGE_REQUESTS_MAX)?;
        let (router, deadline) = (self.client.router(), self.client.deadline());
        let shards = self.shards().await?;
        let shard_of = |write: &Write| Slice::of(&write.persistence_id).shard(shards);
        let shard = shard_of(first);
        if let Some(other) = writes.clone().find(|write| shard_of(write) != shard) {
            let (first, other) = (&first.persistence_id, &other.persistence_id);
            return Err(Error::Invalid {
                message: format!("{first:?} and {other:?} are in different shards: use a batch for each"),
            });
        }
        let bodies = writes.clone().map(encode_all).collect::<Result<Vec<_>, _>>()?;
        let bytes = bodies.iter().map(|body| body.len()).sum();
        check_size("bytes of a batch", bytes, WRITE_BYTES_MAX)?;
        let _permit = self.client.admission().admit(bytes, deadline).await?;
        let (target, mut retry, mut may_be_applied) = (Target::Shard(shard), None, false);
        let responses = loop {
            let is_partly_applied = AtomicBool::new(false);
            let (bodies, partly) = (&bodies, &is_partly_applied);
            let attempt = |node: Arc<Node>| async move { send(&node, batch, bodies, partly).await };
            match router.attempt_once(router.attempt_timeout(), &target, deadline, attempt).await {
                Ok(responses) => break responses,
                Err(failed) => {
                    may_be_applied |= is_partly_applied.load(Ordering::Relaxed);
                    router.backoff_or_fail(&failed, Effect::Command, &mut may_be_applied, &mut retry, deadline).await?;
                }
            }
        };
        let reply = |((kind, body), write): ((response::Kind, &Body), &Write)| match may_be_applied
            .then(|| premature_conflict(body, &kind))
            .flatten()
        {
            Some(unknown) => Err(unknown),
            None => {
                rejected_check(write, &kind).map_or_else(|| reply_to_write(kind, write.atomic_writes.len()).map(Into::into), Ok)
            }
        };
        responses.into_iter().zip(&bodies).zip(writes).map(reply).collect()
    }
}

/// Encodes a write, or fails if any of its atomic writes is invalid.
fn encode_all(write: &Write) -> Result<Body, Error> {
    let (body, omitted) = write.encode()?;
    omitted.into_iter().next().map_or(Ok(body), |(_, invalid)| Err(invalid.into()))
}

/// The reply to a check that the state machine rejected. On the wire it is a failure, but it must not fail the other writes.
fn rejected_check(write: &Write, kind: &response::Kind) -> Option<WriteReply> {
    let response::Kind::Failure(failure) = kind else { return None };
    let refusal = failure.refusal().filter(|_| write.atomic_writes.is_empty())?;
    let (Refusal::Conflict { highest, .. } | Refusal::Fenced { highest, .. }) = refusal else { return None };
    Some(WriteReply { highest, check: Some(refusal), outcomes: Vec::new() })
}

/// Makes one attempt, and waits for all responses. Fails with the first failure among them, and sets `is_partly_applied` if any
/// write may have been applied.
async fn send(
    node: &Node,
    batch: &[Part<'_>],
    bodies: &[Body],
    is_partly_applied: &AtomicBool,
) -> Result<Vec<response::Kind>, Failed> {
    let request = |(request_id, body): (u64, &Body)| {
        let write = PipelinedWrite::decode(Bytes::from_owner(body.clone())).expect("the bytes encode a validated write");
        let kind = match batch[request_id as usize] {
            (_, [], marks, None) if *marks == DeleteMarks::default() => request::Kind::Write(write),
            (_, origins, marks, source) => {
                let origins = origins.iter().map(Into::into).collect();
                let [deleted_to, removed_to, skipped] =
                    [marks.deleted_to, marks.removed_to, marks.skipped].map(|to| to.to_wire());
                let mut skipped_events = Vec::from_iter(marks.skipped_events.iter().map(|number| number.to_wire()));
                // The wire has either the one number or the list.
                skipped_events.extend(skipped_events.last().is_some_and(|last| *last < skipped).then_some(skipped));
                let skipped = if skipped_events.is_empty() { skipped } else { -1 };
                let import = ImportRequest { write: Some(write), origins, deleted_to, removed_to, skipped, skipped_events };
                match source {
                    None => request::Kind::Import(Box::new(import)),
                    Some(SourceOffsets { source, offsets }) => request::Kind::SourcedImport(Box::new(SourcedImportRequest {
                        import: Some(import),
                        source: Some(source.into()),
                        offsets: offsets.clone(),
                    })),
                }
            }
        };
        Request { request_id, kind: Some(kind) }
    };
    let message = PipelineRequest { requests: (0..).zip(bodies).map(request).collect() };
    let mut stream = node.journal().pipeline(futures::stream::iter([message])).await?.into_inner();
    let (mut responses, mut pending, mut failure) = (vec![None; bodies.len()], bodies.len(), None);
    while pending > 0 {
        let message = stream.message().await.map_err(|status| Failed::Lost(Failed::from(status).message().to_owned()))?;
        for response in message.ok_or_else(|| Failed::Lost("the node closed the stream".to_owned()))?.responses {
            let index = usize::try_from(response.request_id).unwrap_or(usize::MAX);
            let (Some(slot @ None), Some(kind)) = (responses.get_mut(index), response.kind) else {
                return Err(Failed::Lost(format!("received an unexpected response to request {}", response.request_id)));
            };
            let failed = match &kind {
                response::Kind::Failure(failure) if rejected_check(batch[index].0, &kind).is_none() => {
                    Some(Failed::from(failure.clone()))
                }
                _ => None,
            };
            let is_not_applied = batch[index].0.atomic_writes.is_empty() || failed.as_ref().is_some_and(Failed::is_not_applied);
            is_partly_applied.fetch_or(!is_not_applied, Ordering::Relaxed);
            failure = failure.or(failed);
            *slot = Some(kind);
            pending -= 1;
        }
    }
    failure.map_or_else(|| Ok(responses.into_iter().flatten().collect()), Err)
}

#[cfg(test)]
mod tests {
    use cairn_api::v1::{Failure, Reason};
    use cairn_machine::{PersistenceId, SequenceNumber, ShardId, WriteOutcome, WriterId};

    use super::*;
    use crate::memory::{Command, Fault, MemoryCairn};
    use crate::write::NewEvent;

    /// The first writes of `count` journals of a shard.
    async fn first_writes(client: &Cairn, shard: u16, count: usize) -> Vec<Write> {
        let shards = client.shards().await.expect("the cluster is up");
        let ids = (0..).map(|number| PersistenceId::new(format!("journal-{number}")).expect("not blank"));
        let write = |persistence_id| Write {
            persistence_id,
            writer: WriterId::new("writer").expect("valid writer id"),
            epoch: None,
            after: None,
            atomic_writes: vec![vec![NewEvent::from("event").numbered(SequenceNumber(1))]],
        };
        ids.filter(|id| Slice::of(id).shard(shards) == ShardId(shard)).take(count).map(write).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn interrupted_batch_is_resent_whole_and_stored_once_in_order() {
        for fault in [Fault::LoseRequest, Fault::LoseAnswer] {
            let cluster = MemoryCairn::new();
            let client = cluster.client();
            let mut faults = [Fault::None, fault].into_iter();
            cluster.inject(move |_| faults.next().unwrap_or(Fault::None));
            let replies = client.write_batch(&first_writes(&client, 0, 3).await).await.expect("the retry succeeds");
            let position = |reply: &WriteReply| match reply.outcomes[..] {
                [WriteOutcome::Stored { position, .. }] => position.0,
                _ => panic!("{reply:?}"),
            };
            assert_eq!(replies.iter().map(position).collect::<Vec<_>>(), [1, 2, 3]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn failed_batch_is_unknown_only_if_part_of_it_may_be_stored() {
        let cluster = MemoryCairn::new();
        let client = cluster.client();
        let writes = first_writes(&client, 0, 2).await;
        let last = writes[1].persistence_id.clone();
        cluster.inject(move |command: &Command| match *command.persistence_id() == last {
            true => Fault::Refuse(Box::new(Failure::new(Reason::Overloaded, "busy"))),
            false => Fault::None,
        });
        assert!(matches!(client.write_batch(&writes[1..]).await, Err(Error::Unavailable { .. })));
        assert!(matches!(client.write_batch(&writes).await, Err(Error::Unknown { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn rejected_check_does_not_fail_the_batch() {
        let client = MemoryCairn::new().client();
        let write = first_writes(&client, 0, 1).await.remove(0);
        let check = Write { after: Some(SequenceNumber(0)), atomic_writes: Vec::new(), ..write.clone() };
        let replies = client.write_batch(&[check.clone(), write, check]).await.expect("each has a reply");
        assert_eq!(
            replies.iter().map(|reply| (reply.highest.0, reply.check.is_some())).collect::<Vec<_>>(),
            [(0, false), (1, false), (1, true)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn invalid_batch_is_not_sent() {
        let cluster = MemoryCairn::new();
        let client = cluster.client();
        cluster.inject(|_| Fault::Silence);
        let two_shards = [first_writes(&client, 0, 1).await, first_writes(&client, 1, 1).await].concat();
        let too_many = first_writes(&client, 0, PIPELINE_MESSAGE_REQUESTS_MAX + 1).await;
        let mut with_an_empty_write = first_writes(&client, 0, 2).await;
        with_an_empty_write[1].atomic_writes.push(Vec::new());
        for writes in [two_shards, too_many, with_an_empty_write] {
            let result = client.write_batch(&writes).await;
            assert!(matches!(result, Err(Error::Invalid { .. })), "{result:?}");
        }
    }
}
