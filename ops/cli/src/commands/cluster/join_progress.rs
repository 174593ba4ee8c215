//! Progress bar for a joining node that catches up during `cairn cluster add` or `replace`.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;

use super::status::{self, ShardView};
use crate::global_options::GlobalOptions;
use crate::progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `change` and shows its progress if standard error is a terminal.
pub async fn show_during<T>(what: &'static str, change: impl Future<Output = T>, options: &GlobalOptions) -> T {
    if !std::io::stderr().is_terminal() {
        return change.await;
    }
    let before = status::shards(options).await;
    let old = voters_of_all(&before);
    let bar = progress::bar(what, before.len() as u64);
    let polling = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let joining = JoinProgress::of(&status::shards(options).await, &old);
            bar.set_position(joining.shards);
            bar.set_message(format!("{} entries behind", joining.entries_behind));
        }
    };
    let outcome = tokio::select! {
        biased;
        outcome = change => outcome,
        () = polling => unreachable!("the polling loop never ends"),
    };
    bar.finish_and_clear();
    outcome
}

/// The nodes that vote in every shard, which excludes joining nodes.
fn voters_of_all(shards: &[ShardView]) -> BTreeSet<u64> {
    let votes_in_all = |id: &u64| shards.iter().all(|shard| shard.voters.contains(id));
    shards.first().into_iter().flat_map(|shard| &shard.voters).copied().filter(votes_in_all).collect()
}

/// Progress of the joining nodes.
#[derive(Debug, PartialEq, Eq)]
struct JoinProgress {
    /// Number of shards in which a joining node is a voter.
    shards: u64,
    /// Their total lag over all shards, in entries.
    entries_behind: u64,
}

impl JoinProgress {
    fn of(shards: &[ShardView], old: &BTreeSet<u64>) -> Self {
        let lags = shards.iter().flat_map(|shard| &shard.lags).filter(|lag| !old.contains(&lag.node_id));
        Self {
            shards: shards.iter().filter(|shard| shard.voters.iter().any(|id| !old.contains(id))).count() as u64,
            entries_behind: lags.map(|lag| lag.entries).sum(),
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
        shard.lags = lags.iter().map(|&(node_id, entries)| LagView { node_id, entries, reachable: true }).collect();
        shard
    }

    #[test]
    fn progress_counts_promoted_shards_and_lag_of_joining_nodes() {
        let before = [shard(&[1, 2, 3, 4], &[]), shard(&[1, 2, 3], &[])];
        let old = voters_of_all(&before);
        assert_eq!(old, BTreeSet::from([1, 2, 3]), "node 4 was already joining");
        let now = [shard(&[1, 2, 3, 4], &[(2, 7), (4, 5)]), shard(&[1, 2, 3], &[(4, 1_000), (3, 1)])];
        assert_eq!(JoinProgress::of(&now, &old), JoinProgress { shards: 1, entries_behind: 1_005 });
    }
}
