//! The journal handle: reads of the highest sequence number and deletions.
//!
//! The modules above add the methods that return their types, such as `replay` and `claim`.

use std::time::Duration;

use cairn_api::v1::{self, pipeline_response::response};
use cairn_api::{Freshness, HighestReply};
use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use cairn_machine::{DeleteReply, DeleteTo, PersistenceId, SequenceNumber, Slice, WriterEpoch, WriterId};
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::Error;
use crate::routing::request::Request;
use crate::routing::router::Target;
use crate::transport::activity::ServerActivity;
use crate::transport::pipeline::RequestKind;

/// A handle to one journal, which need not exist yet. Clones are cheap.
///
/// Reads are linearizable unless [`Journal::with_freshness`] selects a weaker level.
///
/// A handle from [`JournalWriter::journal`](crate::JournalWriter::journal) or [`Journal::on_behalf_of`] carries a
/// writer's identity, so its deletions and snapshot saves are fenced like that writer's writes. A handle from
/// [`Cairn::journal`](crate::Cairn::journal) carries no identity.
#[derive(Clone, Debug)]
pub struct Journal {
    client: Client,
    persistence_id: PersistenceId,
    slice: Slice,
    freshness: Freshness,
    read_at: Option<String>,
    writer: WriterId,
    epoch: Option<WriterEpoch>,
    transfers: Option<watch::Sender<Transfer>>,
    /// See [`with_saves_read`](crate::snapshot::with_saves_read).
    pub(crate) saves_read: Option<cairn_machine::SaveNumber>,
    /// See [`with_audited_saves`](crate::snapshot::with_audited_saves).
    pub(crate) audits_saves: bool,
}

/// How [`Journal::delete_to`] deletes events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// The events are hidden from replay but stay on disk.
    /// [`ReplayRequest::include_deleted`](crate::ReplayRequest::include_deleted) can still read them.
    Logical,
    /// The events become unreadable immediately, and their disk space is reclaimed.
    Permanent,
}

/// The progress of a large snapshot upload or download. See [`Journal::with_transfer_progress`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// Bytes transferred so far.
    pub bytes: u64,
    /// The size of the snapshot in bytes.
    pub bytes_total: u64,
}

impl Journal {
    pub(crate) fn new(client: Client, persistence_id: PersistenceId) -> Self {
        Self {
            client,
            slice: Slice::of(&persistence_id),
            persistence_id,
            freshness: Freshness::Strong,
            read_at: None,
            writer: WriterId::default(),
            epoch: None,
            transfers: None,
            saves_read: None,
            audits_saves: false,
        }
    }

    /// Returns the journal's persistence id.
    #[must_use]
    pub fn persistence_id(&self) -> &PersistenceId {
        &self.persistence_id
    }

    /// Returns the slice that the journal belongs to.
    #[must_use]
    pub fn slice(&self) -> Slice {
        self.slice
    }

