//! What a purge erases from the journals, and what it keeps although readers do not see it. This is also its dry run.

use cairn_api::v1::purge_response::{DeletedEvents, ErrorText, SkippedEvent};
use cairn_api::v1::{Failure, PurgeResponse};
use cairn_machine::{JournalSummary, SequenceNumber};

use super::journal_pages::JournalPages;
use crate::access::Visible;
use crate::consume::error_texts;
use crate::core::Core;

/// How many of each kind a response names.
const NAMED_MAX: usize = 20;

/// Reads this node's replicas.
pub(crate) async fn list(core: &Core) -> Result<PurgeResponse, Failure> {
    let (all, mut found) = (Visible::all_with(""), PurgeResponse::default());
    let mut journals = JournalPages::new(core, &all);
    while let Some((shard, page)) = journals.next_page().await? {
        for JournalSummary { persistence_id: id, head, .. } in page {
            found.journals_with_removed_events += u64::from(head.removed_to.0 > 0);
            if head.deleted_to > head.removed_to {
                found.journals_with_deleted_events += 1;
                let (from, to) = (head.removed_to.to_wire() + 1, head.deleted_to.to_wire());
                name(&mut found.deleted_events, DeletedEvents { persistence_id: id.to_string(), from, to });
            }
            let mut from = SequenceNumber(head.removed_to.0 + 1);
            while from <= head.repaired_to {
                let repairs = shard.store().repairs_from(&head, from).await.map_err(|error| all.failure(&error))?;
                let Some(last) = repairs.last() else { break };
                from = SequenceNumber(last.sequence_number.0 + 1);
                for repair in repairs {
                    found.replaced_events += u64::from(repair.content.is_some());
                    if repair.is_skipped {
                        found.skipped_events += 1;
                        let sequence_number = repair.sequence_number.to_wire();
                        name(&mut found.first_skipped_events, SkippedEvent { persistence_id: id.to_string(), sequence_number });
                    }
                }
            }
        }
    }
    for (group, persistence_id) in error_texts::stored(core)? {
        found.error_texts += 1;
        name(&mut found.first_error_texts, ErrorText { group, persistence_id });
    }
    Ok(found)
}

fn name<T>(named: &mut Vec<T>, item: T) {
    if named.len() < NAMED_MAX {
        named.push(item);
    }
}
