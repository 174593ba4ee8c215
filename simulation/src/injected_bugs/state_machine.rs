//! Injected state machine bugs: wrappers that alter the input or the output of Cairn's real state machine.

mod deletions;
mod snapshots;
mod writes;

use std::sync::Arc;

use cairn_machine::{
    Command, Decision, DeleteSnapshot, DeleteTo, Head, JournalId, PersistenceId, SaveId, SaveSnapshot, SequenceNumber,
    ShardState, SnapshotRecord, StoredWrite, Timestamp, View, WriterId,
};
use cairn_node::internals::Clock;
use cairn_storage::StoreError;
use cairn_storage::store::{ApplyView, StateMachine};

use super::{Bug, groups};

/// `DamagedSkipped` skips the commands whose timestamp is a multiple of this.
const SKIPS_ONE_OF: i64 = 50;

type Decided = Result<Decision, StoreError>;

/// Wraps the state machine. Other kinds of bugs pass through unchanged.
pub(super) fn wrap(bug: Bug, node: u64, clock: Arc<dyn Clock>, real: Arc<dyn StateMachine>) -> Arc<dyn StateMachine> {
    Arc::new(BrokenStateMachine { bug, node, clock, real })
}

struct BrokenStateMachine {
    bug: Bug,
    node: u64,
    clock: Arc<dyn Clock>,
    real: Arc<dyn StateMachine>,
}

impl StateMachine for BrokenStateMachine {
    fn decide(&self, view: &ApplyView<'_>, command: &Command, moment: Timestamp) -> Decided {
        let decided = self.real.decide(view, command, moment)?;
        match (self.bug, command) {
            (Bug::StaleEpochAccepted, Command::Write(write)) => writes::accept_stale(view, write, moment, decided),
            (Bug::StaleDeletionDone, Command::DeleteTo(delete)) => {
                let unfenced = DeleteTo { writer: WriterId::default(), epoch: None, ..delete.clone() };
                self.real.decide(view, &Command::DeleteTo(unfenced), moment)
            }
            (Bug::StaleSaveDone, Command::SaveSnapshot(save)) => {
                let unfenced = SaveSnapshot { writer: WriterId::default(), epoch: None, ..(**save).clone() };
                self.real.decide(view, &Command::SaveSnapshot(Box::new(unfenced)), moment)
            }
            (Bug::FormerWriterAccepted, Command::Write(write)) => writes::accept_former(view, write, moment),
            (Bug::TakeoverKeepsEpoch, Command::Write(write)) => writes::keep_owner(view, write, decided),
            (Bug::OwnerRefused, Command::Write(write)) => writes::refuse_owner(view, write, decided),
            (Bug::RefusalSpreads, Command::Write(_)) => Ok(writes::spread_refusal(decided)),
            (Bug::AfterIgnored, Command::Write(write)) => writes::ignore_after(view, write, moment),
            (Bug::RetryAppliedTwice, Command::Write(write)) => writes::apply_twice(view, write, moment, decided),
            (Bug::RetryAnsweredAnew, Command::Write(_)) => Ok(writes::change_retry_response(view, moment, decided)),
            (Bug::RetryRefused, Command::Write(write)) => writes::refuse_retry(view, write, moment),
            (Bug::RefusedIsStored, Command::Write(write)) => writes::store_refused(view, write, moment, decided),
            (Bug::ConflictIsStored, Command::Write(write)) => Ok(writes::report_stored(view, write, moment, decided)),
            (Bug::WriteSplit, Command::Write(_)) => writes::split(decided),
            (Bug::WriteCut, Command::Write(_)) => writes::cut(decided),
            (Bug::MetadataDropped, Command::Write(_)) => writes::drop_metadata(decided),
            (Bug::PreviousGuessed, Command::Write(write)) => Ok(writes::guess_previous(write, decided)),
            (Bug::LocalTimestamps, Command::Write(_)) => self.real.decide(view, command, self.clock.now()),
            (Bug::ReplicaRefuses, Command::Write(write)) if self.node == 2 => Ok(writes::refuse_large(view, write, decided)?),
            (Bug::DamagedSkipped, _) if self.node == 2 && moment.0 % SKIPS_ONE_OF == 0 => Ok(without_changes(decided)),
            (Bug::ClaimSharesEpoch, Command::Claim(claim)) => writes::share_epoch(view, claim, decided),
            (Bug::ClaimKeepsEpoch, Command::Claim(_)) => Ok(writes::keep_epoch(decided)),
            (Bug::ClaimMadeTwice, Command::Claim(claim)) => writes::claim_again(view, claim, moment, decided),
            (Bug::NamesCutAtNul, command) => self.real.decide(view, &cut_at_nul(command), moment),
            (Bug::DeleteSwallowsLater, Command::DeleteTo(delete)) => deletions::swallow_later(view, delete, decided),
            (Bug::DeleteOneMore, Command::DeleteTo(_)) => Ok(deletions::take_one_more(decided)),
            (Bug::DeleteOneLess, Command::DeleteTo(delete)) => {
                let less = DeleteTo { to: SequenceNumber(delete.to.0.saturating_sub(1)), ..delete.clone() };
                self.real.decide(view, &Command::DeleteTo(less), moment)
            }
            (Bug::DeleteNotDone, Command::DeleteTo(_)) => Ok(without_changes(decided)),
            (Bug::WatermarkGoesBack, Command::DeleteTo(delete)) => deletions::go_back(view, delete, decided),
            (Bug::DeleteTakesSnapshots, Command::DeleteTo(delete)) => deletions::take_snapshots(view, delete, decided),
            (Bug::UndeleteUnguarded, Command::Revise(_)) => Ok(deletions::forget_undelete(decided)),
            (Bug::SaveLost, Command::SaveSnapshot(_)) => Ok(without_changes(decided)),
            (Bug::FirstSaveWins, Command::SaveSnapshot(save)) => snapshots::keep_first(view, save, decided),
            (Bug::SaveMadeTwice, Command::SaveSnapshot(save)) => snapshots::save_again(view, save, moment, decided),
            (Bug::LateSaveWins, Command::SaveSnapshot(save)) => snapshots::overtake(view, save, moment, decided),
            (Bug::LateDeletionTakesLater, Command::DeleteSnapshot(delete)) => {
                self.real.decide(view, &Command::DeleteSnapshot(DeleteSnapshot { saves_read: None, ..delete.clone() }), moment)
            }
            (Bug::LocalSaveTimestamps, Command::SaveSnapshot(_)) => self.real.decide(view, command, self.clock.now()),
            (Bug::CriteriaIgnoreTime, Command::DeleteSnapshots(delete)) => {
                self.real.decide(view, &snapshots::at_any_time(delete), moment)
            }
            (Bug::SnapshotDeleteNotDone, Command::DeleteSnapshot(_) | Command::DeleteSnapshots(_)) => {
                Ok(without_changes(decided))
            }
            (Bug::HashOrder, Command::DeleteSnapshots(_)) => Ok(snapshots::reorder(self.node, decided)),
            (bug, Command::PutRecord(_)) if bug.needs_groups() => Ok(groups::stored(bug, view.shard(), decided)),
            _ => Ok(decided),
        }
    }
}

