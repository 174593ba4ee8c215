//! Command execution: computes the reply and the state changes for each command.
//!
//! Each family of commands has its own module. All check in the same order: deduplication of retries, then fencing, then
//! consistency with the stored state.
//!
//! Invariants
//! - Rejected commands and retries change nothing.
//! - A command changes a journal's head at most once, and before any of its other changes.

mod chain;
mod claim;
mod delete;
mod fencing;
mod record;
mod revise;
mod snapshot;
mod source;
mod write;

pub(crate) use write::digest_of;

use crate::batch::Batch;
use crate::change::{Change, Decision, Head, ShardState};
use crate::command::Command;
use crate::ids::{PersistenceId, Timestamp};
use crate::reply::{RecordReply, Reply};
use crate::view::View;

/// A mutable [`View`].
pub trait Store: View {
    /// Applies one change. The store must also pass it to [`ShardState::apply`] on its own shard state.
    ///
    /// # Errors
    /// If the store fails.
    fn change(&mut self, change: Change) -> Result<(), Self::Error>;

    /// Ends a batch and sets the shard's state hash to `chain`.
    ///
    /// # Errors
    /// If the store fails.
    fn seal(&mut self, chain: u128) -> Result<(), Self::Error>;
}

/// Memory that the decision on a write takes instead of allocating its own. It never affects the decision.
#[derive(Debug, Default)]
pub struct Buffers {
    changes: Vec<Change>,
}

/// Computes the reply and the changes for one command, without applying them.
///
/// # Errors
/// Only if the view fails. A rejected command is a normal reply.
pub fn decide<V: View>(view: &V, command: &Command, moment: Timestamp) -> Result<Decision, V::Error> {
    decide_into(view, command, moment, &mut Buffers::default())
}

/// Like [`decide`], with the caller's buffers.
///
/// # Errors
/// As for [`decide`].
pub fn decide_into<V: View>(view: &V, command: &Command, moment: Timestamp, buffers: &mut Buffers) -> Result<Decision, V::Error> {
    let with_upload_gc = |deletion| snapshot::with_idle_uploads_dropped(view.shard(), deletion, moment);
    match command {
        Command::Write(command) => write::decide(view, command, moment, buffers),
        Command::SourcedWrite(command) => source::decide_write(view, command, moment, buffers),
        Command::MarkSource(command) => Ok(source::decide_mark(view.shard(), command)),
        Command::Claim(command) => claim::decide(view, command),
        Command::DeleteTo(command) => delete::decide(view, command).map(with_upload_gc),
        Command::SnapshotChunk(command) => snapshot::decide_chunk(view, command, moment),
        Command::AbortUpload(command) => snapshot::decide_abort_upload(view, command),
        Command::SaveSnapshot(command) => snapshot::decide_save(view, command, moment),
        Command::DeleteSnapshot(command) => snapshot::decide_delete_one(view, command).map(with_upload_gc),
        Command::DeleteSnapshots(command) => snapshot::decide_delete_matching(view, command).map(with_upload_gc),
        Command::PutRecord(command) => Ok(record::decide(view.shard(), command)),
        Command::Revise(command) => revise::decide(view, command, moment),
        // Its batch has raised the version.
        Command::FinishUpgrade(_) => Ok(unchanged(Reply::Record(RecordReply::Stored))),
        Command::Audit(audit) => {
            Ok(Decision { reply: Reply::Record(RecordReply::Stored), changes: vec![Change::PutAuditEntry(audit.entry.clone())] })
        }
    }
}

/// Decides a batch's commands with `decide` and applies them, in order. Each sees the effects of the earlier ones. Their replies
/// are appended to `replies`, if anyone wants them.
///
/// # Errors
/// If the store or `decide` fails.
pub fn apply_batch<S: Store>(
    store: &mut S,
    batch: &Batch,
    mut replies: Option<&mut Vec<Reply>>,
    mut decide: impl FnMut(&S, &Command, &mut Buffers) -> Result<Decision, S::Error>,
) -> Result<(), S::Error> {
    let version = batch.version();
    if version > store.shard().version {
        store.change(Change::RaiseVersion(version))?;
    }
    let mut chain = chain::Chain::after(store.shard().chain, batch.commands.len());
    let mut buffers = Buffers::default();
    for command in &batch.commands {
        let mut decision = decide(store, command, &mut buffers)?;
        chain.add(&decision);
        decision.changes.drain(..).try_for_each(|change| store.change(change))?;
        if buffers.changes.capacity() == 0 {
            buffers.changes = decision.changes;
        }
        if let Some(replies) = &mut replies {
            replies.push(decision.reply);
        }
    }
    store.seal(chain.seal())
}

/// The journal's head, or a new one if the journal does not exist.
fn head_or_new<V: View>(view: &V, persistence_id: &PersistenceId) -> Result<Head, V::Error> {
    Ok(view.head(persistence_id)?.unwrap_or_else(|| new_head(view.shard())))
}

fn new_head(shard: &ShardState) -> Head {
    Head { journal: shard.next_journal, ..Head::default() }
}

/// A decision with no changes.
fn unchanged(reply: Reply) -> Decision {
    Decision { reply, changes: Vec::new() }
}
