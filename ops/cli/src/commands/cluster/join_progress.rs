//! How far a new node is that `cairn cluster add` or `replace` waits for: it must first have what the others have.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;

use super::status::{self, ShardView};
use crate::global_options::Shared;
use crate::progress;

/// Between two looks.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Shows it on a terminal while `change` runs.
pub async fn shown_during<T>(what: &'static str, change: impl Future<Output = T>, shared: &Shared) -> T {
    if !std::io::stderr().is_terminal() {
        return change.await;
    }
    let before = status::shards(shared).await;
    let old = voters_of_all(&before);
    let bar = progress::bar(what, before.len() as u64);
    let looking = async {
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let arrived = Arrived::of(&status::shards(shared).await, &old);
            bar.set_position(arrived.shards);
            bar.set_message(format!("{} entries to go", arrived.entries_to_go));
        }
    };
    let outcome = tokio::select! {
        biased;
        outcome = change => outcome,
        () = looking => unreachable!("it looks for ever"),
    };
    bar.finish_and_clear();
    outcome
}

/// Who votes in every shard: not those who are on their way.
fn voters_of_all(shards: &[ShardView]) -> BTreeSet<u64> {
    let votes_in_all = |id: &u64| shards.iter().all(|shard| shard.voters.contains(id));
    shards.first().into_iter().flat_map(|shard| &shard.voters).copied().filter(votes_in_all).collect()
}

/// What is seen of the nodes that are on their way.
#[derive(Debug, PartialEq, Eq)]
struct Arrived {
    /// Shards in which one of them votes.
    shards: u64,
    /// Entries that they lack, over all shards.
    entries_to_go: u64,
}

impl Arrived {
    fn of(shards: &[ShardView], old: &BTreeSet<u64>) -> Self {
        let lags = shards.iter().flat_map(|shard| &shard.lags).filter(|lag| !old.contains(&lag.node_id));
        Self {
            shards: shards.iter().filter(|shard| shard.voters.iter().any(|id| !old.contains(id))).count() as u64,
            entries_to_go: lags.map(|lag| lag.entries).sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::status::LagView;
    use super::*;

    fn shard(voters: &[u64], lags: &[(u64, u64)]) -> ShardView {
        let mut shard = ShardView::default();
        shard.voters = voters.to_vec();
        shard.lags = lags.iter().map(|&(node_id, entries)| LagView { node_id, entries }).collect();
        shard
    }

    #[test]
    fn a_new_node_has_arrived_where_it_votes_and_lacks_what_it_lags() {
        let before = [shard(&[1, 2, 3, 4], &[]), shard(&[1, 2, 3], &[])];
        let old = voters_of_all(&before);
        assert_eq!(old, BTreeSet::from([1, 2, 3]), "node 4 was on its way already");
        let now = [shard(&[1, 2, 3, 4], &[(2, 7), (4, 5)]), shard(&[1, 2, 3], &[(4, 1_000), (3, 1)])];
        assert_eq!(Arrived::of(&now, &old), Arrived { shards: 1, entries_to_go: 1_005 });
    }
}
