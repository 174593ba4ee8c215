//! openraft's state machine on top of a shard's state store.
//!
//! The log is the state store's WAL: entries that were applied but not flushed are applied again after a restart. An openraft
//! snapshot is a checkpoint. Building one only records the flushed index; its data is read from the store when a follower needs
//! it.
//!
//! Invariants
//! - Entries are applied in order, and each gets its response as soon as it is applied.
//! - A checkpoint's metadata never names an unflushed entry, because the log is purged up to it.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_machine::{Batch, NodeId, ShardId};
use cairn_storage::keys::meta::Membership;
use cairn_storage::store::{MembershipChange, Replacement};
use cairn_storage::{EntryId, ShardStore};
use futures::{Stream, StreamExt, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};

use crate::entry::{MembersRecord, RecordError};
use crate::store::checkpoint_handle::CheckpointHandle;
use crate::store::log_store::{LogStore, entry_id, raft_log_id};
use crate::type_config::{CheckpointMeta, RaftEntry, RaftLogId, RaftPayload, Replies, StoredMembers, Types};

type Snapshot = openraft::alias::SnapshotOf<Types, CheckpointHandle>;

/// A shard's state machine.
pub(crate) struct StateMachineAdapter {
    shard: ShardId,
    store: ShardStore,
    log_store: LogStore,
    shared: Arc<Shared>,
}

impl StateMachineAdapter {
    /// The state store must not be lost: see [`crate::checkpoint::fetch`].
    pub fn new(store: ShardStore, log_store: LogStore) -> Result<Self, RecordError> {
        let shared = Arc::new(Shared::read(&store)?);
        Ok(Self { shard: store.shard(), store, log_store, shared })
    }

    pub fn shared(&self) -> Arc<Shared> {
        self.shared.clone()
    }

    async fn apply_one(&self, (entry, responder): EntryResponder<Types>) -> io::Result<()> {
        let id = entry_id(&entry.log_id);
        let (batch, record) = decode_entry(self.shard, id, entry.payload, || Ok(self.shared.current().1))?;
        let change = record.as_ref().map(membership_change);
        // Record the membership before the apply: a checkpoint that covers this entry needs it.
        if let Some(record) = record {
            self.shared.push(entry.log_id, record);
        }
        match responder {
            Some(responder) => responder.send(Replies(self.store.apply(id, batch.as_ref(), change).await.map_err(failed)?)),
            None => self.store.apply_without_replies(id, batch.as_ref(), change).await.map_err(failed)?,
        }
        Ok(())
    }

    fn builder(&self, flush: bool) -> CheckpointBuilder {
        CheckpointBuilder { store: self.store.clone(), shared: self.shared.clone(), flush }
    }
}

/// An entry's batch, or the membership that succeeds `current`.
fn decode_entry(
    shard: ShardId,
    id: EntryId,
    payload: RaftPayload,
    current: impl FnOnce() -> io::Result<MembersRecord>,
) -> io::Result<(Option<Batch>, Option<MembersRecord>)> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, format!("shard {shard}: entry {id}: {error}"));
    Ok(match payload {
        EntryPayload::Blank => (None, None),
        EntryPayload::Normal(record) => (Some(Batch::decode(&record.batch()).map_err(invalid)?), None),
        EntryPayload::Membership(members) => (None, Some(current()?.succeeded_by(members))),
    })
}

fn membership_change(record: &MembersRecord) -> MembershipChange {
    MembershipChange { membership: record.encode_members(), seen_nodes: record.encode_seen() }
}

/// Applies a committed entry to the copy that will replace a state store.
pub(crate) async fn apply_to_replacement(replacement: &Replacement, entry: RaftEntry) -> io::Result<()> {
    let (copy, id) = (replacement.store(), entry_id(&entry.log_id));
    let (batch, record) = decode_entry(copy.shard(), id, entry.payload, || Ok(members_of(copy).map_err(failed)?.1))?;
    replacement.apply(id, batch.as_ref(), record.as_ref().map(membership_change)).await.map_err(failed)
}

/// Reads a committed entry from a stream that starts at or before it.
async fn read_again(entries: impl Stream<Item = io::Result<RaftEntry>> + Unpin, id: RaftLogId) -> io::Result<RaftEntry> {
    let mut from_it = entries.try_filter(|entry| std::future::ready(entry.log_id.index >= id.index));
    let found = from_it.try_next().await?.filter(|entry| entry.log_id == id);
    found.ok_or_else(|| failed(format_args!("log entry {} was removed before it was applied", entry_id(&id))))
}

fn failed(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

impl RaftStateMachine<Types> for StateMachineAdapter {
    type SnapshotData = CheckpointHandle;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembers), io::Error> {
        let (at, record) = self.shared.current();
        Ok((self.store.applied().map(raft_log_id), StoredMembers::new(at, record.members)))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut has_responded, mut rest_of_log) = (false, None);
        while let Some(entry) = entries.next().await {
            let (mut entry, responder) = entry?;
            if matches!(&entry.payload, EntryPayload::Normal(record) if record.is_left_in_log()) {
                let rest = rest_of_log.get_or_insert_with(|| self.log_store.entries(entry.log_id.index..u64::MAX));
                entry = read_again(rest, entry.log_id).await?;
            }
            has_responded |= responder.is_some();
            self.apply_one((entry, responder)).await?;
        }
        if has_responded {
            // Responses pass through several tasks before they are sent. Let those run before the core's follow-up work and the
            // next entries.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<CheckpointBuilder> {
        Some(self.builder(force))
    }

    async fn get_snapshot_builder(&mut self) -> CheckpointBuilder {
        self.builder(true)
    }

    async fn install_snapshot(&mut self, meta: &CheckpointMeta, snapshot: CheckpointHandle) -> Result<(), io::Error> {
        snapshot.install_into(&self.store).await.map_err(failed)?;
        let members = members_of(&self.store).map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidData, format!("invalid membership in the checkpoint: {error}"))
        })?;
        self.shared.replace(meta.clone(), members);
        tracing::info!(shard = %self.shard, applied = ?meta.last_log_id, "installed a checkpoint");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.shared.checkpoint().map(|meta| Snapshot { meta, snapshot: CheckpointHandle::Local(self.store.clone()) }))
    }
}

