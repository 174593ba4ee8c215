//! The node's pools, each connection's account, and the closing of connections that hold memory without reading.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use cairn_api::MESSAGE_BYTES_MAX;
use cairn_api::v1::Failure;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::pool::{Lease, Pool};
use crate::error::rpc_error::RETRY_LATER;
use crate::telemetry::metrics::Metrics;

/// Larger requests leave an eighth of their share free, so that they cannot block small ones.
const SMALL_REQUEST_BYTES: usize = 64 * 1024;
/// While memory is tight, a page takes at most this fraction of the free memory, so that thousands of paused streams fit.
const PAGES_PER_FREE_BYTES: usize = 256;
const PAGE_BYTES_MIN: usize = 4 * 1024;
/// A connection is stalled if it has had this many bytes queued for [`STALL_MAX`], and has not read as many. Keepalive pings and
/// progress messages are far less.
const STALL_BYTES: usize = 16 * 1024;
const STALL_MAX: Duration = Duration::from_secs(10);
/// Interval between checks for stalled connections while memory is short.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The memory budget of a node.
pub(crate) struct Budget {
    requests: Arc<Pool>,
    responses: Arc<Pool>,
    /// Limits the part of `responses` that [scans](Account::reserve_scan) reserve.
    scans: Arc<Pool>,
    /// The part of `responses` that waits for clients, not for the state store.
    unsent: AtomicUsize,
    watchlist: Mutex<Watchlist>,
}

#[derive(Default)]
struct Watchlist {
    connections: Vec<Watched>,
    checked_at: Option<Instant>,
}

/// A connection, with its written bytes when it last made progress.
struct Watched {
    connection: Weak<Connection>,
    written: u64,
    since: Instant,
}

/// One connection's part of the budget. Clones share it.
#[derive(Clone)]
pub(crate) struct Account(Arc<Connection>);

struct Connection {
    budget: Arc<Budget>,
    requests: Arc<Pool>,
    responses: Arc<Pool>,
    scans: Arc<Pool>,
    unsent: AtomicUsize,
    written: AtomicU64,
    close: CancellationToken,
}

/// Bytes of a connection and of its node, returned on drop.
pub(crate) struct Reservation {
    _leases: [Lease; 2],
    _scan: Option<[Lease; 2]>,
}

/// The memory of a response that has not been sent.
pub(crate) struct Charge {
    _reservation: Reservation,
    account: Account,
    bytes: usize,
}

impl Reservation {
    fn of(leases: [Lease; 2]) -> Self {
        Self { _leases: leases, _scan: None }
    }
}

/// Whether unsent responses keep readers waiting. Otherwise the waiters are only queueing for the state store.
fn is_clogged(pool: &Pool, unsent: &AtomicUsize) -> bool {
    let unsent_max = (pool.limit() / 4 * 3).min(pool.limit() - MESSAGE_BYTES_MAX);
    unsent.load(Ordering::Relaxed) > unsent_max && pool.is_short()
}

impl Budget {
    pub(crate) fn new(bytes: usize, metrics: &Metrics) -> Arc<Self> {
        Arc::new(Self {
            requests: Pool::new(bytes / 4, Some(metrics.request_buffer_bytes.clone())),
            responses: Pool::new(bytes / 2, Some(metrics.response_buffer_bytes.clone())),
            scans: Pool::new(bytes / 8, None),
            unsent: AtomicUsize::new(0),
            watchlist: Mutex::default(),
        })
    }

    /// The share of a budget of `bytes` for commands that await their response.
    pub(crate) fn command_bytes(bytes: usize) -> usize {
        bytes / 4
    }

    /// Opens the account of a connection, which `close` aborts.
    pub(crate) fn account(self: &Arc<Self>, close: CancellationToken) -> Account {
        let connection = Arc::new(Connection {
            budget: Arc::clone(self),
            requests: Pool::new(self.requests.limit() / 4 * 3, None),
            responses: Pool::new(self.responses.limit() / 2, None),
            scans: Pool::new(self.scans.limit() / 2, None),
            unsent: AtomicUsize::new(0),
            written: AtomicU64::new(0),
            close,
        });
        let connections = &mut self.watchlist().connections;
        // Pruning only before the list grows is amortized.
        if connections.len() == connections.capacity() {
            connections.retain(|watched| watched.connection.strong_count() > 0);
            connections.reserve(connections.len());
        }
        connections.push(Watched { connection: Arc::downgrade(&connection), written: 0, since: Instant::now() });
        Account(connection)
    }

