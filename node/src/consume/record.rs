//! A group's name, settings and stored record.

use bytes::{Buf, Bytes};
use cairn_api::v1::{Failure, GroupSettings, PauseReason, Reason};
use cairn_machine::limits::{PERSISTENCE_ID_BYTES_MAX, TAG_BYTES_MAX};
use cairn_machine::{Command, PersistenceId, Position, PutRecord, Slice, Timestamp, check_size};
use prost::Message;
use tokio::time::Instant;

use crate::core::{Core, Shard};
use crate::network::proto::{RecordResponse, StoredGroup, StoredHold};
use crate::write::forwarding::Routing;

const VERSION: u8 = 1;
const NAME_BYTES_MAX: usize = 128;
/// The size limits of the holds in a record, for parking an id and for any other hold. The rest is left for the other fields.
pub(super) const PARKED_BYTES_MAX: usize = 24 * 1024;
pub(super) const HOLDS_BYTES_MAX: usize = 26 * 1024;
/// The epochs that one coordinator may use.
pub(super) const EPOCHS_PER_COORDINATOR: u64 = 1 << 16;
/// The requests that a group remembers.
const CHANGES_MAX: usize = 16;
/// The first byte of a record's settings.
const SETTINGS_KEY: u8 = 0x0a;

/// Parses a group's name. It has the type of a persistence id because it selects a shard and a grant in the same way.
pub(super) fn name(text: &str) -> Result<PersistenceId, Failure> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:/|".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&text.len()) || !text.bytes().all(is_allowed) {
        return Err(Failure::new(Reason::Invalid, "group: a name has 1 to 128 ASCII letters, digits or characters of ._-:/|"));
    }
    Ok(PersistenceId::new(text)?)
}

/// Checks the settings, and fills in the defaults.
pub(super) fn settings(given: GroupSettings) -> Result<GroupSettings, Failure> {
    check_size("tag bytes", given.tag.len(), TAG_BYTES_MAX)?;
    check_size("persistence_id_prefix bytes", given.persistence_id_prefix.len(), PERSISTENCE_ID_BYTES_MAX)?;
    Ok(GroupSettings {
        ack_timeout_millis: or_default("ack_timeout_millis", given.ack_timeout_millis, 30_000, 100..=86_400_000)?,
        attempts_max: or_default("attempts_max", given.attempts_max, 5, 1..=1_000)?,
        parked_max: or_default("parked_max", given.parked_max, 100, 1..=1_000)?,
        ..given
    })
}

/// A number of a request, in which 0 means the default.
pub(super) fn or_default<N: Copy + Default + PartialOrd + std::fmt::Display>(
    field: &str,
    given: N,
    default: N,
    allowed: std::ops::RangeInclusive<N>,
) -> Result<N, Failure> {
    let value = if given == N::default() { default } else { given };
    let outside = || Failure::new(Reason::Invalid, format!("{field}: must be from {} to {}", allowed.start(), allowed.end()));
    Some(value).filter(|value| allowed.contains(value)).ok_or_else(outside)
}

pub(super) fn not_found(name: &PersistenceId) -> Failure {
    Failure::new(Reason::NotFound, format!("there is no consumer group {name}; create it with `cairn consumer create`"))
}

/// The most that a hold takes in a record.
pub(super) fn hold_bytes(id: &str, error: Option<&str>) -> usize {
    id.len() + error.map_or(0, str::len) + 42
}

/// The holds come last, apart from their counts, so that the fields that change with every save are together.
pub(super) fn encode(group: &StoredGroup) -> Bytes {
    let mut waiting = Vec::from_iter(group.holds.iter().map(|hold| hold.waiting));
    while waiting.pop_if(|events| *events == 0).is_some() {}
    let holds = group.holds.iter().map(|hold| StoredHold { waiting: 0, ..hold.clone() }).collect();
    let parts = [StoredGroup { holds: Vec::new(), waiting, ..group.clone() }, StoredGroup { holds, ..StoredGroup::default() }];
    [vec![VERSION], parts[0].encode_to_vec(), parts[1].encode_to_vec()].concat().into()
}

