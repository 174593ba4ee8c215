//! R15: an installed checkpoint equals the state at its entry, verified by a full scan.
//!
//! Raft paper, section 7: a snapshot "replaces" the follower's state. There are two comparisons: each installed checkpoint
//! against its source keyspace, and the final state of all nodes once writes have stopped.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_node::internals::ShardDigest;
use cairn_storage::blocking::InlineBlocking;
use cairn_storage::store::Generation;
use cairn_storage::{Engine, MemoryDisk, MemoryEngine, ShardStore, StoreError, StoreSettings};

use crate::check::Finding;
use crate::check::invariants::{Installed, Rows, are_indexes_in_order};
use crate::machine::Machine;

/// Delay between attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// Compares each installed checkpoint with its source.
pub(super) async fn compare_installed(installed: &[Installed]) -> Result<(), Finding> {
    for Installed { node, table, applied, rows, taken } in installed {
        let unreadable = |error| ("R15", format!("{table} of node {node} cannot be read at entry {applied:?}: {error}"));
        if digest(rows).await.map_err(unreadable)? != digest(taken).await.map_err(unreadable)? {
            let what = "the installed checkpoint differs from its source";
            return Err(("R15", format!("{table} of node {node} at entry {applied:?}: {what}")));
        }
    }
    Ok(())
}

/// The state digest of these rows, computed by loading them into a scratch store. The shard id does not matter.
async fn digest(rows: &Rows) -> Result<u128, StoreError> {
    let shard = ShardId(0);
    let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let open = || ShardStore::open(engine.clone(), shard, Arc::new(InlineBlocking), None, StoreSettings::default());
    // Opening the store creates its keyspace.
    drop(open().await?);
    let table = engine.open(&Generation { shard, number: 1 }.keyspace_name())?;
    table.ingest(&mut rows.iter().map(|(key, value)| (key.clone(), Some(value.clone()))))?;
    open().await?.digest().await.map(|(_, hash)| hash)
}

/// Compares the state of all machines once they follow one leader and are idle at the same entry. Waits for that without a time
/// limit.
pub(super) async fn compare(machines: &[Machine], shards: u16) -> Result<(), Finding> {
    for shard in (0..shards).map(ShardId) {
        let digests = loop {
            match digests(machines, shard).await {
                Some(digests) if digests.windows(2).all(|pair| pair[0].1.applied == pair[1].1.applied) => break digests,
                _ => tokio::time::sleep(PAUSE).await,
            }
        };
        if let Some(pair) = digests.windows(2).find(|pair| pair[0].1.hash != pair[1].1.hash) {
            let (one, other, applied) = (pair[0].0, pair[1].0, pair[0].1.applied);
            return Err(("R15", format!("nodes {one} and {other} hold different states of {shard} at entry {applied:?}")));
        }
    }
    Ok(())
}

/// Each node's digest. `None` while any node is unavailable or lagging.
async fn digests(machines: &[Machine], shard: ShardId) -> Option<Vec<(u64, ShardDigest)>> {
    // Wait for lagging nodes before starting any scan.
    let rests_at = |machine: &Machine| {
        let status = machine.node()?.status().into_iter().find(|status| status.shard == shard)?;
        status.applied.filter(|_| are_indexes_in_order(&status)).zip(status.leader)
    };
    let first = rests_at(machines.first()?)?;
    if machines.iter().any(|machine| rests_at(machine).as_ref() != Some(&first)) {
        return None;
    }
    let mut digests = Vec::with_capacity(machines.len());
    for machine in machines {
        digests.push((machine.id(), machine.node()?.shard_digest(shard).await.ok()?));
    }
    Some(digests)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::Bytes;
    use cairn_machine::{Head, PersistenceId, SequenceNumber};
    use cairn_node::internals::EntryId;
    use cairn_storage::FjallSettings;
    use cairn_storage::keys::{head, meta};

    use super::*;
    use crate::check::invariants::InvariantChecker;

    /// Takes a checkpoint of one journal on node 1, and installs it on node 2 with the journal ending at `highest`.
    async fn install(highest: u64) -> Result<(), Finding> {
        let (checker, disk) = (InvariantChecker::default(), MemoryDisk::new());
        let row_of = |highest| {
            let head = Head { highest: SequenceNumber(highest), ..Head::default() };
            (head::key(&PersistenceId::new("a").expect("valid persistence id")), Some(head::encode(&head)))
        };
        let applied = Some(EntryId { term: 1, leader: 1, index: 9 });
        let meta: (Bytes, Option<Bytes>) = (meta::key(), Some(meta::encode(&meta::Meta { applied, ..Default::default() })));
        let open = |node, table| {
            let engine = checker.engine(node, Arc::new(disk.clone())).open(Path::new(""), FjallSettings::default());
            engine.and_then(|engine| engine.open(table)).expect("opens")
        };
        let origin = open(1, "shard-0-generation-1");
        origin.ingest(&mut [meta.clone(), row_of(7)].into_iter()).expect("is flushed");
        drop(origin.view());
        let filled = open(2, "shard-0-generation-2");
        filled.ingest(&mut [row_of(highest)].into_iter()).expect("is filled");
        filled.ingest(&mut [meta].into_iter()).expect("is installed");
        let installed = checker.take_installed();
        assert_eq!(installed.len(), 1);
        compare_installed(&installed).await
    }

    #[tokio::test]
    async fn checkpoint_that_differs_from_its_source_is_detected() {
        assert_eq!(install(7).await, Ok(()));
        assert_eq!(install(6).await.expect_err("an event is missing").0, "R15");
    }
}
