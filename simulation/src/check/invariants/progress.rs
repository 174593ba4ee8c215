//! The baseline for monotonicity checks: the node's previous status in this incarnation or, after a start, its durable state.

use cairn_machine::ShardId;
use cairn_node::internals::GroupStatus;

use super::durable::DurableShard;
use super::{Ballot, Observed, ballot_of};

/// Progress that a shard must not fall behind.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub ballot: Ballot,
    /// Whether that ballot is known to have won.
    pub is_elected: bool,
    pub committed: Option<u64>,
    pub purged: Option<u64>,
    /// The last log index.
    pub last: Option<u64>,
}

impl Progress {
    pub fn reported(status: &GroupStatus) -> Self {
        let GroupStatus { committed, purged, last, .. } = *status;
        Self { ballot: ballot_of(status), is_elected: status.vote.is_elected, committed, purged, last }
    }

    /// A ballot that was not durable was never sent, and may be lost. So may the fact that it won.
    fn on_disk(durable: &DurableShard) -> Self {
        let purged = durable.purged.map(|purged| purged.index);
        let (ballot, committed, last) = (durable.ballot(), durable.committed, durable.last());
        Self { ballot, is_elected: false, committed, purged, last }
    }
}

/// Records the durable state with which a node's new incarnation starts.
pub(super) fn begin_incarnation(observed: &mut Observed, node: u64) {
    let of_node = observed.durable.range((node, ShardId(0))..=(node, ShardId(u16::MAX)));
    observed.at_start.extend(of_node.map(|(key, durable)| (*key, Progress::on_disk(durable))));
}
