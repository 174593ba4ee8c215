//! The locations at which the cluster has had an archive.
//!
//! Each is an entry of the audit trail, which is replicated, never deleted, restored with the data and readable by release 0.3.0.
//! That release would take a record for a consumer group.
//!
//! Invariant: the caller chooses nothing of an entry but 16 bytes of digest, and a known digest adds none.

use cairn_api::v1::{self, Failure, LocationRequest, LocationResponse, Reason};
use cairn_machine::{AuditKey, PersistenceId, Timestamp};
use prost::Message;
use tokio::time::Instant;

use crate::audit::{Author, CLUSTER_KEY};
use crate::core::{Core, Shard};
use crate::error::rpc_error;
use crate::maintenance::upgrade::UPGRADE_ACTION;

/// The action of the entries. Persisted, like the form of their detail.
const ACTION: &str = "backup";
const PAGE_ENTRIES: usize = 1024;

pub(crate) async fn look_up(
    core: &Core,
    principal: String,
    request: LocationRequest,
    deadline: Instant,
) -> Result<LocationResponse, Failure> {
    let digest = request.digest[..].try_into().map_err(|_| Failure::new(Reason::Invalid, "digest: must have 16 bytes"))?;
    let detail = format!("has an archive at location {:032x}", u128::from_be_bytes(digest));
    let shard = core.shard_of(&PersistenceId::new(CLUSTER_KEY)?);
    core.barrier_of_member(shard, deadline).await?;
    let LocationResponse { mut known, unrecorded } = search(shard, &detail).await?;
    // Entries are accepted on a full disk, and a backup must not use up what is left.
    if !known && request.record && !core.disk.borrow().refuses_writes() {
        known = Author { principal, ..Author::default() }.record(core, ACTION, "", &detail).await;
    }
    Ok(LocationResponse { known, unrecorded })
}

async fn search(shard: &Shard, detail: &str) -> Result<LocationResponse, Failure> {
    let (mut has_run_0_3, mut has_locations) = (!shard.is_upgraded(), false);
    let mut before = AuditKey { time: Timestamp(i64::MAX), digest: u64::MAX };
    loop {
        let page = shard.store().audit_trail(before, PAGE_ENTRIES).await.map_err(|error| rpc_error::from_store_error(&error))?;
        let Some(last) = page.last() else {
            return Ok(LocationResponse { known: false, unrecorded: has_run_0_3 && !has_locations });
        };
        before = last.key();
        for stored in page {
            let entry =
                v1::AuditEntry::decode(stored.bytes).map_err(|_| Failure::new(Reason::Damaged, "an audit entry is malformed"))?;
            if entry.action == ACTION && entry.detail == detail {
                return Ok(LocationResponse { known: true, unrecorded: false });
            }
            has_run_0_3 |= entry.action == UPGRADE_ACTION;
            has_locations |= entry.action == ACTION;
        }
    }
}
