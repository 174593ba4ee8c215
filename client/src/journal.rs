//! One journal.

use std::ops::RangeBounds;
use std::time::Duration;

use cairn_api::v1::{self, pipeline_response::response};
use cairn_api::{Freshness, HighestReply};
use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use cairn_machine::{Claim, ClaimReply, DeleteReply, DeleteTo, PersistenceId, SequenceNumber, Slice, WriterEpoch, WriterId};
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::cairn::Cairn;
use crate::error::Error;
use crate::follow::Follow;
use crate::limits::CLAIM_TRIES_MAX;
use crate::recover::RecoverRequest;
use crate::replay::ReplayRequest;
use crate::routing::request::Request;
use crate::routing::router::Target;
use crate::snapshot::Transfer;
use crate::transport::activity::ServerActivity;
use crate::transport::pipeline::RequestKind;
use crate::write::Write;
use crate::writer::{JournalWriter, Knowledge};

/// A handle on one journal, which need not exist yet; cheap to clone.
///
/// Reads are linearizable unless [`Journal::with_freshness`] says otherwise. Deletions and saves of snapshots carry the writer
/// whose handle it is ([`JournalWriter::journal`], [`Journal::in_the_name_of`]), so that they are fenced like its writes; a handle from
/// [`Cairn::journal`](crate::Cairn::journal) carries none.
#[derive(Clone, Debug)]
pub struct Journal {
    client: Cairn,
    persistence_id: PersistenceId,
    slice: Slice,
    freshness: Freshness,
    read_at: Option<String>,
    writer: WriterId,
    epoch: Option<WriterEpoch>,
    transfers: Option<watch::Sender<Transfer>>,
}

/// Which deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// Hidden from replay, kept on disk, readable by those who ask for deleted events.
    Logical,
    /// Hidden at once, and the space is given back: no longer readable in any way.
    Permanent,
}

impl Journal {
    pub(crate) fn new(client: Cairn, persistence_id: PersistenceId) -> Self {
        Self {
            client,
            slice: Slice::of(&persistence_id),
            persistence_id,
            freshness: Freshness::Strong,
            read_at: None,
            writer: WriterId::default(),
            epoch: None,
            transfers: None,
        }
    }

