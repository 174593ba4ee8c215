//! Snapshots of one persistence id.

mod abort_upload;
pub(crate) mod save_queue;

use bytes::{Bytes, BytesMut};
use cairn_api::v1::pipeline_response::response;
use cairn_api::{HighestReply, SnapshotInfo, v1};
use cairn_machine::limits::SNAPSHOT_CHUNK_BYTES_MAX;
use cairn_machine::{
    Command, Criteria, DeleteSnapshot, DeleteSnapshots, Payload, Refusal, SaveId, SaveNumber, SaveReply, SaveSnapshot,
    SequenceNumber, SnapshotChunk, SnapshotData,
};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::Error;
use crate::journal::Journal;
use crate::limits::{OVERTAKEN_TRIES_MAX, PIPELINED_SAVE_BYTES_MAX, UPLOAD_TRIES_MAX};
use crate::routing::attempt::Failed;
use crate::routing::router::Effect;
use crate::snapshot::save_queue::Place;
use crate::stream::download::{Incoming, Incomplete};
use crate::transport::activity::ServerActivity;
use crate::transport::node_channels::tries;
use crate::transport::pipeline::RequestKind;
use abort_upload::Withdrawal;

/// A state to be saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewSnapshot {
    /// The number of the last event that it covers; 0 is legal.
    pub sequence_number: SequenceNumber,
    /// The state; up to 256 MiB.
    pub payload: Payload,
    /// Optional metadata; at most 64 KiB.
    pub metadata: Option<Payload>,
    /// Kept as it is; none = the leader's clock, in milliseconds since 1970 UTC.
    pub timestamp: Option<i64>,
}

/// A saved state.
#[derive(Clone, derive_more::Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// What it is.
    pub info: SnapshotInfo,
    /// Its bytes.
    #[debug(skip)]
    pub bytes: Bytes,
}

impl From<Snapshot> for Payload {
    /// What was saved, as its serializer reads it.
    fn from(snapshot: Snapshot) -> Self {
        let Snapshot { info, bytes } = snapshot;
        Self { serializer_id: info.serializer_id, manifest: info.manifest, bytes }
    }
}

/// How far a large snapshot has come on its way to the cluster, or from there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// Bytes that have arrived.
    pub bytes: u64,
    /// Its size in bytes.
    pub bytes_total: u64,
}

