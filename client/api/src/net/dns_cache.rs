//! DNS cache: falls back to the last result when the resolver is slow or down.
//!
//! A connection attempt times out after 1-2 s, but a resolver whose first server is down takes 5 s to respond. Without a cache
//! every attempt would fail although no address has changed. Lookups therefore run in a task that outlives the attempt, and the
//! next attempt uses the result.
//!
//! Invariant: every attempt starts a new lookup, and uses the cached result only if that lookup is slow or fails. A stale address
//! is harmless: the node there identifies itself, and the caller disconnects.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How long to wait for a lookup before falling back to the cached result.
const LOOKUP_WAIT_MAX: Duration = Duration::from_millis(250);

/// The last lookup result for each name. Clones share the cache.
#[derive(Clone, Default)]
pub(crate) struct DnsCache(Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>);

impl DnsCache {
    /// Resolves the host `name` with `lookup`, falling back to the cache.
    pub(crate) async fn resolve(
        &self,
        name: String,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let cached = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(&name).cloned();
        let cache = self.clone();
        let task = tokio::spawn(async move {
            let addresses = lookup.await?;
            cache.0.lock().unwrap_or_else(PoisonError::into_inner).insert(name, addresses.clone());
            Ok(addresses)
        });
        let fresh = async { task.await? };
        let Some(cached) = cached else { return fresh.await };
        Ok(tokio::time::timeout(LOOKUP_WAIT_MAX, fresh).await.ok().and_then(Result::ok).unwrap_or(cached))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Resolves with a 1 s timeout and returns the port. The resolver takes `seconds`, then returns `port` or fails.
    async fn resolved_port(cache: &DnsCache, seconds: u64, port: Option<u16>) -> Option<u16> {
        let lookup = async move {
            sleep(Duration::from_secs(seconds)).await;
            Ok(vec![SocketAddr::from(([127, 0, 0, 1], port.ok_or(io::ErrorKind::NotFound)?))])
        };
        Some(timeout(Duration::from_secs(1), cache.resolve("node-1".to_owned(), lookup)).await.ok()?.ok()?[0].port())
    }

    #[tokio::test(start_paused = true)]
    async fn late_lookup_result_is_used_until_a_timely_one_replaces_it() {
        let cache = DnsCache::default();
        assert_eq!([resolved_port(&cache, 0, None).await, resolved_port(&cache, 5, Some(1)).await], [None; 2]);
        sleep(Duration::from_secs(5)).await;
        assert_eq!([resolved_port(&cache, 5, Some(2)).await, resolved_port(&cache, 0, None).await], [Some(1); 2]);
        assert_eq!(resolved_port(&cache, 0, Some(3)).await, Some(3));
    }
}
