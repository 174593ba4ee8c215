//! `Maintenance.Delete`: an operator's deletion of events or snapshots.
//!
//! This node works out what the deletion takes, and writes that into the audit entry. The state machine applies both only if the
//! deletion takes exactly that.

use cairn_api::sequence_number;
use cairn_api::v1::delete_request::{Events, What};
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::{Command, Criteria, DeleteSnapshots, DeleteTo, Head, Revision, SaveNumber, SequenceNumber, WriterId};

use super::revision::{Call, check_revisions};
use crate::core::Awaits;
use crate::error::rpc_error::from_store_error;
use crate::write::forwarding::Routing;

const SNAPSHOTS_PAGE: usize = 1_000;

/// What a deletion takes from a journal as it was read.
struct Plan {
    revision: Revision,
    action: &'static str,
    detail: String,
    /// The same deletion without an audit entry, for a cluster whose upgrade is not finished.
    plain: Command,
    response: v1::DeleteResponse,
}

impl Call<'_> {
    pub(crate) async fn delete(&self, request: v1::DeleteRequest) -> Result<v1::DeleteResponse, Failure> {
        let what = request.what.ok_or_else(|| Failure::new(Reason::Invalid, "set `events` or `snapshots`"))?;
        let saves_read = request.saves.map(SaveNumber);
        let shard = self.core.shard_of(&self.id);
        loop {
            self.core.barrier_of_member(shard, self.deadline).await?;
            // Writes and saves that the leader has already admitted precede the deletion, so it includes them.
            shard.freshen_after_commands(Awaits::Commit, Routing::Forward, self.deadline).await?;
            let head = shard.head(&self.id).await?;
            let plan = match what {
                What::Events(Events { to, permanent }) => self.plan_events(&head, sequence_number("to", to)?, permanent),
                What::Snapshots(criteria) => self.plan_snapshots(&head, criteria.try_into()?, saves_read).await?,
            };
            let Some(Plan { revision, action, detail, plain, response }) = plan else { return Ok(nothing_deleted(&head)) };
            if request.dry_run {
                return Ok(response);
            }
            check_revisions(&head, Some(request.revisions))?;
            if !shard.is_upgraded() {
                return self.delete_then_record(plain, action, &detail).await.map(|()| response);
            }
            if self.revise(&head, revision, action, &detail).await? {
                return Ok(response);
            }
        }
    }

    fn plan_events(&self, head: &Head, to: SequenceNumber, permanent: bool) -> Option<Plan> {
        let (from, to) = (SequenceNumber(head.watermark(permanent).0 + 1), to.min(head.highest));
        let (persistence_id, writer) = (self.id.clone(), WriterId::default());
        (from <= to).then(|| Plan {
            revision: Revision::DeleteEvents { from, to, permanent },
            action: "journal delete-to",
            detail: format!("events {from} to {to}{}", if permanent { ", permanently" } else { "" }),
            plain: Command::DeleteTo(DeleteTo { persistence_id, to, permanent, revisions_read: None, writer, epoch: None }),
            response: v1::DeleteResponse {
                from: from.to_wire(),
                to: to.to_wire(),
                deleted_to: head.deleted_to.max(to).to_wire(),
                ..nothing_deleted(head)
            },
        })
    }

    async fn plan_snapshots(&self, head: &Head, criteria: Criteria, saves: Option<SaveNumber>) -> Result<Option<Plan>, Failure> {
        let (store, saves_read) = (self.core.shard_of(&self.id).store(), saves.unwrap_or(head.saves));
        let (mut numbers, mut next) = (Vec::new(), Some(SequenceNumber(0)));
        while let Some(from) = next {
            let page = store.list_snapshots(&self.id, criteria, from, SNAPSHOTS_PAGE).await;
            let page = page.map_err(|error| from_store_error(&error))?;
            let saved_before = page.snapshots.iter().filter(|snapshot| snapshot.save_number <= saves_read);
            numbers.extend(saved_before.map(|snapshot| snapshot.sequence_number));
            next = page.next;
        }
        let (Some(&from), Some(&to), count) = (numbers.first(), numbers.last(), numbers.len() as u64) else { return Ok(None) };
        let (persistence_id, writer) = (self.id.clone(), WriterId::default());
        let plain = DeleteSnapshots { persistence_id, criteria, saves_read: Some(saves_read), writer, epoch: None };
        Ok(Some(Plan {
            revision: Revision::DeleteSnapshots { criteria, saves_read, count },
            action: "snapshot delete",
            detail: if count == 1 { format!("snapshot {to}") } else { format!("{count} snapshots, from {from} to {to}") },
            plain: Command::DeleteSnapshots(plain),
            response: v1::DeleteResponse { from: from.to_wire(), to: to.to_wire(), snapshots: count, ..nothing_deleted(head) },
        }))
    }

    async fn delete_then_record(&self, command: Command, action: &str, detail: &str) -> Result<(), Failure> {
        let (core, routing, deadline) = (self.core, Routing::Forward, self.deadline);
        let outcome = match command {
            Command::DeleteTo(_) => core.execute::<v1::DeleteToResponse>(command, routing, deadline).await.map(drop),
            _ => core.execute::<v1::DeleteSnapshotsResponse>(command, routing, deadline).await.map(drop),
        };
        self.author.record_outcome(core, action, self.id.as_str(), detail, outcome.as_ref().err()).await;
        outcome
    }
}

fn nothing_deleted(head: &Head) -> v1::DeleteResponse {
    v1::DeleteResponse {
        deleted_to: head.deleted_to.to_wire(),
        highest: head.highest.to_wire(),
        revisions: head.revisions,
        saves: head.saves.0,
        ..v1::DeleteResponse::default()
    }
}
