//! CPU cache prefetch hints.
//!
//! With 1,000 writes in flight or 100,000 active journals, the data for each has left the cache. Loading it on demand serializes
//! the cache misses, while prefetching a batch overlaps them. The module is in this crate because it is the only one that the
//! client and the state store share.
//!
//! Invariant: prefetching affects only performance.

const CACHE_LINE_BYTES: usize = 64;
/// Limit per call, because the value may be a user type of any size.
const PREFETCHED_BYTES_MAX: usize = 1024;

/// Prefetches the memory of `value` without waiting for it. Does not follow pointers.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T) {
    prefetch_at(std::ptr::from_ref(value).cast(), size_of_val(value));
}

/// Prefetches `bytes` bytes starting at `first`. The address need not be valid, because nothing is read.
#[inline]
pub fn prefetch_at(first: *const u8, bytes: usize) {
    let Some(last) = bytes.min(PREFETCHED_BYTES_MAX).checked_sub(1) else { return };
    // The trip count depends only on the size, so the loop unrolls for most types. A line may be prefetched twice.
    (0..last.div_ceil(CACHE_LINE_BYTES)).for_each(|line| prefetch_line(first.wrapping_add(line * CACHE_LINE_BYTES)));
    prefetch_line(first.wrapping_add(last));
}

#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "the standard library has no stable, safe wrapper for this instruction")]
#[inline]
fn prefetch_line(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 processor has this instruction, and it neither reads memory nor faults for any address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
}

#[cfg(not(target_arch = "x86_64"))]
fn prefetch_line(_: *const u8) {}