/// Builds checkpoint metadata from the flushed index, optionally flushing first.
pub(crate) struct CheckpointBuilder {
    store: ShardStore,
    shared: Arc<Shared>,
    flush: bool,
}

impl RaftSnapshotBuilder<Types> for CheckpointBuilder {
    type SnapshotData = CheckpointHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let flushed = match self.store.flushed() {
            Some(flushed) if !self.flush => Some(flushed),
            _ => self.store.flush().await.map_err(failed)?,
        };
        let meta = self.shared.advance_checkpoint(flushed);
        Ok(Snapshot { meta, snapshot: CheckpointHandle::Local(self.store.clone()) })
    }
}

/// A membership and the id of its entry.
type MembersAt = (Option<RaftLogId>, MembersRecord);

/// State shared between the state machine and the rest of the group.
pub(crate) struct Shared {
    state: Mutex<SharedState>,
}

struct SharedState {
    /// The memberships from the checkpoint's to the newest applied one, oldest first.
    since_checkpoint: VecDeque<MembersAt>,
    checkpoint: Option<CheckpointMeta>,
}

impl SharedState {
    fn new(checkpoint: Option<CheckpointMeta>, members: MembersAt) -> Self {
        Self { since_checkpoint: VecDeque::from([members]), checkpoint }
    }

    fn current(&self) -> &MembersAt {
        self.since_checkpoint.back().expect("never empty")
    }
}

/// Decodes the state store's membership and the node ids ever `seen`.
pub(crate) fn decode_members(membership: Option<&Membership>, seen: &Bytes) -> Result<MembersAt, RecordError> {
    let Some(membership) = membership else { return Ok(MembersAt::default()) };
    Ok((membership.entry.map(raft_log_id), MembersRecord::decode(&membership.bytes, seen)?))
}

fn members_of(store: &ShardStore) -> Result<MembersAt, RecordError> {
    decode_members(store.membership().as_ref(), &store.seen_nodes())
}

impl Shared {
    /// Reads a newly opened state store, whose contents are all flushed.
    fn read(store: &ShardStore) -> Result<Self, RecordError> {
        let members = members_of(store)?;
        let checkpoint = store.flushed().map(|at| meta(at, &members));
        Ok(Self { state: Mutex::new(SharedState::new(checkpoint, members)) })
    }

    /// Node ids ever used in this shard.
    pub fn seen(&self) -> BTreeSet<u64> {
        self.lock().current().1.seen.clone()
    }

    /// The voters of the applied membership.
    pub fn voters(&self) -> Vec<u64> {
        self.lock().current().1.members.voter_ids().collect()
    }

    /// Whether a node was a member and no longer is.
    pub fn has_removed(&self, node_id: NodeId) -> bool {
        let state = self.lock();
        let (_, record) = state.current();
        record.seen.contains(&node_id.0) && record.members.get_node(&node_id.0).is_none()
    }

    fn current(&self) -> MembersAt {
        self.lock().current().clone()
    }

    fn checkpoint(&self) -> Option<CheckpointMeta> {
        self.lock().checkpoint.clone()
    }

    fn push(&self, at: RaftLogId, record: MembersRecord) {
        self.lock().since_checkpoint.push_back((Some(at), record));
    }

    /// Advances the checkpoint to `flushed`, with the membership in effect there.
    fn advance_checkpoint(&self, flushed: Option<EntryId>) -> CheckpointMeta {
        let mut state = self.lock();
        let Some(flushed) = flushed else { return CheckpointMeta::default() };
        // A newer checkpoint may have been installed since this one was requested.
        if let Some(newer) = state.checkpoint.as_ref().filter(|known| known.last_log_id > Some(raft_log_id(flushed))) {
            return newer.clone();
        }
        let in_force = |at: &Option<RaftLogId>| at.as_ref().is_none_or(|at| at.index <= flushed.index);
        while state.since_checkpoint.get(1).is_some_and(|(at, _)| in_force(at)) {
            state.since_checkpoint.pop_front();
        }
        let members = state.since_checkpoint.front().expect("never empty");
        let meta = meta(flushed, members);
        state.checkpoint = Some(meta.clone());
        meta
    }

    fn replace(&self, checkpoint: CheckpointMeta, members: MembersAt) {
        *self.lock() = SharedState::new(Some(checkpoint), members);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, SharedState> {
        self.state.lock().expect("lock is not poisoned")
    }
}

fn meta(at: EntryId, (members_at, record): &MembersAt) -> CheckpointMeta {
    CheckpointMeta {
        last_log_id: Some(raft_log_id(at)),
        last_membership: StoredMembers::new(*members_at, record.members.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advancing_never_reverts_a_newer_installed_checkpoint() {
        let (at, members) = (|index| EntryId { term: 1, leader: 1, index }, MembersAt::default());
        let state = SharedState::new(Some(meta(at(9), &members)), members.clone());
        let shared = Shared { state: Mutex::new(state) };
        for (flushed, checkpoint) in [(5, 9), (9, 9), (12, 12)] {
            assert_eq!(shared.advance_checkpoint(Some(at(flushed))), meta(at(checkpoint), &members));
            assert_eq!(shared.checkpoint(), Some(meta(at(checkpoint), &members)));
        }
    }
}
