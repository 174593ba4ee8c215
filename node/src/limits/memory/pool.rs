//! A pool of bytes with a first-in, first-out queue. Unlike a semaphore it can be overdrawn, for memory that already exists.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prometheus::IntGauge;
use tokio::sync::oneshot;

pub(super) struct Pool {
    limit: usize,
    gauge: Option<IntGauge>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    used: usize,
    waiters: VecDeque<(usize, oneshot::Sender<Lease>)>,
}

/// Bytes of a pool, returned on drop.
pub(super) struct Lease {
    pool: Arc<Pool>,
    bytes: usize,
}

impl Pool {
    pub(super) fn new(limit: usize, gauge: Option<IntGauge>) -> Arc<Self> {
        Arc::new(Self { limit, gauge, state: Mutex::default() })
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    pub(super) fn used(&self) -> usize {
        self.lock().used
    }

    /// Whether the pool is overdrawn or has a waiter.
    pub(super) fn is_short(&self) -> bool {
        let state = self.lock();
        state.used > self.limit || state.waiters.iter().any(|(_, waiter)| !waiter.is_closed())
    }

    /// Takes bytes even if they exceed the limit.
    pub(super) fn force(self: &Arc<Self>, bytes: usize) -> Lease {
        self.lease(&mut self.lock(), bytes)
    }

    /// Takes bytes if `spare` more would fit too.
    pub(super) fn try_take(self: &Arc<Self>, bytes: usize, spare: usize) -> Option<Lease> {
        let mut state = self.lock();
        (state.used + bytes + spare <= self.limit).then(|| self.lease(&mut state, bytes))
    }

    /// Takes bytes if they fit and no one is waiting. Otherwise joins the queue.
    pub(super) fn take(self: &Arc<Self>, bytes: usize) -> Result<Lease, Box<oneshot::Receiver<Lease>>> {
        let mut state = self.lock();
        while state.waiters.front().is_some_and(|(_, waiter)| waiter.is_closed()) {
            state.waiters.pop_front();
        }
        if state.waiters.is_empty() && self.fits(&state, bytes) {
            return Ok(self.lease(&mut state, bytes));
        }
        let (waiter, granted) = oneshot::channel();
        state.waiters.push_back((bytes, waiter));
        drop(state);
        // A cancelled waiter may have blocked those behind it.
        self.release(0);
        Err(Box::new(granted))
    }

    /// An empty pool grants any size. Otherwise an oversized waiter would block the queue permanently.
    fn fits(&self, state: &State, bytes: usize) -> bool {
        state.used == 0 || state.used + bytes <= self.limit
    }

    fn lease(self: &Arc<Self>, state: &mut State, bytes: usize) -> Lease {
        state.used += bytes;
        self.report(state);
        Lease { pool: Arc::clone(self), bytes }
    }

    /// Returns bytes, and grants them to all waiters that fit.
    fn release(self: &Arc<Self>, bytes: usize) {
        let mut granted = Vec::new();
        let mut state = self.lock();
        state.used -= bytes;
        while state.waiters.front().is_some_and(|(bytes, waiter)| waiter.is_closed() || self.fits(&state, *bytes)) {
            let (bytes, waiter) = state.waiters.pop_front().expect("the queue is not empty");
            if !waiter.is_closed() {
                granted.push((waiter, self.lease(&mut state, bytes)));
            }
        }
        self.report(&state);
        // Without the lock, because a lease whose waiter has just left is dropped here.
        drop(state);
        granted.into_iter().for_each(|(waiter, lease)| drop(waiter.send(lease)));
    }

    fn report(&self, state: &State) {
        if let Some(gauge) = &self.gauge {
            gauge.set(i64::try_from(state.used).unwrap_or(i64::MAX));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.pool.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queued(pool: &Arc<Pool>, bytes: usize) -> oneshot::Receiver<Lease> {
        *pool.take(bytes).err().expect("must wait")
    }

    #[test]
    fn waiters_are_granted_in_order_and_a_small_one_does_not_overtake() {
        let pool = Pool::new(10, None);
        let held = pool.force(8);
        let (mut first, mut second, mut third) = (queued(&pool, 6), queued(&pool, 1), queued(&pool, 6));
        assert!(pool.is_short() && second.try_recv().is_err());
        drop(held);
        let granted = [first.try_recv(), second.try_recv()].map(|lease| lease.expect("both fit"));
        assert!(third.try_recv().is_err());
        drop(granted);
        drop(third.try_recv().expect("fits now"));
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn cancelled_waiter_holds_nothing_and_blocks_no_one() {
        let pool = Pool::new(10, None);
        let held = pool.force(8);
        drop(queued(&pool, 6));
        assert!(!pool.is_short() && pool.take(2).is_ok());
        let granted_but_unread = queued(&pool, 6);
        drop(held);
        drop(granted_but_unread);
        assert_eq!(pool.used(), 0);
    }

    #[test]
    fn overdraft_delays_waiters_until_it_is_repaid() {
        let pool = Pool::new(10, None);
        let (first, second) = (pool.force(10), pool.force(10));
        assert!(pool.is_short() && pool.try_take(1, 0).is_none());
        let mut waiter = queued(&pool, 1);
        drop(first);
        assert!(waiter.try_recv().is_err());
        drop(second);
        assert!(waiter.try_recv().is_ok());
    }
}