    /// The journal's name.
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        &self.persistence_id
    }

    /// The slice in which it lives.
    #[must_use]
    pub fn slice(&self) -> Slice {
        self.slice
    }

    /// The same journal with another deadline for its calls.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.client = self.client.with_deadline(deadline);
        self
    }

    /// The same journal with another freshness of its reads. A follow and a recovery are linearizable whatever it is.
    #[must_use]
    pub fn with_freshness(mut self, freshness: Freshness) -> Self {
        self.freshness = freshness;
        self
    }

    /// The same journal, read from this node alone: `host:port`. A recovery goes to the leader all the same.
    ///
    /// A strong read waits until that replica has caught up, and holds one of the node's places for reads meanwhile. Hundreds a second at a replica
    /// that is far behind in one shard take all of them, and hold up what this client asks of that node's other shards.
    #[must_use]
    pub fn read_at(mut self, address: impl Into<String>) -> Self {
        self.read_at = Some(address.into());
        self
    }

    /// The same journal, which tells how far a large snapshot has come on its way: for those who show it to people.
    #[must_use]
    pub fn with_transfers_told(mut self, transfers: watch::Sender<Transfer>) -> Self {
        self.transfers = Some(transfers);
        self
    }

    pub(crate) fn tell_transfer(&self, bytes: usize, bytes_total: u64) {
        ServerActivity::note();
        if let Some(transfers) = &self.transfers
            && bytes_total > SNAPSHOT_CHUNK_BYTES_MAX as u64
        {
            transfers.send_replace(Transfer { bytes: bytes as u64, bytes_total });
        }
    }

    /// The same journal, read as the leader has it.
    pub(crate) fn at_the_leader(self) -> Self {
        Self { freshness: Freshness::Strong, read_at: None, ..self }
    }

    /// What is known of the journal: highest number, delete watermark, writer. All zero if it was never written.
    ///
    /// A linearizable read shows a write that the leader had taken in before it, or that write is never stored. One whose outcome is
    /// [unknown](Error::Unknown) may not have come so far yet. The same write again settles it, unless that meets a [conflict](Error::Conflict)
    /// below the number that it expects. So does a [claim](Journal::claim), but for the first write of a writer that has not claimed: that one
    /// may still come, and take the journal over.
    /// Nor has a write come so far that a [`JournalWriter`] still holds back for another try: wait for its answer first.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn highest(&self) -> Result<HighestReply, Error> {
        self.read_highest(self.read_target(), self.highest_request(self.freshness), self.deadline()).await
    }

    /// As [`Journal::highest`], without waiting for writes that are not committed yet: for a reader, who does not go on from that number.
    ///
    /// # Errors
    /// [`Error::Unavailable`].
    pub async fn highest_acknowledged(&self) -> Result<HighestReply, Error> {
        let request = v1::HighestRequest { acknowledged_only: true, ..self.highest_request(self.freshness) };
        self.read_highest(self.read_target(), request, self.deadline()).await
    }

    /// Makes the caller the journal's writer, under a new random name: everybody who has claimed before is fenced for ever. One
    /// [without an epoch](Self::writer) can still take it over.
    ///
    /// It goes on behind the highest number, and looks at no snapshot: where one may stand above that, [recover](Self::recover), or recoveries
    /// from it leave the new events out.
    ///
    /// # Errors
    /// [`Error::EpochMoved`] if others claim it again and again at the same time; [`Error::Unknown`] or [`Error::Forgotten`], after
    /// which it is best to claim again.
    pub async fn claim(&self) -> Result<JournalWriter, Error> {
        self.claim_as(self.new_writer_id()).await
    }

    /// As [`Journal::claim`], under a name of the caller's, which must be new for each incarnation.
    ///
    /// # Errors
    /// As [`Journal::claim`]; [`Error::Invalid`] for an empty name.
    pub async fn claim_as(&self, writer: WriterId) -> Result<JournalWriter, Error> {
        let deadline = self.deadline();
        let mut tries = 0;
        loop {
            let known = self.read_at_the_leader(deadline).await?;
            let mut may_be_granted = false;
            match self.send_claim(&known, &writer, &mut may_be_granted, deadline).await {
                Ok(claimed) => return Ok(self.claimed_writer(&writer, &claimed, SequenceNumber(0))),
                Err(Error::EpochMoved { .. }) if tries < CLAIM_TRIES_MAX => tries += 1,
                // So many have claimed it since the read that this could be a late try of one that was granted. It is the first one.
                Err(Error::Forgotten) if !may_be_granted && tries < CLAIM_TRIES_MAX => tries += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Claims the journal under a new name, only if it still belongs to a writer, or is free for one without an epoch that was made at this
    /// highest number.
    pub(crate) async fn claim_after(
        &self,
        former: &WriterId,
        epoch: Option<WriterEpoch>,
        highest: SequenceNumber,
        writer: &WriterId,
    ) -> Result<ClaimReply, Error> {
        let deadline = self.deadline();
        if epoch.is_some() {
            return self.supersede(former, epoch, writer, deadline).await;
        }
        // It is known by its name alone, and what it has sent is refused only once a writer of this name was superseded.
        let epoch = match self.take_over(former, highest, deadline).await {
            Ok(epoch) => Some(epoch),
            // It was, by an earlier try.
            Err(Error::Fenced { writer: holder, .. }) if holder == *writer => None,
            Err(error) => return Err(error),
        };
        match self.supersede(former, epoch, writer, deadline).await {
            // The first claim was made.
            Err(Error::Unavailable { message }) => Err(Error::Unknown { message }),
            outcome => outcome,
        }
    }

    /// Makes a writer that was made without an epoch the journal's, unless it is already: only where its first write would be stored. Returns
    /// its epoch.
    async fn take_over(&self, writer: &WriterId, highest: SequenceNumber, deadline: Instant) -> Result<WriterEpoch, Error> {
        let known = self.read_settled(deadline).await?;
        if known.writer == *writer {
            return Ok(known.epoch);
        }
        // The rules know whether it had the journal and lost it.
        let check = Write {
            persistence_id: self.persistence_id.clone(),
            writer: writer.clone(),
            epoch: None,
            after: None,
            atomic_writes: Vec::new(),
        };
        self.client.until(deadline).write(&check).await?.all_stored()?;
        if known.highest != highest {
            return Err(Error::Conflict { highest: known.highest, writer: known.writer, epoch: known.epoch });
        }
        Ok(self.claim_as_known(&known, writer, deadline).await?.epoch)
    }

    /// Claims the journal under a new name, only if the former one holds it at this epoch.
    async fn supersede(
        &self,
        former: &WriterId,
        epoch: Option<WriterEpoch>,
        writer: &WriterId,
        deadline: Instant,
    ) -> Result<ClaimReply, Error> {
        let known = self.read_at_the_leader(deadline).await?;
        // An earlier try may have got through: then the journal is the new name's already.
        let is_ours = known.writer == *writer || known.writer == *former && Some(known.epoch) == epoch;
        if !is_ours {
            return Err(Error::Fenced { epoch: known.epoch, writer: known.writer, highest: known.highest });
        }
        self.claim_as_known(&known, writer, deadline).await
    }

    /// Claims the journal, only if nobody else has claimed it since it was known so.
    async fn claim_as_known(&self, known: &HighestReply, writer: &WriterId, deadline: Instant) -> Result<ClaimReply, Error> {
        self.send_claim(known, writer, &mut false, deadline).await.map_err(|error| match error {
            Error::EpochMoved { epoch, writer } => Error::Fenced { epoch, writer, highest: known.highest },
            error => error,
        })
    }

    pub(crate) fn new_writer_id(&self) -> WriterId {
        self.client.router().random_uuid().into()
    }

    /// A writer without a claim: for those who keep writer, epoch and highest number themselves. Without an epoch it is fenced
    /// only if its name is among the last 16 that were superseded; else its first stored write takes the journal over, and fences whoever had it.
    ///
    /// Its writes go one at a time until one is stored as the journal's last: then the number that it goes on from has proved right, and many may
    /// be in flight. Without a name they always do: another such writer may come between any two. The wait for its turn counts towards a write's deadline.
    #[must_use]
    pub fn writer(&self, writer: WriterId, epoch: Option<WriterEpoch>, highest: SequenceNumber) -> JournalWriter {
        let knowledge = if writer.is_empty() { Knowledge::Unfenced } else { Knowledge::Assumed };
        JournalWriter::new(self.in_the_name_of(&writer, epoch), highest, SequenceNumber(0), knowledge)
    }

    /// The writer that a claim made; it numbers its events above those that a snapshot has `covered`.
    pub(crate) fn claimed_writer(&self, writer: &WriterId, claimed: &ClaimReply, covered: SequenceNumber) -> JournalWriter {
        JournalWriter::new(self.in_the_name_of(writer, Some(claimed.epoch)), claimed.highest, covered, Knowledge::Certain)
    }

    /// The same journal, whose deletions and saves of snapshots are made in the name of this writer, and fenced like its writes.
    #[must_use]
    pub fn in_the_name_of(&self, writer: &WriterId, epoch: Option<WriterEpoch>) -> Self {
        Self { writer: writer.clone(), epoch, ..self.clone() }
    }

    /// The events with these numbers, in order: `replay(..)` for all of them.
    pub fn replay(&self, numbers: impl RangeBounds<u64>) -> ReplayRequest {
        ReplayRequest::new(self.clone(), numbers)
    }

    /// The events from a number on, and then those to come, until the stream is dropped.
    #[must_use]
    pub fn follow(&self, from: u64) -> Follow {
        Follow::new(self.clone(), from)
    }

    /// Everything that an actor needs at start in one call: claim, newest snapshot, the events after it.
    pub fn recover(&self) -> RecoverRequest {
        RecoverRequest::new(self.clone())
    }

    /// Deletes the events up to a number, inclusive. The call first reads the highest number, as [`Journal::highest`] does: what is written
    /// after that is never deleted, also not with [`SequenceNumber::MAX`]. The highest number stays.
    ///
    /// # Errors
    /// See [`Error`]. [`Error::Unknown`] says up to which number: whoever tries again names that one, as `MAX` would mean a later one by
    /// then. [`Journal::highest`] tells it beforehand.
    pub async fn delete_to(&self, to: SequenceNumber, deletion: Deletion) -> Result<DeleteReply, Error> {
        let deadline = self.deadline();
        // A number that exists now: sent again after a foreign write came in between, it means the same.
        let is_acknowledged = to < SequenceNumber::MAX && to <= self.read_at_the_leader(deadline).await?.highest;
        let to = match is_acknowledged {
            true => to,
            // A write that the leader has taken in comes before the deletion, and is meant.
            false => to.min(self.read_settled(deadline).await?.highest),
        };
        let delete = DeleteTo {
            persistence_id: self.persistence_id.clone(),
            to,
            permanent: deletion == Deletion::Permanent,
            writer: self.writer.clone(),
            epoch: self.epoch,
        };
        let request = self.command(RequestKind::DeleteTo, &v1::DeleteToRequest::from(delete), deadline);
        match request.call(self.client.router()).await {
            Ok(response::Kind::DeleteTo(deleted)) => DeleteReply::try_from(deleted).map_err(Error::unreadable),
            Ok(_) => Err(Error::of_another_kind()),
            Err(Error::Unknown { message }) => Err(Error::Unknown { message: format!("deletion up to {to}: {message}") }),
            Err(error) => Err(error),
        }
    }

    /// A request for the pipeline of the journal's leader.
    pub(crate) fn command(&self, kind: RequestKind, message: &impl Message, deadline: Instant) -> Request {
        Request { target: self.target(), kind, body: message.encode_to_vec().into(), deadline }
    }

    async fn send_claim(
        &self,
        known: &HighestReply,
        writer: &WriterId,
        may_be_granted: &mut bool,
        deadline: Instant,
    ) -> Result<ClaimReply, Error> {
        let claim = Claim { persistence_id: self.persistence_id.clone(), writer: writer.clone(), epoch_read: known.epoch };
        let request = self.command(RequestKind::Claim, &v1::ClaimRequest::from(claim), deadline);
        match request.call_as_part(self.client.router(), may_be_granted).await? {
            response::Kind::Claim(response) => ClaimReply::try_from(response).map_err(Error::unreadable),
            _ => Err(Error::of_another_kind()),
        }
    }

    /// What a command is made from.
    pub(crate) async fn read_at_the_leader(&self, deadline: Instant) -> Result<HighestReply, Error> {
        // The command that follows goes behind the log anyway.
        let request = v1::HighestRequest { acknowledged_only: true, ..self.highest_request(Freshness::Strong) };
        self.read_highest(self.target(), request, deadline).await
    }

    /// The same for a command that means the writes and saves before it, also those that are not acknowledged yet (decision 57).
    pub(crate) async fn read_settled(&self, deadline: Instant) -> Result<HighestReply, Error> {
        self.read_highest(self.target(), self.highest_request(Freshness::Strong), deadline).await
    }

    fn highest_request(&self, freshness: Freshness) -> v1::HighestRequest {
        v1::HighestRequest {
            persistence_id: self.persistence_id.as_str().to_owned(),
            freshness: (freshness != Freshness::Strong).then(|| freshness.into()),
            acknowledged_only: false,
        }
    }

    async fn read_highest(&self, target: Target, request: v1::HighestRequest, deadline: Instant) -> Result<HighestReply, Error> {
        let body = request.encode_to_vec().into();
        let request = Request { target, kind: RequestKind::Highest, body, deadline };
        match request.call(self.client.router()).await? {
            response::Kind::Highest(response) => HighestReply::try_from(response).map_err(Error::unreadable),
            _ => Err(Error::of_another_kind()),
        }
    }

    pub(crate) fn client(&self) -> &Cairn {
        &self.client
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.client.deadline()
    }

    pub(crate) fn freshness(&self) -> Freshness {
        self.freshness
    }

    /// Who carries out its commands.
    pub(crate) fn target(&self) -> Target {
        Target::Slice(self.slice)
    }

    /// Who answers its reads.
    pub(crate) fn read_target(&self) -> Target {
        self.read_at.clone().map_or(Target::Slice(self.slice), Target::Address)
    }

    /// In whose name writes, deletions and saves are made.
    pub(crate) fn identity(&self) -> (&WriterId, Option<WriterEpoch>) {
        (&self.writer, self.epoch)
    }
}
