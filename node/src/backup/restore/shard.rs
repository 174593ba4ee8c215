//! The restore of one shard: checkpoint, entries, fencing claims and the new membership.

use bytes::Bytes;
use cairn_machine::{Batch, Claim, Command, JournalSummary, Position, Timestamp, WriterId};
use cairn_raft::NodeInfo;
use cairn_raft::restore::{apply_sole_voter, batch_of, continue_log_after};
use cairn_storage::log::Log;
use cairn_storage::{CheckpointError, CheckpointInstall, EntryId, ShardStore};
use uuid::Uuid;

use super::{PAGE_JOURNALS, RestoreError, RestoredShard};

pub(super) struct ShardRestore {
    pub store: ShardStore,
    install: Option<CheckpointInstall>,
    /// The newest position before the first entry that is not known to be committed, if there is one.
    fork: Option<Position>,
}

impl ShardRestore {
    pub(super) fn new(store: ShardStore) -> Self {
        Self { store, install: None, fork: None }
    }

    pub(super) fn applied(&self) -> Option<EntryId> {
        self.store.applied()
    }

    pub(super) async fn begin_checkpoint(&mut self, bytes: u64) -> Result<(), RestoreError> {
        self.install = None;
        self.install = Some(self.store.begin_install(bytes).await.map_err(|error| self.checkpoint_error(error))?);
        Ok(())
    }

    pub(super) async fn write_frame(&mut self, frame: Bytes) -> Result<(), RestoreError> {
        let Some(install) = &mut self.install else { return Err(self.damaged("a frame is outside a checkpoint")) };
        install.write(frame).await.map_err(|error| self.checkpoint_error(error))
    }

    pub(super) async fn finish_checkpoint(&mut self) -> Result<Option<EntryId>, RestoreError> {
        let install = self.install.take().ok_or_else(|| self.damaged("no checkpoint was begun"))?;
        let switched = async { self.store.switch(install.finish().await?).await };
        switched.await.map_err(|error| self.checkpoint_error(error))
    }

    pub(super) async fn apply(&mut self, id: EntryId, record: &Bytes) -> Result<(), RestoreError> {
        self.check_no_checkpoint_is_open()?;
        let applied = self.applied();
        let next = applied.map_or(0, |applied| applied.index + 1);
        if id.index < next {
            return Ok(());
        }
        if id.index > next {
            return Err(self.damaged(format!("entries {next} to {} are missing", id.index - 1)));
        }
        if let Some(applied) = applied.filter(|applied| id < *applied) {
            return Err(self.damaged(format!("entry {id} cannot follow entry {applied}")));
        }
        let batch = batch_of(record).map_err(|reason| self.damaged(format!("entry {id}: {reason}")))?;
        self.store.apply_without_replies(id, batch.as_ref(), None).await?;
        Ok(())
    }

    /// Records that later entries may never have been committed. The old cluster may have given their positions to other events.
    pub(super) fn end_committed(&mut self) {
        self.fork = self.fork.or(Some(self.position()));
    }

    pub(super) fn check_state(&self, index: u64, state_hash: u128) -> Result<(), RestoreError> {
        match self.store.state_hash() {
            (None, _) => Err(self.damaged(format!("it is empty, but should be at entry {index}"))),
            (Some(at), _) if at.index != index => Err(self.damaged(format!("it is at entry {}, not {index}", at.index))),
            (_, found) if found != state_hash => {
                Err(self.damaged(format!("its state hash at entry {index} is {found:032x}, but {state_hash:032x} was recorded")))
            }
            _ => Ok(()),
        }
    }

    /// Claims every journal for `writer` and makes `node` the only voter, as entries of a new term. `claimed` gets the number of
    /// journals of each step.
    pub(super) async fn finish(
        self,
        log: &Log,
        node: &NodeInfo,
        parent: Uuid,
        writer: &WriterId,
        moment: Timestamp,
        mut claimed: impl FnMut(u64),
    ) -> Result<RestoredShard, RestoreError> {
        self.check_no_checkpoint_is_open()?;
        let applied = self.applied().ok_or_else(|| self.damaged("the source has neither a checkpoint nor an entry of it"))?;
        let mut entry = EntryId { term: applied.term + 1, leader: node.node_id.0, index: applied.index + 1 };
        let (mut after, mut journals) = (None, 0);
        loop {
            let page = self.store.list_journals("", after.as_ref(), PAGE_JOURNALS).await?;
            let Some(last) = page.journals.last() else { break };
            after = Some(last.persistence_id.clone());
            let claim = |JournalSummary { persistence_id, head }| {
                Command::Claim(Claim { persistence_id, writer: writer.clone(), epoch_read: head.epoch })
            };
            let batch = Batch { moment, commands: page.journals.into_iter().map(claim).collect() };
            self.store.apply_without_replies(entry, Some(&batch), None).await?;
            entry.index += 1;
            journals += batch.commands.len() as u64;
            claimed(batch.commands.len() as u64);
        }
        let position = self.position();
        let fork = self.fork.unwrap_or(position);
        apply_sole_voter(&self.store, entry, node, parent, fork).await?;
        continue_log_after(&log.shard(self.store.shard()), entry).await?;
        Ok(RestoredShard { applied: Some(applied), position, fork, journals })
    }

    fn position(&self) -> Position {
        *self.store.newest_position().borrow()
    }

    fn check_no_checkpoint_is_open(&self) -> Result<(), RestoreError> {
        if self.install.is_some() { Err(self.damaged("its checkpoint is incomplete")) } else { Ok(()) }
    }

    fn damaged(&self, reason: impl Into<String>) -> RestoreError {
        RestoreError::Damaged { shard: self.store.shard(), reason: reason.into() }
    }

    fn checkpoint_error(&self, error: CheckpointError) -> RestoreError {
        match error {
            CheckpointError::Refused { .. } => self.damaged(error.to_string()),
            CheckpointError::NoSpace { bytes, free_bytes } => RestoreError::NoRoom { bytes, free_bytes },
            CheckpointError::Store(error) => error.into(),
        }
    }
}
