//! Recovery: everything that an actor needs at start, in one call.

use std::sync::Arc;

use cairn_api::v1::{self, recover_response};
use cairn_machine::{ClaimReply, Criteria, Invalid, SequenceNumber, WriterEpoch, WriterId};
use futures::StreamExt;
use tonic::Status;

use crate::error::Error;
use crate::journal::Journal;
use crate::replay::{Replay, ReplayCursor};
use crate::routing::attempt::Failed;
use crate::routing::router::Effect;
use crate::snapshot::{Arriving, Snapshot, snapshot_info};
use crate::stream::download::{Incoming, Incomplete};
use crate::stream::resumable::{Flow, Messages};
use crate::transport::node_channels::Node;
use crate::transport::pipeline::RequestKind;
use crate::writer::JournalWriter;

/// What to recover.
#[derive(Clone, Debug)]
#[must_use = "nothing is claimed or read before it is started"]
pub struct RecoverRequest {
    journal: Journal,
    claimant: Claimant,
    former_epoch: Option<WriterEpoch>,
    criteria: Option<Criteria>,
    to: SequenceNumber,
    max: u64,
}

/// In whose name a recovery claims the journal.
#[derive(Clone, Debug)]
enum Claimant {
    /// In a new one, which no other recovery has.
    New,
    Named(WriterId),
    /// It claims nothing.
    Nobody,
}

/// What an actor needs at start.
#[derive(Debug)]
pub struct Recovered {
    /// The journal's writer from now on; none if no claim was asked for. Where the snapshot is above the journal's highest number, its events
    /// are numbered from above the snapshot on.
    pub writer: Option<JournalWriter>,
    /// The newest snapshot that was allowed, if there is one.
    pub snapshot: Option<Snapshot>,
    /// The events after it. Their end tells the journal's highest number.
    pub events: Replay,
}

impl RecoverRequest {
    pub(crate) fn new(journal: Journal) -> Self {
        let (to, max) = (SequenceNumber::MAX, SequenceNumber::MAX.0);
        Self { journal, claimant: Claimant::New, former_epoch: None, criteria: Some(Criteria::LATEST), to, max }
    }

    /// Claims the journal under this name instead of a random one. It must be new for each incarnation: under the name that has the
    /// journal already nobody is fenced.
    pub fn claim_as(mut self, writer: WriterId) -> Self {
        self.claimant = Claimant::Named(writer);
        self
    }

    /// Claims the journal only if nobody else has since the incarnation that had this epoch; otherwise the recovery ends with
    /// [`Error::Fenced`]. For one that comes back by itself, and is not to displace whoever was started in its place.
    ///
    /// Give it a [name](Self::claim_as) too, and keep that until a start has succeeded: one that ended as unknown may have claimed, and would
    /// fence the next one under another name.
    pub fn former_epoch(mut self, epoch: WriterEpoch) -> Self {
        self.former_epoch = Some(epoch);
        self
    }

    /// Claims nothing: reads only.
    pub fn without_claim(mut self) -> Self {
        self.claimant = Claimant::Nobody;
        self
    }

    /// Which snapshot may be offered.
    pub fn criteria(mut self, criteria: Criteria) -> Self {
        self.criteria = Some(criteria);
        self
    }

    /// No snapshot: all events.
    pub fn without_snapshot(mut self) -> Self {
        self.criteria = None;
        self
    }

    /// The last event of the state, inclusive: no snapshot above it is offered.
    pub fn to(mut self, to: SequenceNumber) -> Self {
        self.to = to;
        self
    }

    /// How many events at most.
    pub fn max(mut self, events: u64) -> Self {
        self.max = events.min(SequenceNumber::MAX.0);
        self
    }

    /// Claims, and reads up to where the events begin; they are read as they are taken.
    ///
    /// # Errors
    /// See [`Error`]; [`Error::Invalid`] for a claim under an empty name.
    pub async fn start(self) -> Result<Recovered, Error> {
        // Drawn here, once for all tries: each start of a request that was cloned is an incarnation of its own.
        let writer = match &self.claimant {
            Claimant::New => Some(self.journal.new_writer_id()),
            // In a request this means no claim.
            Claimant::Named(writer) if writer.is_empty() => return Err(Invalid::WriterId { reason: "empty" }.into()),
            Claimant::Named(writer) => Some(writer.clone()),
            Claimant::Nobody => None,
        };
        let effect = if writer.is_some() { Effect::Command } else { Effect::Read };
        let mut is_first = true;
        let open = |node| self.open(node, writer.as_ref(), std::mem::take(&mut is_first));
        let read = |incoming| self.head(incoming, writer.as_ref());
        self.journal.client().router().receive(&self.journal.target(), effect, self.journal.deadline(), open, read).await
    }

