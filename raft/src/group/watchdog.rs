//! Watchdog: detects a deadlocked Raft core. openraft reports a core that has stopped, but not one that is blocked forever.
//!
//! The watchdog pings the core, which responds between two pieces of work, and allows it a minute. A core that waits for a
//! stalled disk is not dead: a restart would wait for the same disk, and the shard continues on other nodes. So the node exits
//! only if the core is unresponsive while the log and the state store work.

use std::pin::pin;
use std::time::Duration;

use cairn_storage::ShardStore;
use cairn_storage::log::ShardLog;
use cairn_storage::read_progress::ReadTracker;

use super::{RaftGroup, read_core_state};
use crate::runtime;

/// Interval between pings.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// A core that has not responded for this long is logged.
const WARN_AFTER: Duration = Duration::from_secs(10);
/// A core that has not responded for this long while the disk works is dead.
const DEAD_AFTER: Duration = Duration::from_secs(60);
/// Extra time for the core to respond once the disk has been found to work.
const GRACE: Duration = Duration::from_secs(10);

/// Completes with the reason when the core is deadlocked. Never completes if the core stops in another way.
pub(super) async fn stopped(raft: RaftGroup, log: ShardLog, log_reads: ReadTracker, store: ShardStore) -> String {
    loop {
        runtime::sleep(PING_INTERVAL).await;
        // One ping at a time, because unanswered ones would pile up.
        let mut response = pin!(read_core_state(&raft, |_| ()));
        let mut deadlock = pin!(deadlock(&log, &log_reads, &store));
        tokio::select! {
            biased;
            response = &mut response => if response.is_err() { std::future::pending().await },
            () = &mut deadlock => return format!("the Raft core has not responded for {DEAD_AFTER:?} although the disk works"),
        }
    }
}

/// Completes when a core that has not responded in the meantime must be dead.
async fn deadlock(log: &ShardLog, log_reads: &ReadTracker, store: &ShardStore) {
    runtime::sleep(WARN_AFTER).await;
    tracing::warn!(shard = %store.shard(), "the Raft core has not responded for {WARN_AFTER:?}: blocked on disk I/O or deadlocked");
    runtime::sleep(DEAD_AFTER - WARN_AFTER).await;
    // An empty flush does no I/O, so it would not reveal a stalled read.
    while log_reads.progress().is_in_progress {
        runtime::sleep(PING_INTERVAL).await;
    }
    store.apply_ended().await;
    let works = log.synced().await.is_ok() && store.flush().await.is_ok();
    if !works {
        // The log and the state store report their own failures.
        std::future::pending::<()>().await;
    }
    runtime::sleep(GRACE).await;
}
