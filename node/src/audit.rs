//! The audit trail: who changed what, when and why. Each shard stores the entries of its journals, and one those of the cluster.
//!
//! A change to one journal is one command with its entry. All other entries are commands of their own. Their actions must also work
//! without one, as when a shard has no quorum, so every entry is logged too.

use std::time::Duration;

use bytes::{Buf, Bytes};
use cairn_api::input::brief;
use cairn_api::v1::{self, Failure, Reason};
use cairn_machine::{Audit, AuditEntry, AuditKey, Command, PersistenceId, Timestamp};
use futures::future::try_join_all;
use prost::Message;
use tokio::time::Instant;

use crate::access::{Grants, HIDDEN_ID};
use crate::core::Core;
use crate::error::rpc_error;
use crate::network::proto::RecordResponse;

/// How long an action waits for its entry.
const STORE_WAIT_MAX: Duration = Duration::from_secs(2);
/// Longer names and details are shortened, so that every entry is within its limit.
const TEXT_BYTES_MAX: usize = 1024;
const PAGE_ENTRIES_MAX: usize = 200;
/// Selects the shard of the entries without a persistence id.
pub(crate) const CLUSTER_KEY: &str = "cluster";

/// Who acts, and why. The default is the cluster itself.
#[derive(Clone, Default)]
pub(crate) struct Author {
    pub principal: String,
    pub reason: String,
}

impl Author {
    /// An entry of the present time. `persistence_id` may be a prefix, or empty.
    pub(crate) fn entry(&self, core: &Core, action: &str, persistence_id: &str, detail: &str) -> v1::AuditEntry {
        v1::AuditEntry {
            time_micros: core.clock.now().0,
            principal: brief(&self.principal, TEXT_BYTES_MAX).into(),
            action: action.to_owned(),
            persistence_id: persistence_id.to_owned(),
            detail: brief(detail, TEXT_BYTES_MAX).into(),
            reason: self.reason.clone(),
            node_id: core.own.node_id.0,
        }
    }

    /// Stores an entry if that is possible, and returns whether it is known to be stored.
    pub(crate) async fn record(&self, core: &Core, action: &str, persistence_id: &str, detail: &str) -> bool {
        let entry = self.entry(core, action, persistence_id, detail);
        log(&entry);
        let key = PersistenceId::new(persistence_id).or_else(|_| PersistenceId::new(CLUSTER_KEY)).expect("the last is valid");
        let command = Command::Audit(Audit { key, entry: encode(&entry) });
        let stored = core.execute_with_retries::<RecordResponse>(command, Instant::now() + STORE_WAIT_MAX).await;
        stored.inspect_err(|failure| tracing::warn!(action, cause = failure.message, "the audit trail may lack an entry")).is_ok()
    }

    /// Records an action that has ended, unless its failure says that it had no effect.
    pub(crate) async fn record_outcome(&self, core: &Core, action: &str, id: &str, detail: &str, failure: Option<&Failure>) {
        match failure {
            None => self.record(core, action, id, detail).await,
            Some(failure) if failure.reason().is_not_applied() => false,
            Some(_) => self.record(core, action, id, &format!("{detail} (outcome unknown)")).await,
        };
    }
}

pub(crate) fn encode(entry: &v1::AuditEntry) -> AuditEntry {
    AuditEntry { time: Timestamp(entry.time_micros), bytes: entry.encode_to_vec().into() }
}

pub(crate) fn log(entry: &v1::AuditEntry) {
    let v1::AuditEntry { principal, action, persistence_id, detail, reason, .. } = entry;
    tracing::info!(principal, action, persistence_id, detail, reason, "audit entry");
}

/// A time in an entry's detail.
pub(crate) fn time_text(Timestamp(micros): Timestamp) -> String {
    jiff::Timestamp::from_microsecond(micros).map_or_else(|_| format!("{micros} µs"), |time| time.to_string())
}

/// A page of the trail, from this node's replicas. The caller has checked the role `admin`.
pub(crate) async fn list(
    core: &Core,
    request: v1::ListAuditRequest,
    grants: &Grants<'_>,
) -> Result<v1::ListAuditResponse, Failure> {
    let v1::ListAuditRequest { page_token: mut token, limit } = request;
    let before = match token.len() {
        0 => AuditKey { time: Timestamp(i64::MAX), digest: u64::MAX },
        16 => AuditKey { time: Timestamp(token.get_i64()), digest: token.get_u64() },
        _ => return Err(Failure::new(Reason::Invalid, "page_token: must be empty, or from the previous page")),
    };
    let limit = if limit == 0 { PAGE_ENTRIES_MAX } else { PAGE_ENTRIES_MAX.min(limit as usize) };
    let found = try_join_all(core.shards.iter().map(|shard| shard.store().audit_trail(before, limit + 1))).await;
    let mut found = found.map_err(|error| rpc_error::from_store_error(&error))?.concat();
    found.sort_by_cached_key(|entry| std::cmp::Reverse(entry.key()));
    let last = (found.len() > limit).then(|| found[limit - 1].key());
    let decode = |stored: AuditEntry| {
        let entry =
            v1::AuditEntry::decode(stored.bytes).map_err(|_| Failure::new(Reason::Damaged, "an audit entry is malformed"))?;
        let is_shown = entry.persistence_id.is_empty() || grants.may_see(&entry.persistence_id);
        // A reason may name the id.
        Ok(if is_shown { entry } else { v1::AuditEntry { persistence_id: HIDDEN_ID.to_owned(), reason: String::new(), ..entry } })
    };
    Ok(v1::ListAuditResponse {
        entries: found.into_iter().take(limit).map(decode).collect::<Result<_, Failure>>()?,
        next_page_token: last
            .map_or_else(Bytes::new, |last| [last.time.0.to_be_bytes(), last.digest.to_be_bytes()].concat().into()),
    })
}
