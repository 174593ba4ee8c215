//! Read source for events and snapshots: the shard leaders, or one specific node.

use cairn_api::Freshness;
use cairn_client::{Cairn, Error, Journal, Journals, Replay, SubscribeRequest};
use cairn_machine::{PersistenceId, SLICES, SequenceNumber, ShardId};

/// Where reads are sent.
#[derive(Clone, Debug)]
pub struct Source {
    cairn: Cairn,
    /// If set, all reads go to this address.
    node: Option<String>,
    freshness: Freshness,
}

/// A range of events in a journal.
#[derive(Clone, Copy, Debug)]
pub struct Range {
    /// First sequence number, inclusive.
    pub from: SequenceNumber,
    /// Last sequence number, inclusive.
    pub to: SequenceNumber,
    /// Whether to include logically deleted events.
    pub include_deleted: bool,
    /// Whether to include skipped events.
    pub include_skipped: bool,
}

impl Range {
    /// All events that are not deleted.
    pub const ALL: Self =
        Self { from: SequenceNumber(1), to: SequenceNumber::MAX, include_deleted: false, include_skipped: false };
}

impl Source {
    /// Linearizable reads from the shard leaders.
    pub fn cluster(cairn: Cairn) -> Self {
        Self { cairn, node: None, freshness: Freshness::Strong }
    }

    /// Reads from the node at `address`.
    pub fn node(cairn: Cairn, address: String, freshness: Freshness) -> Self {
        Self { cairn, node: Some(address), freshness }
    }

    /// Lists the journals whose persistence id starts with `prefix`, in bytewise order.
    pub fn journals(&self, prefix: &str) -> Journals {
        let journals = self.cairn.journals(prefix).with_freshness(self.freshness);
        match &self.node {
            Some(address) => journals.read_at(address.as_str()),
            None => journals,
        }
    }

    /// A journal handle that reads from this source.
    pub fn journal(&self, persistence_id: &PersistenceId) -> Journal {
        let journal = self.cairn.journal_of(persistence_id.clone()).with_freshness(self.freshness);
        match &self.node {
            Some(address) => journal.read_at(address.as_str()),
            None => journal,
        }
    }

    /// Replays a journal in order.
    pub fn replay(&self, persistence_id: &PersistenceId, range: Range) -> Replay {
        let replay = self.journal(persistence_id).replay(range.from.0..=range.to.0);
        let replay = if range.include_skipped { replay.include_skipped() } else { replay };
        if range.include_deleted { replay.include_deleted().start() } else { replay.start() }
    }

    /// Whether the node that answers is too old to return skipped events.
    pub async fn omits_skipped(&self) -> bool {
        let cluster = self.cairn.cluster();
        let status = match &self.node {
            Some(address) => cluster.at(address.as_str()).status().await,
            None => cluster.status().await,
        };
        status.is_ok_and(|status| status.state_machine_version < 3)
    }

    /// The number of shards.
    ///
    /// # Errors
    /// If no node responds.
    pub async fn shards(&self) -> Result<u16, Error> {
        self.cairn.shards().await
    }

    /// Prepares a subscription to one of `count` shards.
    pub fn subscribe(&self, shard: ShardId, count: u16) -> SubscribeRequest {
        let (mut request, slices) = (self.cairn.subscribe(), SLICES / count);
        if count > 1 {
            request = request.slices(shard.0 * slices, (shard.0 + 1) * slices - 1);
        }
        match &self.node {
            Some(address) => request.at(address.as_str()),
            None => request,
        }
    }
}
