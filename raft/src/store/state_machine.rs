//! openraft's state machine, on a shard's tables.
//!
//! The tables are a memtable over the log: what was applied and not flushed is applied again from the log after a restart.
//! openraft's snapshot is our checkpoint, and building one is only saying how far the tables are flushed; its data are read from
//! the tables when a follower needs them.
//!
//! Invariants
//! - Entries are applied in order, and each is answered as soon as it is.
//! - A checkpoint's meta never names an entry that is not flushed: the log goes up to it and no further.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cairn_machine::{Batch, NodeId, ShardId};
use cairn_storage::keys::meta::Membership;
use cairn_storage::store::MembershipChange;
use cairn_storage::{EntryId, ShardStore};
use futures::{Stream, StreamExt, TryStreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};

use crate::entry::{MembersRecord, RecordError};
use crate::store::checkpoint_handle::CheckpointHandle;
use crate::store::log_store::{LogStore, entry_id, raft_log_id};
use crate::type_config::{CheckpointMeta, RaftEntry, RaftLogId, Replies, StoredMembers, Types};

type Snapshot = openraft::alias::SnapshotOf<Types, CheckpointHandle>;

/// A shard's state machine.
pub(crate) struct StateMachineAdapter {
    shard: ShardId,
    tables: ShardStore,
    store: LogStore,
    shared: Arc<Shared>,
}

impl StateMachineAdapter {
    /// Over tables that are not lost.
    pub fn new(tables: ShardStore, store: LogStore) -> Result<Self, RecordError> {
        let shared = Arc::new(Shared::read(&tables)?);
        Ok(Self { shard: tables.shard(), tables, store, shared })
    }

    pub fn shared(&self) -> Arc<Shared> {
        self.shared.clone()
    }

    async fn apply_one(&self, (entry, responder): EntryResponder<Types>) -> io::Result<()> {
        let id = entry_id(&entry.log_id);
        let replies = match entry.payload {
            EntryPayload::Blank => self.tables.apply(id, None, None).await,
            EntryPayload::Normal(record) => {
                let batch = Batch::decode(&record.batch()).map_err(|error| {
                    io::Error::new(io::ErrorKind::InvalidData, format!("shard {}: entry {id}: {error}", self.shard))
                })?;
                self.tables.apply(id, Some(&batch), None).await
            }
            EntryPayload::Membership(members) => {
                let record = self.shared.current().1.succeeded_by(members);
                let change = MembershipChange { membership: record.encode_members(), seen_nodes: record.encode_seen() };
                // Told first: a checkpoint that covers this entry must know its members.
                self.shared.push(entry.log_id, record);
                self.tables.apply(id, None, Some(change)).await
            }
        };
        let replies = replies.map_err(failed)?;
        if let Some(responder) = responder {
            responder.send(Replies(replies));
        }
        Ok(())
    }

    fn builder(&self, flush: bool) -> CheckpointBuilder {
        CheckpointBuilder { tables: self.tables.clone(), shared: self.shared.clone(), flush }
    }
}

/// A committed entry, out of the log from some index before it on.
async fn read_again(entries: impl Stream<Item = io::Result<RaftEntry>> + Unpin, id: RaftLogId) -> io::Result<RaftEntry> {
    let mut from_it = entries.try_filter(|entry| std::future::ready(entry.log_id.index >= id.index));
    let found = from_it.try_next().await?.filter(|entry| entry.log_id == id);
    found.ok_or_else(|| failed(format_args!("log entry {} has gone before it was applied", entry_id(&id))))
}

fn failed(error: impl std::fmt::Display) -> io::Error {
    io::Error::other(error.to_string())
}

impl RaftStateMachine<Types> for StateMachineAdapter {
    type SnapshotData = CheckpointHandle;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> Result<(Option<RaftLogId>, StoredMembers), io::Error> {
        let (at, record) = self.shared.current();
        Ok((self.tables.applied().map(raft_log_id), StoredMembers::new(at, record.members)))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut has_answered, mut rest_of_log) = (false, None);
        while let Some(entry) = entries.next().await {
            let (mut entry, responder) = entry?;
            if matches!(&entry.payload, EntryPayload::Normal(record) if record.is_left_in_log()) {
                let rest = rest_of_log.get_or_insert_with(|| self.store.entries(entry.log_id.index..u64::MAX));
                entry = read_again(rest, entry.log_id).await?;
            }
            has_answered |= responder.is_some();
            self.apply_one((entry, responder)).await?;
        }
        if has_answered {
            // The answers go through several tasks before they leave: these come before what the core does when this returns, and before the
            // next entries (decision 56).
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
        snapshot.install_into(&self.tables).await.map_err(failed)?;
        let members = members_of(&self.tables)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, format!("checkpoint's members: {error}")))?;
        self.shared.replace(meta.clone(), members);
        tracing::info!(shard = %self.shard, applied = ?meta.last_log_id, "installed a checkpoint");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.shared.checkpoint().map(|meta| Snapshot { meta, snapshot: CheckpointHandle::Local(self.tables.clone()) }))
    }
}

