//! Rollback check: detects a follower that has lost entries which it acknowledged.
//!
//! A node restored from an older copy of its files breaks the guarantee that every quorum relies on, and cannot detect that
//! itself: all checksums are valid. So every append names the last entry that the receiver acknowledged to this leader. A
//! receiver that lacks it stops with an error before it votes or responds again.
//!
//! Invariants
//! - Only entries acknowledged as durable under the same vote are checked. Another leader may have legitimately truncated entries
//!   that were acknowledged to this one.
//! - The leader keeps this state in memory only. A rollback is missed if that leader's process has ended too.

use std::collections::BTreeMap;
use std::sync::Mutex;

use cairn_storage::log::ShardLog;
use cairn_storage::{EntryId, ShardStore};

use crate::entry::{is_superseded, vote_of};
use crate::identity::Party;
use crate::store::log_store::entry_id;
use crate::type_config::{RaftLogId, Vote};

/// The last entry that each follower of a shard has acknowledged, and under which vote.
#[derive(Default)]
pub(crate) struct Acknowledged {
    followers: Mutex<BTreeMap<Party, (Vote, RaftLogId)>>,
}

impl Acknowledged {
    /// Records that `follower` has durably stored everything up to `last`.
    pub fn note(&self, follower: Party, vote: Vote, last: RaftLogId) {
        let mut followers = self.followers.lock().expect("lock is not poisoned");
        match followers.get_mut(&follower) {
            Some((known, until)) if *known == vote => *until = (*until).max(last),
            // A late response from the stream of an earlier term.
            Some((known, _)) if *known > vote => {}
            Some(other) => *other = (vote, last),
            None => {
                followers.insert(follower, (vote, last));
            }
        }
    }

    /// The last entry that `follower` acknowledged under `vote`.
    pub fn to(&self, follower: Party, vote: &Vote) -> Option<RaftLogId> {
        let followers = self.followers.lock().expect("lock is not poisoned");
        followers.get(&follower).filter(|(known, _)| known == vote).map(|(_, last)| *last)
    }
}

/// Describes the loss if this node lacks an entry that it acknowledged to the leader of `vote`. Returns `None` if nothing is
/// missing, or if the node has a later vote.
pub(crate) fn missing(log: &ShardLog, store: &ShardStore, vote: &Vote, acknowledged: &RaftLogId) -> Option<String> {
    let voted = vote_of(&log.state());
    if is_superseded(vote, voted) {
        return None;
    }
    let acknowledged = entry_id(acknowledged);
    if voted.is_some_and(|voted| voted == *vote) && holds(log, store, acknowledged) {
        return None;
    }
    // If the vote changed meanwhile, a new leader may have truncated the entry.
    let state = log.state();
    (vote_of(&state) == voted).then(|| {
        format!(
            "this node has acknowledged entry {acknowledged} to the leader of {vote}, but its log ends at {} and its \
             vote is {}: the data directory is an older copy. Wipe it and replace the node under a new id. If you are \
             restoring all nodes from backup, keep it instead: that leader must not be running yet",
            state.last.or(state.purged).map_or_else(|| "the beginning".to_owned(), |last| last.to_string()),
            voted.map_or_else(|| "none".to_owned(), |voted| voted.to_string()),
        )
    })
}

/// Whether the node holds an entry. An installed checkpoint covers its entries before the log has recorded it.
fn holds(log: &ShardLog, store: &ShardStore, id: EntryId) -> bool {
    let is_covered = |until: Option<EntryId>| until.is_some_and(|until| id.index <= until.index);
    log.entry_id(id.index) == Some(id) || is_covered(log.state().purged) || is_covered(store.applied())
}

#[cfg(test)]
mod tests {
    use cairn_machine::NodeId;
    use uuid::Uuid;

    use super::*;
    use crate::type_config::log_id;

    #[test]
    fn acknowledgements_are_tracked_per_vote_and_instance() {
        let acknowledged = Acknowledged::default();
        let follower = Party { node_id: NodeId(2), instance_id: Uuid::from_u128(2) };
        let (first, second) = (Vote::new_committed(1, 1), Vote::new_committed(3, 1));
        acknowledged.note(follower, first, log_id(1, 1, 9));
        acknowledged.note(follower, first, log_id(1, 1, 7));
        assert_eq!(acknowledged.to(follower, &first), Some(log_id(1, 1, 9)), "responses may arrive late");
        assert_eq!(acknowledged.to(follower, &second), None);
        acknowledged.note(follower, second, log_id(3, 1, 8));
        acknowledged.note(follower, first, log_id(1, 1, 10));
        assert_eq!(acknowledged.to(follower, &second), Some(log_id(3, 1, 8)), "a late response of an earlier term is ignored");
        let wiped = Party { instance_id: Uuid::from_u128(3), ..follower };
        assert_eq!(acknowledged.to(wiped, &second), None, "a new instance has acknowledged nothing");
    }
}