/// Keeps the reply and drops the changes.
fn without_changes(decided: Decision) -> Decision {
    Decision { changes: Vec::new(), ..decided }
}

fn cut_at_nul(command: &Command) -> Command {
    let mut command = command.clone();
    let persistence_id = match &mut command {
        Command::Write(command) => &mut command.persistence_id,
        Command::SourcedWrite(command) => &mut command.write.persistence_id,
        Command::MarkSource(command) => &mut command.key,
        Command::Claim(command) => &mut command.persistence_id,
        Command::DeleteTo(command) => &mut command.persistence_id,
        Command::SnapshotChunk(command) => &mut command.persistence_id,
        Command::AbortUpload(command) => &mut command.persistence_id,
        Command::SaveSnapshot(command) => &mut command.persistence_id,
        Command::DeleteSnapshot(command) => &mut command.persistence_id,
        Command::DeleteSnapshots(command) => &mut command.persistence_id,
        Command::PutRecord(command) => &mut command.key,
        Command::Revise(command) => &mut command.persistence_id,
        Command::Audit(command) => &mut command.key,
        Command::FinishUpgrade(command) => &mut command.key,
    };
    let start = persistence_id.as_str().split('\0').next().unwrap_or_default().to_owned();
    if let Ok(start) = PersistenceId::new(start) {
        *persistence_id = start;
    }
    command
}

/// A view with a substituted journal head and, optionally, no stored writes.
struct WithHead<'a, 'b> {
    view: &'a ApplyView<'b>,
    head: Option<Head>,
    knows_writes: bool,
}

impl View for WithHead<'_, '_> {
    type Error = StoreError;

    fn shard(&self) -> &ShardState {
        self.view.shard()
    }

    fn head(&self, _: &PersistenceId) -> Result<Option<Head>, StoreError> {
        Ok(self.head.clone())
    }

    fn stored_write(&self, journal: JournalId, first: SequenceNumber) -> Result<Option<StoredWrite>, StoreError> {
        if self.knows_writes { self.view.stored_write(journal, first) } else { Ok(None) }
    }

    fn repaired_digest(
        &self,
        journal: JournalId,
        first: SequenceNumber,
        last: SequenceNumber,
    ) -> Result<Option<u128>, StoreError> {
        self.view.repaired_digest(journal, first, last)
    }

    fn snapshot(&self, journal: JournalId, sequence_number: SequenceNumber) -> Result<Option<SnapshotRecord>, StoreError> {
        self.view.snapshot(journal, sequence_number)
    }

    fn has_chunks(&self, journal: JournalId, save_id: SaveId) -> Result<bool, StoreError> {
        self.view.has_chunks(journal, save_id)
    }

    fn snapshots(&self, journal: JournalId, from: SequenceNumber, to: SequenceNumber) -> Result<Vec<SnapshotRecord>, StoreError> {
        self.view.snapshots(journal, from, to)
    }
}