/// Says how far the tables are flushed, after flushing them if that is wanted.
pub(crate) struct CheckpointBuilder {
    tables: ShardStore,
    shared: Arc<Shared>,
    flush: bool,
}

impl RaftSnapshotBuilder<Types> for CheckpointBuilder {
    type SnapshotData = CheckpointHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let flushed = match self.tables.flushed() {
            Some(flushed) if !self.flush => Some(flushed),
            _ => self.tables.flush().await.map_err(failed)?,
        };
        let meta = self.shared.advance_checkpoint(flushed);
        Ok(Snapshot { meta, snapshot: CheckpointHandle::Local(self.tables.clone()) })
    }
}

/// A membership, and the entry that brought it.
type MembersAt = (Option<RaftLogId>, MembersRecord);

/// What the state machine and the rest of the group both look at.
pub(crate) struct Shared {
    state: Mutex<SharedState>,
}

struct SharedState {
    /// Memberships since the one of the checkpoint, oldest first, the newest that was applied included.
    since_checkpoint: VecDeque<MembersAt>,
    checkpoint: Option<CheckpointMeta>,
}

impl SharedState {
    fn new(checkpoint: Option<CheckpointMeta>, members: MembersAt) -> Self {
        Self { since_checkpoint: VecDeque::from([members]), checkpoint }
    }

    fn current(&self) -> &MembersAt {
        self.since_checkpoint.back().expect("the newest is always there")
    }
}

/// What tables hold as their membership, beside the ids that were ever `seen`.
pub(crate) fn decode_members(membership: Option<&Membership>, seen: &Bytes) -> Result<MembersAt, RecordError> {
    let Some(membership) = membership else { return Ok(MembersAt::default()) };
    Ok((membership.entry.map(raft_log_id), MembersRecord::decode(&membership.bytes, seen)?))
}

fn members_of(tables: &ShardStore) -> Result<MembersAt, RecordError> {
    decode_members(tables.membership().as_ref(), &tables.seen_nodes())
}

impl Shared {
    /// As the tables are when they were opened: all that they hold is flushed.
    fn read(tables: &ShardStore) -> Result<Self, RecordError> {
        let members = members_of(tables)?;
        let checkpoint = tables.flushed().map(|at| meta(at, &members));
        Ok(Self { state: Mutex::new(SharedState::new(checkpoint, members)) })
    }

    /// Node ids ever used in this shard.
    pub fn seen(&self) -> BTreeSet<u64> {
        self.lock().current().1.seen.clone()
    }

    /// Who votes, by what is applied.
    pub fn voters(&self) -> Vec<u64> {
        self.lock().current().1.members.voter_ids().collect()
    }

    /// Whether a node was a member and is none any more.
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

    /// The checkpoint is now what is flushed, with the membership that was in force there.
    fn advance_checkpoint(&self, flushed: Option<EntryId>) -> CheckpointMeta {
        let mut state = self.lock();
        let Some(flushed) = flushed else { return CheckpointMeta::default() };
        // One that was installed since that was asked for goes further.
        if let Some(newer) = state.checkpoint.as_ref().filter(|known| known.last_log_id > Some(raft_log_id(flushed))) {
            return newer.clone();
        }
        let in_force = |at: &Option<RaftLogId>| at.as_ref().is_none_or(|at| at.index <= flushed.index);
        while state.since_checkpoint.get(1).is_some_and(|(at, _)| in_force(at)) {
            state.since_checkpoint.pop_front();
        }
        let members = state.since_checkpoint.front().expect("the newest is always there");
        let meta = meta(flushed, members);
        state.checkpoint = Some(meta.clone());
        meta
    }

    fn replace(&self, checkpoint: CheckpointMeta, members: MembersAt) {
        *self.lock() = SharedState::new(Some(checkpoint), members);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, SharedState> {
        self.state.lock().expect("no one panics while holding it")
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
    fn a_checkpoint_that_was_installed_meanwhile_is_not_taken_back() {
        let (at, members) = (|index| EntryId { term: 1, leader: 1, index }, MembersAt::default());
        let state = SharedState::new(Some(meta(at(9), &members)), members.clone());
        let shared = Shared { state: Mutex::new(state) };
        for (flushed, checkpoint) in [(5, 9), (9, 9), (12, 12)] {
            assert_eq!(shared.advance_checkpoint(Some(at(flushed))), meta(at(checkpoint), &members));
            assert_eq!(shared.checkpoint(), Some(meta(at(checkpoint), &members)));
        }
    }
}
