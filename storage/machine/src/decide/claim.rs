//! Claims: make a writer the journal's current writer, at a new epoch.

use super::fencing::{epoch_moved, fenced, is_former, supersede};
use super::{head_or_new, unchanged};
use crate::change::{Change, Decision, Head};
use crate::command::Claim;
use crate::ids::{WriterEpoch, WriterId};
use crate::limits::FORMER_WRITERS_MAX;
use crate::reply::{ClaimReply, Refusal, Reply};
use crate::view::View;

/// Grants a claim if its sender read the journal's current epoch, or if it retries a claim that is still in effect.
pub(super) fn decide<V: View>(view: &V, claim: &Claim) -> Result<Decision, V::Error> {
    let mut head = head_or_new(view, &claim.persistence_id)?;
    if let Some(result) = earlier_reply(&head, claim) {
        return Ok(unchanged(Reply::Claim(result)));
    }
    if head.epoch != claim.epoch_read {
        return Ok(unchanged(Reply::Claim(Err(epoch_moved(&head)))));
    }
    supersede(&mut head, &claim.writer);
    Ok(Decision {
        reply: Reply::Claim(Ok(granted(&head))),
        changes: vec![Change::Head { persistence_id: claim.persistence_id.clone(), head }],
    })
}

impl Head {
    /// Computes `epoch_read` for a claim that a node makes, and may retry, on behalf of `writer`.
    ///
    /// If the writer already holds the journal, this returns the epoch of its original claim request, so that the retry gets the
    /// original reply. Otherwise it returns `former_epoch` if given, which may be newer than this head, or else the current
    /// epoch.
    ///
    /// # Errors
    /// [`Refusal::Fenced`] if another writer has claimed the journal since `former_epoch`, or if `writer` held the journal and
    /// lost it. A writer id names one incarnation, which never returns, so a delayed claim must not fence its successor.
    pub fn epoch_to_claim(&self, writer: &WriterId, former_epoch: Option<WriterEpoch>) -> Result<WriterEpoch, Refusal> {
        if self.writer == *writer && self.epoch > WriterEpoch(0) {
            return Ok(WriterEpoch(self.epoch.0 - 1));
        }
        let epoch = former_epoch.unwrap_or(self.epoch);
        if is_former(self, writer) || epoch < self.epoch { Err(fenced(self)) } else { Ok(epoch) }
    }
}

/// The reply to a claim that was, or may have been, granted before.
fn earlier_reply(head: &Head, claim: &Claim) -> Option<Result<ClaimReply, Refusal>> {
    let epoch = claim.epoch_read.0.checked_add(1)?;
    if head.writer == claim.writer && head.epoch.0 == epoch {
        return Some(Ok(granted(head)));
    }
    if head.former_writers.iter().any(|former| former.writer == claim.writer && former.epoch.0 == epoch) {
        return Some(Err(fenced(head)));
    }
    // If the list is not full, it contains every former writer.
    let is_full = head.former_writers.len() >= FORMER_WRITERS_MAX;
    let is_forgotten = is_full && head.former_writers.first().is_some_and(|oldest| epoch < oldest.epoch.0);
    is_forgotten.then_some(Err(Refusal::Forgotten))
}

fn granted(head: &Head) -> ClaimReply {
    ClaimReply { epoch: head.epoch, highest: head.highest }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn former_epoch_is_fenced_only_by_a_later_claim() {
        let writer = |name: &str| WriterId::new(name).expect("a name");
        let mut head = Head::default();
        supersede(&mut head, &writer("first"));
        let claim_after = |head: &Head, epoch| head.epoch_to_claim(&writer("second"), Some(WriterEpoch(epoch)));
        assert_eq!(claim_after(&head, 1), Ok(WriterEpoch(1)));
        assert_eq!(
            claim_after(&head, 2),
            Ok(WriterEpoch(2)),
            "a stale head must not reject; the state machine checks the current one"
        );
        supersede(&mut head, &writer("another"));
        assert_eq!(claim_after(&head, 1), Err(fenced(&head)));
    }
}
