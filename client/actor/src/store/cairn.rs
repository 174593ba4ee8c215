//! The store traits implemented for the Cairn client.

use std::ops::RangeInclusive;
use std::sync::Arc;

use cairn_client::{
    Cairn, Criteria, Deletion, Error, Journal, NewSnapshot, PersistenceId, SequenceNumber, Snapshot, Write, WriteReply,
};
use futures::StreamExt;

use super::{Answer, Claim, Events, JournalStore, OwnedAnswer, RecoverRequest, Recovered, SnapshotStore, below};

/// A journal handle that acts under `claim`, if there is one.
fn claimed(cairn: &Cairn, persistence_id: &PersistenceId, claim: Option<&Claim>) -> Journal {
    let journal = cairn.journal_of(persistence_id.clone());
    match claim {
        None => journal,
        Some(claim) => journal.on_behalf_of(&claim.writer, Some(claim.epoch)),
    }
}

impl JournalStore for Cairn {
    fn recover(&self, request: RecoverRequest) -> Answer<'_, Recovered> {
        let journal = self.journal_of(request.persistence_id);
        let recover = journal.recover().to(request.to).max(request.max);
        let recover = match request.writer {
            Some(writer) => recover.claim_as(writer),
            None => recover.without_claim(),
        };
        let recover = match request.former_epoch {
            Some(epoch) => recover.former_epoch(epoch),
            None => recover,
        };
        let recover = match request.criteria {
            Some(criteria) => recover.criteria(criteria),
            None => recover.without_snapshot(),
        };
        Box::pin(async move {
            let recovered = recover.start().await?;
            let (claim, highest) = match &recovered.writer {
                Some(writer) => {
                    let epoch = writer
                        .epoch()
                        .ok_or_else(|| Error::Protocol { message: "the claim response has no epoch".to_owned() })?;
                    (Some(Claim { writer: writer.writer_id().clone(), epoch }), writer.submitted())
                }
                None => (None, journal.highest_acknowledged().await?.highest),
            };
            Ok(Recovered { claim, snapshot: recovered.snapshot, events: recovered.events.boxed(), highest })
        })
    }

    fn write<'a>(&'a self, write: &'a Write) -> Answer<'a, WriteReply> {
        Box::pin(Cairn::write(self, write))
    }

    fn write_owned(self: Arc<Self>, write: Write) -> OwnedAnswer {
        Cairn::write_owned(&self, write)
    }

    fn replay(&self, persistence_id: &PersistenceId, numbers: RangeInclusive<u64>, max: u64) -> Events {
        self.journal_of(persistence_id.clone()).replay(numbers).max(max).start().boxed()
    }

    fn follow(&self, persistence_id: &PersistenceId, from: SequenceNumber) -> Events {
        self.journal_of(persistence_id.clone()).follow(from.0).boxed()
    }

    fn highest(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        let journal = self.journal_of(persistence_id.clone());
        Box::pin(async move { Ok(journal.highest().await?.highest) })
    }

    fn removed_to(&self, persistence_id: &PersistenceId) -> Answer<'_, SequenceNumber> {
        let journal = self.journal_of(persistence_id.clone());
        Box::pin(async move { Ok(journal.highest_acknowledged().await?.removed_to) })
    }

    fn delete_to(
        &self,
        persistence_id: &PersistenceId,
        to: SequenceNumber,
        deletion: Deletion,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        let journal = claimed(self, persistence_id, claim);
        Box::pin(async move { journal.delete_to(to, deletion).await.map(drop) })
    }
}

impl SnapshotStore for Cairn {
    fn load(&self, persistence_id: &PersistenceId, criteria: Criteria) -> Answer<'_, Option<Snapshot>> {
        let journal = self.journal_of(persistence_id.clone());
        Box::pin(async move { journal.load_snapshot(criteria).await })
    }

    fn numbers_below(&self, persistence_id: &PersistenceId, number: SequenceNumber, max: u64) -> Answer<'_, Vec<SequenceNumber>> {
        let journal = self.journal_of(persistence_id.clone());
        Box::pin(async move {
            let Some(criteria) = below(number) else { return Ok(Vec::new()) };
            let newest_first = journal.snapshots(criteria).await?.into_iter().rev();
            Ok(newest_first.take(usize::try_from(max).unwrap_or(usize::MAX)).map(|snapshot| snapshot.sequence_number).collect())
        })
    }

    fn save(&self, persistence_id: &PersistenceId, snapshot: NewSnapshot, claim: Option<&Claim>) -> Answer<'_, i64> {
        let journal = claimed(self, persistence_id, claim);
        Box::pin(async move { Ok(journal.save_snapshot(snapshot).await?.timestamp) })
    }

    fn delete(
        &self,
        persistence_id: &PersistenceId,
        number: SequenceNumber,
        timestamp: Option<i64>,
        claim: Option<&Claim>,
    ) -> Answer<'_, ()> {
        let journal = claimed(self, persistence_id, claim);
        Box::pin(async move { journal.delete_snapshot(number, timestamp).await.map(drop) })
    }

    fn delete_matching(&self, persistence_id: &PersistenceId, criteria: Criteria, claim: Option<&Claim>) -> Answer<'_, ()> {
        let journal = claimed(self, persistence_id, claim);
        Box::pin(async move { journal.delete_snapshots(criteria).await.map(drop) })
    }
}
