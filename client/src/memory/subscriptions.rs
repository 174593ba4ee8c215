//! Builds the messages of in-memory subscriptions. Each message comes from one consistent view of the store.

use cairn_api::{Follow, FollowShard, v1};
use cairn_machine::{DecodeError, MemoryStore, PersistenceId, Position, SequenceNumber, Skipped, Slice, StoredEvent, View};

use super::responses::{MESSAGE_EVENTS_MAX, truncate_to_message};

/// Returns the next events of a journal, or `None` if there is nothing new.
pub(super) fn journal_events(store: &MemoryStore, follow: &mut Follow) -> Result<Option<v1::FollowResponse>, DecodeError> {
    let highest = store.journal(&follow.persistence_id).map_or(SequenceNumber(0), |head| head.highest);
    if highest < follow.from {
        return Ok(None);
    }
    let mut events = store.replay(&follow.persistence_id, follow.from, SequenceNumber::MAX, MESSAGE_EVENTS_MAX)?;
    truncate_to_message(&mut events, |stored| stored);
    // If there are no events, everything from `from` onward is deleted.
    follow.from = SequenceNumber(events.last().map_or(highest, |last| last.event.sequence_number).0 + 1);
    let continues_at =
        events.last().and_then(|last| write_continues_at(store, &follow.persistence_id, last, Skipped::Omitted, |_| true));
    let (events, write_goes_on_at) = (events.into_iter().map(Into::into).collect(), continues_at.map(Position::to_wire));
    Ok(Some(v1::FollowResponse { events, write_goes_on_at, ..Default::default() }))
}

/// Adds the subscriber's progress to a message.
pub(super) fn journal_message(page: v1::FollowResponse, follow: &Follow) -> v1::FollowResponse {
    v1::FollowResponse { followed_to: SequenceNumber(follow.from.0 - 1).to_wire(), ..page }
}

/// Returns the next matching events of a shard, up to `state_to` if set, or `None` if there is nothing new.
pub(super) fn shard_events(
    store: &MemoryStore,
    follow: &mut FollowShard,
    state_to: Option<Position>,
) -> Result<Option<v1::FollowShardResponse>, DecodeError> {
    let Some((events, continues_at)) = shard_page(store, follow, |_, stored| !stored.deleted, Skipped::Omitted, state_to)? else {
        return Ok(None);
    };
    let mut page = v1::EncodedShardEvents::default();
    page.extend(events.iter().map(|(name, stored)| (name, stored)));
    Ok(Some(v1::FollowShardResponse { write_goes_on_at: continues_at.map(Position::to_wire), ..page.into() }))
}

/// Events of a shard, and the position at which the last one's atomic write continues.
type ShardPage = (Vec<(PersistenceId, StoredEvent)>, Option<Position>);

/// Like [`shard_events`], before encoding, for the events that `selects` accepts.
pub(super) fn shard_page(
    store: &MemoryStore,
    follow: &mut FollowShard,
    selects: impl Fn(&PersistenceId, &StoredEvent) -> bool,
    skipped: Skipped,
    state_to: Option<Position>,
) -> Result<Option<ShardPage>, DecodeError> {
    let mut events = store.scan_positions(Position(follow.after.0 + 1), MESSAGE_EVENTS_MAX, skipped)?;
    events.retain(|(_, stored)| state_to.is_none_or(|to| stored.position <= to));
    truncate_to_message(&mut events, |(_, stored)| stored);
    let Some(reached) = events.last().map(|(_, last)| last.position) else {
        // Any remaining positions belong to permanently deleted events.
        follow.after = follow.after.max(state_to.unwrap_or(newest_position(store)));
        return Ok(None);
    };
    let has_tag = |stored: &StoredEvent| follow.tag.as_ref().is_none_or(|tag| stored.event.tags.contains(tag));
    let is_in_slices =
        |name: &PersistenceId| follow.slices.is_none_or(|(min, max)| (min..=max).contains(&Slice::of(name).number()));
    events.retain(|(name, stored)| selects(name, stored) && has_tag(stored) && is_in_slices(name));
    let continues_at = events
        .last()
        .and_then(|(name, last)| write_continues_at(store, name, last, skipped, |next| selects(name, next) && has_tag(next)));
    follow.after = continues_at.map_or(reached, |next| Position(next.0 - 1));
    Ok(Some((events, continues_at)))
}

/// The last position that the shard has assigned.
pub(super) fn newest_position(store: &MemoryStore) -> Position {
    Position(store.shard().next_position.0 - 1)
}

/// The position of the next visible event in the same atomic write.
fn write_continues_at(
    store: &MemoryStore,
    persistence_id: &PersistenceId,
    last: &StoredEvent,
    skipped: Skipped,
    is_visible: impl Fn(&StoredEvent) -> bool,
) -> Option<Position> {
    let head = store.journal(persistence_id)?;
    let (write, repairs) = store.write_with_repairs(head.journal, last.event.sequence_number)?;
    let rest = write.events_from(SequenceNumber(last.event.sequence_number.0 + 1), head.deleted_to);
    // A decoding error is reported by the next message.
    rest.map_while(Result::ok)
        .find_map(|mut next| (skipped.overlay(&repairs, &mut next) && is_visible(&next)).then_some(next.position))
}

/// Returns the next journals created in a shard, up to `state_to` if set, or `None` if there is nothing new.
pub(super) fn shard_beginnings(
    store: &MemoryStore,
    follow: &mut FollowShard,
    state_to: Option<Position>,
) -> Option<v1::FollowShardResponse> {
    let mut beginnings = store.beginnings(Position(follow.after.0 + 1), MESSAGE_EVENTS_MAX);
    beginnings.retain(|beginning| state_to.is_none_or(|to| beginning.position <= to));
    let reached = beginnings.last().map_or(state_to.unwrap_or(newest_position(store)), |last| last.position);
    follow.after = follow.after.max(reached);
    let beginnings: Vec<_> = beginnings.into_iter().map(Into::into).collect();
    (!beginnings.is_empty()).then(|| v1::FollowShardResponse { beginnings, ..Default::default() })
}

/// Adds the subscriber's progress to a message.
pub(super) fn shard_message(
    page: v1::FollowShardResponse,
    follow: &FollowShard,
    state_to: Option<Position>,
) -> v1::FollowShardResponse {
    v1::FollowShardResponse { followed_to: follow.after.to_wire(), state_to: state_to.map(Position::to_wire), ..page }
}
