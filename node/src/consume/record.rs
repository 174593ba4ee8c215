//! A group's name, settings and stored record.

use bytes::{Buf, Bytes};
use cairn_api::v1::{Failure, GroupSettings, Reason};
use cairn_machine::limits::{PERSISTENCE_ID_BYTES_MAX, TAG_BYTES_MAX};
use cairn_machine::{Command, PersistenceId, Position, PutRecord, Slice, check_size};
use prost::Message;
use tokio::time::Instant;

use crate::core::Core;
use crate::network::proto::{RecordResponse, StoredGroup};
use crate::write::forwarding::Routing;

const VERSION: u8 = 1;
const NAME_BYTES_MAX: usize = 128;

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

pub(super) fn encode(group: &StoredGroup) -> Bytes {
    let mut bytes = vec![VERSION];
    group.encode(&mut bytes).expect("a vector grows");
    bytes.into()
}

pub(super) fn decode(name: &PersistenceId, mut bytes: Bytes) -> Result<StoredGroup, Failure> {
    if bytes.try_get_u8() != Ok(VERSION) {
        return Err(Failure::new(Reason::Unavailable, format!("a newer version has written group {name}; upgrade this node")));
    }
    StoredGroup::decode(bytes).map_err(|_| Failure::new(Reason::Damaged, format!("the record of group {name} is malformed")))
}

/// The record on this replica.
pub(super) fn local(core: &Core, name: &PersistenceId) -> Option<Bytes> {
    core.shard_of(name).store().record(name)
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
    routing: Routing,
    deadline: Instant,
) -> Result<(), Failure> {
    let command = Command::PutRecord(PutRecord::new(name.clone(), old, new));
    core.execute::<RecordResponse>(command, routing, deadline).await.map(drop)
}

impl StoredGroup {
    /// Moves the progress back to the last position of each shard that a restored cluster shares with its ancestor. Later
    /// positions and sequence numbers name other events now.
    pub(super) fn rewind_to(&mut self, forks: &[Position]) {
        for positions in [&mut self.finished, &mut self.read] {
            positions.iter_mut().zip(forks).for_each(|(position, fork)| *position = (*position).min(fork.0));
        }
        for hold in &mut self.holds {
            let Ok(id) = PersistenceId::new(&hold.persistence_id) else { continue };
            let fork = forks[usize::from(Slice::of(&id).shard(forks.len() as u16).0)];
            if hold.position > fork.0 {
                (hold.sequence_number, hold.position, hold.error) = (1, fork.0 + 1, None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::proto::StoredHold;

    fn hold(position: u64) -> StoredHold {
        let (persistence_id, error) = ("a".to_owned(), Some("no".to_owned()));
        StoredHold { persistence_id, sequence_number: 7, position, error, last_sequence_number: 8 }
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
    fn progress_beyond_a_fork_is_rewound() {
        let mut group = StoredGroup { holds: vec![hold(9), hold(11)], ..group() };
        group.rewind_to(&[Position(10)]);
        assert_eq!((group.finished, group.read), (vec![10], vec![10]));
        assert_eq!(group.holds, [hold(9), StoredHold { sequence_number: 1, error: None, ..hold(11) }]);
    }
}