    /// Sets the deadline for calls made through this handle.
    #[must_use]
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.client = self.client.with_deadline(deadline);
        self
    }

    /// Sets the consistency level of reads made through this handle. Subscriptions and recoveries are always linearizable.
    #[must_use]
    pub fn with_freshness(mut self, freshness: Freshness) -> Self {
        self.freshness = freshness;
        self
    }

    /// Sends reads only to the node at `address` (`host:port`). Recoveries still go to the leader.
    ///
    /// A linearizable read waits until that replica has caught up, and holds one of the node's read permits while it waits. If
    /// the replica lags far behind in one shard, hundreds of reads per second exhaust those permits and delay this client's reads
    /// of the node's other shards.
    #[must_use]
    pub fn read_at(mut self, address: impl Into<String>) -> Self {
        self.read_at = Some(address.into());
        self
    }

    /// Reports the progress of large snapshot uploads and downloads to `transfers`, for example to show a progress bar.
    #[must_use]
    pub fn with_transfer_progress(mut self, transfers: watch::Sender<Transfer>) -> Self {
        self.transfers = Some(transfers);
        self
    }

    pub(crate) fn report_progress(&self, bytes: usize, bytes_total: u64) {
        ServerActivity::note();
        if let Some(transfers) = &self.transfers
            && bytes_total > SNAPSHOT_CHUNK_BYTES_MAX as u64
        {
            transfers.send_replace(Transfer { bytes: bytes as u64, bytes_total });
        }
    }

    /// Returns a handle that makes linearizable reads at the leader.
    pub(crate) fn at_leader(self) -> Self {
        Self { freshness: Freshness::Strong, read_at: None, ..self }
    }

    /// Returns the journal's highest sequence number, delete watermarks and writer. All are zero if it was never written.
    ///
    /// # Pending writes
    ///
    /// A linearizable read reflects every write that the leader accepted before it, unless that write is never stored. Two kinds
    /// of write may not have reached the leader yet:
    ///
    /// - A write that a [`JournalWriter`](crate::JournalWriter) is holding for a retry. Wait for its result first.
    /// - A write whose outcome is [unknown](Error::Unknown). Resending the same write resolves it, unless the retry gets a
    ///   [conflict](Error::Conflict) below the sequence number that it expects. A [claim](Journal::claim) also resolves it,
    ///   except for the first write of a writer that never claimed: that write can still arrive and take over the journal.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no node can serve the read before the deadline.
    pub async fn highest(&self) -> Result<HighestReply, Error> {
        self.read_highest(self.read_target(), self.highest_request(self.freshness), self.deadline()).await
    }

    /// Like [`Journal::highest`], but does not wait for uncommitted writes.
    ///
    /// This suits readers. Do not use the result to number new events.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if no node can serve the read before the deadline.
    pub async fn highest_acknowledged(&self) -> Result<HighestReply, Error> {
        let request = v1::HighestRequest { acknowledged_only: true, ..self.highest_request(self.freshness) };
        self.read_highest(self.read_target(), request, self.deadline()).await
    }

    pub(crate) fn new_writer_id(&self) -> WriterId {
        self.client.router().random_uuid().into()
    }

    /// Returns a handle that deletes and saves snapshots on behalf of `writer`, so that these commands are fenced like its
    /// writes.
    #[must_use]
    pub fn on_behalf_of(&self, writer: &WriterId, epoch: Option<WriterEpoch>) -> Self {
        Self { writer: writer.clone(), epoch, ..self.clone() }
    }

    /// Deletes all events up to and including `to`. The journal keeps its highest sequence number.
    ///
    /// The call first reads the highest sequence number, as [`Journal::highest`] does. Events written after that read are never
    /// deleted, even if `to` is [`SequenceNumber::MAX`]. Nor are events that an operator undeletes after it: the call then fails
    /// with [`Error::Unsafe`].
    ///
    /// # Errors
    ///
    /// See [`Error`]. The message of [`Error::Unknown`] includes the resolved bound. Retry with that bound, because `MAX` may
    /// cover newer events by then. To know the bound in advance, call [`Journal::highest`] first.
    pub async fn delete_to(&self, to: SequenceNumber, deletion: Deletion) -> Result<DeleteReply, Error> {
        let deadline = self.deadline();
        // Resolve the bound to an existing number, so that a retry means the same even if another write arrives in between.
        let acknowledged = if to < SequenceNumber::MAX { Some(self.read_at_leader(deadline).await?) } else { None };
        let read = match acknowledged.filter(|read| to <= read.highest) {
            Some(read) => read,
            // Writes that the leader has already accepted precede the deletion, and are included in it.
            None => self.read_with_pending(deadline).await?,
        };
        let to = to.min(read.highest);
        let delete = DeleteTo {
            persistence_id: self.persistence_id.clone(),
            to,
            permanent: deletion == Deletion::Permanent,
            revisions_read: read.revisions,
            writer: self.writer.clone(),
            epoch: self.epoch,
        };
        let request = self.command(RequestKind::DeleteTo, &v1::DeleteToRequest::from(delete), deadline);
        match request.call(self.client.router()).await {
            Ok(response::Kind::DeleteTo(deleted)) => DeleteReply::try_from(deleted).map_err(Error::unreadable),
            Ok(_) => Err(Error::unexpected_response()),
            Err(Error::Unknown { message }) => Err(Error::Unknown { message: format!("deletion up to {to}: {message}") }),
            Err(error) => Err(error),
        }
    }

    /// Builds a request for the pipeline of the journal's leader.
    pub(crate) fn command(&self, kind: RequestKind, message: &impl Message, deadline: Instant) -> Request {
        Request { target: self.target(), kind, body: message.encode_to_vec().into(), deadline }
    }

    /// Reads the committed journal state that a command is based on.
    pub(crate) async fn read_at_leader(&self, deadline: Instant) -> Result<HighestReply, Error> {
        // No need to wait for pending writes: the command that follows is appended to the log after them.
        let request = v1::HighestRequest { acknowledged_only: true, ..self.highest_request(Freshness::Strong) };
        self.read_highest(self.target(), request, deadline).await
    }

    /// Like [`Self::read_at_leader`], but includes unacknowledged writes and saves, for a command that must cover them.
    pub(crate) async fn read_with_pending(&self, deadline: Instant) -> Result<HighestReply, Error> {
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
            _ => Err(Error::unexpected_response()),
        }
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.client.deadline()
    }

    pub(crate) fn freshness(&self) -> Freshness {
        self.freshness
    }

    /// The target of commands.
    pub(crate) fn target(&self) -> Target {
        Target::Slice(self.slice)
    }

    /// The target of reads.
    pub(crate) fn read_target(&self) -> Target {
        self.read_at.clone().map_or(Target::Slice(self.slice), Target::Address)
    }

    /// The writer id and epoch attached to writes, deletions and saves.
    pub(crate) fn identity(&self) -> (&WriterId, Option<WriterEpoch>) {
        (&self.writer, self.epoch)
    }
}