impl Journal {
    /// Saves a snapshot, replacing one at the same number: whole or not at all. One above 512 KiB travels in chunks; of these a client sends
    /// four at a time to a shard, and the others wait for their turn, for half of their time at most. So do smaller ones, of which 4 MiB are on their way, or 512 KiB to each of many shards.
    ///
    /// A client saves those of one journal one after the other, in the order of the calls: of several at one number the last one stays. One
    /// that was dropped, or whose outcome is [`Error::Unknown`], may still come behind those after it, but replaces none of them. The chunks of a
    /// large one that fails or is dropped are withdrawn; where that does not arrive, as when the process ends before
    /// [`uploads_ended`](crate::Cairn::uploads_ended), they keep one of their shard's 64 places for two minutes.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn save_snapshot(&self, snapshot: NewSnapshot) -> Result<SaveReply, Error> {
        let deadline = self.deadline();
        let bytes = snapshot.payload.bytes.clone();
        let save = self.checked_save(snapshot)?;
        let place = self.client().save_order().place(self.persistence_id());
        // In a task of its own, which ends when the call is dropped: one that is kept and not polled would hold up those behind it.
        let mut saving = JoinSet::new();
        saving.spawn(ServerActivity::passed_on(self.clone().save_in_turn(place, save, bytes, deadline)));
        let saved = saving.join_next().await.expect("there is one task");
        saved.unwrap_or_else(|ended| Err(Error::Unknown { message: ended.to_string() }))
    }

    /// The command that makes a snapshot visible, held against every limit before the first chunk travels.
    fn checked_save(&self, snapshot: NewSnapshot) -> Result<SaveSnapshot, Error> {
        let NewSnapshot { sequence_number, payload, metadata, timestamp } = snapshot;
        check_number(sequence_number)?;
        let bytes = payload.bytes;
        let (writer, epoch) = self.identity();
        let save = SaveSnapshot {
            persistence_id: self.persistence_id().clone(),
            sequence_number,
            timestamp,
            // The same in every try: tells a try from a second save.
            save_id: SaveId(self.client().router().random_uuid()),
            // Read when it is its turn.
            saves_read: SaveNumber(0),
            payload: Payload { bytes: Bytes::new(), ..payload },
            data: if bytes.len() > SNAPSHOT_CHUNK_BYTES_MAX { uploaded(&bytes) } else { SnapshotData::Inline(bytes) },
            metadata,
            writer: writer.clone(),
            epoch,
        };
        Command::SaveSnapshot(Box::new(save.clone())).check()?;
        Ok(save)
    }

    async fn save_in_turn(
        self,
        mut place: Place,
        mut save: SaveSnapshot,
        bytes: Bytes,
        deadline: Instant,
    ) -> Result<SaveReply, Error> {
        place.turn(deadline).await?;
        let is_large = matches!(save.data, SnapshotData::Uploaded { .. });
        let turn = if is_large { Some(self.client().upload_turn(self.persistence_id(), deadline).await?) } else { None };
        let HighestReply { highest, epoch, writer, saves, .. } = self.read_at_the_leader(deadline).await?;
        // Chunks say nothing of their sender: all of them would be stored in vain.
        if is_large && save.epoch.is_some_and(|own| own < epoch) {
            return Err(Refusal::Fenced { epoch, writer, highest }.into());
        }
        save.saves_read = saves;
        let Some(turn) = turn else { return self.upload_and_save(save, &bytes, deadline).await };
        let withdrawal = Withdrawal::of(&self, save.save_id, turn);
        let saved = self.upload_and_save(save, &bytes, Withdrawal::leaving_time(deadline)).await;
        match saved {
            Ok(_) => withdrawal.call_off(),
            Err(_) => withdrawal.make(deadline).await,
        }
        saved
    }

    async fn upload_and_save(&self, save: SaveSnapshot, bytes: &Bytes, deadline: Instant) -> Result<SaveReply, Error> {
        let mut may_be_saved = false;
        self.try_until_saved(save, bytes, &mut may_be_saved, deadline).await.map_err(|error| match error {
            // These say nothing of a try without an answer: that may still find the number free, or have used the chunks up.
            Error::Overtaken { .. } | Error::UploadIncomplete { .. } | Error::Unavailable { .. } if may_be_saved => {
                Error::Unknown { message: error.to_string() }
            }
            error => error,
        })
    }

    async fn try_until_saved(
        &self,
        mut save: SaveSnapshot,
        bytes: &Bytes,
        may_be_saved: &mut bool,
        deadline: Instant,
    ) -> Result<SaveReply, Error> {
        let (mut chunks_there, mut uploads, mut overtaken) = (0, 0, 0);
        loop {
            if matches!(save.data, SnapshotData::Uploaded { .. }) {
                chunks_there = self.upload(&save, bytes, chunks_there, may_be_saved, deadline).await?;
            }
            match self.send_save(save.clone(), may_be_saved, deadline).await {
                // The server dropped it in favour of others, or lost it with its leader: what is there is kept.
                Err(Error::UploadIncomplete { chunks }) if uploads < UPLOAD_TRIES_MAX => {
                    uploads += 1;
                    chunks_there = chunks;
                }
                // So many were saved meanwhile that this could be a late try of one that is forgotten. It is the first try of its own.
                Err(Error::Forgotten) if !*may_be_saved => {
                    let saves = self.read_at_the_leader(deadline).await?.saves;
                    // Then its id is that of an old snapshot, which no other try changes.
                    if std::mem::replace(&mut save.saves_read, saves) == saves {
                        return Err(Error::Forgotten);
                    }
                }
                // No try is among those saves, and one that is stored later gets a number above them: it is never stored twice.
                Err(Error::Overtaken { saves }) if overtaken < OVERTAKEN_TRIES_MAX => {
                    overtaken += 1;
                    save.saves_read = saves;
                }
                outcome => return outcome,
            }
        }
    }

    /// The snapshot with the greatest number within the bounds; none if none matches.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn load_snapshot(&self, criteria: Criteria) -> Result<Option<Snapshot>, Error> {
        let request = v1::LoadRequest {
            persistence_id: self.persistence_id().as_str().to_owned(),
            criteria: Some(criteria.into()),
            freshness: Some(self.freshness().into()),
        };
        let open = tries(request, |node, request| async move {
            Ok(node.snapshot_streams().load(request).await?.map(futures::StreamExt::boxed))
        });
        let read = |incoming| receive(self, incoming);
        self.client().router().receive(&self.read_target(), Effect::Read, self.deadline(), open, read).await
    }

    /// What snapshots there are within the bounds, ascending, without their bytes. A long list comes in pages: what is saved or deleted
    /// meanwhile may be seen or not.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn snapshots(&self, mut criteria: Criteria) -> Result<Vec<SnapshotInfo>, Error> {
        let deadline = self.deadline();
        let mut snapshots = Vec::new();
        loop {
            let page = self.snapshots_page(criteria, deadline).await?;
            let listed = page.snapshots.into_iter().map(snapshot_info).collect::<Result<Vec<_>, _>>()?;
            let last = listed.last().map(|last| last.sequence_number);
            snapshots.extend(listed);
            match last {
                _ if !page.more => return Ok(snapshots),
                Some(last) if last >= criteria.sequence_number_max => return Ok(snapshots),
                Some(last) if last >= criteria.sequence_number_min => criteria.sequence_number_min = SequenceNumber(last.0 + 1),
                _ => return Err(Error::protocol("a page of snapshots that leads no further")),
            }
        }
    }

    async fn snapshots_page(&self, criteria: Criteria, deadline: Instant) -> Result<v1::ListSnapshotsResponse, Error> {
        let request = v1::ListSnapshotsRequest {
            persistence_id: self.persistence_id().as_str().to_owned(),
            criteria: Some(criteria.into()),
            freshness: Some(self.freshness().into()),
            in_pages: true,
        };
        let attempt = tries(request, |node, request| async move { node.snapshots().list(request).await });
        self.client().router().call(&self.read_target(), Effect::Read, deadline, attempt).await
    }

    /// Deletes the snapshot at a number, if its timestamp is this one; none = any. Otherwise as [`Journal::delete_snapshots`].
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_snapshot(&self, sequence_number: SequenceNumber, timestamp: Option<i64>) -> Result<u64, Error> {
        check_number(sequence_number)?;
        if timestamp == Some(0) {
            // In a request for one snapshot this means any timestamp.
            let (sequence_number_min, sequence_number_max) = (sequence_number, sequence_number);
            let exactly = Criteria { sequence_number_min, sequence_number_max, timestamp_min: 0, timestamp_max: 0 };
            return self.delete_snapshots(exactly).await;
        }
        let deadline = self.deadline();
        let (writer, epoch) = self.identity();
        let delete = DeleteSnapshot {
            persistence_id: self.persistence_id().clone(),
            sequence_number,
            timestamp,
            saves_read: Some(self.saves(deadline).await?),
            writer: writer.clone(),
            epoch,
        };
        let request = v1::DeleteSnapshotRequest::from(delete);
        let attempt = tries(request, |node, request| async move { node.snapshots().delete(request).await });
        Ok(self.client().router().call(&self.target(), Effect::Command, deadline, attempt).await?.deleted)
    }

    /// Deletes the snapshots within the bounds. It first reads how many saves there were, with those that the leader has taken in: one that is
    /// made beside this call may be among them, and what is saved after that stays, however often the deletion is tried. Returns how many were
    /// deleted by the last try.
    ///
    /// A shard does nothing else while it deletes, and spreads large deletions out where it knows their size: of journals that were written to
    /// lately. Of others that have thousands of snapshots clean up a few at a time: dozens at once may cost its nodes an election.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_snapshots(&self, criteria: Criteria) -> Result<u64, Error> {
        check_number(criteria.sequence_number_min)?;
        let deadline = self.deadline();
        let (writer, epoch) = self.identity();
        let delete = DeleteSnapshots {
            persistence_id: self.persistence_id().clone(),
            criteria,
            saves_read: Some(self.saves(deadline).await?),
            writer: writer.clone(),
            epoch,
        };
        let request = self.command(RequestKind::DeleteSnapshots, &v1::DeleteSnapshotsRequest::from(delete), deadline);
        match request.call(self.client().router()).await? {
            response::Kind::DeleteSnapshots(response) => Ok(response.deleted),
            _ => Err(Error::of_another_kind()),
        }
    }

    /// How many saves there were, with those that the leader has taken in: read before the first try, so that a retry is told from what came later.
    async fn saves(&self, deadline: Instant) -> Result<SaveNumber, Error> {
        Ok(self.read_settled(deadline).await?.saves)
    }

    async fn send_save(&self, save: SaveSnapshot, may_be_saved: &mut bool, deadline: Instant) -> Result<SaveReply, Error> {
        // It has had its turn as an upload, and would lose its chunks at the end of another queue.
        let has_turn = matches!(save.data, SnapshotData::Uploaded { .. });
        let request = v1::SaveRequest::from(save);
        let bytes = request.encoded_len();
        let _turn =
            if has_turn { None } else { Some(self.client().small_save_turn(self.persistence_id(), bytes, deadline).await?) };
        if bytes <= PIPELINED_SAVE_BYTES_MAX {
            let request = self.command(RequestKind::Save, &request, deadline);
            return match request.call_as_part(self.client().router(), may_be_saved).await? {
                response::Kind::Save(saved) => SaveReply::try_from(saved).map_err(Error::unreadable),
                _ => Err(Error::of_another_kind()),
            };
        }
        let attempt = tries(request, |node, request| async move { node.snapshots().save(request).await });
        let saved = self.client().router().call_as_part(&self.target(), Effect::Command, may_be_saved, deadline, attempt).await?;
        SaveReply::try_from(saved).map_err(Error::unreadable)
    }

    /// Uploads the chunks from one on, and says how many there are then. Each is acknowledged before the next one leaves: they come in order.
    /// Without its save nobody sees any of them.
    async fn upload(
        &self,
        save: &SaveSnapshot,
        bytes: &Bytes,
        chunks_there: u32,
        may_be_saved: &mut bool,
        deadline: Instant,
    ) -> Result<u32, Error> {
        let mut index = chunks_there;
        let mut losses = 0;
        let count = chunk_count(bytes);
        while index < count {
            let start = index as usize * SNAPSHOT_CHUNK_BYTES_MAX;
            let end = bytes.len().min(start + SNAPSHOT_CHUNK_BYTES_MAX);
            let chunk = SnapshotChunk {
                persistence_id: save.persistence_id.clone(),
                save_id: save.save_id,
                index,
                bytes: bytes.slice(start..end),
            };
            let request = v1::UploadRequest::from(chunk);
            let attempt = tries(request, |node, request| async move { node.snapshots().upload(request).await });
            let uploaded =
                self.client().router().call_as_part(&self.target(), Effect::Read, may_be_saved, deadline, attempt).await;
            match uploaded.map(|uploaded| uploaded.chunks) {
                Ok(chunks) if chunks > index => index = chunks.min(count),
                Ok(chunks) => return Err(Error::protocol(format!("{chunks} chunks after number {index} was sent"))),
                Err(Error::UploadIncomplete { chunks }) if losses < UPLOAD_TRIES_MAX && chunks < index => {
                    losses += 1;
                    index = chunks;
                }
                Err(Error::Unavailable { message }) if index > 0 => {
                    let total = bytes.len();
                    return Err(Error::Unavailable {
                        message: format!("{message}; {start} of {total} bytes had arrived, and the deadline is for all"),
                    });
                }
                Err(error) => return Err(error),
            }
            self.tell_transfer(bytes.len().min(index as usize * SNAPSHOT_CHUNK_BYTES_MAX), bytes.len() as u64);
        }
        Ok(count)
    }
}

