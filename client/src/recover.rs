//! Actor recovery: claims a journal, loads its latest snapshot and replays the later events in one call.

use std::sync::Arc;

use cairn_api::Freshness;
use cairn_api::v1::{self, recover_response};
use cairn_machine::{ClaimReply, Criteria, Invalid, SequenceNumber, WriterEpoch, WriterId};
use futures::StreamExt;
use tonic::Status;

use crate::error::Error;
use crate::journal::Journal;
use crate::replay::{Replay, ReplayCursor};
use crate::routing::router::Effect;
use crate::snapshot::{Snapshot, SnapshotDownload, snapshot_info};
use crate::stream::download::{Incoming, Incomplete};
use crate::stream::resumable::{Messages, ResumableStream};
use crate::transport::attempt::Failed;
use crate::transport::node_channels::Node;
use crate::transport::pipeline::RequestKind;
use crate::writer::JournalWriter;

impl Journal {
    /// Prepares an actor's recovery, which claims the journal, loads the latest snapshot and replays the events after it in one
    /// call.
    pub fn recover(&self) -> RecoverRequest {
        let (to, max) = (SequenceNumber::MAX, SequenceNumber::MAX.0);
        RecoverRequest {
            journal: self.clone(),
            claimant: Claimant::New,
            former_epoch: None,
            criteria: Some(Criteria::LATEST),
            to,
            max,
        }
    }
}

/// A builder for a recovery. Returned by [`Journal::recover`].
///
/// By default, the recovery claims the journal under a random writer id, loads the latest snapshot and replays all events after
/// it.
#[derive(Clone, Debug)]
#[must_use = "nothing is claimed or read until `start` is called"]
pub struct RecoverRequest {
    journal: Journal,
    claimant: Claimant,
    former_epoch: Option<WriterEpoch>,
    criteria: Option<Criteria>,
    to: SequenceNumber,
    max: u64,
}

/// The writer id under which a recovery claims the journal.
#[derive(Clone, Debug)]
enum Claimant {
    /// A new random id.
    New,
    Named(WriterId),
    /// The journal is not claimed.
    NoClaim,
}

/// The result of a recovery: everything an actor needs to start.
#[derive(Debug)]
pub struct Recovered {
    /// The journal's new writer, or `None` if no claim was requested.
    ///
    /// If the snapshot is above the journal's highest sequence number, the writer numbers its events from above the snapshot.
    pub writer: Option<JournalWriter>,
    /// The latest snapshot that matches the criteria, if any.
    pub snapshot: Option<Snapshot>,
    /// The events after the snapshot. Once they are consumed, [`Replay::end`] returns the journal's highest sequence number.
    pub events: Replay,
}

impl RecoverRequest {
    /// Claims the journal under this writer id instead of a random one.
    ///
    /// The id must be unique to each incarnation. Claiming under the id of the current writer fences nothing.
    pub fn claim_as(mut self, writer: WriterId) -> Self {
        self.claimant = Claimant::Named(writer);
        self
    }

    /// Claims the journal only if no other writer has claimed it since `epoch`. Otherwise the recovery fails with
    /// [`Error::Fenced`].
    ///
    /// Use this when an actor restarts by itself and must not displace an instance that was started elsewhere.
    ///
    /// Also set a [writer id](Self::claim_as), and reuse it until a start succeeds. A start with an unknown outcome may have
    /// claimed the journal, and would fence a retry under a different id.
    pub fn former_epoch(mut self, epoch: WriterEpoch) -> Self {
        self.former_epoch = Some(epoch);
        self
    }

    /// Reads the journal without claiming it.
    pub fn without_claim(mut self) -> Self {
        self.claimant = Claimant::NoClaim;
        self
    }

    /// Restricts which snapshot may be loaded.
    pub fn criteria(mut self, criteria: Criteria) -> Self {
        self.criteria = Some(criteria);
        self
    }

    /// Skips the snapshot and replays all events.
    pub fn without_snapshot(mut self) -> Self {
        self.criteria = None;
        self
    }

