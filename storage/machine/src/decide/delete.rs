//! Event deletion: advances the logical and permanent delete watermarks in one step.
//!
//! The bound is clamped to the highest sequence number when the command is applied, so deleting everything never affects later
//! writes. A retry with the same bound is a no-op only if that bound was not clamped, so a client resolves "everything" to a
//! sequence number before sending.
//!
//! After an undelete, a late duplicate is no longer a no-op. So a deletion that may be older than the undelete is rejected.

use super::fencing::fence_maintenance;
use super::unchanged;
use crate::change::{Change, Decision, Head};
use crate::command::DeleteTo;
use crate::ids::SequenceNumber;
use crate::reply::{DeleteReply, Refusal, Reply};
use crate::view::View;

/// Raises `deleted_to`, and for a permanent deletion also `removed_to`.
pub(super) fn decide<V: View>(view: &V, delete: &DeleteTo) -> Result<Decision, V::Error> {
    let Some(mut head) = view.head(&delete.persistence_id)? else {
        let nothing = DeleteReply { deleted_to: SequenceNumber(0), highest: SequenceNumber(0) };
        return Ok(unchanged(Reply::DeleteTo(Ok(nothing))));
    };
    let bound = delete.to.min(head.highest);
    if head.watermark(delete.permanent) >= bound {
        return Ok(unchanged(done(&head)));
    }
    if let Err(refusal) = fence_maintenance(&head, &delete.writer, delete.epoch) {
        return Ok(unchanged(Reply::DeleteTo(Err(refusal))));
    }
    if may_undo_an_undelete(&head, delete) {
        return Ok(unchanged(Reply::DeleteTo(Err(Refusal::Undeleted))));
    }
    head.delete_to(bound, delete.permanent);
    Ok(Decision { reply: done(&head), changes: vec![Change::Head { persistence_id: delete.persistence_id.clone(), head }] })
}

fn may_undo_an_undelete(head: &Head, delete: &DeleteTo) -> bool {
    // A sender that names an event from after the undelete has read the journal since.
    let names_a_later_event = head.undeleted_at < delete.to && delete.to <= head.highest;
    head.watermark(delete.permanent) < head.undeleted_at && !names_a_later_event && delete.revisions_read != Some(head.revisions)
}

fn done(head: &Head) -> Reply {
    Reply::DeleteTo(Ok(DeleteReply { deleted_to: head.deleted_to, highest: head.highest }))
}
