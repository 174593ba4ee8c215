//! Claims: how a writer gets its journal, and fences the writers before it.

use cairn_api::HighestReply;
use cairn_api::v1::{self, pipeline_response::response};
use cairn_machine::{Claim, ClaimReply, SequenceNumber, WriterEpoch, WriterId};
use tokio::time::Instant;

use super::JournalWriter;
use super::window::Certainty;
use crate::error::Error;
use crate::journal::Journal;
use crate::limits::CLAIM_RETRIES_MAX;
use crate::transport::pipeline::RequestKind;
use crate::write::Write;

impl Journal {
    /// Claims the journal under a new random writer id, and returns its writer.
    ///
    /// All writers that claimed the journal earlier are permanently fenced. A writer [without an epoch](Self::writer) can still
    /// take it over.
    ///
    /// The writer continues after the highest sequence number and ignores snapshots. If a snapshot may exist above that number,
    /// use [`recover`](Self::recover) instead. Otherwise a recovery from that snapshot would skip the new events.
    ///
    /// # Errors
    ///
    /// - [`Error::EpochMoved`] if the claim repeatedly loses the race against concurrent claims.
    /// - [`Error::Unknown`] or [`Error::Forgotten`] if the outcome is unknown. Claim again in that case.
    pub async fn claim(&self) -> Result<JournalWriter, Error> {
        self.claim_as(self.new_writer_id()).await
    }

    /// Like [`Journal::claim`], with a writer id chosen by the caller. The id must be unique to each incarnation.
    ///
    /// # Errors
    ///
    /// The errors of [`Journal::claim`], or [`Error::Invalid`] if the id is empty.
    pub async fn claim_as(&self, writer: WriterId) -> Result<JournalWriter, Error> {
        let deadline = self.deadline();
        let mut attempts = 0;
        loop {
            let known = self.read_at_leader(deadline).await?;
            let mut may_be_granted = false;
            match self.send_claim(&known, &writer, &mut may_be_granted, deadline).await {
                Ok(claimed) => return Ok(self.claimed_writer(&writer, &claimed, SequenceNumber(0))),
                Err(Error::EpochMoved { .. }) if attempts < CLAIM_RETRIES_MAX => attempts += 1,
                // After this many claims since the read, the server cannot rule out a late retry of a granted claim. The client
                // can: no earlier attempt was applied.
                Err(Error::Forgotten) if !may_be_granted && attempts < CLAIM_RETRIES_MAX => attempts += 1,
                Err(error) => return Err(error),
            }
        }
    }

    /// Creates a writer without claiming the journal, for callers that track the writer id, epoch and highest sequence number
    /// themselves.
    ///
    /// A writer without an epoch is fenced only if its id is among the last 16 superseded ids. Otherwise its first stored write
    /// takes over the journal and fences the previous writer.
    ///
    /// Writes are sent one at a time until one is stored as the journal's last. That confirms `highest`, and from then on writes
    /// are pipelined. A writer with an empty id never pipelines, because another such writer could write between any two of its
    /// writes. Time spent queued counts toward a write's deadline.
    #[must_use]
    pub fn writer(&self, writer: WriterId, epoch: Option<WriterEpoch>, highest: SequenceNumber) -> JournalWriter {
        let certainty = if writer.is_empty() { Certainty::Unfenced } else { Certainty::Assumed };
        JournalWriter::new(self.on_behalf_of(&writer, epoch), highest, SequenceNumber(0), certainty)
    }

    /// Creates the writer for a granted claim. It numbers its events above `covered`, the sequence number of a snapshot.
    pub(crate) fn claimed_writer(&self, writer: &WriterId, claimed: &ClaimReply, covered: SequenceNumber) -> JournalWriter {
        JournalWriter::new(self.on_behalf_of(writer, Some(claimed.epoch)), claimed.highest, covered, Certainty::Certain)
    }

    /// Claims the journal as `writer`, but only if `former` still owns it. If `former` has no epoch, the journal may also be one
    /// that it could take over at `highest`.
    pub(super) async fn claim_after(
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
        // Without an epoch, `former` is identified only by its id. Its in-flight writes are rejected only after a writer with
        // that id has been superseded, so it must own the journal first.
        let epoch = match self.take_over(former, highest, deadline).await {
            Ok(epoch) => Some(epoch),
            // An earlier attempt already superseded it.
            Err(Error::Fenced { writer: holder, .. }) if holder == *writer => None,
            Err(error) => return Err(error),
        };
        match self.supersede(former, epoch, writer, deadline).await {
            // The first of the two claims was applied, so the error is not definite.
            Err(Error::Unavailable { message }) => Err(Error::Unknown { message }),
            outcome => outcome,
        }
    }

    /// Makes an epochless writer the journal's owner, if it is not already and its first write would be stored. Returns its
    /// epoch.
    async fn take_over(&self, writer: &WriterId, highest: SequenceNumber, deadline: Instant) -> Result<WriterEpoch, Error> {
        let known = self.read_with_pending(deadline).await?;
        if known.writer == *writer {
            return Ok(known.epoch);
        }
        // An empty write lets the state machine check whether this writer has already been superseded.
        let check = Write {
            persistence_id: self.persistence_id().clone(),
            writer: writer.clone(),
            epoch: None,
            after: None,
            atomic_writes: Vec::new(),
        };
        self.client().until(deadline).write(&check).await?.all_stored()?;
        if known.highest != highest {
            return Err(Error::Conflict { highest: known.highest, writer: known.writer, epoch: known.epoch });
        }
        Ok(self.claim_if_unchanged(&known, writer, deadline).await?.epoch)
    }

    /// Claims the journal as `writer`, but only if `former` owns it at `epoch`.
    async fn supersede(
        &self,
        former: &WriterId,
        epoch: Option<WriterEpoch>,
        writer: &WriterId,
        deadline: Instant,
    ) -> Result<ClaimReply, Error> {
        let known = self.read_at_leader(deadline).await?;
        // If an earlier attempt was applied, `writer` already owns the journal.
        let is_ours = known.writer == *writer || known.writer == *former && Some(known.epoch) == epoch;
        if !is_ours {
            return Err(Error::Fenced { epoch: known.epoch, writer: known.writer, highest: known.highest });
        }
        self.claim_if_unchanged(&known, writer, deadline).await
    }

    /// Claims the journal, but only if it has not been claimed since `known` was read.
    async fn claim_if_unchanged(&self, known: &HighestReply, writer: &WriterId, deadline: Instant) -> Result<ClaimReply, Error> {
        self.send_claim(known, writer, &mut false, deadline).await.map_err(|error| match error {
            Error::EpochMoved { epoch, writer } => Error::Fenced { epoch, writer, highest: known.highest },
            error => error,
        })
    }

    async fn send_claim(
        &self,
        known: &HighestReply,
        writer: &WriterId,
        may_be_granted: &mut bool,
        deadline: Instant,
    ) -> Result<ClaimReply, Error> {
        let claim = Claim { persistence_id: self.persistence_id().clone(), writer: writer.clone(), epoch_read: known.epoch };
        let request = self.command(RequestKind::Claim, &v1::ClaimRequest::from(claim), deadline);
        match request.call_as_part(self.client().router(), may_be_granted).await? {
            response::Kind::Claim(response) => ClaimReply::try_from(response).map_err(Error::unreadable),
            _ => Err(Error::unexpected_response()),
        }
    }
}