pub(super) fn decode(name: &PersistenceId, mut bytes: Bytes) -> Result<StoredGroup, Failure> {
    if bytes.try_get_u8() != Ok(VERSION) {
        return Err(Failure::new(Reason::Unavailable, format!("a newer version has written group {name}; upgrade this node")));
    }
    let malformed = |_| Failure::new(Reason::Damaged, format!("the record of group {name} is malformed"));
    let mut group = StoredGroup::decode(bytes).map_err(malformed)?;
    group.holds.iter_mut().zip(std::mem::take(&mut group.waiting)).for_each(|(hold, waiting)| hold.waiting = waiting);
    Ok(group)
}

/// Whether a record only keeps the epoch of a deleted group.
pub(crate) fn is_deleted(stored: &[u8]) -> bool {
    matches!(stored, [VERSION, first, ..] if *first != SETTINGS_KEY)
}

/// The record on this replica, unless the group is deleted.
pub(super) fn local(core: &Core, name: &PersistenceId) -> Option<Bytes> {
    core.shard_of(name).store().record(name).filter(|stored| !is_deleted(stored))
}

/// The names of one shard's groups on this replica.
pub(super) fn names<'a>(core: &'a Core, shard: &Shard) -> impl Iterator<Item = PersistenceId> + use<'a> {
    shard.store().record_keys().into_iter().filter(|name| local(core, name).is_some())
}

/// Every group on this node's replicas.
pub(crate) fn all(core: &Core) -> Result<Vec<(PersistenceId, StoredGroup)>, Failure> {
    let names = core.shards.iter().flat_map(|shard| shard.store().record_keys());
    let stored = names.filter_map(|name| Some((local(core, &name)?, name)));
    stored.map(|(stored, name)| Ok((name.clone(), decode(&name, stored)?))).collect()
}

/// The record as of the call.
pub(super) async fn current(core: &Core, name: &PersistenceId, deadline: Instant) -> Result<Option<Bytes>, Failure> {
    core.barrier_of_member(core.shard_of(name), deadline).await?;
    Ok(local(core, name))
}

/// Replaces or deletes the record if it is still `old`. Fails with `CONFLICT` otherwise. It is safe to repeat.
pub(super) async fn replace(
    core: &Core,
    name: &PersistenceId,
    old: Option<&Bytes>,
    new: Option<Bytes>,
    deadline: Instant,
) -> Result<(), Failure> {
    let command = Command::PutRecord(PutRecord::new(name.clone(), old, new));
    core.execute::<RecordResponse>(command, Routing::Forward, deadline).await.map(drop)
}

impl StoredGroup {
    /// Moves on to epochs above all that were used, which also ends the present coordinator. They start no lower than the time in
    /// microseconds, so they rise across a restore, which brings an old record back.
    pub(super) fn raise_epoch(&mut self, now: Timestamp) {
        let unused = match self.epoch {
            0 => (u64::from(self.generation) + 1) << 32,
            epoch => epoch + EPOCHS_PER_COORDINATOR,
        };
        self.epoch = unused.max(now.0.try_into().unwrap_or(0));
        self.generation = ((self.epoch + EPOCHS_PER_COORDINATOR) >> 32) as u32;
    }

    /// Remembers the request that is about to change the group. False if an earlier attempt of it has done so.
    pub(super) fn begin_change(&mut self, change_id: u64) -> bool {
        let is_new = !self.changes.contains(&change_id);
        self.changes.extend(Some(change_id).filter(|id| *id != 0 && is_new));
        self.changes.drain(..self.changes.len().saturating_sub(CHANGES_MAX));
        is_new
    }

    /// What outlasts a seek, and the group's deletion.
    pub(super) fn history(&self) -> Self {
        Self { generation: self.generation, epoch: self.epoch, changes: self.changes.clone(), ..Self::default() }
    }

    /// Why the group is paused, even if no coordinator has seen it since a restore.
    pub(super) fn paused_in(&self, core: &Core) -> PauseReason {
        if self.cluster_id == core.identity.cluster_id.as_bytes()[..] { self.paused() } else { PauseReason::Restore }
    }

