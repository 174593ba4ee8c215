//! Event deletion: advances the logical and permanent delete watermarks in one step.
//!
//! The bound is clamped to the highest sequence number when the command is applied, so deleting everything never affects later
//! writes. A retry with the same bound is a no-op only if that bound was not clamped, so a client resolves "everything" to a
//! sequence number before sending.

use super::fencing::fence_maintenance;
use super::unchanged;
use crate::change::{Change, Decision, Head};
use crate::command::DeleteTo;
use crate::ids::SequenceNumber;
use crate::reply::{DeleteReply, Reply};
use crate::view::View;

/// Raises `deleted_to`, and for a permanent deletion also `removed_to`.
pub(super) fn decide<V: View>(view: &V, delete: &DeleteTo) -> Result<Decision, V::Error> {
    let Some(mut head) = view.head(&delete.persistence_id)? else {
        let nothing = DeleteReply { deleted_to: SequenceNumber(0), highest: SequenceNumber(0) };
        return Ok(unchanged(Reply::DeleteTo(Ok(nothing))));
    };
    let bound = delete.to.min(head.highest);
    if head.deleted_to >= bound && (!delete.permanent || head.removed_to >= bound) {
        return Ok(unchanged(done(&head)));
    }
    if let Err(refusal) = fence_maintenance(&head, &delete.writer, delete.epoch) {
        return Ok(unchanged(Reply::DeleteTo(Err(refusal))));
    }
    head.deleted_to = head.deleted_to.max(bound);
    if delete.permanent {
        head.removed_to = head.removed_to.max(bound);
    }
    Ok(Decision { reply: done(&head), changes: vec![Change::Head { persistence_id: delete.persistence_id.clone(), head }] })
}

fn done(head: &Head) -> Reply {
    Reply::DeleteTo(Ok(DeleteReply { deleted_to: head.deleted_to, highest: head.highest }))
}
