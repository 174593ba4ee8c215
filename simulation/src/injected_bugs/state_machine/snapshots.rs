//! Injected bugs in snapshot commands.

use cairn_machine::{
    Change, Command, Criteria, Decision, DeleteSnapshots, Refusal, Reply, SaveId, SaveSnapshot, Timestamp, View,
};
use cairn_storage::store::ApplyView;
use uuid::Uuid;

use super::{Decided, without_changes};

pub(super) fn keep_first(view: &ApplyView<'_>, save: &SaveSnapshot, decided: Decision) -> Decided {
    let Some(head) = view.head(&save.persistence_id)? else { return Ok(decided) };
    match view.snapshot(head.journal, save.sequence_number)? {
        Some(_) => Ok(without_changes(decided)),
        None => Ok(decided),
    }
}

pub(super) fn save_again(view: &ApplyView<'_>, save: &SaveSnapshot, moment: Timestamp, decided: Decision) -> Decided {
    let is_retry = decided.changes.is_empty() && matches!(decided.reply, Reply::SaveSnapshot(Ok(_)));
    let Some(head) = view.head(&save.persistence_id)?.filter(|_| is_retry) else { return Ok(decided) };
    let save_id = SaveId(Uuid::from_u128(!save.save_id.0.as_u128()));
    let again = Command::SaveSnapshot(Box::new(SaveSnapshot { save_id, saves_read: head.saves, ..save.clone() }));
    Ok(Decision { changes: cairn_machine::decide(view, &again, moment)?.changes, ..decided })
}

pub(super) fn overtake(view: &ApplyView<'_>, save: &SaveSnapshot, moment: Timestamp, decided: Decision) -> Decided {
    let Reply::SaveSnapshot(Err(Refusal::Overtaken { saves })) = decided.reply else { return Ok(decided) };
    cairn_machine::decide(view, &Command::SaveSnapshot(Box::new(SaveSnapshot { saves_read: saves, ..save.clone() })), moment)
}

pub(super) fn at_any_time(delete: &DeleteSnapshots) -> Command {
    let criteria = Criteria { timestamp_min: i64::MIN, timestamp_max: i64::MAX, ..delete.criteria };
    Command::DeleteSnapshots(DeleteSnapshots { criteria, ..delete.clone() })
}

/// Reverses the changes on even nodes. The head stays first, as the state store requires.
pub(super) fn reorder(node: u64, mut decided: Decision) -> Decision {
    let begin = decided.changes.iter().position(|change| !matches!(change, Change::Head { .. })).unwrap_or(0);
    if node.is_multiple_of(2) {
        decided.changes[begin..].reverse();
    }
    decided
}
