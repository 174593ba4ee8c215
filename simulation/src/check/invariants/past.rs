//! What a shard of a node must not fall behind: what the node said last in this life or, when a life begins, what its disk held then.

use cairn_machine::ShardId;
use cairn_node::GroupStatus;

use super::durable::DurableShard;
use super::{Ballot, Known, ballot_of};

/// What a shard had come to.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Past {
    pub ballot: Ballot,
    /// Whether that ballot is known to have won.
    pub is_elected: bool,
    pub committed: Option<u64>,
    pub purged: Option<u64>,
    /// Where the log ended.
    pub last: Option<u64>,
}

impl Past {
    pub fn said(status: &GroupStatus) -> Self {
        let GroupStatus { committed, purged, last, .. } = *status;
        Self { ballot: ballot_of(status), is_elected: status.vote.is_elected, committed, purged, last }
    }

    /// A ballot that was not durable has not left the node, and may be forgotten; so may that it won.
    fn on_disk(durable: &DurableShard) -> Self {
        let purged = durable.purged.map(|purged| purged.index);
        let (ballot, committed, last) = (durable.ballot(), durable.committed, durable.last());
        Self { ballot, is_elected: false, committed, purged, last }
    }
}

/// Another life of a node begins, with what its disk holds now.
pub(super) fn begin_life(known: &mut Known, node: u64) {
    let of_node = known.durable.range((node, ShardId(0))..=(node, ShardId(u16::MAX)));
    known.at_start.extend(of_node.map(|(key, durable)| (*key, Past::on_disk(durable))));
}