    /// Closes the stalled connections whose memory someone needs. Called regularly while memory is short.
    fn close_stalled(&self) {
        let (now, mut watchlist) = (Instant::now(), self.watchlist());
        let unobserved = watchlist.checked_at.map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        if unobserved < CHECK_INTERVAL {
            return;
        }
        watchlist.checked_at = Some(now);
        let is_node_clogged = is_clogged(&self.responses, &self.unsent);
        for watched in &mut watchlist.connections {
            let Some(connection) = watched.connection.upgrade() else { continue };
            let (written, unsent) = (connection.written.load(Ordering::Relaxed), connection.unsent.load(Ordering::Relaxed));
            if unobserved > STALL_MAX / 2 || unsent < STALL_BYTES || written - watched.written >= STALL_BYTES as u64 {
                (watched.written, watched.since) = (written, now);
            } else if now - watched.since >= STALL_MAX
                && (is_node_clogged || is_clogged(&connection.responses, &connection.unsent))
                && !connection.close.is_cancelled()
            {
                tracing::warn!(unsent_bytes = unsent, "memory is short; closing a connection that does not read its responses");
                connection.close.cancel();
            }
        }
    }

    fn watchlist(&self) -> MutexGuard<'_, Watchlist> {
        self.watchlist.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Account {
    /// Takes memory for a request, without waiting: an unread stream would block the others on its connection.
    pub(crate) fn reserve_request(&self, bytes: usize) -> Result<Reservation, Failure> {
        let (own, node) = (&self.0.requests, &self.0.budget.requests);
        let take = |pool: &Arc<Pool>| pool.try_take(bytes, if bytes > SMALL_REQUEST_BYTES { pool.limit() / 8 } else { 0 });
        let leases = take(own).and_then(|own| Some([own, take(node)?]));
        leases.map(Reservation::of).ok_or_else(|| Failure::overloaded("request bytes in memory", RETRY_LATER))
    }

    /// Waits for the memory to build a response of at most `bytes`.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Reservation {
        let own = self.wait_for(&self.0.responses, bytes).await;
        Reservation::of([own, self.wait_for(&self.0.budget.responses, bytes).await])
    }

    /// Like [`Self::reserve_response`], for a page of old events by position. Those are slow to read, so they queue separately
    /// for a quarter of the share, and never hold up recoveries or subscribers at the tail.
    pub(crate) async fn reserve_scan(&self, bytes: usize) -> Reservation {
        let (own, node) = (&self.0, &self.0.budget);
        // The connection's pools come first, so that a stalled one holds nothing of the node's.
        let (own_scan, own) = (self.wait_for(&own.scans, bytes).await, self.wait_for(&own.responses, bytes).await);
        let (node_scan, node) = (self.wait_for(&node.scans, bytes).await, self.wait_for(&node.responses, bytes).await);
        Reservation { _leases: [own, node], _scan: Some([own_scan, node_scan]) }
    }

    /// Like [`Self::reserve_response`], for a call that has a deadline.
    pub(crate) async fn reserve_response_by(&self, bytes: usize, deadline: Instant) -> Result<Reservation, Failure> {
        let reserved = tokio::time::timeout_at(deadline, self.reserve_response(bytes)).await;
        reserved.map_err(|_| Failure::overloaded("response bytes in memory", RETRY_LATER))
    }

    async fn wait_for(&self, pool: &Arc<Pool>, bytes: usize) -> Lease {
        let mut granted = match pool.take(bytes) {
            Ok(lease) => return lease,
            Err(granted) => granted,
        };
        loop {
            self.0.budget.close_stalled();
            if let Ok(lease) = tokio::time::timeout(CHECK_INTERVAL, &mut granted).await {
                return lease.expect("the pool outlives its waiters");
            }
        }
    }

