//! The stream that a member receives, on its coordinator's node.

use std::sync::Arc;
use std::time::Duration;

use cairn_api::FOLLOW_PROGRESS_INTERVAL;
use cairn_api::v1::{Failure, Reason};
use futures::StreamExt;
use tokio::sync::mpsc;

use super::assignment::MemberId;
use super::dispatcher::{Batch, BatchId};
use super::reader::reread;
use crate::core::Core;
use crate::core::coordinators::Batches;
use crate::network::proto::{EncodedBatch, EncodedJournal};

/// Events that have waited in the buffer for this long are checked for deletions and repairs before they are sent.
const STALE_AFTER: Duration = Duration::from_secs(1);

/// What a coordinator sends to a member. The window bounds the batches.
pub(super) enum Delivery {
    Batch(Batch),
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
    pub member: MemberId,
    pub deliveries: mpsc::UnboundedReceiver<Delivery>,
    pub deletions: mpsc::UnboundedSender<Deleted>,
}

impl Outbox {
    /// The batches and heartbeats. The first heartbeat confirms the join.
    pub(super) fn into_stream(self) -> Batches {
        let rest = futures::stream::try_unfold(self, async |mut outbox| Ok(outbox.next().await?.map(|next| (next, outbox))));
        futures::stream::iter([Ok(EncodedBatch::default())]).chain(rest).boxed()
    }

    async fn next(&mut self) -> Result<Option<EncodedBatch>, Failure> {
        match tokio::time::timeout(FOLLOW_PROGRESS_INTERVAL, self.deliveries.recv()).await {
            Err(_) => Ok(Some(EncodedBatch::default())),
            Ok(Some(Delivery::Batch(batch))) => self.without_deleted(batch).await.map(Some),
            Ok(Some(Delivery::End(outcome))) => outcome.map(|()| None),
            Ok(None) => Err(Failure::new(Reason::Unavailable, "the group's coordinator has stopped")),
        }
    }

    /// A batch that has no events left becomes a heartbeat.
    async fn without_deleted(&mut self, Batch { id, epoch, journals }: Batch) -> Result<EncodedBatch, Failure> {
        let (mut encoded, mut deleted, now) = (Vec::with_capacity(journals.len()), Vec::new(), tokio::time::Instant::now());
        for (index, journal) in journals.into_iter().enumerate() {
            let (mut hidden, mut repaired) = (0, None);
            if now >= journal.read_at + STALE_AFTER {
                let head = self.core.shard_of(&journal.id).head(&journal.id).await?;
                hidden = journal.events.partition_point(|(number, _)| *number <= head.deleted_to);
                if journal.events.first().is_some_and(|(number, _)| *number <= head.repaired_to) {
                    let numbers = Vec::from_iter(journal.events.iter().map(|(number, _)| *number));
                    // The answer to the batch also covers the skipped events after the first visible one.
                    let events = reread(&self.core, &journal.id, &numbers).await?;
                    hidden = events.iter().take_while(|event| event.is_none()).count();
                    repaired = Some(Vec::from_iter(events.into_iter().flatten()));
                }
            }
            deleted.extend((hidden > 0).then_some((index, hidden)));
            let events = repaired.unwrap_or_else(|| journal.events.into_iter().skip(hidden).map(|(_, event)| event).collect());
            if !events.is_empty() {
                self.core.metrics.replayed_events.inc_by(events.len() as u64);
                encoded.push(EncodedJournal { persistence_id: journal.id.into(), events });
            }
        }
        if !deleted.is_empty() {
            // If the coordinator is gone, the stream ends next.
            let _ = self.deletions.send(Deleted { member: self.member, batch: id, journals: deleted });
        }
        Ok(if encoded.is_empty() { EncodedBatch::default() } else { EncodedBatch { batch_id: id, epoch, journals: encoded } })
    }
}
