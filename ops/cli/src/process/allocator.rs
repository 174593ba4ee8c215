//! The program's allocator: mimalloc.
//!
//! A write is a few dozen small blocks that live for one round to a quorum. With a thousand writers glibc spent an eighth of all time on
//! its lists of free ones, which lie all over memory; mimalloc hands out neighbours. `Cargo.toml` takes its second version, and has it not
//! ask for huge pages: else nodes hold far more memory (decision 35).
//!
//! A large block that another thread has freed is taken back by its own thread only at every hundredth allocation that finds no block ready.
//! A thread that reads hands each of its buffers on, so it would hold a hundred, megabytes each, and fill memory that is in no cache. Here
//! a thread takes them back by bytes.
//!
//! Freed memory goes back to the system after a while, unless a thread has taken it for its own by then: that one keeps it, used or not. The
//! threads of a node begin just when it has read its log, in blocks of a segment each. So huge blocks go back at once.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

use mimalloc::MiMalloc;

/// Smaller blocks are not counted, in bytes: a hundred pages of them are little.
const LARGE_BYTES: usize = 16 * 1024;
/// A thread takes back what others have freed each time that it has asked for so many bytes in large blocks.
const COLLECT_EACH_BYTES: usize = 1024 * 1024;
/// A block of so many bytes goes back to the system when it is freed: a segment of the usual size, and twice the largest message.
const HUGE_BYTES: usize = 16 * 1024 * 1024;

#[global_allocator]
static ALLOCATOR: Collecting = Collecting;

thread_local! {
    /// Since the thread collected last. It needs no memory and no destructor, so an allocator may use it.
    static ASKED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// See the module.
struct Collecting;

#[expect(unsafe_code, reason = "an allocator cannot be written without")]
// SAFETY: every call goes to mimalloc as it came, under the contract that its caller keeps.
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
    ASKED_BYTES.set(ASKED_BYTES.get().saturating_add(bytes));
    if ASKED_BYTES.get() >= COLLECT_EACH_BYTES {
        ASKED_BYTES.set(0);
        collect(false);
    }
}

/// Takes back what other threads have freed; with `gives_back`, all that is free goes to the system now.
#[cold]
#[expect(unsafe_code, reason = "the safe crate does not offer this call")]
fn collect(gives_back: bool) {
    // SAFETY: it may be called at any time from outside of mimalloc, and touches only blocks that were freed.
    unsafe { libmimalloc_sys::mi_collect(gives_back) };
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn large_blocks_that_another_thread_has_freed_are_used_again_soon() {
        let (blocks, handed_on) = std::sync::mpsc::sync_channel::<Vec<u8>>(0);
        let places: BTreeSet<usize> = std::thread::scope(|scope| {
            scope.spawn(move || (0..200).try_for_each(|_| blocks.send(Vec::with_capacity(COLLECT_EACH_BYTES))));
            handed_on.iter().map(|block| block.as_ptr().addr()).collect()
        });
        assert!(places.len() <= 20, "{} places for two blocks at a time", places.len());
    }
}