    /// Recovers the state up to and including sequence number `to`. Snapshots above it are ignored.
    pub fn to(mut self, to: SequenceNumber) -> Self {
        self.to = to;
        self
    }

    /// Limits the number of events that are replayed.
    pub fn max(mut self, events: u64) -> Self {
        self.max = events.min(SequenceNumber::MAX.0);
        self
    }

    /// Claims the journal and loads the snapshot. The events are fetched as [`Recovered::events`] is consumed.
    ///
    /// # Errors
    ///
    /// See [`Error`]. An empty writer id is [`Error::Invalid`].
    pub async fn start(self) -> Result<Recovered, Error> {
        // Generated here, once for all attempts, so that each start of a cloned request is a separate incarnation.
        let writer = match &self.claimant {
            Claimant::New => Some(self.journal.new_writer_id()),
            // On the wire, an empty id means no claim.
            Claimant::Named(writer) if writer.is_empty() => return Err(Invalid::WriterId { reason: "empty" }.into()),
            Claimant::Named(writer) => Some(writer.clone()),
            Claimant::NoClaim => None,
        };
        let effect = if writer.is_some() { Effect::Command } else { Effect::Read };
        let mut is_first = true;
        let open = |node| self.open(node, writer.as_ref(), std::mem::take(&mut is_first));
        let read = |incoming| self.head(incoming, writer.as_ref());
        self.journal.client().router().receive(&self.journal.target(), effect, self.journal.deadline(), open, read).await
    }

    fn request(&self, writer: Option<&WriterId>) -> v1::RecoverRequest {
        v1::RecoverRequest::from(cairn_api::Recover {
            persistence_id: self.journal.persistence_id().clone(),
            writer: writer.cloned(),
            former_epoch: self.former_epoch,
            criteria: self.criteria,
            to: self.to,
            max: self.max,
            whole_writes: true,
        })
    }

    /// Makes one attempt. Only the first is an inline read, because it may have failed due to requests ahead of it in the
    /// pipeline.
    fn open(
        &self,
        node: Arc<Node>,
        writer: Option<&WriterId>,
        is_first: bool,
    ) -> impl Future<Output = Result<Messages<v1::RecoverResponse>, Failed>> + use<> {
        // Every attempt uses the same writer id, so the claim is applied once.
        let request = self.request(writer);
        let kind = if writer.is_some() { RequestKind::Recover } else { RequestKind::RecoverWithoutClaim };
        let call_deadline = self.journal.client().call_deadline();
        async move {
            let inline =
                if is_first { node.read_inline(kind, &request, call_deadline).await? } else { v1::ShortAnswer::default() };
            let has_claimed = inline.claimed;
            if let Some(messages) = inline.into_messages() {
                return Ok(futures::stream::iter(messages).boxed());
            }
            match node.journal_streams().recover(node.request(request)).await {
                Ok(recovering) => Ok(recovering.into_inner().boxed()),
                // Report this as a stream that failed after its claim. A failed attempt would imply that nothing was claimed.
                Err(status) if has_claimed => Ok(futures::stream::iter([Err(status)]).boxed()),
                Err(status) => Err(status.into()),
            }
        }
    }