/// The wire would clamp it: then the snapshot were saved or deleted at another number than the caller's.
fn check_number(number: SequenceNumber) -> Result<(), Error> {
    if number <= SequenceNumber::MAX {
        return Ok(());
    }
    Err(Error::Invalid { message: format!("sequence number {number}: above {}", SequenceNumber::MAX) })
}

fn chunk_count(bytes: &Bytes) -> u32 {
    u32::try_from(bytes.len().div_ceil(SNAPSHOT_CHUNK_BYTES_MAX)).unwrap_or(u32::MAX)
}

fn uploaded(bytes: &Bytes) -> SnapshotData {
    SnapshotData::Uploaded { chunks: chunk_count(bytes), bytes_total: bytes.len() as u64 }
}

pub(crate) fn snapshot_info(info: v1::SnapshotInfo) -> Result<SnapshotInfo, Error> {
    SnapshotInfo::try_from(info).map_err(Error::unreadable)
}

async fn receive(journal: &Journal, mut incoming: Incoming<v1::LoadResponse>) -> Result<Option<Snapshot>, Incomplete> {
    let mut arriving: Option<Arriving> = None;
    while let Some(message) = incoming.next().await? {
        match (message.kind, &mut arriving) {
            (Some(v1::load_response::Kind::Snapshot(info)), None) => arriving = Some(Arriving::new(snapshot_info(info)?)),
            (Some(v1::load_response::Kind::Data(data)), Some(arriving)) => arriving.push(&data, journal)?,
            _ => return Err(Error::protocol("a snapshot out of order").into()),
        }
    }
    match arriving {
        None => Ok(None),
        Some(arriving) if arriving.is_whole() => Ok(Some(arriving.finish())),
        Some(_) => Err(Failed::Lost("the snapshot ended early".to_owned()).into()),
    }
}

