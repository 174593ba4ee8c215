//! A hint to the processor that memory is about to be used.
//!
//! Where a thousand writes wait at once, or a hundred thousand journals take turns, what each needs has left the processor's cache. Fetched
//! as it is used, one piece waits for the other; asked for together, they come in the time of one (decision 48). It stands here, as this is
//! the one crate that clients and tables share.
//!
//! Invariant: it changes nothing but how long things take.

/// What the processor fetches at a time, in bytes.
const CACHE_LINE_BYTES: usize = 64;
/// No more of one value is asked for, in bytes: it may be a user's, of any size.
const PREFETCHED_BYTES_MAX: usize = 1024;

/// Asks for the memory of a value, and does not wait for it; not for what it points to.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T) {
    prefetch_at(std::ptr::from_ref(value).cast(), size_of_val(value));
}

/// Asks for so many bytes from an address on, which need not be valid: nothing is read.
#[inline]
pub fn prefetch_at(first: *const u8, bytes: usize) {
    let Some(last) = bytes.min(PREFETCHED_BYTES_MAX).checked_sub(1) else { return };
    // By its size alone, though a line may be named twice: for most types no loop is left then.
    (0..last.div_ceil(CACHE_LINE_BYTES)).for_each(|line| prefetch_line(first.wrapping_add(line * CACHE_LINE_BYTES)));
    prefetch_line(first.wrapping_add(last));
}

#[cfg(target_arch = "x86_64")]
#[expect(unsafe_code, reason = "the standard library has no stable, safe name for this instruction")]
#[inline]
fn prefetch_line(address: *const u8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 processor has the instruction, which neither reads nor faults, whatever the address is.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address.cast()) };
}

#[cfg(not(target_arch = "x86_64"))]
fn prefetch_line(_: *const u8) {}
