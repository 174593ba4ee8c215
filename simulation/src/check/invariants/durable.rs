//! Model of the durable contents of one shard's log on one node.

use std::collections::BTreeMap;

use cairn_node::internals::EntryId;
use cairn_storage::log::inspect::{Content, Frame};

use super::Ballot;

/// A shard's log as far as it was synced or survived a power failure.
#[derive(Clone, Debug, Default)]
pub(super) struct DurableShard {
    /// Live entries by index.
    pub entries: BTreeMap<u64, DurableEntry>,
    /// The last purged entry.
    pub purged: Option<EntryId>,
    /// The highest index known to be committed.
    pub committed: Option<u64>,
    /// The vote, and whether that candidate was elected.
    pub vote: Option<(Ballot, bool)>,
    /// The newest batch that holds a record of this shard.
    pub batch: u64,
}

/// An entry that is durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DurableEntry {
    pub id: EntryId,
    /// The newest segment that holds it.
    pub segment: u32,
    /// The first batch that held it.
    pub batch: u64,
}

impl DurableShard {
    /// Whether an index is in the log or was purged.
    pub fn has(&self, index: u64) -> bool {
        self.is_purged(index) || self.entries.contains_key(&index)
    }

    /// Whether this exact entry is in the log, or its index was purged.
    pub fn has_entry(&self, id: EntryId) -> bool {
        self.is_purged(id.index) || self.entries.get(&id.index).is_some_and(|entry| entry.id == id)
    }

    /// The entry at an index, if it is in the log.
    pub fn id_at(&self, index: u64) -> Option<EntryId> {
        match self.purged {
            Some(purged) if purged.index == index => Some(purged),
            _ => self.entries.get(&index).map(|entry| entry.id),
        }
    }

    /// The last index that is in the log or was purged.
    pub fn last(&self) -> Option<u64> {
        let purged = self.purged.map(|purged| purged.index);
        self.entries.last_key_value().map(|(index, _)| *index).max(purged)
    }

    pub fn ballot(&self) -> Ballot {
        self.vote.map(|(ballot, _)| ballot).unwrap_or_default()
    }

    fn is_purged(&self, index: u64) -> bool {
        self.purged.is_some_and(|purged| purged.index >= index)
    }

    /// Applies a record that has become durable and has been checked.
    pub fn take(&mut self, frame: &Frame, content: &Content, vote: Option<(Ballot, bool)>) {
        let Frame { segment, batch, .. } = *frame;
        self.batch = self.batch.max(batch);
        match content {
            Content::Entry { id, .. } => {
                self.entries.insert(id.index, DurableEntry { id: *id, segment, batch });
            }
            Content::Copied { id, .. } => {
                // An entry that was truncated or purged after it was selected for copying stays removed.
                if let Some(entry) = self.entries.get_mut(&id.index).filter(|entry| entry.id == *id) {
                    entry.segment = segment;
                }
            }
            Content::Truncated { last_kept } => {
                let _ = self.entries.split_off(&first_gone(*last_kept));
            }
            Content::Purged { up_to } => {
                self.entries = self.entries.split_off(&(up_to.index + 1));
                self.purged = self.purged.max(Some(*up_to));
            }
            Content::Vote { .. } => self.vote = vote,
            Content::Committed { id } => self.committed = self.committed.max(Some(id.index)),
        }
    }
}

/// The first index that a truncation removes.
pub(super) fn first_gone(last_kept: Option<EntryId>) -> u64 {
    last_kept.map_or(0, |kept| kept.index + 1)
}