    /// One try. Only the first one is a short read: it may have failed for all that came before it in the pipeline.
    fn open(
        &self,
        node: Arc<Node>,
        writer: Option<&WriterId>,
        is_first: bool,
    ) -> impl Future<Output = Result<Messages<v1::RecoverResponse>, Failed>> + use<> {
        // The same writer in every try: its claim is made once.
        let request = cairn_api::Recover {
            persistence_id: self.journal.persistence_id().clone(),
            writer: writer.cloned(),
            former_epoch: self.former_epoch,
            criteria: self.criteria,
            to: self.to,
            max: self.max,
            whole_writes: true,
        };
        let kind = if writer.is_some() { RequestKind::Recover } else { RequestKind::RecoverWithoutClaim };
        let request = v1::RecoverRequest::from(request);
        let call_deadline = self.journal.client().call_deadline();
        async move {
            let short = if is_first { node.read_short(kind, &request, call_deadline).await? } else { v1::ShortAnswer::default() };
            let has_claimed = short.claimed;
            if let Some(messages) = short.into_messages() {
                return Ok(futures::stream::iter(messages).boxed());
            }
            match node.journal_streams().recover(node.request(request)).await {
                Ok(recovering) => Ok(recovering.into_inner().boxed()),
                // As a stream that broke behind its claim: a try that failed would say that there was none.
                Err(status) if has_claimed => Ok(futures::stream::iter([Err(status)]).boxed()),
                Err(status) => Err(status.into()),
            }
        }
    }

    /// Reads what comes before the events.
    async fn head(
        &self,
        mut incoming: Incoming<v1::RecoverResponse>,
        writer: Option<&WriterId>,
    ) -> Result<Recovered, Incomplete> {
        let mut claimed: Option<ClaimReply> = None;
        let mut arriving: Option<Arriving> = None;
        let events = loop {
            let Some(message) = incoming.next().await? else {
                return Err(Failed::Lost("the recovery ended early".to_owned()).into());
            };
            match (message.kind, &mut arriving) {
                (Some(recover_response::Kind::Claimed(reply)), None) if claimed.is_none() => {
                    claimed = Some(ClaimReply::try_from(reply).map_err(Error::unreadable)?);
                }
                (Some(recover_response::Kind::Snapshot(info)), None) => arriving = Some(Arriving::new(snapshot_info(info)?)),
                (Some(recover_response::Kind::SnapshotData(data)), Some(arriving)) => arriving.push(&data, &self.journal)?,
                (Some(recover_response::Kind::Events(events)), _) => break events,
                _ => return Err(Error::protocol("a recovery out of order").into()),
            }
        };
        if arriving.as_ref().is_some_and(|arriving| !arriving.is_whole()) {
            return Err(Failed::Lost("the snapshot ended early".to_owned()).into());
        }
        let snapshot = arriving.map(Arriving::finish);
        let after = snapshot.as_ref().map_or(SequenceNumber(0), |snapshot| snapshot.info.sequence_number);
        let writer = match (writer, claimed) {
            (None, None) => None,
            (Some(writer), Some(claimed)) => Some(self.journal.claimed_writer(writer, &claimed, after)),
            _ => return Err(Error::protocol("a recovery without the claim that was asked for").into()),
        };
        // Whatever other reads of the journal may make do with, the rest of this one is as fresh as its beginning.
        let replay = self.journal.clone().at_the_leader().replay(after.0 + 1..=self.to.0).max(self.max);
        let cursor = ReplayCursor::new(replay);
        let cursor = if snapshot.is_some() { cursor.behind_snapshot() } else { cursor };
        let rest: Messages<v1::ReplayResponse> =
            futures::stream::iter([Ok(events)]).chain(incoming.messages.map(|message| replayed(message?))).boxed();
        let events = Replay { flow: Flow::opened(cursor, rest, incoming.address) };
        Ok(Recovered { writer, snapshot, events })
    }
}

/// After the head of a recovery there are only events.
fn replayed(message: v1::RecoverResponse) -> Result<v1::ReplayResponse, Status> {
    match message.kind {
        Some(recover_response::Kind::Events(events)) => Ok(events),
        _ => Err(Status::internal("a recovery out of order")),
    }
}

#[cfg(test)]
mod tests {
    use recover_response::Kind;

    use super::*;
    use crate::memory::MemoryCairn;
    use crate::snapshot::tests::info;

    #[tokio::test]
    async fn a_recovery_does_not_begin_with_a_part_of_its_snapshot() {
        let request = MemoryCairn::new().client().journal("account").expect("a good id").recover();
        for (bytes, is_whole) in [(3, false), (4, true)] {
            let kinds = [Kind::Snapshot(info()), Kind::SnapshotData(vec![7; bytes].into()), Kind::Events(Default::default())];
            let incoming = Incoming::of(kinds.into_iter().map(|kind| v1::RecoverResponse { kind: Some(kind) }));
            assert_eq!(request.head(incoming, None).await.is_ok(), is_whole);
        }
    }
}
