//! An operator's repairs, deletions and undeletes. No writer is fenced by them, and none fences them.
//!
//! Each is a compare-and-set: on the journal's revision count, and on the effect that its audit entry describes. A duplicate is
//! therefore rejected, and cannot undo a later change.

use super::{snapshot, unchanged};
use crate::change::{Change, Decision, Head};
use crate::command::DeleteSnapshots;
use crate::ids::{SequenceNumber, Timestamp, WriterId};
use crate::reply::{DeleteSnapshotsReply, RecordReply, Reply};
use crate::revision::{Revise, Revision};
use crate::view::View;

pub(super) fn decide<V: View>(view: &V, revise: &Revise, moment: Timestamp) -> Result<Decision, V::Error> {
    let head = view.head(&revise.persistence_id)?.filter(|head| head.revisions == revise.revisions_read);
    let Some(mut changes) = head.map(|head| changes(view, revise, head)).transpose()?.flatten() else {
        return Ok(unchanged(Reply::Record(RecordReply::Changed)));
    };
    changes.push(Change::PutAuditEntry(revise.audit.clone()));
    let decision = Decision { reply: Reply::Record(RecordReply::Stored), changes };
    Ok(match revise.revision {
        Revision::Repair(_) | Revision::Undelete { .. } => decision,
        Revision::DeleteEvents { .. } | Revision::DeleteSnapshots { .. } => {
            snapshot::with_idle_uploads_dropped(view.shard(), decision, moment)
        }
    })
}

/// `None` if the journal is not as the sender read it.
fn changes<V: View>(view: &V, revise: &Revise, mut head: Head) -> Result<Option<Vec<Change>>, V::Error> {
    let persistence_id = revise.persistence_id.clone();
    Ok(match revise.revision {
        Revision::Repair(ref repair) if head.removed_to < repair.sequence_number && repair.sequence_number <= head.highest => {
            head.repaired_to = head.repaired_to.max(repair.sequence_number);
            head.revisions = head.revisions.wrapping_add(1);
            let repair = Change::PutRepair { journal: head.journal, repair: repair.clone() };
            Some(vec![Change::Head { persistence_id, head }, repair])
        }
        Revision::Undelete { from, to, is_guarded } if head.removed_to < from && from <= to && to == head.deleted_to => {
            head.deleted_to = SequenceNumber(from.0 - 1);
            head.revisions = head.revisions.wrapping_add(1);
            if is_guarded {
                head.undeleted_at = head.highest;
            }
            Some(vec![Change::Head { persistence_id, head }])
        }
        Revision::DeleteEvents { from, to, permanent }
            if head.watermark(permanent).0 + 1 == from.0 && from <= to && to <= head.highest =>
        {
            head.delete_to(to, permanent);
            Some(vec![Change::Head { persistence_id, head }])
        }
        Revision::DeleteSnapshots { criteria, saves_read, count } => {
            let (saves_read, writer) = (Some(saves_read), WriterId::default());
            let deletion = DeleteSnapshots { persistence_id, criteria, saves_read, writer, epoch: None };
            let Decision { reply, changes } = snapshot::decide_delete_matching(view, &deletion)?;
            (count > 0 && reply == Reply::DeleteSnapshots(Ok(DeleteSnapshotsReply { deleted: count }))).then_some(changes)
        }
        Revision::Repair(_) | Revision::Undelete { .. } | Revision::DeleteEvents { .. } => None,
    })
}
