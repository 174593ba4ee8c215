//! The events that consumer groups still wait for, according to their stored progress. That is never ahead of their members.

use cairn_api::v1::Failure;
use cairn_machine::{PersistenceId, Position, ShardId, StoredEvent};

use super::record;
use crate::core::Core;
use crate::network::proto::StoredGroup;

/// The records of all groups.
#[derive(Default)]
pub(crate) struct Unacknowledged(Vec<StoredGroup>);

/// For each group that reads a journal, its tag, and the position from which it waits.
pub(crate) struct Awaited<'a>(Vec<(&'a str, Position)>);

impl Unacknowledged {
    /// Reads this node's replicas.
    pub(crate) fn read(core: &Core) -> Result<Self, Failure> {
        let mut groups = Vec::new();
        for (_, mut group) in record::all(core)? {
            // After a restore, the positions may name other events until a coordinator has rewound them.
            if group.cluster_id != core.identity.cluster_id.as_bytes()[..] {
                (group.finished, group.holds) = Default::default();
            }
            groups.push(group);
        }
        Ok(Self(groups))
    }

    pub(crate) fn of_journal(&self, id: &PersistenceId, shard: ShardId) -> Awaited<'_> {
        let awaited = self.0.iter().filter_map(|group| {
            let settings = group.settings.as_ref().filter(|settings| id.as_str().starts_with(&settings.persistence_id_prefix))?;
            let finished = group.finished.get(usize::from(shard.0)).copied().unwrap_or(0);
            let hold = group.holds.iter().find(|hold| hold.persistence_id == id.as_str());
            Some((settings.tag.as_str(), Position(hold.map_or(finished + 1, |hold| hold.position))))
        });
        Awaited(awaited.collect())
    }
}

impl Awaited<'_> {
    pub(crate) fn contains(&self, stored: &StoredEvent) -> bool {
        let has = |tag: &str| tag.is_empty() || stored.event.tags.iter().any(|other| other == tag);
        self.0.iter().any(|(tag, from)| stored.position >= *from && has(tag))
    }
}
