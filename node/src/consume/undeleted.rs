//! Events that a group has passed while they were deleted or skipped: finds such groups once that is undone, and delivers the events.

use std::collections::BTreeSet;

use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::{PersistenceId, SequenceNumber, Skipped, StoredEvent};
use cairn_storage::store::Replay;
use tokio::time::Instant;

use super::reader::PAGE;
use super::record::{HOLDS_BYTES_MAX, hold_bytes};
use super::{groups, record};
use crate::core::Core;
use crate::error::rpc_error::from_store_error;
use crate::network::proto::StoredHold;

/// The groups that match one of these events and have passed deleted ones. A group is named if that cannot be found out.
pub(crate) async fn groups_that_may_lack(
    core: &Core,
    id: &PersistenceId,
    (from, to): (SequenceNumber, SequenceNumber),
    deadline: Instant,
) -> Result<Vec<String>, Failure> {
    let mut candidates = Vec::new();
    for (name, group) in record::all(core)? {
        let settings = group.settings.unwrap_or_default();
        // The record may be a second behind.
        let has_passed_none = async || {
            let described = groups::manage(core, name.as_str(), None, deadline).await;
            described.is_ok_and(|described| described.group.is_some_and(|group| group.deleted_events == 0))
        };
        if id.as_str().starts_with(&settings.persistence_id_prefix) && (group.deleted_events > 0 || !has_passed_none().await) {
            candidates.push((name.to_string(), settings.tag));
        }
    }
    let mut unseen = BTreeSet::from_iter(candidates.iter().map(|(_, tag)| tag.clone()).filter(|tag| !tag.is_empty()));
    let mut next = Some(from);
    while let Some(from) = next.filter(|_| !unseen.is_empty()) {
        let read = Replay { from, to, events_max: PAGE.events, bytes_max: PAGE.bytes, include_deleted: true, ..Replay::ALL };
        let read = Replay { skipped: Skipped::new(true, true), ..read };
        let Ok(page) = core.shard_of(id).store().read_events(id, read).await else {
            unseen.clear();
            break;
        };
        page.events.iter().flat_map(|stored| &stored.event.tags).for_each(|tag| _ = unseen.remove(tag));
        next = page.next;
    }
    Ok(candidates.into_iter().filter(|(_, tag)| !unseen.contains(tag)).map(|(name, _)| name).collect())
}

/// Holds the id at an earlier event, from which the next coordinator lets it catch up.
pub(crate) async fn redeliver(core: &Core, request: &v1::RedeliverRequest, deadline: Instant) -> Result<(), Failure> {
    let (name, id) = (record::name(&request.group)?, PersistenceId::new(&request.persistence_id)?);
    let (from, shard) = (cairn_api::sequence_number("from", request.from)?.max(SequenceNumber(1)), core.shard_of(&id));
    core.barrier_of_member(shard, deadline).await?;
    let first_from = async |mut from| loop {
        let page = shard.store().read_events(&id, Replay { from, events_max: 1, ..Replay::ALL }).await;
        let mut page = page.map_err(|error| from_store_error(&error))?;
        match (page.events.pop(), page.next) {
            (Some(first), _) => return Ok(first),
            (None, Some(next)) => from = next,
            (None, None) => return Err(Failure::new(Reason::NotFound, format!("{id:?} has no event from {from} on"))),
        }
    };
    let StoredEvent { event, position, .. } = first_from(first_from(from).await?.write_first).await?;
    groups::store_progress(core, &name, deadline).await;
    groups::update(core, &name, request.change_id, deadline, |mut group| {
        if group.settings.as_ref().is_some_and(|settings| !id.as_str().starts_with(&settings.persistence_id_prefix)) {
            return Err(Failure::new(Reason::Invalid, format!("{id:?} is outside the prefix of group {name}")));
        }
        let held = group.holds.iter().position(|hold| hold.persistence_id == id.as_str());
        let unfinished_from = held.map_or(group.finished[usize::from(shard.id.0)] + 1, |held| group.holds[held].position);
        if position.0 < unfinished_from {
            held.into_iter().for_each(|held| _ = group.holds.remove(held));
            let (persistence_id, sequence_number) = (id.to_string(), event.sequence_number.0);
            group.holds.insert(0, StoredHold { persistence_id, sequence_number, position: position.0, ..StoredHold::default() });
        }
        if group.holds.iter().map(|hold| hold_bytes(&hold.persistence_id, hold.error.as_deref())).sum::<usize>() > HOLDS_BYTES_MAX
        {
            return Err(Failure::new(
                Reason::TooMany,
                "too many ids of the group wait; let it catch up, or retry its parked ids",
            ));
        }
        Ok(Some(group))
    })
    .await
}
