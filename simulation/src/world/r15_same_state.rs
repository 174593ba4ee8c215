//! R15: a checkpoint that is installed at an entry is the state there, by a full scan of what is stored.
//!
//! Raft, section 7: it "replaces" what a follower had. Two things are held to it: what each checkpoint filled a table with, against the
//! table that it was taken from; and what all nodes store in the end, when nobody writes any more, however they came there.

use std::sync::Arc;
use std::time::Duration;

use cairn_machine::ShardId;
use cairn_node::ShardDigest;
use cairn_storage::blocking::InlineBlocking;
use cairn_storage::store::Generation;
use cairn_storage::{Engine, MemoryDisk, MemoryEngine, ShardStore, StoreError, StoreSettings};

use crate::check::invariants::{Broken, Installed, Rows, are_indexes_in_order};
use crate::machine::Machine;

/// Between two tries.
const PAUSE: Duration = Duration::from_millis(200);

/// Compares what checkpoints filled tables with, and what was there where they were taken.
pub(super) async fn compare_installed(installed: &[Installed]) -> Result<(), Broken> {
    for Installed { node, table, applied, rows, taken } in installed {
        let unreadable = |error| ("R15", format!("{table} of node {node} cannot be read at entry {applied:?}: {error}"));
        if digest(rows).await.map_err(unreadable)? != digest(taken).await.map_err(unreadable)? {
            let what = "a checkpoint was installed that is not the state there";
            return Err(("R15", format!("{table} of node {node} at entry {applied:?}: {what}")));
        }
    }
    Ok(())
}

/// What rows come to, whatever shard they are of: tables of their own say.
async fn digest(rows: &Rows) -> Result<u128, StoreError> {
    let shard = ShardId(0);
    let engine = Arc::new(MemoryEngine::open(MemoryDisk::new()));
    let open = || ShardStore::open(engine.clone(), shard, Arc::new(InlineBlocking), None, StoreSettings::default());
    // The first to open them makes the table.
    drop(open().await?);
    let table = engine.open(&Generation { shard, number: 1 }.table_name())?;
    table.ingest(&mut rows.iter().map(|(key, value)| (key.clone(), Some(value.clone()))))?;
    open().await?.digest().await.map(|(_, hash)| hash)
}

/// Compares what all machines hold, as soon as they follow one leader, have come to the same entry and are at rest there; waits for that
/// without end.
pub(super) async fn compare(machines: &[Machine], shards: u16) -> Result<(), Broken> {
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

/// None while a node is not there to be asked.
async fn digests(machines: &[Machine], shard: ShardId) -> Option<Vec<(u64, ShardDigest)>> {
    // Whoever lags is waited for before anybody scans.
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
    use cairn_node::{EntryId, StorageSettings};
    use cairn_storage::keys::{head, meta};

    use super::*;
    use crate::check::invariants::Watch;

    /// Takes a checkpoint of one journal on node 1 and fills a table of node 2 with it, where the journal ends at this number.
    async fn install(highest: u64) -> Result<(), Broken> {
        let (watch, disk) = (Watch::default(), MemoryDisk::new());
        let row_of = |highest| {
            let head = Head { highest: SequenceNumber(highest), ..Head::default() };
            (head::key(&PersistenceId::new("a").expect("is one")), Some(head::encode(&head)))
        };
        let applied = Some(EntryId { term: 1, leader: 1, index: 9 });
        let meta: (Bytes, Option<Bytes>) = (meta::key(), Some(meta::encode(&meta::Meta { applied, ..Default::default() })));
        let open = |node, table| {
            let engine = watch.engine(node, Arc::new(disk.clone())).open(Path::new(""), &StorageSettings::default());
            engine.and_then(|engine| engine.open(table)).expect("opens")
        };
        let origin = open(1, "shard-0-generation-1");
        origin.ingest(&mut [meta.clone(), row_of(7)].into_iter()).expect("is flushed");
        drop(origin.view());
        let filled = open(2, "shard-0-generation-2");
        filled.ingest(&mut [row_of(highest)].into_iter()).expect("is filled");
        filled.ingest(&mut [meta].into_iter()).expect("is whole");
        let installed = watch.take_installed();
        assert_eq!(installed.len(), 1);
        compare_installed(&installed).await
    }

    #[tokio::test]
    async fn a_checkpoint_that_holds_something_else_than_its_origin_is_found() {
        assert_eq!(install(7).await, Ok(()));
        assert_eq!(install(6).await.expect_err("an event is missing").0, "R15");
    }
}
