//! Repairs and undeletes. They are an operator's, so no writer is fenced by them and none fences them.
//!
//! Each is a compare-and-set on the journal's revision count. A duplicate is therefore rejected, and cannot undo a later change.

use super::unchanged;
use crate::change::{Change, Decision};
use crate::ids::SequenceNumber;
use crate::repair::{Revise, Revision};
use crate::reply::{RecordReply, Reply};
use crate::view::View;

pub(super) fn decide<V: View>(view: &V, revise: &Revise) -> Result<Decision, V::Error> {
    let changed = || Ok(unchanged(Reply::Record(RecordReply::Changed)));
    let Some(mut head) = view.head(&revise.persistence_id)?.filter(|head| head.revisions == revise.revisions_read) else {
        return changed();
    };
    let repair = match &revise.revision {
        Revision::Repair(repair) if head.removed_to < repair.sequence_number && repair.sequence_number <= head.highest => {
            head.repaired_to = head.repaired_to.max(repair.sequence_number);
            Some(Change::PutRepair { journal: head.journal, repair: repair.clone() })
        }
        Revision::Undelete { from, to } if head.removed_to < *from && from <= to && *to == head.deleted_to => {
            head.deleted_to = SequenceNumber(from.0 - 1);
            None
        }
        Revision::Repair(_) | Revision::Undelete { .. } => return changed(),
    };
    head.revisions = head.revisions.wrapping_add(1);
    let head = Change::Head { persistence_id: revise.persistence_id.clone(), head };
    let changes = [Some(head), repair, Some(Change::PutAuditEntry(revise.audit.clone()))];
    Ok(Decision { reply: Reply::Record(RecordReply::Stored), changes: changes.into_iter().flatten().collect() })
}
