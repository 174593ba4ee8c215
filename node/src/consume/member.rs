//! The stream that a member receives, on its coordinator's node.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::FOLLOW_PROGRESS_INTERVAL;
use cairn_api::v1::{Failure, Reason};
use futures::StreamExt;
use tokio::sync::mpsc;

use super::assignment::MemberId;
use super::dispatcher::{Batch, BatchId, BatchJournal};
use super::lineage::Lineage;
use super::reader::reread;
use crate::core::Core;
use crate::core::coordinators::Batches;
use crate::network::proto::{EncodedBatch, EncodedJournal};

/// Events that have waited in the buffer for this long are checked for deletions and repairs before they are sent.
const STALE_AFTER: Duration = Duration::from_secs(1);

/// What a coordinator sends to a member. The window bounds the batches.
pub(super) enum Delivery {
    Batch(Batch),
    /// Why the group is paused from now on, or empty if it is not.
    Paused(String),
    /// The end of the stream.
    End(Result<(), Failure>),
}

/// Events that were taken out of a batch: the index of each journal that has any, and their number.
pub(super) struct Deleted {
    pub member: MemberId,
    pub batch: BatchId,
    pub journals: Vec<(usize, usize)>,
}

pub(super) struct Outbox {
    pub core: Arc<Core>,
    pub lineage: Arc<Lineage>,
    pub paused: String,
    pub member: MemberId,
    pub deliveries: mpsc::UnboundedReceiver<Delivery>,
    pub deletions: mpsc::UnboundedSender<Deleted>,
}

impl Outbox {
    /// The batches and heartbeats. The first heartbeat confirms the join.
    pub(super) fn into_stream(self) -> Batches {
        let first = self.heartbeat();
        let rest = futures::stream::try_unfold(self, async |mut outbox| Ok(outbox.next().await?.map(|next| (next, outbox))));
        futures::stream::iter([Ok(first)]).chain(rest).boxed()
    }

    fn heartbeat(&self) -> EncodedBatch {
        EncodedBatch { paused: self.paused.clone(), ..EncodedBatch::default() }
    }

    async fn next(&mut self) -> Result<Option<EncodedBatch>, Failure> {
        match tokio::time::timeout(FOLLOW_PROGRESS_INTERVAL, self.deliveries.recv()).await {
            Err(_) => Ok(Some(self.heartbeat())),
            Ok(Some(Delivery::Paused(reason))) => {
                self.paused = reason;
                Ok(Some(self.heartbeat()))
            }
            Ok(Some(Delivery::Batch(batch))) => self.without_deleted(batch).await.map(Some),
            Ok(Some(Delivery::End(outcome))) => outcome.map(|()| None),
            Ok(None) => Err(Failure::new(Reason::Unavailable, "the group's coordinator has stopped")),
        }
    }

    /// A batch that has no events left becomes a heartbeat.
    async fn without_deleted(&mut self, Batch { id, epoch, journals }: Batch) -> Result<EncodedBatch, Failure> {
        let (mut encoded, mut deleted, now) = (Vec::with_capacity(journals.len()), Vec::new(), tokio::time::Instant::now());
        for (index, BatchJournal { id, shard, mut events, read_at }) in journals.into_iter().enumerate() {
            if now >= read_at + STALE_AFTER {
                let head = self.core.shard_of(&id).head(&id).await?;
                let mut hidden = events.partition_point(|(number, ..)| *number <= head.deleted_to);
                if events.first().is_some_and(|(number, ..)| *number <= head.repaired_to) {
                    let current = reread(&self.core, &id, &Vec::from_iter(events.iter().map(|(number, ..)| *number))).await?;
                    // The answer to the batch also covers the skipped events after the first visible one.
                    hidden = current.iter().take_while(|event| event.is_none()).count();
                    events = events
                        .into_iter()
                        .zip(current)
                        .filter_map(|((number, at, _), event)| Some((number, at, event?)))
                        .collect();
                } else {
                    events.drain(..hidden);
                }
                deleted.extend((hidden > 0).then_some((index, hidden)));
                tokio::task::coop::consume_budget().await;
            }
            if !events.is_empty() {
                self.core.metrics.replayed_events.inc_by(events.len() as u64);
                let generations = self.lineage.generations(shard, events.iter().map(|(_, position, _)| *position));
                let events = events.into_iter().map(|(.., event)| event).collect();
                encoded.push(EncodedJournal { persistence_id: id.into(), events, generations });
            }
        }
        if !deleted.is_empty() {
            // If the coordinator is gone, the stream ends next.
            let _ = self.deletions.send(Deleted { member: self.member, batch: id, journals: deleted });
        }
        Ok(if encoded.is_empty() {
            self.heartbeat()
        } else {
            EncodedBatch { batch_id: id, epoch, journals: encoded, paused: String::new() }
        })
    }
}
