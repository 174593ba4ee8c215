//! Calls the `Backup` service of every node directly. An agent stays with a node that works, so it rarely meets a deposed leader or
//! a lagging replica, and its own checks hide some wrong responses.

use std::time::Duration;

use cairn_client::v1::MarkResponse;
use cairn_machine::ShardId;
use futures::future::try_join_all;

use super::Backup;
use crate::check::Finding;
use crate::check::backup::{self as check, Cut};
use crate::gateway::Gateway;
use crate::history::now;
use crate::site::Site;

const DEADLINE: Duration = Duration::from_millis(800);
/// The longest pause of one node's probe, for each node of the cluster. The agent needs a share of the pauses too.
const PAUSE_PER_NODE_MAX: Duration = Duration::from_millis(700);

pub(super) async fn run(backup: &Backup) -> Result<(), Finding> {
    try_join_all((1..=backup.plan.nodes).map(|node| probe(backup, node))).await.map(drop)
}

async fn probe(backup: &Backup, node: u64) -> Result<(), Finding> {
    let Backup { plan, checker, .. } = backup;
    let mut rng = backup.rng.stream(&format!("probe-{node}"));
    let service = Site::Behind(Gateway::To(node)).connect(plan, &mut rng).with_deadline(DEADLINE).backup(0);
    while !backup.until.is_over() {
        for shard in (0..plan.shards).map(ShardId) {
            let after = checker.applied_to(shard).saturating_sub(rng.number(0, 20));
            for entry in service.entries(shard, after, 0, Duration::ZERO).await.iter().flat_map(|response| &response.entries) {
                check::is_committed(checker, shard, entry)?;
            }
        }
        let requested = Some(now());
        if let Ok(mark) = service.mark().await {
            let cut = Cut { name: format!("the restore point of node {node} at {:?}", now()), requested, states: states(&mark) };
            check::has_the_original_hashes(checker, &cut)?;
            backup.cuts.borrow_mut().push(cut);
            checker.mark("restore point probed");
        }
        tokio::time::sleep(rng.time(Duration::ZERO, PAUSE_PER_NODE_MAX * plan.nodes as u32)).await;
    }
    Ok(())
}

/// The index and state hash of each shard.
pub(super) fn states(mark: &MarkResponse) -> Vec<(u64, u128)> {
    let hash = |bytes: &[u8]| u128::from_be_bytes(bytes.try_into().expect("a state hash has 16 bytes"));
    mark.shards.iter().map(|point| (point.index, hash(&point.state_hash))).collect()
}
