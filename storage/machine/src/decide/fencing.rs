//! Fencing: decides which writers may modify a journal.
//!
//! A claim or a takeover increments the journal's epoch, which permanently fences all lower epochs. A command with an epoch is
//! checked by that epoch. A command without one is checked by writer id: the current writer and unknown writers pass, and a
//! remembered former writer is fenced. Reads never fence.

use crate::change::{FormerWriter, Head};
use crate::ids::{WriterEpoch, WriterId};
use crate::limits::FORMER_WRITERS_MAX;
use crate::reply::Refusal;

/// The effect of a stored write on its writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriterStatus {
    /// The writer already holds the journal.
    Current,
    /// The writer takes over the journal.
    TakesOver,
}

/// The fencing check for a write.
pub(super) fn fence_write(head: &Head, writer: &WriterId, epoch: Option<WriterEpoch>) -> Result<WriterStatus, Refusal> {
    match epoch {
        Some(epoch) => fence_epoch(head, writer, epoch).map(|()| WriterStatus::Current),
        None if *writer == head.writer => Ok(WriterStatus::Current),
        None if is_former(head, writer) => Err(fenced(head)),
        None => Ok(WriterStatus::TakesOver),
    }
}

/// The fencing check for a deletion or a snapshot save. Without an epoch, unknown senders such as operator tools pass, and do not
/// become the writer.
pub(super) fn fence_maintenance(head: &Head, writer: &WriterId, epoch: Option<WriterEpoch>) -> Result<(), Refusal> {
    match epoch {
        Some(epoch) => fence_epoch(head, writer, epoch),
        None if writer.is_empty() || *writer == head.writer => Ok(()),
        None if is_former(head, writer) => Err(fenced(head)),
        None => Ok(()),
    }
}

/// Checks that the sender holds the journal's current epoch.
fn fence_epoch(head: &Head, writer: &WriterId, epoch: WriterEpoch) -> Result<(), Refusal> {
    if epoch > head.epoch {
        // Never issued by this journal.
        return Err(epoch_moved(head));
    }
    if epoch < head.epoch || *writer != head.writer { Err(fenced(head)) } else { Ok(()) }
}

/// Makes `writer` the journal's writer at the next epoch, and records the previous writer.
pub(super) fn supersede(head: &mut Head, writer: &WriterId) {
    let had_writer = !head.writer.is_empty() || head.epoch.0 > 0 || head.highest.0 > 0;
    let former = std::mem::replace(&mut head.writer, writer.clone());
    if had_writer {
        head.former_writers.push(FormerWriter { writer: former, epoch: head.epoch }, FORMER_WRITERS_MAX);
    }
    head.epoch = WriterEpoch(head.epoch.0 + 1);
}

pub(super) fn conflict(head: &Head) -> Refusal {
    Refusal::Conflict { highest: head.highest, writer: head.writer.clone(), epoch: head.epoch }
}

pub(super) fn fenced(head: &Head) -> Refusal {
    Refusal::Fenced { epoch: head.epoch, writer: head.writer.clone(), highest: head.highest }
}

pub(super) fn epoch_moved(head: &Head) -> Refusal {
    Refusal::EpochMoved { epoch: head.epoch, writer: head.writer.clone() }
}

/// Whether `writer` is one of the remembered former writers.
pub(super) fn is_former(head: &Head, writer: &WriterId) -> bool {
    head.former_writers.iter().any(|former| former.writer == *writer)
}
