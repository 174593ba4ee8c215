//! Global allocator: mimalloc, with eager collection of large blocks.
//!
//! A write allocates a few dozen small blocks that live for one quorum round trip. With 1,000 writers, glibc spent an eighth of
//! the CPU time on its scattered free lists, whereas mimalloc returns adjacent blocks. `Cargo.toml` turns off
//! transparent huge pages, because nodes otherwise use far more memory.
//!
//! mimalloc reclaims a large block freed by another thread only on every 100th slow-path allocation of the owning thread. A
//! reader thread passes all its buffers to other threads, so it would retain 100 multi-megabyte blocks and keep writing to
//! uncached memory. This wrapper collects by allocated bytes instead.
//!
//! Freed memory returns to the OS after a delay, unless a thread claims it first and then keeps it, used or not. A node starts
//! its threads right after reading the WAL in segment-sized blocks, so huge blocks are returned to the OS immediately.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::{MiMalloc, collect};

/// Smaller allocations are not counted, because 100 pages of them use little memory.
const LARGE_BYTES: usize = 16 * 1024;
/// A thread collects each time it has allocated this many bytes in large blocks.
const COLLECT_EACH_BYTES: usize = 1024 * 1024;
/// Blocks of this size or more return to the OS when freed. Equals the default segment size, and twice the largest message.
const HUGE_BYTES: usize = 16 * 1024 * 1024;

#[global_allocator]
static ALLOCATOR: Collecting = Collecting;

thread_local! {
    /// Bytes in large blocks since this thread last collected. Needs no allocation and no destructor, so the allocator can use
    /// it.
    static ALLOCATED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// mimalloc with the collection policy described in the module documentation.
struct Collecting;

#[expect(unsafe_code, reason = "GlobalAlloc is an unsafe trait")]
// SAFETY: every call is forwarded unchanged to mimalloc, and the caller upholds the `GlobalAlloc` contract.
unsafe impl GlobalAlloc for Collecting {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        collect_before(layout.size());
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        collect_before(layout.size());
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        collect_before(bytes);
        unsafe { MiMalloc.realloc(block, layout, bytes) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(block, layout) };
        if layout.size() >= HUGE_BYTES {
            collect(true);
        }
    }
}

#[inline]
fn collect_before(bytes: usize) {
    if bytes >= LARGE_BYTES {
        count_large(bytes);
    }
}

#[cold]
fn count_large(bytes: usize) {
    ALLOCATED_BYTES.set(ALLOCATED_BYTES.get().saturating_add(bytes));
    if ALLOCATED_BYTES.get() >= COLLECT_EACH_BYTES {
        ALLOCATED_BYTES.set(0);
        collect(false);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn large_blocks_freed_by_another_thread_are_reused_promptly() {
        let (blocks, received) = std::sync::mpsc::sync_channel::<Vec<u8>>(0);
        let places: BTreeSet<usize> = std::thread::scope(|scope| {
            scope.spawn(move || (0..200).try_for_each(|_| blocks.send(Vec::with_capacity(COLLECT_EACH_BYTES))));
            received.iter().map(|block| block.as_ptr().addr()).collect()
        });
        assert!(places.len() <= 20, "{} distinct addresses for two live blocks", places.len());
    }
}
