//! A member's error text may quote the event that it failed on, so the text goes with that event: it is hidden once the event is
//! deleted, and a purge erases it once the event is permanently deleted or replaced.

use cairn_api::v1::{self, Failure};
use cairn_machine::{PersistenceId, SequenceNumber};
use tokio::time::Instant;

use super::{groups, record};
use crate::core::Core;
use crate::error::rpc_error::from_store_error;
use crate::network::proto::StoredHold;

/// Takes the place of a text. A parked id must have one.
const GONE: &str = "(removed with its event)";

/// Removes the texts of deleted events from a group's description.
pub(super) async fn hide_deleted(core: &Core, group: &mut v1::ConsumerGroup) -> Result<(), Failure> {
    for blocked in group.parked.iter_mut().chain(&mut group.failing) {
        let id = PersistenceId::new(&blocked.persistence_id)?;
        if core.shard_of(&id).head(&id).await?.deleted_to.to_wire() >= blocked.sequence_number {
            let text = std::mem::replace(&mut blocked.error, GONE.to_owned());
            if group.last_error == text {
                GONE.clone_into(&mut group.last_error);
            }
        }
    }
    Ok(())
}

/// Removes the texts of permanently deleted and replaced events from every group's record. The replicas must have caught up.
pub(crate) async fn erase(core: &Core) -> Result<(), Failure> {
    for name in core.shards.iter().flat_map(|shard| record::names(core, shard)) {
        let deadline = Instant::now() + core.settings.request_deadline();
        // An id may have been parked since the last save.
        let described = groups::store_progress(core, &name, deadline).await;
        // A coordinator keeps the texts of failures in memory, and starts again when its record changes.
        let restarts = core.shard_of(&name).group.is_leader()
            && described.is_some_and(|group| !group.last_error.is_empty() || !group.failing.is_empty());
        while let Some(old) = record::current(core, &name, deadline).await? {
            let (mut group, mut has_changed) = (record::decode(&name, old.clone())?, restarts);
            for hold in group.holds.iter_mut().filter(|hold| has_text(hold)) {
                if is_erased(core, hold).await? {
                    (hold.error, has_changed) = (Some(GONE.to_owned()), true);
                }
            }
            group.raise_epoch(core.clock.now());
            if !has_changed
                || groups::replaced(record::replace(core, &name, Some(&old), Some(record::encode(&group)), deadline).await)?
            {
                break;
            }
        }
    }
    Ok(())
}

/// The group and the persistence id of every stored text.
pub(crate) fn stored(core: &Core) -> Result<Vec<(String, String)>, Failure> {
    let mut texts = Vec::new();
    for (name, group) in record::all(core)? {
        let holds = group.holds.into_iter().filter(has_text);
        texts.extend(holds.map(|hold| (name.to_string(), hold.persistence_id)));
    }
    Ok(texts)
}

fn has_text(hold: &StoredHold) -> bool {
    hold.error.as_ref().is_some_and(|text| !text.is_empty() && text != GONE)
}

/// Whether a purge erases an event, or the original of one, in the write at which an id is parked.
async fn is_erased(core: &Core, hold: &StoredHold) -> Result<bool, Failure> {
    let (id, number) = (PersistenceId::new(&hold.persistence_id)?, SequenceNumber(hold.sequence_number));
    let (head, found) = core.shard_of(&id).store().read_write(&id, number).await.map_err(|error| from_store_error(&error))?;
    Ok(number <= head.removed_to || found.is_some_and(|found| found.repairs.iter().any(|repair| repair.content.is_some())))
}