    /// Charges a response that already exists. It never waits, so that a write is acknowledged however many readers there are.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        let pools = [&self.0.responses, &self.0.budget.responses];
        let reservation = Reservation::of(pools.map(|pool| pool.force(bytes)));
        self.0.unsent.fetch_add(bytes, Ordering::Relaxed);
        self.0.budget.unsent.fetch_add(bytes, Ordering::Relaxed);
        if pools.iter().any(|pool| pool.used() > pool.limit()) {
            self.0.budget.close_stalled();
        }
        Charge { _reservation: reservation, account: self.clone(), bytes }
    }

    /// The size to aim for in the next page: `target`, or less while memory is tight. A quarter of each pool is left for minimal
    /// pages and for reading.
    pub(crate) fn page_bytes(&self, target: usize) -> usize {
        if !self.is_tight() {
            return target;
        }
        let free = self.unsent().map(|(unsent, limit)| (limit / 4 * 3).saturating_sub(unsent));
        (free[0].min(free[1]) / PAGES_PER_FREE_BYTES).max(PAGE_BYTES_MIN).min(target)
    }

    /// Whether so many responses are unsent that streams should use small pages and not read ahead.
    pub(crate) fn is_tight(&self) -> bool {
        self.unsent().iter().any(|(unsent, limit)| *unsent > limit / 4)
    }

    /// The unsent bytes and the limit, of the connection and of the node.
    fn unsent(&self) -> [(usize, usize); 2] {
        let (own, node) = (&self.0, &self.0.budget);
        [(&own.unsent, &own.responses), (&node.unsent, &node.responses)]
            .map(|(unsent, pool)| (unsent.load(Ordering::Relaxed), pool.limit()))
    }

    pub(super) fn count_written(&self, bytes: usize) {
        self.0.written.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// An account on a budget of its own.
    #[cfg(test)]
    pub(crate) fn for_test() -> Self {
        Budget::new(256 << 20, &Metrics::new(1)).account(CancellationToken::new())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.account.0.unsent.fetch_sub(self.bytes, Ordering::Relaxed);
        self.account.0.budget.unsent.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const MIB: usize = 1 << 20;

    fn connections<const N: usize>() -> [(Account, CancellationToken); N] {
        let budget = Budget::new(256 * MIB, &Metrics::new(1));
        [(); N].map(|()| CancellationToken::new()).map(|close| (budget.account(close.clone()), close))
    }

    #[tokio::test]
    async fn one_connection_leaves_space_for_the_largest_message_of_another() {
        let [(greedy, _), (other, _)] = connections();
        let _requests: Vec<_> = std::iter::from_fn(|| greedy.reserve_request(SMALL_REQUEST_BYTES).ok()).collect();
        let _responses: Vec<_> = std::iter::from_fn(|| greedy.reserve_response(MIB).now_or_never()).collect();
        assert!(other.reserve_request(MESSAGE_BYTES_MAX).is_ok());
        assert!(other.reserve_response(MESSAGE_BYTES_MAX).now_or_never().is_some());
    }

    #[tokio::test]
    async fn large_requests_do_not_block_small_ones() {
        let accounts: [_; 3] = connections();
        let all = accounts.iter().flat_map(|(account, _)| std::iter::from_fn(|| account.reserve_request(MIB).ok()));
        let held: Vec<_> = all.collect();
        assert!(held.len() < 64 && accounts[0].0.reserve_request(SMALL_REQUEST_BYTES).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_connection_is_closed_and_only_while_memory_is_short() {
        let [stalled, slow, idle, waiting] = connections();
        let _unsent = [stalled.0.charge(64 * MIB), slow.0.charge(63 * MIB), idle.0.charge(100)];
        tokio::time::sleep(STALL_MAX * 10).await;
        let account = waiting.0.clone();
        let _waiter = tokio::spawn(async move { account.reserve_response(4 * MIB).await });
        for second in 1..=3 * STALL_MAX.as_secs() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            slow.0.count_written(STALL_BYTES / 4);
            assert!(second >= STALL_MAX.as_secs() || !stalled.1.is_cancelled());
        }
        assert_eq!([stalled, slow, idle, waiting].map(|(_, close)| close.is_cancelled()), [true, false, false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn paused_reader_is_not_closed_because_other_readers_queue_for_the_state_store() {
        let [paused, first, second] = connections();
        let _unsent = paused.0.charge(MIB);
        let _reading = (first.0.reserve_response(63 * MIB).await, second.0.reserve_response(63 * MIB).await);
        assert!(tokio::time::timeout(STALL_MAX * 5, paused.0.reserve_response(4 * MIB)).await.is_err());
        assert!(!paused.1.is_cancelled());
    }

    #[tokio::test]
    async fn queued_scans_do_not_hold_up_other_reads() {
        let accounts: [_; 8] = connections();
        let scans = accounts.iter().cycle().take(1_000).map(|(account, _)| Box::pin(account.reserve_scan(4 * MIB)));
        let mut scans: Vec<_> = scans.collect();
        let _granted: Vec<_> = scans.iter_mut().filter_map(|scan| scan.now_or_never()).collect();
        assert!(accounts.iter().all(|(account, _)| account.reserve_response(4 * MIB).now_or_never().is_some()));
    }

    #[tokio::test]
    async fn pages_shrink_so_that_thousands_of_paused_streams_fit() {
        let account = Account::for_test();
        let _pages: Vec<_> = (0..3_000).map(|_| account.charge(account.page_bytes(MIB / 2))).collect();
        assert!(account.reserve_response(5 * MIB).now_or_never().is_some());
    }
}