    /// Moves the progress back to the last position of each shard that a restored cluster shares with its ancestor. Later
    /// positions and sequence numbers name other events now.
    pub(super) fn rewind_to(&mut self, forks: &[Position]) {
        for positions in [&mut self.finished, &mut self.read] {
            positions.iter_mut().zip(forks).for_each(|(position, fork)| *position = (*position).min(fork.0));
        }
        if self.counted.iter().zip(forks).any(|(counted, fork)| *counted > fork.0) {
            (self.counted, self.counted_events) = Default::default();
            self.holds.iter_mut().for_each(|hold| hold.waiting = 0);
        }
        for hold in &mut self.holds {
            let Ok(id) = PersistenceId::new(&hold.persistence_id) else { continue };
            let fork = forks[usize::from(Slice::of(&id).shard(forks.len() as u16).0)];
            if hold.position > fork.0 {
                *hold = StoredHold {
                    persistence_id: id.to_string(),
                    sequence_number: 1,
                    position: fork.0 + 1,
                    ..StoredHold::default()
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(position: u64) -> StoredHold {
        let (persistence_id, error) = ("a".to_owned(), Some("no".to_owned()));
        StoredHold { persistence_id, sequence_number: 7, position, error, last_sequence_number: 8, ..StoredHold::default() }
    }

    fn group() -> StoredGroup {
        let given = GroupSettings { tag: "t".to_owned(), persistence_id_prefix: "p".to_owned(), ..GroupSettings::default() };
        StoredGroup {
            settings: Some(settings(given).expect("is valid")),
            cluster_id: Bytes::from_static(b"id"),
            generation: 2,
            coordinator: 3,
            finished: vec![20],
            read: vec![30],
            deleted_events: 4,
            holds: vec![hold(9)],
            ..StoredGroup::default()
        }
    }

    #[test]
    fn version_1_is_stable() {
        let stored = b"\x01\x0a\x0e\x0a\x01t\x12\x01p\x18\xb0\xea\x01\x20\x05\x28\x64\x12\x02id\x18\x02\x20\x03\x2a\x01\x14\
                       \x32\x01\x1e\x38\x04\x42\x0d\x0a\x01a\x10\x07\x18\x09\x22\x02no\x28\x08";
        assert_eq!(encode(&group()), stored[..]);
        let name = name("billing").expect("is valid");
        assert_eq!(decode(&name, Bytes::from_static(stored)), Ok(group()));
        assert!(decode(&name, Bytes::from_static(b"\x02")).expect_err("is newer").message.contains("upgrade"));
    }

    #[test]
    fn fields_of_release_0_4_are_stable_and_come_before_the_holds() {
        let holds = vec![StoredHold { waiting: 6, ..hold(9) }];
        let paused = PauseReason::Restore.into();
        let group =
            StoredGroup { holds, epoch: 5, paused, counted: vec![40], counted_events: vec![3], changes: vec![1], ..group() };
        let stored = encode(&group);
        assert!(stored.ends_with(
            b"\x38\x04\x48\x05\x50\x02\x5a\x01\x28\x62\x01\x03\x6a\x01\x06\x72\x08\x01\0\0\0\0\0\0\0\x42\x0d\x0a\x01a\x10\x07\x18\x09\x22\x02no\x28\x08"
        ));
        assert!(!is_deleted(&stored) && is_deleted(&encode(&StoredGroup { epoch: 5, ..StoredGroup::default() })));
        assert_eq!(decode(&name("billing").expect("is valid"), stored), Ok(group));
    }

    #[test]
    fn epoch_rises_whatever_the_clock_says_and_through_a_rollback() {
        let (mut group, mut used_to) = (group(), (3 << 32) - 1);
        for (now, is_rolled_back) in [(0, false), (1 << 50, false), (0, false), ((5 << 50) - 1, true), (0, false)] {
            group.raise_epoch(Timestamp(now));
            assert!(group.epoch > used_to && group.epoch >= now as u64);
            used_to = group.epoch + EPOCHS_PER_COORDINATOR - 1;
            if is_rolled_back {
                (group.epoch, group.generation) = (0, group.generation + 1);
                assert!(u64::from(group.generation) << 32 > used_to);
                used_to = (u64::from(group.generation) << 32) + u64::from(u32::MAX);
            }
        }
    }

    #[test]
    fn progress_beyond_a_fork_is_rewound() {
        let mut group = StoredGroup { holds: vec![hold(9), hold(11)], ..group() };
        group.rewind_to(&[Position(10)]);
        assert_eq!((group.finished, group.read), (vec![10], vec![10]));
        assert_eq!(group.holds, [hold(9), StoredHold { sequence_number: 1, error: None, last_sequence_number: 0, ..hold(11) }]);
    }
}