    /// Reads the claim and the snapshot, which precede the events.
    async fn head(
        &self,
        mut incoming: Incoming<v1::RecoverResponse>,
        writer: Option<&WriterId>,
    ) -> Result<Recovered, Incomplete> {
        let mut claimed: Option<ClaimReply> = None;
        let mut download: Option<SnapshotDownload> = None;
        let events = loop {
            let Some(message) = incoming.next().await? else {
                return Err(Failed::Lost("the recovery stream ended early".to_owned()).into());
            };
            match (message.kind, &mut download) {
                (Some(recover_response::Kind::Claimed(reply)), None) if claimed.is_none() => {
                    claimed = Some(ClaimReply::try_from(reply).map_err(Error::unreadable)?);
                }
                (Some(recover_response::Kind::Snapshot(info)), None) => {
                    download = Some(SnapshotDownload::new(snapshot_info(info)?))
                }
                (Some(recover_response::Kind::SnapshotData(data)), Some(download)) => download.push(&data, &self.journal)?,
                (Some(recover_response::Kind::Events(events)), _) => break events,
                _ => return Err(Error::protocol("received recovery messages out of order").into()),
            }
        };
        if download.as_ref().is_some_and(|download| !download.is_complete()) {
            return Err(Failed::Lost("the snapshot stream ended early".to_owned()).into());
        }
        let snapshot = download.map(SnapshotDownload::finish);
        let after = snapshot.as_ref().map_or(SequenceNumber(0), |snapshot| snapshot.info.sequence_number);
        let writer = match (writer, claimed) {
            (None, None) => None,
            (Some(writer), Some(claimed)) => Some(self.journal.claimed_writer(writer, &claimed, after)),
            _ => return Err(Error::protocol("the recovery response does not match the requested claim").into()),
        };
        // A resumed recovery must be linearizable too, whatever freshness the handle uses for other reads.
        let replay = self.journal.clone().at_leader().replay(after.0 + 1..=self.to.0).max(self.max);
        let cursor = ReplayCursor::new(replay);
        let cursor = if snapshot.is_some() { cursor.after_snapshot() } else { cursor };
        let rest: Messages<v1::ReplayResponse> =
            futures::stream::iter([Ok(events)]).chain(incoming.messages.map(|message| replayed(message?))).boxed();
        let events = Replay { inner: ResumableStream::opened(cursor, rest, incoming.address) };
        Ok(Recovered { writer, snapshot, events })
    }
}

/// Like [`Journal::load_snapshot`], as an inline read, so that many can run at once in little memory. The outer `None` means that
/// the caller must use that method: the snapshot is too large, the node declined, or the read is not linearizable.
///
/// # Errors
///
/// See [`Error`].
pub async fn load_small_snapshot(journal: &Journal, criteria: Criteria) -> Result<Option<Option<Snapshot>>, Error> {
    if journal.freshness() != Freshness::Strong {
        return Ok(None);
    }
    let recovery = journal.recover().without_claim().criteria(criteria).max(0);
    let (request, call_deadline) = (&recovery.request(None), journal.client().call_deadline());
    let attempt = |node: Arc<Node>| async move {
        let answer = node.read_inline(RequestKind::RecoverWithoutClaim, request, call_deadline).await?;
        Ok(answer.into_messages().map(Incoming::of))
    };
    let answer = journal.client().router().call(&journal.read_target(), Effect::Read, journal.deadline(), attempt).await?;
    let Some(incoming) = answer else { return Ok(None) };
    match recovery.head(incoming, None).await {
        Ok(recovered) => Ok(Some(recovered.snapshot)),
        Err(Incomplete::Failed(_)) => Ok(None),
        Err(Incomplete::Error(error)) => Err(error),
    }
}

/// Only events may follow the claim and the snapshot.
fn replayed(message: v1::RecoverResponse) -> Result<v1::ReplayResponse, Status> {
    match message.kind {
        Some(recover_response::Kind::Events(events)) => Ok(events),
        _ => Err(Status::internal("received recovery messages out of order")),
    }
}

#[cfg(test)]
mod tests {
    use recover_response::Kind;

    use super::*;
    use crate::memory::MemoryCairn;
    use crate::snapshot::tests::info;

    #[tokio::test]
    async fn recovery_rejects_a_truncated_snapshot() {
        let request = MemoryCairn::new().client().journal("account").expect("valid id").recover();
        for (bytes, is_complete) in [(3, false), (4, true)] {
            let kinds = [Kind::Snapshot(info()), Kind::SnapshotData(vec![7; bytes].into()), Kind::Events(Default::default())];
            let incoming = Incoming::of(kinds.into_iter().map(|kind| Ok(v1::RecoverResponse { kind: Some(kind) })));
            assert_eq!(request.head(incoming, None).await.is_ok(), is_complete);
        }
    }
}