/// A snapshot whose bytes are coming.
pub(crate) struct Arriving {
    info: SnapshotInfo,
    bytes: BytesMut,
}

impl Arriving {
    pub(crate) fn new(info: SnapshotInfo) -> Self {
        Self { info, bytes: BytesMut::new() }
    }

    /// Takes the next bytes, and has its journal tell how far it has come.
    pub(crate) fn push(&mut self, data: &Bytes, journal: &Journal) -> Result<(), Error> {
        if self.bytes.len() as u64 + data.len() as u64 > self.info.bytes_total {
            return Err(Error::protocol("more bytes than the snapshot has"));
        }
        self.bytes.extend_from_slice(data);
        journal.tell_transfer(self.bytes.len(), self.info.bytes_total);
        Ok(())
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.bytes.len() as u64 == self.info.bytes_total
    }

    pub(crate) fn finish(self) -> Snapshot {
        Snapshot { info: self.info, bytes: self.bytes.freeze() }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::memory::MemoryCairn;

    /// Of a snapshot of four bytes.
    pub(crate) fn info() -> v1::SnapshotInfo {
        v1::SnapshotInfo { persistence_id: "account".to_owned(), bytes_total: 4, ..Default::default() }
    }

    #[test]
    fn a_large_snapshot_is_printed_short() {
        let snapshot = Snapshot { info: snapshot_info(info()).expect("is whole"), bytes: vec![b'x'; 1_000_000].into() };
        let printed = format!("{snapshot:?} {:?}", Payload::from(snapshot.clone()));
        assert!(printed.len() < 600 && printed.contains("xxx\", further_bytes: 999872"), "{printed}");
    }

    #[tokio::test]
    async fn a_snapshot_of_another_length_than_was_announced_is_not_handed_out() {
        let journal = MemoryCairn::new().client().journal("account").expect("a good id");
        let received = async |bytes: usize| {
            let kinds = [v1::load_response::Kind::Snapshot(info()), v1::load_response::Kind::Data(vec![7; bytes].into())];
            receive(&journal, Incoming::of(kinds.into_iter().map(|kind| v1::LoadResponse { kind: Some(kind) }))).await
        };
        assert!(matches!(received(3).await, Err(Incomplete::Failed(_))), "it is tried again");
        assert!(matches!(received(4).await, Ok(Some(_))));
        assert!(matches!(received(5).await, Err(Incomplete::Error(Error::Protocol { .. }))));
    }
}
